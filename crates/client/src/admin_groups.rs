//! [`Admin`] methods for inspecting consumer groups and managing their offsets.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::client::by_name;
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::group::{OffsetCommit, TopicPartition};
use crate::types::TopicId;

/// The state of a consumer group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum GroupState {
    /// A state this client does not know.
    #[default]
    Unknown,
    /// The group has no members. Its offsets are retained until they expire.
    Empty,
    /// The group has members and is waiting for a new assignment.
    Assigning,
    /// Partitions are moving between members.
    Reconciling,
    /// Every member owns its target assignment.
    Stable,
    /// The group's log has unreadable records and needs [`Admin::repair_group`].
    Damaged,
}

impl GroupState {
    /// The lowercase name.
    pub fn as_str(self) -> &'static str {
        match self {
            GroupState::Unknown => "unknown",
            GroupState::Empty => "empty",
            GroupState::Assigning => "assigning",
            GroupState::Reconciling => "reconciling",
            GroupState::Stable => "stable",
            GroupState::Damaged => "damaged",
        }
    }
}

/// An entry in a group listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupSummary {
    /// The group ID.
    pub group: String,
    /// The group's state.
    pub state: GroupState,
    /// The assignment strategy: `sticky`, `range` or `rack-aware`.
    pub assignor: String,
    /// The number of members.
    pub members: i32,
    /// The coordinator's broker ID.
    pub coordinator_id: i32,
}

/// The result of a group repair or its dry run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupRepair {
    /// The number of unreadable records, whose contents are lost. Zero if the group is not damaged.
    pub unread_records: i32,
    /// The number of committed offsets.
    pub offsets: i32,
}

/// The groups of all coordinators that responded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupList {
    /// The groups, sorted by ID.
    pub groups: Vec<GroupSummary>,
    /// Errors for coordinators that did not respond. Their groups are missing from the list.
    pub errors: Vec<ApiError>,
}

/// The broker that coordinates a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coordinator {
    /// The broker ID.
    pub broker_id: i32,
    /// HOST:PORT of the broker's client listener.
    pub address: String,
    /// The coordinator epoch, which increases whenever the coordinator changes.
    pub epoch: i64,
}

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
    /// Whether the member is connected to the coordinator.
    pub connected: bool,
    /// How long the member may go without a heartbeat.
    pub session_timeout: Duration,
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

/// A group's committed offset in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The topic name, or empty if the topic was deleted.
    pub topic: String,
    /// The topic ID.
    pub topic_id: TopicId,
    /// The partition.
    pub partition: i32,
    /// The offset of the next record for the group to read, or `None` if no offset is committed.
    pub offset: Option<i64>,
    /// Metadata stored with the commit.
    pub metadata: String,
    /// The commit time on the coordinator's clock, in milliseconds since the Unix epoch.
    pub committed_at_ms: Option<i64>,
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

/// The result of an offset reset or its dry run for one partition.
#[derive(Clone, Debug, PartialEq)]
pub struct ResetOutcome {
    /// The topic's name.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The committed offset before the reset.
    pub before: Option<i64>,
    /// The new offset, or the error.
    pub result: Result<i64, ApiError>,
}

/// The result of committing or deleting one partition's offset.
#[derive(Clone, Debug, PartialEq)]
pub struct OffsetOutcome {
    /// The topic ID.
    pub topic_id: TopicId,
    /// The partition.
    pub partition: i32,
    /// The error that prevented the change.
    pub error: Option<ApiError>,
}

