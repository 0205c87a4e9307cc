//! The dead letters of a consumer group. A redrive reopens their originals, and the member that holds a
//! partition handles those again, without moving the committed offset.
//!
//! **Invariant.** One record both reopens the originals and marks their dead letters as handled, so a dead
//! letter always awaits a redrive, is reopened, or is finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use timberline_proto::internal::{GroupRedriveChange, GroupRedriveRequest};
use timberline_proto::v1::{RedrivePosition, ReopenedRecord, ReportHandlersRequest};
use uuid::Uuid;

use super::Context;
use super::api::GroupResponse;
use super::group::Group;
use crate::groups::error::Error;
use crate::groups::parts::{TopicId, Tp};
use crate::groups::record::Record;
use crate::redriven::{Lease, Redriven};

/// Maximum number of a group's reopened records.
pub const REOPENED_MAX: usize = 20_000;
/// Maximum number of reopened records in a response to a member, and in a record of a snapshot.
const PAGE_RECORDS: usize = 200;

/// The positions of an original and of its dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reopened {
    original: (Tp, i64),
    letter: (Tp, i64),
}

fn tp(topic_id: &[u8], partition: i32) -> Tp {
    Tp {
        topic: TopicId(Uuid::from_slice(topic_id).unwrap_or_default().as_u128()),
        partition: partition.cast_unsigned(),
    }
}

fn id_bytes(topic: TopicId) -> Bytes {
    Bytes::copy_from_slice(&topic.0.to_be_bytes())
}

impl Reopened {
    fn of(record: &ReopenedRecord) -> Reopened {
        Reopened {
            original: (tp(&record.topic_id, record.partition), record.offset),
            letter: (
                tp(&record.letter_topic_id, record.letter_partition),
                record.letter_offset,
            ),
        }
    }

