//! Drives a broker's real replicas with messages and time, and passes their output to the checkers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use timberline_consensus::{
    ConfigEntry, Dropped, Envelope, Membership, NodeId, NotInstalled, ProposalRejection, Role,
    shard_for_replica,
};
use timberline_replica::{Acked, Fault, Now, Permit, Rejection, TICK};
use timberline_storage::{EntryKind, Error, FrameHeader, FramesOutcome, RaftLog, ReplicaId};

use crate::broker::{SHARDS, Shard};
use crate::checker::{Acknowledgment, Check, Observation, Terms, ensure};
use crate::host::{FRESH_MS, SimHost, Waiter, Waiting};
use crate::network::line;
use crate::stats::Stats;
use crate::world::{Event, World};

/// The size of one log read, in bytes.
const READ_BYTES: usize = 64 << 10;

/// Reads the entries `from..=to`, verifying them where necessary.
pub(crate) fn read_frames(
    log: &Arc<RaftLog>,
    from: u64,
    to: u64,
    stats: &mut Stats,
) -> Result<Vec<(FrameHeader, Bytes)>, Error> {
    let (mut next, mut all) = (from, Vec::new());
    while next <= to {
        match log.frames(next, to, READ_BYTES)? {
            FramesOutcome::Cold(cold) => {
                stats.cold_reads += 1;
                cold.run()?;
            }
            FramesOutcome::Frames(frames) => {
                next = frames.last().map_or(u64::MAX, |f| f.0.index + 1);
                all.extend(frames);
            }
        }
    }
    Ok(all)
}

/// A replica's state before an iteration of the shard loop.
struct Before {
    log: Arc<RaftLog>,
    members: Membership,
    last: u64,
    last_term: Option<u64>,
}

impl World {
    /// A broker's local time. Its clock drifts at the same rate as its ticks.
    pub(crate) fn time(&self, broker: usize) -> Now {
        let tick = TICK.as_micros() as u64;
        let micros = self.now * tick / self.profile.tick_ms[broker];
        let at = self.epoch + Duration::from_micros(micros);
        Now {
            began: at,
            at,
            ms: self.clock(broker),
        }
    }

    /// Runs `work` on a replica's shard, unless its broker is down or poisoned.
    pub(crate) fn drive<T>(
        &mut self,
        broker: usize,
        node: NodeId,
        work: impl FnOnce(&mut Shard, &mut SimHost) -> T,
    ) -> Check<Option<T>> {
        let now = self.time(broker);
        let running = self.brokers[broker].running.as_mut();
        let Some(running) = running.filter(|running| !running.poisoned) else {
            return Ok(None);
        };
        let shard = shard_for_replica(node, SHARDS);
        running.host.now = self.now;
        running.shards[shard].begin(now);
        let done = work(&mut running.shards[shard], &mut running.host);
        self.post(broker, shard)?;
        self.handle_shard_output(broker)?;
        self.schedule_iteration(broker);
        Ok(Some(done))
    }

    pub(crate) fn schedule_iteration(&mut self, broker: usize) {
        let delay = self.rng.below(3);
        let at = &mut self.brokers[broker];
        let Some(running) = &mut at.running else {
            return;
        };
        if !running.iteration_due {
            running.iteration_due = true;
            let life = at.incarnation;
            self.after(delay, Event::Iteration(broker, life));
        }
    }

    /// Sends a shard's output: messages immediately, and entries as capacity allows.
    fn post(&mut self, broker: usize, shard: usize) -> Check {
        let at = &mut self.brokers[broker];
        let Some(running) = at.running.as_mut().filter(|_| !at.disk.crashed()) else {
            return Ok(());
        };
        for to in running.shards[shard].brokers_with_backlog() {
            self.post_entries(broker, shard, to as usize)?;
        }
        let messages = match &mut self.brokers[broker].running {
            Some(running) => running.shards[shard].take_messages(),
            None => return Ok(()),
        };
        for (to, envelopes) in messages {
            for envelope in envelopes {
                self.send(broker, to as usize, envelope);
            }
        }
        Ok(())
    }

