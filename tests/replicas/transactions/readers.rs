//! Read-committed consumers: one tails each partition on any replica, and one reads all records at
//! the end of the run.

use std::sync::Arc;

use bytes::Bytes;
use timberline_consensus::NodeId;
use timberline_record::{Batch, Limits};
use timberline_storage::{AbortedOutcome, Error, RaftLog, ReadOutcome, remove_aborted};

use super::history::LiveRead;
use crate::checker::{Check, ensure};
use crate::tiering::next_offset;
use crate::world::World;

const READ_BYTES: usize = 4_000;

/// Returns the transactional values from this offset on, and the next offset to read.
fn read(log: &Arc<RaftLog>, from: i64) -> Result<(Vec<u64>, i64), Error> {
    let mut cursor = log.records().cursor(from);
    let mut batches = loop {
        match log
            .records()
            .read_to(&mut cursor, log.records().stable_offset(), READ_BYTES)?
        {
            ReadOutcome::Batches(batches) => break batches,
            ReadOutcome::Cold(cold) => cold.run()?,
        }
    };
    let to = cursor.offset();
    if log.records().may_have_aborted(from) && to > from {
        let aborted = match log.records().aborted(from, to)? {
            AbortedOutcome::Known(aborted) => aborted,
            AbortedOutcome::Cold(lookup) => lookup.run()?,
        };
        remove_aborted(aborted, &mut batches);
    }
    Ok((batches.into_iter().flat_map(values).collect(), to))
}

/// The values of a transaction's batch.
pub(crate) fn values(batch: Bytes) -> Vec<u64> {
    let batch = Batch::parse(batch).expect("what is in a log is a batch");
    if !batch.header().is_transactional() || batch.header().is_control() {
        return Vec::new();
    }
    let records = batch.records(&Limits::stored()).expect("it was written");
    let values = records.filter_map(|record| record.ok()?.value);
    values
        .filter_map(|value| Some(u64::from_be_bytes(*value.first_chunk()?)))
        .collect()
}

impl World {
    /// Like [`read`], for either tier. Returns `None` after an error that a fault explains.
    fn read_values(&mut self, log: &Arc<RaftLog>, from: i64) -> Check<Option<(Vec<u64>, i64)>> {
        let node = log.spec().replica.0;
        if from >= log.segments().local_start() {
            return match read(log, from) {
                Ok(read) => Ok(Some(read)),
                Err(error) if self.brokers[self.replicas[&node].broker].may_fail(&error) => {
                    Ok(None)
                }
                Err(error) => Err(format!("n{node}: reading committed at {from}: {error}")),
            };
        }
        // Uploaded records are below the last stable offset.
        Ok(self
            .read_tiered(log, from, READ_BYTES)?
            .map(|(mut batches, aborted)| {
                let to = next_offset(&batches).unwrap_or(from);
                remove_aborted(aborted, &mut batches);
                (batches.into_iter().flat_map(values).collect(), to)
            }))
    }

    /// Has a partition's consumer continue on any replica that has reached the consumer's offset.
    pub(super) fn read_committed(&mut self) -> Check {
        let groups = self.groups.len() as u64;
        let group = self.transactions.rng.below(groups) as usize;
        let candidates: Vec<(NodeId, usize)> = self
            .replicas
            .iter()
            .filter(|(_, location)| location.group == group)
            .map(|(&node, location)| (node, location.broker))
            .collect();
        let (node, broker) = self.transactions.rng.pick(&candidates);
        let at = &self.brokers[broker];
        let part = at.running.as_ref().and_then(|running| running.group(node));
        let Some(part) = part.filter(|_| at.paused_until <= self.now) else {
            return Ok(());
        };
        let (log, from) = (Arc::clone(part.log()), self.transactions.offsets[group]);
        if log.records().stable_offset() <= from {
            return Ok(());
        }
        let Some((values, to)) = self.read_values(&log, from)? else {
            return self.check_storage(broker);
        };
        let now = self.now;
        let transactions = &mut self.transactions;
        transactions.offsets[group] = to;
        let read = values.into_iter().map(|value| LiveRead {
            partition: group as u32,
            value,
            at: now,
        });
        transactions.history.live.extend(read);
        self.check_storage(broker)
    }

    /// The values that every replica of a partition returns to read-committed consumers.
    pub(super) fn committed_at_all(&mut self, group: usize) -> Check<Vec<u64>> {
        let mut all: Option<Vec<u64>> = None;
        for member in self.groups[group].members.1.members() {
            let running = self.brokers[member.broker as usize].running.as_ref();
            let Some(part) = running.and_then(|running| running.group(member.node)) else {
                continue;
            };
            let log = &Arc::clone(part.log());
            ensure!(
                log.records().stable_offset() == log.records().high_watermark(),
                "n{}: the stable offset is {} at rest, the high watermark {}",
                member.node,
                log.records().stable_offset(),
                log.records().high_watermark()
            );
            let (mut found, mut from) = (Vec::new(), log.segments().log_start());
            while from < log.records().high_watermark() {
                let (values, to) = self.read_values(log, from)?.unwrap_or_default();
                ensure!(to > from, "n{}: nothing at {from}", member.node);
                found.extend(values);
                from = to;
            }
            ensure!(
                all.as_ref().is_none_or(|all| *all == found),
                "n{} gives readers of committed records something else than others",
                member.node
            );
            all = Some(found);
        }
        Ok(all.unwrap_or_default())
    }
}
