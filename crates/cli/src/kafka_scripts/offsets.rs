//! The offsets of partitions and groups.

use std::collections::BTreeMap;

use timberline_kafka::messages::{list_offsets, offset_commit, offset_delete, offset_fetch};

use super::routing::{Partition, Route, Router, first_error};
use crate::failure::Failure;

/// The timestamps that select a partition's ends.
pub(super) const EARLIEST: i64 = -2;
pub(super) const LATEST: i64 = -1;

pub(super) type Offsets = BTreeMap<Partition, i64>;

impl Router {
    /// The offset of the first record from a time, or -1 if there is none.
    pub(super) async fn offset_at(
        &mut self,
        partition: &Partition,
        timestamp: i64,
    ) -> Result<i64, Failure> {
        self.isolated_offset_at(partition, timestamp, 0).await
    }

    pub(super) async fn isolated_offset_at(
        &mut self,
        partition: &Partition,
        timestamp: i64,
        isolation_level: i8,
    ) -> Result<i64, Failure> {
        let partitions = vec![list_offsets::ListOffsetsPartition {
            partition_index: partition.1,
            timestamp,
            ..Default::default()
        }];
        let topics = vec![list_offsets::ListOffsetsTopic {
            name: partition.0.clone(),
            partitions,
        }];
        let request = list_offsets::Request {
            replica_id: -1,
            isolation_level,
            topics,
            ..Default::default()
        };
        let only = |response: &list_offsets::Response| {
            response
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .next()
                .cloned()
                .unwrap_or_default()
        };
        let response = self
            .call(Route::Leader(partition), &request, 5, |response| {
                only(response).error_code
            })
            .await?;
        Ok(only(&response).offset)
    }

    pub(super) async fn committed(&mut self, group: &str) -> Result<Offsets, Failure> {
        let request = offset_fetch::Request {
            group_id: group.to_owned(),
            topics: None,
            ..Default::default()
        };
        let response = self
            .call(Route::Coordinator(group), &request, 7, |response| {
                response.error_code
            })
            .await?;
        let offsets = response.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|at| {
                (
                    (topic.name.clone(), at.partition_index),
                    at.committed_offset,
                )
            })
        });
        Ok(offsets.filter(|(_, offset)| *offset >= 0).collect())
    }

    pub(super) async fn delete_offsets(
        &mut self,
        group: &str,
        partitions: &[Partition],
    ) -> Result<(), Failure> {
        let topics =
            partitions
                .iter()
                .map(|(name, number)| offset_delete::OffsetDeleteRequestTopic {
                    name: name.clone(),
                    partitions: vec![offset_delete::OffsetDeleteRequestPartition {
                        partition_index: *number,
                    }],
                });
        let request = offset_delete::Request {
            group_id: group.to_owned(),
            topics: topics.collect(),
        };
        let code_of = |response: &offset_delete::Response| {
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(
                partitions
                    .map(|at| at.error_code)
                    .chain([response.error_code]),
            )
        };
        self.call(Route::Coordinator(group), &request, 0, code_of)
            .await
            .map(drop)
    }

    /// Commits as a member with this ID and epoch, or as none. Returns the error code.
    pub(super) async fn commit(
        &mut self,
        group: &str,
        member: Option<(&str, i32)>,
        offsets: &Offsets,
    ) -> Result<i16, Failure> {
        let topics = offsets.iter().map(|((name, number), offset)| {
            offset_commit::OffsetCommitRequestTopic {
                name: name.clone(),
                partitions: vec![offset_commit::OffsetCommitRequestPartition {
                    partition_index: *number,
                    committed_offset: *offset,
                    ..Default::default()
                }],
                ..Default::default()
            }
        });
        let (member_id, epoch) = member.unwrap_or(("", -1));
        let request = offset_commit::Request {
            group_id: group.to_owned(),
            member_id: member_id.to_owned(),
            generation_id_or_member_epoch: epoch,
            topics: topics.collect(),
            ..Default::default()
        };
        let code_of = |response: &offset_commit::Response| {
            first_error(
                response
                    .topics
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .map(|at| at.error_code),
            )
        };
        Ok(code_of(
            &self
                .retry(Route::Coordinator(group), &request, 9, code_of)
                .await?,
        ))
    }
}
