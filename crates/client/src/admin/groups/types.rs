//! What applications read and change of their own groups. `v1::DescribeGroupResponse` has every field.

use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::v1::{self, GroupState};

use crate::group::types::TopicPartition;
use crate::ids::TopicId;

/// A group with its members, its offsets and its lag.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupDescription {
    /// The group ID.
    pub group: String,
    /// The group's state.
    pub state: GroupState,
    /// The assignment strategy: `sticky`, `range` or `rack-aware`.
    pub assignor: String,
    /// The group epoch, which increases whenever the group changes.
    pub epoch: i64,
    /// The coordinator's broker ID.
    pub coordinator_id: i32,
    /// The current members.
    pub members: Vec<GroupMember>,
    /// Every partition that is assigned or has a committed offset.
    pub partitions: Vec<GroupPartition>,
    /// Whether topics that the caller may not describe are omitted, so that the total lag is unknown.
    pub has_hidden_topics: bool,
    /// The topic to which the members of [`Client::process`](crate::Client::process) write dead letters.
    pub dead_letter_topic: Option<String>,
    /// The number of redriven records that they have not finished.
    pub reopened_records: i32,
}

impl From<v1::DescribeGroupResponse> for GroupDescription {
    fn from(received: v1::DescribeGroupResponse) -> Self {
        GroupDescription {
            state: received.state(),
            group: received.group_id,
            assignor: received.assignor,
            epoch: received.group_epoch,
            has_hidden_topics: received.has_hidden_topics,
            dead_letter_topic: Some(received.dead_letter_topic).filter(|name| !name.is_empty()),
            reopened_records: received.reopened_records,
            coordinator_id: received.coordinator_id,
            members: received
                .members
                .into_iter()
                .map(GroupMember::from)
                .collect(),
            partitions: received
                .partitions
                .into_iter()
                .map(GroupPartition::from)
                .collect(),
        }
    }
}

/// A member of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupMember {
    /// The ID assigned by the coordinator.
    pub member_id: String,
    /// The instance ID of a static member.
    pub instance_id: Option<String>,
    /// The client ID.
    pub client_id: String,
    /// The client's address; empty while disconnected.
    pub client_address: String,
    /// The member's rack, if configured.
    pub rack: Option<String>,
    /// The epoch of the member's assignment.
    pub epoch: i64,
    /// Topics subscribed to by name.
    pub topics: Vec<String>,
    /// The subscribed topic pattern.
    pub topic_pattern: Option<String>,
    /// The current assignment.
    pub assigned: Vec<TopicPartition>,
    /// The target assignment.
    pub target: Vec<TopicPartition>,
    /// Whether the member is connected to the coordinator. A member of Kafka's classic protocol
    /// counts as connected until its session expires.
    pub connected: bool,
    /// How long the member may go without a heartbeat.
    pub session_timeout: Duration,
}

impl From<v1::GroupMember> for GroupMember {
    fn from(member: v1::GroupMember) -> Self {
        let subscription = member.subscription.unwrap_or_default();
        GroupMember {
            member_id: member.member_id,
            instance_id: member.instance_id,
            client_id: member.client_id,
            client_address: member.client_address,
            rack: non_empty(member.rack),
            epoch: member.member_epoch,
            topics: subscription.topics,
            topic_pattern: subscription.topic_pattern,
            assigned: flat(member.assigned),
            target: flat(member.target),
            connected: member.connected,
            session_timeout: duration_from_ms(member.session_timeout_ms),
        }
    }
}

/// A group's committed offset and lag in one partition.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupPartition {
    /// The topic name, or empty if the topic was deleted.
    pub topic: String,
    /// The topic ID.
    pub topic_id: TopicId,
    /// The partition.
    pub partition: i32,
    /// The member that owns the partition.
    pub member_id: Option<String>,
    /// The committed offset: the next record to read.
    pub committed: Option<i64>,
    /// The commit time in milliseconds since the Unix epoch.
    pub committed_at_ms: Option<i64>,
    /// Metadata stored with the commit.
    pub metadata: String,
    /// The log start offset.
    pub log_start: Option<i64>,
    /// The last readable offset plus one.
    pub end: Option<i64>,
    /// The number of records from the committed offset to the end. Counted from the log start if no
    /// offset is committed.
    pub lag: Option<i64>,
    /// Time since the oldest unconsumed record was appended; zero without lag.
    pub lag_time: Option<Duration>,
    /// The reason that `end` and `lag` are unavailable.
    pub error: Option<ApiError>,
}

impl From<v1::GroupPartition> for GroupPartition {
    fn from(entry: v1::GroupPartition) -> Self {
        GroupPartition {
            topic: entry.topic,
            topic_id: TopicId::from_wire(&entry.topic_id).unwrap_or_default(),
            partition: entry.partition,
            member_id: non_empty(entry.member_id),
            committed: entry.committed_offset,
            committed_at_ms: entry.committed_at_ms,
            metadata: entry.metadata,
            log_start: entry.log_start_offset,
            end: entry.end_offset,
            lag: entry.lag,
            lag_time: entry.lag_ms.map(duration_from_ms),
            error: entry.error.as_ref().map(ApiError::from_item),
        }
    }
}

/// Some partitions of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicSelection {
    /// The topic's name.
    pub topic: String,
    /// The partitions. If empty, all partitions with a committed offset.
    pub partitions: Vec<i32>,
}

impl TopicSelection {
    /// All partitions of a topic that have a committed offset.
    pub fn all(topic: impl Into<String>) -> TopicSelection {
        TopicSelection {
            topic: topic.into(),
            partitions: Vec::new(),
        }
    }
}

/// The position to reset a group's offsets to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetTo {
    /// The start of the log.
    Earliest,
    /// The end of the log.
    Latest,
    /// The first record at or after this timestamp, in milliseconds since the Unix epoch.
    Timestamp(i64),
    /// The given offset, which must be within the log.
    Offset(i64),
    /// Shifts the offset by this amount (backward if negative), clamped to the log.
    ShiftBy(i64),
}

/// The partitions of a topic to reset, and their new position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResetTarget {
    /// The topic's name.
    pub topic: String,
    /// The partitions. If empty, all partitions.
    pub partitions: Vec<i32>,
    /// The new position.
    pub to: ResetTo,
}

fn flat(topics: Vec<v1::TopicPartitions>) -> Vec<TopicPartition> {
    let of_topic = |entry: v1::TopicPartitions| {
        let name: std::sync::Arc<str> = entry.topic.into();
        let parts = entry.partitions.into_iter();
        parts
            .map(|partition| TopicPartition::new(name.clone(), partition))
            .collect::<Vec<_>>()
    };
    topics.into_iter().flat_map(of_topic).collect()
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn duration_from_ms(ms: i64) -> Duration {
    Duration::from_millis(ms.max(0) as u64)
}