/// Consumer groups. Any broker accepts these requests and forwards them to the coordinator.
impl Admin {
    /// Lists the groups whose IDs start with `prefix`, which may be empty.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_groups<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<GroupList>> {
        Box::pin(async move {
            let request = v1::ListGroupsRequest {
                prefix: prefix.to_owned(),
            };
            let response = self
                .client
                .call("ListGroups", |connection| {
                    let request = request.clone();
                    async move { connection.group().list_groups(request).await }
                })
                .await?;
            let groups = response.groups.into_iter().map(GroupSummary::from);
            let errors = response.errors.iter().map(ApiError::from_item);
            Ok(GroupList {
                groups: groups.collect(),
                errors: errors.collect(),
            })
        })
    }

    /// Finds a group's coordinator.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while no coordinator is available.
    pub fn find_coordinator<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<Coordinator>> {
        Box::pin(async move {
            let request = v1::FindCoordinatorRequest {
                group_id: group.to_owned(),
            };
            let response = self
                .client
                .call("FindCoordinator", |connection| {
                    let request = request.clone();
                    async move { connection.group().find_coordinator(request).await }
                })
                .await?;
            Ok(Coordinator {
                broker_id: response.broker_id,
                address: response.address,
                epoch: response.coordinator_epoch,
            })
        })
    }

    /// Describes a group's members, assignments and committed offsets. With `with_lag`, also
    /// queries the partition leaders to compute lag.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`.
    pub fn describe_group<'a>(
        &'a self,
        group: &'a str,
        with_lag: bool,
    ) -> BoxFuture<'a, Result<GroupDescription>> {
        Box::pin(async move {
            let request = v1::DescribeGroupRequest {
                group_id: group.to_owned(),
                no_lag: !with_lag,
            };
            let response = self
                .client
                .call("DescribeGroup", |connection| {
                    let request = request.clone();
                    async move { connection.group().describe_group(request).await }
                })
                .await?;
            Ok(response.into())
        })
    }

    /// Returns a group's committed offsets, for all topics if `topics` is empty. Later calls never
    /// return lower offsets unless the group was explicitly rewound.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `UNKNOWN_TOPIC`.
    pub fn group_offsets<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [TopicSelection],
    ) -> BoxFuture<'a, Result<Vec<CommittedOffset>>> {
        self.fetch_group_offsets(group, topics, false)
    }

    /// Like [`group_offsets`](Self::group_offsets), but succeeds only when no open transaction has
    /// pending offsets for these partitions.
    ///
    /// # Errors
    /// `CONCURRENT_TRANSACTIONS` while such a transaction is open; `UNKNOWN_GROUP`,
    /// `UNKNOWN_TOPIC`.
    pub fn stable_group_offsets<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [TopicSelection],
    ) -> BoxFuture<'a, Result<Vec<CommittedOffset>>> {
        self.settled_group_offsets(group, topics)
    }

    /// The original name of [`stable_group_offsets`](Self::stable_group_offsets).
    ///
    /// # Errors
    /// The same as for that method.
    pub fn settled_group_offsets<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [TopicSelection],
    ) -> BoxFuture<'a, Result<Vec<CommittedOffset>>> {
        self.fetch_group_offsets(group, topics, true)
    }

    fn fetch_group_offsets<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [TopicSelection],
        settled: bool,
    ) -> BoxFuture<'a, Result<Vec<CommittedOffset>>> {
        Box::pin(async move {
            let request = v1::FetchOffsetsRequest {
                settled,
                group_id: group.to_owned(),
                topics: topics.iter().map(selection).collect(),
            };
            let response = self
                .client
                .call("FetchOffsets", |connection| {
                    let request = request.clone();
                    async move { connection.group().fetch_offsets(request).await }
                })
                .await?;
            let offset = |entry: v1::CommittedOffset| match &entry.error {
                Some(error) => Err(ApiError::from_item(error).into()),
                None => Ok(entry.into()),
            };
            response.offsets.into_iter().map(offset).collect()
        })
    }

    /// Commits offsets for an empty group, for example for a consumer with manual assignment.
    /// Returns one result per offset, in request order.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`.
    pub fn commit_group_offsets<'a>(
        &'a self,
        group: &'a str,
        offsets: &'a [OffsetCommit],
    ) -> BoxFuture<'a, Result<Vec<OffsetOutcome>>> {
        Box::pin(async move {
            let item = |entry: &OffsetCommit| v1::CommitItem {
                topic: Some(by_name(&entry.topic)),
                partition: entry.partition,
                offset: entry.offset,
                leader_epoch: None,
                metadata: entry.metadata.clone(),
                rewind: entry.rewind,
                anywhere: false,
            };
            let request = v1::CommitRequest {
                group_id: group.to_owned(),
                member_id: None,
                member_epoch: None,
                items: offsets.iter().map(item).collect(),
            };
            let response = self
                .client
                .call("Commit", |connection| {
                    let request = request.clone();
                    async move { connection.group().commit(request).await }
                })
                .await?;
            check_result_count(response.results.len(), offsets.len())?;
            let outcome = |entry: v1::CommitResult| OffsetOutcome {
                topic_id: TopicId::from_wire(&entry.topic_id).unwrap_or_default(),
                partition: entry.partition,
                error: entry.error.as_ref().map(ApiError::from_item),
            };
            Ok(response.results.into_iter().map(outcome).collect())
        })
    }

    /// Resets the offsets of a group without members. With `validate_only`, only reports the new
    /// offsets.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`, `UNKNOWN_TOPIC`.
    pub fn reset_group_offsets<'a>(
        &'a self,
        group: &'a str,
        targets: &'a [ResetTarget],
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Vec<ResetOutcome>>> {
        Box::pin(async move {
            let request = v1::ResetOffsetsRequest {
                group_id: group.to_owned(),
                items: targets.iter().map(reset_item).collect(),
                validate_only,
            };
            let response = self
                .client
                .call("ResetOffsets", |connection| {
                    let request = request.clone();
                    async move { connection.group().reset_offsets(request).await }
                })
                .await?;
            Ok(response
                .results
                .into_iter()
                .map(ResetOutcome::from)
                .collect())
        })
    }

    /// Deletes an empty group and its offsets.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`, `UNKNOWN_GROUP`.
    pub fn delete_group<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let request = v1::DeleteGroupRequest {
                group_id: group.to_owned(),
            };
            let send = |connection: Connection| {
                let request = request.clone();
                async move { connection.group().delete_group(request).await }
            };
            self.client.call("DeleteGroup", send).await.map(|_| ())
        })
    }

    /// Restores a damaged group from its readable state. Committed offsets are kept and members
    /// rejoin. Has no effect on an undamaged group.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`.
    pub fn repair_group<'a>(
        &'a self,
        group: &'a str,
        validate_only: bool,
    ) -> BoxFuture<'a, Result<GroupRepair>> {
        Box::pin(async move {
            let request = v1::RepairGroupRequest {
                group_id: group.to_owned(),
                validate_only,
            };
            let send = |connection: Connection| {
                let request = request.clone();
                async move { connection.group().repair_group(request).await }
            };
            let repair = self.client.call("RepairGroup", send).await?;
            Ok(GroupRepair {
                unread_records: repair.unread_records,
                offsets: repair.offsets,
            })
        })
    }

    /// Deletes committed offsets of topics that no member subscribes to. Returns one outcome per
    /// partition.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `UNKNOWN_TOPIC`.
    pub fn delete_group_offsets<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [TopicSelection],
    ) -> BoxFuture<'a, Result<Vec<OffsetOutcome>>> {
        Box::pin(async move {
            let request = v1::DeleteOffsetsRequest {
                group_id: group.to_owned(),
                topics: topics.iter().map(selection).collect(),
            };
            let response = self
                .client
                .call("DeleteOffsets", |connection| {
                    let request = request.clone();
                    async move { connection.group().delete_offsets(request).await }
                })
                .await?;
            let outcome = |entry: v1::DeleteOffsetsResult| OffsetOutcome {
                topic_id: TopicId::from_wire(&entry.topic_id).unwrap_or_default(),
                partition: entry.partition,
                error: entry.error.as_ref().map(ApiError::from_item),
            };
            Ok(response.results.into_iter().map(outcome).collect())
        })
    }
}

