//! Producers that keep five batches in flight, like Kafka clients.
//!
//! Batches may follow a rejected one, and may reach a deposed or stalled broker after the client
//! has disconnected. After a rejection or lost response, the client waits for all in-flight batches
//! to finish or time out, then resends them in order to the current leader. Such a client must
//! never get an out-of-order error or a false duplicate.

use std::collections::{BTreeSet, VecDeque};

use timberline_consensus::NodeId;
use timberline_record::{Batch, ProducerStamp};
use timberline_replica::{Rejection, WriteOptions, WriteOrigin};
use timberline_storage::SequenceCheck;

use crate::checker::{Check, ensure};
use crate::host::Waiter;
use crate::world::{Event, World};

/// Maximum batches in flight.
const IN_FLIGHT_MAX: usize = 5;
/// Connection timeout in ms.
const TIMEOUT_MS: u64 = 500;
/// The first producer ID assigned to pipelining producers.
const FIRST_ID: i64 = 1_000;

/// An in-flight request's number and send time.
type Request = (u64, u64);

/// The destination of requests: a replica, its broker and the broker's incarnation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connection {
    broker: usize,
    incarnation: u64,
    node: NodeId,
}

/// Identifies a request by group, producer and number.
pub(crate) type RequestKey = (usize, usize, u64);

struct PendingBatch {
    batch: Batch,
    sequence: i32,
    request: Option<Request>,
}

/// A pipelining producer.
pub(crate) struct PipelinedProducer {
    id: i64,
    next: i32,
    batches: VecDeque<PendingBatch>,
    /// Sending is paused until all in-flight batches have a response.
    drains: bool,
    /// The presumed leader.
    leader: Option<Connection>,
    /// Arrival time of the last request, used to deliver a connection's requests in order.
    arrives: u64,
    /// Requests in transit, by broker, incarnation and request number.
    in_transit: BTreeSet<(usize, u64, u64)>,
}

impl PipelinedProducer {
    pub(crate) fn new(at: u64) -> PipelinedProducer {
        PipelinedProducer {
            id: FIRST_ID + at as i64,
            next: 0,
            batches: VecDeque::new(),
            drains: false,
            leader: None,
            arrives: 0,
            in_transit: BTreeSet::new(),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.batches.is_empty()
    }

    pub(crate) fn describe(&self) -> String {
        let waits = self
            .batches
            .iter()
            .map(|pending| (pending.sequence, pending.request));
        let waits: Vec<_> = waits.collect();
        format!(
            "id {} next {} drains {} to {:?}: {waits:?}",
            self.id, self.next, self.drains, self.leader
        )
    }

    fn at(&self, number: u64) -> Option<usize> {
        let matches_request = |pending: &PendingBatch| {
            pending
                .request
                .is_some_and(|(request, _)| request == number)
        };
        self.batches.iter().position(matches_request)
    }

    /// Marks a batch for retry after a rejection or disconnect.
    fn mark_for_retry(&mut self, number: u64) {
        if let Some(at) = self.at(number) {
            self.batches[at].request = None;
            self.drains = true;
        }
    }
}

impl World {
    /// Produces a new batch regardless of pending ones.
    pub(crate) fn produce_pipelined(&mut self, group: usize) -> Check {
        let at = self.rng.below(self.groups[group].pipelined.len() as u64) as usize;
        if self.groups[group].pipelined[at].is_done() && self.rng.chance(20) {
            // Simulate a new process, whose first batches are unknown to every broker.
            let others = self.groups[group].pipelined.len() as i64;
            let producer = &mut self.groups[group].pipelined[at];
            producer.id += others;
            producer.next = 0;
            producer.leader = None;
        }
        for _ in 0..self.rng.within(1, 3) {
            let producer = &self.groups[group].pipelined[at];
            if producer.batches.len() == IN_FLIGHT_MAX {
                break;
            }
            let stamp = ProducerStamp {
                id: producer.id,
                epoch: 0,
                base_sequence: producer.next,
            };
            let now_ms = self.clock(0);
            let batch = self.build(Some(stamp), now_ms);
            let producer = &mut self.groups[group].pipelined[at];
            producer.batches.push_back(PendingBatch {
                batch,
                sequence: stamp.base_sequence,
                request: None,
            });
            producer.next += 1;
        }
        self.send_pipelined(group, at);
        Ok(())
    }

    /// Sends the batches that are not in flight, if allowed.
    pub(crate) fn send_pipelined(&mut self, group: usize, at: usize) {
        let now = self.now;
        let producer = &mut self.groups[group].pipelined[at];
        let timed_out = |pending: &PendingBatch| {
            let since = pending.request.map(|(_, since)| since);
            since.is_some_and(|since| since + TIMEOUT_MS < now)
        };
        if producer.batches.iter().any(timed_out) {
            // Losing the connection loses all of its pending responses.
            for pending in &mut producer.batches {
                pending.request = None;
            }
            producer.drains = true;
        }
        if producer.drains {
            if producer
                .batches
                .iter()
                .any(|pending| pending.request.is_some())
            {
                return;
            }
            producer.drains = false;
            producer.leader = None;
        }
        if producer
            .batches
            .iter()
            .all(|pending| pending.request.is_some())
        {
            return;
        }
        let known = producer.leader;
        let found = known.or_else(|| {
            let (broker, node) = self.leader(group)?;
            let life = self.brokers[broker].incarnation;
            Some(Connection {
                broker,
                incarnation: life,
                node,
            })
        });
        let Some(leader) = found else {
            return;
        };
        let travels = match known {
            Some(_) => 0,
            None => self.rng.within(0, self.profile.latency_ms),
        };
        let producer = &mut self.groups[group].pipelined[at];
        producer.leader = Some(leader);
        producer.arrives = producer.arrives.max(now + travels);
        let arrives = producer.arrives;
        let mut requests = Vec::new();
        for pending in &mut producer.batches {
            if pending.request.is_none() {
                self.requests += 1;
                pending.request = Some((self.requests, now));
                let key = (leader.broker, leader.incarnation, self.requests);
                producer.in_transit.insert(key);
                requests.push((self.requests, pending.batch.clone()));
            }
        }
        for (number, batch) in requests {
            self.at(arrives, Event::Request(leader, (group, at, number), batch));
        }
    }

