//! Simulates a broker's disk threads step by step, with seeded delays.

use timberline_consensus::Membership;
use timberline_storage::{Ages, ReplicaId};

use crate::broker::SHARDS;
use crate::checker::{Check, ensure};
use crate::world::{Event, World};

/// Maintenance interval in ms.
const MAINTENANCE_MS: u64 = 60;
/// Number of segments sealed per maintenance pass while faults are injected. Hundreds of segments
/// may queue up.
const SEALS: usize = 2;
/// How long a broker may keep leading without metadata updates, in ms.
const METADATA_OUTAGE_MS: u64 = 4_500;
/// The maximum duration of a slow sync, in ms.
const SLOW_MS: u64 = 900;

impl World {
    pub(crate) fn flush_soon(&mut self, broker: usize) {
        let delay = self.rng.below(3);
        let at = &mut self.brokers[broker];
        let Some(running) = &mut at.running else {
            return;
        };
        if !running.flush_due && running.group_commit.is_none() {
            running.flush_due = true;
            let life = at.incarnation;
            self.after(delay, Event::Flush(broker, life));
        }
    }

    pub(crate) fn sync_ms(&mut self, broker: usize) -> u64 {
        match self.brokers[broker].slow_until > self.now {
            true => self.rng.below(SLOW_MS),
            false => self.rng.below(self.profile.sync_ms + 1),
        }
    }

    pub(crate) fn flush(&mut self, broker: usize) -> Check {
        let closing = self.rng.chance(10);
        let at = &mut self.brokers[broker];
        let life = at.incarnation;
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        running.flush_due = false;
        if running.poisoned || running.group_commit.is_some() {
            return Ok(());
        }
        let work = running.store.begin_group_commit(closing);
        let ring_full = work.ring_full;
        // Write-back and prewrite before a checkpoint are optional, so skip them half of the time.
        let (write_back, prewrite) = (work.write_back, work.prewrite);
        let first = running.directs.keys().next_back().map_or(0, |id| id + 1);
        let ids: Vec<u64> = (first..).take(work.direct.len()).collect();
        running.directs.extend(
            ids.iter()
                .copied()
                .zip(work.direct.into_iter().map(|d| (d, false))),
        );
        let has_group_commit = work.group_commit.is_some();
        running.group_commit = work.group_commit.map(|group_commit| (group_commit, false));
        for piece in write_back {
            if self.rng.chance(50)
                && let Some(running) = &self.brokers[broker].running
            {
                running.store.run_write_back(&piece);
            }
        }
        if prewrite && self.rng.chance(50) {
            let at = &self.brokers[broker];
            if let Some(running) = &at.running
                && let Err(error) = running.store.prewrite()
            {
                ensure!(at.may_fail(&error), "b{broker}: writing ahead: {error}");
                return self.check_storage(broker);
            }
        }
        for id in ids {
            let delay = self.sync_ms(broker);
            self.after(delay, Event::Direct(broker, life, id));
        }
        if has_group_commit {
            let delay = self.sync_ms(broker);
            self.after(delay, Event::GroupCommit(broker, life));
        }
        if ring_full {
            self.begin_checkpoint(broker);
            let at = &mut self.brokers[broker];
            if let Some(running) = at
                .running
                .as_mut()
                .filter(|r| !r.flush_due && r.group_commit.is_none())
            {
                running.flush_due = true;
                self.after(10, Event::Flush(broker, life));
            }
        }
        self.check_storage(broker)
    }

    /// Runs or completes the group commit in flight.
    pub(crate) fn step_group_commit(&mut self, broker: usize) -> Check {
        let at = &mut self.brokers[broker];
        let life = at.incarnation;
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        if running.poisoned {
            return Ok(());
        }
        let store = running.store.clone();
        let Some((group_commit, ran)) = &mut running.group_commit else {
            return Ok(());
        };
        if !*ran {
            match store.run_group_commit(group_commit) {
                Ok(()) => *ran = true,
                Err(error) => {
                    running.group_commit = None;
                    ensure!(at.may_fail(&error), "b{broker}: running a cycle: {error}");
                    return self.check_storage(broker);
                }
            }
            let delay = self.sync_ms(broker) / 2;
            self.after(delay, Event::GroupCommit(broker, life));
            return self.check_storage(broker);
        }
        let Some((group_commit, _)) = running.group_commit.take() else {
            return Ok(());
        };
        store.finish_group_commit(group_commit);
        for node in running.nodes() {
            if let Some(running) = &mut self.brokers[broker].running {
                running.touch(node);
            }
            self.report_durable(broker, node);
        }
        self.schedule_iteration(broker);
        self.flush_soon(broker);
        self.check_storage(broker)
    }

