//! Keeps a primary that has been down from accepting writes, until it knows that no failover has
//! replaced it. Runs on every broker.
//!
//! The evidence is a role that the standby has written since the cluster returned, or another broker
//! that has evidence. It lasts while the cluster runs, so an outage of the standby stops nothing.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use timberline_peer::calls;
use timberline_proto::internal as pb;
use timberline_state::metadata::role;
use tokio::time::{Instant, sleep, timeout};

use super::exchange::read_role;
use super::{INTERVAL, SWITCHOVER_INTERVAL, cluster_id, role_of};
use crate::backup::Backup;

/// A broker's evidence lapses if it has been cut off from its cluster, or suspended, for this long.
const OUTAGE: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the broker stops.
pub(super) async fn run(backup: &Backup) {
    let (replicas, mut ran_at, mut returned_ms) = (&*backup.replicas, None::<Instant>, None);
    let is_confirmed = &replicas.topology.is_role_confirmed;
    loop {
        let role = role_of(backup);
        if role.peer.is_some() && ran_at.take_if(|at| at.elapsed() > OUTAGE).is_some() {
            is_confirmed.store(false, Ordering::Relaxed);
            returned_ms = None;
        }
        if is_running(backup) {
            ran_at = Some(Instant::now());
            let since_ms = *returned_ms.get_or_insert_with(|| replicas.clock.now_ms());
            if !is_confirmed.load(Ordering::Relaxed) && has_evidence(backup, &role, since_ms).await
            {
                confirm(backup);
            }
        }
        sleep(match is_confirmed.load(Ordering::Relaxed) {
            true => INTERVAL,
            false => SWITCHOVER_INTERVAL,
        })
        .await;
    }
}

/// Lets this broker accept writes whenever the metadata says that its cluster is the primary.
pub(in crate::backup) fn confirm(backup: &Backup) {
    (backup.replicas.topology.is_role_confirmed).store(true, Ordering::Relaxed);
}

/// Why this broker waits.
pub(super) fn problem(backup: &Backup) -> Option<String> {
    let topology = &backup.replicas.topology;
    (!topology.is_role_certain() && !topology.mode().follows())
        .then(|| role::UNCONFIRMED.to_owned())
}

/// Whether this broker is part of a cluster that can accept writes.
fn is_running(backup: &Backup) -> bool {
    let topology = &backup.replicas.topology;
    let brokers = topology.brokers();
    let live = brokers.keys().filter(|id| topology.is_live(**id)).count();
    topology.controller().is_some() || 2 * live > brokers.len()
}

async fn has_evidence(backup: &Backup, role: &pb::ClusterRole, since_ms: i64) -> bool {
    let Some(peer) = role.peer.as_ref().filter(|_| !role::mode(role).follows()) else {
        return backup.replicas.metadata.is_admitted();
    };
    if is_confirmed_elsewhere(backup, role).await {
        return true;
    }
    let read = timeout(OUTAGE / 2, read_role(backup, peer)).await;
    let published = read.ok().and_then(Result::ok).flatten();
    let fresh = published
        .filter(|at| at.written_ms >= since_ms)
        .and_then(|at| at.role);
    let is_kept =
        fresh.is_some_and(|peer| role::replaced(role, cluster_id(backup), &peer).is_none());
    if !is_kept {
        sleep(INTERVAL).await;
    }
    is_kept
}

async fn is_confirmed_elsewhere(backup: &Backup, role: &pb::ClusterRole) -> bool {
    let topology = &backup.replicas.topology;
    let Some(peers) = topology.peers() else {
        return false;
    };
    let others = topology
        .connected_brokers()
        .into_iter()
        .filter(|id| *id != topology.me());
    let asked = Vec::from_iter(others.map(|id| peers.call(id, &calls::ROLE, &(), CALL_TIMEOUT)));
    let known = join_all(asked).await;
    // With another revision, the evidence may be that the cluster is a standby.
    known
        .into_iter()
        .flatten()
        .any(|known| known.is_confirmed && known.revision == role.revision)
}
