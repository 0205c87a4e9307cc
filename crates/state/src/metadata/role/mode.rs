//! The states of a role with their data, and their stored form.

use timberline_proto::internal::{self as pb, ClusterRole};
use timberline_proto::v1::RoleState;

/// See [`RoleState`] for their meanings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mode {
    Primary,
    Preparing(pb::Preparation),
    Frozen {
        deadline_ms: i64,
        /// A point with everything that the primary has acknowledged, once it has been taken.
        last_point: Option<pb::PointRef>,
    },
    Offered(Offer),
    Withdrawn(Offer),
    Fenced,
    Standby,
}

/// A request to the standby to take over.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Offer {
    pub deadline_ms: i64,
    pub last_point: pb::PointRef,
    /// The offer is valid only while the standby's role has this revision.
    pub standby_revision: u64,
}

impl Mode {
    pub fn accepts_writes(self) -> bool {
        matches!(self, Mode::Primary | Mode::Preparing(_))
    }

    /// Whether writes are stopped for a switchover that may yet be cancelled.
    pub fn is_paused(self) -> bool {
        matches!(
            self,
            Mode::Frozen { .. } | Mode::Offered(_) | Mode::Withdrawn(_)
        )
    }

    /// Whether another cluster is the primary.
    pub fn follows(self) -> bool {
        matches!(self, Mode::Fenced | Mode::Standby)
    }

    pub fn is_switching(self) -> bool {
        self != Mode::Primary && !self.follows()
    }

    pub fn state(self) -> RoleState {
        match self {
            Mode::Primary => RoleState::Primary,
            Mode::Preparing(_) => RoleState::Preparing,
            Mode::Frozen { .. } => RoleState::Frozen,
            Mode::Offered(_) => RoleState::Offered,
            Mode::Withdrawn(_) => RoleState::Withdrawn,
            Mode::Fenced => RoleState::Fenced,
            Mode::Standby => RoleState::Standby,
        }
    }
}

/// A cluster that has never had a role is a primary. One with an unknown state accepts no writes.
pub fn mode(role: &ClusterRole) -> Mode {
    let pb::Switchover {
        deadline_ms,
        last_point,
        standby_revision,
    } = role.switchover.unwrap_or_default();
    let offer = last_point.map(|last_point| Offer {
        deadline_ms,
        last_point,
        standby_revision,
    });
    match (role.state(), offer) {
        _ if role.revision == 0 => Mode::Primary,
        (RoleState::Primary, _) => role.preparation.map_or(Mode::Primary, Mode::Preparing),
        (RoleState::Frozen, _) => Mode::Frozen {
            deadline_ms,
            last_point,
        },
        (RoleState::Offered, Some(offer)) => Mode::Offered(offer),
        (RoleState::Withdrawn, Some(offer)) => Mode::Withdrawn(offer),
        (RoleState::Standby, _) => Mode::Standby,
        _ => Mode::Fenced,
    }
}

/// The next revision of a role.
pub(super) fn entered(role: &ClusterRole, mode: Mode) -> ClusterRole {
    let (mut state, mut switchover, mut preparation) = (mode.state(), None, None);
    match mode {
        Mode::Primary | Mode::Fenced | Mode::Standby => {}
        Mode::Preparing(asked) => (state, preparation) = (RoleState::Primary, Some(asked)),
        Mode::Frozen {
            deadline_ms,
            last_point,
        } => {
            switchover = Some(pb::Switchover {
                deadline_ms,
                last_point,
                standby_revision: 0,
            });
        }
        Mode::Offered(offer) | Mode::Withdrawn(offer) => {
            switchover = Some(pb::Switchover {
                deadline_ms: offer.deadline_ms,
                last_point: Some(offer.last_point),
                standby_revision: offer.standby_revision,
            });
        }
    }
    ClusterRole {
        revision: role.revision + 1,
        state: state.into(),
        switchover,
        preparation,
        ..role.clone()
    }
}
