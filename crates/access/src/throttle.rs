//! Token buckets for quotas. A request that exceeds the quota is accepted, and the next request is
//! delayed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_runtime::sync::Mutex;
use timberline_state::access::{Access, Entity, Flow, limit};

/// Burst allowance after an idle period, in seconds of quota.
const BURST_S: f64 = 1.0;
/// Maximum throttle time. Excess usage that would need a longer delay is ignored, because the
/// delayed request would time out. Fetches are charged in full, because they can be completed
/// without records.
const THROTTLE_TIME_MAX: Duration = Duration::from_secs(30);
/// When there are more token buckets than this, those with a non-negative balance are evicted.
const BUCKETS_MAX: usize = 10_000;

/// A token bucket, whose balance is in bytes or microseconds. A negative balance means that the
/// quota was exceeded.
struct Bucket {
    amount: f64,
    /// When the balance was last updated. The balance grows by `rate` per second.
    at: Instant,
    rate: f64,
    /// Whether excess usage is charged in full, even beyond [`THROTTLE_TIME_MAX`].
    charges_in_full: bool,
}

impl Bucket {
    fn left(&self, now: Instant) -> f64 {
        let since = now.saturating_duration_since(self.at).as_secs_f64();
        (self.amount + since * self.rate).min(self.rate * BURST_S)
    }

    /// Charges `amount` and returns the throttle time.
    fn take(&mut self, rate: f64, amount: f64, now: Instant) -> Duration {
        self.rate = rate;
        let balance_min = -rate * THROTTLE_TIME_MAX.as_secs_f64();
        self.amount = self.left(now) - amount;
        if !self.charges_in_full {
            self.amount = self.amount.max(balance_min);
        }
        self.at = now;
        match self.amount < 0.0 {
            true => Duration::from_secs_f64(-self.amount.max(balance_min) / rate),
            false => Duration::ZERO,
        }
    }
}

/// The token buckets of all quota entities.
#[derive(Default)]
pub struct Throttles(Mutex<Buckets>);

#[derive(Default)]
struct Buckets {
    all: HashMap<(Flow, Entity), Bucket>,
    /// Number of buckets left after the last eviction.
    len_after_eviction: usize,
}

impl Throttles {
    /// Charges usage to the applicable quota and returns the throttle time.
    pub fn take(
        &self,
        access: &Arc<Access>,
        (user, client): (&str, &str),
        flow: Flow,
        amount: usize,
    ) -> Duration {
        if access.quotas.is_empty() {
            return Duration::ZERO;
        }
        let Some((entity, rate)) = limit(&access.quotas, user, client, flow) else {
            return Duration::ZERO;
        };
        let (rate, now) = (rate as f64, Instant::now());
        let mut buckets = self.0.lock();
        if buckets.all.len() >= BUCKETS_MAX.max(2 * buckets.len_after_eviction) {
            buckets.all.retain(|_, bucket| bucket.left(now) < 0.0);
            buckets.len_after_eviction = buckets.all.len();
        }
        let full = || Bucket {
            amount: rate * BURST_S,
            at: now,
            rate,
            charges_in_full: flow == Flow::Consume,
        };
        let bucket = buckets.all.entry((flow, entity)).or_insert_with(full);
        bucket.take(rate, amount as f64, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_over_quota_is_throttled() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut bucket = Bucket {
            amount: 1000.0,
            at: begin,
            rate: 1000.0,
            charges_in_full: false,
        };
        assert_eq!(bucket.take(1000.0, 1000.0, at(0)), Duration::ZERO);
        assert_eq!(
            bucket.take(1000.0, 500.0, at(0)),
            Duration::from_millis(500)
        );
        assert_eq!(
            bucket.take(1000.0, 500.0, at(500)),
            Duration::from_millis(500)
        );
        // Idle time earns at most one second of credit.
        assert_eq!(bucket.take(1000.0, 1000.0, at(60_000)), Duration::ZERO);
        assert_eq!(
            bucket.take(1000.0, 100_000.0, at(60_000)),
            THROTTLE_TIME_MAX
        );
        // After the throttle time has passed, the balance is no longer negative.
        assert_eq!(bucket.take(1000.0, 0.0, at(90_000)), Duration::ZERO);
        bucket.charges_in_full = true;
        assert_eq!(
            bucket.take(1000.0, 100_000.0, at(90_000)),
            THROTTLE_TIME_MAX
        );
        assert_eq!(
            bucket.take(1000.0, 0.0, at(180_000)),
            Duration::from_secs(10)
        );
    }
}