fn check_result_count(received: usize, requested: usize) -> Result<()> {
    if received == requested {
        return Ok(());
    }
    Err(Error::Protocol {
        message: format!("received {received} results for {requested} items"),
    })
}

fn selection(topic: &TopicSelection) -> v1::FetchOffsetsTopic {
    v1::FetchOffsetsTopic {
        topic: Some(by_name(&topic.topic)),
        partitions: topic.partitions.clone(),
    }
}

fn reset_item(target: &ResetTarget) -> v1::ResetOffsetsItem {
    use v1::reset_offsets_item::To;
    let to = match target.to {
        ResetTo::Earliest => To::Earliest(true),
        ResetTo::Latest => To::Latest(true),
        ResetTo::Timestamp(ms) => To::TimestampMs(ms),
        ResetTo::Offset(offset) => To::Offset(offset),
        ResetTo::ShiftBy(records) => To::ShiftBy(records),
    };
    v1::ResetOffsetsItem {
        topic: Some(by_name(&target.topic)),
        partitions: target.partitions.clone(),
        to: Some(to),
    }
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

impl From<v1::GroupState> for GroupState {
    fn from(state: v1::GroupState) -> Self {
        match state {
            v1::GroupState::Unspecified => GroupState::Unknown,
            v1::GroupState::Empty => GroupState::Empty,
            v1::GroupState::Assigning => GroupState::Assigning,
            v1::GroupState::Reconciling => GroupState::Reconciling,
            v1::GroupState::Stable => GroupState::Stable,
            v1::GroupState::Damaged => GroupState::Damaged,
        }
    }
}

impl From<v1::GroupSummary> for GroupSummary {
    fn from(group: v1::GroupSummary) -> Self {
        GroupSummary {
            state: group.state().into(),
            group: group.group_id,
            assignor: group.assignor,
            members: group.members,
            coordinator_id: group.coordinator_id,
        }
    }
}

impl From<v1::DescribeGroupResponse> for GroupDescription {
    fn from(received: v1::DescribeGroupResponse) -> Self {
        GroupDescription {
            state: received.state().into(),
            group: received.group_id,
            assignor: received.assignor,
            epoch: received.group_epoch,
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

impl From<v1::CommittedOffset> for CommittedOffset {
    fn from(entry: v1::CommittedOffset) -> Self {
        CommittedOffset {
            topic: entry.topic,
            topic_id: TopicId::from_wire(&entry.topic_id).unwrap_or_default(),
            partition: entry.partition,
            offset: entry.offset,
            metadata: entry.metadata,
            committed_at_ms: entry.committed_at_ms,
        }
    }
}

impl From<v1::ResetOffsetsResult> for ResetOutcome {
    fn from(entry: v1::ResetOffsetsResult) -> Self {
        ResetOutcome {
            topic: entry.topic,
            partition: entry.partition,
            before: entry.offset_before,
            result: match &entry.error {
                Some(error) => Err(ApiError::from_item(error)),
                None => Ok(entry.offset),
            },
        }
    }
}
