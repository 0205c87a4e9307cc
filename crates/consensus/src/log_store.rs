//! The log interface used by consensus. Brokers use [`timberline_storage::RaftLog`]; scripted tests use
//! an in-memory log with controlled durability.

use std::sync::Arc;

use bytes::Bytes;
use timberline_record::Batch;
use timberline_storage::{
    Appended, ColdRead, Decision, Durability, EntryKind, Error, FramesOutcome, HardState, Install,
    MARKER_LEN_MAX, Marker, PossibleLoss, RaftLog, TierPointer, TierUpdate,
};

use crate::message::{Frame, SnapshotMark};

/// Bytes reserved per entry for the frame header, padding and segment overhead.
const ENTRY_OVERHEAD_BYTES: u64 = 4096;

/// A frame's header and padding.
const FRAME_OVERHEAD_BYTES: usize = timberline_storage::FRAME_HEADER_LEN + 8;
/// Entries share a write up to this many bytes of payload. Larger writes save little, and a segment
/// ends early if it lacks room for a whole write.
pub const SHARED_WRITE_BYTES_MAX: usize = 128 << 10;

/// An entry that a leader can append.
#[derive(Clone, Debug)]
pub enum Proposal {
    /// Validated client batches that share a write. Each becomes an entry.
    Batches(Vec<Batch>),
    /// A command for a replicated state machine.
    Command(Bytes),
    /// Advances the log start to this offset, because of retention or a trim request.
    LogStart(i64),
    /// A marker that ends a transaction.
    Marker(Marker),
    /// A compaction decision for all replicas.
    Decision(Decision),
    /// A new pointer to the records in object storage.
    Tier(Box<TierUpdate>),
}

impl Proposal {
    /// The payload size in bytes.
    pub fn len(&self) -> usize {
        match self {
            Proposal::Batches(batches) => batches
                .iter()
                .map(|batch| batch.bytes().len() + FRAME_OVERHEAD_BYTES)
                .sum(),
            Proposal::Command(payload) => payload.len(),
            Proposal::LogStart(_) => 8,
            Proposal::Marker(_) => MARKER_LEN_MAX,
            Proposal::Decision(_) => Decision::LEN,
            Proposal::Tier(_) => TierPointer::LEN_MAX,
        }
    }

    /// The number of entries that it becomes.
    pub(crate) fn entries(&self) -> usize {
        match self {
            Proposal::Batches(batches) => batches.len(),
            _ => 1,
        }
    }

