//! Measures gaps between acknowledgements, as seen by the application.
//!
//! A gap belongs to the repetition in which it ends or is still open. An open gap counts for as
//! long as it was observed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::latency::Latencies;

/// Tracks gaps between acknowledgements, per partition and overall. Shared by the tasks that await
/// acknowledgements.
#[derive(Debug)]
pub(super) struct Gaps {
    lanes: Vec<Mutex<Lane>>,
    any: Mutex<Lane>,
    /// Latencies from scheduled send time to acknowledgement, accumulated since they were last
    /// collected.
    latencies: Mutex<Latencies>,
    /// Records that the producer failed to deliver.
    failed: AtomicU64,
}

#[derive(Clone, Copy, Debug)]
struct Lane {
    /// Time of the last acknowledgement, or the start of monitoring.
    last: Instant,
    /// The longest gap between acknowledgements that ended in this repetition.
    longest: Duration,
    /// Scheduled send time of the newest acknowledged record.
    due: Option<Instant>,
}

impl Lane {
    fn acknowledged(&mut self, due: Instant, now: Instant) {
        self.longest = self.longest.max(now.saturating_duration_since(self.last));
        self.last = self.last.max(now);
        self.due = self.due.max(Some(due));
    }

    fn longest_until(&self, now: Instant) -> Duration {
        self.longest.max(now.saturating_duration_since(self.last))
    }
}

/// The longest gaps between acknowledgements in one repetition of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundGaps {
    /// The longest gap between acknowledgements in any one partition.
    pub worst: Duration,
    /// The partition with the longest gap.
    pub partition: i32,
    /// The longest gap between consecutive acknowledgements across all partitions.
    pub any: Duration,
}

impl RoundGaps {
    /// Merges two results, keeping the longer gaps.
    pub(super) fn worse(self, other: RoundGaps) -> RoundGaps {
        let any = self.any.max(other.any);
        match other.worst > self.worst {
            true => RoundGaps { any, ..other },
            false => RoundGaps { any, ..self },
        }
    }
}

impl Gaps {
    pub(super) fn new(partitions: usize, now: Instant) -> Gaps {
        let lane = Lane {
            last: now,
            longest: Duration::ZERO,
            due: None,
        };
        Gaps {
            lanes: (0..partitions).map(|_| Mutex::new(lane)).collect(),
            any: Mutex::new(lane),
            latencies: Mutex::default(),
            failed: AtomicU64::new(0),
        }
    }

