//! Starting, crashing and restarting brokers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use timberline_consensus::{ConfigEntry, Group, GroupOptions, Member, NodeId, Timing};
use timberline_replica::{Rejection, Settings};
use timberline_storage::disk::Disk;
use timberline_storage::{EntryKind, Error, HardState, Opened, RaftLog, ReplicaId, Store};

use crate::broker::{DIR, Running, SHARDS, Watched};
use crate::checker::{Check, Recovered, Terms, ensure};
use crate::replicas::read_frames;
use crate::world::{Event, InjectedBug, World};

/// Maximum number of crashes during one recovery.
const RECOVERY_CRASHES_MAX: u64 = 3;
/// Number of most recently committed entries that are verified after most recoveries.
const COMPARED: u64 = 40;
/// The maximum age of the metadata that a broker finds at startup, in ms.
const METADATA_AGE_MS_MAX: u64 = 6_000;
/// The timeout for a follower to request a snapshot or its next chunk.
const SNAPSHOT_OFFER_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Maximum number of group commits needed to make all pending writes durable.
const SETTLE_MAX: u32 = 1_000;

/// The way a broker crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum End {
    /// The process dies; the page cache survives.
    Kill,
    /// The host loses power. Each unsynced sector and directory entry keeps either its old or its
    /// new contents.
    PowerLoss,
}

impl World {
    /// Starts the brokers and bootstraps the groups without faults.
    pub(crate) fn bootstrap(&mut self) -> Check {
        for broker in 0..self.brokers.len() {
            self.start(broker)?;
        }
        for group in 0..self.groups.len() {
            let brokers = self.profile.groups[group].brokers.clone();
            let voters: Vec<Member> = brokers
                .iter()
                .map(|&broker| Member {
                    node: self.assign_replica(group, broker),
                    broker: broker as i32,
                })
                .collect();
            let entry = ConfigEntry::bootstrap(voters.clone());
            for member in voters {
                let log = self.make(member.broker as usize, member.node)?;
                let now = self.clock(0);
                let appended = log.append(1, EntryKind::Config, entry.encode(), now);
                appended.map_err(|e| format!("founding: {e}"))?;
                log.commit_to(1);
                log.set_hard_state(HardState {
                    term: 1,
                    vote: 0,
                    commit: 1,
                });
            }
        }
        for broker in 0..self.brokers.len() {
            self.settle(broker)?;
        }
        let nodes: Vec<NodeId> = self.replicas.keys().copied().collect();
        for node in nodes {
            let location = self.replicas[&node];
            self.report_durable(location.broker, node);
            self.open_replica(location.broker, node)?;
        }
        Ok(())
    }

    /// Makes all pending writes durable immediately.
    fn settle(&mut self, broker: usize) -> Check {
        match &self.brokers[broker].running {
            Some(running) => settle(&running.store),
            None => Ok(()),
        }
    }

    /// Creates a replica's log.
    pub(crate) fn make(&mut self, broker: usize, node: NodeId) -> Check<Arc<RaftLog>> {
        let (spec, group) = (self.spec(node), self.replicas[&node].group);
        let config = self
            .profile
            .log_config(self.groups[group].retains_at(self.now));
        let Some(running) = &self.brokers[broker].running else {
            return Err(format!("b{broker} is down"));
        };
        let made = running.store.create_replica(spec, config);
        made.map_err(|e| format!("b{broker}: making n{node}: {e}"))
    }

    /// Initializes a replica's Raft state from its log.
    pub(crate) fn open_replica(&mut self, broker: usize, node: NodeId) -> Check {
        let group = self.replicas[&node].group;
        let options = GroupOptions {
            node,
            tag: self.groups[group].tag,
            seed: self.rng.next(),
            timing: Timing::default(),
        };
        let failing = &self.brokers[broker];
        let Some(running) = &failing.running else {
            return Ok(());
        };
        let Some(log) = running.store.log(ReplicaId(node)) else {
            return Err(format!("b{broker}: n{node} has no log"));
        };
        let opened = match self.settings.injected_bug {
            Some(InjectedBug::Consensus(bug)) => {
                Group::open_with_injected_bug(options, log.clone(), bug)
            }
            _ => Group::open(options, log.clone()),
        };
        let opened = match opened {
            Ok(opened) => opened,
            Err(_) if failing.disk.crashed() || failing.write_failed() => return Ok(()),
            Err(error) => return Err(format!("b{broker}: opening n{node}: {error}")),
        };
        self.openings += 1;
        let watched = Watched {
            of: group,
            opening: self.openings,
            reported_commit: 0,
            led: false,
            is_stopped: false,
            is_quiescent: false,
        };
        if let Some(running) = &mut self.brokers[broker].running {
            running.watched.insert(node, watched);
        }
        self.drive(broker, node, |shard, _| shard.adopt(opened, node))?;
        Ok(())
    }

