//! Copies of waiting records at the end of the log, which let old segments be deleted (ADR 0059).
//!
//! A record is always identified and ordered by its original offset. A copy is only another place to
//! read it, so it may be repeated, or arrive after the delivery.
//!
//! **Invariant.** The original of a waiting record is deleted only after a committed progress record
//! has said where the copies are.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use timberline_proto::internal::DeliveryProgress;

use super::{Bug, Entry, Schedule};

/// Records are copied only if that frees this multiple of their size, which bounds the extra writes.
const GAIN_MIN: u64 = 2;
/// An idle partition must not copy its records just to free its progress records.
const FREED_BYTES_MIN: u64 = 64 << 10;

impl Schedule {
    /// The offset at which an indexed record is read.
    pub fn location(&self, entry: Entry) -> i64 {
        self.copies
            .get(&entry.offset())
            .copied()
            .unwrap_or(entry.offset())
    }

    /// Whether the index has every waiting record whose original may have been deleted.
    pub(super) fn has_all_copies(&self) -> bool {
        self.end >= self.progress.copies_end || Bug::IgnoreCopiesEnd.is_injected(self.bug)
    }

    /// Whether this progress has waiting records whose copies the index has taken for cancelled. That
    /// happens to a mirror's copy that starts after the originals.
    pub fn lacks_records_of(&self, progress: &DeliveryProgress, log_start: i64) -> bool {
        progress.start_offset < self.progress.start_offset && progress.copied_below >= log_start
    }

    /// Indexes those of the copies whose offsets are below [`Schedule::end`]. Examines every entry
    /// if a record has its first copy.
    pub fn index_copies(&mut self, copies: &[(Entry, i64)]) {
        let mut missing = BTreeSet::new();
        for &(entry, offset) in copies {
            if offset < self.end
                && !entry.is_delivered(&self.progress)
                && self.copies.insert(entry.offset(), offset).is_none()
            {
                missing.insert(entry.offset());
            }
        }
        let (Some(&first), Some(&last)) = (missing.first(), missing.last()) else {
            return;
        };
        for offset in self.entries().map(Entry::offset) {
            if (first..=last).contains(&offset) && !Bug::IndexCopyTwice.is_injected(self.bug) {
                missing.remove(&offset);
            }
        }
        let pending = self
            .progress
            .pending
            .as_ref()
            .and_then(|pending| pending.range);
        for &(entry, _) in copies
            .iter()
            .filter(|(entry, _)| missing.remove(&entry.offset()))
        {
            match pending.is_some_and(|range| entry.is_in(&range)) {
                true => self.batch.push(entry),
                false => self.waiting.push(Reverse(entry)),
            }
        }
    }

    /// The records to copy, in the log's order, so that the `freed_bytes` below an offset can be
    /// deleted. Empty if that gains too little.
    pub fn records_to_copy(&self, below: i64, freed_bytes: u64) -> Vec<Entry> {
        let old = || self.entries().filter(|entry| self.location(*entry) < below);
        let is_useful = freed_bytes >= FREED_BYTES_MIN
            && below <= self.end
            && GAIN_MIN * old().map(|entry| entry.bytes() as u64).sum::<u64>() <= freed_bytes
            && old().all(|entry| entry.time_ms().is_some());
        if !is_useful {
            return Vec::new();
        }
        let mut records = Vec::from_iter(old());
        records.sort_by_cached_key(|entry| self.location(*entry));
        records
    }

    /// Prepares the deletion of the offsets below `wanted`. Returns the offset below which that is
    /// possible, and the progress that must be committed first. `None` during a delivery.
    pub fn plan_deletion(&mut self, wanted: i64) -> Option<(i64, Option<DeliveryProgress>)> {
        let is_delivering = self.progress.pending.is_some() && !self.copies.is_empty();
        if is_delivering || !self.has_all_copies() {
            return None;
        }
        self.update_start();
        let below = wanted.min(self.start());
        if below <= self.progress.start_offset {
            return Some((below, None));
        }
        self.progress.copied_below = self.progress.copied_below.max(below);
        self.progress.copies_end = self.end;
        Some((below, Some(self.progress.clone())))
    }
}
