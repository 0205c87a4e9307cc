//! Commits and fetches offsets in the target cluster, with a short timeout.

use std::time::Duration;
use timberline_client::v1::CommittedOffset;
use timberline_client::{Admin, ApiError, OffsetCommit, Reason, TopicSelection};
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Commits a group's offsets with a short timeout, and returns the per-offset errors.
///
/// # Errors
/// The whole request fails.
pub(crate) async fn commit(
    admin: &Admin,
    group: &str,
    commits: &[OffsetCommit],
) -> Result<Vec<ApiError>, timberline_client::Error> {
    let response = commit_each(admin, group, commits).await?;
    Ok(response.into_iter().flatten().collect())
}

/// Like [`commit`], with one outcome per offset.
pub(crate) async fn commit_each(
    admin: &Admin,
    group: &str,
    commits: &[OffsetCommit],
) -> Result<Vec<Option<ApiError>>, timberline_client::Error> {
    let stored = admin.commit_group_offsets(group, commits);
    let response = limited(&format!("committing offsets of group {group}"), stored).await?;
    let errors = response.iter().map(|item| item.error.as_ref());
    Ok(errors.map(|error| error.map(ApiError::from_item)).collect())
}

/// A group's offsets in the target, for all topics if `wanted` is empty. An unknown group has none.
pub(crate) async fn target_offsets(
    admin: &Admin,
    group: &str,
    wanted: &[TopicSelection],
) -> Result<Vec<CommittedOffset>, timberline_client::Error> {
    match limited("fetching offsets", admin.group_offsets(group, wanted)).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => Ok(Vec::new()),
        found => found,
    }
}

/// Limits how long a request to the target can hold up a pass.
pub(crate) async fn limited<T>(
    what: &str,
    request: impl Future<Output = Result<T, timberline_client::Error>>,
) -> Result<T, timberline_client::Error> {
    timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(|_| {
        Err(timberline_client::Error::Timeout {
            what: what.to_owned(),
            after: REQUEST_TIMEOUT,
        })
    })
}
