//! The queue coordinator: the state machine of one partition of `__timberline_queues`.
//!
//! It stores the members of share groups, and the delivery state that partition leaders write.
//! `group` applies records, `members` handles heartbeats, `leaders` handles loads, writes and
//! resets, `topics` follows the cluster's topics, and `stored` holds one share partition.
//!
//! **Invariants.** Only the latest load of a share partition may write, each write is applied once
//! and in order, and a load never comes from an older term than its predecessor. A reset ends the
//! latest load's right to write.

mod group;
mod leaders;
mod members;
mod stored;
#[cfg(test)]
mod tests;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, queue_command::Kind, share_record::Change};
use timberline_proto::v1;

use self::group::Group;
pub use self::members::validate_heartbeat;
use super::bugs::Bug;
use crate::groups::parts::{TopicId, Tp};
use crate::groups::topics::Topics;
use crate::machine::{Now, Output, StateMachine};

/// Maximum number of groups per coordinator.
const GROUPS_MAX: usize = 10_000;
/// Maximum number of topics in a queue's summary.
const SUMMARY_TOPICS_MAX: usize = 100;
/// Interval between checks for expired members and groups.
const SWEEP_MS: u64 = 500;

/// The ID of a pending request, chosen by the caller.
pub type Call = u64;

#[derive(Debug)]
pub enum Input {
    Command(Call, Box<pb::QueueCommand>),
    /// Current metadata proves that these topics were deleted.
    TopicsDeleted(BTreeSet<TopicId>),
}

/// The response to a command.
#[derive(Debug)]
pub struct Effect(pub Call, pub Box<pb::QueueReply>);

/// The share groups of one coordinator.
#[derive(Debug)]
pub struct ShareGroups {
    /// How long a group without members or partitions is kept.
    retention_ms: u64,
    pub topics: Arc<Topics>,
    groups: BTreeMap<String, Group>,
    sweep_ms: u64,
    records: Vec<(Vec<u8>, bool)>,
    effects: Vec<Effect>,
    /// Whether the broker's memory for queues is exhausted.
    pub lacks_memory: bool,
    /// Whether the feature level permits storing the names of topics.
    pub remembers_topics: bool,
    pub bug: Option<Bug>,
}

/// Changes one group. Its records are committed together.
struct Editor<'a> {
    id: &'a str,
    group: &'a mut Group,
    now: Now,
    topics: &'a Topics,
    records: &'a mut Vec<(Vec<u8>, bool)>,
    has_written: bool,
    remembers_topics: bool,
    lacks_memory: bool,
    bug: Option<Bug>,
}

fn encode(group_id: &str, change: Option<Change>) -> Vec<u8> {
    let group_id = group_id.to_owned();
    pb::ShareRecord { group_id, change }.encode_to_vec()
}

impl Editor<'_> {
    fn write(&mut self, change: Change) {
        self.group.apply(&change);
        let belongs = std::mem::replace(&mut self.has_written, true);
        self.records.push((encode(self.id, Some(change)), belongs));
    }

    fn record_use(&mut self) {
        self.write(Change::Group(pb::ShareGroupState {
            used_at_ms: self.now.wall_ms,
            ..self.group.state
        }));
    }
}

/// The error for a group that is not a queue.
pub fn unknown_queue(group: &str) -> ApiError {
    ApiError::new(Reason::UnknownGroup, format!("no queue named `{group}`"))
}

impl ShareGroups {
    pub fn new(retention_ms: u64) -> ShareGroups {
        ShareGroups {
            retention_ms,
            topics: Arc::default(),
            groups: BTreeMap::new(),
            sweep_ms: 0,
            records: Vec::new(),
            effects: Vec::new(),
            lacks_memory: false,
            remembers_topics: false,
            bug: None,
        }
    }

