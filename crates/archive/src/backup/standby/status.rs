//! Reports a cluster's role: its status, its warning and its metrics.

use timberline_base::metrics::catalog::{CLUSTER_READ_ONLY, STANDBY_LOSS};
use timberline_base::metrics::text::Text;
use timberline_proto::internal as pb;
use timberline_proto::v1;
use timberline_state::metadata::role::{self, Mode};

use super::exchange::REPUBLISH_MS;
use super::{Known, cluster_id, evidence, role_of};
use crate::backup::{Backup, describe_point, point_ref};

/// A standby is behind if it has found no new point for this many of the primary's intervals, plus the slack.
const BEHIND_INTERVALS: i64 = 3;
const BEHIND_SLACK_MS: i64 = 60_000;
/// A standby counts as stopped if no new version of its role has arrived for this long.
const SILENT_MS: i64 = 12 * REPUBLISH_MS;

fn url_of(store: &str, cluster: &str) -> String {
    format!("{}/{cluster}", store.trim_end_matches('/'))
}

fn own_url(backup: &Backup) -> String {
    let store = backup.replicas.tier.store.as_ref();
    store.map_or_else(String::new, |at| url_of(&at.location.url, &at.cluster))
}

pub(super) fn describe(backup: &Backup) -> v1::RoleStatus {
    let (role, now_ms) = (role_of(backup), backup.replicas.clock.now_ms());
    let (state, mut known) = (role::mode(&role), backup.standby.known(&role));
    let (verified, safe_ms) = match (state, &known.published) {
        (Mode::Standby, _) => (
            known.verified.map(|verified| point_ref(verified.id)),
            known.safe_ms(now_ms, backup.settings.replication_delay.0),
        ),
        (_, Some(at)) => (
            at.verified,
            at.safe_ms.or(at.verified.map(|point| point.time_ms)),
        ),
        (_, None) => (None, None),
    };
    let mut problems = Vec::from_iter(
        evidence::problem(backup)
            .into_iter()
            .chain(known.errors.values().cloned()),
    );
    match state {
        Mode::Standby => problems.extend(problems_of_standby(backup, &known)),
        Mode::Fenced => problems.push("the cluster is still saving its last state".to_owned()),
        _ if role.peer.is_some() => problems.extend(why_standby_is_unready(backup, &known)),
        _ => {}
    }
    let peer = role.peer.as_ref();
    v1::RoleStatus {
        state: state.state().into(),
        url: own_url(backup),
        peer_url: peer.map_or_else(String::new, |at| url_of(&at.url, &at.cluster_id)),
        verified_point: verified.as_ref().map(describe_point),
        loss_ms: safe_ms.map(|safe_ms| (now_ms - safe_ms).max(0)),
        problems,
        replaced_at: role.replaced_at.as_ref().map(describe_point),
        saved_point: role.saved_point.as_ref().map(describe_point),
        cancellation: role.cancellation.clone(),
    }
}

fn problems_of_standby(backup: &Backup, known: &Known) -> Vec<String> {
    let (now_ms, mut problems) = (backup.replicas.clock.now_ms(), Vec::new());
    let cause = (known.lacking.as_ref()).map_or_else(String::new, |what| format!("; {what}"));
    problems.extend(known.lost.map(|number| {
        format!("the store has lost objects of the verified restore point {number}{cause}")
    }));
    match known.verified.map(|at| (now_ms - at.id.time_ms, at)) {
        None => problems.push(format!(
            "the standby has not verified a restore point of the primary yet{cause}"
        )),
        Some((age_ms, at))
            if now_ms - at.advanced_ms > BEHIND_INTERVALS * at.interval_ms + BEHIND_SLACK_MS =>
        {
            problems.push(format!("a failover would lose {} s{cause}", age_ms / 1000));
        }
        Some((age_ms, _)) if age_ms < -1000 => problems.push(format!(
            "the primary's clock is at least {} s ahead, so the reported loss is too low",
            -age_ms / 1000
        )),
        Some(_) => {}
    }
    if known.is_read && !is_registered(backup, known) {
        problems.push(format!(
            "a failover would not stop the primary; run `timberline standby register {}` there",
            own_url(backup)
        ));
    }
    problems
}

pub(super) fn is_registered(backup: &Backup, known: &Known) -> bool {
    let primary = known.published.as_ref().and_then(|at| at.role.as_ref());
    primary.is_some_and(|primary| role::is_paired_with(primary, cluster_id(backup)))
}

/// On a primary, why its standby could not take over now.
pub(super) fn why_standby_is_unready(backup: &Backup, known: &Known) -> Option<String> {
    let published = known.published.as_ref();
    let Some((published, peer)) = published.zip(published.and_then(|at| at.role.as_ref())) else {
        return Some("the standby's store does not show its role, so no points expire".to_owned());
    };
    let silent_ms = backup.replicas.clock.now_ms() - known.heard_ms;
    if !role::is_paired_with(peer, cluster_id(backup)) {
        Some("the standby has been detached; run `timberline standby detach` here too".to_owned())
    } else if role::mode(peer) != Mode::Standby {
        Some("the former primary has not become a standby yet, and may still accept writes".into())
    } else {
        let unverified = || "the standby has not verified a point yet".to_owned();
        silence(silent_ms).or_else(|| published.verified.is_none().then(unverified))
    }
}

/// The problem with a standby of which there has been no news for this time.
pub(super) fn silence(silent_ms: i64) -> Option<String> {
    (silent_ms > SILENT_MS).then(|| format!(
        "no news of the standby has arrived for {} s, and no points expire meanwhile; check the standby and the replication of its store",
        silent_ms / 1000
    ))
}

/// A standby that keeps up is no cause for a warning, but any other state without writes is.
pub(super) fn warning(backup: &Backup, role: &pb::ClusterRole) -> Option<String> {
    let why = role::why_read_only(role).filter(|_| role::mode(role) != Mode::Standby);
    let parts = Vec::from_iter(why.into_iter().chain(describe(backup).problems));
    (!parts.is_empty()).then(|| parts.join("; "))
}

pub(in crate::backup) fn write_metrics(backup: &Backup, text: &mut Text) {
    let role = role_of(backup);
    if role.peer.is_none() {
        return;
    }
    text.unlabeled(&CLUSTER_READ_ONLY, u64::from(!backup.is_primary()));
    if role::mode(&role) == Mode::Standby && backup.replicas.metadata.is_controller() {
        let loss_ms = describe(backup).loss_ms;
        text.unlabeled(
            &STANDBY_LOSS,
            loss_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1e3),
        );
    }
}
