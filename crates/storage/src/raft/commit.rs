//! Commits entries, which advances the high watermark and log start and allows sealing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::tail::release;
use super::{LogState, RaftLog};
use crate::bugs::Bug;

impl RaftLog {
    /// Advances the commit index. It never decreases and never exceeds the last index.
    pub fn commit_to(self: &Arc<Self>, index: u64) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let mut log_start: Option<i64> = None;
        let mut tier = None;
        let mut members_change = false;
        while let Some(entry) = state.entries.front().filter(|e| e.position.index <= index) {
            if entry.position.file != state.committed.file {
                // All entries of the previous segment are now committed.
                self.seal_due(state);
                self.resume_deletion(state);
            }
            let Some(entry) = state.entries.pop_front() else {
                break;
            };
            if let Some(write) = &entry.producer {
                state.producers.commit(write);
            }
            if let Some(start) = entry.log_start {
                log_start = log_start.max(Some(start.min(entry.position.next_offset)));
            }
            if let Some(decision) = &entry.decision {
                self.change_compaction(|state| state.commit(entry.position.index, decision));
            }
            if let Some(pointer) = entry.tier {
                tier = Some((entry.position, pointer));
            }
            state.committed = entry.position;
            members_change |= state.memberships.commit(state.committed.index);
        }
        release(&mut state.entries);
        if state.committed.index > state.hard.commit {
            // The commit index is persisted with the next group commit and does not trigger one.
            state.hard.commit = state.committed.index;
        }
        if members_change {
            // Persist a committed membership change immediately. Removed members keep their data
            // until it is durable.
            state.unsynced.hard_version += 1;
            self.enqueue(state);
        }
        self.seal_due(state);

        self.publish(state);
        if let Some((at, pointer)) = tier {
            if pointer.log_start > self.segments.log_start() {
                log_start = log_start.max(Some(pointer.log_start));
            }
            self.change_tier(|state| state.commit(at.term, at.index, &pointer));
        }
        if let Some(start) = log_start {
            self.space
                .committed_start
                .fetch_max(start, Ordering::Relaxed);
            self.segments.advance_start(start);
            self.shared.want_checkpoint();
        }
    }

    /// Frees the unused capacity of the log's queues, which would otherwise keep the size of their
    /// largest burst.
    pub fn shrink_queues(&self) {
        let mut state = self.state.lock();
        state.entries.shrink_to_fit();
        state.unsynced.pending.shrink_to_fit();
    }

    /// Publishes the commit position to readers.
    pub(crate) fn publish(&self, state: &LogState) {
        let producers = match self.shared.has_bug(Bug::StableUncommitted) {
            true => &state.producers.latest,
            false => state.producers.committed(),
        };
        self.records.publish(state.committed.next_offset, producers);
    }
}