    /// Deactivates a replica.
    pub(crate) fn release(&mut self, broker: usize, node: NodeId) -> Check {
        self.drive(broker, node, |shard, outside| {
            shard.release(ReplicaId(node), outside);
        })?;
        if let Some(running) = &mut self.brokers[broker].running {
            running.watched.remove(&node);
        }
        Ok(())
    }

    fn settings(&self, broker: usize) -> Settings {
        Settings {
            snapshot_offer_timeout: SNAPSHOT_OFFER_TIMEOUT,
            bug: match self.settings.injected_bug {
                Some(InjectedBug::Replica(bug)) => Some(bug),
                _ => None,
            },
            ..Settings::new(broker as i32, Timing::default())
        }
    }

    pub(crate) fn maybe_fuse(&mut self, broker: usize) {
        if !self.calm && self.rng.chance(self.profile.disk_failure_chance) {
            let scale = self.rng.pick(&[10, 100, 1_000, 4_000]);
            let ops = self.rng.below(scale);
            self.stats.fuses += 1;
            self.brokers[broker].disk.crash_after(ops);
        }
    }

    /// Starts a broker: runs recovery, which may itself crash, and opens all replicas.
    pub(crate) fn start(&mut self, broker: usize) -> Check {
        let bootstrapping = self.replicas.is_empty();
        for attempt in 0.. {
            if !bootstrapping && attempt < RECOVERY_CRASHES_MAX {
                self.maybe_fuse(broker);
            }
            let at = &mut self.brokers[broker];
            at.failures_before = at.failures();
            let disk = Arc::new(at.disk.clone()) as Arc<dyn Disk>;
            let outcome = Store::open(disk, Path::new(DIR), at.options.clone());
            if at.disk.crashed() || at.write_failed() && outcome.is_err() {
                drop(outcome);
                self.stats.crashes_in_recovery += 1;
                self.cut_power(broker, None);
                continue;
            }
            match outcome {
                Ok(opened) => return self.started(broker, opened),
                Err(error) if at.full && is_full(&error) => self.lift_capacity(broker),
                Err(error) => return Err(format!("b{broker}: recovery: {error}")),
            }
        }
        Ok(())
    }

    fn started(&mut self, broker: usize, opened: Opened) -> Check {
        let report = opened.report;
        ensure!(
            report.damage.is_empty() && report.foreign.is_empty(),
            "b{broker}: damage without a fault: {report:?}"
        );
        let at = &mut self.brokers[broker];
        at.incarnation += 1;
        let life = at.incarnation;
        let settings = self.settings(broker);
        let running = Running::new(opened.store.clone(), settings, self.time(broker));
        self.brokers[broker].running = Some(running);
        // The metadata on the broker's disk may be stale.
        let known_at = self.now.saturating_sub(self.rng.below(METADATA_AGE_MS_MAX));
        let now = self.now;
        self.trace.note(now, ("start", broker, life), || {
            format!("b{broker} starts, life {life}: {report:?}")
        });
        for log in opened.logs {
            let node = log.spec().replica.0;
            if !self.replicas.contains_key(&node) {
                // The replica was marked for deletion while the broker was down.
                let removed = opened.store.remove_replica(ReplicaId(node));
                removed.map_err(|e| format!("b{broker}: removing n{node}: {e}"))?;
                continue;
            }
            let retains = self.groups[self.replicas[&node].group].retains_at(known_at);
            log.set_config(self.profile.log_config(retains));
            self.report_recovered(broker, node, &log)?;
        }
        let hosted: Vec<NodeId> = self.replicas_of(broker);
        for node in hosted {
            if opened.store.log(ReplicaId(node)).is_none() {
                self.checker.missing(node)?;
                if let Err(error) = self.make(broker, node) {
                    ensure!(
                        self.brokers[broker].disk.crashed() || self.brokers[broker].write_failed(),
                        "{error}"
                    );
                    continue;
                }
            }
            self.open_replica(broker, node)?;
        }
        self.stats.recoveries += 1;
        let first = self.rng.below(self.profile.tick_ms[broker]);
        for shard in 0..SHARDS {
            let phase = shard as u64 * self.profile.tick_ms[broker] / SHARDS as u64;
            self.after(first + phase, Event::Tick(broker, life, shard));
        }
        self.after(first + 3, Event::Maintenance(broker, life));
        self.check_storage(broker)?;
        for other in 0..self.brokers.len() {
            if other == broker || !self.brokers[other].works() {
                continue;
            }
            for shard in 0..SHARDS as u64 {
                self.drive(other, shard, |shard, _| {
                    shard.broker_reconnected(broker as i32)
                })?;
            }
        }
        Ok(())
    }

