//! The restore points of a pair: a standby verifies them, and a primary that has stopped takes the last.

use std::time::Duration;

use futures::future::join_all;
use timberline_base::api_errors::from_tier;
use timberline_cluster::controller::Controller;
use timberline_peer::calls;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_state::metadata::role::{self, Mode};
use timberline_tier::backup::{Archive, Follower, PointId};
use tokio::time::Instant;

use super::{Known, Search, Verified, Work, archive_of, cluster_id, commit, is_switching};
use crate::backup::cuts::failed;
use crate::backup::{Backup, Options, history, point_id, take};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// All objects are looked up again after this time, or after this many times the duration of that search.
const SEARCH_INTERVAL: Duration = Duration::from_mins(1);
const SEARCH_FACTOR: u32 = 50;

pub(super) async fn round(controller: &Controller, backup: &Backup, role: &pb::ClusterRole) {
    let (what, result) = if role::needs_last_point(role) {
        let taken = take_last(controller, backup, role).await;
        ("take the last restore point", taken)
    } else if role::mode(role) == Mode::Standby {
        ("verify the primary's points", follow(backup, role).await)
    } else {
        ("", Ok(()))
    };
    let published = backup.standby.known(role).published.clone();
    let replaced = published
        .and_then(|at| at.role)
        .unwrap_or_default()
        .promoted_from;
    let hint = match replaced.is_empty() || replaced == cluster_id(backup) {
        true => String::new(),
        false => format!(
            "; they need the store of cluster {replaced} until `timberline backup status --wait` has returned on the primary"
        ),
    };
    let error = (result.err()).map(|error| format!("cannot {what}: {}{hint}", error.message));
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

/// The primary's request to look for all objects again.
fn preparation(backup: &Backup, known: &Known) -> Option<pb::Preparation> {
    let primary = known.published.as_ref()?.role.as_ref()?;
    match role::mode(primary) {
        Mode::Preparing(asked) if role::is_paired_with(primary, cluster_id(backup)) => Some(asked),
        _ => None,
    }
}

async fn follow(backup: &Backup, role: &pb::ClusterRole) -> Result<(), ApiError> {
    let standby = &backup.standby;
    let mut search = standby.search.lock().await;
    let asked = {
        let mut known = standby.known(role);
        let asked = preparation(backup, &known);
        let answered_ms = known.readiness.as_ref().map(|(at, _)| at.began_ms);
        if let Some(asked) = asked.filter(|asked| Some(asked.began_ms) != answered_ms) {
            let searching = pb::Readiness {
                began_ms: asked.began_ms,
                problem: None,
            };
            (known.readiness, *search) = (Some((searching, Instant::now())), None);
        }
        asked
    };
    // A new search would prolong the pause of a switchover.
    let is_expired = |at: &Search| Instant::now() >= at.expires_at && !is_switching(backup, role);
    search.take_if(|at| Some(&at.peer) != role.peer.as_ref() || is_expired(at));
    match &mut *search {
        None => *search = Some(search_again(backup, role).await?),
        Some(search) if is_point_due(backup, role) => {
            let verified = standby.known(role).verified;
            let first = verified.map_or(search.peer.first_point, |verified| verified.id.number + 1);
            let found = search.follower.find(first..=u64::MAX).await;
            let (point, lacking) = found.map_err(|error| from_tier(&error))?;
            let mut known = standby.known(role);
            known.lacking = lacking;
            if let Some(point) = point {
                record(backup, &mut known, point.id, point.interval_ms);
            }
        }
        Some(_) => {}
    }
    if let Some(asked) = asked {
        respond(&mut standby.known(role), asked);
    }
    Ok(())
}

/// An object that takes longer than the permitted pause to arrive counts as lost.
fn respond(known: &mut Known, asked: pb::Preparation) {
    let Some((readiness, began)) = known
        .readiness
        .as_mut()
        .filter(|(at, _)| at.problem.is_none())
    else {
        return;
    };
    if known
        .verified
        .is_some_and(|at| at.id.number >= asked.first_point)
    {
        readiness.problem = Some(String::new());
    } else if began.elapsed() > Duration::from_millis(asked.pause_ms.unsigned_abs()) {
        let missing = || format!("restore point {} has not arrived", asked.first_point);
        readiness.problem = Some(known.lacking.clone().unwrap_or_else(missing));
    }
}

fn record(backup: &Backup, known: &mut Known, id: PointId, interval_ms: u64) {
    let advanced_ms = match known.verified {
        Some(before) if before.id == id => before.advanced_ms,
        Some(before) if before.id.number < id.number => backup.replicas.clock.now_ms(),
        _ => id.time_ms,
    };
    if known.verified.is_none_or(|before| before.id != id) {
        known
            .found_ms
            .push_back((backup.replicas.clock.now_ms(), id.time_ms));
    }
    known.lost.take_if(|lost| *lost <= id.number);
    known.verified = Some(Verified {
        id,
        interval_ms: interval_ms as i64,
        advanced_ms,
    });
}

/// Finds the newest complete point without relying on earlier searches. It may precede the verified one.
async fn search_again(backup: &Backup, role: &pb::ClusterRole) -> Result<Search, ApiError> {
    let (peer, began) = (role.peer.clone().unwrap_or_default(), Instant::now());
    let mut follower = Follower::new(&archive_of(backup, &peer)?);
    let found = follower.find(peer.first_point..=u64::MAX).await;
    let (point, lacking) = found.map_err(|error| from_tier(&error))?;
    let mut known = backup.standby.known(role);
    let before = known.verified.map(|verified| verified.id.number);
    (known.lacking, known.lost) = (lacking, known.lost.max(before));
    match point {
        Some(point) => record(backup, &mut known, point.id, point.interval_ms),
        None => known.verified = None,
    }
    let expires_at = Instant::now() + SEARCH_INTERVAL.max(SEARCH_FACTOR * began.elapsed());
    Ok(Search {
        peer,
        follower,
        expires_at,
    })
}

/// The point from which a failover continues, with its archive, the primary's interval, and notes on the choice.
///
/// # Errors
/// `NO_RESTORE_POINT`, or the store's error.
pub(super) async fn choose(
    backup: &Backup,
    role: &pb::ClusterRole,
    number: Option<u64>,
) -> Result<((Archive, PointId), i64, Vec<String>), ApiError> {
    let peer = role.peer.clone().unwrap_or_default();
    let numbers = number.unwrap_or(0).max(peer.first_point)..=number.unwrap_or(u64::MAX);
    let (archive, delay_ms) = (
        archive_of(backup, &peer)?,
        backup.settings.replication_delay.0 as i64,
    );
    let now_ms = backup.replicas.clock.now_ms();
    let durable_ms = backup
        .standby
        .known(role)
        .safe_ms(now_ms, delay_ms.unsigned_abs());
    let found = Follower::find_surviving(&archive, numbers, (delay_ms, durable_ms)).await;
    let (found, lacking) = found.map_err(|error| from_tier(&error))?;
    let mut notes = Vec::from_iter(lacking.iter().map(|what| format!("the later {what}")));
    let table = backup.replicas.metadata.table();
    let handover = role.replaced_at.filter(|at| {
        let own = table.backup().point(at.number);
        number.is_none()
            && table.backup().is_handover(at.number)
            && own.is_some_and(|own| own.nonce == at.nonce)
    });
    match (found, handover) {
        (Some(point), _) => Ok(((archive, point.id), point.interval_ms as i64, notes)),
        (None, Some(at)) => {
            let own = backup
                .replicas
                .tier
                .bucket()
                .map_err(|error| from_tier(&error))?;
            notes.push("no complete point of the primary has arrived, so this is the cluster's own point from which the primary has continued; nothing that the primary has acknowledged is kept".to_owned());
            Ok(((Archive::own(&own), point_id(&at)), 0, notes))
        }
        (None, None) => {
            let which = number.map_or_else(String::new, |number| format!(" {number}"));
            let cause = lacking.map_or_else(String::new, |what| format!("; {what}"));
            let message = format!(
                "the store has no complete restore point{which} of the primary's current history{cause}"
            );
            Err(ApiError::new(
                timberline_proto::error::Reason::NoRestorePoint,
                message,
            ))
        }
    }
}

async fn take_last(
    controller: &Controller,
    backup: &Backup,
    role: &pb::ClusterRole,
) -> Result<(), ApiError> {
    let is_planned = role::mode(role).is_paused();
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
