//! A summary of the log state that can be read without waiting for the writer.
//!
//! The writer holds the state lock during I/O, so a stalled disk would soon block every thread that
//! serves clients. Frequently read fields are therefore copied to a separately locked summary
//! whenever the state lock is released.

use std::ops::{Deref, DerefMut};

use parking_lot::{Mutex, MutexGuard};

use super::LogState;
use super::raft::Durability;
use crate::membership::Membership;
use crate::options::HardState;

/// The state as of the last unlock.
#[derive(Clone, Debug)]
pub(super) struct Outline {
    pub(super) last_index: u64,
    pub(super) last_term: u64,
    pub(super) last_chain: u64,
    pub(super) last_time_ms: i64,
    pub(super) commit_index: u64,
    pub(super) pending_bytes: u64,
    pub(super) hard: HardState,
    pub(super) hard_version: u64,
    pub(super) durability: Durability,
    pub(super) membership: Membership,
    pub(super) last_membership: Membership,
    pub(super) broken: Option<String>,
    pub(super) unproven: Option<String>,
}

impl Outline {
    fn of(state: &LogState) -> Outline {
        Outline {
            last_index: state.tail.index,
            last_term: state.tail.term,
            last_chain: state.tail.chain,
            last_time_ms: state.tail.time_ms,
            commit_index: state.committed.index,
            pending_bytes: state.pending_bytes,
            hard: state.hard,
            hard_version: state.hard_version,
            durability: Durability {
                index: state.durable,
                hard_version: state.hard_durable,
                commit: state.commit_durable.min(state.durable),
            },
            membership: state.memberships.committed.clone(),
            last_membership: state.memberships.last().clone(),
            broken: state.broken.clone(),
            unproven: state.unproven.clone(),
        }
    }
}

/// The log state and its summary.
#[derive(Debug)]
pub(super) struct Outlined {
    state: Mutex<LogState>,
    outline: Mutex<Outline>,
}

impl Outlined {
    pub(super) fn new(state: LogState) -> Outlined {
        Outlined {
            outline: Mutex::new(Outline::of(&state)),
            state: Mutex::new(state),
        }
    }

    /// Locks the state, which may wait for disk I/O.
    pub(super) fn lock(&self) -> StateGuard<'_> {
        StateGuard {
            state: self.state.lock(),
            outline: &self.outline,
            changed: false,
        }
    }

    /// Reads the summary without waiting for I/O. `read` must not take locks.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Outline) -> T) -> T {
        look(&self.outline.lock())
    }
}

/// A lock on the state that updates the summary when dropped.
pub(super) struct StateGuard<'a> {
    state: MutexGuard<'a, LogState>,
    outline: &'a Mutex<Outline>,
    changed: bool,
}

impl Deref for StateGuard<'_> {
    type Target = LogState;

    fn deref(&self) -> &LogState {
        &self.state
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut LogState {
        self.changed = true;
        &mut self.state
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        if self.changed {
            *self.outline.lock() = Outline::of(&self.state);
        }
    }
}
