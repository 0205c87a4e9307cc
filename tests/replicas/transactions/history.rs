//! Checks the transaction history that clients observed for anomalies.
//!
//! Producers record each transaction, using unique values, and consumers record what they read and
//! when. All use one shared clock.

use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A caller-assigned partition index.
pub(super) type Partition = u32;

/// A transaction's outcome as observed by its producer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Ending {
    /// The commit was acknowledged.
    Committed,
    /// The transaction was abandoned or its commit rejected.
    Aborted,
    /// No response arrived.
    #[default]
    Unknown,
}

/// One transaction.
#[derive(Clone, Debug, Default)]
pub(super) struct WrittenTransaction {
    /// The producer. Each producer's transactions are recorded in order.
    pub(super) producer: u32,
    /// The transaction's records, in send order.
    pub(super) records: Vec<(Partition, u64)>,
    /// Offsets that the transaction commits for the test's only consumer group. Each is the next
    /// offset to read.
    pub(super) offsets: Vec<(Partition, i64)>,
    /// When the producer began to commit, if it did.
    pub(super) commit_began: Option<u64>,
    /// The transaction's outcome.
    pub(super) ending: Ending,
}

/// A record received by a `read_committed` consumer while producers were running.
#[derive(Clone, Copy, Debug)]
pub(super) struct LiveRead {
    /// The record's partition.
    pub(super) partition: Partition,
    /// The record's value.
    pub(super) value: u64,
    /// The time of the read.
    pub(super) at: u64,
}

/// The recorded history of transactions and reads.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The transactions of all producers.
    pub(super) transactions: Vec<WrittenTransaction>,
    /// Records received by the live consumer, in order.
    pub(super) live: Vec<LiveRead>,
    /// The final contents of each partition as seen by a `read_committed` consumer.
    pub(super) last: BTreeMap<Partition, Vec<u64>>,
    /// The group's final committed offsets.
    pub(super) offsets: BTreeMap<Partition, i64>,
}

/// A violation of transactional guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Anomaly {
    /// A record of an aborted transaction was read.
    Aborted(Partition, u64),
    /// A record was read before its producer began to commit.
    Early(Partition, u64),
    /// This record is missing although others from its transaction are present.
    Torn(Partition, u64),
    /// A committed record is missing.
    Lost(Partition, u64),
    /// A record is duplicated.
    Doubled(Partition, u64),
    /// A record is stored or was consumed in a different order than its producer sent it.
    Reordered(Partition, u64),
    /// No producer wrote this record to the partition.
    Unknown(Partition, u64),
    /// The group's offset is lower than one committed by a transaction.
    OffsetLost(Partition, i64),
    /// The group's offset is higher than any committed by a transaction.
    OffsetEarly(Partition, i64),
}

impl History {
    /// Returns all anomalies; empty for a valid history.
    pub(super) fn anomalies(&self) -> Vec<Anomaly> {
        let mut found = BTreeSet::new();
        let mut written: HashMap<(Partition, u64), usize> = HashMap::new();
        for (at, transaction) in self.transactions.iter().enumerate() {
            written.extend(transaction.records.iter().map(|record| (*record, at)));
        }
        let mut positions: HashMap<(Partition, u64), usize> = HashMap::new();
        for (&partition, values) in &self.last {
            for (position, &value) in values.iter().enumerate() {
                let record = (partition, value);
                if !written.contains_key(&record) {
                    found.insert(Anomaly::Unknown(partition, value));
                }
                if positions.insert(record, position).is_some() {
                    found.insert(Anomaly::Doubled(partition, value));
                }
            }
        }
        self.check_transactions(&positions, &mut found);
        self.check_live(&written, &positions, &mut found);
        found.into_iter().collect()
    }

    fn check_transactions(
        &self,
        positions: &HashMap<(Partition, u64), usize>,
        found: &mut BTreeSet<Anomaly>,
    ) {
        let mut newest: HashMap<(u32, Partition), usize> = HashMap::new();
        let mut offsets: BTreeMap<Partition, i64> = BTreeMap::new();
        let mut may_be: BTreeMap<Partition, i64> = BTreeMap::new();
        for transaction in &self.transactions {
            let is_present = |record: &(Partition, u64)| positions.contains_key(record);
            let any_present = transaction.records.iter().any(is_present);
            for record in &transaction.records {
                let (partition, value) = *record;
                match (positions.get(record), transaction.ending) {
                    (Some(_), Ending::Aborted) => {
                        found.insert(Anomaly::Aborted(partition, value));
                    }
                    (Some(position), _) => {
                        let before = newest.insert((transaction.producer, partition), *position);
                        if before.is_some_and(|before| before > *position) {
                            found.insert(Anomaly::Reordered(partition, value));
                        }
                    }
                    (None, Ending::Committed) if !any_present => {
                        found.insert(Anomaly::Lost(partition, value));
                    }
                    (None, _) if any_present => {
                        found.insert(Anomaly::Torn(partition, value));
                    }
                    (None, _) => {}
                }
            }
            let is_committed = any_present || transaction.ending == Ending::Committed;
            let without_trace = transaction.records.is_empty();
            for &(partition, offset) in &transaction.offsets {
                let raise = |of: &mut BTreeMap<Partition, i64>| {
                    let known = of.entry(partition).or_insert(offset);
                    *known = offset.max(*known);
                };
                if is_committed {
                    raise(&mut offsets);
                }
                if is_committed || without_trace && transaction.ending == Ending::Unknown {
                    raise(&mut may_be);
                }
            }
        }
        for (&partition, &offset) in &offsets {
            if self.offsets.get(&partition).is_none_or(|at| *at < offset) {
                found.insert(Anomaly::OffsetLost(partition, offset));
            }
        }
        for (&partition, &at) in &self.offsets {
            if may_be.get(&partition).is_none_or(|offset| at > *offset) {
                found.insert(Anomaly::OffsetEarly(partition, at));
            }
        }
    }

