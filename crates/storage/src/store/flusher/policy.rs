//! Decides from measured throughput whether group commits use grouped syncs.
//!
//! The journal has the lowest latency, so it is used until it is saturated. Grouped syncs are then
//! tried, and kept while they carry more bytes than the journal did. Each comparison with the same
//! result doubles the time until the next one. Logs that cache writes need no comparison, because their
//! producers wait for no sync.
//!
//! A model of the disk would need its bandwidth, IOPS, burst allowance and file system. A lower
//! `direct_sync_bytes` is slower still, because each sync then covers only a batch or two.

use std::time::{Duration, Instant};

/// Minimum duration of a measurement, with the journal and with grouped syncs.
const JOURNAL_PERIOD: Duration = Duration::from_millis(250);
const GROUPED_PERIOD: Duration = Duration::from_secs(1);
/// Minimum number of group commits in a measurement.
const COMMITS_MIN: u32 = 8;
/// A group commit is slow if it takes this many times as long as the fastest, and at least
/// `SLOW_MIN`. Grouped syncs need about as long.
const SLOW_FACTOR: u32 = 3;
const SLOW_MIN: Duration = Duration::from_millis(3);
/// In a saturated journal, slow group commits have this share of the time and of all group commits.
/// For the rest of the time, it waits for the producers' next requests.
const SLOW_TIME_SHARE: f64 = 0.4;
const SLOW_COUNT_SHARE: f64 = 0.25;
/// With fewer bytes for each log in a group commit, the load is spread too thinly.
const BYTES_PER_LOG_MIN: u64 = 8 << 10;
/// The throughput, relative to the journal's, that grouped syncs must first reach and then keep.
const GAIN_TO_START: f64 = 1.1;
const GAIN_TO_CONTINUE: f64 = 0.95;
/// A load is cached if this share of the written logs is. It keeps grouped syncs down to `CACHED_RATE_MIN` of the journal's throughput.
const CACHED_SHARE: f64 = 0.9;
const CACHED_RATE_MIN: f64 = 0.5;
/// The time between two comparisons.
const HOLD_MIN: Duration = Duration::from_secs(15);
const HOLD_MAX: Duration = Duration::from_mins(2);

/// A finished group commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) started: Instant,
    pub(super) ended: Instant,
    /// The frames that were taken from all logs since the previous group commit.
    pub(super) frame_bytes: u64,
    /// What this one wrote, and for how many logs.
    pub(super) written_bytes: u64,
    pub(super) logs: u64,
    /// How many of those logs cache writes.
    pub(super) cached_logs: u64,
}

#[derive(Debug, Default)]
struct Period {
    elapsed: Duration,
    slow_time: Duration,
    commits: u32,
    slow_commits: u32,
    frame_bytes: u64,
    written_bytes: u64,
    logs: u64,
    cached_logs: u64,
}

impl Period {
    fn is_cached(&self) -> bool {
        self.logs > 0 && self.cached_logs as f64 >= self.logs as f64 * CACHED_SHARE
    }

    fn rate(&self) -> f64 {
        self.frame_bytes as f64 / self.elapsed.as_secs_f64()
    }

    /// Whether the journal limits a load that grouped syncs could carry.
    fn is_saturated(&self) -> bool {
        self.slow_time >= self.elapsed.mul_f64(SLOW_TIME_SHARE)
            && f64::from(self.slow_commits) >= f64::from(self.commits) * SLOW_COUNT_SHARE
            && self.written_bytes >= (self.logs * BYTES_PER_LOG_MIN).max(self.frame_bytes / 2)
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    Unsaturated,
    /// The first period has no rate, because a volume allows a burst.
    Saturated {
        rate: Option<f64>,
    },
    Trial {
        journal_rate: f64,
    },
    Grouped {
        journal_rate: f64,
    },
    /// Grouped syncs without a comparison.
    Cached {
        journal_rate: f64,
    },
}

#[derive(Debug)]
pub(super) struct Policy {
    state: State,
    period: Period,
    last_end: Instant,
    /// Whether grouped syncs won the last comparison, and for how long that result holds.
    result: Option<(bool, Duration)>,
    compare_at: Instant,
}

impl Policy {
    pub(super) fn new(now: Instant) -> Policy {
        Policy {
            state: State::Unsaturated,
            period: Period::default(),
            last_end: now,
            result: None,
            compare_at: now,
        }
    }

    pub(super) fn prefers_grouped_syncs(&self) -> bool {
        matches!(
            self.state,
            State::Trial { .. } | State::Grouped { .. } | State::Cached { .. }
        )
    }

    pub(super) fn observe(&mut self, sample: Sample, fastest: Duration) {
        if sample.started >= self.last_end + JOURNAL_PERIOD {
            // A load that follows a pause may have other batch sizes or partitions, so the rates and the
            // comparison of the earlier one are discarded.
            *self = Policy::new(sample.started);
        }
        let length = if self.prefers_grouped_syncs() {
            GROUPED_PERIOD
        } else {
            JOURNAL_PERIOD
        };
        let (period, now) = (&mut self.period, sample.ended.max(self.last_end));
        period.elapsed += now - self.last_end;
        period.commits += 1;
        if sample.ended - sample.started >= SLOW_MIN.max(SLOW_FACTOR * fastest) {
            period.slow_commits += 1;
            period.slow_time += now - sample.started.max(self.last_end);
        }
        period.frame_bytes += sample.frame_bytes;
        period.written_bytes += sample.written_bytes;
        period.logs += sample.logs;
        period.cached_logs += sample.cached_logs;
        self.last_end = now;
        if period.elapsed >= length && period.commits >= COMMITS_MIN {
            let period = std::mem::take(period);
            self.state = self.next_state(&period, now);
        }
    }

