//! The members of a share group: heartbeats and assignments.
//!
//! Locks decide who processes a record, so an assignment only tells a client where to fetch. It
//! needs no revocation, and is computed when it is needed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, share_record::Change};
use timberline_proto::v1;

use super::Editor;
use crate::groups::limits::{TEXT_LEN_MAX, is_id};
use crate::groups::topics::Topics;

const MEMBERS_MAX: usize = 1_000;
/// Maximum total length of the topic names in a subscription.
const SUBSCRIPTION_BYTES_MAX: usize = 32 << 10;
/// Every member gets every partition of a topic up to this many pairs, so that a slow member
/// strands no partition.
const PAIRS_MAX: usize = 4_096;
/// Estimated memory for a subscribed topic's name, in addition to its text.
const NAME_BYTES: usize = 40;
/// While memory is short, a member may not grow beyond this size.
const SMALL_MEMBER_BYTES: usize = 2 << 10;
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) stored: pb::ShareMember,
    pub(super) deadline_ms: u64,
    /// A hash of the assignment that this coordinator last sent.
    sent: Option<u64>,
}

fn memory_bytes(member: &pb::ShareMember) -> usize {
    member.encoded_len() + member.topics.len() * NAME_BYTES
}

impl Member {
    /// An estimate of the memory in use.
    pub(super) fn memory_bytes(&self) -> usize {
        memory_bytes(&self.stored)
    }
}

/// The partitions of the subscriber with rank `rank` among `members`.
fn share(rank: usize, members: usize, partitions: usize) -> impl Iterator<Item = i32> {
    let divisor = partitions.max(1);
    let sharers = members.div_ceil(divisor).max(PAIRS_MAX / divisor).max(2);
    let is_assigned = move |partition: &usize| {
        let first = partition * members / divisor;
        (rank + members - first) % members < sharers
    };
    (0..partitions)
        .filter(is_assigned)
        .map(|number| number as i32)
}

/// The assignment of a member of `members`.
pub(super) fn assignment(
    members: &BTreeMap<String, Member>,
    member: &pb::ShareMember,
    topics: &Topics,
) -> Vec<v1::TopicPartitions> {
    let assign = |name: &String| {
        let topic = topics.named(name).filter(|topic| !topic.internal)?;
        let (mut rank, mut count) = (0, 0);
        for (id, other) in members {
            if other.stored.topics.binary_search(name).is_ok() {
                rank += usize::from(*id < member.member_id);
                count += 1;
            }
        }
        Some(v1::TopicPartitions {
            topic_id: topic.id.0.to_be_bytes().to_vec().into(),
            topic: name.clone(),
            partitions: share(rank, count.max(1), topic.partitions()).collect(),
        })
    };
    member.topics.iter().filter_map(assign).collect()
}

fn check(heartbeat: &pb::ShareHeartbeat, member: &pb::ShareMember) -> Result<(), ApiError> {
    let names: usize = member.topics.iter().map(|name| name.len() + 1).sum();
    let rack = member.rack.as_deref();
    let (field, flaw) = if !is_id(&member.member_id) {
        (
            "member_id",
            "a member ID must have 1 to 249 printable bytes",
        )
    } else if rack.is_some_and(|rack| rack.is_empty() || rack.len() > TEXT_LEN_MAX) {
        ("rack_id", "a rack must have 1 to 249 bytes")
    } else if member.epoch < LEAVE_EPOCH {
        ("member_epoch", "the member epoch is invalid")
    } else if member.epoch == JOIN_EPOCH && (!heartbeat.subscribes || member.topics.is_empty()) {
        ("topics", "a member must subscribe to a topic when it joins")
    } else if names > SUBSCRIPTION_BYTES_MAX {
        ("topics", "the subscribed topic names exceed 32 KiB")
    } else {
        return Ok(());
    };
    Err(ApiError::invalid(field, flaw))
}

/// Checks a heartbeat before it may create a group.
///
/// # Errors
/// `INVALID_ARGUMENT`.
pub fn validate_heartbeat(heartbeat: &pb::ShareHeartbeat) -> Result<(), ApiError> {
    match &heartbeat.member {
        Some(member) => check(heartbeat, member),
        None => Err(ApiError::invalid("member", "a heartbeat needs a member")),
    }
}