    fn check_live(
        &self,
        written: &HashMap<(Partition, u64), usize>,
        positions: &HashMap<(Partition, u64), usize>,
        found: &mut BTreeSet<Anomaly>,
    ) {
        let mut newest: HashMap<Partition, usize> = HashMap::new();
        for &LiveRead {
            partition,
            value,
            at,
        } in &self.live
        {
            let record = (partition, value);
            let Some(transaction) = written.get(&record).map(|at| &self.transactions[*at]) else {
                found.insert(Anomaly::Unknown(partition, value));
                continue;
            };
            if transaction.commit_began.is_none_or(|began| began > at) {
                found.insert(Anomaly::Early(partition, value));
            }
            match positions.get(&record) {
                None if transaction.ending == Ending::Aborted => {
                    found.insert(Anomaly::Aborted(partition, value));
                }
                None => {
                    found.insert(Anomaly::Lost(partition, value));
                }
                Some(&position) => {
                    let before = newest.insert(partition, position);
                    match before {
                        Some(before) if before == position => {
                            found.insert(Anomaly::Doubled(partition, value));
                        }
                        Some(before) if before > position => {
                            found.insert(Anomaly::Reordered(partition, value));
                        }
                        _ => {}
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A valid history: two producers write to partitions 0 and 1, and a group commits offset 7 in
    /// partition 2.
    fn good() -> History {
        let transaction = |producer, values: [u64; 2], ending| WrittenTransaction {
            producer,
            records: vec![(0, values[0]), (1, values[1])],
            offsets: vec![(2, values[0] as i64)],
            commit_began: Some(values[0]),
            ending,
        };
        let read = |partition, value, at| LiveRead {
            partition,
            value,
            at,
        };
        History {
            transactions: vec![
                transaction(0, [1, 2], Ending::Committed),
                transaction(0, [3, 4], Ending::Aborted),
                transaction(1, [5, 6], Ending::Unknown),
                transaction(0, [7, 8], Ending::Committed),
                transaction(1, [9, 10], Ending::Unknown),
            ],
            live: vec![read(0, 1, 2), read(1, 2, 2), read(0, 7, 9)],
            last: BTreeMap::from([(0, vec![1, 7, 5]), (1, vec![2, 6, 8])]),
            offsets: BTreeMap::from([(2, 7)]),
        }
    }

    #[test]
    fn valid_histories_pass() {
        assert_eq!(good().anomalies(), []);
        assert_eq!(History::default().anomalies(), []);
    }

    #[test]
    fn every_anomaly_is_found() {
        use Anomaly::*;
        type Mutation = fn(&mut History);
        let cases: [(Mutation, &[Anomaly]); 14] = [
            (
                |h| {
                    h.last.insert(0, vec![1, 3, 7, 5]);
                    h.last.insert(1, vec![2, 4, 6, 8]);
                    h.offsets.clear();
                    h.offsets.insert(2, 7);
                },
                &[Aborted(0, 3), Aborted(1, 4)],
            ),
            (|h| h.live[2].at = 6, &[Early(0, 7)]),
            (
                |h| h.transactions[0].commit_began = None,
                &[Early(0, 1), Early(1, 2)],
            ),
            (|h| h.last.get_mut(&1).unwrap().truncate(2), &[Torn(1, 8)]),
            // A transaction with an unknown outcome must still be atomic.
            (
                |h| {
                    h.last.get_mut(&0).unwrap().pop();
                },
                &[Torn(0, 5)],
            ),
            (
                |h| {
                    h.last.insert(0, vec![7, 5]);
                    h.last.insert(1, vec![6, 8]);
                    h.live.clear();
                },
                &[Lost(0, 1), Lost(1, 2)],
            ),
            (|h| h.last.get_mut(&0).unwrap().push(5), &[Doubled(0, 5)]),
            (
                |h| {
                    h.last.insert(0, vec![7, 1, 5]);
                    h.live.clear();
                },
                &[Reordered(0, 7)],
            ),
            (|h| h.live.swap(0, 2), &[Reordered(0, 1), Early(0, 7)][..1]),
            (|h| h.live.push(h.live[2]), &[Doubled(0, 7)]),
            (|h| h.last.get_mut(&0).unwrap().push(2), &[Unknown(0, 2)]),
            (
                |h| {
                    h.offsets.insert(2, 5);
                },
                &[OffsetLost(2, 7)],
            ),
            (|h| h.offsets.clear(), &[OffsetLost(2, 7)]),
            (
                |h| {
                    h.offsets.insert(2, 9);
                },
                &[OffsetEarly(2, 9)],
            ),
        ];
        for (at, (mutate, expected)) in cases.into_iter().enumerate() {
            let mut history = good();
            mutate(&mut history);
            assert_eq!(history.anomalies(), expected, "case {at}");
        }
    }
}
