//! The partition state that a job modifies between checkpoints.

use crate::Record;
use crate::output::{DeadLetter, DeadLetterKind, Pending};
use crate::state::Store;
use crate::watermark::Watermark;

pub(crate) struct Scope<O> {
    pub(crate) store: Store,
    pub(crate) watermark: Watermark,
    pub(crate) pending: Pending<O>,
    /// Returns the memory size of an output.
    pub(crate) output_size: fn(&O) -> usize,
    /// The worker's clock when the current batch arrived.
    pub(crate) now_ms: i64,
    /// Number of events since the last metrics update that were too far ahead of the worker's
    /// clock.
    pub(crate) future_events: u64,
}

impl<O> Scope<O> {
    pub(crate) fn emit(&mut self, output: O) {
        self.pending.bytes += (self.output_size)(&output).max(1);
        self.pending.outputs.push(output);
    }

    pub(crate) fn reject(&mut self, record: &Record, kind: DeadLetterKind, reason: String) {
        let letter = DeadLetter::new(record, kind, reason);
        self.pending.bytes += letter.size_bytes();
        self.pending.dead_letters.push(letter);
    }

    pub(crate) fn observe(&mut self, time_ms: i64) {
        if !self.watermark.observe(time_ms, self.now_ms) {
            self.future_events += 1;
        }
    }
}
