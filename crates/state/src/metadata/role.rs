//! The role of a cluster in a pair of a primary and a standby, as pure functions. See ADR 0085.
//!
//! ```text
//! switchover  PRIMARY ─► FROZEN ─► OFFERED ─► STANDBY      STANDBY ─► PRIMARY
//! cancelled   PRIMARY ◄─ FROZEN    OFFERED ─► WITHDRAWN ─► PRIMARY
//! failover    any ─► FENCED ─► STANDBY                     STANDBY ─► PRIMARY
//! ```
//!
//! Each cluster publishes its role in its own store and reads the other's, possibly an old version.
//!
//! **Invariant.** An offer names one revision of the standby's role, and the standby accepts it only
//! at that revision. The primary resumes only after it has read a later revision without a promotion.

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, ClusterRole, metadata_command::Command};
use timberline_proto::levels::STANDBY_LEVEL;
use timberline_proto::v1::RoleState::{self, Fenced, Frozen, Offered, Primary, Standby, Withdrawn};

use super::table::Table;
use crate::topic::name::is_internal;

const TIMED_OUT: &str =
    "the standby did not take over before the switchover was cancelled or timed out";

/// The state of a role. A cluster that has never had one is a primary.
pub fn state(role: &ClusterRole) -> RoleState {
    match role.revision {
        0 => Primary,
        _ => role.state(),
    }
}

/// `WRONG_ROLE`.
pub fn wrong_role(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::WrongRole, message.into())
}

/// Why the cluster accepts no writes.
pub fn why_read_only(role: &ClusterRole) -> Option<String> {
    let peer = role.peer.as_ref().map_or("", |peer| &peer.cluster_id);
    Some(match (state(role), role.replaced_at) {
        (Primary, _) => return None,
        (_, Some(at)) => format!(
            "cluster {peer} has replaced this one as the primary, from restore point {}",
            at.number
        ),
        _ if role.switchover.is_some() => {
            format!("this cluster is switching over to cluster {peer}")
        }
        _ => format!("this cluster is a standby of cluster {peer}"),
    })
}

/// `CLUSTER_READ_ONLY`.
pub fn read_only(role: &ClusterRole) -> ApiError {
    let unconfirmed = || "the broker has yet to confirm that its cluster is the primary".to_owned();
    let why = why_read_only(role).unwrap_or_else(unconfirmed);
    ApiError::new(Reason::ClusterReadOnly, why)
}

/// Checks that the cluster may change what its restore points contain.
///
/// # Errors
/// `CLUSTER_READ_ONLY` during a switchover, which may be cancelled, and otherwise `WRONG_ROLE`.
pub fn check_writable(role: &ClusterRole) -> Result<(), ApiError> {
    match why_read_only(role) {
        None => Ok(()),
        Some(_) if role.switchover.is_some() => Err(read_only(role)),
        Some(why) => Err(wrong_role(why)),
    }
}

/// Checks that the role permits a command. A standby's operators still manage their own access.
///
/// # Errors
/// As [`check_writable`].
pub fn check_command(role: &ClusterRole, command: &Command) -> Result<(), ApiError> {
    let is_saved = match command {
        Command::CreateTopic(create) => !is_internal(&create.name),
        Command::AddPartitions(_) | Command::DeleteTopic(_) | Command::AlterTopicConfig(_) => true,
        Command::SetGroupConfig(_) => true,
        Command::RestoreTopics(restore) => restore.role.is_none(),
        Command::AlterUser(_) | Command::AlterAcls(_) | Command::AlterQuota(_) => {
            role.switchover.is_some()
        }
        _ => false,
    };
    match is_saved {
        true => check_writable(role),
        false => Ok(()),
    }
}

/// The next revision of a role.
fn changed(role: &ClusterRole, state: RoleState) -> ClusterRole {
    ClusterRole {
        revision: role.revision + 1,
        state: state.into(),
        ..role.clone()
    }
}

fn with_switchover(role: &ClusterRole, state: RoleState, at: pb::Switchover) -> ClusterRole {
    ClusterRole {
        switchover: Some(at),
        cancellation: String::new(),
        ..changed(role, state)
    }
}