    /// Whether the payload is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The result of a read: either the frames, or a disk read that must run first.
#[derive(Debug)]
pub enum Frames {
    /// The frames, in order.
    Ready(Vec<Frame>),
    /// A blocking read to run before retrying.
    Cold(ColdRead),
}

/// A complete, verified snapshot that is durable but not yet installed.
pub trait Staged {
    /// The log position at which the snapshot ends.
    fn mark(&self) -> SnapshotMark;
}

/// One replica's log. Its methods take `&self`; one thread at a time writes.
pub trait LogStore: Send {
    /// A staged snapshot.
    type Staged: Staged;
    /// The first index that can be read. The term of the preceding entry is also known.
    fn first_index(&self) -> u64;
    /// Index of the last entry; 0 for none.
    fn last_index(&self) -> u64;
    /// Returns the term of an entry between `first_index - 1` and the last index. The term at index
    /// 0 is 0.
    fn term_at(&self, index: u64) -> Option<u64>;
    /// The highest committed index.
    fn commit_index(&self) -> u64;
    /// The most recently set term and vote.
    fn hard_state(&self) -> HardState;
    /// Index and payload of the last committed configuration entry, or 0 and an empty payload if
    /// there is none.
    fn membership(&self) -> (u64, Bytes);
    /// Index and payload of the uncommitted configuration entries, in order. Served from memory, so
    /// corruption does not affect it.
    fn uncommitted_memberships(&self) -> Vec<(u64, Bytes)>;
    /// Reserves space for `bytes` of payload.
    ///
    /// # Errors
    /// Storage errors; nothing is changed.
    fn reserve(&self, bytes: u64) -> Result<(), Error>;
    /// Like [`LogStore::reserve`], for a follower's entries.
    ///
    /// # Errors
    /// Storage errors; nothing is changed.
    fn reserve_replicated(&self, _kind: EntryKind, bytes: u64) -> Result<(), Error> {
        self.reserve(bytes)
    }
    /// Appends a leader's entries, and returns the location of the last.
    ///
    /// # Errors
    /// Storage errors.
    fn append(&self, term: u64, proposal: &Proposal, now_ms: i64) -> Result<Appended, Error>;
    /// Appends a leader's no-op or configuration entry.
    ///
    /// # Errors
    /// Storage errors.
    fn append_internal(
        &self,
        term: u64,
        kind: EntryKind,
        payload: Bytes,
        now_ms: i64,
    ) -> Result<Appended, Error>;
    /// Appends a follower's copy of an entry, or of several batches of one term.
    ///
    /// # Errors
    /// Storage errors, including a log that diverges from the leader's (INV-4).
    fn append_frames(&self, frames: &[Frame]) -> Result<(), Error>;
    /// Removes all entries after the index.
    ///
    /// # Errors
    /// Storage errors.
    fn truncate_after(&self, index: u64) -> Result<(), Error>;
    /// Sets term and vote. Returns an increasing version to compare with
    /// [`Durability::hard_version`].
    fn set_hard_state(&self, hard: HardState) -> u64;
    /// Reports how much of the log is on stable storage.
    fn durability(&self) -> Durability;
    /// Advances the commit index.
    fn commit_to(&self, index: u64);
    /// Reads the entries `from..=to`. Returns at least one entry, and at most about `max_bytes`.
    ///
    /// # Errors
    /// Storage errors.
    fn frames(&self, from: u64, to: u64, max_bytes: usize) -> Result<Frames, Error>;
    /// Bytes of sealed segments that start at or after this index. No I/O.
    fn sealed_bytes_from(&self, index: u64) -> u64;
    /// A follower that lacks no more than this many bytes of sealed segments gets entries. No I/O.
    fn snapshot_bytes_min(&self) -> u64 {
        timberline_storage::StoreOptions::default().snapshot_bytes_min
    }
    /// Entries up to this index are damaged and trimmed, so only a snapshot replaces them. No I/O.
    fn skipped_index(&self) -> u64 {
        0
    }
    /// Whether a follower that lacks this entry gets entries however many it lacks. No I/O.
    fn prefers_entries(&self, _index: u64) -> bool {
        false
    }
    /// The end of the newest sealed segment, where a snapshot can end. No I/O.
    fn boundary(&self) -> Option<SnapshotMark>;
    /// Makes the commit index a snapshot boundary, regardless of later entries. No I/O.
    fn bound_at_commit(&self);
    /// Replaces the log with the snapshot, whose last index becomes the log's commit index and last
    /// index. Until [`Durability::index`] reaches that index, only previously committed entries are
    /// durable.
    ///
    /// # Errors
    /// Storage errors; nothing is changed.
    fn install(&self, staged: Self::Staged) -> Result<(), Error>;
    /// See [`RaftLog::cached_index`].
    fn cached_index(&self) -> Option<u64>;
    /// See [`RaftLog::uncertain_tail`].
    fn uncertain_tail(&self) -> Option<u64>;
    /// See [`RaftLog::confirm_tail`].
    fn confirm_tail(&self);
    /// See [`RaftLog::record_possible_loss`].
    fn record_possible_loss(&self, now_ms: i64) -> i64;
    /// See [`RaftLog::add_possible_loss`].
    fn add_possible_loss(&self, loss: PossibleLoss);
    /// See [`RaftLog::possible_loss`].
    fn possible_loss(&self, now_ms: i64) -> Option<PossibleLoss>;
}

impl Staged for Install {
    fn mark(&self) -> SnapshotMark {
        let (index, term, membership) = self.end();
        SnapshotMark {
            index,
            term,
            membership,
        }
    }
}

impl LogStore for Arc<RaftLog> {
    type Staged = Install;

    fn cached_index(&self) -> Option<u64> {
        RaftLog::cached_index(self)
    }

    fn uncertain_tail(&self) -> Option<u64> {
        RaftLog::uncertain_tail(self)
    }

    fn confirm_tail(&self) {
        RaftLog::confirm_tail(self);
    }

    fn record_possible_loss(&self, now_ms: i64) -> i64 {
        RaftLog::record_possible_loss(self, now_ms)
    }

