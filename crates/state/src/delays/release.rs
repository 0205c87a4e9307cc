//! Decides which records of a partition with `delivery.delay.ms` are readable.
//!
//! A record is released once its append time is older than the delay. Append times can come from a
//! wrong clock, so a record is also released once this replica has had it for the whole delay.

use std::collections::VecDeque;
use std::ops::Range;

/// The number of times that the log's end is noted within one delay.
const SAMPLES: i64 = 256;
/// A larger change of the cluster time against the monotonic clock is a jump.
const JUMP_MS: i64 = 30_000;

const JUMPS_MAX: usize = 64;

/// The jumps of a broker's cluster time, which must not make records look older.
#[derive(Default)]
pub struct Jumps {
    /// The cluster time minus the monotonic time.
    offset_ms: Option<i64>,
    /// The monotonic time of each jump, and the offset before it.
    earlier: Vec<(i64, i64)>,
}

impl Jumps {
    /// Notes the cluster time. Returns the earliest time that any clock of the last `period_ms` would
    /// show now.
    pub fn earliest(&mut self, mono_ms: i64, now_ms: i64, period_ms: i64) -> i64 {
        let offset = now_ms - mono_ms;
        if let Some(before) = self
            .offset_ms
            .replace(offset)
            .filter(|before| offset - before > JUMP_MS)
        {
            let merged = (self.earlier.len() == JUMPS_MAX)
                .then(|| self.earlier.pop())
                .flatten();
            self.earlier.push((
                mono_ms,
                merged.map_or(before, |(_, other)| before.min(other)),
            ));
        }
        let recent = self
            .earlier
            .iter()
            .filter(|(at, _)| mono_ms - at <= period_ms);
        mono_ms + recent.fold(offset, |lowest, (_, before)| lowest.min(*before))
    }
}

/// One replica's state for one value of the delay.
pub struct Release {
    delay_ms: i64,
    end: i64,
    /// Monotonic times at which the log had these ends, rounded up.
    samples: VecDeque<(i64, i64)>,
}

impl Release {
    pub fn new(delay_ms: i64) -> Release {
        Release {
            delay_ms,
            end: 0,
            samples: VecDeque::new(),
        }
    }

    /// Every earlier offset is released.
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Releases what is due, and returns the time in ms until more may be. `now_ms` comes from
    /// [`Jumps`], if the brokers agree on a time. `time_of` returns an offset's append time, if it is known.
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

        // Times are rounded down to milliseconds, so equal ones may be too close.
        let due_before = now_ms.map(|now| now - self.delay_ms);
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
