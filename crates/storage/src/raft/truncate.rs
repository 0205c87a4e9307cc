//! Truncates conflicting entries. The log then continues in a new segment.

use std::sync::Arc;

use bytes::Bytes;
use timberline_runtime::RarePath;

use super::RaftLog;
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::format::frame::FrameHeader;
use crate::format::position::HardState;

impl RaftLog {
    /// Removes all entries after `index`. Nothing is overwritten: the segment ends there, and the
    /// next append starts a new one.
    ///
    /// # Errors
    /// [`Error::Refused`] if `index` is below the commit index (Raft section 5.3) or past the last
    /// entry.
    pub fn truncate_after(self: &Arc<Self>, index: u64) -> Result<()> {
        let mut state = self.state.lock();
        let state = &mut *state;
        self.check_writable(state)?;
        if index < state.committed.index || index > state.tail.index {
            return Err(Error::Refused(format!(
                "truncation to {index} outside {}..={}",
                state.committed.index, state.tail.index
            )));
        }
        if index == state.tail.index {
            return Ok(());
        }
        RarePath::Truncation.reach();
        while state
            .entries
            .back()
            .is_some_and(|e| e.position.index > index)
        {
            state.entries.pop_back();
        }
        self.records
            .set_proposed_start(super::proposed_start(&state.entries));
        state.tail = state.entries.back().map_or(state.committed, |e| e.position);
        if !self.shared.has_bug(Bug::KeepTerms) {
            state
                .terms
                .truncate_after(state.tail.index, state.tail.term);
        }
        state.memberships.truncate_after(index);
        self.reader.hints.invalidate_after(index);
        state.closed_at_start = false;
        state.tail_closed = !self.shared.has_bug(Bug::RewriteInPlace);
        let mut files = self.segments.write();
        while files
            .last()
            .is_some_and(|f| f.id != state.tail.file && f.first.index >= index)
        {
            if let Some(dead) = files.pop() {
                state.unsynced.new_files.retain(|f| f.id != dead.id);
                state.dead.push(dead);
            }
        }
        if let Some(last) = files.last() {
            last.truncate_at(state.tail.pos);
        }
        drop(files);
        state.unsynced.truncate_after(index, &self.shared);
        state.producers.reapply(&state.entries);
        self.segments.set_end(state.tail.next_offset);
        Ok(())
    }
}

impl RaftLog {
    /// Appends a frame to a log that lost its last entries. Other appends are rejected until
    /// [`RaftLog::finish_refill`].
    ///
    /// # Errors
    /// As [`RaftLog::append_frame`].
    pub fn refill(self: &Arc<Self>, header: &FrameHeader, payload: Bytes) -> Result<()> {
        self.with_state(|state, _| state.refilling = true);
        let appended = self.append_frame(header, payload);
        self.with_state(|state, _| state.refilling = false);
        appended?;
        // The term may have been lost with the entries. In an older one, the replica would let a deposed
        // leader overwrite them.
        let hard = self.hard_state();
        if hard.term < header.term {
            self.set_hard_state(HardState {
                term: header.term,
                vote: 0,
                ..hard
            });
        }
        Ok(())
    }

    /// Truncates the uncommitted entries of a log that lost its tail, when they conflict with the
    /// leader's.
    ///
    /// # Errors
    /// As [`RaftLog::truncate_after`].
    pub fn drop_uncommitted(self: &Arc<Self>) -> Result<()> {
        self.with_state(|state, _| state.refilling = true);
        let cut = self.truncate_after(self.commit_index());
        self.with_state(|state, _| state.refilling = false);
        cut
    }

    /// Allows appends again. Every entry that the log may have acknowledged must be restored and
    /// durable.
    pub fn finish_refill(&self) {
        RarePath::RepairedTail.reach();
        self.state.lock().broken = None;
        self.shared.want_checkpoint();
    }
}
