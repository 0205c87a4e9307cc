//! Simulated clients: retrying producers, consumers, trims and occasional admin requests.

use std::collections::VecDeque;

use harness::compacted::append_keyed;
use timberline_consensus::{NodeId, Role};
use timberline_record::{Batch, BatchBuilder, Codec, ProducerStamp, TimestampType};
use timberline_replica::WriteOptions;
use timberline_storage::{ReadOutcome, ReplicaId};

use crate::checker::{Check, ensure};
use crate::host::{Waiter, Waiting};
use crate::world::{Event, World};

/// Maximum in-flight batches per producer, which is the number that a broker tracks.
const OUTSTANDING_MAX: usize = 5;
/// A producer's request timeout in ms.
const REQUEST_TIMEOUT_MS: u64 = 400;

/// A placeholder for requests whose response is ignored.
pub(crate) const NO_CLIENT: Waiting = Waiting {
    waiter: Waiter::NoClient,
    stamp: None,
    crc: None,
};

/// A batch that is not acknowledged.
struct Outstanding {
    batch: Batch,
    sequence: i32,
    /// When the batch was sent, or `None` if it needs to be resent.
    sent: Option<u64>,
}

/// An idempotent producer.
pub(crate) struct Producer {
    id: i64,
    epoch: i16,
    next: i32,
    outstanding: VecDeque<Outstanding>,
    /// The last acknowledged batch, which a client might resend.
    last: Option<Batch>,
}

impl Producer {
    pub(crate) fn new(id: i64) -> Producer {
        Producer {
            id,
            epoch: 0,
            next: 0,
            outstanding: VecDeque::new(),
            last: None,
        }
    }

    pub(crate) fn describe(&self) -> String {
        let waits = self.outstanding.iter().map(|o| (o.sequence, o.sent));
        format!(
            "id {} epoch {} next {}: {:?}",
            self.id,
            self.epoch,
            self.next,
            waits.collect::<Vec<_>>()
        )
    }

    pub(crate) fn is_done(&self) -> bool {
        self.outstanding.is_empty()
    }

    pub(crate) fn acked(&mut self, epoch: i16, sequence: i32) {
        if epoch != self.epoch {
            return;
        }
        let at = self.outstanding.iter().position(|o| o.sequence == sequence);
        if let Some(done) = at.and_then(|at| self.outstanding.remove(at)) {
            self.last = Some(done.batch);
        }
    }

    fn has_capacity(&self, records: i32) -> bool {
        let oldest = self.outstanding.front();
        self.outstanding.len() < OUTSTANDING_MAX
            && oldest.is_none_or(|o| self.next - o.sequence < OUTSTANDING_MAX as i32)
            && records > 0
    }
}

impl World {
    /// Handles a request that will get no response.
    pub(crate) fn handle_lost_response(&mut self, node: NodeId, waiter: Waiter) {
        let Some(location) = self.replicas.get(&node) else {
            return;
        };
        if let Waiter::Pipelined { at, number } = waiter {
            self.reject_pipelined(location.group, at, number);
        } else if let Waiter::Transactional { client, value } = waiter {
            self.handle_transactional_batch_response(client, value, false);
        } else if let Waiter::Marker(key) = waiter {
            self.handle_marker_response(key, false);
        } else if let Waiter::Producer {
            at,
            epoch,
            sequence,
        } = waiter
        {
            let producer = &mut self.groups[location.group].producers[at];
            if producer.epoch == epoch {
                let mut all = producer.outstanding.iter_mut();
                if let Some(outstanding) = all.find(|o| o.sequence == sequence) {
                    outstanding.sent = None;
                }
            }
        }
    }

    pub(crate) fn client(&mut self) -> Check {
        if self.calm {
            return Ok(());
        }
        self.stats.operations += 1;
        let delay = self.rng.within(1, self.profile.operation_interval_ms * 2);
        self.after(delay, Event::Client);
        let group = self.rng.below(self.groups.len() as u64) as usize;
        let hand_overs = self.profile.leadership_transfers;
        let weights = [400, 30, 40, 230, 40, 25, 30, hand_overs, 6, 150];
        match self.rng.weighted(&weights) {
            0 => self.produce(group),
            1 => self.plain_batch(group),
            2 => self.command(group),
            3 => self.read(group),
            4 => self.trim(group),
            5 => self.reconfigure(group),
            6 => self.change_members(group),
            7 => self.transfer(group),
            8 => self.campaign(group),
            _ => self.produce_pipelined(group),
        }
    }

    /// Picks a replica that claims leadership, or any replica.
    pub(crate) fn leader(&mut self, group: usize) -> Option<(usize, NodeId)> {
        let mut leaders = Vec::new();
        for (&node, location) in self.replicas.iter().filter(|(_, p)| p.group == group) {
            let at = &self.brokers[location.broker];
            let running = at.running.as_ref().filter(|r| !r.poisoned);
            let part = running.and_then(|r| r.group(node));
            if part.is_some_and(|part| part.is_leader()) && at.paused_until <= self.now {
                leaders.push((location.broker, node));
            }
        }
        (!leaders.is_empty()).then(|| self.rng.pick(&leaders))
    }