/// Ends a switchover without a promotion. On a standby, this voids every offer.
pub fn cancelled(role: &ClusterRole, reason: &str) -> ClusterRole {
    let next = if state(role) == Standby {
        Standby
    } else {
        Primary
    };
    ClusterRole {
        switchover: None,
        cancellation: reason.to_owned(),
        ..changed(role, next)
    }
}

/// Whether a role names this cluster as its peer.
pub fn is_paired_with(role: &ClusterRole, cluster: &str) -> bool {
    (role.peer.as_ref()).is_some_and(|peer| peer.cluster_id == cluster)
}

fn check_level(table: &Table) -> Result<(), ApiError> {
    if table.feature_level() >= STANDBY_LEVEL {
        return Ok(());
    }
    let message =
        format!("a standby requires feature level {STANDBY_LEVEL}; see `timberline cluster level`");
    Err(ApiError::new(Reason::NotSupported, message))
}

/// The role of a cluster that begins to follow, or that follows its primary at another URL.
///
/// # Errors
/// `NOT_SUPPORTED`, `WRONG_ROLE`.
pub fn follow(table: &Table, mut primary: pb::RolePeer) -> Result<ClusterRole, ApiError> {
    check_level(table)?;
    let role = table.role();
    match &role.peer {
        Some(peer) if state(role) == Standby && peer.cluster_id == primary.cluster_id => {
            primary.first_point = primary.first_point.max(peer.first_point);
        }
        Some(peer) => {
            return Err(wrong_role(format!(
                "this cluster is paired with cluster {}; run `timberline standby detach` first",
                peer.cluster_id
            )));
        }
        None if table.has_user_topics() => {
            return Err(wrong_role(
                "only a cluster without topics can become a standby",
            ));
        }
        None => {}
    }
    Ok(ClusterRole {
        peer: Some(primary),
        ..changed(role, Standby)
    })
}

/// The role of a primary that watches this standby.
///
/// # Errors
/// `NOT_SUPPORTED`, `WRONG_ROLE`, `CLUSTER_READ_ONLY`.
pub fn register(table: &Table, standby: pb::RolePeer) -> Result<ClusterRole, ApiError> {
    check_level(table)?;
    let role = table.role();
    if is_paired_with(role, &standby.cluster_id) && state(role) != Standby {
        // A switchover may be waiting, because the standby's store has moved.
        return Ok(ClusterRole {
            peer: Some(standby),
            ..changed(role, state(role))
        });
    }
    check_writable(role)?;
    match &role.peer {
        Some(peer) => Err(wrong_role(format!(
            "this cluster already has the standby {}; run `timberline standby detach` first",
            peer.cluster_id
        ))),
        None => Ok(ClusterRole {
            peer: Some(standby),
            ..changed(role, Primary)
        }),
    }
}

/// The role of a cluster that becomes a primary now.
fn new_primary(table: &Table) -> ClusterRole {
    ClusterRole {
        first_point: table.backup().last_number() + 1,
        switchover: None,
        cancellation: String::new(),
        replaced_at: None,
        saved_point: None,
        ..changed(table.role(), Primary)
    }
}

/// The role of a cluster that leaves its pair.
///
/// # Errors
/// `WRONG_ROLE` if both clusters could then accept writes to the same topics, unless `is_forced`.
pub fn detach(table: &Table, is_forced: bool) -> Result<ClusterRole, ApiError> {
    check_level(table)?;
    let role = table.role();
    let detached = match state(role) {
        Primary | Frozen => cancelled(role, ""),
        Standby if role.replaced_at.is_none() => new_primary(table),
        _ if is_forced => new_primary(table),
        _ => {
            return Err(wrong_role(format!(
                "{}, and both would then accept writes to topics of the same names. Use --force if that cluster is gone, or if no client writes here any more",
                why_read_only(role).unwrap_or_default()
            )));
        }
    };
    Ok(ClusterRole {
        peer: None,
        ..detached
    })
}

/// The role of a standby that continues from its primary's point.
pub fn promoted(table: &Table, primary: &str, point: pb::PointRef) -> ClusterRole {
    ClusterRole {
        promoted_from: primary.to_owned(),
        promoted_at: Some(point),
        ..new_primary(table)
    }
}

/// The role of a primary that begins a switchover.
pub fn frozen(role: &ClusterRole, deadline_ms: i64) -> ClusterRole {
    let switchover = pb::Switchover {
        deadline_ms,
        ..pb::Switchover::default()
    };
    with_switchover(role, Frozen, switchover)
}

