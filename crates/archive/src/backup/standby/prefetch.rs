//! Keeps the logs that a promotion must replay in a standby's cache.
//!
//! Every broker does so, because only the promotion decides which of them leads a partition.

use std::time::Duration;

use timberline_base::api_errors::from_tier;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_proto::internal_topics::is_state_log;
use timberline_runtime::sync::Mutex;
use timberline_state::metadata::role;
use timberline_tier::backup::{Archive, Point};

use super::{archive_of, role_of};
use crate::backup::restore::command::{is_replayed, saved_config};
use crate::backup::{Backup, point_id};

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the broker stops. `problem` has the error of the last round.
pub(super) async fn run(backup: &Backup, problem: &Mutex<Option<String>>) {
    let mut fetched = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let role = role_of(backup);
        let error = match role::mode(&role) {
            role::Mode::Standby => Box::pin(round(backup, &role, &mut fetched)).await.err(),
            _ => None,
        };
        *problem.lock() =
            error.map(|error| format!("cannot prefetch the primary's records: {}", error.message));
    }
}

/// Fetches the point that the controller has published as verified, unless that is `fetched`.
async fn round(
    backup: &Backup,
    role: &pb::ClusterRole,
    fetched: &mut Option<pb::PointRef>,
) -> Result<(), ApiError> {
    let primary = archive_of(backup, &role.peer.clone().unwrap_or_default())?;
    let fetch = async {
        let own = Archive::own(&backup.replicas.tier.bucket()?);
        let published: Option<pb::PublishedRole> = own.role().await?;
        let verified = published.and_then(|published| published.verified);
        if let Some(point) = verified.filter(|_| verified != *fetched) {
            fetch(backup, &primary.open(point_id(&point)).await?).await?;
            *fetched = verified;
        }
        Ok(())
    };
    fetch.await.map_err(|error| from_tier(&error))
}

/// Ends when the cache is full, or the cluster is promoted.
async fn fetch(backup: &Backup, point: &Point) -> timberline_tier::Result<()> {
    let mut topics = Vec::from_iter(&point.info().topics);
    topics.retain(|topic| {
        is_state_log(&topic.name) || is_replayed(&saved_config(&backup.replicas, topic), false)
    });
    topics.sort_by_key(|topic| !is_state_log(&topic.name));
    let mut used = 0;
    for topic in topics {
        for number in 0..topic.partitions {
            if backup.is_primary() || !point.log(topic, number)?.prefetch(&mut used).await? {
                return Ok(());
            }
        }
    }
    Ok(())
}
