//! Simulates segment reuse. All groups belong to one topic with short retention, so files move
//! between logs.
//!
//! **Additional checks.** Data held by a slow reader never changes. After each reuse, a copy of the
//! disk is recovered without checkpoint tables or journal, and logs that have grown must show no
//! damage.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use timberline_storage::bugs::Bug;
use timberline_storage::disk::HeldSlices;
use timberline_storage::{RaftLog, ReplicaId, Result, Store};

use crate::broker::DIR;
use crate::checker::{Check, ensure};
use crate::world::{self, InjectedBug, Settings, World};

/// The default number of seeds, within which an injected bug must also be detected.
const SEEDS: u64 = 16;
/// How long a slow reader holds its data, and the interval between slow readers on a broker, in ms.
const HELD_MS: u64 = 6_000;
const READ_EVERY_MS: u64 = 3_000;

/// The state tracked for one broker incarnation.
#[derive(Default)]
pub(crate) struct ReuseWatch {
    incarnation: u64,
    /// The data that slow readers hold, with the time of each read, oldest first.
    held: VecDeque<(u64, HeldSlices)>,
    /// The number of reused files and the end of each log at the last check.
    reused: u64,
    ends: BTreeMap<ReplicaId, u64>,
}

/// The state of the segment reuse checks, keyed by broker.
pub(crate) type ReuseWatches = BTreeMap<usize, ReuseWatch>;

/// Reads all of a log's entries, whether committed or not.
fn read_through(log: &Arc<RaftLog>) -> Result<()> {
    log.commit_to(log.last_index());
    let mut cursor = log.records().cursor(log.segments().log_start());
    while !log
        .records()
        .read_blocking(&mut cursor, 1 << 20)?
        .is_empty()
    {}
    Ok(())
}

impl World {
    /// Runs the segment reuse checks during broker maintenance.
    pub(crate) fn watch_reuse(&mut self, broker: usize) -> Check {
        let at = &self.brokers[broker];
        let watch = self.reuse.entry(broker).or_default();
        if watch.incarnation != at.incarnation {
            *watch = ReuseWatch {
                incarnation: at.incarnation,
                ..ReuseWatch::default()
            };
        }
        // After a failed sync, the contents of the page cache may change.
        let (Some(running), 0, false) = (&at.running, at.failures(), self.calm) else {
            watch.held.clear();
            return Ok(());
        };
        for (since, held) in &watch.held {
            ensure!(
                held.is_unchanged(),
                "b{broker}: bytes have changed that a reader has held since {since}"
            );
        }
        watch.held.retain(|(since, _)| self.now < since + HELD_MS);
        let logs = running.store.logs();
        let newest = watch.held.back();
        if !logs.is_empty() && newest.is_none_or(|(since, _)| self.now >= since + READ_EVERY_MS) {
            let log = &logs[self.rng.below(logs.len() as u64) as usize];
            let held = at.disk.hold_slices(|| {
                // Ignore read errors, because other readers check for them.
                let _ = log
                    .records()
                    .read_blocking(&mut log.records().cursor(log.segments().log_start()), 2_000);
            });
            watch.held.push_back((self.now, held));
        }
        // A log not written since a power loss may end in its own torn frames, which look like
        // damage without the checkpoint tables.
        let mut grown = Vec::new();
        for log in &logs {
            let (replica, end) = (log.spec().replica, log.last_index());
            if watch.ends.insert(replica, end).is_some_and(|was| was < end) {
                grown.push(replica);
            }
        }
        let reused = running.store.stats().reused_segments;
        match std::mem::replace(&mut watch.reused, reused) < reused {
            true => self.recover_from_frames(broker, &grown),
            false => Ok(()),
        }
    }

    fn recover_from_frames(&self, broker: usize, replicas: &[ReplicaId]) -> Check {
        let at = &self.brokers[broker];
        let disk = at.disk.fork(self.now);
        disk.forget_planned();
        disk.set_capacity(None);
        disk.kill();
        for name in ["table.0", "table.1", "journal"] {
            let deleted = disk.delete_outside(&Path::new(DIR).join(name));
            deleted.map_err(|error| format!("b{broker}: {name}: {error}"))?;
        }
        let opened = Store::open(Arc::new(disk), Path::new(DIR), at.options.clone());
        let opened = opened.map_err(|error| format!("b{broker} without tables: {error}"))?;
        for &replica in replicas {
            let log = opened.store.log(replica);
            let log = log.ok_or_else(|| format!("{replica} is gone without tables"))?;
            read_through(&log).map_err(|error| format!("{replica} without tables: {error}"))?;
        }
        Ok(())
    }
}

fn settings(bug: Option<Bug>) -> Settings {
    Settings {
        reuse: true,
        injected_bug: bug.map(InjectedBug::Storage),
        ..Settings::default()
    }
}

#[test]
fn histories() {
    if let Some(seed) = crate::env("SIM_SEED") {
        return crate::run_one(seed, settings(None));
    }
    let from = crate::env("SIM_FROM").unwrap_or(0);
    let seeds = from..from + crate::env("SIM_SEEDS").unwrap_or(SEEDS);
    let (mut reused, mut failures) = (0, Vec::new());
    let run = |seed| (seed, world::run(seed, &settings(None)));
    for (seed, outcome) in crate::on_all_threads(seeds, run) {
        reused += outcome.stats.reused_segments;
        let failure = outcome.failure;
        failures.extend(failure.map(|reason| format!("seed {seed}: {reason:.600}")));
    }
    eprintln!("{reused} files were reused");
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(reused > 0);
}

#[test]
fn injected_bugs_are_detected() {
    for (bug, shows_as) in [
        (Bug::ReuseHeld, "a reader has held"),
        (Bug::ReuseAhead, "without tables"),
    ] {
        let fails = |seed| Some((seed, world::run(seed, &settings(Some(bug))).failure?));
        let found = (0..SEEDS).find_map(fails);
        let (seed, failure) = found.unwrap_or_else(|| panic!("{bug:?} is missed"));
        eprintln!("  {bug:?}: seed {seed}: {failure:.160}");
        assert!(
            failure.contains(shows_as),
            "{bug:?}: seed {seed}: {failure}"
        );
    }
}
