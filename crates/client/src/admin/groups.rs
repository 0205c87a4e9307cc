//! [`Admin`] methods for inspecting consumer groups and managing their offsets.

pub(crate) mod types;

use futures::future::BoxFuture;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::admin::groups::types::{
    CommittedOffset, Coordinator, GroupDescription, GroupList, GroupRepair, GroupSummary,
    OffsetOutcome, ResetOutcome, ResetTarget, ResetTo, TopicSelection,
};
use crate::connection::Connection;
use crate::error::{Result, check_result_count};
use crate::group::OffsetCommit;
use crate::ids::{TopicId, by_name};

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
            let send = |connection: Connection| {
                let request = request.clone();
                async move { connection.group().describe_group(request).await }
            };
            Ok(self.client.call("DescribeGroup", send).await?.into())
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
        self.fetch_group_offsets(group, topics, true)
    }

    fn fetch_group_offsets<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [TopicSelection],
        stable: bool,
    ) -> BoxFuture<'a, Result<Vec<CommittedOffset>>> {
        Box::pin(async move {
            let request = v1::FetchOffsetsRequest {
                settled: stable,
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