    fn message(&self) -> ReopenedRecord {
        let ((original, offset), (letter, letter_offset)) = (self.original, self.letter);
        ReopenedRecord {
            topic_id: id_bytes(original.topic),
            partition: original.partition.cast_signed(),
            offset,
            letter_topic_id: id_bytes(letter.topic),
            letter_partition: letter.partition.cast_signed(),
            letter_offset,
            topic: String::new(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Redrives {
    pub(super) dead_letter_topic: String,
    redriven: BTreeMap<Tp, RedrivePosition>,
    reopened: BTreeSet<Reopened>,
    lease: Lease,
}

impl Redrives {
    pub(super) fn reopened_count(&self) -> usize {
        self.reopened.len()
    }

    pub(super) fn apply(&mut self, change: GroupRedriveChange) {
        if !change.dead_letter_topic.is_empty() {
            self.dead_letter_topic = change.dead_letter_topic;
        }
        for position in change.redriven {
            self.redriven
                .insert(tp(&position.topic_id, position.partition), position);
        }
        self.reopened
            .extend(change.reopened.iter().map(Reopened::of));
        for record in &change.closed {
            self.reopened.remove(&Reopened::of(record));
        }
    }

    /// Follows the topics that were restored with new IDs.
    pub(super) fn renew_topics(&mut self, new_ids: &BTreeMap<TopicId, TopicId>) {
        let renew = |tp: Tp| Tp {
            topic: *new_ids.get(&tp.topic).unwrap_or(&tp.topic),
            ..tp
        };
        for (old, mut position) in std::mem::take(&mut self.redriven) {
            position.topic_id = id_bytes(renew(old).topic);
            self.redriven.entry(renew(old)).or_insert(position);
        }
        for Reopened { original, letter } in std::mem::take(&mut self.reopened) {
            self.reopened.insert(Reopened {
                original: (renew(original.0), original.1),
                letter: (renew(letter.0), letter.1),
            });
        }
    }

    /// The positions in which these dead letters await a redrive again.
    fn without(&self, missing: &[Reopened]) -> Vec<RedrivePosition> {
        let mut changed = BTreeMap::new();
        for (tp, offset) in missing.iter().map(|reopened| reopened.letter) {
            let stored = || {
                let known = self.redriven.get(&tp).map_or(&[][..], std::slice::from_ref);
                Redriven::of(
                    known,
                    Uuid::from_u128(tp.topic.0),
                    tp.partition.cast_signed(),
                )
            };
            changed.entry(tp).or_insert_with(stored).remove(offset);
        }
        changed.values().map(Redriven::position).collect()
    }
}

impl Group {
    fn redrive_record(&self, change: &GroupRedriveChange) -> Record {
        Record::Redrives {
            group: Arc::clone(&self.id),
            change: change.encode_to_vec().into(),
        }
    }

    fn change_redrives(&mut self, change: GroupRedriveChange, context: &mut Context<'_>) {
        if change != GroupRedriveChange::default() {
            context.out.records.push(self.redrive_record(&change));
            self.redrives.apply(change);
        }
    }

    /// The records of a snapshot.
    pub(super) fn redrive_records(&self) -> impl Iterator<Item = Record> {
        let state = &self.redrives;
        let topic = (!state.dead_letter_topic.is_empty()).then(|| GroupRedriveChange {
            dead_letter_topic: state.dead_letter_topic.clone(),
            ..GroupRedriveChange::default()
        });
        let positions = state.redriven.values().map(|position| GroupRedriveChange {
            redriven: vec![position.clone()],
            ..GroupRedriveChange::default()
        });
        let mut reopened = state.reopened.iter().map(Reopened::message);
        let pages = std::iter::from_fn(move || {
            let reopened = Vec::from_iter(reopened.by_ref().take(PAGE_RECORDS));
            (!reopened.is_empty()).then(|| GroupRedriveChange {
                reopened,
                ..GroupRedriveChange::default()
            })
        });
        let changes = topic.into_iter().chain(positions).chain(pages);
        changes.map(|change| self.redrive_record(&change))
    }

    pub(super) fn redrive(
        &mut self,
        request: GroupRedriveRequest,
        context: &mut Context<'_>,
    ) -> Result<GroupResponse, Error> {
        if let Some(lease) = request.lease {
            if !self.redrives.lease.request(lease, context.now.mono_ms) {
                return Err(Error::Redriving);
            }
            self.change_redrives(request.change.unwrap_or_default(), context);
        }
        let positions = self.redrives.redriven.values().cloned();
        Ok(GroupResponse::Redriven(positions.collect()))
    }

    pub(super) fn on_report(
        &mut self,
        report: ReportHandlersRequest,
        context: &mut Context<'_>,
    ) -> Result<GroupResponse, Error> {
        let state = &self.redrives;
        let known = |records: &[ReopenedRecord]| {
            let records = records.iter().map(Reopened::of);
            Vec::from_iter(records.filter(|record| state.reopened.contains(record)))
        };
        let is_deleted = |record: &&Reopened| context.topics.get(record.original.0.topic).is_none();
        let mut missing = known(&report.missing);
        missing.extend(state.reopened.iter().filter(is_deleted).take(PAGE_RECORDS));
        // A former member has finished its records as well as any other.
        let closed = [known(&report.finished), missing.clone()].concat();
        let slot = self.by_id.get(report.member_id.as_str()).copied();
        let topic = Some(report.dead_letter_topic);
        let change = GroupRedriveChange {
            dead_letter_topic: topic
                .filter(|name| slot.is_some() && *name != state.dead_letter_topic)
                .unwrap_or_default(),
            redriven: state.without(&missing),
            reopened: Vec::new(),
            closed: closed.iter().map(Reopened::message).collect(),
        };
        self.change_redrives(change, context);
        if let Some(member) = slot.and_then(|slot| self.members.get_mut(&slot)) {
            member.wait = report
                .wait
                .map(|wait| Box::new((wait, context.now.mono_ms)));
        }
        let is_held = |record: &&Reopened| {
            (self.holder(record.original.0)).is_some_and(|holder| Some(holder.slot) == slot)
        };
        let held = self.redrives.reopened.iter().filter(is_held);
        Ok(GroupResponse::Reopened(
            held.take(PAGE_RECORDS).map(Reopened::message).collect(),
        ))
    }
}