impl Editor<'_> {
    pub(super) fn heartbeat(
        &mut self,
        heartbeat: pb::ShareHeartbeat,
    ) -> Result<pb::QueueReply, ApiError> {
        let mut request = heartbeat.member.unwrap_or_default();
        request.topics.sort_unstable();
        request.topics.dedup();
        let (id, epoch) = (request.member_id.clone(), request.epoch);
        let known = self
            .group
            .members
            .get(&id)
            .map(|member| member.stored.clone());
        let mut member = match known.clone() {
            None if epoch != JOIN_EPOCH => {
                let message = "the member is not in the group, and must rejoin";
                return Err(ApiError::new(Reason::MemberFenced, message));
            }
            None if self.group.members.len() >= MEMBERS_MAX => {
                let message = format!("a queue can have at most {MEMBERS_MAX} members");
                return Err(ApiError::new(Reason::GroupFull, message));
            }
            Some(_) if epoch == LEAVE_EPOCH => {
                self.remove_member(id);
                return Ok(pb::QueueReply {
                    member_epoch: LEAVE_EPOCH,
                    ..pb::QueueReply::default()
                });
            }
            Some(known) if ![JOIN_EPOCH, known.epoch, known.previous_epoch].contains(&epoch) => {
                let message = format!("the member's epoch is {}, not {epoch}", known.epoch);
                return Err(ApiError::new(Reason::IllegalGeneration, message));
            }
            Some(known) => pb::ShareMember {
                epoch: known.epoch,
                previous_epoch: known.previous_epoch,
                rack: request.rack.or(known.rack),
                topics: if heartbeat.subscribes {
                    request.topics
                } else {
                    known.topics
                },
                ..request
            },
            None => request,
        };
        if known
            .as_ref()
            .is_none_or(|known| known.topics != member.topics)
        {
            if self.is_full() && memory_bytes(&member) > SMALL_MEMBER_BYTES {
                let message = "the coordinator has no memory for such a large subscription";
                return Err(ApiError::new(Reason::GroupFull, message));
            }
            self.write(Change::Member(member.clone()));
            self.raise_epoch();
        }
        let assigned = assignment(&self.group.members, &member, self.topics);
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&assigned);
        let sent = self.group.members.get(&id).and_then(|member| member.sent);
        if sent.is_some_and(|sent| sent != hash) && member.epoch == self.group.state.epoch {
            self.raise_epoch();
        }
        if member.epoch != self.group.state.epoch {
            (member.previous_epoch, member.epoch) = (epoch, self.group.state.epoch);
        }
        let reply = pb::QueueReply {
            member_epoch: member.epoch,
            lacks_topic: assigned.len() < member.topics.len(),
            assignment: (sent != Some(hash) || heartbeat.subscribes || epoch != member.epoch)
                .then_some(pb::ShareAssignment { topics: assigned }),
            ..pb::QueueReply::default()
        };
        let deadline_ms = self.now.mono_ms + u64::from(member.session_ms);
        if known.as_ref() != Some(&member) {
            self.write(Change::Member(member));
        }
        if let Some(member) = self.group.members.get_mut(&id) {
            (member.deadline_ms, member.sent) = (deadline_ms, Some(hash));
        }
        Ok(reply)
    }

    pub(super) fn remove_member(&mut self, id: String) {
        self.write(Change::MemberLeft(id));
        self.raise_epoch();
    }

    fn raise_epoch(&mut self) {
        self.write(Change::Group(pb::ShareGroupState {
            epoch: self.group.state.epoch.checked_add(1).unwrap_or(1),
            used_at_ms: self.now.wall_ms,
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_has_a_partition_and_every_partition_two_members() {
        for members in [1, 2, 3, 100, 999, 1_000] {
            for partitions in [1, 2, 7, 64, 1_000, 5_000] {
                let mut sharers = vec![0; partitions];
                for rank in 0..members {
                    let assigned: Vec<_> = share(rank, members, partitions).collect();
                    assert!(!assigned.is_empty(), "{rank} of {members}, {partitions}");
                    assigned
                        .iter()
                        .for_each(|number| sharers[*number as usize] += 1);
                }
                let pairs: usize = sharers.iter().sum();
                assert!(sharers.iter().all(|count| *count >= members.min(2)));
                assert!(
                    pairs <= PAIRS_MAX.max(2 * partitions),
                    "{members}, {partitions}"
                );
                assert!(pairs == members * partitions || members * partitions > PAIRS_MAX);
            }
        }
    }
}
