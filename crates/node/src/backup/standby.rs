//! Runs a cluster's side of a pair of a primary and a standby, on the controller. See ADR 0085.
//!
//! Three loops share [`Known`], and none waits for another's requests to the store. `exchange` reads the
//! peer's role, acts on it and publishes its own. `points` verifies the primary's points on a standby, and takes
//! the last one on a primary. `requests` has the operator's calls, and `status` the reports. `prefetch` runs on every broker.
//! [`timberline_state::metadata::role`] makes the decisions.

mod exchange;
mod points;
mod prefetch;
pub(crate) mod requests;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::v1::RoleState;
use timberline_runtime::sync::{Mutex, MutexGuard};
use timberline_state::metadata::role;
use timberline_tier::backup::{Archive, Follower, PointId};

pub(super) use self::status::write_metrics;
use super::Backup;
use super::restore::promotion::{Promotion, Users};
use crate::base::api_errors::from_tier;
use crate::base::config::{AccessMode, BrokerConfig};
use crate::base::tasks::Task;
use crate::cluster::controller::Controller;

/// The interval of each loop, and that during a switchover.
const INTERVAL: Duration = Duration::from_millis(500);
const SWITCHOVER_INTERVAL: Duration = Duration::from_millis(100);

/// The work that can fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Read,
    Change,
    Publish,
    Points,
}

/// A point of the primary that had all its objects.
#[derive(Clone, Copy)]
struct Verified {
    id: PointId,
    /// The primary's `backup.interval`.
    interval_ms: i64,
}

/// What a controller has learned about one peer.
#[derive(Default)]
struct Known {
    /// The peer, and this cluster's `first_point`.
    pairing: (Option<pb::RolePeer>, u64),
    /// The latest version of the peer's role that has been read.
    published: Option<pb::PublishedRole>,
    /// Whether the peer's store has responded, with or without a role.
    is_read: bool,
    verified: Option<Verified>,
    /// What the primary's newest point lacks.
    lacking: Option<String>,
    errors: BTreeMap<Work, String>,
}

pub(crate) struct Standby {
    known: Mutex<Known>,
    follower: tokio::sync::Mutex<Option<(pb::RolePeer, Follower)>>,
    /// What was last written to the store. Held during a write, so that an older one cannot overtake.
    written: tokio::sync::Mutex<Option<pb::PublishedRole>>,
    super_users: Vec<String>,
    enforces_acls: bool,
}

impl Standby {
    pub(super) fn new(config: &BrokerConfig) -> Standby {
        Standby {
            known: Mutex::default(),
            follower: tokio::sync::Mutex::default(),
            written: tokio::sync::Mutex::default(),
            super_users: config.access.super_users.0.clone(),
            enforces_acls: config.access.mode == AccessMode::Enforce,
        }
    }

    /// What is known for this role. Knowledge of another pairing is dropped.
    fn known(&self, role: &pb::ClusterRole) -> MutexGuard<'_, Known> {
        let (mut known, pairing) = (self.known.lock(), (role.peer.clone(), role.first_point));
        if known.pairing != pairing {
            *known = Known {
                pairing,
                ..Known::default()
            };
        }
        known
    }

    fn record(&self, role: &pb::ClusterRole, work: Work, error: Option<String>) {
        let errors = &mut self.known(role).errors;
        match error {
            Some(error) => errors.insert(work, error),
            None => errors.remove(&work),
        };
    }
}

/// Runs until the broker stops.
pub(super) async fn run(controller: &Controller, backup: &Backup, task: &Task) {
    task.tolerates(Duration::from_secs(10));
    let exchange = async {
        loop {
            if let Some(role) = next_round(backup).await {
                Box::pin(exchange::round(backup, &role)).await;
            }
        }
    };
    let points = async {
        loop {
            if let Some(role) = next_round(backup).await {
                Box::pin(points::round(controller, backup, &role)).await;
            }
        }
    };
    let prefetch_problem = Mutex::default();
    let prefetch = prefetch::run(backup, &prefetch_problem);
    let reports = async {
        loop {
            let role = next_round(backup).await;
            let warning = role.and_then(|role| status::warning(backup, &role));
            task.report(warning.or_else(|| prefetch_problem.lock().clone()));
        }
    };
    tokio::join!(
        exchange::check_after_start(backup),
        exchange,
        points,
        prefetch,
        reports
    );
}

