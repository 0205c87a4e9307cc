//! The simulator, which performs one seeded run of a store on a fault-injecting disk.
//!
//! Disk work runs step by step, in any order that the production threads allow. Between steps the
//! workload runs, and the disk writes back, fills up or fails. A kill or power loss can occur at
//! any operation, including during recovery. After each recovery, every log is compared with the
//! reference model (`oracle`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use timberline_record::BatchHeader;
use timberline_storage::bugs::Bug;
use timberline_storage::disk::{Disk, FaultDisk, fault::Fault};
use timberline_storage::{
    Checkpoint, CheckpointSync, DirectSync, Error, GroupCommit, JOURNAL_BYTES_MIN, Opened,
    PendingSeal, RaftLog, RecoveryReport, ReplicaId, Store, StoreOptions, WriteBack,
};
use uuid::Uuid;

use crate::installs::Incoming;
use crate::oracle::{Check, Guarantee, Replica, ensure};
use crate::rng::Rng;
use crate::workload;

/// The data directory.
pub(crate) const DIR: &str = "/data";
/// Maximum number of trace lines kept for a failure report.
const TRACE_MAX: usize = 400;
/// Maximum number of crashes during one recovery.
const RECOVERY_CRASHES_MAX: u64 = 4;
/// Size of the segment pool, which is enabled in half of the simulated runs.
const POOL_BYTES: u64 = 256 << 10;
/// Maximum steps for draining pending work. Exceeding it indicates a livelock.
const DRAIN_STEPS_MAX: u32 = 10_000;

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// Number of steps in a simulated run.
    pub(crate) steps: u32,
    pub(crate) bug: Option<Bug>,
    /// The damage injected at the end of the simulated run, as an index into the kinds of damage.
    /// `None` allows any kind.
    pub(crate) damage: Option<usize>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            steps: 2_000,
            bug: None,
            damage: None,
        }
    }
}

/// Defines the counters of a simulated run, and the code to add and print them.
macro_rules! stats {
    ($($name:ident),* $(,)?) => {
        /// Coverage counters.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub(crate) struct Stats { $(pub $name: u64),* }

        impl Stats {
            pub(crate) fn add(&mut self, other: &Stats) {
                $(self.$name += other.$name;)*
            }

            pub(crate) fn lines(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }
    };
}

stats! {
    steps, appends, sent, acked, reads, cycles, direct_syncs, write_backs, prewrites, checkpoints, seals, laps, ring_full,
    truncations, log_starts, removed, crashes, kills, power_losses, crashes_in_recovery, tails_cut,
    failed_writes, full_disks, refused, clean_stops, poisoned, damage_episodes, quarantined, broken_logs,
    tables_lost, files_deleted, installs_begun, installs, transactions, reused_segments,
    commits_begun, commits_out_of_order, external_journals,
}

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) stats: Stats,
    /// A hash of the trace and the final disk state.
    pub(crate) hash: u64,
    pub(crate) failure: Option<String>,
    pub(crate) trace: VecDeque<String>,
}

/// Workload parameters that vary by seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Profile {
    /// The probability of scheduling a crash, in percent.
    scheduled_crash_percent: u64,
    /// The relative probability of an immediate crash.
    crash: u64,
    /// The relative probability of starting a checkpoint. A low value lets the journal fill up.
    checkpoint: u64,
    /// The relative probability of a checkpoint step. A low value lets the journal wrap around
    /// during a checkpoint.
    checkpoint_step: u64,
    /// The relative probability of a group commit step. A high value makes the journal wrap
    /// quickly.
    group_commits: u64,
    /// The probability that a group commit uses grouped syncs, in percent.
    grouped_percent: u64,
    /// Relative probabilities of small, medium, large and huge batches.
    pub(crate) sizes: [u64; 4],
}

impl Profile {
    fn of(rng: &mut Rng) -> Profile {
        Profile {
            scheduled_crash_percent: rng.pick(&[5, 20, 60]),
            crash: rng.pick(&[0, 1, 4]),
            checkpoint: rng.pick(&[24, 24, 6, 1]),
            checkpoint_step: rng.pick(&[80, 80, 20, 5]),
            group_commits: rng.pick(&[110, 110, 300]),
            grouped_percent: rng.pick(&[0, 0, 25, 80]),
            sizes: rng.pick(&[[60, 28, 10, 2], [30, 60, 10, 0], [90, 10, 0, 0]]),
        }
    }
}

