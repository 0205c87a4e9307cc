//! Tick scheduling. A shard whose groups are all quiescent skips idle ticks.

use std::time::{Duration, Instant};

use crate::TICK;

/// Tracks how many ticks a sleep lasts. [`ShardLiveness`](timberline_consensus::ShardLiveness)
/// holds the tick count.
pub(crate) struct Ticks {
    last: Instant,
    /// The number of ticks to sleep, or `None` while no tick is needed.
    sleep: Option<u32>,
}

impl Ticks {
    pub(crate) fn new(now: Instant) -> Ticks {
        Ticks {
            last: now,
            sleep: None,
        }
    }

    /// When the next tick is due.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.sleep.map(|ticks| self.last + TICK * ticks)
    }

    /// The number of ticks skipped while sleeping until `at`, excluding the tick that ends the
    /// sleep.
    pub(crate) fn slept(&self, at: Instant) -> u64 {
        let passed = at.saturating_duration_since(self.last);
        self.sleep
            .map_or(0, |ticks| whole(passed).min(ticks - 1))
            .into()
    }

    /// Whether the next tick is overdue by more than a quarter of its length.
    pub(crate) fn is_late(&self, at: Instant) -> bool {
        self.next().is_some_and(|due| at > due + TICK / 4)
    }

    /// Resumes regular ticks.
    pub(crate) fn wake(&mut self, now: Instant) {
        match self.sleep {
            Some(_) => self.sleep = Some(self.slept(now) as u32 + 1),
            None => (self.last, self.sleep) = (now, Some(1)),
        }
    }

    /// Returns the elapsed ticks if one is due. Late ticks count once, since a stalled shard could
    /// not receive heartbeats.
    pub(crate) fn take(&mut self, at: Instant) -> Option<u64> {
        self.next().filter(|due| *due <= at)?;
        self.last = at;
        self.sleep.take().map(u64::from)
    }

    /// Schedules the next tick after [`Ticks::take`]. `None` disables ticking.
    pub(crate) fn sleep(&mut self, ticks: Option<u64>) {
        self.sleep = ticks.map(|ticks| ticks.clamp(1, u32::MAX.into()) as u32);
    }
}

fn whole(passed: Duration) -> u32 {
    u32::try_from(passed.as_nanos() / TICK.as_nanos()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sleep_counts_all_its_ticks_and_ends_early_when_woken() {
        let start = Instant::now();
        let at = |quarters: u32| start + TICK * quarters / 4;
        let mut ticks = Ticks::new(start);
        assert_eq!((ticks.next(), ticks.take(at(400))), (None, None));
        ticks.wake(at(0));
        assert_eq!(ticks.take(at(3)), None);
        assert_eq!(ticks.take(at(4)), Some(1));
        ticks.sleep(Some(4));
        assert_eq!([7, 8, 19, 99].map(|n| ticks.slept(at(n))), [0, 1, 3, 3]);
        assert_eq!(ticks.take(at(19)), None);
        assert_eq!(ticks.take(at(36)), Some(4), "late ones count once");
        ticks.sleep(Some(4));
        ticks.wake(at(42));
        assert_eq!(ticks.next(), Some(at(44)), "the second of four");
        assert_eq!(ticks.take(at(44)), Some(2));
        ticks.sleep(None);
        assert_eq!(ticks.next(), None);
    }
}