    fn replicas_of(&self, broker: usize) -> Vec<NodeId> {
        let hosted = self.replicas.iter().filter(|(_, p)| p.broker == broker);
        hosted.map(|(&node, _)| node).collect()
    }

    fn report_recovered(&mut self, broker: usize, node: NodeId, log: &Arc<RaftLog>) -> Check {
        let (first, last, committed) = (log.first_index(), log.last_index(), log.commit_index());
        let from = match self.rng.chance(25) {
            true => first,
            false => first.max((committed + 1).saturating_sub(COMPARED)),
        };
        let frames = match from <= last {
            true => read_frames(log, from, last, &mut self.stats),
            false => Ok(Vec::new()),
        };
        let frames = match frames {
            Ok(frames) => frames,
            Err(_)
                if self.brokers[broker].disk.crashed() || self.brokers[broker].write_failed() =>
            {
                return Ok(());
            }
            Err(error) => {
                return Err(format!(
                    "b{broker}: n{node}: reading what was recovered: {error}"
                ));
            }
        };
        self.stats.tails_cut += u64::from(last < self.replicas[&node].last);
        self.stats.recovered_entries += frames.len() as u64;
        let hard = log.hard_state();
        let now = self.now;
        self.trace
            .note(now, (node, last, committed, hard.term, hard.vote), || {
                format!(
                    "n{node} recovers last {last} (first {first}), commit {committed}, {hard:?}"
                )
            });
        self.checker.recovered(&Recovered {
            group: self.replicas[&node].group,
            node,
            term: hard.term,
            vote: hard.vote,
            committed,
            log_start: log.segments().log_start(),
            frames: &frames,
            terms: Terms {
                first,
                last,
                at: &|index| log.term_at(index),
            },
        })
    }

    /// Crashes a broker in the given way, or a random way, and schedules its restart.
    pub(crate) fn crash(&mut self, broker: usize, end: Option<End>) -> Check {
        if self.brokers[broker].running.is_none() {
            return Ok(());
        }
        self.stats.crashes += 1;
        self.end(broker);
        self.cut_power(broker, end);
        self.notify_peers(broker)?;
        let delay = match self.calm {
            true => 20,
            false => self.rng.pick(&[20, 200, 1_500]),
        };
        let delay = self.rng.within(1, delay);
        let life = self.brokers[broker].incarnation;
        if !self.brokers[broker].kept_down {
            self.after(delay, Event::Start(broker, life));
        }
        Ok(())
    }

    /// Ends the process. Pending requests get no response.
    fn end(&mut self, broker: usize) {
        let at = &mut self.brokers[broker];
        at.incarnation += 1;
        at.paused_until = 0;
        let Some(mut running) = at.running.take() else {
            return;
        };
        let stats = running.store.stats();
        self.stats.cycles += stats.group_commits;
        self.stats.direct_syncs += stats.direct_syncs;
        self.stats.checkpoints += stats.checkpoints;
        self.stats.snapshots_interrupted += running.transfers.pulls_in_progress();
        for node in running.nodes() {
            if let Some(location) = self.replicas.get_mut(&node)
                && let Some(group) = running.group(node)
            {
                let log = group.log();
                location.last = log.last_index();
                self.stats.installs_unsynced += u64::from(location.installed > log.durable_index());
            }
        }
        for shard in &mut running.shards {
            shard.reject_all(|| Rejection::Stopping, &mut running.host);
        }
        let waited = running.host.take().responses;
        // Block further disk operations, because a crashed process performs no cleanup.
        at.disk.crash_after(0);
        drop(running);
        for (node, waiting, _) in waited {
            self.handle_lost_response(node, waiting.waiter);
        }
    }

