//! Partition selection for produced records.

use std::fmt;
use std::sync::Arc;

use super::record::ProducerRecord;

/// Chooses partitions for records that do not specify one.
///
/// `send` calls the partitioner on the caller's task for each such record, so it must be fast and
/// must not block.
pub trait Partitioner: Send + Sync {
    /// Returns a partition in `0..partitions`, or `None` to use the current sticky partition.
    /// `partitions` is at least 1 and never decreases.
    ///
    /// An out-of-range result fails the record with `UNKNOWN_PARTITION`.
    fn partition(&self, record: &ProducerRecord, partitions: usize) -> Option<usize>;
}

/// The partitioning strategy: Kafka-compatible, or a custom [`Partitioner`].
#[derive(Clone, Default)]
pub struct Partitioning(Option<Arc<dyn Partitioner>>);

impl Partitioning {
    /// Partitions keyed records by murmur2 hash, as Kafka's Java client does. Keyless records fill
    /// a batch in one partition, then switch to the partition with the fewest pending bytes
    /// (KIP-480), skipping those without a reachable leader.
    pub fn by_key() -> Partitioning {
        Partitioning::default()
    }

    /// Uses a custom partitioner.
    pub fn custom(partitioner: impl Partitioner + 'static) -> Partitioning {
        Partitioning(Some(Arc::new(partitioner)))
    }

    /// Returns the partition that [`by_key`](Self::by_key) chooses for `key`, or 0 if `partitions`
    /// is 0.
    pub fn of_key(key: &[u8], partitions: usize) -> usize {
        for_key(key, partitions.max(1))
    }

    pub(crate) fn choose(&self, record: &ProducerRecord, partitions: usize) -> Option<usize> {
        match &self.0 {
            Some(own) => own.partition(record, partitions),
            None => record.key.as_ref().map(|key| for_key(key, partitions)),
        }
    }
}

impl fmt::Debug for Partitioning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Some(_) => "custom",
            None => "by key",
        })
    }
}

/// Kafka's `Utils.murmur2`: MurmurHash2 by Austin Appleby, 32 bits, seed 0x9747b28c.
pub(crate) fn murmur2(data: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    const R: u32 = 24;
    let mut hash = SEED ^ data.len() as u32;
    let mut words = data.chunks_exact(4);
    for word in words.by_ref() {
        let mut k = word
            .iter()
            .rev()
            .fold(0_u32, |k, &byte| k << 8 | u32::from(byte));
        k = k.wrapping_mul(M);
        k ^= k >> R;
        k = k.wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ k;
    }
    let rest = words.remainder();
    if !rest.is_empty() {
        hash ^= rest
            .iter()
            .rev()
            .fold(0_u32, |k, &byte| k << 8 | u32::from(byte));
        hash = hash.wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ hash >> 15
}

/// The partition of a key, as Kafka's default partitioner chooses it. `partitions` is not 0.
pub(crate) fn for_key(key: &[u8], partitions: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % partitions
}

/// Returns the partition with the lowest `cost`, other than `current`. Ties go to the first one
/// after `current`.
pub(crate) fn next_sticky<C: Ord>(
    current: usize,
    partitions: usize,
    cost: impl Fn(usize) -> C,
) -> usize {
    let others = (1..partitions.max(1)).map(|step| (current + step) % partitions);
    others.min_by_key(|&partition| cost(partition)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values of Kafka's own `UtilsTest.testMurmur2`.
    #[test]
    fn hashes_as_kafka_does() {
        let cases: [(&[u8], i32); 7] = [
            (b"21", -973_932_308),
            (b"foobar", -790_332_482),
            (b"a-little-bit-long-string", -985_981_536),
            (b"a-little-bit-longer-string", -1_486_304_829),
            (
                b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8",
                -58_897_971,
            ),
            (b"abc", 479_470_107),
            (b"", 275_646_681),
        ];
        for (key, hash) in cases {
            assert_eq!(murmur2(key) as i32, hash, "{key:?}");
        }
        assert_eq!(
            for_key(b"21", 10),
            (-973_932_308_i32 & 0x7fff_ffff) as usize % 10
        );
    }

    #[test]
    fn sticky_partition_switches_to_the_least_loaded() {
        assert_eq!(next_sticky(0, 1, |_| 9), 0);
        assert_eq!(next_sticky(1, 4, |_| 0), 2);
        assert_eq!(next_sticky(3, 4, |_| 0), 0);
        assert_eq!(next_sticky(0, 4, |partition| [0, 5, 3, 4][partition]), 2);
    }
}
