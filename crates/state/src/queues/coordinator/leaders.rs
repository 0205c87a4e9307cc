//! Loads and writes from partition leaders, and the resets that fence them.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, share_record::Change};

use super::Editor;
use super::group::{PAGE_RANGES, topic_of};
use crate::queues::bugs::Bug;

/// Maximum number of share partitions per group.
const PARTITIONS_MAX: usize = 10_000;
/// A group's leaders read fewer records once its state takes this much memory, which is about a
/// million ranges.
const GROUP_BYTES_MAX: usize = 80 << 20;
/// A group with less state continues although others have exhausted the broker's memory.
const SMALL_GROUP_BYTES: usize = 1 << 20;

fn fenced() -> pb::QueueReply {
    pb::QueueReply {
        is_fenced: true,
        ..pb::QueueReply::default()
    }
}

impl Editor<'_> {
    pub(super) fn check_room(&self, added: usize) -> Result<(), ApiError> {
        if self.group.partitions.len() + added <= PARTITIONS_MAX {
            return Ok(());
        }
        let message = format!("a queue can read at most {PARTITIONS_MAX} partitions");
        Err(ApiError::new(Reason::GroupFull, message))
    }

    pub(super) fn is_full(&self) -> bool {
        self.lacks_memory || self.group.memory_bytes > GROUP_BYTES_MAX
    }

    fn accepted(&self) -> pb::QueueReply {
        pb::QueueReply {
            is_full: self.is_full() && self.group.memory_bytes > SMALL_GROUP_BYTES,
            ..pb::QueueReply::default()
        }
    }

    /// Returns a page of the state. The first page also grants the lease.
    pub(super) fn load(&mut self, load: pb::LoadDelivery) -> Result<pb::QueueReply, ApiError> {
        let key = (topic_of(&load.topic_id), load.partition);
        if let Some(initial) = load.initial {
            self.start_new_partitions(key.0, &load.topic, initial.topic_partitions);
        }
        let known = self
            .group
            .partitions
            .get(&key)
            .map(|stored| stored.header.clone());
        if load.from_offset.is_none() {
            let header = match (known, load.initial) {
                (Some(known), _)
                    if load.term < known.term && !Bug::AcceptOldTerm.is_injected(self.bug) =>
                {
                    return Ok(fenced());
                }
                (Some(known), _) => known,
                (None, None) => return Ok(self.accepted()),
                (None, Some(initial)) => {
                    self.check_room(1)?;
                    let original = self.group.original_partitions(key.0);
                    let original = original.unwrap_or(initial.topic_partitions);
                    pb::DeliveryHeader {
                        topic_id: load.topic_id,
                        partition: load.partition,
                        written_term: load.term,
                        start_offset: match load.partition < original {
                            true => initial.offset,
                            false => initial.log_start_offset,
                        },
                        topic_partitions: original,
                        ..pb::DeliveryHeader::default()
                    }
                }
            };
            self.write(Change::Header(pb::DeliveryHeader {
                term: load.term,
                lease: load.lease,
                sequence: 0,
                ..header
            }));
            self.remember(key.0, &load.topic);
        }
        let stored = self.group.partitions.get(&key);
        let Some(stored) = stored.filter(|stored| stored.header.lease == load.lease) else {
            return Ok(fenced());
        };
        let mut ranges = stored.ranges(load.from_offset.unwrap_or(0));
        Ok(pb::QueueReply {
            header: Some(stored.header.clone()),
            ranges: ranges.by_ref().take(PAGE_RANGES).collect(),
            next_offset: ranges.next().map(|range| range.first),
            ..self.accepted()
        })
    }

    /// Checks a leader's lease, and applies its status and changes.
    pub(super) fn update(&mut self, write: pb::WriteDelivery) -> pb::QueueReply {
        let key = (topic_of(&write.topic_id), write.partition);
        let Some(stored) = self.group.partitions.get_mut(&key) else {
            return fenced();
        };
        if stored.header.lease != write.lease && !Bug::AcceptOldLease.is_injected(self.bug) {
            return fenced();
        }
        stored.status = write.status.map(|status| (self.now.mono_ms, status));
        let (term, applied) = (stored.header.term, stored.header.sequence);
        match write.update {
            // Unclean recovery of this log has lost a write.
            Some(update) if update.sequence > applied + 1 => return fenced(),
            Some(update)
                if update.sequence > applied || Bug::ApplyRepeatedWrite.is_injected(self.bug) =>
            {
                self.write(Change::Update(pb::DeliveryUpdate {
                    topic_id: write.topic_id,
                    partition: write.partition,
                    term,
                    ..update
                }));
            }
            _ => {}
        }
        self.accepted()
    }

    /// # Errors
    /// `GROUP_NOT_EMPTY` if the group has workers or locks.
    pub(super) fn check_unused(&self) -> Result<(), ApiError> {
        let message = match self.group.workers(self.now) {
            // `Receive` locks records for a worker that is not connected.
            0 if self.group.has_locks(self.now) => "workers hold records of the queue".to_owned(),
            0 => return Ok(()),
            1 => "the queue has 1 worker".to_owned(),
            count => format!("the queue has {count} workers"),
        };
        Err(ApiError::new(Reason::GroupNotEmpty, message))
    }

    pub(super) fn reset(&mut self, mut reset: pb::ResetDelivery) -> Result<(), ApiError> {
        let key = |header: &pb::DeliveryHeader| (topic_of(&header.topic_id), header.partition);
        match reset.only_missing {
            true => reset
                .partitions
                .retain(|header| !self.group.partitions.contains_key(&key(header))),
            false => self.check_unused()?,
        }
        let keys = reset.partitions.iter().map(key);
        self.check_room(
            keys.filter(|key| !self.group.partitions.contains_key(key))
                .count(),
        )?;
        self.record_use();
        for wanted in reset.partitions {
            let before = self.group.partitions.get(&key(&wanted));
            let before = before
                .map(|stored| stored.header.clone())
                .unwrap_or_default();
            let original = self.group.original_partitions(key(&wanted).0);
            self.write(Change::Header(pb::DeliveryHeader {
                term: before.term,
                totals: before.totals,
                topic_partitions: original.unwrap_or(wanted.topic_partitions),
                lease: 0,
                sequence: 0,
                forwarding: None,
                clears: true,
                ..wanted
            }));
        }
        for topic in reset.topics {
            self.remember(topic_of(&topic.topic_id), &topic.topic);
        }
        Ok(())
    }

    /// # Errors
    /// `OVERLOADED` if another redrive has the lease, or may have had it since it was acquired.
    pub(super) fn lease_redrive(&mut self, request: pb::RedriveLease) -> Result<(), ApiError> {
        if !self.group.redrive_lease.request(request, self.now.mono_ms) {
            let message = "another redrive of the queue is in progress";
            return Err(ApiError::new(Reason::Overloaded, message));
        }
        Ok(())
    }
}
