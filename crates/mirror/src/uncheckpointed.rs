//! Detects the records that an earlier mirror wrote after its last checkpoint.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use timberline_record::Record;

/// The records that a crashed mirror wrote to the target after its last checkpoint. Matching source
/// records are not copied again.
pub(crate) struct UncheckpointedRecords {
    /// The target offset of the next unmatched record.
    next: i64,
    /// The target's end offset.
    end: i64,
    /// Offset, digest and timestamp of each record not yet removed by retention or compaction.
    records: VecDeque<(i64, u64, i64)>,
    /// Whether the target preserves source timestamps.
    preserves_timestamps: bool,
    /// Whether a record that only the target has is foreign, because the source is not compacted.
    pub(crate) rejects_extra: bool,
    /// Whether the target must have every record, because it has no retention or compaction.
    pub(crate) rejects_missing: bool,
}

impl UncheckpointedRecords {
    /// Creates a tracker for the target offsets from the checkpoint `next` up to the target's
    /// `end`.
    pub(crate) fn new(next: i64, end: i64, with_times: bool) -> UncheckpointedRecords {
        UncheckpointedRecords {
            next,
            end,
            records: VecDeque::new(),
            preserves_timestamps: with_times,
            rejects_extra: false,
            rejects_missing: false,
        }
    }

    pub(crate) fn add(
        &mut self,
        offset: i64,
        key: Option<&Bytes>,
        value: Option<&Bytes>,
        time: i64,
    ) {
        self.records.push_back((offset, digest(key, value), time));
    }

    /// Returns the offset of the next record that the target still retains.
    pub(crate) fn next_record(&self) -> Option<i64> {
        self.records.front().map(|(offset, ..)| *offset)
    }

    /// Returns a predicate that matches copies of `record`.
    fn is_copy_of(&self, record: &Record) -> impl Fn(&(i64, u64, i64)) -> bool + use<> {
        let wanted = digest(record.key.as_ref(), record.value.as_ref());
        // A source record without a timestamp was given one when copied.
        let wanted_time =
            Some(record.timestamp).filter(|time| self.preserves_timestamps && *time >= 0);
        move |(_, digest, time)| {
            *digest == wanted && wanted_time.is_none_or(|wanted| wanted == *time)
        }
    }

    /// Returns a record's target offset, discarding earlier entries, which the source no longer
    /// has.
    pub(crate) fn take(&mut self, record: &Record) -> Option<i64> {
        match self.records.iter().position(self.is_copy_of(record)) {
            Some(at) => (self.next, ..) = self.records.drain(..=at).next_back()?,
            // The copy was removed from the target, but a later record remains.
            None if self.next < self.next_record()? => {}
            None => return None,
        }
        self.next += 1;
        Some(self.next - 1)
    }

    /// Whether the target should have a record at this offset, but has none.
    pub(crate) fn lacks(&self, offset: i64) -> bool {
        self.rejects_missing && self.next_record().is_none_or(|at| at > offset)
    }

    /// Whether the target has a different record at or before this offset. Call in offset order.
    pub(crate) fn conflicts_with(&mut self, record: &Record) -> bool {
        let passed = self
            .records
            .partition_point(|(offset, ..)| *offset <= record.offset);
        let last = self.records.drain(..passed).next_back();
        match last.filter(|entry| entry.0 == record.offset) {
            Some(entry) => !self.is_copy_of(record)(&entry) || self.rejects_extra && passed > 1,
            None => self.rejects_extra && passed > 0,
        }
    }

    /// Forgets the records below `offset`, and returns whether they should have been matched.
    pub(crate) fn discard_below(&mut self, offset: i64) -> bool {
        let passed = self.records.partition_point(|(at, ..)| *at < offset);
        self.records.drain(..passed);
        self.rejects_extra && passed > 0
    }

    /// Returns the target's end offset.
    pub(crate) fn end(&self) -> i64 {
        self.end
    }
}

fn digest(key: Option<&Bytes>, value: Option<&Bytes>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key, value).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: &str, timestamp: i64) -> Record {
        Record {
            offset: 0,
            timestamp,
            key: None,
            value: Some(Bytes::copy_from_slice(value.as_bytes())),
            headers: Vec::new(),
        }
    }

    fn written(log_start: i64, values: &[&str]) -> UncheckpointedRecords {
        let mut written = UncheckpointedRecords::new(10, 14, true);
        for (offset, value) in (log_start.max(10)..).zip(values) {
            let value = Bytes::copy_from_slice(value.as_bytes());
            written.add(offset, None, Some(&value), 5);
        }
        written
    }

    #[test]
    fn records_are_matched_once_and_in_order() {
        let mut written = written(0, &["a", "a", "b", "c"]);
        assert_eq!(written.end(), 14);
        assert_eq!(written.take(&record("a", 5)), Some(10));
        assert_eq!(written.take(&record("a", 6)), None, "another time");
        assert_eq!(written.take(&record("a", -1)), Some(11), "without a time");
        assert_eq!(written.take(&record("c", 5)), Some(13), "b is gone there");
        assert_eq!((written.take(&record("c", 5)), written.end()), (None, 14));
    }

    #[test]
    fn record_at_a_preserved_offset_must_match_or_be_absent() {
        let mut written = written(12, &["c", "d"]);
        let at = [(11, "b"), (12, "c"), (13, "x")].map(|(offset, value)| Record {
            offset,
            ..record(value, 5)
        });
        assert_eq!(
            at.map(|record| written.conflicts_with(&record)),
            [false, false, true]
        );
    }

    #[test]
    fn an_exact_copy_has_no_missing_or_additional_records() {
        let exact = || UncheckpointedRecords {
            rejects_extra: true,
            rejects_missing: true,
            ..written(12, &["c", "d"])
        };
        for (offset, value, conflicts) in [(11, "b", false), (12, "c", false), (13, "d", true)] {
            let record = Record {
                offset,
                ..record(value, 5)
            };
            assert_eq!(exact().conflicts_with(&record), conflicts, "{offset}");
        }
        assert!(exact().lacks(11) && !exact().lacks(12));
        assert!(!exact().discard_below(12) && exact().discard_below(13));
    }

    #[test]
    fn records_deleted_in_the_target_are_not_copied_again() {
        let mut written = written(12, &["c", "d"]);
        assert_eq!((written.next_record(), written.end()), (Some(12), 14));
        let taken = ["a", "b", "c", "d", "e"].map(|value| written.take(&record(value, 5)));
        assert_eq!(taken, [Some(10), Some(11), Some(12), Some(13), None]);
    }
}
