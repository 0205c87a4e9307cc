//! Partition selection for produced records.

use std::fmt;
use std::sync::Arc;

use timberline_record::partition_of_key;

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
    /// a batch in one partition, then switch to that of the next 64 which has the fewest pending
    /// bytes (KIP-480), skipping those without a reachable leader.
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
        partition_of_key(key, partitions)
    }

    pub(crate) fn choose(&self, record: &ProducerRecord, partitions: usize) -> Option<usize> {
        match &self.0 {
            Some(own) => own.partition(record, partitions),
            None => record
                .key
                .as_ref()
                .map(|key| partition_of_key(key, partitions)),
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

/// Returns the partition with the lowest `cost` among the `candidates` that follow `current`. Ties
/// go to the first.
pub(crate) fn next_sticky<C: Ord>(
    current: usize,
    partitions: usize,
    candidates: usize,
    cost: impl Fn(usize) -> C,
) -> usize {
    let others = (1..partitions.max(1)).map(|step| (current + step) % partitions);
    let cheapest = others
        .take(candidates)
        .min_by_key(|&partition| cost(partition));
    cheapest.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sticky_partition_switches_to_the_least_loaded() {
        assert_eq!(next_sticky(0, 1, 9, |_| 9), 0);
        assert_eq!(next_sticky(1, 4, 9, |_| 0), 2);
        assert_eq!(next_sticky(3, 4, 9, |_| 0), 0);
        assert_eq!(next_sticky(0, 4, 9, |partition| [0, 5, 3, 4][partition]), 2);
        assert_eq!(next_sticky(0, 4, 2, |partition| [0, 5, 4, 3][partition]), 2);
    }
}
