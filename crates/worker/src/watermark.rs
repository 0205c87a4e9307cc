//! Tracks a partition's event-time progress. The watermark never decreases and never passes the
//! worker's clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A job's event-time settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) out_of_order_ms: i64,
    pub(crate) clock_skew_ms: i64,
    pub(crate) idle_after: Option<Duration>,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            out_of_order_ms: 0,
            clock_skew_ms: 60_000,
            idle_after: None,
        }
    }
}

pub(crate) struct Watermark {
    timing: Timing,
    /// No more events are expected before this time; `i64::MIN` before the first event.
    pub(crate) ms: i64,
}

impl Watermark {
    pub(crate) fn new(timing: Timing, ms: i64) -> Watermark {
        Watermark { timing, ms }
    }

    /// Advances the watermark for an event. Ignores events too far ahead of the clock and returns
    /// false, so that one producer's wrong clock cannot make all other events late.
    pub(crate) fn observe(&mut self, time_ms: i64, now_ms: i64) -> bool {
        let is_plausible = time_ms <= now_ms.saturating_add(self.timing.clock_skew_ms);
        if is_plausible {
            self.raise(time_ms.saturating_sub(self.timing.out_of_order_ms), now_ms);
        }
        is_plausible
    }

    /// Advances event time in an idle partition.
    pub(crate) fn advance_idle(&mut self, idle: Duration, now_ms: i64) {
        self.raise(self.ms.saturating_add(millis(idle)), now_ms);
    }

    fn raise(&mut self, to_ms: i64, now_ms: i64) {
        let limit = now_ms.saturating_sub(self.timing.out_of_order_ms);
        self.ms = self.ms.max(to_ms.min(limit));
    }
}

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

pub(crate) fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark() -> Watermark {
        let timing = Timing {
            out_of_order_ms: 10,
            clock_skew_ms: 100,
            idle_after: None,
        };
        Watermark::new(timing, i64::MIN)
    }

    #[test]
    fn watermark_follows_the_newest_event_and_never_decreases() {
        let mut watermark = watermark();
        for (time, now, expected) in [
            (50, 1_000, 40),
            (45, 1_000, 40),
            (70, 1_000, 60),
            (90, 0, 60),
        ] {
            assert!(watermark.observe(time, now));
            assert_eq!(watermark.ms, expected);
        }
    }

    #[test]
    fn far_future_events_do_not_advance_the_watermark() {
        let mut watermark = watermark();
        watermark.observe(50, 1_000);
        assert!(!watermark.observe(1_101, 1_000));
        assert_eq!(watermark.ms, 40);
        assert!(watermark.observe(1_100, 1_000));
        assert_eq!(watermark.ms, 990);
    }

    #[test]
    fn idle_watermark_advances_up_to_the_clock() {
        let mut watermark = watermark();
        watermark.observe(50, 1_000);
        watermark.advance_idle(Duration::from_millis(500), 1_000);
        assert_eq!(watermark.ms, 540);
        watermark.advance_idle(Duration::MAX, 1_000);
        assert_eq!(watermark.ms, 990);
    }
}
