//! A summary of the log state that can be read without waiting for the writer.
//!
//! The writer holds the state lock during I/O, so a stalled disk would soon block every thread that
//! serves clients. Frequently read fields are therefore copied to a separately locked summary
//! whenever the state lock is released.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use timberline_runtime::sync::{Mutex, MutexGuard};

use super::LogState;
use crate::format::membership::Membership;
use crate::format::position::HardState;
use crate::raft::metadata::Durability;

/// A summary of the log state as of the last release of its lock.
#[derive(Clone, Debug)]
pub(super) struct StateSummary {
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
    pub(super) unverified: Option<String>,
}

impl StateSummary {
    fn of(state: &LogState) -> StateSummary {
        StateSummary {
            last_index: state.tail.index,
            last_term: state.tail.term,
            last_chain: state.tail.chain,
            last_time_ms: state.tail.time_ms,
            commit_index: state.committed.index,
            pending_bytes: state.unsynced.pending_bytes,
            hard: state.hard,
            hard_version: state.unsynced.hard_version,
            durability: Durability {
                index: state.unsynced.durable,
                hard_version: state.unsynced.hard_durable,
                commit: state.unsynced.commit_durable.min(state.unsynced.durable),
            },
            membership: state.memberships.committed.clone(),
            last_membership: state.memberships.last().clone(),
            broken: state.broken.clone(),
            unverified: state.unverified.clone(),
        }
    }
}

/// The log state and its summary.
#[derive(Debug)]
pub(crate) struct SummarizedState {
    state: Mutex<LogState>,
    summary: Mutex<StateSummary>,
    /// Shared with readers, who take no lock.
    durable_index: Arc<AtomicU64>,
}

impl SummarizedState {
    pub(super) fn new(durable_index: Arc<AtomicU64>, state: LogState) -> SummarizedState {
        durable_index.store(state.unsynced.durable, Ordering::Release);
        SummarizedState {
            durable_index,
            summary: Mutex::new(StateSummary::of(&state)),
            state: Mutex::new(state),
        }
    }

    /// Locks the state, which may wait for disk I/O.
    pub(crate) fn lock(&self) -> StateGuard<'_> {
        StateGuard {
            state: self.state.lock(),
            owner: self,
            changed: false,
        }
    }

    pub(super) fn can_lock_within(&self, timeout: std::time::Duration) -> bool {
        self.state.try_lock_for(timeout).is_some()
    }

    /// Reads the summary without waiting for I/O. `read` must not take locks.
    pub(super) fn with_summary<T>(&self, read: impl FnOnce(&StateSummary) -> T) -> T {
        read(&self.summary.lock())
    }
}

/// A lock on the state that updates the summary when dropped.
pub(crate) struct StateGuard<'a> {
    state: MutexGuard<'a, LogState>,
    owner: &'a SummarizedState,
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
            if !std::thread::panicking() {
                self.state.assert_invariants();
            }
            let (owner, durable) = (self.owner, self.state.unsynced.durable);
            owner.durable_index.store(durable, Ordering::Release);
            *owner.summary.lock() = StateSummary::of(&self.state);
        }
    }
}