    fn add_possible_loss(&self, loss: PossibleLoss) {
        RaftLog::add_possible_loss(self, loss);
    }

    fn possible_loss(&self, now_ms: i64) -> Option<PossibleLoss> {
        RaftLog::possible_loss(self, now_ms)
    }

    fn first_index(&self) -> u64 {
        RaftLog::first_index(self)
    }

    fn last_index(&self) -> u64 {
        RaftLog::last_index(self)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        RaftLog::term_at(self, index)
    }

    fn commit_index(&self) -> u64 {
        RaftLog::commit_index(self)
    }

    fn hard_state(&self) -> HardState {
        RaftLog::hard_state(self)
    }

    fn membership(&self) -> (u64, Bytes) {
        RaftLog::membership(self)
    }

    fn uncommitted_memberships(&self) -> Vec<(u64, Bytes)> {
        RaftLog::uncommitted_memberships(self)
    }

    fn reserve(&self, bytes: u64) -> Result<(), Error> {
        RaftLog::reserve(self, bytes + ENTRY_OVERHEAD_BYTES)
    }

    fn reserve_replicated(&self, kind: EntryKind, bytes: u64) -> Result<(), Error> {
        RaftLog::reserve_replicated(self, kind, bytes + ENTRY_OVERHEAD_BYTES)
    }

    fn skipped_index(&self) -> u64 {
        RaftLog::skipped_index(self)
    }

    fn prefers_entries(&self, index: u64) -> bool {
        RaftLog::prefers_entries(self, index)
    }

    fn append(&self, term: u64, proposal: &Proposal, now_ms: i64) -> Result<Appended, Error> {
        match proposal {
            Proposal::Batches(batches) => self.append_batches(term, batches, now_ms),
            Proposal::Command(payload) => {
                RaftLog::append(self, term, EntryKind::Command, payload.clone(), now_ms)
            }
            Proposal::LogStart(offset) => self.append_log_start(term, *offset, now_ms),
            Proposal::Marker(marker) => self.append_marker(term, marker, now_ms),
            Proposal::Decision(decision) => self.append_decision(term, decision, now_ms),
            Proposal::Tier(update) => self.append_tier(term, update, now_ms),
        }
    }

    fn append_internal(
        &self,
        term: u64,
        kind: EntryKind,
        payload: Bytes,
        now_ms: i64,
    ) -> Result<Appended, Error> {
        RaftLog::append(self, term, kind, payload, now_ms)
    }

    fn append_frames(&self, frames: &[Frame]) -> Result<(), Error> {
        let frames = frames
            .iter()
            .map(|frame| (&frame.header, frame.payload.clone()));
        RaftLog::append_frames(self, &frames.collect::<Vec<_>>()).map(drop)
    }

    fn truncate_after(&self, index: u64) -> Result<(), Error> {
        RaftLog::truncate_after(self, index)
    }

    fn set_hard_state(&self, hard: HardState) -> u64 {
        RaftLog::set_hard_state(self, hard)
    }

    fn durability(&self) -> Durability {
        RaftLog::durability(self)
    }

    fn commit_to(&self, index: u64) {
        RaftLog::commit_to(self, index);
    }

    fn frames(&self, from: u64, to: u64, max_bytes: usize) -> Result<Frames, Error> {
        Ok(match RaftLog::frames(self, from, to, max_bytes)? {
            FramesOutcome::Frames(frames) => Frames::Ready(
                frames
                    .into_iter()
                    .map(|(header, payload)| Frame { header, payload })
                    .collect(),
            ),
            FramesOutcome::Cold(cold) => Frames::Cold(cold),
        })
    }

    fn sealed_bytes_from(&self, index: u64) -> u64 {
        self.segments().sealed_bytes_from(index)
    }

    fn snapshot_bytes_min(&self) -> u64 {
        RaftLog::snapshot_bytes_min(self)
    }

    fn boundary(&self) -> Option<SnapshotMark> {
        RaftLog::boundary(self).map(|boundary| SnapshotMark {
            index: boundary.index,
            term: boundary.term,
            membership: boundary.membership,
        })
    }

    fn bound_at_commit(&self) {
        RaftLog::set_boundary_at_commit(self);
    }

    fn install(&self, staged: Install) -> Result<(), Error> {
        Install::apply(self, staged)
    }
}
