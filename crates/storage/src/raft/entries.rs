//! Reads entries by index, within the bounds that the log state gives.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::entries::replay::EntryRef;
use crate::entries::{Age, FramesOutcome, lost};
use crate::error::{Error, Result};
use crate::files::segment::Segment;
use crate::format::file_header::FIRST_FRAME;
use crate::raft::{LogState, RaftLog};
use crate::segments::uncompacted;

impl RaftLog {
    /// Returns the stored frames in `from..=to`: at least one, and up to about `max_bytes`. The
    /// result may end early, at the commit index or before an unverified range; continue after the
    /// last frame.
    ///
    /// # Errors
    /// [`Error::IndexOutOfRange`] outside [`RaftLog::first_index`] to [`RaftLog::last_index`],
    /// [`Error::Damaged`] if `from` cannot be read, I/O errors.
    pub fn frames(&self, from: u64, to: u64, max_bytes: usize) -> Result<FramesOutcome> {
        let state = self.state.lock();
        for index in [from, to] {
            if index < from || index < self.first_index_of(&state) || index > state.tail.index {
                return Err(Error::IndexOutOfRange { index });
            }
        }
        let committed = state.committed.index;
        if from > committed {
            // Hold the lock while slicing, so that a truncation sees every map in use.
            let start = self.start_of_uncommitted(&state, from)?;
            return self
                .reader
                .walk_frames(from, to, max_bytes, start, Age::Uncommitted);
        }
        drop(state);
        self.reader
            .committed_frames(from, to.min(committed), max_bytes)
    }

    /// Whether the log's writer lets other calls proceed within this time.
    pub fn responds_within(&self, timeout: std::time::Duration) -> bool {
        self.state.can_lock_within(timeout)
    }

    /// Estimates the bytes after entry `index`, without I/O. Overestimates by up to about
    /// `INDEX_INTERVAL_BYTES`, or counts the whole segment if the entry is not indexed.
    pub fn bytes_after(&self, index: u64) -> u64 {
        if index >= self.last_index() {
            return 0;
        }
        let next = index + 1;
        let files = self.segments.read();
        let after = files.partition_point(|f| f.first.index < next);
        let whole: u64 = files[after..].iter().map(|f| f.end()).sum();
        let Some(part) = after.checked_sub(1).map(|at| &files[at]) else {
            return whole;
        };
        let known = match part.index() {
            Some(index) => index.by_index(next).map(Into::into),
            None => part.find_without_index(|known| known.by_index(next)),
        };
        let from = known.map_or(FIRST_FRAME, |entry| entry.pos);
        whole + part.end().saturating_sub(from)
    }

    /// Locates an uncommitted entry's frame: after its predecessor, or at the start of its segment.
    fn start_of_uncommitted(&self, state: &LogState, from: u64) -> Result<(Arc<Segment>, u64)> {
        let at = state.entries.partition_point(|e| e.position.index < from);
        let before = match at.checked_sub(1) {
            Some(before) => state.entries[before].position,
            None => state.committed,
        };
        let entry = state.entries.get(at).filter(|e| e.position.index == from);
        let files = self.segments.read();
        let segment = entry.and_then(|e| files.iter().rev().find(|f| f.id == e.position.file));
        let Some(segment) = segment.filter(|_| before.index + 1 == from) else {
            return Err(lost(from, before.next_offset));
        };
        let continues = before.file == segment.id;
        let pos = if continues { before.pos } else { FIRST_FRAME };
        Ok((segment.clone(), pos))
    }

    /// Verifies every committed entry starting at `from_index`, and passes the entries to `each` in
    /// order. Blocking.
    ///
    /// # Errors
    /// [`Error::IndexOutOfRange`] if `from_index` is no longer in the log, [`Error::Damaged`], I/O
    /// errors, and errors from `each`.
    pub fn replay(&self, from_index: u64, each: impl FnMut(EntryRef) -> Result<()>) -> Result<()> {
        self.reader
            .replay_range(from_index, self.commit_index(), false, each)
            .map(drop)
    }

    /// Like [`RaftLog::replay`], but skips unreadable entries. Returns true if none was skipped.
    ///
    /// # Errors
    /// Those of `replay`, except for damage.
    pub fn replay_readable(
        &self,
        from_index: u64,
        each: impl FnMut(EntryRef) -> Result<()>,
    ) -> Result<bool> {
        self.reader
            .replay_range(from_index, self.commit_index(), true, each)
    }

    /// Replays the readable entries in a range, which may include uncommitted entries.
    ///
    /// # Errors
    /// As [`RaftLog::replay_readable`].
    pub fn replay_part(
        &self,
        part: RangeInclusive<u64>,
        each: impl FnMut(EntryRef) -> Result<()>,
    ) -> Result<bool> {
        self.reader
            .replay_range(*part.start(), *part.end(), true, each)
    }

    /// Calls `each` with the uncommitted entries, which may still be truncated. Blocking.
    ///
    /// # Errors
    /// As [`RaftLog::replay`].
    pub fn replay_uncommitted(&self, each: impl FnMut(EntryRef) -> Result<()>) -> Result<()> {
        let (committed, last) = self
            .state
            .with_summary(|log| (log.commit_index, log.last_index));
        self.reader
            .replay_range(committed + 1, last, false, each)
            .map(drop)
    }

    /// The first index that [`RaftLog::replay`] can return. It may be below [`RaftLog::first_index`],
    /// because replay does not need the preceding entry's term.
    pub fn first_stored_index(&self) -> u64 {
        self.with_state(|state, files| {
            uncompacted(&files.read())
                .first()
                .map_or(state.committed.index, |f| f.first.index)
                + 1
        })
    }
}
