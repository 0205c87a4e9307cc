//! One simulated run of four brokers with injected faults.

use std::sync::Arc;

use harness::rng::Rng;
use timberline_cluster::simulated::{Bug, metadata_log};
use timberline_storage::RaftLog;

use super::agreed::Agreed;
use super::broker::Broker;
use super::repair::{repair, whole};
use super::ship::ship;
use crate::checker::{Check, ensure};
use crate::lifecycle::End;

const BROKERS: i32 = 4;
/// Number of steps in the fault phase.
const STEPS: u64 = 600;
/// Maximum number of passes for the brokers to converge after faults stop.
const PASSES_MAX: usize = 20;

/// Event counts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stats {
    changes: u64,
    kills: u64,
    power_losses: u64,
    old_views: u64,
    damaged: u64,
    /// How often damage prevented metadata from being applied.
    held_up: u64,
    repaired: u64,
    /// How often metadata log segments were deleted.
    cut: u64,
    /// Number of metadata logs copied from another broker.
    shipped: u64,
    /// How often the tombstones of deleted replicas were removed.
    tombstones_removed: u64,
}

impl Stats {
    pub(super) fn add(&mut self, other: &Stats) {
        self.changes += other.changes;
        self.kills += other.kills;
        self.power_losses += other.power_losses;
        self.old_views += other.old_views;
        self.damaged += other.damaged;
        self.held_up += other.held_up;
        self.repaired += other.repaired;
        self.cut += other.cut;
        self.shipped += other.shipped;
        self.tombstones_removed += other.tombstones_removed;
    }

    pub(super) fn is_full(&self) -> bool {
        let all = [
            self.changes,
            self.kills,
            self.power_losses,
            self.old_views,
            self.damaged,
            self.held_up,
            self.repaired,
            self.cut,
            self.shipped,
            self.tombstones_removed,
        ];
        all.iter().all(|met| *met > 0)
    }
}

pub(super) struct History {
    rng: Rng,
    agreed: Agreed,
    brokers: Vec<Broker>,
    pub(super) stats: Stats,
    verbose: bool,
}

impl History {
    pub(super) fn new(seed: u64, injected_bug: Option<Bug>, verbose: bool) -> History {
        History {
            rng: Rng::new(seed),
            agreed: Agreed::new(BROKERS),
            brokers: (0..BROKERS)
                .map(|id| Broker::new(id, seed, injected_bug))
                .collect(),
            stats: Stats::default(),
            verbose,
        }
    }

    fn note(&self, message: impl FnOnce() -> String) {
        if self.verbose {
            eprintln!("{}", message());
        }
    }

    pub(super) fn run(&mut self) -> Check {
        for at in 0..self.brokers.len() {
            self.start(at)?;
        }
        for _ in 0..STEPS {
            let at = self.rng.below(self.brokers.len() as u64) as usize;
            match self
                .rng
                .weighted(&[20, 25, 20, 15, 10, 6, 4, 4, 3, 3, 3, 3])
            {
                0 => {
                    self.stats.changes += u64::from(self.agreed.change(&mut self.rng));
                }
                1 => {
                    let count = self.rng.pick(&[1, 3, 100]);
                    self.brokers[at].receive_metadata(&self.agreed, count)?;
                    self.follow(at)?;
                }
                2 => self.agreed.write(&mut self.rng),
                3 => self.brokers[at].replicate(&self.agreed)?,
                4 => self.brokers[at].sync()?,
                5 => self.try_again(at)?,
                6 => self.confirm(at),
                7 => self.repair(at)?,
                8 => self.restart(at)?,
                9 => self.stats.cut += u64::from(self.brokers[at].trim_metadata()?),
                10 => drop(self.ship(at)?),
                _ => self.report_deleted(at),
            }
            self.brokers[at].check(&self.agreed)?;
        }
        self.converge()
    }

    fn start(&mut self, at: usize) -> Check {
        self.brokers[at].start(&self.agreed)?;
        let lag = self.agreed.last() - self.applied(at);
        self.stats.old_views += u64::from(lag > 0);
        self.note(|| format!("b{at} starts, {lag} entries behind"));
        self.follow(at)
    }

    fn applied(&self, at: usize) -> u64 {
        let running = self.brokers[at].running.as_ref();
        running.map_or(0, |running| running.follower.applied())
    }

    fn follow(&mut self, at: usize) -> Check {
        let broker = &mut self.brokers[at];
        if let Some(running) = &mut broker.running {
            running.is_followed = running.follower.apply_committed();
            self.stats.held_up += u64::from(!running.is_followed);
            ensure!(
                running.is_followed || broker.damaged,
                "b{at}: the metadata can't be followed"
            );
        }
        broker.serve();
        self.note(|| {
            format!(
                "b{at} is at entry {} of {}",
                self.applied(at),
                self.agreed.last()
            )
        });
        self.brokers[at].check(&self.agreed)
    }

    fn try_again(&mut self, at: usize) -> Check {
        if let Some(running) = &mut self.brokers[at].running {
            running.follower.retry_pending();
        }
        self.follow(at)
    }

    /// If this broker's metadata is up to date, simulates verifying that with a majority of the
    /// metadata voters.
    fn confirm(&mut self, at: usize) {
        let is_current = self.applied(at) == self.agreed.last();
        if let Some(running) = self.brokers[at].running.as_mut().filter(|_| is_current) {
            running.follower.confirm();
        }
        self.brokers[at].serve();
    }

