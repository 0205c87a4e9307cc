//! Truncates conflicting entries. The log then continues in a new segment.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Log;
use crate::bugs::Bug;
use crate::error::{Error, Result};

impl Log {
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
        while state
            .entries
            .back()
            .is_some_and(|e| e.position.index > index)
        {
            state.entries.pop_back();
        }
        state.tail = state.entries.back().map_or(state.committed, |e| e.position);
        if !self.shared.has_bug(Bug::KeepTerms) {
            state
                .terms
                .truncate_after(state.tail.index, state.tail.term);
        }
        state.memberships.truncate_after(index);
        self.hints.invalidate_after(index);
        state.closed_at_start = false;
        state.tail_closed = !self.shared.has_bug(Bug::RewriteInPlace);
        let mut files = self.files.write();
        while files
            .last()
            .is_some_and(|f| f.id != state.tail.file && f.first.index >= index)
        {
            if let Some(dead) = files.pop() {
                state.new_files.retain(|f| f.id != dead.id);
                state.dead.push(dead);
            }
        }
        if let Some(last) = files.last() {
            last.truncate_at(state.tail.pos);
        }
        drop(files);
        while state.pending.back().is_some_and(|p| p.index > index) {
            if let Some(frame) = state.pending.pop_back() {
                state.pending_bytes -= frame.len;
            }
        }
        // A late sync of truncated entries must not be credited to their replacements.
        state.durable = state.durable.min(index);
        if !self.shared.has_bug(Bug::CountCutSyncs) {
            for mark in &mut state.pending_syncs {
                mark.last_index = mark.last_index.min(index);
            }
        }
        state.producers = state.producers_committed.clone();
        for entry in &state.entries {
            if let Some(write) = &entry.producer {
                state.producers.apply(write);
            }
        }
        self.end_offset
            .store(state.tail.next_offset, Ordering::Release);
        Ok(())
    }
}