    pub(crate) fn build(&mut self, stamp: Option<ProducerStamp>, now_ms: i64) -> Batch {
        let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
        let len = match self.rng.weighted(&self.profile.sizes) {
            0 => self.rng.within(10, 300),
            1 => self.rng.within(300, 3_000),
            _ => self.rng.within(3_000, 30_000),
        };
        let value = self.rng.bytes(len as usize);
        match self.settings.compaction {
            true => append_keyed(
                &mut builder,
                &mut self.rng,
                crate::compaction::KEYS,
                &value,
                now_ms,
            ),
            false => builder
                .append(now_ms, None, Some(&value), &[])
                .expect("a small record fits an empty batch"),
        }
        builder.build(stamp).expect("it holds a record")
    }

    /// Sends a new batch and retries unacknowledged ones.
    fn produce(&mut self, group: usize) -> Check {
        let at = self.rng.below(self.groups[group].producers.len() as u64) as usize;
        let producer = &mut self.groups[group].producers[at];
        if producer.is_done() && self.rng.chance(1) {
            producer.epoch += 1;
            producer.next = 0;
            producer.last = None;
        }
        if producer.has_capacity(1) {
            let stamp = ProducerStamp {
                id: producer.id,
                epoch: producer.epoch,
                base_sequence: producer.next,
            };
            let now_ms = self.clock(0);
            let batch = self.build(Some(stamp), now_ms);
            let producer = &mut self.groups[group].producers[at];
            producer.outstanding.push_back(Outstanding {
                batch,
                sequence: producer.next,
                sent: None,
            });
            producer.next += 1;
        }
        self.send_outstanding(group, at)
    }

    pub(crate) fn send_outstanding(&mut self, group: usize, at: usize) -> Check {
        let now = self.now;
        let producer = &mut self.groups[group].producers[at];
        for outstanding in &mut producer.outstanding {
            outstanding
                .sent
                .take_if(|sent| *sent + REQUEST_TIMEOUT_MS < now);
        }
        let waits = |o: &&Outstanding| o.sent.is_none();
        let mut due: Vec<(i32, Batch)> = producer
            .outstanding
            .iter()
            .filter(waits)
            .map(|o| (o.sequence, o.batch.clone()))
            .collect();
        if due.is_empty()
            && producer.is_done()
            && self.rng.chance(5)
            && let Some(last) = &self.groups[group].producers[at].last
        {
            // Resend a batch that was already acknowledged.
            due.push((last.header().base_sequence, last.clone()));
        }
        if due.is_empty() {
            return Ok(());
        }
        let Some((broker, node)) = self.leader(group) else {
            return Ok(());
        };
        for (sequence, batch) in due {
            let epoch = batch.header().producer_epoch;
            let waiter = Waiter::Producer {
                at,
                epoch,
                sequence,
            };
            let producer = &mut self.groups[group].producers[at];
            let mut all = producer.outstanding.iter_mut();
            if let Some(outstanding) = all.find(|o| o.sequence == sequence) {
                outstanding.sent = Some(now);
            }
            self.write(broker, node, batch, WriteOptions::default(), waiter)?;
            // A rejected batch is retried along with those after it.
            let producer = &self.groups[group].producers[at];
            let mut all = producer.outstanding.iter();
            if all.any(|o| o.sequence == sequence && o.sent.is_none()) {
                break;
            }
        }
        Ok(())
    }

    /// Submits a batch to a broker, which accepts or rejects it.
    pub(crate) fn write(
        &mut self,
        broker: usize,
        node: NodeId,
        batch: Batch,
        options: WriteOptions,
        waiter: Waiter,
    ) -> Check {
        let header = *batch.header();
        let waiting = Waiting {
            waiter,
            stamp: header.producer().map(|p| (p.id, p.epoch, p.base_sequence)),
            crc: Some(header.crc),
        };
        let now = self.now;
        self.trace.note(now, ("write", node), || {
            format!("  n{node} is sent {:?}", waiting.stamp)
        });
        self.stats.proposals += 1;
        self.drive(broker, node, |shard, outside| {
            let written = shard.write(ReplicaId(node), batch, options, waiting, outside);
            ensure!(written.is_ok(), "n{node} leads and is not there");
            Ok(())
        })?
        .unwrap_or(Ok(()))?;
        self.check_storage(broker)
    }

    /// Sends a batch without a producer ID. The batch is never retried.
    fn plain_batch(&mut self, group: usize) -> Check {
        let now_ms = self.clock(0);
        let batch = self.build(None, now_ms);
        match self.leader(group) {
            Some((broker, node)) => self.write(
                broker,
                node,
                batch,
                WriteOptions::default(),
                Waiter::NoClient,
            ),
            None => Ok(()),
        }
    }

