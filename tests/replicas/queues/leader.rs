//! Drives the real delivery state machine as a partition's leader does.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_state::queues::delivery::{DeadLetterStep, Delivery, Found, Intervention, Log};

use super::checker::{Acknowledgement, Load};
use super::coordinator::command;
use super::{Caller, Message, Slot, World};
use crate::checker::{Check, ensure};

const TOPIC_ID: &[u8] = &[7; 16];
/// The number of offsets that are read at once.
const SPAN: i64 = 16;
const RETRY_MS: u64 = 40;

/// One load of the share partition.
pub(super) struct Leader {
    pub(super) load: Load,
    pub(super) delivery: Option<Delivery>,
    /// A deposed leader's log no longer changes.
    bounds: Range<i64>,
    pub(super) spans: BTreeSet<i64>,
    /// The request that is repeated until it has a response, with its number.
    request: Option<(u64, Kind)>,
    request_due_ms: u64,
    append_due_ms: u64,
    /// The producer ID and the next sequence number for dead letters.
    producer: Option<(i64, i32)>,
    /// The barrier after which the leadership moves as planned.
    handover: Option<u64>,
    /// Acknowledgements with the barriers that confirm them.
    pub(super) unconfirmed: Vec<(u64, Acknowledgement)>,
}

/// The spans of the log that a leader has read.
pub(super) struct Cache<'a>(pub(super) &'a [Slot], pub(super) &'a BTreeSet<i64>);

impl Log for Cache<'_> {
    fn find(&self, offset: i64) -> Found {
        if offset >= self.0.len() as i64 || !self.1.contains(&(offset / SPAN)) {
            return Found::NotLoaded;
        }
        let span_end = ((offset / SPAN + 1) * SPAN).min(self.0.len() as i64);
        let is_gap = |offset: i64| self.0[offset as usize] == Slot::Gap;
        let end = (offset..span_end).find(|next| is_gap(*next) != is_gap(offset));
        match is_gap(offset) {
            true => Found::Gap(end.unwrap_or(span_end)),
            false => Found::Records(end.unwrap_or(span_end)),
        }
    }

    fn key_hash(&self, offset: i64) -> Option<u64> {
        self.0[offset as usize].key()
    }
}

impl World {
    fn start_leader(&mut self, term: u64) {
        let load = pb::LoadDelivery {
            topic_id: TOPIC_ID.into(),
            term,
            initial: Some(pb::InitialOffset::default()),
            ..pb::LoadDelivery::default()
        };
        self.leaders.push(Some(Leader {
            load: Load { term, lease: 0 },
            delivery: None,
            bounds: self.log_start..self.log.len() as i64,
            spans: BTreeSet::new(),
            request: Some((0, Kind::Load(load))),
            request_due_ms: 0,
            append_due_ms: 0,
            producer: None,
            handover: None,
            unconfirmed: Vec::new(),
        }));
    }

    pub(super) fn running_leaders(&self) -> Vec<usize> {
        let all = 0..self.leaders.len();
        all.filter(|index| self.leaders[*index].is_some()).collect()
    }

    fn current_leader(&mut self) -> Option<&mut Leader> {
        let mut running = self.leaders.iter_mut().rev().flatten();
        running.find(|leader| leader.load.term == self.term)
    }

    pub(super) fn crash_leader(&mut self) {
        let running = self.running_leaders();
        if !running.is_empty() {
            self.leaders[self.rng.pick(&running)] = None;
        }
    }

    /// Whether the current leader has finished and committed every offset.
    pub(super) fn is_settled(&mut self) -> bool {
        let (end, is_quiet) = (self.log.len() as i64, self.network.is_empty());
        let leader = self.current_leader();
        let delivery = leader.and_then(|leader| leader.delivery.as_ref());
        let is_done = |at: &Delivery| at.start() == end && at.committed() == at.barrier();
        is_quiet && delivery.is_some_and(is_done)
    }

    /// Reopens a record whose dead letter is committed.
    pub(super) fn redrive(&mut self) {
        let Some(offset) = self.checker.take_redrivable() else {
            return;
        };
        let record = (offset, self.log[offset as usize].key());
        let leader = self.current_leader();
        let delivery = leader.and_then(|leader| leader.delivery.as_mut());
        if let Some(delivery) = delivery {
            let _ = delivery.reopen(&[record]);
        }
    }

    pub(super) fn plan_leader_change(&mut self) {
        let now = self.now();
        if let Some(leader) = self.current_leader()
            && let Some(delivery) = &mut leader.delivery
        {
            delivery.is_paused = true;
            delivery.store_locks(now, |_| true);
            leader.handover = Some(delivery.barrier());
            let load = leader.load;
            self.checker.begin_handover(load);
        }
    }

    /// Checks that every unfinished offset is in exactly one state, and changes one as an operator.
    pub(super) fn intervene(&mut self) -> Check {
        let all = [
            Intervention::Retry,
            Intervention::Discard,
            Intervention::DeadLetter,
        ];
        let intervention = self.rng.pick(&all);
        let (now, choice) = (self.now(), self.rng.below(20) as usize);
        let leader = self.current_leader();
        let Some(delivery) = leader.and_then(|leader| leader.delivery.as_mut()) else {
            return Ok(());
        };
        let listed = delivery.list(0, usize::MAX, None).into_iter();
        let listed = Vec::from_iter(listed.map(|at| at.offset).filter(|at| *at < delivery.end()));
        let unfinished = (0..delivery.end()).filter(|at| delivery.has_unfinished(*at..at + 1));
        let unfinished = Vec::from_iter(unfinished);
        ensure!(
            listed == unfinished,
            "{unfinished:?} are listed as {listed:?}"
        );
        if let Some(&offset) = listed.get(choice)
            && delivery.intervene(now, &[offset], intervention, false) == [Ok(())]
        {
            self.checker.intervened(offset, intervention);
        }
        Ok(())
    }