    fn post_entries(&mut self, broker: usize, shard: usize, to: usize) -> Check {
        let (now, rate) = (self.now, self.profile.bytes_per_ms);
        let capacity = self.network.bulk_link(broker, to).capacity(now, rate);
        let at = &mut self.brokers[broker];
        let life = at.incarnation;
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        let replicas = &mut running.shards[shard];
        let entries = replicas.take_entries(to as i32, capacity, &mut running.host);
        let needs_check = replicas.has_backlog(to as i32) && !running.capacity_check_due[shard];
        running.capacity_check_due[shard] |= needs_check;
        for envelope in entries {
            self.report_sent(broker, &envelope)?;
            let bytes = envelope.payload_bytes();
            let waits = self.network.bulk_link(broker, to).take(now, bytes, rate);
            for delay in self.delays(broker, to) {
                self.after(waits + delay, Event::Deliver(broker, to, envelope.clone()));
            }
        }
        if needs_check {
            self.after(1, Event::SendCapacity(broker, life, shard));
        }
        Ok(())
    }

    pub(crate) fn on_send_capacity(&mut self, broker: usize, shard: usize) -> Check {
        if let Some(running) = &mut self.brokers[broker].running {
            running.capacity_check_due[shard] = false;
        }
        self.post(broker, shard)?;
        self.handle_shard_output(broker)?;
        self.schedule_iteration(broker);
        Ok(())
    }

    /// Reports an append message to the checkers.
    fn report_sent(&mut self, broker: usize, envelope: &Envelope) -> Check {
        let Some(running) = &self.brokers[broker].running else {
            return Ok(());
        };
        let watched = running.watched.get(&envelope.from);
        let group = running.group(envelope.from);
        if let (Some(watched), Some(group)) = (watched, group) {
            let log = group.log();
            let terms = Terms {
                first: log.first_index(),
                last: log.last_index(),
                at: &|index| log.term_at(index),
            };
            self.checker
                .sent(watched.of, watched.opening, envelope, &terms)?;
        }
        Ok(())
    }

    pub(crate) fn deliver(&mut self, from: usize, broker: usize, envelope: Envelope) -> Check {
        let at = &self.brokers[broker];
        if !at.works() {
            return Ok(());
        }
        if at.paused_until > self.now {
            let until = at.paused_until;
            self.at(until, Event::Deliver(from, broker, envelope));
            return Ok(());
        }
        let now = self.now;
        let key = (envelope.from, envelope.to, envelope.term);
        self.trace.note(now, key, || line(&envelope));
        let node = envelope.to;
        let sent = self.stats.messages;
        self.drive(broker, node, |shard, host| {
            shard.step(ReplicaId(node), from as i32, [envelope], host);
        })?;
        // These messages are heartbeat responses: only those are sent before the next iteration of
        // the shard loop.
        self.stats.pulses += self.stats.messages - sent;
        self.check_storage(broker)
    }

    pub(crate) fn tick(&mut self, broker: usize, shard: usize) -> Check {
        // Process the inbox before ticking.
        self.run_scheduled(broker)?;
        let (now, life) = (self.time(broker), self.brokers[broker].incarnation);
        let Some(running) = &mut self.brokers[broker].running else {
            return Ok(());
        };
        if running.poisoned {
            return Ok(());
        }
        running.host.now = self.now;
        let replicas = &mut running.shards[shard];
        replicas.begin(now);
        // The broker's clock is rounded: a tick may seem to come a little early.
        let due = replicas.next_tick().unwrap_or(now.at);
        if due < now.at + TICK / 2 {
            replicas.tick(due.max(now.at), &mut running.host);
        }
        let heartbeat_due = replicas.take_heartbeat();
        for (&node, watched) in &mut running.watched {
            let replica = running.shards[shard].get(ReplicaId(node));
            let Some(replica) = replica else { continue };
            let is_quiet = replica.group().is_quiescent();
            self.stats.quiesced += u64::from(is_quiet && !watched.is_quiescent);
            watched.is_quiescent = is_quiet;
        }
        self.post(broker, shard)?;
        if heartbeat_due {
            self.send_shard_heartbeat(broker, shard);
        }
        self.handle_shard_output(broker)?;
        self.run_scheduled(broker)?;
        let period = self.profile.tick_ms[broker];
        self.after(period, Event::Tick(broker, life, shard));
        Ok(())
    }

