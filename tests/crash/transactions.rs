//! Checks the last stable offset and aborted transactions across crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use timberline_record::{Batch, BatchBuilder, BatchOptions, Header, ProducerStamp};
use timberline_storage::{AbortedOutcome, AbortedTransaction, EntryKind, Error, Marker, RaftLog};

use crate::oracle::{Check, Node, Payload, Replica, ensure};
use crate::sim::Sim;

/// The first ID of the transactional producers.
const FIRST_PRODUCER: i64 = 100;
const PRODUCERS: u64 = 3;

/// An entry's effect on its producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionRole {
    Record,
    End { commits: bool },
}

impl TransactionRole {
    pub(crate) fn of(batch: &Batch) -> Option<TransactionRole> {
        let header = batch.header();
        let key = || batch.body().get(..9).map(<[u8]>::to_vec);
        match (header.is_transactional(), header.is_control()) {
            (false, _) => None,
            (true, false) => Some(TransactionRole::Record),
            // Byte 8 is the marker type. It is the last byte of the key, which follows the record
            // length, attributes, two deltas and key length.
            (true, true) => key().map(|bytes| TransactionRole::End {
                commits: bytes[8] == 1,
            }),
        }
    }
}

/// An aborted transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Aborted {
    producer: i64,
    first: i64,
    marker: i64,
}

/// Returns the first offset of each producer's open transaction, and all aborted transactions.
fn transactions<'a>(nodes: impl Iterator<Item = &'a Node>) -> (BTreeMap<i64, i64>, Vec<Aborted>) {
    let (mut open, mut aborted) = (BTreeMap::new(), Vec::new());
    for node in nodes {
        let Some((part, (stamp, _))) = node.transaction_role.zip(node.producer) else {
            continue;
        };
        match part {
            TransactionRole::Record => drop(open.entry(stamp.id).or_insert(node.base_offset)),
            TransactionRole::End { commits } => {
                if let (Some(first), false) = (open.remove(&stamp.id), commits) {
                    aborted.push(Aborted {
                        producer: stamp.id,
                        first,
                        marker: node.base_offset,
                    });
                }
            }
        }
    }
    (open, aborted)
}

fn aborted_in(log: &Arc<RaftLog>, from: i64, to: i64) -> Result<Vec<AbortedTransaction>, Error> {
    match log.records().aborted(from, to)? {
        AbortedOutcome::Known(aborted) => Ok(aborted),
        AbortedOutcome::Cold(lookup) => lookup.run(),
    }
}

impl Replica {
    fn nodes_to(&self, index: u64) -> impl Iterator<Item = &Node> {
        let path = &self.path[..=index as usize];
        path.iter().map(|&id| &self.nodes[id])
    }

    /// Checks the last stable offset and the aborted transactions that a `read_committed` consumer
    /// skips.
    pub(crate) fn check_transactions(&self, log: &Arc<RaftLog>) -> Check {
        if self.damaged {
            return Ok(());
        }
        let id = self.spec.replica;
        let (open, aborted) = transactions(self.nodes_to(self.committed));
        let (start, end) = (self.log_start(), self.high_watermark());
        let stable = open.values().copied().min().unwrap_or(end).max(start);
        ensure!(
            log.records().stable_offset() == stable,
            "{id}: the stable offset is {}, must be {stable}",
            log.records().stable_offset()
        );
        if start == stable {
            // No records are readable, so skip the check. If the log was trimmed past the start of
            // an open transaction, it may report an abort that is not yet committed.
            return Ok(());
        }
        for (from, to) in [(start, stable), (start.midpoint(stable), stable)] {
            let reported = match log.records().may_have_aborted(from) {
                true => aborted_in(log, from, to).map_err(|error| format!("{id}: {error}"))?,
                false => Vec::new(),
            };
            let reported: BTreeSet<_> = reported
                .iter()
                .map(|item| (item.producer_id, item.first))
                .collect();
            let want = aborted
                .iter()
                .filter(|item| item.marker >= from && item.first < to);
            let want: BTreeSet<_> = want.map(|item| (item.producer, item.first)).collect();
            ensure!(
                reported == want,
                "{id}: void in {from}..{to} are {reported:?}, must be {want:?}"
            );
        }
        Ok(())
    }
}

