//! Random, incompressible record values, generated in advance to keep their cost out of
//! measurements.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// Size of the random pool from which values are sliced. Far larger than any compression window or
/// batch.
const POOL_BYTES: usize = 8 << 20;

/// An infinite sequence of fixed-size values, sliced from one pool without copying or allocating.
#[derive(Clone, Debug)]
pub struct Payloads {
    pool: Bytes,
    size: usize,
    at: usize,
}

impl Payloads {
    /// Creates a generator of `size`-byte values. The same seed gives the same values.
    pub fn new(size: usize, seed: u64) -> Payloads {
        let mut pool = vec![0; POOL_BYTES.max(size)];
        SmallRng::seed_from_u64(seed).fill_bytes(&mut pool);
        Payloads {
            pool: pool.into(),
            size,
            at: 0,
        }
    }

    /// Returns a generator at a different pool position, for a concurrent sender.
    #[must_use]
    pub fn for_sender(&self, number: usize) -> Payloads {
        let positions = self.pool.len() - self.size + 1;
        Payloads {
            at: number.wrapping_mul(104_729) % positions,
            ..self.clone()
        }
    }

    /// The next value.
    #[inline]
    pub fn next_value(&mut self) -> Bytes {
        if self.at + self.size > self.pool.len() {
            // Shift the alignment on each wraparound so that successive passes yield different
            // values.
            self.at = (self.at + 61) % self.size.max(1) % (self.pool.len() - self.size + 1);
        }
        let value = self.pool.slice(self.at..self.at + self.size);
        self.at += self.size;
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_senders_use_different_values() {
        let all = Payloads::new(1024, 7);
        let first: Vec<Bytes> = (0..50)
            .map(|sender| all.for_sender(sender).next_value())
            .collect();
        for (at, value) in first.iter().enumerate() {
            assert!(!first[..at].contains(value), "{at}");
        }
        assert_eq!(
            Payloads::new(POOL_BYTES + 1, 7)
                .for_sender(3)
                .next_value()
                .len(),
            POOL_BYTES + 1
        );
    }

    #[test]
    fn values_have_their_size_and_differ() {
        for size in [
            0,
            1,
            100,
            1024,
            POOL_BYTES / 2 + 1,
            POOL_BYTES,
            POOL_BYTES + 3,
        ] {
            let mut payloads = Payloads::new(size, 7);
            let rounds = 3 * (POOL_BYTES / size.max(1) + 1).min(20_000);
            let first = payloads.next_value();
            for _ in 0..rounds {
                assert_eq!(payloads.next_value().len(), size);
            }
            if (100..POOL_BYTES).contains(&size) {
                assert_ne!(payloads.next_value(), first);
            }
        }
    }
}