    /// Sends a shard heartbeat.
    fn send_shard_heartbeat(&mut self, broker: usize, shard: usize) {
        for to in (0..self.brokers.len()).filter(|to| *to != broker) {
            for delay in self.delays(broker, to) {
                self.after(delay, Event::ShardHeartbeat(broker, shard, to));
            }
        }
    }

    pub(crate) fn receive_shard_heartbeat(&mut self, from: usize, shard: usize, to: usize) {
        let until = self.brokers[to].paused_until;
        let now = self.time(to);
        if until > self.now {
            self.at(until, Event::ShardHeartbeat(from, shard, to));
        } else if let Some(running) = &mut self.brokers[to].running {
            for replicas in &mut running.shards {
                replicas.begin(now);
                replicas.receive_shard_heartbeats(from as i32, SHARDS, [shard], now.at);
            }
        }
    }

    /// Runs all scheduled replicas.
    pub(crate) fn run_scheduled(&mut self, broker: usize) -> Check {
        let Some(running) = &mut self.brokers[broker].running else {
            return Ok(());
        };
        running.iteration_due = false;
        let life = self.brokers[broker].incarnation;
        while let Some((shard, node)) = self.next_scheduled(broker) {
            self.run_iteration(broker, shard, node)?;
            self.check_storage(broker)?;
            if self.brokers[broker].incarnation != life || !self.brokers[broker].works() {
                return Ok(());
            }
        }
        self.flush_soon(broker);
        Ok(())
    }

    fn next_scheduled(&mut self, broker: usize) -> Option<(usize, NodeId)> {
        let running = self.brokers[broker].running.as_mut();
        let running = running.filter(|running| !running.poisoned)?;
        let mut shards = running.shards.iter_mut().enumerate();
        shards.find_map(|(at, shard)| Some((at, shard.next_scheduled()?.0)))
    }

    /// Processes one replica in an iteration of the shard loop.
    fn run_iteration(&mut self, broker: usize, shard: usize, node: NodeId) -> Check {
        let now = self.time(broker);
        let at = &mut self.brokers[broker];
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        let Some(group) = running.group(node) else {
            return Ok(());
        };
        let log = Arc::clone(group.log());
        let last = log.last_index();
        let before = Before {
            members: group.membership().clone(),
            last,
            last_term: log.term_at(last),
            log,
        };
        running.host.now = self.now;
        running.shards[shard].begin(now);
        running.shards[shard].run_iteration(ReplicaId(node), &mut running.host);
        if at.disk.crashed() {
            return Ok(());
        }
        self.report_iteration(broker, shard, node, &before)?;
        self.post(broker, shard)?;
        self.handle_shard_output(broker)
    }

