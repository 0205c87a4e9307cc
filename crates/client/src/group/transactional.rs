//! A group consumer's offsets in a transaction.
//!
//! The coordinator checks only that the member owns a partition now. Records are also delivered again
//! if their partition is missing from the commit, or was reassigned since they were returned.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;

use super::{GroupConsumer, OffsetCommit, TopicPartition};
use crate::consumer::not_assigned;
use crate::consumer::reader::Slot;
use crate::error::{Error, Result};
use crate::ids::by_id;

/// Bounds the set for consumers without transactions, which never clear it.
const ABANDONED_MAX: usize = 10_000;

/// The partitions that the consumer stopped reading while returned records were uncommitted.
#[derive(Default)]
pub(super) struct Abandoned {
    partitions: BTreeSet<TopicPartition>,
    /// Whether a transaction has checked them.
    is_checked: AtomicBool,
}

impl Abandoned {
    pub(super) fn add_if_uncommitted(&mut self, slot: &Slot) {
        if slot.has_uncommitted.load(Ordering::Relaxed) && self.partitions.len() < ABANDONED_MAX {
            self.partitions.insert(name(slot));
        }
    }

    /// Called at the next poll, so that a retry with the same records fails too.
    pub(super) fn forget_checked(&mut self) {
        if *self.is_checked.get_mut() {
            *self = Abandoned::default();
        }
    }
}

fn name(slot: &Slot) -> TopicPartition {
    TopicPartition::new(slot.topic.clone(), slot.partition)
}

impl GroupConsumer {
    /// Builds a transactional commit of the current positions.
    pub(crate) fn commit_request(&self) -> Result<v1::CommitRequest> {
        if self.auto_commit {
            return Err(Error::InvalidOption {
                option: "auto_commit",
                message: "must be None for a consumer whose offsets are committed in transactions"
                    .to_owned(),
            });
        }
        let item = |entry: OffsetCommit| {
            let slot = self.slot(&entry.topic, entry.partition);
            let slot = slot.ok_or_else(|| not_assigned(&entry.topic, entry.partition))?;
            Ok(entry.into_member_item(by_id(slot.topic_id)))
        };
        let offsets = self.positions();
        let state = self.state.borrow();
        Ok(v1::CommitRequest {
            group_id: self.group.clone(),
            member_id: Some(state.member_id.clone().unwrap_or_default()),
            member_epoch: Some(state.epoch),
            items: offsets.into_iter().map(item).collect::<Result<_>>()?,
        })
    }

    /// Checks that the returned records will not be delivered again. Call it after the coordinator has
    /// accepted the offsets, because only from then on does a new assignment wait for the transaction.
    pub(crate) fn confirm_offsets(&self) -> Result<()> {
        self.abandoned.is_checked.store(true, Ordering::Relaxed);
        if let Some(partition) = self.abandoned.partitions.first() {
            return Err(reassigned(partition));
        }
        self.slots().iter().try_for_each(|slot| {
            if slot.progress.is_unassigned.load(Ordering::Acquire) {
                return Err(reassigned(&name(slot)));
            }
            slot.has_uncommitted.store(false, Ordering::Relaxed);
            Ok(())
        })
    }
}

fn reassigned(TopicPartition { topic, partition }: &TopicPartition) -> Error {
    let message = format!(
        "{topic}/{partition} was reassigned before its offset was committed, so the transaction must be aborted"
    );
    ApiError::new(Reason::NotAssigned, message).into()
}
