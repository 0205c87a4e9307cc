//! The second phase of a simulated run. Faults stop, and within a bounded time every Raft group
//! must have a leader, every batch must be acknowledged, replicas must be identical, and all
//! acknowledged data must be readable from every voter.

use timberline_consensus::NodeId;

use crate::checker::{Check, ensure};
use crate::replicas::read_frames;
use crate::world::World;

/// How long a minority of brokers is kept down, in ms.
const MINORITY_MS: u64 = 8_000;
/// The time allowed for the cluster to converge, in ms: about forty election timeouts.
const CONVERGENCE_MS: u64 = 15_000;
/// Time within which idle groups must quiesce, in ms.
const QUIESCENCE_MS: u64 = 5_000;
/// Allowed heartbeat delay in ms.
const SLACK_MS: u64 = 15;
/// Polling interval in ms.
const POLL_MS: u64 = 100;

impl World {
    pub(crate) fn converge(&mut self) -> Check {
        self.calm = true;
        self.network.calm = true;
        self.network.heal();
        let kept = self
            .rng
            .chance(40)
            .then(|| self.rng.below(self.brokers.len() as u64) as usize);
        let now = self.now;
        self.trace.note(now, ("calm", kept), || {
            format!("faults are over, b{kept:?} stays down")
        });
        for broker in 0..self.brokers.len() {
            self.lift_capacity(broker);
            let at = &mut self.brokers[broker];
            at.paused_until = 0;
            at.slow_until = 0;
            at.disk.crash_after(u64::MAX);
            at.disk.forget_planned();
            at.kept_down = false;
        }
        let falls_in_silence = kept.is_some() && self.rng.chance(50);
        if let Some(kept) = kept.filter(|_| !falls_in_silence) {
            self.keep_down(kept)?;
        }
        for broker in 0..self.brokers.len() {
            if self.brokers[broker].running.is_none() && kept != Some(broker) {
                self.start(broker)?;
            }
        }
        if let Some(kept) = kept.filter(|_| falls_in_silence) {
            if self.brokers[kept].running.is_none() {
                self.start(kept)?;
            }
            self.live_until(self.now + CONVERGENCE_MS, None)?;
            let until = self.now + QUIESCENCE_MS;
            while self.now < until {
                self.step()?;
            }
            self.check_quiescence()?;
            self.keep_down(kept)?;
        }
        let started = self.now;
        if let Some(kept) = kept {
            self.live_until(started + MINORITY_MS, Some(kept))?;
            self.brokers[kept].kept_down = false;
            self.start(kept)?;
        }
        self.live_until(self.now + CONVERGENCE_MS, None)?;
        self.stats.liveness_ticks += (self.now - started) / 25;
        self.check_converged()?;
        self.check_transactions()
    }

    /// Checks that idle groups are quiescent, unless clock skew is large enough to miss heartbeats.
    fn check_quiescence(&self) -> Check {
        let ticks = &self.profile.tick_ms;
        let (quick, slow) = (ticks.iter().min(), ticks.iter().max());
        if slow.map(|ms| 4 * ms + SLACK_MS) >= quick.map(|ms| 7 * ms) {
            return Ok(());
        }
        for (at, table) in self.groups.iter().enumerate() {
            if table.members.1.members().len() < 2 {
                continue;
            }
            let leader = self.caught_up_leader(at).map(|(leader, _)| leader);
            for member in table.members.1.members() {
                let running = self.brokers[member.broker as usize].running.as_ref();
                let part = running.and_then(|running| running.group(member.node));
                let is_quiet = part.is_some_and(|part| part.is_quiescent());
                // The leader may be briefly active while it renews the group's quiescent state.
                ensure!(
                    is_quiet || leader == Some(member.node),
                    "g{at}: n{} is awake, and nothing happens: {}",
                    member.node,
                    self.describe(at)
                );
            }
        }
        Ok(())
    }

    fn keep_down(&mut self, broker: usize) -> Check {
        self.brokers[broker].kept_down = true;
        self.crash(broker, None)?;
        self.brokers[broker].incarnation += 1;
        Ok(())
    }

    /// Advances simulated time until the cluster has converged, ignoring the broker `without`.
    fn live_until(&mut self, deadline: u64, without: Option<usize>) -> Check {
        let mut next_poll = self.now + POLL_MS;
        loop {
            self.step()?;
            if self.now < next_poll {
                continue;
            }
            next_poll = self.now + POLL_MS;
            for group in 0..self.groups.len() {
                for at in 0..self.groups[group].producers.len() {
                    self.send_outstanding(group, at)?;
                }
                for at in 0..self.groups[group].pipelined.len() {
                    self.send_pipelined(group, at);
                }
            }
            let mut waits = self.unconverged(without);
            if without.is_none() && waits.is_none() {
                waits = self.open_transactions();
            }
            match waits {
                None => return Ok(()),
                Some(reason) => ensure!(
                    self.now < deadline,
                    "no rest after a long calm, without b{without:?}: {reason}"
                ),
            }
        }
    }