    /// Applies a committed record.
    ///
    /// # Errors
    /// The record cannot be decoded.
    pub fn replay(&mut self, bytes: &[u8]) -> Result<(), &'static str> {
        let record = pb::ShareRecord::decode(bytes).map_err(|_| "a record cannot be decoded")?;
        match record.change {
            None if record.group_id.is_empty() => {}
            None => return Err("a record has an unknown change"),
            Some(Change::Deleted(_)) => drop(self.groups.remove(&record.group_id)),
            Some(change) => self
                .groups
                .entry(record.group_id)
                .or_default()
                .apply(&change),
        }
        Ok(())
    }

    /// Records were lost at this point of the log. That causes redelivery, but no loss.
    pub fn replay_loss(&mut self) {
        for group in self.groups.values_mut() {
            group
                .partitions
                .values_mut()
                .for_each(stored::Stored::distrust);
            group.recount();
        }
    }

    /// The records so far were restored at `now_ms`, so their members belong to another cluster.
    pub fn replay_restore(&mut self, now_ms: i64) {
        for group in self.groups.values_mut() {
            group.members.clear();
            (group.partitions.values_mut()).for_each(stored::Stored::restore);
            group.recount();
            group.state.used_at_ms = now_ms;
        }
    }

    /// Moves the state of topics that were restored with new IDs.
    pub fn renew_topics(&mut self, new_ids: &BTreeMap<TopicId, TopicId>) {
        for group in self.groups.values_mut() {
            group.renew_topics(new_ids);
        }
    }

    /// The first unfinished offset in each of a queue's partitions, unless the queue is unknown.
    pub fn start_offsets(&self, group: &str) -> Option<BTreeMap<Tp, i64>> {
        let partitions = self.groups.get(group)?.partitions.iter();
        let starts = partitions.map(|(&(topic, number), stored)| {
            let partition = number.unsigned_abs();
            (Tp { topic, partition }, stored.header.start_offset)
        });
        Some(starts.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// An estimate of the memory in use.
    pub fn memory_bytes(&self) -> usize {
        self.groups.values().map(|group| group.memory_bytes).sum()
    }

    /// The topics that have state but are not in the metadata, which may be stale.
    pub fn unknown_topics(&self) -> BTreeSet<TopicId> {
        let groups = self.groups.values();
        let keys = groups.flat_map(|group| group.partitions.keys().chain(group.redriven.keys()));
        let topics = keys.map(|(topic, _)| *topic);
        topics.filter(|id| self.topics.get(*id).is_none()).collect()
    }

    fn edit<'a>(&'a mut self, now: Now, id: &'a str) -> Result<Editor<'a>, ApiError> {
        Ok(Editor {
            id,
            group: self.groups.get_mut(id).ok_or_else(|| unknown_queue(id))?,
            now,
            topics: &self.topics,
            records: &mut self.records,
            has_written: false,
            remembers_topics: self.remembers_topics,
            lacks_memory: self.lacks_memory,
            bug: self.bug,
        })
    }

    fn command(&mut self, now: Now, command: pb::QueueCommand) -> Result<pb::QueueReply, ApiError> {
        let id = command.group_id.as_str();
        let mut reply = pb::QueueReply::default();
        match &command.kind {
            Some(Kind::Heartbeat(heartbeat)) => validate_heartbeat(heartbeat)?,
            Some(Kind::List(_)) => {
                let summaries = self.groups.iter().map(|(id, group)| v1::QueueSummary {
                    group_id: id.clone(),
                    workers: group.workers(now),
                    topics: (group.topics().filter_map(|topic| self.topics.get(topic)))
                        // A recreated topic gets its state only with the next sweep.
                        .chain(
                            (group
                                .subscribed
                                .iter()
                                .filter_map(|name| self.topics.named(name)))
                            .filter(|topic| !group.reads(topic.id)),
                        )
                        .take(SUMMARY_TOPICS_MAX)
                        .map(|topic| topic.name.to_string())
                        .collect(),
                    ..v1::QueueSummary::default()
                });
                reply.queues = summaries.collect();
                return Ok(reply);
            }
            _ => {}
        }
        if command.create && !self.groups.contains_key(id) {
            if self.groups.len() >= GROUPS_MAX {
                let message = format!("the coordinator has its limit of {GROUPS_MAX} queues");
                return Err(ApiError::new(Reason::GroupFull, message));
            }
            self.groups.insert(id.to_owned(), Group::default());
            self.edit(now, id)?.record_use();
        }
        let mut editor = self.edit(now, id)?;
        editor.follow_topics();
        match command.kind {
            Some(Kind::Heartbeat(heartbeat)) => return editor.heartbeat(heartbeat),
            Some(Kind::Load(load)) => return editor.load(load),
            Some(Kind::Write(write)) => return Ok(editor.update(write)),
            Some(Kind::Describe(_)) => {
                reply.description = Some(v1::DescribeQueueResponse {
                    group_id: id.to_owned(),
                    ..editor.group.describe(now, editor.topics)
                });
            }
            Some(Kind::Reset(reset)) => editor.reset(reset)?,
            Some(Kind::Redriven(position)) => editor.write(Change::Redriven(position)),
            Some(Kind::RedriveLease(lease)) => editor.lease_redrive(lease)?,
            Some(Kind::Delete(delete)) => {
                editor.check_unused()?;
                if delete.topic_ids.is_empty() {
                    self.delete(id);
                } else {
                    for id in delete.topic_ids {
                        let topic = editor.topics.get(group::topic_of(&id));
                        editor.write(Change::TopicRemoved(id));
                        topic.inspect(|topic| editor.remember(topic.id, &topic.name));
                    }
                }
            }
            Some(Kind::List(_)) | None => {}
        }
        Ok(reply)
    }

    fn delete(&mut self, id: &str) {
        self.groups.remove(id);
        (self.records).push((encode(id, Some(Change::Deleted(true))), false));
    }

    fn remove_topics(&mut self, now: Now, deleted: &BTreeSet<TopicId>) {
        for id in self.groups.keys().cloned().collect::<Vec<_>>() {
            let Ok(mut editor) = self.edit(now, &id) else {
                continue;
            };
            let keys = editor
                .group
                .partitions
                .keys()
                .chain(editor.group.redriven.keys());
            let used: BTreeSet<_> = keys.map(|(topic, _)| *topic).collect();
            for topic in used.intersection(deleted) {
                editor.write(Change::TopicRemoved(topic.0.to_be_bytes().to_vec().into()));
            }
        }
    }

    /// Removes silent members, and deletes an idle group that reads no partition. Any other group
    /// stays, because its position decides which records are still to be processed.
    fn sweep(&mut self, now: Now, id: &str) {
        let retention_ms = self.retention_ms;
        let Ok(mut editor) = self.edit(now, id) else {
            return;
        };
        editor.follow_topics();
        let members = editor.group.members.iter();
        let silent = members.filter(|(_, member)| member.deadline_ms <= now.mono_ms);
        for member in silent.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            editor.remove_member(member);
        }
        let (group, used_at_ms) = (&editor.group, editor.group.state.used_at_ms);
        let is_empty = group.members.is_empty() && group.partitions.is_empty();
        if is_empty && now.ages.is_over(used_at_ms, retention_ms) {
            self.delete(id);
        }
    }
}