impl Sim {
    /// Has a producer write a transactional batch or end its transaction.
    pub(crate) fn transact(&mut self, id: u64) -> Check {
        if self.replicas[&id].damaged {
            return Ok(());
        }
        let producer = FIRST_PRODUCER + self.rng.below(PRODUCERS) as i64;
        let (open, _) = transactions(self.replicas[&id].nodes_to(self.replicas[&id].last()));
        match open.contains_key(&producer) && self.rng.chance(40) {
            true => self.end_transaction(id, producer, &open),
            false => self.write_in_transaction(id, producer),
        }
    }

    fn write_in_transaction(&mut self, id: u64, producer: i64) -> Check {
        let term = self.leader_term(id)?;
        let known = self.replicas[&id].producers.get(&producer);
        let (epoch, next) = known.map_or((0, 0), |(epoch, marks, _)| {
            (*epoch, marks.back().map_or(0, |mark| mark.last + 1))
        });
        let stamp = ProducerStamp {
            id: producer,
            epoch,
            base_sequence: next,
        };
        let mut builder = BatchBuilder::with_options(BatchOptions {
            transactional: true,
            ..BatchOptions::default()
        });
        let len = self.rng.pick(&[10, 400, 6_000]);
        let value = self.rng.bytes(len);
        let now = self.now_ms;
        let appended = builder.append(now, None, Some(&value), &[]);
        let batch = appended.and_then(|()| builder.build(Some(stamp)));
        let batch = batch.map_err(|error| error.to_string())?;
        let payload = Payload::Batch(&batch, vec![now]);
        let outcome = match self.rng.chance(50) {
            true => self.send(id, term, EntryKind::Data, &payload)?,
            false => self.log(id).append_batch(term, &batch, now),
        };
        self.appended(id, term, EntryKind::Data, payload, outcome)
    }

    /// Ends a transaction with a new epoch, which fences the producer's earlier batches.
    fn end_transaction(&mut self, id: u64, producer: i64, open: &BTreeMap<i64, i64>) -> Check {
        let term = self.leader_term(id)?;
        let epoch = self.replicas[&id].producers[&producer].0 + 1;
        let marker = Marker {
            producer_id: producer,
            epoch,
            number: i32::from(epoch),
            commits: self.rng.chance(50),
        };
        let others = open.iter().filter(|(item, _)| **item != producer);
        let stable = others.map(|(_, first)| *first).min();
        let stable = stable.unwrap_or(self.replicas[&id].tip().next_offset + 1);
        let batch = marker_batch(&marker, open[&producer], stable, self.now_ms)?;
        // Markers are excluded from timestamp lookups.
        let payload = Payload::Batch(&batch, Vec::new());
        let outcome = match self.rng.chance(50) {
            true => self.send(id, term, EntryKind::Data, &payload)?,
            false => self.log(id).append_marker(term, &marker, self.now_ms),
        };
        self.stats.transactions += u64::from(outcome.is_ok());
        self.appended(id, term, EntryKind::Data, payload, outcome)
    }
}

/// Builds the marker batch that Kafka and Timberline consumers expect.
fn marker_batch(marker: &Marker, first: i64, stable: i64, now_ms: i64) -> Check<Batch> {
    let mut builder = BatchBuilder::with_options(BatchOptions {
        transactional: true,
        control: true,
        ..BatchOptions::default()
    });
    let number = marker.number.to_be_bytes();
    let value = [&[0, 0], &number[..]].concat();
    let headers = [("first", first), ("stable", stable)].map(|(key, offset)| Header {
        key: key.into(),
        value: Some(offset.to_be_bytes().to_vec().into()),
    });
    let stamp = ProducerStamp {
        id: marker.producer_id,
        epoch: marker.epoch,
        base_sequence: -1,
    };
    let key = [0, 0, 0, u8::from(marker.commits)];
    let appended = builder.append(now_ms, Some(&key), Some(&value), &headers);
    let batch = appended.and_then(|()| builder.build(Some(stamp)));
    batch.map_err(|error| error.to_string())
}