    pub(crate) fn step_direct(&mut self, broker: usize, id: u64) -> Check {
        let at = &mut self.brokers[broker];
        let life = at.incarnation;
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        if running.poisoned {
            return Ok(());
        }
        let Some((direct, ran)) = running.directs.remove(&id) else {
            return Ok(());
        };
        if ran {
            running.store.finish_direct(direct);
            self.flush_soon(broker);
            return Ok(());
        }
        match running.store.run_direct(&direct) {
            Ok(()) => {
                running.directs.insert(id, (direct, true));
                self.after(1, Event::Direct(broker, life, id));
            }
            Err(error) => ensure!(at.may_fail(&error), "b{broker}: a direct sync: {error}"),
        }
        self.check_storage(broker)
    }

    pub(crate) fn begin_checkpoint(&mut self, broker: usize) {
        let delay = self.sync_ms(broker);
        let at = &mut self.brokers[broker];
        let life = at.incarnation;
        let Some(running) = &mut at.running else {
            return;
        };
        if running.checkpoint.is_none()
            && let Some(mut checkpoint) = running.store.begin_checkpoint()
        {
            let syncs = checkpoint.take_syncs();
            running.checkpoint = Some((checkpoint, syncs));
            self.after(delay, Event::Checkpoint(broker, life));
        }
    }

    pub(crate) fn step_checkpoint(&mut self, broker: usize) -> Check {
        let delay = self.sync_ms(broker);
        let at = &mut self.brokers[broker];
        let life = at.incarnation;
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        if running.poisoned {
            return Ok(());
        }
        let Some((checkpoint, mut syncs)) = running.checkpoint.take() else {
            return Ok(());
        };
        let done = match syncs.pop() {
            Some(sync) => {
                let done = running.store.run_checkpoint_sync(&sync);
                if done.is_ok() {
                    running.checkpoint = Some((checkpoint, syncs));
                    self.after(delay, Event::Checkpoint(broker, life));
                }
                done
            }
            None => running.store.finish_checkpoint(checkpoint),
        };
        if let Err(error) = done {
            let at = &self.brokers[broker];
            ensure!(at.may_fail(&error), "b{broker}: a checkpoint: {error}");
        }
        self.check_storage(broker)
    }

    /// Runs maintenance: checkpoints, sealing, the file pool, rolling, writeback and deletions
    /// required by the metadata.
    pub(crate) fn maintenance(&mut self, broker: usize) -> Check {
        let life = self.brokers[broker].incarnation;
        self.after(MAINTENANCE_MS, Event::Maintenance(broker, life));
        if !self.brokers[broker].works() {
            return Ok(());
        }
        if self.rng.chance(self.profile.checkpoints) {
            self.begin_checkpoint(broker);
        }
        if self.rng.chance(20) {
            let sectors = self.rng.within(1, 40);
            self.brokers[broker].disk.writeback(sectors);
        }
        self.sweep(broker)?;
        self.retire(broker)?;
        self.open_closed(broker)?;
        self.confirm(broker);
        self.housekeep(broker)?;
        self.compact(broker)?;
        if self.settings.reuse {
            self.watch_reuse(broker)?;
        }
        let at = &self.brokers[broker];
        let Some(running) = &at.running else {
            return Ok(());
        };
        // A real broker seals until no segment is waiting. Slow sealing is a fault, and stops with
        // the other faults.
        let seals = match self.calm {
            true => usize::MAX,
            false => SEALS,
        };
        if running.store.step_pool() {
            let reused = running.store.stats().reused_segments;
            self.stats.reused_segments = self.stats.reused_segments.max(reused);
        }
        running.store.retry_seals();
        for _ in 0..seals {
            let Some(seal) = running.store.begin_seal() else {
                break;
            };
            match running.store.run_seal(seal) {
                Ok(()) => self.stats.seals += 1,
                Err(error) => {
                    ensure!(at.may_fail(&error), "b{broker}: sealing: {error}");
                }
            }
        }
        self.flush_soon(broker);
        self.check_storage(broker)
    }

