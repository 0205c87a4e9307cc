//! One share group's state, the records that change it, and its description.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use timberline_proto::internal::{self as pb, share_record::Change};
use timberline_proto::v1;

use super::members::{Member, assignment};
use super::stored::Stored;
use crate::groups::parts::TopicId;
use crate::groups::topics::Topics;
use crate::machine::Now;

/// Maximum number of ranges in a snapshot record or in a page of a load.
pub(super) const PAGE_RANGES: usize = 8_192;
/// A description omits details once it has this many bytes, so that it fits into a peer call.
const DETAIL_BYTES_MAX: usize = 1 << 20;

/// A topic and a partition number.
pub(super) type Key = (TopicId, i32);

/// A malformed ID becomes the nil ID, which no topic has.
pub(super) fn topic_of(bytes: &[u8]) -> TopicId {
    TopicId(bytes.try_into().map_or(0, u128::from_be_bytes))
}

#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) state: pb::ShareGroupState,
    pub(super) members: BTreeMap<String, Member>,
    pub(super) partitions: BTreeMap<Key, Stored>,
    pub(super) redriven: BTreeMap<Key, v1::RedrivePosition>,
    /// The names of the topics that the queue reads. A name outlives its topic.
    pub(super) subscribed: BTreeSet<String>,
    /// The revision in which new partitions were last looked for, and whether names were stored.
    pub(super) followed: Option<(u64, bool)>,
    pub(super) redrive_lease: crate::redriven::Lease,
    /// The estimated memory of the members and the partitions' ranges.
    pub(super) memory_bytes: usize,
}