/// A running simulation.
pub(crate) struct Sim {
    pub(crate) rng: Rng,
    pub(crate) profile: Profile,
    pub(crate) disk: FaultDisk,
    pub(crate) options: StoreOptions,
    store: Option<Store>,
    pub(crate) logs: BTreeMap<u64, Arc<RaftLog>>,
    pub(crate) replicas: BTreeMap<u64, Replica>,
    /// The group commits in flight, each with a unique number and whether it has run.
    group_commits: Vec<(u64, GroupCommit, bool)>,
    /// Whether the journal moves in and out of the data directory.
    moves_journal: bool,
    directs: Vec<(DirectSync, bool)>,
    /// Optional write-backs that precede a checkpoint. Each may run at any time or never.
    write_backs: Vec<WriteBack>,
    /// Whether an optional journal prewrite is pending.
    prewrite: bool,
    checkpoint: Option<(Checkpoint, Vec<CheckpointSync>)>,
    seals: Vec<PendingSeal>,
    /// Incoming snapshots, by replica.
    pub(crate) installs: BTreeMap<u64, Incoming>,
    /// Replicas that were already removed when the current checkpoint began.
    removed_before_checkpoint: BTreeSet<u64>,
    pub(crate) now_ms: i64,
    pub(crate) next_replica: u64,
    pub(crate) template: BatchHeader,
    /// Whether the disk's capacity is limited.
    full: bool,
    /// Number of failed writes and syncs before the store was opened. Any further failure may
    /// poison the store.
    failures_before: u64,
    /// Whether the last shutdown was clean.
    clean: bool,
    /// Whether the previous recovery attempt was interrupted.
    recovery_interrupted: bool,
    /// Whether damage was injected into the data directory.
    pub(crate) damaged: bool,
    /// Whether the journal was damaged. Damage to its last group commit looks like a torn write.
    pub(crate) journal_damaged: bool,
    /// Whether the last recovery was unable to determine where the logs end.
    pub(crate) ends_lost: bool,
    /// Whether an interrupted recovery may have handled the journal loss, so that the next recovery
    /// need not report it.
    pub(crate) loss_may_be_handled: bool,
    pub(crate) stats: Stats,
    hasher: DefaultHasher,
    trace: VecDeque<String>,
}

