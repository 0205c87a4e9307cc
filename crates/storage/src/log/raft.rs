//! Raft metadata of a log: hard state, terms, membership and durability. All queries are served
//! from memory.

use std::sync::Arc;

use bytes::Bytes;

use super::Log;
use super::compacted::uncompacted;
use crate::options::HardState;

/// The parts of a log that are on stable storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durability {
    /// The last durable index in the current log. Syncs of truncated entries do not count.
    pub index: u64,
    /// The latest durable hard state version; see [`Log::set_hard_state`].
    pub hard_version: u64,
    /// The durable commit index. Recovery restores at least this value.
    pub commit: u64,
}

impl Log {
    /// The most recently set term, vote and commit index.
    pub fn hard_state(&self) -> HardState {
        self.state.with_summary(|log| log.hard)
    }

    /// Sets the term and vote, which become durable with the next group commit. Returns the version
    /// that [`Log::durability`] must reach; version 0 is the recovered state.
    ///
    /// A change of the commit index alone creates no version and is persisted with other writes.
    /// [`Log::commit_to`] also updates that index, and creates a version when it commits a
    /// membership change.
    pub fn set_hard_state(self: &Arc<Self>, hard: HardState) -> u64 {
        let mut state = self.state.lock();
        let commit = state.hard.commit.max(hard.commit.min(state.tail.index));
        let changed = (hard.term, hard.vote) != (state.hard.term, state.hard.vote);
        state.hard = HardState { commit, ..hard };
        if changed {
            state.hard_version += 1;
            self.enqueue(&mut state);
        }
        state.hard_version
    }

    /// Whether the hard state set last is on stable storage.
    pub fn is_hard_state_durable(&self) -> bool {
        self.state
            .with_summary(|log| log.durability.hard_version == log.hard_version)
    }

    /// Returns a consistent view of the durable entries and hard state.
    pub fn durability(&self) -> Durability {
        self.state.with_summary(|log| log.durability)
    }

    /// Every entry up to this index is on stable storage.
    pub fn durable_index(&self) -> u64 {
        self.state.with_summary(|log| log.durability.index)
    }

    /// Returns the term of the entry at `index`, or `None` outside the range from
    /// `first_index() - 1` to [`Log::last_index`]. Index 0 has term 0 while the log starts there.
    /// Performs no I/O.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let state = self.state.lock();
        if index > state.tail.index || index + 1 < self.first_index_of(&state) {
            return None;
        }
        state.terms.get(index)
    }

    /// First index whose entry can be read and whose predecessor's term is known.
    pub fn first_index(&self) -> u64 {
        self.first_index_of(&self.state.lock())
    }

    pub(super) fn first_index_of(&self, state: &super::LogState) -> u64 {
        let files = self.files.read();
        let before = uncompacted(&files)
            .first()
            .map_or(state.committed.index, |f| f.first.index);
        before.max(state.terms.base()) + 1
    }

    /// The index and payload of the last committed config entry, or `(0, empty)` if there is none.
    pub fn membership(&self) -> (u64, Bytes) {
        let membership = self.state.with_summary(|log| log.membership.clone());
        (membership.index, membership.payload)
    }

    /// The index and payload of the newest config entry, committed or not, or `(0, empty)` if there
    /// is none.
    pub fn last_membership(&self) -> (u64, Bytes) {
        let membership = self.state.with_summary(|log| log.last_membership.clone());
        (membership.index, membership.payload)
    }

    /// The indexes and payloads of uncommitted config entries, oldest first. Entries lost to damage
    /// are omitted, which [`Log::unverified`] reports.
    pub fn uncommitted_memberships(&self) -> Vec<(u64, Bytes)> {
        let state = self.state.lock();
        let uncommitted = state.memberships.uncommitted();
        uncommitted
            .map(|membership| (membership.index, membership.payload.clone()))
            .collect()
    }

    /// Records that this replica lost entries that, according to other replicas, it had
    /// acknowledged. Appends are rejected until a peer restores the entries. The next checkpoint
    /// persists this status.
    pub fn mark_tail_lost(&self, reason: String) {
        self.state.lock().broken.get_or_insert(reason);
        self.shared.want_checkpoint();
    }

    /// Returns the reason if this replica must not vote until it is repaired (INV-6): damage hides
    /// its last entry, or destroyed terms or config entries.
    pub fn unverified(&self) -> Option<String> {
        self.state
            .with_summary(|log| log.broken.clone().or_else(|| log.unverified.clone()))
    }

    /// Accepts the last known membership, after the caller has confirmed that no config entry was
    /// lost. Does not repair a lost tail.
    pub fn trust_members(&self) {
        self.state.lock().unverified = None;
    }
}
