//! The state machine of this broker's membership. It performs no I/O.
//!
//! ```text
//! Joining ──► Member ──► Expelled
//!    ▲          ▲           ▲
//!    └──────────┴─► Disputed┘
//! ```

use std::time::Instant;

use timberline_proto::error::ApiError;
use timberline_state::metadata::table::FEATURE_LEVEL_MAX;

use crate::bootstrap::{REJECTION_GRACE, is_permanent};

/// The registration status of a data directory.
pub(crate) enum RegistrationStatus {
    /// The directory is registered to this broker.
    Registered,
    /// Another directory is registered to this broker.
    Replaced(String),
    /// The broker was removed.
    Removed(String),
    /// The status cannot be checked against current metadata now.
    Unconfirmed,
    /// The local metadata lists no peers yet.
    Unavailable,
}

pub(super) const REPLACED: &str =
    "another data directory has taken this broker's place in the cluster";

pub(super) const REMOVED: &str = "this broker was removed from the cluster";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The metadata has never listed this broker.
    Joining,
    /// The metadata lists this broker.
    Member,
    /// A peer does not recognize this broker or its data directory. Either side's metadata may be
    /// stale, so only confirmed metadata decides.
    Disputed {
        was_listed: bool,
        /// Whether the directory was accepted since startup. If so, the broker was hung or
        /// disconnected rather than stopped, and must not rejoin.
        was_admitted: bool,
        /// When the cluster started rejecting attempts to rejoin.
        rejected_since: Option<Instant>,
    },
    /// The broker was removed or replaced or is too old, and never registers again.
    Expelled,
}

/// What the local metadata and the peers say about this broker.
#[derive(Clone, Copy, Default)]
pub(super) struct Observation {
    pub(super) is_listed: bool,
    /// The listed data directory is the local one.
    pub(super) has_own_directory: bool,
    /// Confirmed metadata has listed the local directory since startup.
    pub(super) is_admitted: bool,
    pub(super) is_disputed: bool,
    /// The registration is out of date, and updating it cannot hide a rollback.
    pub(super) should_register: bool,
    pub(super) feature_level: u32,
}

pub(super) enum Event {
    Observed(Observation),
    /// The result of [`Action::QueryStatus`].
    Status(RegistrationStatus),
    /// The result of [`Action::Rejoin`].
    Rejoined(Result<(), ApiError>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Register,
    QueryStatus,
    /// Join as a new directory, because this broker ID was used with another one in the meantime.
    Rejoin,
    EndDispute,
    Stop(String),
}

impl State {
    pub(super) fn new(is_listed: bool) -> State {
        if is_listed {
            State::Member
        } else {
            State::Joining
        }
    }

    pub(super) fn step(&mut self, event: Event, now: Instant) -> Option<Action> {
        use RegistrationStatus::{Registered, Removed, Replaced, Unavailable, Unconfirmed};
        match (&mut *self, event) {
            (State::Expelled, _) => None,
            (_, Event::Observed(observed)) => self.observe(observed),
            (State::Joining | State::Member, _) | (_, Event::Status(Unconfirmed)) => None,
            (_, Event::Status(Registered) | Event::Rejoined(Ok(()))) => Some(Action::EndDispute),
            (_, Event::Status(Removed(reason))) => self.expel(&reason),
            (
                State::Disputed {
                    was_admitted: false,
                    ..
                },
                Event::Status(_),
            ) => Some(Action::Rejoin),
            (_, Event::Status(Replaced(reason))) => self.expel(&reason),
            (_, Event::Status(Unavailable)) => None,
            (State::Disputed { rejected_since, .. }, Event::Rejoined(Err(error))) => {
                *rejected_since = is_permanent(&error).then(|| rejected_since.unwrap_or(now));
                rejected_since.filter(|since| now - *since >= REJECTION_GRACE)?;
                self.expel(&error.to_string())
            }
        }
    }