/// Ends a switchover as far as the primary can without its standby. `None` if nothing changes.
pub fn give_up(role: &ClusterRole, reason: &str) -> Option<ClusterRole> {
    match state(role) {
        Frozen => Some(cancelled(role, reason)),
        Offered => Some(changed(role, Withdrawn)),
        _ => None,
    }
}

/// Whether the cluster has stopped accepting writes, and has yet to take a point with all of them.
pub fn needs_last_point(role: &ClusterRole) -> bool {
    match role.switchover {
        Some(switchover) => switchover.last_point.is_none(),
        None => state(role) == Fenced,
    }
}

/// The role after that point has been taken.
pub fn with_last_point(role: &ClusterRole, point: pb::PointRef) -> ClusterRole {
    match role.switchover {
        Some(mut switchover) => {
            switchover.last_point = Some(point);
            with_switchover(role, Frozen, switchover)
        }
        None => ClusterRole {
            saved_point: Some(point),
            ..changed(role, Standby)
        },
    }
}

/// What a controller does about its peer's role and the time.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Wait,
    Change(Box<ClusterRole>),
    /// Accept an offer, once a point with at least this number is verified.
    Promote(u64),
}

/// `me` is this cluster's ID. `published` is any version of what the peer has published.
pub fn step(
    role: &ClusterRole,
    me: &str,
    published: Option<&pb::PublishedRole>,
    now_ms: i64,
) -> Step {
    let peer = published.and_then(|at| at.role.as_ref());
    let change = |role: Option<ClusterRole>| role.map_or(Step::Wait, |at| Step::Change(at.into()));
    match state(role) {
        Standby => {
            let peer = peer.filter(|peer| is_paired_with(peer, me));
            let offer = peer.and_then(|peer| Some((state(peer), peer.switchover?)));
            match offer.filter(|(_, offer)| offer.standby_revision == role.revision) {
                Some((Offered, offer)) => {
                    (offer.last_point).map_or(Step::Wait, |point| Step::Promote(point.number))
                }
                Some((Withdrawn, _)) => change(Some(cancelled(role, TIMED_OUT))),
                _ => Step::Wait,
            }
        }
        Fenced => Step::Wait,
        _ => change(
            (peer.and_then(|peer| replaced(role, me, peer)))
                .or_else(|| advance_switchover(role, me, published, now_ms)),
        ),
    }
}

/// The role of a primary whose peer has been promoted from one of its current points.
fn replaced(role: &ClusterRole, me: &str, peer: &ClusterRole) -> Option<ClusterRole> {
    let is_current = |at: &pb::PointRef| peer.promoted_from == me && at.number >= role.first_point;
    let point = peer.promoted_at.filter(is_current)?;
    let last_point = role.switchover.and_then(|at| at.last_point);
    let is_complete = last_point.is_some_and(|last| last.number <= point.number);
    Some(ClusterRole {
        peer: role.peer.clone().map(|known| pb::RolePeer {
            first_point: peer.first_point,
            ..known
        }),
        switchover: None,
        cancellation: String::new(),
        replaced_at: Some(point),
        ..changed(role, if is_complete { Standby } else { Fenced })
    })
}

fn advance_switchover(
    role: &ClusterRole,
    me: &str,
    published: Option<&pb::PublishedRole>,
    now_ms: i64,
) -> Option<ClusterRole> {
    let (mut switchover, peer) = (role.switchover?, published.and_then(|at| at.role.as_ref()));
    if state(role) != Frozen
        && let Some(peer) = peer.filter(|peer| peer.revision > switchover.standby_revision)
    {
        let reason = Some(peer.cancellation.as_str()).filter(|text| !text.is_empty());
        return Some(cancelled(
            role,
            reason.unwrap_or("the standby's role has changed"),
        ));
    }
    if now_ms >= switchover.deadline_ms {
        return give_up(role, TIMED_OUT);
    }
    let standby = peer.filter(|peer| state(peer) == Standby && is_paired_with(peer, me))?;
    let has_last_point = published?.verified?.number >= switchover.last_point?.number;
    switchover.standby_revision = standby.revision;
    (state(role) == Frozen && has_last_point).then(|| with_switchover(role, Offered, switchover))
}