    /// Retries opening logs that could not be read because of a disk fault.
    fn open_closed(&mut self, broker: usize) -> Check {
        let Some(running) = &self.brokers[broker].running else {
            return Ok(());
        };
        let hosted = self.replicas.iter();
        let closed = hosted.filter(|(n, p)| p.broker == broker && !running.watched.contains_key(n));
        let closed: Vec<u64> = closed.map(|(&node, _)| node).collect();
        for node in closed {
            self.stats.reopened += 1;
            self.open_replica(broker, node)?;
        }
        Ok(())
    }

    /// Occasionally refreshes the broker's view of the topics' retention settings.
    fn confirm(&mut self, broker: usize) {
        let now = self.now;
        let outage = self
            .rng
            .chance(2)
            .then(|| self.rng.below(METADATA_OUTAGE_MS));
        let hears = self.calm || self.rng.chance(40);
        if let Some(running) = &mut self.brokers[broker].running {
            running.no_metadata_until = running.no_metadata_until.max(now + outage.unwrap_or(0));
            if !hears || running.no_metadata_until > now && !self.calm {
                return;
            }
            running.host.confirmed_at = Some(now);
            for (&node, watched) in &running.watched {
                if let Some(log) = running.store.log(ReplicaId(node)) {
                    let retains = self.groups[watched.of].retains_at(now);
                    log.set_config(self.profile.log_config(retains));
                }
            }
        }
    }

    /// Has a broker's replicas roll segments by age, apply retention and reopen Raft groups that
    /// ran out of disk space.
    fn housekeep(&mut self, broker: usize) -> Check {
        let ages = Ages::at(self.clock(broker));
        for shard in 0..SHARDS as u64 {
            // The shard number serves as the replica ID, because any ID that maps to the shard
            // selects it.
            self.drive(broker, shard, |shard, host| shard.housekeep(&ages, host))?;
        }
        Ok(())
    }

    /// Deletes removed replicas once a leader with the newest membership allows it. A real broker
    /// detects stale leaders by the metadata revision.
    fn retire(&mut self, broker: usize) -> Check {
        let leaves = |world: &World, node: u64| {
            let location = world.replicas[&node];
            let mut others = world
                .brokers
                .iter()
                .filter_map(|other| other.running.as_ref())
                .flat_map(|running| {
                    let nodes = running.watched.keys();
                    nodes.filter_map(|node| Some((*node, running.group(*node)?)))
                });
            location.broker == broker
                && location.joined
                && others.any(|(other, group)| {
                    world.replicas[&other].group == location.group
                        && group.log().membership().0 == world.groups[location.group].members.0
                        && group.is_membership_durable()
                        && !names(group.membership(), node)
                })
        };
        let nodes: Vec<u64> = self.replicas.keys().copied().collect();
        for node in nodes {
            if !leaves(self, node) || !self.rng.chance(30) {
                continue;
            }
            let Some(running) = &mut self.brokers[broker].running else {
                return Ok(());
            };
            running.transfers.remove_replica(node);
            running.passes.remove(&node);
            self.release(broker, node)?;
            let Some(running) = &mut self.brokers[broker].running else {
                return Ok(());
            };
            let removed = running.store.remove_replica(ReplicaId(node));
            removed.map_err(|e| format!("b{broker}: removing n{node}: {e}"))?;
            self.replicas.remove(&node);
            self.stats.replicas_removed += 1;
            let now = self.now;
            self.trace.note(now, ("retire", node), || {
                format!("b{broker}: n{node} is removed")
            });
        }
        Ok(())
    }
}

fn names(membership: &Membership, node: u64) -> bool {
    let members = membership.members();
    members.iter().any(|member| member.node == node)
}