    /// Replaces a possibly lagging broker's metadata log with that of an up-to-date broker.
    fn ship(&mut self, at: usize) -> Check<bool> {
        let other = (at + 1) % self.brokers.len();
        self.brokers[other].receive_metadata(&self.agreed, u64::MAX >> 1)?;
        self.follow(other)?;
        let (Some(to), Some(from)) = (&self.brokers[at].running, &self.brokers[other].running)
        else {
            return Ok(false);
        };
        let is_whole = |log: &RaftLog| {
            log.unverified().is_none()
                && log.broken().is_none()
                && log.segments().quarantined().is_empty()
        };
        let is_shipped =
            is_whole(&from.log) && ship((&to.store, &to.log), (&from.store, &from.log))?;
        if is_shipped {
            self.stats.shipped += 1;
            let (first, last) = (to.log.first_stored_index(), to.log.last_index());
            self.note(|| format!("b{at} gets entries {first} to {last} of b{other}"));
        }
        self.follow(at)?;
        Ok(is_shipped)
    }

    /// Has a broker report the replicas that it has permanently deleted.
    fn report_deleted(&mut self, at: usize) {
        let running = self.brokers[at].running.as_ref();
        let buried = running.map_or_else(Vec::new, |running| running.follower.deleted_replicas());
        self.stats.tombstones_removed += u64::from(self.agreed.remove_tombstones(&buried));
    }

    /// Crashes and restarts a broker, possibly damaging its disk in between.
    fn restart(&mut self, at: usize) -> Check {
        let end = self.rng.pick(&[End::Kill, End::PowerLoss]);
        match end {
            End::Kill => self.stats.kills += 1,
            End::PowerLoss => self.stats.power_losses += 1,
        }
        self.note(|| format!("b{at}: {end:?}"));
        self.brokers[at].end(end);
        // Damage only one replica, so that the others keep all of their data.
        if self.brokers.iter().all(|broker| !broker.damaged) && self.rng.chance(50) {
            self.damage(at)?;
        }
        self.start(at)
    }

    /// Corrupts bytes in a log.
    fn damage(&mut self, at: usize) -> Check {
        let broker = &mut self.brokers[at];
        let files = broker.disk.files().into_iter();
        let segments = files.filter(|(path, _)| path.extension().is_some_and(|end| end == "seg"));
        let segments: Vec<_> = segments.map(|(path, _)| path).collect();
        if segments.is_empty() {
            return Ok(());
        }
        let metadata = metadata_log().topic.simple().to_string();
        let of_metadata = segments
            .iter()
            .filter(|path| path.to_string_lossy().contains(&metadata));
        let of_metadata: Vec<_> = of_metadata.cloned().collect();
        let segments = match of_metadata.is_empty() || self.rng.chance(50) {
            true => segments,
            false => of_metadata,
        };
        let path = &segments[self.rng.below(segments.len() as u64) as usize];
        let bytes = broker.disk.raw_device(path).map_err(|e| e.to_string())?;
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let sector = self.rng.below(used as u64 + 1) / 512;
        let rotten = broker.disk.rot(path, sector, self.rng.next());
        rotten.map_err(|e| e.to_string())?;
        broker.damaged = true;
        self.stats.damaged += 1;
        self.note(|| format!("b{at}: sector {sector} of {} goes bad", path.display()));
        Ok(())
    }

    fn repair(&mut self, at: usize) -> Check {
        if !self.brokers[at].may_need_repair() {
            return Ok(());
        }
        // Ensure that another broker is up to date and has the missing data.
        let other = (at + 1) % self.brokers.len();
        self.brokers[other].receive_metadata(&self.agreed, u64::MAX >> 1)?;
        self.follow(other)?;
        self.brokers[other].replicate(&self.agreed)?;
        let running = self.brokers.iter().enumerate();
        let running = running.filter_map(|(id, broker)| Some((id, broker.running.as_ref()?)));
        let others = running.filter(|(id, _)| *id != at);
        let others: Vec<Arc<RaftLog>> = others
            .flat_map(|(_, running)| running.store.logs())
            .collect();
        let Some(running) = &self.brokers[at].running else {
            return Ok(());
        };
        let (mut all_whole, mut cut_off) = (true, false);
        for log in running.store.logs() {
            let key = (log.spec().topic, log.spec().partition as i32);
            let all = match *log.spec() == metadata_log() {
                true => self.agreed.last(),
                false => self.agreed.records[&key].batches.len() as u64 + 1,
            };
            let Some(source) = whole(&others, &log, all) else {
                all_whole = false;
                continue;
            };
            match repair(&running.store, &log, &source)? {
                Some(missing) => self.stats.repaired += u64::from(missing > 0),
                None => cut_off = true,
            }
        }
        if cut_off {
            all_whole &= self.ship(at)?;
        }
        // A power loss would undo an unsynced repair and expose the damage again.
        self.brokers[at].sync()?;
        self.note(|| format!("b{at} is mended: {all_whole}"));
        self.brokers[at].damaged = !all_whole;
        self.try_again(at)
    }

    fn converge(&mut self) -> Check {
        for _ in 0..PASSES_MAX {
            for at in 0..self.brokers.len() {
                self.brokers[at].receive_metadata(&self.agreed, u64::MAX >> 1)?;
                self.try_again(at)?;
                self.brokers[at].replicate(&self.agreed)?;
                self.repair(at)?;
                self.confirm(at);
            }
            if self.unconverged().is_none() {
                return Ok(());
            }
        }
        Err(self.unconverged().unwrap_or_default())
    }

    fn unconverged(&self) -> Option<String> {
        let mut brokers = self.brokers.iter();
        brokers.find_map(|broker| {
            let reason = broker.unconverged(&self.agreed)?;
            Some(format!("b{} does not come to rest: it {reason}", broker.id))
        })
    }
}