    /// Reports a replica's changes during one iteration of the shard loop to the invariant
    /// checkers.
    fn report_iteration(
        &mut self,
        broker: usize,
        shard: usize,
        node: NodeId,
        before: &Before,
    ) -> Check {
        let at = &mut self.brokers[broker];
        let write_failed = at.write_failed();
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        let Some(watched) = running.watched.get_mut(&node) else {
            return Ok(());
        };
        let Some(replica) = running.shards[shard].get(ReplicaId(node)) else {
            return Ok(());
        };
        let (group, log) = (replica.group(), &before.log);
        let of = watched.of;
        let terms = Terms {
            first: log.first_index(),
            last: log.last_index(),
            at: &|index| log.term_at(index),
        };
        if let Some(reason) = group.stopped() {
            if std::mem::replace(&mut watched.is_stopped, true) {
                return Ok(());
            }
            let full = at.full && reason.contains("no space left");
            ensure!(
                full || write_failed,
                "b{broker} n{node}: the group stops: {reason}"
            );
            self.stats.stopped_for_space += u64::from(full);
            // The replica may have truncated its log and then run out of space for the following
            // entries.
            self.checker.cut(node, &terms);
            return Ok(());
        }
        if std::mem::take(&mut watched.is_stopped) {
            // The replica was reopened.
            self.openings += 1;
            (watched.opening, watched.reported_commit) = (self.openings, 0);
            self.stats.reopened += 1;
        }
        let was_cut = terms.first <= before.last && log.term_at(before.last) != before.last_term;
        self.stats.truncations += u64::from(terms.last < before.last || was_cut);
        let committed = log.commit_index();
        let from = (watched.reported_commit + 1).max(terms.first);
        let newly_committed = match from <= committed {
            true => read_frames(log, from, committed, &mut self.stats),
            false => Ok(Vec::new()),
        };
        let newly_committed = match newly_committed {
            Ok(newly_committed) => newly_committed,
            Err(_) if at.disk.crashed() || write_failed => return Ok(()),
            Err(error) => return Err(format!("b{broker} n{node}: committed entries: {error}")),
        };
        let fresh = watched.reported_commit == 0;
        watched.reported_commit = watched.reported_commit.max(committed);
        self.stats.commits += newly_committed.len() as u64;
        let (leads, term) = (group.role() == Role::Leader, group.term());
        self.stats.elections += u64::from(leads && !watched.led);
        watched.led = leads;
        let now = self.now;
        self.trace.note(now, (node, term, committed, terms.last, leads), || {
            format!(
                "  n{node} term {term} leads {leads} commit {committed} last {} {:?} durable {:?}",
                terms.last,
                log.term_at(terms.last),
                log.durability()
            )
        });
        self.checker.observe(&Observation {
            group: of,
            node,
            incarnation: watched.opening,
            fresh,
            leads,
            caught_up: group.is_caught_up(),
            term,
            committed,
            high_watermark: log.records().high_watermark(),
            log_start: log.segments().log_start(),
            members: [&before.members, group.membership()],
            newly_committed: &newly_committed,
            terms: Terms { ..terms },
        })?;
        let opening = watched.opening;
        for envelope in running.shards[shard].messages().filter(|e| e.from == node) {
            let offers = matches!(envelope.body, timberline_consensus::Body::Snapshot(_));
            self.stats.snapshots_offered += u64::from(offers);
            self.checker.sent(of, opening, envelope, &terms)?;
        }
        self.note_members(of, &newly_committed)
    }

    /// Records the newest committed membership in the simulated cluster metadata.
    fn note_members(&mut self, of: usize, newly_committed: &[(FrameHeader, Bytes)]) -> Check {
        for (header, payload) in newly_committed {
            if header.kind != EntryKind::Config {
                continue;
            }
            let entry = ConfigEntry::decode(payload).map_err(|e| e.to_string())?;
            let table = &mut self.groups[of];
            if header.index > table.members.0 {
                self.stats.membership_changes += u64::from(header.index > 1);
                self.stats.joint_changes += u64::from(entry.result.is_joint());
                for member in entry.result.members() {
                    if let Some(location) = self.replicas.get_mut(&member.node) {
                        location.joined = true;
                    }
                }
                table.members = (header.index, entry.result);
            }
        }
        Ok(())
    }

    /// Processes the output of a broker's replicas.
    pub(crate) fn handle_shard_output(&mut self, broker: usize) -> Check {
        loop {
            let at = &mut self.brokers[broker];
            let Some(running) = &mut at.running else {
                return Ok(());
            };
            let output = running.host.take();
            if at.disk.crashed() || output.is_empty() {
                // A crashed process sends no responses.
                for (node, waiting, _) in output.responses {
                    self.handle_lost_response(node, waiting.waiter);
                }
                return Ok(());
            }
            for (node, fault) in output.faults {
                self.check_fault(broker, node, fault)?;
            }
            for (node, from) in output.retained {
                self.check_retention(node, from)?;
            }
            for (node, waiting, outcome) in output.responses {
                match outcome {
                    Ok(acked) => self.handle_response(node, waiting, &acked)?,
                    Err(reason) => {
                        let now = self.now;
                        self.trace.note(now, ("refused", node), || {
                            format!("  n{node} refuses {:?}: {reason:?}", waiting.waiter)
                        });
                        self.check_pipelined(broker, node, &waiting, &reason)?;
                        self.handle_lost_response(node, waiting.waiter);
                        let is_judged = match reason {
                            Rejection::Sequence(..) => matches!(
                                waiting.waiter,
                                Waiter::Pipelined { .. } | Waiter::Transactional { .. }
                            ),
                            Rejection::Transaction(..) => {
                                matches!(waiting.waiter, Waiter::Transactional { .. })
                            }
                            _ => false,
                        };
                        if !is_judged {
                            self.check_rejection(broker, node, reason)?;
                        }
                    }
                }
            }
            for request in output.permits {
                if let Some(running) = &mut self.brokers[broker].running {
                    let shard = &mut running.shards[shard_for_replica(request.replica.0, SHARDS)];
                    shard.grant(
                        request.replica,
                        request.node,
                        Permit::new(16 << 10, ()),
                        &mut running.host,
                    );
                }
            }
            for (node, follower, cold) in output.cold {
                self.stats.cold_reads += 1;
                let at = &mut self.brokers[broker];
                if let Err(error) = cold.run() {
                    ensure!(at.may_fail(&error), "n{node}: a cold read: {error}");
                }
                if let Some(running) = &mut at.running {
                    let shard = &mut running.shards[shard_for_replica(node, SHARDS)];
                    shard.cold_done(ReplicaId(node), follower, &mut running.host);
                }
            }
            for offered in output.offered {
                self.offered(broker, offered)?;
            }
        }
    }

