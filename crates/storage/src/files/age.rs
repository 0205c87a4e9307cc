//! Segment age for time-based retention.
//!
//! As in Kafka, age counts from the newest record timestamp. That timestamp is capped at the time
//! of the last append, so a producer with a fast clock cannot prevent deletion. Records with old
//! timestamps are retained for [`MIN_RETENTION_MS`], so that they can still be read. If no record has
//! a timestamp, which Kafka's clients mark with -1, age counts from the last append.
//!
//! If a clock error puts the last append in the future, age counts from when that was first
//! observed.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use timberline_record::Ages;
use timberline_runtime::sync::Mutex;

/// Minimum retention after an append, in ms, unless the configured retention is shorter.
const MIN_RETENTION_MS: u64 = 3_600_000;

/// Whether records with the given largest timestamp and last append time have expired.
pub fn is_expired(ages: &Ages, retention_ms: u64, max_timestamp: i64, appended_ms: i64) -> bool {
    let newest_ms = match max_timestamp {
        // There are no records.
        i64::MIN => i64::MIN,
        timestamp if timestamp < 0 => appended_ms,
        timestamp => timestamp.min(appended_ms),
    };
    ages.is_over(newest_ms, retention_ms)
        && ages.is_over(appended_ms, retention_ms.min(MIN_RETENTION_MS))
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
            load_requested: AtomicBool::new(false),
            future_append: Mutex::default(),
        }
    }

    /// Tracks the timestamp of an appended record.
    pub(crate) fn track_timestamp(&self, timestamp_ms: i64) {
        self.newest_ms.fetch_max(timestamp_ms, Ordering::AcqRel);
    }

    /// Records the largest timestamp of the whole segment.
    pub(crate) fn set_max_timestamp(&self, newest_ms: i64) {
        self.track_timestamp(newest_ms);
        self.known.store(true, Ordering::Release);
    }

    /// Returns true, at most once, if the caller should load the largest timestamp from the footer.
    pub(crate) fn request_load(&self) -> bool {
        !self.known.load(Ordering::Acquire) && !self.load_requested.swap(true, Ordering::AcqRel)
    }

    /// Whether the segment has expired under a retention of `retention_ms`. `appended_ms` is the
    /// time of its last append and `end` is its length.
    pub(crate) fn is_expired(
        &self,
        ages: &Ages,
        retention_ms: u64,
        appended_ms: i64,
        end: u64,
    ) -> bool {
        let appended_from = self.appended_from(ages.now_ms, appended_ms, end);
        is_expired(ages, retention_ms, self.timestamp_bound(), appended_from)
    }

    /// An upper bound on the segment's timestamps.
    pub(crate) fn timestamp_bound(&self) -> i64 {
        match self.known.load(Ordering::Acquire) {
            true => self.newest_ms.load(Ordering::Acquire),
            false => i64::MAX,
        }
    }

    /// If the last append time is in the future, records when that was first observed.
    pub(crate) fn observe(&self, now_ms: i64, appended_ms: i64, end: u64) {
        if appended_ms > now_ms {
            self.appended_from(now_ms, appended_ms, end);
        }
    }

    /// Returns the time from which the age of the last append counts.
    fn appended_from(&self, now_ms: i64, appended_ms: i64, end: u64) -> i64 {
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
