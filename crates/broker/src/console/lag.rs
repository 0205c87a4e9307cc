//! A group's lag as the console shows it. Only committed offsets count.

use timberline_proto::error::ApiError;
use timberline_proto::v1::{DescribeGroupRequest, DescribeGroupResponse, GroupPartition};
use timberline_record::TotalLag;
use timberline_service::Overview;

/// Describes a group. Without a committed offset, the lag of a partition that has records is
/// unknown, because the consumer may have started at its end.
pub(super) async fn describe(
    cluster: &Overview,
    group_id: String,
) -> Result<DescribeGroupResponse, ApiError> {
    let request = DescribeGroupRequest {
        group_id,
        no_lag: false,
    };
    let mut group = cluster.call(request).await?;
    for entry in &mut group.partitions {
        if entry.committed_offset.is_none() && entry.lag != Some(0) {
            (entry.lag, entry.lag_ms) = (None, None);
        }
    }
    Ok(group)
}

/// Total lag in records and highest lag in milliseconds, or `None` if they are unknown.
/// `is_partial` says that the group has further partitions.
pub(super) fn total<'a>(
    partitions: impl Iterator<Item = &'a GroupPartition> + Clone,
    is_partial: bool,
) -> (Option<i64>, Option<i64>) {
    let committed = partitions.filter(|entry| entry.committed_offset.is_some());
    let ages = || committed.clone().map(|entry| entry.lag_ms);
    let records = TotalLag::of(committed.clone().map(|entry| entry.lag), is_partial).at_least();
    if records.is_none() {
        return (None, None);
    }
    let are_ages_known = ages().all(|age| age.is_some());
    let oldest = ages().flatten().max();
    (records, oldest.filter(|ms| *ms > 0 || are_ages_known))
}

/// The [`total`] of a whole group.
pub(super) fn lag_of(group: &DescribeGroupResponse) -> (Option<i64>, Option<i64>) {
    total(group.partitions.iter(), group.has_hidden_topics)
}