    fn cut_power(&mut self, broker: usize, end: Option<End>) {
        let end = match end {
            Some(end) => end,
            None => self.rng.pick(&[End::Kill, End::PowerLoss]),
        };
        let evict = self.rng.chance(20);
        let disk = &self.brokers[broker].disk;
        match end {
            End::Kill => {
                disk.kill();
                self.stats.kills += 1;
                if evict {
                    disk.evict_clean();
                }
            }
            End::PowerLoss => {
                disk.power_loss();
                self.stats.power_losses += 1;
            }
        }
        let now = self.now;
        self.trace
            .note(now, (broker, end), || format!("b{broker}: {end:?}"));
    }

    /// Resets a broker's connections. Peers may or may not notice immediately.
    fn notify_peers(&mut self, dead: usize) -> Check {
        for other in 0..self.brokers.len() {
            if !self.brokers[other].works() || !self.rng.chance(50) {
                continue;
            }
            for shard in 0..SHARDS as u64 {
                self.drive(other, shard, |shard, _| shard.broker_lost(dead as i32))?;
            }
        }
        Ok(())
    }

    /// Shuts a broker down cleanly if no work is in progress.
    pub(crate) fn stop(&mut self, broker: usize) -> Check {
        let at = &self.brokers[broker];
        let Some(running) = at.running.as_ref().filter(|r| !r.poisoned) else {
            return Ok(());
        };
        if running.group_commit.is_some()
            || !running.directs.is_empty()
            || running.checkpoint.is_some()
        {
            return Ok(());
        }
        match running.store.close() {
            Ok(()) => self.stats.clean_stops += 1,
            Err(error) => ensure!(at.may_fail(&error), "b{broker}: closing: {error}"),
        }
        self.crash(broker, None)
    }

    /// Checks after each step whether the broker's disk has stopped or its store is poisoned.
    pub(crate) fn check_storage(&mut self, broker: usize) -> Check {
        let at = &mut self.brokers[broker];
        let Some(running) = &mut at.running else {
            return Ok(());
        };
        if at.disk.crashed() {
            return self.crash(broker, None);
        }
        if !running.poisoned
            && let Some(error) = running.store.poisoned()
        {
            running.poisoned = true;
            for shard in &mut running.shards {
                shard.step_down(&error, &mut running.host);
            }
            let waited = running.host.take().responses;
            ensure!(
                at.write_failed(),
                "b{broker}: poisoned without a fault: {error}"
            );
            self.stats.poisoned += 1;
            let life = at.incarnation;
            let now = self.now;
            self.trace.note(now, (broker, "poisoned"), || {
                format!("b{broker} is poisoned: {error}")
            });
            let delay = match self.calm {
                true => 10,
                false => self.rng.within(1, 800),
            };
            self.after(delay, Event::Crash(broker, life));
            for (node, waiting, _) in waited {
                self.handle_lost_response(node, waiting.waiter);
            }
        }
        Ok(())
    }

    pub(crate) fn lift_capacity(&mut self, broker: usize) {
        let at = &mut self.brokers[broker];
        at.disk.set_capacity(None);
        at.full = false;
    }
}

pub(crate) fn is_full(error: &Error) -> bool {
    match error {
        Error::StorageFull { .. } => true,
        Error::Io { source, .. } => source.kind() == std::io::ErrorKind::StorageFull,
        _ => false,
    }
}

/// Makes all of a store's pending writes durable immediately.
pub(crate) fn settle(store: &Store) -> Check {
    for _ in 0..SETTLE_MAX {
        let work = store.begin_group_commit(false);
        if work.is_empty() && !work.ring_full {
            return Ok(());
        }
        for direct in work.direct {
            store.run_direct(&direct).map_err(|e| e.to_string())?;
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store
                .run_group_commit(&group_commit)
                .map_err(|e| e.to_string())?;
            store.finish_group_commit(group_commit);
        }
        if work.ring_full
            && let Some(mut checkpoint) = store.begin_checkpoint()
        {
            for sync in checkpoint.take_syncs() {
                store
                    .run_checkpoint_sync(&sync)
                    .map_err(|e| e.to_string())?;
            }
            store
                .finish_checkpoint(checkpoint)
                .map_err(|e| e.to_string())?;
        }
    }
    Err("what waits never becomes durable".into())
}
