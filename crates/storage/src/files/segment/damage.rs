//! The damaged ranges of a segment, which are withheld from readers until they are repaired.

use std::sync::atomic::Ordering;

use super::Segment;
use crate::disk::OpenMode;
use crate::files::Shared;

/// A range of unreadable offsets and its byte positions in the segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DamagedRange {
    pub(crate) pos: (u64, u64),
    pub(crate) offsets: (i64, i64),
    pub(crate) reason: String,
    /// Whether the disk failed to read the range, which may be intact.
    pub(crate) is_read_error: bool,
}

impl Segment {
    pub(crate) fn damage_at(&self, pos: u64) -> Option<DamagedRange> {
        let damaged = self.damaged.lock();
        damaged
            .iter()
            .find(|d| d.pos.0 <= pos && pos < d.pos.1)
            .cloned()
    }

    /// Whether the segment's file is missing.
    pub(crate) fn is_missing(&self) -> bool {
        self.damage_at(0).is_some_and(|d| d.pos.1 == u64::MAX)
    }

    /// Marks the file as missing and its records up to `end_offset` as damaged.
    pub(crate) fn set_missing(&self, end_offset: i64) {
        self.add_damage(DamagedRange {
            pos: (0, u64::MAX),
            offsets: (self.first.next_offset, end_offset),
            reason: format!("{} is missing", self.name()),
            is_read_error: false,
        });
    }

    /// Like [`Segment::set_missing`], for a file that cannot be opened because of a read error.
    pub(crate) fn set_inaccessible(&self, end_offset: i64) {
        self.add_damage(DamagedRange {
            pos: (0, u64::MAX),
            offsets: (self.first.next_offset, end_offset),
            reason: format!("{} cannot be opened (input/output error)", self.name()),
            is_read_error: true,
        });
    }

    /// Reverses [`Segment::set_inaccessible`] if the file can be opened again. Blocking.
    pub(crate) fn retry_opening(&self, shared: &Shared) {
        let is_whole_file =
            |damage: &DamagedRange| damage.is_read_error && damage.pos.1 == u64::MAX;
        let is_inaccessible = self.damaged.lock().iter().any(is_whole_file);
        if is_inaccessible && shared.disk.open(&self.path, OpenMode::ReadOnly).is_ok() {
            self.damaged.lock().retain(|damage| !is_whole_file(damage));
        }
    }

    pub(crate) fn damage_of_offset(&self, offset: i64) -> Option<DamagedRange> {
        let damaged = self.damaged.lock();
        damaged
            .iter()
            .find(|d| d.offsets.0 <= offset && offset < d.offsets.1)
            .cloned()
    }

    pub(crate) fn add_damage(&self, range: DamagedRange) {
        let mut damaged = self.damaged.lock();
        if !damaged.iter().any(|d| d.pos == range.pos) {
            tracing::error!(file = %self.path.display(), from = range.offsets.0, to = range.offsets.1, what = %range.reason,
                "damaged records are quarantined; the rest of the partition is served");
            damaged.push(range);
        }
    }

    /// Drops the damage that a scan of the whole segment has not found again. In a compacted
    /// segment, intact frames disprove only read errors.
    pub(crate) fn drop_passed_damage(&self, was_found: impl Fn((u64, u64)) -> bool) {
        let mut damaged = self.damaged.lock();
        let before = damaged.len();
        let can_pass = |damage: &DamagedRange| damage.is_read_error || self.kind.has_entries();
        damaged.retain(|damage| !can_pass(damage) || was_found(damage.pos));
        let has_passed = damaged.len() < before;
        drop(damaged);
        if has_passed {
            self.drop_index_after_repair();
        }
    }

    /// The index may skip the formerly damaged ranges, and so lack their aborted transactions.
    fn drop_index_after_repair(&self) {
        let mut index = self.index.lock();
        self.repairs.fetch_add(1, Ordering::AcqRel);
        *index = None;
    }

    pub(crate) fn repairs(&self) -> u64 {
        self.repairs.load(Ordering::Acquire)
    }

    /// Clears the recorded damage after the whole segment has been verified.
    pub(crate) fn clear_damage(&self) {
        if std::mem::take(&mut *self.damaged.lock()).is_empty() {
            return;
        }
        tracing::info!(file = %self.path.display(), "damaged records have been repaired");
        self.drop_index_after_repair();
    }

    pub(crate) fn damage(&self) -> Vec<DamagedRange> {
        self.damaged.lock().clone()
    }
}
