//! Measures the bytes per second that a broker acknowledges. The rate is updated only when a
//! response arrives.
//!
//! `ProducerOptions::batch_bytes_for` derives the batch size from this rate.

use std::time::{Duration, Instant};

/// The measurement window; long enough that a brief spike in acknowledgements does not overstate a
/// slow link's rate.
const WINDOW: Duration = Duration::from_millis(100);

/// The throughput of one stream.
#[derive(Debug)]
pub(super) struct Throughput {
    since: Instant,
    bytes: usize,
    /// The rate in the last completed window; initially 0.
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
        if time >= WINDOW {
            self.bytes_per_second = self.bytes as f64 / time.as_secs_f64();
            (self.since, self.bytes) = (now, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_ignores_bursts_and_drops_after_a_pause() {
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
