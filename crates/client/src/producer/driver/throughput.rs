//! How many bytes a broker acknowledges a second, as of the last answer: the rate does not fall while none comes.
//!
//! Not here: the size of batches that follows from it (`ProducerOptions::batch_bytes_for`).

use std::time::{Duration, Instant};

/// Long enough that a burst, which a slow link lets through at once, does not count for its rate.
const COUNTED_FOR: Duration = Duration::from_millis(100);

/// Of one stream.
#[derive(Debug)]
pub(super) struct Throughput {
    since: Instant,
    bytes: usize,
    /// As of the last count; 0 before the first.
    pub(super) bytes_per_second: f64,
}

impl Throughput {
    pub(super) fn new(now: Instant) -> Throughput {
        Throughput {
            since: now,
            bytes: 0,
            bytes_per_second: 0.0,
        }
    }

    /// Counts a batch that was acknowledged.
    pub(super) fn count(&mut self, bytes: usize, now: Instant) {
        self.bytes += bytes;
        let time = now.saturating_duration_since(self.since);
        if time >= COUNTED_FOR {
            self.bytes_per_second = self.bytes as f64 / time.as_secs_f64();
            (self.since, self.bytes) = (now, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_no_rate_and_a_pause_ends_one() {
        let began = Instant::now();
        let mut throughput = Throughput::new(began);
        let mut after = |bytes, ms| {
            throughput.count(bytes, began + Duration::from_millis(ms));
            throughput.bytes_per_second.round() as u64
        };
        assert_eq!(after(500_000, 1), 0);
        assert_eq!(after(500_000, 100), 10_000_000);
        assert_eq!(after(50_000_000, 200), 500_000_000);
        assert_eq!(after(1_000, 1_200), 1_000);
    }
}