    fn command(&mut self, group: usize) -> Check {
        let len = self.rng.below(200) as usize;
        let payload = self.rng.bytes(len).into();
        let Some((broker, node)) = self.leader(group) else {
            return Ok(());
        };
        let running = self.brokers[broker].running.as_ref();
        let leads = running.and_then(|running| running.group(node));
        let term = leads.map_or(0, |group| group.term());
        self.drive(broker, node, |shard, outside| {
            shard.command(ReplicaId(node), term, payload, NO_CLIENT, outside);
        })?;
        self.check_storage(broker)
    }

    /// Reads from a random replica. A follower serves up to its high watermark, and a poisoned
    /// broker still serves reads.
    fn read(&mut self, group: usize) -> Check {
        let candidates: Vec<(NodeId, usize)> = self
            .replicas
            .iter()
            .filter(|(_, p)| p.group == group)
            .map(|(&node, p)| (node, p.broker))
            .collect();
        let (node, broker) = self.rng.pick(&candidates);
        let at = &self.brokers[broker];
        let Some(running) = &at.running else {
            return Ok(());
        };
        let Some(part) = running.group(node) else {
            return Ok(());
        };
        if at.paused_until > self.now {
            return Ok(());
        }
        let log = part.log();
        if self.settings.compaction {
            return self.read_table(group, broker, &log.clone());
        }
        let (start, end) = (log.segments().log_start(), log.records().high_watermark());
        let back = self.rng.pick(&[3, 20, 10_000]);
        let from = start.max(end - self.rng.below(back) as i64);
        let max = self.rng.pick(&[1, 2_000, 40_000]);
        let mut cursor = log.records().cursor(from);
        self.stats.reads += 1;
        if self.settings.tiering {
            if let Some((batches, _)) = self.read_tiered(&log.clone(), from, max)? {
                self.checker.history(group).read(node, from, &batches)?;
            }
            return self.check_storage(broker);
        }
        let batches = loop {
            match log.records().read(&mut cursor, max) {
                Ok(ReadOutcome::Batches(batches)) => break Ok(batches),
                Ok(ReadOutcome::Cold(cold)) => {
                    self.stats.cold_reads += 1;
                    if let Err(error) = cold.run() {
                        break Err(error);
                    }
                }
                Err(error) => break Err(error),
            }
        };
        match batches {
            Ok(batches) => {
                self.stats.batches_read += batches.len() as u64;
                self.checker.history(group).read(node, from, &batches)?;
            }
            Err(error) => ensure!(at.may_fail(&error), "n{node}: reading at {from}: {error}"),
        }
        self.check_storage(broker)
    }

    fn trim(&mut self, group: usize) -> Check {
        if !self.profile.groups[group].trims {
            return Ok(());
        }
        let Some((broker, node)) = self.leader(group) else {
            return Ok(());
        };
        let running = self.brokers[broker].running.as_ref();
        let part = running.and_then(|r| r.group(node));
        let max = part.map_or(0, |part| part.log().records().high_watermark());
        let start = self.checker.history(group).log_start();
        if max <= start {
            return Ok(());
        }
        let to = self.rng.within(start as u64, max as u64) as i64;
        self.stats.trims += 1;
        self.drive(broker, node, |shard, outside| {
            shard.trim(ReplicaId(node), Some(to), NO_CLIENT, outside);
        })?;
        self.check_storage(broker)
    }

    /// Switches the topic between unlimited and short retention.
    fn reconfigure(&mut self, group: usize) -> Check {
        if self.profile.groups[group].trims {
            let now = self.now;
            let table = &mut self.groups[group];
            let retains = !table.retains_at(now);
            table.retentions.push((now, retains));
            self.stats.reconfigured += 1;
            self.trace.note(now, ("retains", group, retains), || {
                format!("g{group} keeps everything: {}", !retains)
            });
        }
        Ok(())
    }

    fn transfer(&mut self, group: usize) -> Check {
        let Some((broker, node)) = self.leader(group) else {
            return Ok(());
        };
        let members = self.groups[group].members.1.voters.clone();
        if members.is_empty() {
            return Ok(());
        }
        let to = self.rng.pick(&members).broker;
        let handed_over = self.drive(broker, node, |shard, outside| {
            shard.transfer(ReplicaId(node), Some(to), outside)
        })?;
        let begun = matches!(handed_over, Some(Some(Ok(()))));
        self.stats.transfers += u64::from(begun);
        Ok(())
    }

    /// Forces a replica to start an election.
    fn campaign(&mut self, group: usize) -> Check {
        let candidates: Vec<(NodeId, usize)> = self
            .replicas
            .iter()
            .filter(|(_, p)| p.group == group)
            .map(|(&node, p)| (node, p.broker))
            .collect();
        let (node, broker) = self.rng.pick(&candidates);
        self.drive(broker, node, |shard, _| {
            if let Some(replica) = shard.get_mut(ReplicaId(node))
                && replica.group().role() == Role::Follower
            {
                replica.group_mut().campaign();
                shard.touch(ReplicaId(node));
            }
        })?;
        Ok(())
    }
}
