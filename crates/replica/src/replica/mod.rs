//! One replica of one partition: sequences checked, entries proposed, answers given when they commit.
//!
//! An answer is given in the term in which its entry was proposed, or not at all: a deposed leader acknowledges nothing
//! (INV-7), and whoever waits is told where to go.
//!
//! - here: turns, ticks, messages, and housekeeping: rolling, retention, a group that had no space. `append`: what is
//!   proposed. `missing`: batches that come again. `answers`: what waits for a commit. `lead`: who leads. `members`: the other replicas. `snapshots`: what goes as
//!   sealed segments. `transactions`: which batches go with them, and how they end.

mod answers;
mod append;
mod lead;
mod members;
mod missing;
mod snapshots;
mod transactions;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use timberline_consensus::{
    Alive, Body, Envelope, Group, Member, NodeId, Output, Proposal, Pulse, Tick, View,
};
use timberline_storage::{Ages, Log, ReplicaId};

pub use self::append::WriteRules;

use self::answers::Pending;
use self::missing::Missing;
use crate::bugs::Bug;
use crate::heard::Heard;
use crate::lead::Lead;
use crate::outside::{Fault, Outside};
use crate::succession::Succession;
use crate::{LogGroup, METADATA_REPLICA, Now, Settings};

/// Space that a group which stopped for want of it must find.
const REVIVED_WITH_BYTES: u64 = 1 << 20;
/// Senders remembered beside the membership: leaders that a new replica does not know as members yet.
const SENDERS_MAX: usize = 16;

/// What a burst collects for its end.
#[derive(Default)]
pub(crate) struct Sends {
    pub(crate) output: Output,
    /// By broker.
    pub(crate) messages: BTreeMap<i32, Vec<Envelope>>,
}

/// What a replica is given while it works.
pub(crate) struct Around<'a, O> {
    pub(crate) settings: &'a Settings,
    pub(crate) now: Now,
    pub(crate) outside: &'a mut O,
    pub(crate) sends: &'a mut Sends,
}

/// One partition's replica. Small while nothing is under way: there may be ten thousand.
pub struct Replica<O: Outside> {
    group: LogGroup,
    /// It is among those that take their turn in this burst.
    pub(crate) touched: bool,
    /// It is among those that tick.
    pub(crate) ticking: bool,
    /// The tick at which it ticks again, if it is silent by then.
    pub(crate) quiet_until: u64,
    /// The leader as everybody was told.
    lead: Lead,
    succession: Succession,
    /// Replicas that wrote and the brokers they wrote from, the latest last.
    senders: Vec<(NodeId, i32)>,
    partition: O::Partition,
    /// Answers that wait for a commit, by index. Bounded by the bytes that whoever hands them in admits.
    pending: VecDeque<Pending<O::Waiter>>,
    /// Batches that were refused and come again.
    missing: Missing,
    /// A log-start entry is under way; another would only repeat it.
    trimming_to: Option<i64>,
    /// A snapshot is being pulled.
    pulling: bool,
    /// The log was told that its last entries are lost.
    end_is_lost: bool,
    /// Term and commit index at the last look at who is in sync.
    looked: (u64, u64),
    /// The last entry when this replica began to lead. What others had by then is not known before they answer.
    led_from: u64,
    /// Since when, and how often, the lead was left to another replica because the disk here took no entry.
    left_for_disk: Option<(Instant, u8)>,
    /// Followers that were offered a snapshot, and when: one that does not come for it is offered it again.
    offered: Vec<(NodeId, Instant)>,
}

impl<O: Outside> Replica<O> {
    pub(crate) fn new(group: LogGroup, partition: O::Partition) -> Replica<O> {
        Replica {
            group,
            touched: false,
            ticking: false,
            quiet_until: 0,
            lead: Lead::default(),
            succession: Succession::default(),
            senders: Vec::new(),
            partition,
            pending: VecDeque::new(),
            missing: Missing::default(),
            trimming_to: None,
            pulling: false,
            end_is_lost: false,
            looked: (0, 0),
            led_from: 0,
            left_for_disk: None,
            offered: Vec::new(),
        }
    }

    /// Its part in the group.
    pub fn group(&self) -> &LogGroup {
        &self.group
    }

    /// What it was adopted with.
    pub fn partition(&self) -> &O::Partition {
        &self.partition
    }

    /// Its part in the group, for mistakes that are made on purpose.
    #[cfg(feature = "planted-bugs")]
    pub fn group_mut(&mut self) -> &mut LogGroup {
        &mut self.group
    }

    /// Whether somebody waits for an answer.
    pub fn has_waiters(&self) -> bool {
        !self.pending.is_empty()
    }

    fn log(&self) -> &Arc<Log> {
        self.group.log()
    }