    /// Delivers a request to the broker that was the leader when it was sent.
    pub(crate) fn arrive(
        &mut self,
        to: Connection,
        (group, at, number): RequestKey,
        batch: Batch,
    ) -> Check {
        let Connection {
            broker,
            incarnation: life,
            node,
        } = to;
        let travelling = &mut self.groups[group].pipelined[at].in_transit;
        let first = travelling.range((broker, life, 0)..).next();
        if first.is_some_and(|first| *first < (broker, life, number)) {
            // A request that waits for a paused broker blocks later requests.
            self.after(1, Event::Request(to, (group, at, number), batch));
            return Ok(());
        }
        travelling.remove(&(broker, life, number));
        let target = &self.brokers[broker];
        let hosts = |node| {
            target
                .running
                .as_ref()
                .is_some_and(|r| r.group(node).is_some())
        };
        if target.incarnation != life || !target.works() || !hosts(node) {
            self.groups[group].pipelined[at].mark_for_retry(number);
            return Ok(());
        }
        if target.paused_until > self.now {
            let until = target.paused_until;
            let travelling = &mut self.groups[group].pipelined[at].in_transit;
            travelling.insert((broker, life, number));
            self.at(until, Event::Request(to, (group, at, number), batch));
            return Ok(());
        }
        let options = WriteOptions {
            origin: WriteOrigin::Pipelined,
            ..WriteOptions::default()
        };
        let waiter = Waiter::Pipelined { at, number };
        self.write(broker, node, batch, options, waiter)
    }

    /// Delivers a batch's acknowledgement to the client.
    pub(crate) fn ack_pipelined(&mut self, group: usize, at: usize, number: u64) {
        let producer = &mut self.groups[group].pipelined[at];
        if let Some(done) = producer.at(number) {
            producer.batches.remove(done);
        }
    }

    /// Schedules a rejection or connection loss for delivery to the client.
    pub(crate) fn reject_pipelined(&mut self, group: usize, at: usize, number: u64) {
        let travels = self.rng.within(0, 2 * self.profile.latency_ms);
        self.after(travels, Event::Rejected((group, at, number)));
    }

    /// Delivers a rejection to the client.
    pub(crate) fn receive_rejection(&mut self, (group, at, number): RequestKey) {
        self.groups[group].pipelined[at].mark_for_retry(number);
    }

    /// Checks a producer sequence error, which must be correct if a majority still follows the
    /// leader.
    pub(crate) fn check_sequence_error(
        &mut self,
        (broker, node): (usize, NodeId),
        (group, at, number): RequestKey,
        rejection: &Rejection,
    ) -> Check {
        self.stats.early += u64::from(matches!(rejection, Rejection::Early { .. }));
        let Rejection::Sequence(header, check) = rejection else {
            return Ok(());
        };
        if !self.is_still_led(broker, node) {
            self.stats.deposed_judges += 1;
            return Ok(());
        }
        let stamp = header.producer();
        let stamp = stamp.map(|p| (p.id, p.epoch, p.base_sequence));
        if self.groups[group].pipelined[at].at(number).is_none() {
            // The request is stale, so no client receives the response.
            return Ok(());
        }
        ensure!(
            *check == SequenceCheck::TooOld
                && stamp.is_some_and(|stamp| self.checker.history(group).has(stamp)),
            "n{node}: a client that sent everything in order is told {check:?} of {stamp:?}"
        );
        // The client treats a duplicate sequence error as an acknowledgement.
        self.ack_pipelined(group, at, number);
        Ok(())
    }

    /// Whether a majority of the voters has not advanced beyond this leader's term.
    fn is_still_led(&self, broker: usize, node: NodeId) -> bool {
        let running = |broker: usize| {
            let target = &self.brokers[broker];
            let running = target.running.as_ref();
            running.filter(|_| target.works() && target.paused_until <= self.now)
        };
        let Some(group) = running(broker).and_then(|running| running.group(node)) else {
            return false;
        };
        let (term, members) = (group.term(), group.membership());
        let agrees = |member: &&timberline_consensus::Member| {
            let other = running(member.broker as usize);
            let other = other.and_then(|running| running.group(member.node));
            other.is_some_and(|other| other.term() <= term)
        };
        group.is_caught_up()
            && [&members.voters, &members.outgoing]
                .into_iter()
                .all(|side| side.is_empty() || side.iter().filter(agrees).count() > side.len() / 2)
    }
}
