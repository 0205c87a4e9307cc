//! [`Admin`] methods for consumer groups. Any broker forwards these requests to the coordinator.

pub(crate) mod types;

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::groups::types::{GroupDescription, ResetTarget, ResetTo, TopicSelection};
use crate::admin::{Admin, millis};
use crate::error::{Result, check_result_count};
use crate::group::OffsetCommit;
use crate::ids::by_name;

impl Admin {
    /// Lists the groups whose IDs start with `prefix`, which may be empty.
    pub async fn list_groups(&self, prefix: &str) -> Result<v1::ListGroupsResponse> {
        let request = v1::ListGroupsRequest {
            prefix: prefix.to_owned(),
        };
        self.call(request).await
    }

    /// Finds a group's coordinator.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while no coordinator is available.
    pub async fn find_coordinator(&self, group: &str) -> Result<v1::FindCoordinatorResponse> {
        let request = v1::FindCoordinatorRequest {
            group_id: group.to_owned(),
        };
        self.call(request).await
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
        let request = v1::DescribeGroupRequest {
            group_id: group.to_owned(),
            no_lag: !with_lag,
        };
        Box::pin(async move { Ok(self.call(request).await?.into()) })
    }

    /// Diagnoses why a group lags. `max_delay` is how long a record may remain uncommitted before
    /// its partition counts as lagging; the default is 12 s.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `PERMISSION_DENIED`, `NO_COORDINATOR`.
    pub async fn explain_group(
        &self,
        group: &str,
        max_delay: Option<Duration>,
    ) -> Result<v1::ExplainGroupResponse> {
        let request = v1::ExplainGroupRequest {
            group_id: group.to_owned(),
            max_delay_ms: max_delay.map_or(0, |delay| millis(delay).max(1)),
        };
        self.call(request).await
    }

    /// Returns a group's committed offsets, for all topics if `topics` is empty. Later calls never
    /// return lower offsets unless the group was explicitly rewound.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `UNKNOWN_TOPIC`.
    pub async fn group_offsets(
        &self,
        group: &str,
        topics: &[TopicSelection],
    ) -> Result<Vec<v1::CommittedOffset>> {
        self.fetch_group_offsets(group, topics, false).await
    }

    /// Like [`group_offsets`](Self::group_offsets), but succeeds only when no open transaction has
    /// pending offsets for these partitions.
    ///
    /// # Errors
    /// `CONCURRENT_TRANSACTIONS` while such a transaction is open; `UNKNOWN_GROUP`,
    /// `UNKNOWN_TOPIC`.
    pub async fn stable_group_offsets(
        &self,
        group: &str,
        topics: &[TopicSelection],
    ) -> Result<Vec<v1::CommittedOffset>> {
        self.fetch_group_offsets(group, topics, true).await
    }

    async fn fetch_group_offsets(
        &self,
        group: &str,
        topics: &[TopicSelection],
        stable: bool,
    ) -> Result<Vec<v1::CommittedOffset>> {
        let request = v1::FetchOffsetsRequest {
            settled: stable,
            group_id: group.to_owned(),
            topics: topics.iter().map(selection).collect(),
        };
        let offsets = self.call(request).await?.offsets;
        match offsets.iter().find_map(|entry| entry.error.clone()) {
            Some(error) => Err(error.into()),
            None => Ok(offsets),
        }
    }

    /// Commits offsets for an empty group, for example for a consumer with manual assignment.
    /// Returns one result per offset, in request order.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`.
    pub async fn commit_group_offsets(
        &self,
        group: &str,
        offsets: &[OffsetCommit],
    ) -> Result<Vec<v1::CommitResult>> {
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
        let results = self.call(request).await?.results;
        check_result_count(results.len(), offsets.len())?;
        Ok(results)
    }

    /// Resets the offsets of a group without members. With `validate_only`, only reports the new
    /// offsets.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`, `UNKNOWN_TOPIC`.
    pub async fn reset_group_offsets(
        &self,
        group: &str,
        targets: &[ResetTarget],
        validate_only: bool,
    ) -> Result<Vec<v1::ResetOffsetsResult>> {
        let request = v1::ResetOffsetsRequest {
            group_id: group.to_owned(),
            items: targets.iter().map(reset_item).collect(),
            validate_only,
        };
        Ok(self.call(request).await?.results)
    }

    /// Deletes an empty group and its offsets.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY`, `UNKNOWN_GROUP`.
    pub async fn delete_group(&self, group: &str) -> Result<()> {
        let request = v1::DeleteGroupRequest {
            group_id: group.to_owned(),
        };
        self.call(request).await.map(drop)
    }

    /// Restores a damaged group from its readable state. Committed offsets are kept and members
    /// rejoin. Has no effect on an undamaged group.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`.
    pub async fn repair_group(
        &self,
        group: &str,
        validate_only: bool,
    ) -> Result<v1::RepairGroupResponse> {
        let request = v1::RepairGroupRequest {
            group_id: group.to_owned(),
            validate_only,
        };
        self.call(request).await
    }

    /// Deletes committed offsets of topics that no member subscribes to. Returns one outcome per
    /// partition.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `UNKNOWN_TOPIC`.
    pub async fn delete_group_offsets(
        &self,
        group: &str,
        topics: &[TopicSelection],
    ) -> Result<Vec<v1::DeleteOffsetsResult>> {
        let request = v1::DeleteOffsetsRequest {
            group_id: group.to_owned(),
            topics: topics.iter().map(selection).collect(),
        };
        Ok(self.call(request).await?.results)
    }
}

fn selection(topic: &TopicSelection) -> v1::FetchOffsetsTopic {
    v1::FetchOffsetsTopic {
        topic: Some(by_name(&topic.topic)),
        partitions: topic.partitions.clone(),
    }
}

pub(crate) fn reset_item(target: &ResetTarget) -> v1::ResetOffsetsItem {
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