    /// Records a delivery failure.
    pub(super) fn gave_up(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of delivery failures so far.
    pub(super) fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// The latencies of the acknowledgements since the last call.
    pub(super) fn take_latencies(&self) -> Latencies {
        std::mem::take(&mut *lock(&self.latencies))
    }

    /// Records the acknowledgement of a record scheduled at `due`.
    pub(super) fn acknowledged(&self, partition: usize, due: Instant, now: Instant) {
        if let Some(lane) = self.lanes.get(partition) {
            lock(lane).acknowledged(due, now);
            lock(&self.any).acknowledged(due, now);
            lock(&self.latencies).add(now.saturating_duration_since(due));
        }
    }

    /// Starts a repetition. Completed gaps are discarded; ongoing gaps are kept.
    pub(super) fn begin(&self) {
        for lane in self.all() {
            lock(lane).longest = Duration::ZERO;
        }
    }

    /// Returns the longest gaps between acknowledgements so far in this repetition.
    pub(super) fn until(&self, now: Instant) -> RoundGaps {
        let lanes = self.lanes.iter().zip(0..);
        let longest = lanes.map(|(lane, partition)| (lock(lane).longest_until(now), partition));
        let (worst, partition) = longest.max().unwrap_or_default();
        RoundGaps {
            worst,
            partition,
            any: lock(&self.any).longest_until(now),
        }
    }

    /// Whether the partition has acknowledged a record scheduled after `since`.
    pub(super) fn has_acknowledged(&self, partition: usize, since: Instant) -> bool {
        let lane = self.lanes.get(partition);
        lane.is_some_and(|lane| lock(lane).due.is_some_and(|due| due > since))
    }

    /// Counts the partitions that have not acknowledged any record scheduled after `since`.
    pub(super) fn silent_since(&self, since: Instant) -> usize {
        let silent = |lane: &&Mutex<Lane>| lock(lane).due.is_none_or(|due| due <= since);
        self.lanes.iter().filter(silent).count()
    }

    /// Returns how late acknowledgements are, provided that every partition has received one after
    /// `since`. In that case the delay means that the client cannot keep up.
    pub(super) fn late_since(&self, since: Instant) -> Option<Duration> {
        let late = |lane: &Mutex<Lane>| {
            let lane = lock(lane);
            let due = lane.due.filter(|_| lane.last > since)?;
            Some(lane.last.saturating_duration_since(due))
        };
        let mut all = self.lanes.iter().map(late);
        all.try_fold(Duration::ZERO, |most, late| Some(most.max(late?)))
    }

    fn all(&self) -> impl Iterator<Item = &Mutex<Lane>> {
        self.lanes.iter().chain([&self.any])
    }
}

/// Locks the mutex, ignoring poisoning because the state is consistent after every step.
fn lock<T>(lane: &Mutex<T>) -> MutexGuard<'_, T> {
    lane.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Nearest-rank percentiles over the repetitions, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GapSummary {
    /// Median.
    pub p50: f64,
    /// 99th percentile.
    pub p99: f64,
    /// Maximum.
    pub max: f64,
}

impl GapSummary {
    /// Summarizes the gaps; all zero if there are none.
    pub fn of(gaps: impl IntoIterator<Item = Duration>) -> GapSummary {
        let mut gaps: Vec<_> = gaps.into_iter().collect();
        gaps.sort_unstable();
        let at = |percent: usize| {
            let rank = (gaps.len() * percent).div_ceil(100).max(1);
            gaps.get(rank - 1)
                .map_or(0.0, |gap| (gap.as_secs_f64() * 1e6).round() / 1e3)
        };
        GapSummary {
            p50: at(50),
            p99: at(99),
            max: at(100),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn the_worst_partition_and_the_silence_of_all_are_two_things() {
        let t0 = Instant::now();
        let gaps = Gaps::new(2, t0);
        for at in [10, 20, 30] {
            gaps.acknowledged(0, t0, t0 + ms(at));
        }
        gaps.acknowledged(1, t0, t0 + ms(25));
        let round = gaps.until(t0 + ms(30));
        assert_eq!((round.worst, round.partition), (ms(25), 1));
        assert_eq!(round.any, ms(10));
    }

    #[test]
    fn a_gap_over_the_beginning_counts_whole_and_an_open_one_counts_up_to_now() {
        let t0 = Instant::now();
        let gaps = Gaps::new(2, t0);
        gaps.acknowledged(0, t0, t0 + ms(100));
        gaps.acknowledged(1, t0, t0 + ms(100));
        gaps.begin();
        assert_eq!(gaps.until(t0 + ms(100)).worst, ms(0));
        gaps.acknowledged(0, t0, t0 + ms(400));
        assert_eq!(gaps.until(t0 + ms(400)).worst, ms(300));
        // Partition 1 never acknowledges another record.
        let round = gaps.until(t0 + ms(1000));
        assert_eq!((round.worst, round.partition), (ms(900), 1));
        assert_eq!(round.any, ms(600));
        gaps.begin();
        assert_eq!(gaps.until(t0 + ms(1100)).worst, ms(1000));
    }

    #[test]
    fn a_late_acknowledgement_of_an_old_record_is_no_recovery() {
        let t0 = Instant::now();
        let gaps = Gaps::new(2, t0);
        let struck = t0 + ms(50);
        gaps.acknowledged(0, t0 + ms(40), t0 + ms(60));
        assert_eq!(gaps.silent_since(struck), 2);
        gaps.acknowledged(0, t0 + ms(51), t0 + ms(70));
        gaps.acknowledged(1, t0 + ms(55), t0 + ms(70));
        assert_eq!(gaps.silent_since(struck), 0);
    }

    #[test]
    fn a_client_that_is_too_slow_is_late_and_not_silent() {
        let t0 = Instant::now();
        let gaps = Gaps::new(2, t0);
        gaps.acknowledged(0, t0 + ms(10), t0 + ms(900));
        assert_eq!(gaps.late_since(t0 + ms(500)), None, "one is silent");
        gaps.acknowledged(1, t0 + ms(20), t0 + ms(800));
        assert_eq!(gaps.late_since(t0 + ms(500)), Some(ms(890)));
        assert_eq!(gaps.late_since(t0 + ms(850)), None);
    }

    #[test]
    fn percentiles_are_values_that_were_measured() {
        assert_eq!(GapSummary::of([]), GapSummary::default());
        let one = GapSummary::of([ms(7)]);
        assert_eq!((one.p50, one.p99, one.max), (7.0, 7.0, 7.0));
        let many = GapSummary::of((1..=200).map(ms));
        assert_eq!((many.p50, many.p99, many.max), (100.0, 198.0, 200.0));
        let three = GapSummary::of([ms(30), ms(10), ms(20)]);
        assert_eq!((three.p50, three.p99, three.max), (20.0, 30.0, 30.0));
    }
}