    /// Handles an acknowledgment.
    fn handle_response(&mut self, node: NodeId, waiting: Waiting, acked: &Acked) -> Check {
        let Some(of) = self.replicas.get(&node).map(|location| location.group) else {
            return Ok(());
        };
        if acked.index == 0 {
            // The request was a no-op and appended no entry.
            return Ok(());
        }
        self.stats.acks += 1;
        self.stats.duplicates += u64::from(acked.duplicate);
        let is_marker = matches!(waiting.waiter, Waiter::Marker(_));
        // A duplicate batch may have been first written in any term.
        let is_new = !acked.duplicate && !is_marker;
        let term = is_new.then_some(acked.leader_epoch as u64);
        let output = Acknowledgment {
            stamp: waiting.stamp,
            crc: waiting.crc,
            offset: waiting.crc.map(|_| acked.base_offset),
        };
        let now = self.now;
        self.trace.note(now, ("ack", of, acked.index), || {
            format!("  g{of} acknowledges {} {output:?}", acked.index)
        });
        let lost = self.rng.chance(self.profile.responses_lost) && !self.calm;
        if lost {
            // The acknowledgment is lost, but the entry must still be durable.
            self.handle_lost_response(node, waiting.waiter);
        } else if let Waiter::Pipelined { at, number } = waiting.waiter {
            self.ack_pipelined(of, at, number);
        } else if let Waiter::Transactional { client, value } = waiting.waiter {
            self.handle_transactional_batch_response(client, value, true);
        } else if let Waiter::Marker(key) = waiting.waiter {
            self.handle_marker_response(key, true);
        } else if let Waiter::Producer {
            at,
            epoch,
            sequence,
        } = waiting.waiter
        {
            self.groups[of].producers[at].acked(epoch, sequence);
        }
        self.checker.acked(of, acked.index, term, &output)
    }