impl StateMachine for ShareGroups {
    type Input = Input;
    type Effect = Effect;

    fn input(&mut self, now: Now, input: Input) {
        match input {
            Input::Command(call, command) => {
                let reply = self
                    .command(now, *command)
                    .unwrap_or_else(|error| pb::QueueReply {
                        error: Some(error.to_item()),
                        ..pb::QueueReply::default()
                    });
                self.effects.push(Effect(call, Box::new(reply)));
            }
            Input::TopicsDeleted(deleted) => self.remove_topics(now, &deleted),
        }
    }

    fn tick(&mut self, now: Now) {
        if now.mono_ms >= self.sweep_ms {
            self.sweep_ms = now.mono_ms + SWEEP_MS;
            for id in self.groups.keys().cloned().collect::<Vec<_>>() {
                self.sweep(now, &id);
            }
        }
    }

    fn deadline_ms(&self) -> u64 {
        if self.is_empty() {
            u64::MAX
        } else {
            self.sweep_ms
        }
    }

    /// Restarts every member's session timeout. Also required after the replay.
    fn reset_timeouts(&mut self, now: Now) {
        for group in self.groups.values_mut() {
            // A time from a wrong clock would delay expiry.
            group.state.used_at_ms = group.state.used_at_ms.min(now.wall_ms);
            for member in group.members.values_mut() {
                member.deadline_ms = now.mono_ms + u64::from(member.stored.session_ms);
            }
        }
    }

    fn take_output(&mut self) -> Output<Effect> {
        Output {
            records: std::mem::take(&mut self.records),
            effects: std::mem::take(&mut self.effects),
            needs_snapshot: false,
        }
    }

    fn snapshot(&self, emit: &mut dyn FnMut(Vec<u8>)) {
        emit(encode("", None));
        for (id, group) in &self.groups {
            group.snapshot(&mut |mut change| {
                if let Change::Update(update) = &mut change
                    && Bug::SnapshotWithoutFinished.is_injected(self.bug)
                {
                    (update.ranges).retain(|range| range.state() != pb::DeliveryState::Finished);
                }
                emit(encode(id, Some(change)));
            });
        }
    }
}
