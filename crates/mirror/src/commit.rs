//! Commits offsets in the target cluster.

use std::time::Duration;
use timberline_client::{Admin, ApiError, OffsetCommit};
use tokio::time::timeout;

/// Timeout for committing offsets.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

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
    let response = timeout(COMMIT_TIMEOUT, stored).await;
    let response = response.unwrap_or_else(|_| {
        Err(timberline_client::Error::Timeout {
            what: format!("committing offsets of group {group}"),
            after: COMMIT_TIMEOUT,
        })
    })?;
    Ok(response.into_iter().map(|item| item.error).collect())
}
