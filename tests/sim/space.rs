//! Finite disks. After a run with the usual faults, unequal disks are filled to the last sector, as
//! by a version without a margin. Trims alone must then let every partition commit again.

use std::path::Path;

use timberline_storage::ReplicaId;
use timberline_storage::disk::Disk;

use crate::broker::DIR;
use crate::checker::{Check, ensure};
use crate::clients::NO_CLIENT;
use crate::world::{self, Settings, World};

pub(crate) const SPARE_BYTES: u64 = 1 << 20;
const SEEDS: u64 = 10;
/// The time within which trims must restore writes, in ms.
const RECOVERY_MS: u64 = 120_000;

/// What a full follower learns from its leader. Brokers use `Everything`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reclaiming {
    Nothing,
    CommittedTrims,
    Everything,
}

impl World {
    /// Does the work of a broker's `disk-space` task.
    pub(crate) fn reclaim(&mut self, broker: usize) {
        let at = &self.brokers[broker];
        let (Some(mode), Some(running)) = (self.settings.space, &at.running) else {
            return;
        };
        running.store.refill_spare();
        if !at.full || mode == Reclaiming::Nothing {
            return;
        }
        for log in running.store.logs() {
            let Some(group) = self.replicas.get(&log.spec().replica.0).map(|at| at.group) else {
                continue;
            };
            let leader = self.leader(group).filter(|(other, _)| *other != broker);
            let leader =
                leader.and_then(|(at, node)| self.brokers[at].running.as_ref()?.group(node));
            let Some(leader) = leader.filter(|leader| leader.term() == log.hard_state().term)
            else {
                continue;
            };
            let leader = leader.log();
            if mode == Reclaiming::Everything && log.is_commit_stalled() && log.lacks_room() {
                leader.apply_blocked_trims();
                let history = self.checker.history(group);
                history.blocked_trim = history.blocked_trim.max(leader.segments().log_start());
            }
            log.observe_leader(leader.commit_index(), leader.last_index());
            log.delete_obsolete(&leader.obsolete());
        }
    }

    fn advance(&mut self, ms: u64) -> Check {
        let until = self.now + ms;
        while self.now < until {
            self.step()?;
        }
        Ok(())
    }

    fn trim_all(&mut self) -> Check {
        for group in 0..self.groups.len() {
            if let Some((broker, node)) = self.leader(group) {
                self.drive(broker, node, |shard, host| {
                    shard.trim(ReplicaId(node), None, NO_CLIENT, host)
                })?;
            }
        }
        self.advance(8_000)
    }

    pub(crate) fn fill_and_free(&mut self) -> Check {
        let groups = 0..self.groups.len();
        for table in &mut self.groups {
            table.retentions.push((self.now, false));
        }
        self.advance(3_000)?;
        for at in &mut self.brokers {
            let dir = Path::new(DIR);
            let used = at.disk.total_bytes(dir).unwrap_or(0) - at.disk.free_bytes(dir).unwrap_or(0);
            at.disk
                .set_capacity(Some(used + self.rng.within(1 << 20, 2 << 20)));
            at.full = true;
        }
        self.profile.sizes = [0, 0, 1];
        for _ in 0..120 {
            groups
                .clone()
                .try_for_each(|group| self.plain_batch(group))?;
            self.advance(20)?;
        }
        let lost = self.rng.below(self.brokers.len() as u64) as usize;
        let lost = self.rng.chance(50).then_some(lost);
        if let Some(lost) = lost {
            self.keep_down(lost)?;
            self.advance(3_000)?;
            self.trim_all()?;
            self.brokers[lost].kept_down = false;
            self.start(lost)?;
        }
        let deadline = self.now + RECOVERY_MS;
        loop {
            self.trim_all()?;
            match self.unconverged(None) {
                None => break,
                Some(why) => ensure!(self.now < deadline, "the disks stay full: {why}"),
            }
        }
        for group in groups {
            let before = self.checker.history(group).end_offset();
            while self.checker.history(group).end_offset() == before {
                ensure!(
                    self.now < deadline,
                    "g{group} takes no records: {}",
                    self.describe(group)
                );
                self.plain_batch(group)?;
                self.advance(1_000)?;
            }
        }
        self.live_until(self.now + RECOVERY_MS, None)?;
        self.check_converged()
    }
}

fn settings(mode: Reclaiming, seed: u64) -> Settings {
    Settings {
        space: Some(mode),
        tiering: seed % 5 == 4,
        ..Settings::default()
    }
}

#[test]
fn trims_free_full_disks() {
    if let Some(seed) = crate::env("SIM_SEED") {
        return crate::run_one(seed, settings(Reclaiming::Everything, seed));
    }
    let failures = crate::on_all_threads(0..crate::env("SIM_SEEDS").unwrap_or(SEEDS), |seed| {
        let reason = world::run(seed, &settings(Reclaiming::Everything, seed)).failure?;
        Some(format!("seed {seed}: {reason:.600}"))
    });
    let failures = Vec::from_iter(failures.into_iter().flatten());
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn disks_stay_full_unless_blocked_trims_are_applied() {
    for mode in [Reclaiming::Nothing, Reclaiming::CommittedTrims] {
        let failure =
            (0..2 * SEEDS).find_map(|seed| world::run(seed, &settings(mode, seed)).failure);
        let stays_full = failure
            .as_ref()
            .is_some_and(|why| why.contains("the disks stay full"));
        assert!(stays_full, "{mode:?}: {failure:?}");
    }
}
