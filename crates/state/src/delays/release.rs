//! Decides which records of a partition with `delivery.delay.ms` are readable.
//!
//! A record is released once its append time is older than the delay. Append times can come from a
//! wrong clock, so a record is also released once this replica has had it for the whole delay. After
//! a jump of the cluster time, only that second rule applies.

use std::collections::VecDeque;
use std::ops::Range;

/// The number of times that the log's end is noted within one delay.
const SAMPLES: i64 = 256;
/// A larger change of the cluster time against the monotonic clock is a jump.
const JUMP_MS: i64 = 30_000;

/// One replica's state for one value of the delay.
pub struct Release {
    delay_ms: i64,
    end: i64,
    /// Monotonic times at which the log had these ends, rounded up.
    samples: VecDeque<(i64, i64)>,
    /// The cluster time minus the monotonic time.
    offset_ms: Option<i64>,
    /// Append times are ignored until this monotonic time.
    ignored_until_ms: i64,
}

impl Release {
    pub fn new(delay_ms: i64) -> Release {
        Release {
            delay_ms,
            end: 0,
            samples: VecDeque::new(),
            offset_ms: None,
            ignored_until_ms: 0,
        }
    }

    /// Every earlier offset is released.
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Releases what is due, and returns the time in ms until more may be. `now_ms` is the cluster
    /// time, if the brokers agree on one. `time_of` returns an offset's append time, if it is known.
    pub fn advance(
        &mut self,
        (mono_ms, now_ms): (i64, Option<i64>),
        log: Range<i64>,
        mut time_of: impl FnMut(i64) -> Option<i64>,
    ) -> Option<i64> {
        let interval = self.delay_ms / SAMPLES + 1;
        match self.samples.back_mut() {
            Some((at, end)) if *at > mono_ms || *end >= log.end => *end = log.end.max(*end),
            _ => self.samples.push_back((mono_ms + interval, log.end)),
        }
        if let Some(offset) = now_ms.map(|now| now - mono_ms)
            && self
                .offset_ms
                .replace(offset)
                .is_some_and(|before| (offset - before).abs() > JUMP_MS)
        {
            self.ignored_until_ms = mono_ms + interval + self.delay_ms;
        }
        // Times are rounded down to milliseconds, so equal ones may be too close.
        let due_before = now_ms
            .filter(|_| mono_ms >= self.ignored_until_ms)
            .map(|now| now - self.delay_ms);
        let mut wait_ms = i64::MAX;
        let (mut low, mut high) = (self.end.max(log.start), log.end);
        while let Some(due_before) = due_before.filter(|_| low < high) {
            let middle = low + (high - low) / 2;
            match time_of(middle) {
                Some(time) if time < due_before => (low, self.end) = (middle + 1, middle + 1),
                time => {
                    (high, wait_ms) = (
                        middle,
                        time.map_or(wait_ms, |time| wait_ms.min(time + 1 - due_before)),
                    )
                }
            }
        }
        while let Some(&(at, end)) = self.samples.front() {
            if end > self.end && mono_ms < at + self.delay_ms {
                return Some(wait_ms.min(at + self.delay_ms - mono_ms));
            }
            self.end = self.end.max(end);
            self.samples.pop_front();
        }
        None
    }
}
