//! Segment age for time-based retention.
//!
//! Age counts from the append of the last batch, whatever the records' timestamps. Records that were
//! copied from another log keep the age that they had there; see [`Inherited`].
//!
//! If a clock error puts the last append in the future, age counts from when that was first
//! observed.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use timberline_record::Ages;
use timberline_runtime::sync::Mutex;

/// Minimum retention after an append, in ms, unless the configured retention is shorter. It lets a
/// copy be verified before its oldest records expire.
const MIN_RETENTION_MS: u64 = 3_600_000;

/// Which records are older than their append to this log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inherited {
    /// Records that were appended before this time age from their newest timestamp, as in Kafka.
    pub timestamps_until_ms: i64,
    /// Ascending offsets, each with a time by which the source had appended all records below it.
    pub appended_by: Vec<(i64, i64)>,
}

/// The times of some consecutive records, such as those of a segment.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// The offset after the last record.
    pub end: i64,
    /// An upper bound on the timestamps. Negative if there are none, and the minimum without records.
    pub max_timestamp: i64,
    /// An upper bound on the append times.
    pub appended_ms: i64,
}

impl Inherited {
    /// Whether the records have expired.
    pub fn is_expired(&self, ages: &Ages, retention_ms: u64, times: Times) -> bool {
        let Times { appended_ms, .. } = times;
        let in_source = self.appended_by.iter().find(|(end, _)| times.end <= *end);
        let from_ms = match times.max_timestamp {
            i64::MIN => i64::MIN,
            timestamp @ 0.. if appended_ms < self.timestamps_until_ms => timestamp,
            _ => in_source.map_or(appended_ms, |(_, ms)| *ms),
        };
        ages.is_over(from_ms.min(appended_ms), retention_ms)
            && ages.is_over(appended_ms, retention_ms.min(MIN_RETENTION_MS))
    }
}

/// The timestamps that determine a segment's age.
#[derive(Debug)]
pub(crate) struct SegmentAge {
    /// The largest record timestamp so far, in ms, or the minimum value if the segment has no
    /// records.
    newest_ms: AtomicI64,
    /// Whether `newest_ms` covers the whole segment, because this process wrote it or read its
    /// footer.
    known: AtomicBool,
    /// The end offset and the append time of the last known batch. Later entries without records, such
    /// as those of elections, do not postpone the expiry.
    batch_end: AtomicI64,
    batch_ms: AtomicI64,
    /// Whether a footer read has been requested.
    load_requested: AtomicBool,
    future_append: Mutex<Option<FutureAppend>>,
}

/// An observation that the segment's last append is in the future.
#[derive(Clone, Copy, Debug)]
struct FutureAppend {
    /// The time of the first observation, in ms.
    since_ms: i64,
    /// The segment's length at that time. A later append resets the observation.
    end: u64,
}

impl SegmentAge {
    /// `known` is true for a segment that this process creates, and false for a recovered one.
    pub(crate) fn new(known: bool) -> SegmentAge {
        SegmentAge {
            newest_ms: AtomicI64::new(i64::MIN),
            known: AtomicBool::new(known),
            batch_end: AtomicI64::new(i64::MIN),
            batch_ms: AtomicI64::new(i64::MIN),
            load_requested: AtomicBool::new(false),
            future_append: Mutex::default(),
        }
    }

    /// Tracks the timestamp of an appended record.
    pub(crate) fn track_timestamp(&self, timestamp_ms: i64) {
        self.newest_ms.fetch_max(timestamp_ms, Ordering::AcqRel);
    }

    /// Tracks a batch that ends at `end`. The time comes first, because readers rely on the offset.
    pub(crate) fn track_batch(&self, end: i64, appended_ms: i64) {
        self.batch_ms.fetch_max(appended_ms, Ordering::AcqRel);
        self.batch_end.fetch_max(end, Ordering::AcqRel);
    }

    /// Records the largest timestamp of the whole segment.
    pub(crate) fn set_max_timestamp(&self, newest_ms: i64) {
        self.track_timestamp(newest_ms);
        self.known.store(true, Ordering::Release);
    }

    /// Returns true, at most once, if the caller should load the times of a segment that ends at `end`.
    pub(crate) fn request_load(&self, end: i64) -> bool {
        let is_known = self.known.load(Ordering::Acquire) && self.last_batch_ms(end).is_some();
        !is_known && !self.load_requested.swap(true, Ordering::AcqRel)
    }

    fn last_batch_ms(&self, end: i64) -> Option<i64> {
        let is_last = self.batch_end.load(Ordering::Acquire) >= end;
        is_last.then(|| self.batch_ms.load(Ordering::Acquire))
    }

    /// The times of a segment whose records end at `end`, and whose last entry is from `entry_ms`.
    pub(crate) fn times(&self, end: i64, entry_ms: i64) -> Times {
        Times {
            end,
            max_timestamp: match self.known.load(Ordering::Acquire) {
                true => self.newest_ms.load(Ordering::Acquire),
                false => i64::MAX,
            },
            appended_ms: self.last_batch_ms(end).unwrap_or(entry_ms).min(entry_ms),
        }
    }

    /// If the last append time is in the future, records when that was first observed.
    pub(crate) fn observe(&self, now_ms: i64, appended_ms: i64, end: u64) {
        if appended_ms > now_ms {
            self.appended_from(now_ms, appended_ms, end);
        }
    }

    /// Returns the time from which the age of the last append counts.
    pub(crate) fn appended_from(&self, now_ms: i64, appended_ms: i64, end: u64) -> i64 {
        let mut ahead = self.future_append.lock();
        if appended_ms <= now_ms {
            *ahead = None;
            return appended_ms;
        }
        let seen = ahead.filter(|ahead| ahead.end == end && ahead.since_ms <= now_ms);
        let seen = seen.unwrap_or(FutureAppend {
            since_ms: now_ms,
            end,
        });
        *ahead = Some(seen);
        seen.since_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;

    fn is_expired(inherited: &Inherited, now_day: i64, end: i64, timestamp_day: i64) -> bool {
        let times = Times {
            end,
            max_timestamp: timestamp_day * DAY,
            appended_ms: 100 * DAY,
        };
        inherited.is_expired(&Ages::at(now_day * DAY + 1), 7 * DAY as u64, times)
    }

    #[test]
    fn a_record_is_retained_from_its_append_whatever_its_timestamp() {
        for timestamp_day in [-1, 1, 100, 500] {
            let expired =
                [106, 107].map(|day| is_expired(&Inherited::default(), day, 9, timestamp_day));
            assert_eq!(expired, [false, true], "{timestamp_day}");
        }
    }

    #[test]
    fn mirrored_records_age_from_their_timestamps_and_later_ones_do_not() {
        let until = |day: i64| Inherited {
            timestamps_until_ms: day * DAY,
            ..Inherited::default()
        };
        assert!(is_expired(&until(101), 102, 9, 95) && !is_expired(&until(101), 101, 9, 95));
        assert!(!is_expired(&until(101), 100, 9, 1), "within the first hour");
        assert!(!is_expired(&until(99), 106, 9, 1));
    }

    #[test]
    fn restored_records_age_from_their_append_to_the_source() {
        let restored = Inherited {
            appended_by: vec![(10, 94 * DAY), (20, 98 * DAY)],
            ..Inherited::default()
        };
        let expired = |day| [10, 11, 21].map(|end| is_expired(&restored, day, end, 1));
        assert_eq!(expired(101), [true, false, false]);
        assert_eq!(expired(105), [true, true, false]);
    }
}
