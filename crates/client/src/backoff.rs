//! Retry backoff with jitter, so that clients do not retry simultaneously.
//!
//! Failover usually takes a fraction of a second, and plain exponential backoff could double that
//! outage. Delays are therefore capped at a small fraction of the time already waited.

use std::time::Duration;

use rand::RngExt;

/// The initial cap on a delay.
const INITIAL_CAP: Duration = Duration::from_millis(50);
/// The cap on a retry delay grows to the total time waited divided by this value.
const ELAPSED_DIVISOR: u32 = 16;

/// A delay that doubles from `first`, limited by the growing cap and by `max`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
    total_delay: Duration,
}

impl Backoff {
    pub(crate) fn new(first: Duration, max: Duration) -> Backoff {
        Backoff {
            first,
            max,
            next: first.min(max),
            total_delay: Duration::ZERO,
        }
    }

    /// Returns the next delay without jitter.
    pub(crate) fn next_nominal_delay(&mut self) -> Duration {
        let pause = self.next;
        self.total_delay = self.total_delay.saturating_add(pause);
        let due = INITIAL_CAP
            .max(self.first)
            .max(self.total_delay / ELAPSED_DIVISOR);
        self.next = pause.saturating_mul(2).min(due).min(self.max);
        pause
    }

    /// Returns the next delay with jitter: 50% to 100% of the nominal delay.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let exact = self.next_nominal_delay();
        exact.mul_f64(rand::rng().random_range(0.5..=1.0))
    }

    /// Resets the backoff after a success.
    pub(crate) fn reset(&mut self) {
        *self = Backoff::new(self.first, self.max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn delays_are_a_small_fraction_of_the_time_waited() {
        let mut backoff = Backoff::new(ms(20), ms(300));
        let mut waited = Duration::ZERO;
        let pauses: Vec<_> = (0..100).map(|_| backoff.next_nominal_delay()).collect();
        assert_eq!(pauses[..4], [ms(20), ms(40), ms(50), ms(50)]);
        for pause in &pauses {
            assert!(
                *pause <= ms(50).max(waited / ELAPSED_DIVISOR),
                "{pause:?} after {waited:?}"
            );
            waited += *pause;
        }
        assert_eq!(pauses.last(), Some(&ms(300)));
        backoff.reset();
        assert_eq!(backoff.next_nominal_delay(), ms(20));
        assert!((ms(20)..=ms(40)).contains(&backoff.next_delay()));
    }

    #[test]
    fn long_initial_delay_is_preserved() {
        let mut backoff = Backoff::new(ms(400), ms(900));
        let pauses: Vec<_> = (0..5).map(|_| backoff.next_nominal_delay()).collect();
        assert_eq!(pauses, [ms(400); 5]);
        assert_eq!(Backoff::new(ms(400), ms(10)).next_nominal_delay(), ms(10));
    }
}
