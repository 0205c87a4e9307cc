//! The operator's requests about a cluster's role. They run on the controller, and can be repeated.

use std::time::Duration;

use timberline_base::api_errors::from_tier;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_proto::v1;
use timberline_state::metadata::role::{self, Mode, wrong_role};
use timberline_tier::backup::Archive;
use tokio::time::Instant;

use super::{
    INTERVAL, cluster_id, commit, evidence, exchange, points, prepare_promotion, role_of, status,
};
use crate::backup::{Backup, describe_point, why_disabled};

const SWITCHOVER_TIMEOUT_MS: i64 = 60_000;
const SWITCHOVER_TIMEOUT_MS_MAX: i64 = 3_600_000;
/// How long a request waits for a read or write of a role that it can do without.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a registration waits for the role of a standby that has just begun to follow.
const PUBLICATION_WAIT: Duration = Duration::from_secs(5);

pub fn describe(backup: &Backup) -> v1::RoleStatus {
    status::describe(backup)
}

/// Either cluster of a pair can become the primary, and must then take points.
fn check_backup(backup: &Backup) -> Result<(), ApiError> {
    why_disabled(backup).map_or(Ok(()), |reason| Err(wrong_role(reason)))
}

/// Commits a role, and publishes it before the operator turns to the other cluster.
async fn change(backup: &Backup, next: pb::ClusterRole) -> Result<v1::RoleStatus, ApiError> {
    commit(backup, next).await?;
    let role = role_of(backup);
    // The background task repeats and reports what fails here.
    let exchange = async {
        let _ = tokio::join!(
            exchange::publish(backup),
            exchange::read_peer(backup, &role)
        );
    };
    let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await;
    Ok(describe(backup))
}

pub async fn follow(backup: &Backup, url: &str) -> Result<v1::RoleStatus, ApiError> {
    check_backup(backup)?;
    let store = backup.replicas.tier.configured()?;
    let unreadable = |error| ApiError::invalid("url", format!("cannot follow the backup: {error}"));
    let found = Archive::find(&store.location.at(url), &store.cluster).await;
    let found = found.map_err(unreadable)?;
    if found.cluster() == store.cluster {
        return Err(ApiError::invalid("url", "a cluster cannot follow itself"));
    }
    let published: Option<pb::PublishedRole> = found.role().await.map_err(unreadable)?;
    let primary = published.and_then(|at| at.role).unwrap_or_default();
    if role::mode(&primary).follows() {
        return Err(wrong_role(format!(
            "cluster {} is not a primary",
            found.cluster()
        )));
    }
    let peer = pb::RolePeer {
        url: found.url().to_owned(),
        cluster_id: found.cluster().to_owned(),
        first_point: primary.first_point,
    };
    let next = role::follow(&backup.replicas.metadata.table(), peer)?;
    change(backup, next).await
}

pub async fn register(backup: &Backup, url: &str) -> Result<v1::RoleStatus, ApiError> {
    check_backup(backup)?;
    let invalid = |message: &str| ApiError::invalid("url", message);
    let parts = url.trim_end_matches('/').rsplit_once('/');
    let (url, cluster) = (parts.filter(|(url, id)| !url.is_empty() && id.parse::<uuid::Uuid>().is_ok()))
        .ok_or_else(|| {
            invalid("the URL must end with the cluster ID, as `timberline standby status` shows it on the standby")
        })?;
    let store = backup.replicas.tier.configured()?;
    let follows = |standby: pb::ClusterRole| role::is_paired_with(&standby, cluster_id(backup));
    let deadline = Instant::now() + PUBLICATION_WAIT;
    loop {
        // A wrong URL must not become a source of this broker's store.
        let standby = Archive::at(&store.location.at(url), cluster).await;
        let published = async { standby?.role::<pb::PublishedRole>().await }.await;
        let published = published.map_err(|error| invalid(&from_tier(&error).message))?;
        if published.and_then(|at| at.role).is_some_and(follows) {
            break;
        }
        if Instant::now() >= deadline {
            return Err(invalid(
                "no standby of this cluster has published its role at the URL; run `timberline standby follow` there, check `timberline standby status`, and allow for the replication of its store",
            ));
        }
        tokio::time::sleep(INTERVAL).await;
    }
    let peer = pb::RolePeer {
        url: url.to_owned(),
        cluster_id: cluster.to_owned(),
        first_point: 0,
    };
    let next = role::register(&backup.replicas.metadata.table(), peer)?;
    change(backup, next).await
}

pub async fn detach(backup: &Backup, is_forced: bool) -> Result<v1::RoleStatus, ApiError> {
    if role_of(backup).peer.is_none() {
        return Ok(describe(backup));
    }
    let next = role::detach(&backup.replicas.metadata.table(), is_forced)?;
    change(backup, next).await
}