    fn observe(&mut self, observed: Observation) -> Option<Action> {
        // The controller refuses the registration too, but a listed broker would run without it.
        if observed.feature_level > FEATURE_LEVEL_MAX {
            return self.expel(&format!(
                "the cluster is at feature level {}, but this release supports only levels up to {FEATURE_LEVEL_MAX}; start the broker with a newer release",
                observed.feature_level
            ));
        }
        let (was_listed, rejected_since) = match *self {
            State::Disputed {
                was_listed,
                rejected_since,
                ..
            } => (was_listed, rejected_since),
            state => (state == State::Member, None),
        };
        if was_listed && !observed.is_listed {
            return self.expel(REMOVED);
        }
        if observed.is_listed && observed.is_admitted && !observed.has_own_directory {
            return self.expel(REPLACED);
        }
        if observed.is_disputed {
            *self = State::Disputed {
                was_listed: observed.is_listed,
                was_admitted: observed.is_admitted,
                rejected_since,
            };
            return Some(Action::QueryStatus);
        }
        *self = State::new(observed.is_listed);
        observed.should_register.then_some(Action::Register)
    }

    fn expel(&mut self, reason: &str) -> Option<Action> {
        *self = State::Expelled;
        Some(Action::Stop(reason.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use timberline_proto::error::Reason;

    use super::*;

    fn disputed(is_admitted: bool) -> State {
        let mut state = State::Member;
        let observed = Observation {
            is_listed: true,
            has_own_directory: true,
            is_disputed: true,
            should_register: true,
            is_admitted,
            feature_level: FEATURE_LEVEL_MAX,
        };
        assert_eq!(state.observe(observed), Some(Action::QueryStatus));
        state
    }

    #[test]
    fn an_unlisted_broker_registers_unless_it_was_removed() {
        let unlisted = || {
            Event::Observed(Observation {
                should_register: true,
                ..Observation::default()
            })
        };
        let now = Instant::now();
        assert_eq!(State::Joining.step(unlisted(), now), Some(Action::Register));
        for mut state in [State::Member, disputed(false)] {
            assert_eq!(
                state.step(unlisted(), now),
                Some(Action::Stop(REMOVED.into()))
            );
            assert_eq!(state.step(unlisted(), now), None);
        }
    }

    #[test]
    fn a_listed_broker_stops_at_a_feature_level_that_it_does_not_support() {
        let observe = |feature_level| {
            let mut state = State::Member;
            state.observe(Observation {
                is_listed: true,
                has_own_directory: true,
                feature_level,
                ..Observation::default()
            })
        };
        assert_eq!(observe(FEATURE_LEVEL_MAX), None);
        let stop = observe(FEATURE_LEVEL_MAX + 1);
        assert!(matches!(stop, Some(Action::Stop(reason)) if reason.contains("feature level")));
    }

    #[test]
    fn a_replaced_directory_rejoins_only_after_a_restart() {
        let replaced = || Event::Status(RegistrationStatus::Replaced(REPLACED.into()));
        let now = Instant::now();
        assert_eq!(disputed(false).step(replaced(), now), Some(Action::Rejoin));
        assert_eq!(
            disputed(true).step(replaced(), now),
            Some(Action::Stop(REPLACED.into()))
        );
    }

    #[test]
    fn only_uninterrupted_rejection_stops_a_rejoining_broker() {
        let (mut state, start) = (disputed(false), Instant::now());
        let mut stops = |reason, periods| {
            state
                .step(
                    Event::Rejoined(Err(ApiError::new(reason, ""))),
                    start + REJECTION_GRACE * periods,
                )
                .is_some()
        };
        assert!(!stops(Reason::BrokerIdInUse, 0));
        assert!(!stops(Reason::NoLeader, 1));
        assert!(!stops(Reason::BrokerIdInUse, 2));
        assert!(stops(Reason::BrokerIdInUse, 3));
    }
}
