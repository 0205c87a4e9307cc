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
pub struct Gaps {
    partitions: Vec<Mutex<GapTracker>>,
    any: Mutex<GapTracker>,
    /// Latencies from scheduled send time to acknowledgement, accumulated since they were last
    /// collected.
    latencies: Mutex<Latencies>,
    /// Records that the producer failed to deliver.
    failed: AtomicU64,
}

#[derive(Clone, Copy, Debug)]
struct GapTracker {
    /// Time of the last acknowledgement, or the start of monitoring.
    last: Instant,
    /// The longest gap between acknowledgements that ended in this repetition.
    longest: Duration,
    /// Scheduled send time of the newest acknowledged record.
    due: Option<Instant>,
}

impl GapTracker {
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
    pub fn new(partitions: usize, now: Instant) -> Gaps {
        let tracker = GapTracker {
            last: now,
            longest: Duration::ZERO,
            due: None,
        };
        Gaps {
            partitions: (0..partitions).map(|_| Mutex::new(tracker)).collect(),
            any: Mutex::new(tracker),
            latencies: Mutex::default(),
            failed: AtomicU64::new(0),
        }
    }

    /// Records a delivery failure.
    pub(super) fn record_failure(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of delivery failures so far.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// The latencies of the acknowledgements since the last call.
    pub fn take_latencies(&self) -> Latencies {
        std::mem::take(&mut *lock(&self.latencies))
    }

    /// Records the acknowledgement of a record scheduled at `due`.
    pub fn acknowledged(&self, partition: usize, due: Instant, now: Instant) {
        if let Some(tracker) = self.partitions.get(partition) {
            lock(tracker).acknowledged(due, now);
            lock(&self.any).acknowledged(due, now);
            lock(&self.latencies).add(now.saturating_duration_since(due));
        }
    }

    /// Starts a repetition. Completed gaps are discarded; ongoing gaps are kept.
    pub fn begin(&self) {
        for tracker in self.all() {
            lock(tracker).longest = Duration::ZERO;
        }
    }

    /// Returns the longest gaps between acknowledgements so far in this repetition.
    pub fn until(&self, now: Instant) -> RoundGaps {
        let lanes = self.partitions.iter().zip(0..);
        let longest =
            lanes.map(|(tracker, partition)| (lock(tracker).longest_until(now), partition));
        let (worst, partition) = longest.max().unwrap_or_default();
        RoundGaps {
            worst,
            partition,
            any: lock(&self.any).longest_until(now),
        }
    }

    /// Whether the partition has acknowledged a record scheduled after `since`.
    pub(super) fn has_acknowledged(&self, partition: usize, since: Instant) -> bool {
        let tracker = self.partitions.get(partition);
        tracker.is_some_and(|tracker| lock(tracker).due.is_some_and(|due| due > since))
    }

    /// Counts the partitions that have not acknowledged any record scheduled after `since`.
    pub fn stalled_since(&self, since: Instant) -> usize {
        let silent =
            |tracker: &&Mutex<GapTracker>| lock(tracker).due.is_none_or(|due| due <= since);
        self.partitions.iter().filter(silent).count()
    }

    /// Returns how late acknowledgements are, provided that every partition has received one after
    /// `since`. In that case the delay means that the client cannot keep up.
    pub(super) fn late_since(&self, since: Instant) -> Option<Duration> {
        let late = |tracker: &Mutex<GapTracker>| {
            let tracker = lock(tracker);
            let due = tracker.due.filter(|_| tracker.last > since)?;
            Some(tracker.last.saturating_duration_since(due))
        };
        let mut all = self.partitions.iter().map(late);
        all.try_fold(Duration::ZERO, |longest, late| Some(longest.max(late?)))
    }

    fn all(&self) -> impl Iterator<Item = &Mutex<GapTracker>> {
        self.partitions.iter().chain([&self.any])
    }
}

/// Locks the mutex, ignoring poisoning because the state is consistent after every step.
fn lock<T>(tracker: &Mutex<T>) -> MutexGuard<'_, T> {
    tracker.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn partition_and_overall_gaps_are_tracked_separately() {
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
    fn gaps_spanning_the_start_and_open_gaps_are_counted() {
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
        assert_eq!(gaps.stalled_since(struck), 2);
        gaps.acknowledged(0, t0 + ms(51), t0 + ms(70));
        gaps.acknowledged(1, t0 + ms(55), t0 + ms(70));
        assert_eq!(gaps.stalled_since(struck), 0);
    }

    #[test]
    fn slow_client_is_reported_as_late_not_stalled() {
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
        let single = GapSummary::of([ms(7)]);
        assert_eq!((single.p50, single.p99, single.max), (7.0, 7.0, 7.0));
        let many = GapSummary::of((1..=200).map(ms));
        assert_eq!((many.p50, many.p99, many.max), (100.0, 198.0, 200.0));
        let three = GapSummary::of([ms(30), ms(10), ms(20)]);
        assert_eq!((three.p50, three.p99, three.max), (20.0, 30.0, 30.0));
    }
}