    /// Describes what has not converged yet.
    fn unconverged(&mut self, without: Option<usize>) -> Option<String> {
        for group in 0..self.groups.len() {
            let members = &self.groups[group].members.1;
            let is_up = |broker: i32| Some(broker as usize) != without;
            let quorum = [&members.voters, &members.outgoing]
                .into_iter()
                .all(|side| {
                    let up = side.iter().filter(|m| is_up(m.broker)).count();
                    side.is_empty() || up > side.len() / 2
                });
            // A replica that does not know that the last membership change is committed still needs
            // a quorum of the previous members.
            if !quorum || without.is_some() && !self.know_members(group) {
                continue;
            }
            if let Some(reason) = self.group_unconverged(group, without) {
                return Some(format!("g{group}: {reason}"));
            }
        }
        None
    }

    fn know_members(&self, group: usize) -> bool {
        let (index, members) = &self.groups[group].members;
        let commit = |node: NodeId, broker: i32| {
            let running = self.brokers[broker as usize].running.as_ref()?;
            Some(running.group(node)?.log().commit_index())
        };
        let mut members = members.members().into_iter();
        members.all(|m| commit(m.node, m.broker).is_none_or(|c| c >= *index))
    }

    fn group_unconverged(&mut self, group: usize, without: Option<usize>) -> Option<String> {
        let Some((leader, committed)) = self.caught_up_leader(group) else {
            return Some(format!("no leader; {}", self.describe(group)));
        };
        if self.groups[group].members.1.is_joint() {
            return Some(format!("n{leader} leads a joint configuration"));
        }
        if let Some(at) = self.groups[group]
            .producers
            .iter()
            .position(|p| !p.is_done())
        {
            return Some(format!(
                "producer {at} waits: {}",
                self.groups[group].producers[at].describe()
            ));
        }
        if let Some(waits) = self.groups[group].pipelined.iter().find(|p| !p.is_done()) {
            return Some(format!("a producer waits: {}", waits.describe()));
        }
        for member in self.groups[group].members.1.members() {
            let broker = member.broker as usize;
            if Some(broker) == without {
                continue;
            }
            let running = self.brokers[broker].running.as_ref();
            let Some(part) = running.and_then(|r| r.group(member.node)) else {
                return Some(format!("n{} is not there", member.node));
            };
            let log = part.log();
            if log.compaction().is_due() {
                return Some(format!("n{} compacts: {:?}", member.node, log.compaction()));
            }
            if log.commit_index() < committed || log.last_index() > log.commit_index() {
                return Some(format!(
                    "n{} is at commit {} of {}, n{leader} leads at {committed}",
                    member.node,
                    log.commit_index(),
                    log.last_index()
                ));
            }
        }
        self.unfinished_tiering(leader)
    }

    /// The leader of the highest term, if it is caught up.
    fn caught_up_leader(&self, group: usize) -> Option<(NodeId, u64)> {
        let nodes = self.replicas.iter().filter(|(_, p)| p.group == group);
        nodes
            .filter_map(|(&node, location)| {
                let running = self.brokers[location.broker].running.as_ref()?;
                let group = running.group(node)?;
                let found = (group.term(), node, group.log().commit_index());
                group.is_caught_up().then_some(found)
            })
            .max()
            .map(|(_, node, committed)| (node, committed))
    }

    fn describe(&self, group: usize) -> String {
        let nodes = self.replicas.iter().filter(|(_, p)| p.group == group);
        let of = |(node, location): (&NodeId, &crate::world::ReplicaLocation)| {
            let running = self.brokers[location.broker].running.as_ref();
            let part = running.and_then(|r| r.group(*node));
            let view = part.map(|part| (part.view(), part.stopped().map(str::to_owned)));
            format!("b{} n{node}: {view:?}", location.broker)
        };
        nodes.map(of).collect::<Vec<_>>().join("; ")
    }

    /// Checks that all acknowledged data is present and identical on every replica.
    fn check_converged(&mut self) -> Check {
        for running in self.brokers.iter().filter_map(|b| b.running.as_ref()) {
            self.stats.checkpoints += running.store.stats().checkpoints;
        }
        for group in 0..self.groups.len() {
            self.check_compacted(group)?;
            for member in self.groups[group].members.1.members() {
                let Some(running) = &self.brokers[member.broker as usize].running else {
                    continue;
                };
                let Some(part) = running.group(member.node) else {
                    continue;
                };
                let log = part.log().clone();
                let frames =
                    read_frames(&log, log.first_index(), log.last_index(), &mut self.stats)
                        .map_err(|e| format!("n{}: reading at rest: {e}", member.node))?;
                let history = self.checker.history(group);
                history.holds_all(member.node, &frames)?;
                let (start, end) = (log.segments().log_start(), log.records().high_watermark());
                ensure!(
                    start == history.log_start(),
                    "n{}: log start {start} at rest, {} is committed",
                    member.node,
                    history.log_start()
                );
                let mut cursor = log.records().cursor(log.segments().local_start());
                self.check_evicted(group, &log)?;
                let history = self.checker.history(group);
                while cursor.offset() < end {
                    let from = cursor.offset();
                    let batches = log
                        .records()
                        .read_blocking(&mut cursor, 64 << 10)
                        .map_err(|e| format!("n{}: reading at {from}: {e}", member.node))?;
                    ensure!(
                        !batches.is_empty(),
                        "n{}: nothing at {from} below {end}",
                        member.node
                    );
                    history.read(member.node, from, &batches)?;
                }
            }
        }
        Ok(())
    }
}
