//! The log as raft-rs sees it: indexes and terms, without payloads.
//!
//! Each entry is a stub that holds an index, a term and a type. Payloads move directly between the
//! log and the network, so raft-rs does not handle them when entries are applied or sent.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::log_store::LogStore;
use crate::membership::{ConfigEntry, Member, Membership};
use crate::message::SnapshotMark;

/// A follower receives segments only if it lacks 1/N of all sealed bytes. Transfers start at the
/// log's beginning, so a smaller gap closes faster with entries, and a finished transfer must not
/// trigger another.
const SEGMENT_TRANSFER_DIVISOR: u64 = 2;
pub(crate) struct RaftStorage<S> {
    pub(crate) log: S,
    /// Unapplied configuration entries, by index.
    pub(crate) configs: BTreeMap<u64, Bytes>,
    /// The last index received from raft-rs. A leader's proposals reach the log slightly earlier.
    pub(crate) last_index: u64,
    /// Index and term of a no-op that follows the log's last entry but is not written yet.
    pub(crate) deferred: Option<(u64, u64)>,
    /// The committed membership at startup.
    pub(crate) initial: ConfState,
    /// The hard state at startup.
    pub(crate) hard: timberline_storage::HardState,
    /// The minimum index at which a requested snapshot must end.
    pub(crate) boundary_wanted: Cell<Option<u64>>,
    /// Injected bug: offer snapshots whose membership omits the receiver.
    #[cfg(feature = "injected-bugs")]
    pub(crate) offers_any: bool,
}

/// Converts a membership to the raft-rs type.
pub(crate) fn conf_state(membership: &Membership) -> ConfState {
    let ids = |members: &[Member]| members.iter().map(|member| member.node).collect::<Vec<_>>();
    let mut state = ConfState::default();
    state.set_voters(ids(&membership.voters));
    state.set_voters_outgoing(ids(&membership.outgoing));
    state.set_learners(ids(&membership.learners));
    state.set_learners_next(ids(&membership.learners_next));
    state
}

impl<S: LogStore> RaftStorage<S> {
    /// The index of the last entry, including a deferred entry.
    pub(crate) fn end(&self) -> u64 {
        self.deferred
            .map_or_else(|| self.log.last_index(), |(index, _)| index)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        match self.deferred {
            Some((at, term)) if at == index => Some(term),
            _ => self.log.term_at(index),
        }
    }

    /// Whether a follower that lacks entries from `low` receives segments instead.
    pub(crate) fn needs_segment_transfer(&self, low: u64) -> bool {
        if low < self.log.first_index() || low <= self.log.skipped_index() {
            return true;
        }
        let lacked = self.log.sealed_bytes_from(low);
        lacked > self.log.snapshot_bytes_min()
            && !self.log.prefers_entries(low)
            && lacked >= self.log.sealed_bytes_from(0) / SEGMENT_TRANSFER_DIVISOR
    }

    fn stub(&self, index: u64, term: u64) -> Entry {
        let mut entry = Entry::default();
        entry.index = index;
        entry.term = term;
        if self.configs.contains_key(&index) {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
        }
        entry
    }
}

impl<S: LogStore> Storage for RaftStorage<S> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let found = self.hard;
        let mut hard = HardState::default();
        hard.term = found.term;
        hard.vote = found.vote;
        hard.commit = self.log.commit_index();
        Ok(RaftState::new(hard, self.initial.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        _max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.log.first_index() {
            return Err(StorageError::Compacted.into());
        }
        if context.can_async() && self.needs_segment_transfer(low) {
            return Err(StorageError::Compacted.into());
        }
        // A probe needs only one entry. Other callers need the whole range, which is cheap because
        // the entries have no payload.
        let high = match context.can_async() {
            true => high.min(low + 1),
            false => high,
        };
        // Another thread may advance the first index concurrently. That case is also reported as
        // `Compacted`.
        (low..high)
            .map(|index| Ok(self.stub(index, self.term(index)?)))
            .collect()
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_at(index).ok_or_else(|| {
            if index < self.log.first_index() {
                StorageError::Compacted.into()
            } else {
                StorageError::Unavailable.into()
            }
        })
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    /// Offers only snapshots whose membership includes the receiver, since raft-rs silently drops
    /// other snapshots. Entries after the snapshot's end follow as appends.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        #[cfg(feature = "injected-bugs")]
        if self.offers_any
            && let Some(mark) = self.log.boundary()
            && let Ok(members) = ConfigEntry::decode(&mark.membership)
        {
            return Ok(snapshot(&mark, &members.result));
        }
        // A membership is committed before raft-rs sends messages to its members.
        let named_from = self.log.membership().0;
        let from = named_from
            .max(request_index)
            .max(self.log.first_index() - 1);
        let offered = self.log.boundary().filter(|mark| mark.index >= from);
        let offered = offered.and_then(|mark| {
            let members = ConfigEntry::decode(&mark.membership).ok()?.result;
            members.broker_of(to).map(|_| snapshot(&mark, &members))
        });
        offered.ok_or_else(|| {
            self.boundary_wanted.set(Some(from));
            StorageError::SnapshotTemporarilyUnavailable.into()
        })
    }
}

/// Builds a raft-rs snapshot, which holds the end position but no data.
pub(crate) fn snapshot(mark: &SnapshotMark, members: &Membership) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    metadata.index = mark.index;
    metadata.term = mark.term;
    metadata.set_conf_state(conf_state(members));
    snapshot
}