    fn id(&self) -> ReplicaId {
        self.log().spec().replica
    }

    fn failed(&self, fault: Fault, outside: &mut O) {
        outside.failed(&self.partition, self.id(), fault);
    }

    /// A replica that lost what it had acknowledged, because its directory is an older copy, has its end made good by the
    /// others. Then it takes part again.
    fn make_end_good(&mut self, outside: &mut O) {
        let Some(why) = self.group.lost_end() else {
            return;
        };
        if !self.end_is_lost {
            self.log().lose_end(why.to_owned());
            self.end_is_lost = true;
        } else if self.log().unproven().is_none() && self.is_durable() {
            self.end_is_lost = false;
            self.open_again(outside);
        }
    }

    /// Its log is an older copy.
    pub(crate) fn lose_end(&mut self, why: &str) {
        self.group.lose_end(why.to_owned());
    }

    /// Works off what came: tells who leads, answers what is committed, passes messages on.
    pub(crate) fn turn(&mut self, around: &mut Around<'_, O>) {
        self.make_end_good(around.outside);
        let is_read = around.outside.is_read_here(&self.partition);
        self.group.set_read(is_read);
        let rose = self.group.turn(around.now.ms, &mut around.sends.output);
        self.offer(around);
        self.post(around.sends);
        let lead = self.current_lead();
        if lead != self.lead {
            self.lead_changed(lead, around);
        }
        if rose {
            let started = self.log().log_start();
            if self.trimming_to.is_some_and(|to| to <= started) {
                self.trimming_to = None;
            }
            // What can be read: a no-op that is not written yet does not count.
            let readable = self.log().commit_index();
            around.outside.advanced(&self.partition, readable);
        }
        if !self.pending.is_empty() {
            self.answer_committed(self.group.commit_index(), around.outside);
        }
    }

    /// The leader says something, not before `at`.
    fn note_heard(&mut self, envelope: &Envelope, at: Instant) {
        if self.group.leader() != Some(envelope.from) || envelope.term != self.group.term() {
            return;
        }
        let log = self.group.log();
        let committed_in = || log.term_at(log.commit_index());
        self.succession.heard(envelope.term, at, committed_in);
        if matches!(envelope.body, Body::TimeoutNow) {
            self.succession.handed_over(envelope.term);
        }
    }

    /// While a group is silent its leader's shard speaks for the leader.
    pub(crate) fn note_heard_shard(&mut self, heard: &Heard) {
        if !self.group.is_quiet() || self.group.is_leader() {
            return;
        }
        if let Some(node) = self.group.leader()
            && let Some(broker) = self.group.membership().broker_of(node)
        {
            let replica = replica_of(node, self.is_metadata());
            self.succession.heard_shard(heard.at(broker, replica));
        }
    }

    /// Addresses the messages of a turn.
    fn post(&mut self, sends: &mut Sends) {
        for envelope in sends.output.messages.drain(..) {
            if let Some(broker) = self.broker_of(envelope.to) {
                sends.messages.entry(broker).or_default().push(envelope);
            }
        }
    }

    /// Takes a message of another broker in, if it may speak for the replica that it names. Returns whether a turn has something
    /// to do.
    pub(crate) fn step(
        &mut self,
        from: i32,
        envelope: Envelope,
        alive: &Alive,
        around: &mut Around<'_, O>,
    ) -> bool {
        let asks_for_vote = matches!(envelope.body, Body::PreVote(_) | Body::Vote(_));
        if asks_for_vote && !self.is_metadata() && !around.outside.may_vote() {
            return false;
        }
        let node = envelope.from;
        let silent_for = alive.silent_for(from, replica_of(node, self.is_metadata()));
        match self.group.membership().broker_of(node) {
            Some(broker) if broker != from => {
                self.failed(Fault::WrongBroker(node, broker, from), around.outside);
                return false;
            }
            Some(_) => {
                self.note_heard(&envelope, around.now.began);
                match self.group.pulse(&envelope, alive.now(), silent_for) {
                    Pulse::Beat(reply) => {
                        around.sends.messages.entry(from).or_default().push(reply);
                        return false;
                    }
                    Pulse::Reply => return false,
                    Pulse::Other => {}
                }
            }
            None => {
                self.senders.retain(|(other, _)| *other != node);
                if self.senders.len() == SENDERS_MAX {
                    self.senders.remove(0);
                }
                self.senders.push((node, from));
            }
        }
        let committed = self.group.commit_index();
        if let Body::Snapshot(mark) = &envelope.body
            && mark.index > committed
        {
            let mark = mark.clone();
            self.pull(from, node, envelope.term, mark, around.outside);
        } else if let Err(why) = self.group.step(envelope) {
            self.failed(Fault::Message(node, why), around.outside);
        }
        true
    }