impl Group {
    /// Applies a record, during replay or when it is written.
    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Group(state) => self.state = *state,
            Change::Member(stored) => {
                let member = self.members.entry(stored.member_id.clone()).or_default();
                self.memory_bytes -= member.memory_bytes();
                member.stored = stored.clone();
                self.memory_bytes += member.memory_bytes();
            }
            Change::MemberLeft(id) => {
                self.memory_bytes -= self
                    .members
                    .remove(id)
                    .map_or(0, |left| left.memory_bytes());
            }
            Change::Header(header) => {
                let key = (topic_of(&header.topic_id), header.partition);
                self.edit(key, |stored| stored.set_header(header));
                if header.start_offset < 0 {
                    self.partitions.remove(&key);
                }
            }
            Change::Update(update) => {
                self.edit((topic_of(&update.topic_id), update.partition), |stored| {
                    // The header's record may have been lost.
                    if stored.header.topic_id.is_empty() {
                        stored.header.topic_id = update.topic_id.clone();
                        stored.header.partition = update.partition;
                    }
                    stored.update(update);
                });
            }
            Change::TopicRemoved(id) => {
                let removed = topic_of(id);
                self.partitions.retain(|(topic, _), _| *topic != removed);
                self.redriven.retain(|(topic, _), _| *topic != removed);
                self.recount();
            }
            Change::Redriven(position) => {
                let key = (topic_of(&position.topic_id), position.partition);
                self.redriven.insert(key, position.clone());
            }
            Change::Subscribed(name) => drop(self.subscribed.insert(name.clone())),
            Change::Unsubscribed(name) => drop(self.subscribed.remove(name)),
            Change::Deleted(_) => *self = Group::default(),
        }
    }

    fn edit(&mut self, key: Key, edit: impl FnOnce(&mut Stored)) {
        let stored = self.partitions.entry(key).or_default();
        self.memory_bytes -= stored.memory_bytes();
        edit(stored);
        self.memory_bytes += stored.memory_bytes();
    }

    pub(super) fn renew_topics(&mut self, new_ids: &BTreeMap<TopicId, TopicId>) {
        let renew = |bytes: &mut bytes::Bytes| {
            if let Some(id) = new_ids.get(&topic_of(bytes)) {
                *bytes = id.0.to_be_bytes().to_vec().into();
            }
            topic_of(bytes)
        };
        for ((_, number), mut stored) in std::mem::take(&mut self.partitions) {
            let topic = renew(&mut stored.header.topic_id);
            if let Some(forwarding) = &mut stored.header.forwarding {
                renew(&mut forwarding.topic_id);
            }
            self.partitions.insert((topic, number), stored);
        }
        for ((_, number), mut position) in std::mem::take(&mut self.redriven) {
            let topic = renew(&mut position.topic_id);
            self.redriven.insert((topic, number), position);
        }
    }

    pub(super) fn recount(&mut self) {
        let partitions = self.partitions.values().map(Stored::memory_bytes);
        let members = self.members.values().map(Member::memory_bytes);
        self.memory_bytes = partitions.chain(members).sum();
    }

    /// Emits records that build this state. Applied to this state they change nothing, so an
    /// incomplete snapshot is harmless.
    pub(super) fn snapshot(&self, emit: &mut dyn FnMut(Change)) {
        emit(Change::Group(self.state));
        for member in self.members.values() {
            emit(Change::Member(member.stored.clone()));
        }
        for name in &self.subscribed {
            emit(Change::Subscribed(name.clone()));
        }
        for position in self.redriven.values() {
            emit(Change::Redriven(position.clone()));
        }
        for stored in self.partitions.values() {
            let header = &stored.header;
            emit(Change::Header(header.clone()));
            let mut ranges = stored.ranges(0).peekable();
            while ranges.peek().is_some() {
                emit(Change::Update(pb::DeliveryUpdate {
                    topic_id: header.topic_id.clone(),
                    partition: header.partition,
                    sequence: header.sequence,
                    term: header.written_term,
                    start_offset: header.start_offset,
                    ranges: ranges.by_ref().take(PAGE_RANGES).collect(),
                    forwarding: None,
                }));
            }
        }
    }

    /// See `DescribeQueueResponse.workers`.
    pub(super) fn workers(&self, now: Now) -> i32 {
        let reported = self
            .partitions
            .values()
            .filter_map(|stored| stored.status(now));
        let native = reported.map(|status| status.native_workers).max();
        self.members.len() as i32 + native.unwrap_or(0)
    }

    pub(super) fn has_locks(&self, now: Now) -> bool {
        (self.partitions.values()).any(|stored| stored.locked(now) > 0)
    }

    pub(super) fn reads(&self, topic: TopicId) -> bool {
        let mut partitions = self.partitions.range((topic, 0)..=(topic, i32::MAX));
        partitions.next().is_some()
    }

    /// The topics that have state, in the order of their IDs.
    pub(super) fn topics(&self) -> impl Iterator<Item = TopicId> {
        let first = self.partitions.keys().next().map(|(topic, _)| *topic);
        std::iter::successors(first, |topic| {
            let later = self.partitions.range((*topic, i32::MAX)..);
            later.map(|((next, _), _)| *next).find(|next| next != topic)
        })
    }

    /// The partition count with which the group began to read a topic.
    pub(super) fn original_partitions(&self, topic: TopicId) -> Option<i32> {
        let (_, stored) = self
            .partitions
            .range((topic, 0)..=(topic, i32::MAX))
            .next()?;
        Some(stored.header.topic_partitions).filter(|count| *count > 0)
    }

    pub(super) fn describe(&self, now: Now, topics: &Topics) -> v1::DescribeQueueResponse {
        let mut response = v1::DescribeQueueResponse {
            group_epoch: self.state.epoch,
            workers: self.workers(now),
            redriven: self.redriven.values().cloned().collect(),
            ..v1::DescribeQueueResponse::default()
        };
        let mut detail_bytes = 0;
        for stored in self.partitions.values() {
            // The caller adds the names, which would not fit for many partitions.
            let mut partition = stored.describe(now);
            detail_bytes += partition.problem.len();
            if detail_bytes > DETAIL_BYTES_MAX / 2 {
                partition.problem.clear();
            }
            response.partitions.push(partition);
        }
        for Member { stored, .. } in self.members.values() {
            let mut member = v1::QueueMember {
                member_id: stored.member_id.clone(),
                member_epoch: stored.epoch,
                client_id: stored.client_id.clone(),
                host: stored.host.clone(),
                rack: stored.rack.clone(),
                ..v1::QueueMember::default()
            };
            if detail_bytes <= DETAIL_BYTES_MAX {
                member.topics = stored.topics.clone();
                member.assigned = assignment(&self.members, stored, topics);
                detail_bytes += member.encoded_len();
            }
            response.members.push(member);
        }
        response
    }
}