/// Runs one seed. A panic of the code under test is a failure like any other.
pub(crate) fn run(seed: u64, settings: &Settings) -> Outcome {
    let mut sim = Sim::new(seed, settings);
    let result = catch_unwind(AssertUnwindSafe(|| sim.history(settings)));
    let failure = match result {
        Ok(Ok(())) => None,
        Ok(Err(reason)) => Some(reason),
        Err(panic) => Some(panic_text(&*panic)),
    };
    if failure.is_some() {
        // Leak a failed store, because dropping it may panic again.
        sim.stats.failed_writes = sim.failures();
        let outcome = Outcome {
            stats: sim.stats,
            hash: 0,
            failure,
            trace: std::mem::take(&mut sim.trace),
        };
        std::mem::forget(sim);
        return outcome;
    }
    sim.drop_store();
    sim.stats.failed_writes = sim.failures();
    sim.disk.state_hash().hash(&mut sim.hasher);
    Outcome {
        stats: sim.stats,
        hash: sim.hasher.finish(),
        failure: None,
        trace: std::mem::take(&mut sim.trace),
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
    format!("panic: {}", text.unwrap_or_default())
}

impl Sim {
    pub(crate) fn new(seed: u64, settings: &Settings) -> Sim {
        let mut rng = Rng::new(seed);
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            direct_sync_bytes: rng.pick(&[4 << 10, 16 << 10, 64 << 10, 1 << 20]),
            write_back_bytes: rng.pick(&[8 << 10, 64 << 10, 1 << 20]),
            checkpoint_bytes: rng.pick(&[64 << 10, 256 << 10, 1 << 20]),
            open_files_max: rng.pick(&[2, 8, 1_000]),
            pool_bytes: seed % 2 * POOL_BYTES,
            pool_step_bytes: 2 << 10,
            follower_cache_bytes: (seed % 4 == 3).then_some(1 << 10),
            directory_id: Some(Uuid::from_u128(1)),
            // Multiple threads would make the order of recovery syncs nondeterministic.
            sync_threads: 1,
            bug: settings.bug,
            ..StoreOptions::default()
        };
        Sim {
            disk: FaultDisk::new(seed),
            profile: Profile::of(&mut rng),
            rng,
            options,
            store: None,
            logs: BTreeMap::new(),
            replicas: BTreeMap::new(),
            group_commits: Vec::new(),
            moves_journal: false,
            directs: Vec::new(),
            write_backs: Vec::new(),
            prewrite: false,
            checkpoint: None,
            seals: Vec::new(),
            installs: BTreeMap::new(),
            removed_before_checkpoint: BTreeSet::new(),
            now_ms: 1_000_000,
            next_replica: 0,
            template: workload::template(),
            full: false,
            failures_before: 0,
            clean: false,
            recovery_interrupted: false,
            damaged: false,
            journal_damaged: false,
            ends_lost: false,
            loss_may_be_handled: false,
            stats: Stats::default(),
            hasher: DefaultHasher::new(),
            trace: VecDeque::new(),
        }
    }

    pub(crate) fn note(&mut self, line: String) {
        line.hash(&mut self.hasher);
        if self.trace.len() == TRACE_MAX {
            self.trace.pop_front();
        }
        self.trace.push_back(line);
    }

    pub(crate) fn checkpoint_runs(&self) -> bool {
        self.checkpoint.is_some()
    }

    pub(crate) fn store(&self) -> Store {
        self.store.clone().expect("a step runs on an open store")
    }

    pub(crate) fn log(&self, id: u64) -> Arc<RaftLog> {
        self.logs[&id].clone()
    }

    pub(crate) fn replica(&mut self, id: u64) -> &mut Replica {
        self.replicas.get_mut(&id).expect("the id is of the map")
    }

    fn history(&mut self, settings: &Settings) -> Check {
        self.moves_journal = settings.damage.is_none() && self.rng.chance(15);
        self.maybe_schedule_crash();
        self.open()?;
        for _ in 0..settings.steps {
            self.stats.steps += 1;
            self.step()?;
            self.check_after_step()?;
        }
        match self.moves_journal {
            true => self.crash(),
            false => self.damage_episode(settings.damage),
        }
    }

    fn maybe_schedule_crash(&mut self) {
        if self.rng.chance(self.profile.scheduled_crash_percent) {
            let scale = self.rng.pick(&[10, 100, 1_000, 4_000]);
            let ops = self.rng.below(scale);
            self.note(format!("fuse {ops}"));
            self.disk.crash_after(ops);
        }
    }

    fn step(&mut self) -> Check {
        let Profile {
            crash,
            checkpoint,
            checkpoint_step: linger,
            group_commits,
            ..
        } = self.profile;
        let weights = [
            480,
            group_commits,
            group_commits,
            group_commits,
            90,
            checkpoint,
            linger,
            40,
            20,
            6,
            crash,
            4,
            4,
            3,
            3,
            20,
            5,
            60,
        ];
        match self.rng.weighted(&weights) {
            0 => self.step_workload(),
            1 => self.begin_group_commit(),
            2 => self.run_group_commit(),
            3 => self.finish_group_commit(),
            4 => self.step_direct(),
            5 => self.begin_checkpoint(),
            6 => self.step_checkpoint(),
            7 => self.step_seal(),
            8 => {
                let sectors = self.rng.within(1, 40);
                self.disk.writeback(sectors);
                Ok(())
            }
            9 => {
                self.maybe_schedule_crash();
                Ok(())
            }
            10 => self.crash(),
            11 => self.plan_failure(),
            12 => self.change_capacity(),
            13 => self.run_pending_work(),
            14 => self.close(),
            15 => self.step_optional_task(),
            17 => self.step_install(),
            _ => self.check_all(false),
        }
    }

    /// Checks after each step for a disk crash, a poisoned store and newly durable entries.
    fn check_after_step(&mut self) -> Check {
        if self.disk.crashed() {
            return self.crash();
        }
        if let Some(reason) = self.store().poisoned() {
            ensure!(self.write_failed(), "poisoned without a fault: {reason}");
            self.stats.poisoned += 1;
            if self.rng.chance(25) {
                return self.crash();
            }
        }
        self.record_durable()
    }

    /// Whether a write or sync has failed since the store was opened.
    pub(crate) fn write_failed(&self) -> bool {
        self.failures() > self.failures_before
    }

    fn failures(&self) -> u64 {
        let stats = self.disk.stats();
        stats.failed_syncs + stats.write_errors
    }

    /// Checks that the injected faults explain the error.
    pub(crate) fn check_error(&mut self, operation: &str, error: Error) -> Check {
        let allowed = self.disk.crashed()
            || match &error {
                Error::StorageFull { .. } => self.full || self.write_failed(),
                Error::Poisoned { .. } => self.store().poisoned().is_some() || self.damaged,
                _ => self.write_failed(),
            };
        self.note(format!("{operation}: {error}"));
        ensure!(allowed, "{operation}: {error}");
        Ok(())
    }

    fn record_durable(&mut self) -> Check {
        for (id, log) in &self.logs {
            if let Some(replica) = self.replicas.get_mut(id) {
                self.stats.acked += replica.record_durability(log)?;
            }
        }
        Ok(())
    }

    fn begin_group_commit(&mut self) -> Check {
        let closing = self.rng.chance(20);
        if let Err(error) = self
            .store()
            .set_grouped_syncs(self.rng.chance(self.profile.grouped_percent))
        {
            return self.check_error("enabling grouped syncs", error);
        }
        let work = self.store().begin_group_commit(closing);
        self.stats.ring_full += u64::from(work.ring_full);
        self.write_backs.extend(work.write_back);
        self.prewrite |= work.prewrite;
        if work.group_commit.is_none() && work.direct.is_empty() {
            return Ok(());
        }
        self.note(format!(
            "begin cycle {} and {} direct, ring full {}",
            work.group_commit.is_some(),
            work.direct.len(),
            work.ring_full
        ));
        for direct in work.direct {
            self.directs.push((direct, false));
        }
        self.add_group_commit(work.group_commit);
        Ok(())
    }

    fn add_group_commit(&mut self, commit: Option<GroupCommit>) {
        let Some(commit) = commit else { return };
        self.stats.commits_begun += 1;
        let number = self.stats.commits_begun;
        for replica in self.replicas.values_mut() {
            replica.before_commits.insert(number, replica.acked);
        }
        self.group_commits.push((number, commit, false));
    }

    /// Picks a group commit in flight that has run, or one that has not.
    fn pick_group_commit(&mut self, has_run: bool) -> Option<usize> {
        let all = 0..self.group_commits.len();
        let matching: Vec<_> = all
            .filter(|at| self.group_commits[*at].2 == has_run)
            .collect();
        (!matching.is_empty()).then(|| self.rng.pick(&matching))
    }

    fn run_group_commit(&mut self) -> Check {
        let Some(at) = self.pick_group_commit(false) else {
            return Ok(());
        };
        match self.store().run_group_commit(&self.group_commits[at].1) {
            Ok(()) => {
                self.group_commits[at].2 = true;
                self.note(format!("ran cycle {}", self.group_commits[at].0));
                Ok(())
            }
            Err(error) => {
                self.group_commits.remove(at);
                self.check_error("running a cycle", error)
            }
        }
    }

    fn finish_group_commit(&mut self) -> Check {
        let Some(at) = self.pick_group_commit(true) else {
            return Ok(());
        };
        let (number, group_commit, _) = self.group_commits.remove(at);
        self.stats.commits_out_of_order += u64::from(at > 0);
        let durable = |logs: &BTreeMap<u64, Arc<RaftLog>>| -> Vec<_> {
            let of = |(&id, log): (&u64, &Arc<RaftLog>)| (ReplicaId(id), log.durability());
            logs.iter().map(of).collect()
        };
        let before = durable(&self.logs);
        let updates = self.store().finish_group_commit(group_commit);
        self.note(format!("finish cycle {number} {updates:?}"));
        for (before, (id, after)) in before.iter().zip(durable(&self.logs)) {
            ensure!(
                before.1 == after || updates.contains(&(id, after.index)),
                "{id}: became durable up to {after:?}, and nobody is told"
            );
        }
        for replica in self.replicas.values_mut() {
            let before = replica.before_commits.remove(&number).unwrap_or(0);
            replica.before_last_commit = before.min(replica.acked);
        }
        self.record_durable()?;
        for (replica, index) in updates {
            let known = self.replicas.get(&replica.0).filter(|r| !r.removed);
            ensure!(
                known.is_none_or(|r| r.acked >= index),
                "{replica}: told durable {index} of a log that says less"
            );
        }
        Ok(())
    }

    /// Runs optional write-back or prewriting, and syncs an external journal's position.
    fn step_optional_task(&mut self) -> Check {
        if let Err(error) = self.store().sync_journal_position() {
            return self.check_error("syncing the journal's position", error);
        }
        if self.prewrite && self.rng.chance(50) {
            self.prewrite = false;
            return match self.store().prewrite() {
                Ok(()) => {
                    self.stats.prewrites += 1;
                    Ok(())
                }
                Err(error) => self.check_error("zeros ahead of the journal", error),
            };
        }
        if !self.write_backs.is_empty() {
            let at = self.rng.below(self.write_backs.len() as u64) as usize;
            let piece = self.write_backs.swap_remove(at);
            self.store().run_write_back(&piece);
            self.stats.write_backs += 1;
        }
        Ok(())
    }

    fn step_direct(&mut self) -> Check {
        if self.directs.is_empty() {
            return Ok(());
        }
        let at = self.rng.below(self.directs.len() as u64) as usize;
        let store = self.store();
        if !self.directs[at].1 {
            return match store.run_direct(&self.directs[at].0) {
                Ok(()) => {
                    self.directs[at].1 = true;
                    self.note("ran direct".into());
                    Ok(())
                }
                Err(error) => {
                    self.directs.swap_remove(at);
                    self.check_error("a direct sync", error)
                }
            };
        }
        let (direct, _) = self.directs.swap_remove(at);
        store.finish_direct(direct);
        self.note("finish direct".into());
        self.record_durable()
    }

    pub(crate) fn begin_checkpoint(&mut self) -> Check {
        if self.checkpoint.is_none()
            && let Some(mut checkpoint) = self.store().begin_checkpoint()
        {
            let syncs = checkpoint.take_syncs();
            self.note(format!("begin {checkpoint} with {} syncs", syncs.len()));
            self.checkpoint = Some((checkpoint, syncs));
            let removed = self.replicas.iter().filter(|(_, r)| r.removed);
            self.removed_before_checkpoint = removed.map(|(&id, _)| id).collect();
        }
        Ok(())
    }

    pub(crate) fn step_checkpoint(&mut self) -> Check {
        let store = self.store();
        let Some((_, syncs)) = &mut self.checkpoint else {
            return Ok(());
        };
        if let Some(sync) = syncs.pop() {
            return match store.run_checkpoint_sync(&sync) {
                Ok(()) => Ok(()),
                Err(error) => {
                    self.checkpoint = None;
                    self.check_error("a checkpoint's sync", error)
                }
            };
        }
        let Some((checkpoint, _)) = self.checkpoint.take() else {
            return Ok(());
        };
        match store.finish_checkpoint(checkpoint) {
            Ok(()) => {
                self.note("finish checkpoint".into());
                // Erase as early as the store allows. Later operations notice if this poisons it.
                let mut now = std::time::Instant::now();
                for _ in 0..8 {
                    now = store.erase_journal(now).ok().flatten().unwrap_or(now);
                }
                for id in std::mem::take(&mut self.removed_before_checkpoint) {
                    if let Some(replica) = self.replicas.get_mut(&id) {
                        replica.must_be_absent = true;
                    }
                }
                Ok(())
            }
            Err(error) => self.check_error("finishing a checkpoint", error),
        }
    }

    pub(crate) fn step_seal(&mut self) -> Check {
        let store = self.store();
        store.step_pool();
        store.retry_seals();
        if self.rng.chance(50)
            && let Some(seal) = store.begin_seal()
        {
            self.seals.push(seal);
        }
        if self.rng.chance(50) || self.seals.is_empty() {
            return Ok(());
        }
        let at = self.rng.below(self.seals.len() as u64) as usize;
        let seal = self.seals.swap_remove(at);
        match store.run_seal(seal) {
            Ok(()) => {
                self.stats.seals += 1;
                self.note("sealed".into());
                Ok(())
            }
            Err(Error::Damaged { .. }) if self.damaged => Ok(()),
            Err(error) => self.check_error("sealing", error),
        }
    }

    fn plan_failure(&mut self) -> Check {
        let part = self
            .rng
            .pick(&["journal", ".seg", "table", "table", "logs"]);
        let skip = self.rng.below(4);
        let fault = self.rng.pick(&[
            Fault::SyncError,
            Fault::SyncError,
            Fault::SyncFull,
            Fault::WriteError,
        ]);
        self.note(format!("{fault:?} at {part} after {skip}"));
        self.disk.inject(fault, part, skip);
        Ok(())
    }

    fn change_capacity(&mut self) -> Check {
        if self.full {
            self.lift_capacity();
            return Ok(());
        }
        let dir = Path::new(DIR);
        let (Ok(total), Ok(free)) = (self.disk.total_bytes(dir), self.disk.free_bytes(dir)) else {
            return Ok(());
        };
        let spare = self.rng.pick(&[0, 4_096, 30_000, 200_000]);
        self.note(format!("disk full but for {spare}"));
        self.disk.set_capacity(Some(total - free + spare));
        self.full = true;
        self.stats.full_disks += 1;
        Ok(())
    }

    pub(crate) fn lift_capacity(&mut self) {
        self.note("disk is freed".into());
        self.disk.set_capacity(None);
        self.full = false;
    }

    /// Runs all pending work, then checks that everything is durable.
    pub(crate) fn run_pending_work(&mut self) -> Check {
        self.note("settle".into());
        for _ in 0..DRAIN_STEPS_MAX {
            if self.disk.crashed() || self.store().poisoned().is_some() {
                return Ok(());
            }
            if !self.group_commits.is_empty() {
                self.run_group_commit()?;
                self.finish_group_commit()?;
                continue;
            }
            if !self.directs.is_empty() {
                self.step_direct()?;
                continue;
            }
            let work = self.store().begin_group_commit(false);
            if work.is_empty() && work.ring_full {
                self.begin_checkpoint()?;
                while self.checkpoint.is_some() {
                    self.step_checkpoint()?;
                }
                if self.full {
                    self.lift_capacity();
                }
                continue;
            }
            if work.is_empty() {
                return self.check_all_durable();
            }
            self.directs
                .extend(work.direct.into_iter().map(|d| (d, false)));
            self.add_group_commit(work.group_commit);
        }
        Err("what waits never becomes durable".into())
    }

    fn check_all_durable(&mut self) -> Check {
        self.record_durable()?;
        for (id, log) in &self.logs {
            ensure!(
                log.durable_index() == log.last_index() && log.is_hard_state_durable(),
                "r{id}: nothing waits, last {} is durable up to {}, hard state durable: {}",
                log.last_index(),
                log.durable_index(),
                log.is_hard_state_durable()
            );
        }
        Ok(())
    }

    fn close(&mut self) -> Check {
        if self.try_close()? {
            self.crash()?;
        }
        Ok(())
    }

    /// Shuts down cleanly. Returns false if a fault interrupts the shutdown.
    pub(crate) fn try_close(&mut self) -> Check<bool> {
        self.run_pending_work()?;
        if self.rng.chance(50) {
            self.store().retry_seals();
            while let Some(seal) = self.seals.pop().or_else(|| self.store().begin_seal()) {
                if let Err(error) = self.store().run_seal(seal) {
                    self.check_error("sealing", error)?;
                    break;
                }
            }
        }
        while self.checkpoint.is_some() {
            self.step_checkpoint()?;
        }
        if self.disk.crashed() || self.store().poisoned().is_some() {
            return Ok(false);
        }
        if self.rng.chance(50) {
            self.check_leaks()?;
            if self.disk.crashed() || self.store().poisoned().is_some() {
                return Ok(false);
            }
        }
        match self.store().close() {
            Ok(()) => {
                self.note("closed".into());
                self.stats.clean_stops += 1;
                self.clean = true;
                for replica in self.replicas.values_mut() {
                    replica.must_be_absent |= replica.removed;
                }
                Ok(true)
            }
            Err(error) => self.check_error("closing", error).map(|()| false),
        }
    }

    /// Simulates a process kill or power loss and runs recovery, which may also be interrupted.
    pub(crate) fn crash(&mut self) -> Check {
        self.end_process();
        self.open()
    }

    pub(crate) fn end_process(&mut self) {
        self.stats.crashes += 1;
        let kill = self.rng.chance(50);
        let evict = self.rng.chance(20);
        self.note(if kill { "kill" } else { "power loss" }.to_owned());
        // A crashed process cannot clean up staged files.
        self.disk.crash_after(0);
        self.installs.clear();
        if kill {
            self.disk.kill();
            self.stats.kills += 1;
            if evict {
                self.disk.evict_clean();
            }
        } else {
            self.disk.power_loss();
            self.stats.power_losses += 1;
        }
        self.drop_store();
    }

    pub(crate) fn drop_store(&mut self) {
        if let Some(store) = &self.store {
            let stats = store.stats();
            self.stats.cycles += stats.group_commits;
            self.stats.direct_syncs += stats.direct_syncs;
            self.stats.checkpoints += stats.checkpoints;
            self.stats.reused_segments += stats.reused_segments;
            self.stats.laps = self
                .stats
                .laps
                .max(stats.journal_position / JOURNAL_BYTES_MIN);
        }
        self.group_commits.clear();
        self.directs.clear();
        self.write_backs.clear();
        self.prewrite = false;
        self.checkpoint = None;
        self.seals.clear();
        self.installs.clear();
        self.logs.clear();
        self.store = None;
    }

    /// Opens the store, retrying if recovery crashes, and compares all logs with the reference
    /// model.
    pub(crate) fn open(&mut self) -> Check {
        for attempt in 0.. {
            if attempt < RECOVERY_CRASHES_MAX {
                self.maybe_schedule_crash();
            }
            if attempt == 0 && self.write_failed() && self.rng.chance(50) {
                // Recovery from a failed sync must survive a crash during recovery.
                let ops = self.rng.below(60);
                self.note(format!("fuse {ops}"));
                self.disk.crash_after(ops);
            }
            let failures = self.failures();
            let outcome = self.try_open();
            // Recovery starts again by itself after a sync has found the disk full.
            self.recovery_interrupted |= self.failures() > failures;
            let failed = self.write_failed() && outcome.is_err();
            if self.disk.crashed() || failed {
                drop(outcome);
                self.stats.crashes_in_recovery += 1;
                self.recovery_interrupted = true;
                self.end_process();
                continue;
            }
            match outcome {
                Ok(opened) => return self.opened(opened),
                Err(error) if self.full && is_full(&error) => self.lift_capacity(),
                Err(error) => return Err(format!("recovery: {error}")),
            }
        }
        Ok(())
    }

    pub(crate) fn try_open(&mut self) -> Result<Opened, Error> {
        self.failures_before = self.failures();
        let opened = Store::open(
            Arc::new(self.disk.clone()),
            Path::new(DIR),
            self.options.clone(),
        )?;
        if self.moves_journal {
            self.lift_capacity();
            opened.store.move_journal()?;
            self.stats.external_journals += u64::from(opened.store.journal_dir() != Path::new(DIR));
            let elsewhere = format!("/other-{}", opened.store.boot());
            let next = self
                .rng
                .pick(&[None, None, Some(DIR), Some(&elsewhere), Some(&elsewhere)]);
            self.options.journal_dir = next.map(PathBuf::from);
        }
        Ok(opened)
    }

    pub(crate) fn opened(&mut self, opened: Opened) -> Check {
        // Both table formats follow each other in both orders.
        if !opened.store.boot().is_multiple_of(3) {
            opened.store.allow_incremental_tables();
        }
        let report = opened.report;
        self.note(format!("recovered {report:?}"));
        self.logs = opened
            .logs
            .into_iter()
            .map(|log| (log.spec().replica.0, log))
            .collect();
        self.store = Some(opened.store);
        self.stats.tables_lost += u64::from(report.table_lost);
        self.stats.files_deleted += report.files_deleted;
        let clean = std::mem::take(&mut self.clean);
        let uncut = !std::mem::take(&mut self.recovery_interrupted);
        self.ends_lost = report.ends_lost | std::mem::take(&mut self.loss_may_be_handled);
        if self.ends_lost {
            // Truncations recorded in the lost group commits are unknown.
            for replica in self.replicas.values_mut() {
                replica.damaged = true;
            }
        }
        if !self.damaged {
            self.check_report(&report, clean && uncut)?;
        }
        self.check_replicas(clean)?;
        self.check_all(true)?;
        let poisoned = self.store().poisoned();
        ensure!(
            poisoned.is_none() || self.damaged || self.write_failed(),
            "poisoned after recovery: {poisoned:?}"
        );
        Ok(())
    }

    fn check_report(&self, report: &RecoveryReport, clean: bool) -> Check {
        ensure!(
            report.damage.is_empty() && report.foreign.is_empty(),
            "damage without a fault: {report:?}"
        );
        ensure!(!clean || report.clean, "a clean stop is not seen as one");
        Ok(())
    }

    /// Checks that two checkpoints of an idle store leave no unused files.
    fn check_leaks(&mut self) -> Check {
        self.drop_installs();
        for _ in 0..2 {
            self.begin_checkpoint()?;
            while self.checkpoint.is_some() {
                self.step_checkpoint()?;
            }
            if self.disk.crashed() || self.store().poisoned().is_some() {
                return Ok(());
            }
        }
        let stats = self.store().stats();
        let files = self.segment_files().len();
        ensure!(
            files == stats.segments,
            "{files} segment files, {} in use",
            stats.segments
        );
        let mut all = self.disk.files();
        all.retain(|(path, _)| path.extension().is_some_and(|e| e == "ins"));
        ensure!(all.is_empty(), "rows of installs are left: {all:?}");
        Ok(())
    }

    pub(crate) fn segment_files(&self) -> Vec<(PathBuf, u64)> {
        let mut files = self.disk.files();
        files.retain(|(path, _)| path.extension().is_some_and(|e| e == "seg"));
        files
    }

    /// Checks the set of recovered replicas and their contents.
    fn check_replicas(&mut self, clean: bool) -> Check {
        for id in self.logs.keys() {
            ensure!(
                self.replicas.contains_key(id),
                "r{id} came back from the dead"
            );
        }
        // Damage to the frames of the last grouped syncs also looks like a torn write.
        let may_look_torn = self.profile.grouped_percent > 0
            && !clean
            && self.replicas.values().any(|replica| replica.damaged);
        let promise = if self.ends_lost {
            Guarantee::Nothing
        } else if self.journal_damaged || may_look_torn {
            Guarantee::BeforeLastGroupCommit
        } else {
            Guarantee::All
        };
        let damaged = self.damaged;
        let ids: Vec<u64> = self.replicas.keys().copied().collect();
        for id in ids {
            let log = self.logs.get(&id).cloned();
            let replica = self.replica(id);
            let Some(log) = log else {
                let promised = match promise {
                    Guarantee::All => replica.must_exist,
                    Guarantee::BeforeLastGroupCommit => replica.before_last_commit > 0,
                    Guarantee::Nothing => false,
                };
                let lost = promised && !replica.removed;
                ensure!(!lost, "r{id} is lost");
                self.replicas.remove(&id);
                continue;
            };
            ensure!(
                !replica.must_be_absent || promise == Guarantee::Nothing,
                "r{id} was removed and came back"
            );
            replica.removed = false;
            let before = (replica.last(), replica.committed);
            replica.recovered(&log, promise)?;
            let cut = replica.last() < before.0;
            let after = (replica.last(), replica.committed);
            ensure!(
                // Damage is exempt: it may destroy the checkpoint table that held the latest commit
                // index.
                !clean || after == before || damaged,
                "r{id}: a clean stop changed (last, commit) from {before:?} to {after:?}"
            );
            ensure!(
                replica.damaged
                    || log.broken().is_none() && log.segments().quarantined().is_empty(),
                "r{id}: damage without a fault"
            );
            let config = self.log_config();
            log.set_config(config);
            self.stats.tails_cut += u64::from(cut);
        }
        Ok(())
    }

    /// Runs all checks on all logs.
    pub(crate) fn check_all(&mut self, fresh: bool) -> Check {
        let template = self.template;
        let ids: Vec<u64> = self.logs.keys().copied().collect();
        for id in ids {
            let log = self.log(id);
            let max = self.rng.pick(&[1, 5_000, 1 << 20]);
            let time = self.now_ms - self.rng.below(60_000) as i64;
            let first = log.first_stored_index();
            let last = log.last_index();
            let from = if first <= last {
                self.rng.within(first, last)
            } else {
                first
            };
            let every = if self.damaged { 1 } else { 7 };
            let replica = &self.replicas[&id];
            replica.check_indexes_and_offsets(&log)?;
            replica.check_seeks(&log, every)?;
            let skipped = replica.check_reads(&log, log.segments().log_start(), max)?;
            replica.check_time(&log, time)?;
            replica.check_bounds(&log)?;
            replica.check_replay(&log, from)?;
            replica.check_terms(&log)?;
            replica.check_membership(&log)?;
            replica.check_frames(&log, log.first_index(), last, max)?;
            if !replica.damaged {
                replica.check_producers(&log, &template)?;
                replica.check_transactions(&log)?;
            }
            if fresh {
                self.stats.quarantined += skipped.len() as u64;
            }
        }
        ensure!(
            self.disk.stats().mapped_bad_sectors == 0,
            "an unreadable sector was read through the map (INV-11)"
        );
        Ok(())
    }
}

fn is_full(error: &Error) -> bool {
    match error {
        Error::StorageFull { .. } => true,
        Error::Io { source, .. } => source.kind() == std::io::ErrorKind::StorageFull,
        _ => false,
    }
}