/// Waits for the next round. Returns the role if this is the controller of a cluster that has one.
async fn next_round(backup: &Backup) -> Option<Arc<pb::ClusterRole>> {
    let role = role_of(backup);
    tokio::time::sleep(match is_switching(backup, &role) {
        true => SWITCHOVER_INTERVAL,
        false => INTERVAL,
    })
    .await;
    if !backup.replicas.metadata.is_controller() {
        *backup.standby.known.lock() = Known::default();
        return None;
    }
    Some(role_of(backup)).filter(|role| role.revision > 0)
}

/// Lets this broker accept writes whenever the metadata says that its cluster is the primary.
pub(super) fn confirm_role(backup: &Backup) {
    (backup.replicas.topology.is_role_confirmed).store(true, Ordering::Relaxed);
}

fn role_of(backup: &Backup) -> Arc<pb::ClusterRole> {
    Arc::clone(backup.replicas.metadata.table().role())
}

/// Whether this cluster or its peer has a switchover.
fn is_switching(backup: &Backup, role: &pb::ClusterRole) -> bool {
    let known = backup.standby.known(role);
    let peer = known.published.as_ref().and_then(|at| at.role.as_ref());
    role.switchover.is_some() || peer.is_some_and(|peer| peer.switchover.is_some())
}

fn cluster_id(backup: &Backup) -> &str {
    (backup.replicas.tier.store.as_ref()).map_or("", |store| &store.cluster)
}

fn archive_of(backup: &Backup, peer: &pb::RolePeer) -> Result<Archive, ApiError> {
    let bucket = backup.replicas.tier.bucket();
    let archive = bucket.and_then(|bucket| Archive::of(&bucket, &peer.url, &peer.cluster_id));
    archive.map_err(|error| from_tier(&error))
}

/// Commits the next revision of the role.
async fn commit(backup: &Backup, next: pb::ClusterRole) -> Result<(), ApiError> {
    let (state, cancellation) = (next.state(), next.cancellation.clone());
    let change = (backup.replicas.metadata).change("", |table| {
        match table.role().revision + 1 == next.revision {
            true => Ok(Command::SetRole(next)),
            false => Err(role::wrong_role("the cluster's role has just changed")),
        }
    });
    change.await?;
    tracing::info!(?state, cancellation, "the cluster's role has changed");
    Ok(())
}

async fn prepare_promotion(
    backup: &Backup,
    role: &pb::ClusterRole,
    point: PointId,
    with_users: bool,
) -> Result<Promotion, ApiError> {
    let primary = archive_of(backup, &role.peer.clone().unwrap_or_default())?;
    let users = Users {
        are_restored: with_users,
        super_users: &backup.standby.super_users,
        enforces_acls: backup.standby.enforces_acls,
    };
    Box::pin(Promotion::prepare(
        &backup.replicas,
        role,
        (&primary, point),
        users,
    ))
    .await
}

/// The points from this number on must not expire, because the standby may continue from them.
pub(super) fn first_needed_point(backup: &Backup) -> u64 {
    let role = role_of(backup);
    if role.peer.is_none() || role::state(&role) == RoleState::Standby {
        return u64::MAX;
    }
    let known = backup.standby.known(&role);
    let verified = known.published.as_ref().and_then(|at| at.verified);
    verified.map_or(0, |point| point.number)
}

#[cfg(test)]
mod tests {
    use timberline_tier::Location;

    use super::*;

    /// The fixture is from a primary that a switchover has promoted.
    #[tokio::test]
    async fn the_first_format_of_a_published_role_is_read() {
        let store = Location::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/fixtures/role-v1"
        ));
        let archive = Archive::at(&store, "200081fe-5d11-8c94-8cec-df2b6496b166").await;
        let published: Option<pb::PublishedRole> = archive.unwrap().role().await.unwrap();
        let role = published.unwrap().role.unwrap();
        assert_eq!(role.state(), RoleState::Primary);
        assert_eq!(role.promoted_from, "5d01ed36-618b-834b-bfdd-712cd70f78c6");
        assert_eq!(role.promoted_at.unwrap().number, 5);
        assert!(role::is_paired_with(&role, &role.promoted_from));
    }
}
