//! Commits entries, which advances the high watermark and log start and allows sealing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use timberline_record::BatchHeader;

use super::tail::release;
use super::{Log, LogState};
use crate::producers::SequenceCheck;

impl Log {
    /// Advances the commit index. It never decreases and never exceeds the last index.
    pub fn commit_to(self: &Arc<Self>, index: u64) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let mut log_start: Option<i64> = None;
        let mut members_change = false;
        while let Some(entry) = state.entries.front().filter(|e| e.position.index <= index) {
            if entry.position.file != state.committed.file {
                // All entries of the previous segment are now committed.
                self.seal_due(state);
            }
            let Some(entry) = state.entries.pop_front() else {
                break;
            };
            if let Some(write) = &entry.producer {
                state.producers_committed.commit(write, &state.producers);
                state.producers_encoded = None;
            }
            if let Some(start) = entry.log_start {
                log_start = log_start.max(Some(start.min(entry.position.next_offset)));
            }
            if let Some(decision) = &entry.decision {
                self.change_compaction(|state| state.commit(entry.position.index, decision));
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
            state.hard_version += 1;
            self.enqueue(state);
        }
        self.seal_due(state);
        self.high_watermark
            .fetch_max(state.committed.next_offset, Ordering::AcqRel);
        self.publish_stable_offset(state);
        if let Some(start) = log_start {
            self.log_start.fetch_max(start, Ordering::AcqRel);
            self.shared.want_checkpoint();
        }
    }

    /// Checks the batch's producer epoch and sequence to decide whether the batch may be appended.
    pub fn check_producer(&self, batch: &BatchHeader) -> SequenceCheck {
        self.state.lock().producers.check(batch)
    }

    /// Returns the entry index of the producer's last batch in this epoch, if it is still tracked.
    pub fn last_of_producer(&self, id: i64, epoch: i16) -> Option<u64> {
        self.state.lock().producers.last_entry(id, epoch)
    }
}

impl LogState {
    /// Encoded producer state as of the commit index.
    pub(crate) fn producers_bytes(&mut self) -> Arc<Vec<u8>> {
        if let Some(bytes) = &self.producers_encoded {
            return bytes.clone();
        }
        let mut bytes = Vec::new();
        self.producers_committed.encode(&mut bytes);
        let bytes = Arc::new(bytes);
        self.producers_encoded = Some(bytes.clone());
        bytes
    }
}