    /// Whether it is to tick, or is silent and to tick later.
    pub(crate) fn needs_ticks(&self) -> bool {
        self.group.needs_ticks()
    }

    /// Whether it needs no tick for a while.
    pub(crate) fn is_quiet(&self) -> bool {
        self.group.is_quiet()
    }

    /// It may take a lead over only on current metadata; the metadata's own group makes them current.
    pub(crate) fn tick(
        &mut self,
        alive: &Alive,
        heard: &Heard,
        is_current: bool,
        sends: &mut Sends,
    ) -> Tick {
        self.note_heard_shard(heard);
        let of_metadata = self.is_metadata();
        self.group.withhold(!is_current && !of_metadata);
        let silent_for =
            |member: Member| alive.silent_for(member.broker, replica_of(member.node, of_metadata));
        let tick = self.group.tick(alive.now(), silent_for, &mut sends.output);
        self.post(sends);
        tick
    }

    fn is_metadata(&self) -> bool {
        self.id() == METADATA_REPLICA
    }

    /// Followers that it has entries for, and their brokers.
    pub(crate) fn lacking(&self) -> impl Iterator<Item = (i32, NodeId)> {
        let nodes = self.group.lacking();
        nodes.filter_map(|node| Some((self.broker_of(node)?, node)))
    }

    /// The next entries for one of them.
    pub(crate) fn next_entries(
        &mut self,
        node: NodeId,
        max_bytes: usize,
        output: &mut Output,
    ) -> Option<Envelope> {
        self.group.next_entries(node, max_bytes, output)
    }

    /// All that one of them lacks, if that is little.
    pub(crate) fn little_entries(&mut self, node: NodeId) -> Option<Envelope> {
        self.group.little_entries(node)
    }

    /// Whether one of them is to get them so, once it has accepted what is on its way.
    pub(crate) fn is_to_go_beside(&self, node: NodeId) -> bool {
        self.group.is_to_go_beside(node)
    }

    /// A message for one of them that only asks, if that is due.
    pub(crate) fn question(&mut self, node: NodeId) -> Option<Envelope> {
        self.group.question(node)
    }

    pub(crate) fn cold_done(&mut self, node: NodeId) {
        self.group.cold_done(node);
    }

    pub(crate) fn view(&self) -> View {
        self.group.view()
    }

    /// A group that stopped because nothing could be written goes on when something can.
    fn revive(&mut self, outside: &mut O) {
        if !self.group.stopped_for_now() {
            return;
        }
        if self.is_durable() && self.log().reserve(REVIVED_WITH_BYTES).is_ok() {
            self.open_again(outside);
        }
    }

    /// Whether all that the log has is on stable storage: a group takes what it is shown for synced.
    fn is_durable(&self) -> bool {
        let log = self.log();
        log.durability().index >= log.last_index() && log.is_hard_state_durable()
    }

    fn open_again(&mut self, outside: &mut O) {
        match Group::open(self.group.options(), Arc::clone(self.log())) {
            Ok(group) => {
                tracing::info!(replica = %self.id(), "the replica rejoined its Raft group");
                self.group = group;
            }
            Err(error) => self.failed(Fault::Reopen(error), outside),
        }
    }

    /// Rolls by age and, on a topic's configuration that was just confirmed, proposes retention.
    pub(crate) fn housekeep(&mut self, ages: &Ages, around: &mut Around<'_, O>) {
        self.revive(around.outside);
        let log = self.log();
        log.expire_producers(ages);
        if log.segments() == 0 {
            return;
        }
        if let Err(error) = log.maybe_roll(ages) {
            self.failed(Fault::Roll(error), around.outside);
        }
        let confirmed = match around.settings.has(Bug::RetainUnconfirmed) {
            true => Some(0),
            false => around.outside.confirmed(),
        };
        let Some(revision) = confirmed.filter(|_| self.group.is_leader()) else {
            return;
        };
        let log = self.log();
        let Some(target) = log.retention_target(ages) else {
            return;
        };
        if target <= log.log_start() || self.trimming_to.is_some_and(|to| to >= target) {
            return;
        }
        match self.propose(&Proposal::LogStart(target), around) {
            Ok(appended) => {
                around.outside.retains(&self.partition, target, revision);
                self.trimming_to = Some(target);
                self.answer_when_committed(self.acked_at(appended.index), None);
            }
            Err(refusal) => self.failed(Fault::Retain(refusal), around.outside),
        }
    }
}

/// The replica behind a member's number: all of the metadata group have the same.
fn replica_of(node: NodeId, of_metadata: bool) -> u64 {
    match of_metadata {
        true => METADATA_REPLICA.0,
        false => node,
    }
}
