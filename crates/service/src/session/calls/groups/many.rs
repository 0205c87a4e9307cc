//! Reads many groups with one request to each local coordinator, as lag monitors do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use timberline_coordinators::coordinator::StateMachineTopic;
use timberline_coordinators::groups::GROUPS_TOPIC;
use timberline_proto::error::ApiError;
use timberline_proto::v1::{
    DescribeGroupRequest, DescribeGroupResponse, FetchOffsetsRequest, FetchOffsetsResponse,
};
use timberline_state::groups::core::api::{GroupRead, GroupResponse, Input};
use tonic::Code;

use super::{calls, recreated};
use crate::session::{Call, Operation, Resource, Session};

/// The most groups in one input, so that a coordinator serves its members in between.
const GROUPS_PER_INPUT: usize = 256;

/// `None` for a group that has another coordinator, or an error there. The caller then uses
/// [`Session::call`], which retries and forwards.
type Local<T> = Option<Result<T, ApiError>>;

impl Session {
    /// Describes groups, without their partitions.
    pub async fn describe_local_groups(
        &self,
        groups: &[&str],
    ) -> Vec<Local<DescribeGroupResponse>> {
        let found = self
            .read_each(DescribeGroupRequest::NAME, groups, GroupRead::Members)
            .await;
        let describe = |found| match found {
            Some(Ok(GroupResponse::Description(mut description))) => {
                recreated::update_assignments(&self.node.directory, &mut description);
                Some(Ok(calls::without_partitions(self, &description)))
            }
            other => other?.err().map(Err),
        };
        found.into_iter().map(describe).collect()
    }

    /// Returns all committed offsets of groups. With `stable_only`, a group with offsets in an open
    /// transaction has no result.
    pub async fn fetch_local_offsets(
        &self,
        groups: &[&str],
        stable_only: bool,
    ) -> impl Iterator<Item = Local<FetchOffsetsResponse>> + use<'_> {
        let read = match stable_only {
            true => GroupRead::StableOffsets,
            false => GroupRead::Offsets,
        };
        let found = self
            .read_each(FetchOffsetsRequest::NAME, groups, read)
            .await;
        found.into_iter().map(|found| match found {
            Some(Ok(GroupResponse::Offsets(offsets))) => {
                Some(Ok(calls::visible_offsets(self, offsets)))
            }
            other => other?.err().map(Err),
        })
    }

    async fn read_each(
        &self,
        api: &str,
        groups: &[&str],
        read: GroupRead,
    ) -> Vec<Local<GroupResponse>> {
        let (started, coordinators) = (Instant::now(), &self.node.groups);
        let mut results: Vec<_> = groups.iter().map(|_| None).collect();
        let (Ok(_active), Some((_, count))) =
            (self.begin(), GROUPS_TOPIC.find(&self.node.metadata))
        else {
            return results;
        };
        let mut by_partition: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
        for (at, group) in groups.iter().enumerate() {
            match self.allow(Operation::Describe, Resource::Group(group)) {
                Ok(()) => by_partition
                    .entry(StateMachineTopic::partition_of(group, count))
                    .or_default()
                    .push(at),
                Err(denial) => results[at] = Some(Err(denial)),
            }
        }
        let read_partition = async |(number, positions): (i32, Vec<usize>)| {
            let handle = coordinators.running.at(number)?;
            let mut found = Vec::with_capacity(positions.len());
            for part in positions.chunks(GROUPS_PER_INPUT) {
                let groups = part.iter().map(|at| Arc::from(groups[*at])).collect();
                match handle
                    .call(|call| Input::ReadEach { call, groups, read })
                    .await
                {
                    Ok(GroupResponse::Each(each)) => found.extend(each),
                    _ => return None,
                }
            }
            // A newer coordinator may have more recent state.
            let is_current = coordinators.is_confirmed(number, handle.term).await;
            is_current.then(|| positions.into_iter().zip(found))
        };
        let found = join_all(by_partition.into_iter().map(read_partition)).await;
        for (at, found) in found.into_iter().flatten().flatten() {
            results[at] = found.map(Ok);
        }
        if results.iter().flatten().any(Result::is_ok) {
            self.count_call(api, Code::Ok, started);
        }
        results
    }
}
