//! Reads the peer's role from its store, acts on it, and publishes this cluster's role.

use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::RoleState;
use timberline_state::metadata::role::{self, Step};
use timberline_tier::backup::Archive;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    SWITCHOVER_INTERVAL, Work, archive_of, cluster_id, commit, confirm_role, is_switching,
    prepare_promotion, role_of,
};
use crate::backup::{Backup, point_ref};
use crate::base::api_errors::from_tier;

/// An unchanged role is written again after this time. That shows that the cluster is alive, and
/// undoes a late write of a former controller.
pub(super) const REPUBLISH_MS: i64 = 5_000;
/// How long a broker that has started refuses writes if the standby's store does not respond.
const START_WAIT: Duration = Duration::from_secs(3);

/// Keeps a broker of a replaced primary from acknowledging the backlog of its old clients.
pub(super) async fn check_after_start(backup: &Backup) {
    let mut deadline = None;
    loop {
        let role = role_of(backup);
        let is_confirmed = match role
            .peer
            .as_ref()
            .filter(|_| role::state(&role) == RoleState::Primary)
        {
            None => backup.replicas.metadata.is_admitted(),
            Some(peer) => {
                let end = *deadline.get_or_insert_with(|| Instant::now() + START_WAIT);
                match timeout_at(end, read_role(backup, peer)).await {
                    Ok(Ok(published)) => {
                        deadline = None;
                        let now_ms = backup.replicas.clock.now_ms();
                        role::step(&role, cluster_id(backup), published.as_ref(), now_ms)
                            == Step::Wait
                    }
                    _ => Instant::now() >= end,
                }
            }
        };
        if is_confirmed {
            return confirm_role(backup);
        }
        sleep(SWITCHOVER_INTERVAL).await;
    }
}

pub(super) async fn round(backup: &Backup, role: &pb::ClusterRole) {
    let record = |work, what: &str, result: Result<(), ApiError>| {
        let error = (result.err()).map(|error| format!("cannot {what}: {}", error.message));
        backup.standby.record(role, work, error);
    };
    let read = async {
        let read = read_peer(backup, role).await;
        record(Work::Read, "read the other cluster's store", read);
    };
    // A switchover must time out even if the store hangs.
    let acted = act(backup, role).await;
    if acted.is_ok() && role_of(backup).revision == role.revision {
        read.await;
        record(
            Work::Change,
            "change the cluster's role",
            act(backup, role).await,
        );
    }
    record(
        Work::Publish,
        "publish the cluster's role",
        publish(backup).await,
    );
}

pub(super) async fn read_role(
    backup: &Backup,
    peer: &pb::RolePeer,
) -> Result<Option<pb::PublishedRole>, ApiError> {
    let read = archive_of(backup, peer)?.role().await;
    read.map_err(|error| from_tier(&error))
}

pub(super) async fn read_peer(backup: &Backup, role: &pb::ClusterRole) -> Result<(), ApiError> {
    let Some(peer) = &role.peer else {
        return Ok(());
    };
    let read = read_role(backup, peer).await?;
    let revision = |at: &Option<pb::PublishedRole>| Some(at.as_ref()?.role.as_ref()?.revision);
    let mut known = backup.standby.known(role);
    known.is_read = true;
    if revision(&read) >= revision(&known.published) {
        known.published = read;
    }
    Ok(())
}

async fn act(backup: &Backup, role: &pb::ClusterRole) -> Result<(), ApiError> {
    let (step, verified) = {
        let (known, now_ms) = (backup.standby.known(role), backup.replicas.clock.now_ms());
        let step = role::step(role, cluster_id(backup), known.published.as_ref(), now_ms);
        (step, known.verified)
    };
    match (step, verified) {
        (Step::Change(next), _) => commit(backup, *next).await,
        (Step::Promote(first), Some(verified)) if verified.id.number >= first => {
            let promoted = async {
                let promotion = prepare_promotion(backup, role, verified.id, true).await?;
                promotion.commit(&backup.replicas).await
            };
            match promoted.await {
                Ok(_) => Ok(()),
                Err(error) if error.reason.is_some_and(Reason::is_retriable) => Err(error),
                Err(error) => {
                    let reason = format!("the standby could not take over: {}", error.message);
                    commit(backup, role::cancelled(role, &reason)).await
                }
            }
        }
        _ => Ok(()),
    }
}

/// Writes the committed role, if it has changed or is due.
pub(super) async fn publish(backup: &Backup) -> Result<(), ApiError> {
    let mut written = backup.standby.written.lock().await;
    let role = role_of(backup);
    let verified = backup.standby.known(&role).verified;
    let mut next = pb::PublishedRole {
        role: Some((*role).clone()),
        written_ms: backup.replicas.clock.now_ms(),
        verified: (verified.filter(|_| role::state(&role) == RoleState::Standby))
            .map(|verified| point_ref(verified.id)),
    };
    if let Some(peer) = next.role.as_mut().and_then(|role| role.peer.as_mut()) {
        peer.url.clear();
    }
    let is_current = |last: &pb::PublishedRole| {
        last.role == next.role
            && (0..REPUBLISH_MS).contains(&(next.written_ms - last.written_ms))
            && (last.verified == next.verified
                || last.verified.is_some() && !is_switching(backup, &role))
    };
    if !written.as_ref().is_some_and(is_current) {
        let write = async {
            let own = Archive::own(&backup.replicas.tier.bucket()?);
            own.publish_role(&next).await
        };
        write.await.map_err(|error| from_tier(&error))?;
        *written = Some(next);
    }
    Ok(())
}