    fn next_state(&mut self, period: &Period, now: Instant) -> State {
        match self.state {
            State::Unsaturated | State::Saturated { .. } if !period.is_saturated() => {
                State::Unsaturated
            }
            State::Unsaturated | State::Saturated { .. } if period.is_cached() => State::Cached {
                journal_rate: period.rate(),
            },
            State::Cached { journal_rate } => {
                match period.is_cached() && period.rate() >= CACHED_RATE_MIN * journal_rate {
                    true => self.state,
                    false => State::Unsaturated,
                }
            }
            State::Unsaturated => State::Saturated { rate: None },
            State::Saturated { rate } => {
                let rate = rate.map_or(period.rate(), |mean| mean + (period.rate() - mean) / 4.0);
                match now >= self.compare_at {
                    true => State::Trial { journal_rate: rate },
                    false => State::Saturated { rate: Some(rate) },
                }
            }
            State::Trial { journal_rate } => {
                let has_won = period.rate() >= GAIN_TO_START * journal_rate;
                let same = self.result.filter(|(had_won, _)| *had_won == has_won);
                let hold = same.map_or(HOLD_MIN, |(_, hold)| HOLD_MAX.min(2 * hold));
                (self.result, self.compare_at) = (Some((has_won, hold)), now + hold);
                match has_won {
                    true => State::Grouped { journal_rate },
                    false => State::Unsaturated,
                }
            }
            State::Grouped { journal_rate }
                if now < self.compare_at && period.rate() >= GAIN_TO_CONTINUE * journal_rate =>
            {
                self.state
            }
            State::Grouped { .. } => {
                self.compare_at = now;
                State::Unsaturated
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A load with one group commit of 720 KiB at a time. `times` are its milliseconds with the
    /// journal and with grouped syncs. Returns the seconds with grouped syncs, and the changes.
    fn run(
        policy: &mut Policy,
        seconds: u32,
        logs: u64,
        times: [u32; 2],
        pause_ms: u32,
    ) -> (u64, u32) {
        let (end, mut grouped, mut changes) =
            (policy.last_end + 1000 * seconds * MS, Duration::ZERO, 0);
        while policy.last_end < end {
            let (was_grouped, started) = (
                policy.prefers_grouped_syncs(),
                policy.last_end + pause_ms * MS,
            );
            let ended = started + times[usize::from(was_grouped)] * MS;
            grouped += u32::from(was_grouped) * (ended - policy.last_end);
            policy.observe(
                Sample {
                    started,
                    ended,
                    frame_bytes: 720 << 10,
                    written_bytes: 720 << 10,
                    logs,
                    cached_logs: 0,
                },
                MS,
            );
            changes += u32::from(policy.prefers_grouped_syncs() != was_grouped);
        }
        (grouped.as_secs(), changes)
    }

    #[test]
    fn the_faster_way_is_kept_without_oscillating() {
        for (times, expected_s) in [([9, 5], 590..600), ([9, 9], 1..10), ([9, 20], 1..10)] {
            let (grouped_s, changes) = run(&mut Policy::new(Instant::now()), 600, 12, times, 3);
            assert!(
                expected_s.contains(&grouped_s) && changes <= 16,
                "{times:?}: {grouped_s} s, {changes}"
            );
        }
    }

    #[test]
    fn fast_disks_and_light_or_thin_loads_keep_the_journal() {
        for (logs, times, pause_ms) in [(12, [2, 1], 0), (12, [9, 5], 30), (300, [9, 5], 3)] {
            assert_eq!(
                run(&mut Policy::new(Instant::now()), 60, logs, times, pause_ms),
                (0, 0)
            );
        }
    }

    #[test]
    fn a_cached_load_keeps_grouped_syncs_while_it_is_heavy() {
        let mut policy = Policy::new(Instant::now());
        for (bytes, is_grouping) in [(4 << 20, true), (3 << 20, true), (64 << 10, false)] {
            for _ in 0..100 {
                let sample = Sample {
                    started: policy.last_end,
                    ended: policy.last_end + 30 * MS,
                    frame_bytes: bytes,
                    written_bytes: bytes,
                    logs: 30,
                    cached_logs: 30,
                };
                policy.observe(sample, MS);
            }
            assert_eq!(policy.prefers_grouped_syncs(), is_grouping, "{bytes}");
        }
    }

    #[test]
    fn the_journal_returns_when_the_load_falls() {
        let mut policy = Policy::new(Instant::now());
        run(&mut policy, 200, 12, [9, 5], 3);
        assert!(policy.prefers_grouped_syncs());
        let (grouped_s, changes) = run(&mut policy, 60, 12, [1, 5], 30);
        assert!(grouped_s <= 2 && changes == 1);
    }
}
