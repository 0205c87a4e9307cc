//! The restore points of a pair: a standby verifies them, and a primary that has stopped takes the last.

use std::time::Duration;

use futures::future::join_all;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_proto::v1::RoleState;
use timberline_state::metadata::role;
use timberline_tier::backup::Follower;

use super::{Verified, Work, archive_of, commit, is_switching};
use crate::backup::cuts::failed;
use crate::backup::{Backup, Options, history, take};
use crate::base::api_errors::from_tier;
use crate::cluster::controller::Controller;
use crate::peer::calls;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn round(controller: &Controller, backup: &Backup, role: &pb::ClusterRole) {
    let (what, result) = if role::needs_last_point(role) {
        let taken = take_last(controller, backup, role).await;
        ("take the last restore point", taken)
    } else if role::state(role) != RoleState::Standby {
        ("", Ok(()))
    } else if is_point_due(backup, role) {
        ("verify the primary's points", verify(backup, role).await)
    } else {
        return;
    };
    let error = (result.err()).map(|error| format!("cannot {what}: {}", error.message));
    backup.standby.record(role, Work::Points, error);
}

/// Listings are expensive, so there are none while the primary's next point is not expected.
fn is_point_due(backup: &Backup, role: &pb::ClusterRole) -> bool {
    let (verified, now_ms) = (
        backup.standby.known(role).verified,
        backup.replicas.clock.now_ms(),
    );
    is_switching(backup, role)
        || verified.is_none_or(|at| !(0..at.interval_ms).contains(&(now_ms - at.id.time_ms)))
}

/// Looks for a complete point after the verified one.
pub(super) async fn verify(backup: &Backup, role: &pb::ClusterRole) -> Result<(), ApiError> {
    let (standby, peer) = (&backup.standby, role.peer.clone().unwrap_or_default());
    let mut follower = standby.follower.lock().await;
    follower.take_if(|(followed, _)| *followed != peer);
    let (archive, first_point) = (archive_of(backup, &peer)?, peer.first_point);
    let (_, follower) = follower.get_or_insert_with(|| (peer, Follower::new(&archive)));
    let verified = standby.known(role).verified;
    let first = verified.map_or(first_point, |verified| verified.id.number + 1);
    let (point, lacking) = (follower.find(first).await).map_err(|error| from_tier(&error))?;
    let mut known = standby.known(role);
    known.lacking = lacking;
    if let Some(point) = point {
        known.verified = Some(Verified {
            id: point.id,
            interval_ms: point.interval_ms as i64,
        });
    }
    Ok(())
}

async fn take_last(
    controller: &Controller,
    backup: &Backup,
    role: &pb::ClusterRole,
) -> Result<(), ApiError> {
    let is_planned = role.switchover.is_some();
    if is_planned {
        confirm_frozen(backup, role).await?;
    }
    let options = Options {
        pin: !is_planned,
        is_full: false,
        is_last: true,
    };
    let point = take(controller, backup, options).await?;
    commit(backup, role::with_last_point(role, point)).await?;
    if options.pin {
        history::publish_now(controller, backup).await;
    }
    Ok(())
}

/// A broker that does not know the role could be elected after the point, and accept records. One
/// that restarts does not campaign until its metadata is current.
async fn confirm_frozen(backup: &Backup, role: &pb::ClusterRole) -> Result<(), ApiError> {
    let topology = &backup.replicas.topology;
    let confirm = |broker: i32| async move {
        let known = match topology.peers().filter(|_| broker != topology.me()) {
            Some(peers) => (peers.call(broker, &calls::ROLE, &(), CALL_TIMEOUT).await)
                .map(|known| known.revision),
            None => Ok(topology.role.load().revision),
        };
        match known.is_ok_and(|revision| revision >= role.revision) {
            true => Ok(()),
            false => Err(failed(format!(
                "broker {broker} has not confirmed that it refuses writes"
            ))),
        }
    };
    let brokers = Vec::from_iter(topology.brokers().keys().copied());
    let confirmed = join_all(Vec::from_iter(brokers.into_iter().map(confirm))).await;
    confirmed.into_iter().collect()
}
