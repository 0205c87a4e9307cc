//! Recognizes that this broker keeps stalling, from the elections that replace it as a leader.

use std::time::{Duration, Instant};

/// Losses within this time have the same cause.
const SAME_STALL: Duration = Duration::from_secs(2);
/// The number of stalls that has no consequence.
const STALLS_TOLERATED: u32 = 2;
/// How long the broker must be stable after the next stall. Doubles with each further one.
const PERIOD_MIN: Duration = Duration::from_secs(30);
const PERIOD_MAX: Duration = Duration::from_mins(30);
/// The count starts again after leading for this long without a stall.
const FORGOTTEN_AFTER: Duration = Duration::from_mins(10);

#[derive(Default)]
pub struct Stability {
    stalls: u32,
    last: Option<Instant>,
}

impl Stability {
    pub(crate) fn record_loss(&mut self, now: Instant) {
        match self.last.map(|last| now.saturating_duration_since(last)) {
            Some(since) if since < SAME_STALL => return,
            Some(since) if since < self.period() + FORGOTTEN_AFTER => self.stalls += 1,
            _ => self.stalls = 1,
        }
        self.last = Some(now);
    }

    fn period(&self) -> Duration {
        let doublings = self.stalls.checked_sub(STALLS_TOLERATED + 1);
        let period = doublings.map(|times| PERIOD_MIN * 2u32.saturating_pow(times));
        period.unwrap_or_default().min(PERIOD_MAX)
    }

    /// The warning, for as long as leadership should not return to this broker.
    pub fn warning(&self, now: Instant) -> Option<String> {
        let (stalls, period) = (self.stalls, self.period());
        (now < self.last? + period).then(|| format!(
            "this broker has stalled and lost its leadership {stalls} times; it regains it {} s after the last time. Check the host's processors, memory, disk and network",
            period.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stable_period_begins_at_the_third_stall_and_doubles() {
        let (mut stability, start) = (Stability::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (stall, period) in [
            (0, 0),
            (1, 0),
            (5, 0),
            (10, 30),
            (50, 60),
            (120, 120),
            (900, 0),
        ] {
            stability.record_loss(at(stall));
            let warned = (stall..).take_while(|now| stability.warning(at(*now)).is_some());
            assert_eq!(warned.count(), period, "after the stall at {stall} s");
        }
    }
}
