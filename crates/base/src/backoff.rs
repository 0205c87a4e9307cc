//! Growing delays between attempts.

use std::time::Duration;

/// A sequence of delays that grows up to a limit.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    /// Each delay exceeds the previous one by this fraction of it.
    growth_divisor: u32,
    next: Duration,
}

impl Backoff {
    /// Delays that double.
    pub const fn doubling(first: Duration, max: Duration) -> Backoff {
        Backoff {
            first,
            max,
            growth_divisor: 1,
            next: first,
        }
    }

    /// Delays that grow by an eighth, for failures that usually end soon, such as elections.
    pub const fn gradual(first: Duration, max: Duration) -> Backoff {
        Backoff {
            growth_divisor: 8,
            ..Backoff::doubling(first, max)
        }
    }

    /// Returns the next delay, and advances.
    pub fn next_delay(&mut self) -> Duration {
        let grown = (self.next + self.next / self.growth_divisor).min(self.max);
        std::mem::replace(&mut self.next, grown)
    }

    /// Sleeps for the next delay.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Begins again with the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_the_limit_and_begin_again() {
        let ms = Duration::from_millis;
        let take = |backoff: &mut Backoff| [(); 4].map(|()| backoff.next_delay().as_millis());
        let mut backoff = Backoff::doubling(ms(10), ms(30));
        assert_eq!(take(&mut backoff), [10, 20, 30, 30]);
        backoff.reset();
        assert_eq!(take(&mut backoff), [10, 20, 30, 30]);
        let mut backoff = Backoff::gradual(ms(64), ms(90));
        assert_eq!(take(&mut backoff), [64, 72, 81, 90]);
    }
}