pub async fn switch_over(
    backup: &Backup,
    request: v1::SwitchOverRequest,
) -> Result<v1::RoleStatus, ApiError> {
    let timeout_ms = match request.timeout_ms {
        0 => SWITCHOVER_TIMEOUT_MS,
        ms @ 1..=SWITCHOVER_TIMEOUT_MS_MAX => ms,
        _ => {
            return Err(ApiError::invalid(
                "timeout_ms",
                "the timeout must be at most an hour",
            ));
        }
    };
    let role = role_of(backup);
    if request.cancel {
        return match role::give_up(&role, "an operator has cancelled it") {
            Some(next) => change(backup, next).await,
            None => Ok(describe(backup)),
        };
    }
    let is_done = role::mode(&role) == Mode::Standby
        && role.replaced_at.is_some()
        && role.saved_point.is_none();
    if role::mode(&role).is_switching() || is_done {
        return Ok(describe(backup));
    }
    if let Some(why) = role::why_read_only(&role) {
        return Err(wrong_role(format!(
            "{why}; start a switchover on the primary"
        )));
    }
    check_can_switch(backup, &role).await?;
    let mut next = role::preparing(
        &backup.replicas.metadata.table(),
        backup.replicas.clock.now_ms(),
        timeout_ms,
    )?;
    // The checks apply to this revision.
    next.revision = role.revision + 1;
    change(backup, next).await
}

/// The operator's word that no failover has replaced this cluster. The other brokers learn it from this one.
pub async fn resume(backup: &Backup) -> Result<v1::RoleStatus, ApiError> {
    let role = role_of(backup);
    let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange::read_peer(backup, &role)).await;
    let peer = backup
        .standby
        .known(&role)
        .published
        .clone()
        .and_then(|at| at.role);
    let replaced = peer.and_then(|peer| role::replaced(&role, cluster_id(backup), &peer));
    let known = replaced.as_ref().unwrap_or(&role);
    if let Some(why) = role::why_read_only(known).filter(|_| role::mode(known).follows()) {
        return Err(wrong_role(why));
    }
    evidence::confirm(backup);
    Ok(describe(backup))
}

/// Writes are not stopped for a switchover that is known to fail.
async fn check_can_switch(backup: &Backup, role: &pb::ClusterRole) -> Result<(), ApiError> {
    check_backup(backup)?;
    if role.peer.is_none() {
        return Err(wrong_role(
            "this cluster has no standby; see `timberline standby register`",
        ));
    }
    evidence::problem(backup).map_or(Ok(()), |why| Err(wrong_role(why)))?;
    let topology = &backup.replicas.topology;
    let offline = topology
        .brokers()
        .keys()
        .copied()
        .find(|id| !topology.is_live(*id));
    if let Some(broker) = offline {
        return Err(wrong_role(format!(
            "broker {broker} is offline, and cannot confirm that it refuses writes"
        )));
    }
    exchange::read_peer(backup, role).await?;
    let unready = status::why_standby_is_unready(backup, &backup.standby.known(role));
    unready.map_or(Ok(()), |why| Err(wrong_role(why)))
}

pub async fn fail_over(
    backup: &Backup,
    request: v1::FailOverRequest,
) -> Result<v1::RestorePlan, ApiError> {
    let role = role_of(backup);
    if role::mode(&role) != Mode::Standby {
        return repeated_failover(backup, &role, request.number).await;
    }
    let read = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange::read_peer(backup, &role));
    let (chosen, _) = tokio::join!(
        Box::pin(points::choose(backup, &role, request.number)),
        read
    );
    let (point, interval_ms, notes) = chosen?;
    let is_registered = status::is_registered(backup, &backup.standby.known(&role));
    let mut promotion =
        prepare_promotion(backup, &role, point, false, !request.without_users).await?;
    let summary = &mut promotion.summary;
    summary.notes.extend(notes);
    if summary.age_ms < 2 * interval_ms {
        let note = "the primary may still be running; if it is, `timberline standby switchover` there loses nothing";
        summary.notes.push(note.to_owned());
    }
    if !is_registered {
        let note = "the primary has not registered this standby, so it will not stop by itself";
        summary.notes.push(note.to_owned());
    }
    if request.validate_only {
        return Ok(promotion.summary);
    }
    let summary = promotion.commit(&backup.replicas).await?;
    let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange::publish(backup)).await;
    Ok(summary)
}

/// Once the former primary has become a standby, a request is more likely meant for that cluster.
async fn repeated_failover(
    backup: &Backup,
    role: &pb::ClusterRole,
    number: Option<u64>,
) -> Result<v1::RestorePlan, ApiError> {
    let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange::read_peer(backup, role)).await;
    let published = backup.standby.known(role).published.clone();
    let peer = published.and_then(|at| at.role).unwrap_or_default();
    let is_repeated = role::mode(role) == Mode::Primary
        && role::is_paired_with(role, &role.promoted_from)
        && role::mode(&peer) != Mode::Standby;
    let Some(point) = role
        .promoted_at
        .filter(|at| is_repeated && number.is_none_or(|number| number == at.number))
    else {
        return Err(wrong_role(match role::mode(role) {
            Mode::Fenced => "this cluster is still saving its last state",
            _ => "this cluster is not a standby; run a failover on the standby",
        }));
    };
    Ok(v1::RestorePlan {
        point: Some(describe_point(&point)),
        source_cluster_id: role.promoted_from.clone(),
        age_ms: backup.replicas.clock.now_ms() - point.time_ms,
        notes: vec!["this cluster has already been promoted from the point".to_owned()],
        ..v1::RestorePlan::default()
    })
}
