//! Raft metadata of a log: hard state, terms, membership and durability. All queries are served
//! from memory.

use std::sync::Arc;

use bytes::Bytes;

use super::RaftLog;
use crate::entries::FramesOutcome;
use crate::error::Result;
use crate::format::position::HardState;
use crate::segments::uncompacted;

/// The parts of a log that are on stable storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durability {
    /// The last durable index in the current log. Syncs of truncated entries do not count.
    pub index: u64,
    /// The latest durable hard state version; see [`RaftLog::set_hard_state`].
    pub hard_version: u64,
    /// The durable commit index. Recovery restores at least this value.
    pub commit: u64,
}

impl RaftLog {
    /// The most recently set term, vote and commit index.
    pub fn hard_state(&self) -> HardState {
        self.state.with_summary(|log| log.hard)
    }

    /// Sets the term and vote, which become durable with the next group commit. Returns the version
    /// that [`RaftLog::durability`] must reach; version 0 is the recovered state.
    ///
    /// A change of the commit index alone creates no version and is persisted with other writes.
    /// [`RaftLog::commit_to`] also updates that index, and creates a version when it commits a
    /// membership change.
    pub fn set_hard_state(self: &Arc<Self>, hard: HardState) -> u64 {
        let mut state = self.state.lock();
        let commit = state.hard.commit.max(hard.commit.min(state.tail.index));
        let changed = (hard.term, hard.vote) != (state.hard.term, state.hard.vote);
        state.hard = HardState { commit, ..hard };
        if changed {
            state.unsynced.hard_version += 1;
            self.enqueue(&mut state);
        }
        state.unsynced.hard_version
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
    /// `first_index() - 1` to [`RaftLog::last_index`]. Index 0 has term 0 while the log starts there.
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
        let files = self.segments.read();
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
    /// are omitted, which [`RaftLog::unverified`] reports.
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

    /// Accepts the log as it is, although its last entries may be lost. Their offsets are used
    /// again, so this is only for an unclean recovery of the only replica.
    pub fn accept_loss(&self) {
        self.trust_members();
        self.finish_refill();
    }
}

impl RaftLog {
    /// Returns the latest term at or below `term` that has committed entries, and the offset after
    /// its last record. If that term's entries are gone, returns the first readable offset of a
    /// later term, so earlier reads stay valid. Returns `None` if an entry was removed
    /// concurrently. Blocking.
    ///
    /// # Errors
    /// As [`RaftLog::frames`].
    pub fn end_of_term(self: &Arc<Self>, term: u64) -> Result<Option<(u64, i64)>> {
        let (first, last) = (self.first_index(), self.commit_index());
        let term_of = |index: u64| self.term_at(index).unwrap_or(0);
        if last < first || term_of(first) > term {
            return Ok(Some((term, self.records().first_offset_after(term)?)));
        }
        // Terms never decrease, so binary-search for the first entry of a later term.
        let (mut low, mut high) = (first, last + 1);
        while low < high {
            let middle = low + (high - low) / 2;
            match term_of(middle) > term {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        let found = term_of(low - 1);
        if low > last {
            return Ok(Some((found, self.records().high_watermark())));
        }
        loop {
            match self.frames(low, low, 1)? {
                FramesOutcome::Cold(cold) => cold.run()?,
                FramesOutcome::Frames(frames) => {
                    return Ok(frames.first().map(|(next, _)| (found, next.base_offset)));
                }
            }
        }
    }
}