    pub(super) fn step_leaders(&mut self) -> Check {
        if self.current_leader().is_none() {
            self.start_leader(self.term);
        }
        for index in self.running_leaders() {
            let Some(mut leader) = self.leaders[index].take() else {
                continue;
            };
            if leader.load.term == self.term {
                leader.bounds = self.log_start..self.log.len() as i64;
            } else if self.rng.below(400) == 0 {
                continue;
            }
            self.advance(&mut leader);
            self.forward(index, &mut leader);
            self.write(index, &mut leader);
            self.leaders[index] = Some(leader);
        }
        Ok(())
    }

    fn advance(&mut self, leader: &mut Leader) {
        let Some(delivery) = &mut leader.delivery else {
            return;
        };
        if self.rng.chance(1) {
            leader.spans.clear();
        }
        let cache = Cache(&self.log[..leader.bounds.end as usize], &leader.spans);
        let needed = delivery.advance(self.now(), leader.bounds.clone(), &cache);
        if let Some(offset) = needed.filter(|_| self.rng.chance(50)) {
            leader.spans.insert(offset / SPAN);
        }
        let committed = delivery.committed();
        let confirmed = (leader.unconfirmed).extract_if(.., |(barrier, _)| *barrier <= committed);
        confirmed.for_each(|(_, acknowledgement)| self.checker.confirmed(&acknowledgement));
        if leader
            .handover
            .take_if(|barrier| *barrier <= committed)
            .is_some()
            && leader.load.term == self.term
        {
            self.checker.hand_over(leader.load);
            self.term += 1;
        }
    }

    fn forward(&mut self, index: usize, leader: &mut Leader) {
        let Some(delivery) = &mut leader.delivery else {
            return;
        };
        match delivery.dead_letter_step() {
            Some(DeadLetterStep::Plan(letters)) => {
                let count = (self.rng.within(1, 4) as usize).min(letters.len());
                let fresh = (self.fresh_id() as i64, 0);
                let (producer_id, sequence) = leader.producer.unwrap_or(fresh);
                leader.producer = Some((producer_id, sequence + count as i32));
                leader.append_due_ms = 0;
                delivery.begin_forwarding(pb::Forwarding {
                    producer_id,
                    sequence,
                    offsets: letters[..count].iter().map(|dead| dead.offset).collect(),
                    ..pb::Forwarding::default()
                });
            }
            Some(DeadLetterStep::Append(batch, _)) if self.mono_ms >= leader.append_due_ms => {
                leader.append_due_ms = self.mono_ms + RETRY_MS;
                self.send(Message::Append(index, batch));
            }
            _ => {}
        }
    }

    fn write(&mut self, index: usize, leader: &mut Leader) {
        let changes_max = self.rng.pick(&[1, 3, 4_096]);
        let delivery = leader.delivery.as_mut();
        if let Some(update) = delivery.and_then(|delivery| delivery.next_write(changes_max)) {
            let write = pb::WriteDelivery {
                topic_id: TOPIC_ID.into(),
                lease: leader.load.lease,
                update: Some(update),
                ..pb::WriteDelivery::default()
            };
            leader.request = Some((self.fresh_id(), Kind::Write(write)));
            leader.request_due_ms = 0;
        }
        if let Some((number, kind)) = &mut leader.request
            && self.mono_ms >= leader.request_due_ms
        {
            leader.request_due_ms = self.mono_ms + RETRY_MS;
            if let Kind::Load(load) = kind {
                *number = self.fresh_id();
                (load.lease, leader.load.lease) = (*number, *number);
            }
            self.send(Message::Command((index, *number), command(kind.clone())));
        }
    }

    pub(super) fn on_reply(&mut self, (index, number): Caller, reply: pb::QueueReply) -> Check {
        let now = self.now();
        let Some(leader) = &mut self.leaders[index] else {
            return Ok(());
        };
        if (leader.request.take_if(|(own, _)| *own == number)).is_none() {
            return Ok(());
        }
        match (&mut leader.delivery, reply.header) {
            _ if reply.is_fenced => {
                let term = leader.load.term;
                self.leaders[index] = None;
                self.checker.count("fenced leaders");
                // A leader that does not know of its successor tries again.
                if self.fault(50) {
                    self.start_leader(term);
                }
            }
            (Some(delivery), _) => delivery.write_committed(now),
            (None, header) => {
                let header = header.ok_or("a load returned no state")?;
                let settings = Arc::clone(&self.settings);
                let loaded = Delivery::load(settings, now, &header, reply.ranges, i64::MAX);
                leader.delivery = Some(loaded);
                self.checker.loaded(leader.load);
            }
        }
        Ok(())
    }

    pub(super) fn on_append(&mut self, index: usize, batch: &pb::Forwarding, is_stored: bool) {
        let Some(leader) = &mut self.leaders[index] else {
            return;
        };
        if let Some(delivery) = &mut leader.delivery
            && let Some(DeadLetterStep::Append(pending, _)) = delivery.dead_letter_step()
            && pending == *batch
        {
            leader.producer.take_if(|_| !is_stored);
            delivery.end_forwarding(is_stored);
        }
    }
}