    fn check_pipelined(
        &mut self,
        broker: usize,
        node: NodeId,
        waiting: &Waiting,
        reason: &Rejection,
    ) -> Check {
        let location = self.replicas.get(&node).copied();
        match (waiting.waiter, location) {
            (Waiter::Pipelined { at, number }, Some(location)) => {
                self.check_sequence_error((broker, node), (location.group, at, number), reason)
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn check_rejection(
        &mut self,
        broker: usize,
        node: NodeId,
        reason: Rejection,
    ) -> Check {
        match reason {
            Rejection::NotLeader(_)
            | Rejection::Early { .. }
            | Rejection::Released
            | Rejection::Stopping
            | Rejection::Poisoned(_)
            | Rejection::NoSuccessor => Ok(()),
            Rejection::DiskFull(_) => {
                ensure!(self.brokers[broker].full, "n{node} claims a full disk");
                Ok(())
            }
            Rejection::Loading => Err(format!("n{node} claims to be restored")),
            Rejection::ReadOnly => Err(format!("n{node} claims to be read-only")),
            Rejection::TimeUnknown | Rejection::RoomUnknown => {
                Err(format!("n{node} claims to have a delay"))
            }
            Rejection::Group(reason) => self.rejected(broker, node, reason),
            Rejection::Sequence(header, check) => {
                let now = self.now;
                self.trace.note(now, ("refuse", node), || {
                    format!("  n{node} answers {:?} with {check:?}", header.producer())
                });
                let running = self.brokers[broker].running.as_ref();
                let group = running.and_then(|running| running.group(node));
                // A deposed leader may have stale state, but a caught-up leader in a fault-free
                // cluster must not.
                let knows = self.calm && group.is_some_and(|group| group.is_caught_up());
                ensure!(
                    !knows || matches!(check, timberline_storage::SequenceCheck::OutOfOrder { .. }),
                    "n{node}: batch {:?} is answered {check:?}",
                    header.producer()
                );
                Ok(())
            }
            reason @ (Rejection::Record(_)
            | Rejection::OutOfRange { .. }
            | Rejection::OffsetMismatch { .. }
            | Rejection::TooManyProducers
            | Rejection::Transaction(..)) => Err(format!("n{node}: refuses: {reason:?}")),
        }
    }

    pub(crate) fn rejected(
        &mut self,
        broker: usize,
        node: NodeId,
        reason: ProposalRejection,
    ) -> Check {
        let at = &self.brokers[broker];
        match reason {
            ProposalRejection::Storage(error) => {
                ensure!(
                    at.may_fail(&error) || matches!(error, Error::Refused(_)),
                    "n{node}: proposing: {error}"
                );
                self.stats.refused_for_space +=
                    u64::from(matches!(error, Error::StorageFull { .. }));
            }
            ProposalRejection::Stopped(reason) => {
                // A replica that stopped on a full disk resumes some time after space becomes
                // available.
                let running = at.running.as_ref();
                let watched = running.and_then(|running| running.watched.get(&node));
                let was_judged = watched.is_some_and(|watched| watched.is_stopped);
                let excused = at.disk.crashed() || at.write_failed() || at.full || was_judged;
                ensure!(excused, "n{node} stops: {reason}");
            }
            _ => {}
        }
        Ok(())
    }

    fn check_fault(&mut self, broker: usize, node: NodeId, fault: Fault) -> Check {
        let at = &self.brokers[broker];
        let excused = at.full || at.disk.crashed() || at.write_failed();
        match fault {
            Fault::Message(_, Dropped::Stopped) => {}
            Fault::Message(_, Dropped::NoSpace) => {
                ensure!(excused, "n{node}: a message is dropped for want of space");
                self.stats.refused_for_space += 1;
            }
            Fault::Message(from, reason) => {
                return Err(format!(
                    "n{node}: a message of n{from} is dropped: {reason}"
                ));
            }
            Fault::WrongBroker(from, broker, other) => {
                return Err(format!(
                    "n{node}: n{from} of b{broker} writes from b{other}"
                ));
            }
            Fault::Close(error) => ensure!(
                excused || matches!(error, Error::Refused(_)),
                "n{node}: closing a file for a snapshot: {error}"
            ),
            Fault::Install(reason) => {
                ensure!(
                    !matches!(*reason, NotInstalled::Foreign) || self.went_further(broker, node),
                    "n{node}: is offered a snapshot that does not name it"
                );
                self.stats.snapshots_in_vain += 1;
            }
            Fault::Roll(error) => ensure!(at.may_fail(&error), "n{node}: rolling: {error}"),
            Fault::Reopen(error) => ensure!(excused, "n{node}: opening again: {error}"),
            Fault::Retain(reason) | Fault::Compact(reason) => {
                return self.check_rejection(broker, node, reason);
            }
        }
        Ok(())
    }

    /// Checks that retention uses only a configuration that was recently in effect.
    fn check_retention(&mut self, node: NodeId, from: i64) -> Check {
        self.stats.retentions += 1;
        let Some(location) = self.replicas.get(&node) else {
            return Ok(());
        };
        let table = &self.groups[location.group];
        let since = self.now.saturating_sub(FRESH_MS);
        ensure!(
            table.retains_since(since),
            "n{node}: retention moves the log start to {from}, and everything was to be kept for a second and more"
        );
        Ok(())
    }

    /// Reports a log's durable index to the checkers.
    pub(crate) fn report_durable(&mut self, broker: usize, node: NodeId) {
        let Some(running) = &self.brokers[broker].running else {
            return;
        };
        let Some(log) = running.store.log(ReplicaId(node)) else {
            return;
        };
        let terms = Terms {
            first: log.first_index(),
            last: log.last_index(),
            at: &|index| log.term_at(index),
        };
        self.checker.durable(node, log.durable_index(), &terms);
    }
}
