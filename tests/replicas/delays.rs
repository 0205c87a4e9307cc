//! Simulates delayed delivery: the real schedule at a series of leaders, on a modeled log and target.
//!
//! Leaders crash or are deposed and keep running. Appends are lost, repeated and overtaken, their
//! responses are lost, and the clock jumps. The checks see only the two logs.

use std::collections::{BTreeMap, BTreeSet};

use harness::rng::Rng;
use timberline_proto::internal::{DeliveryProgress, PendingDelivery};
use timberline_state::delays::release::{Jumps, Release};
use timberline_state::delays::schedule::{BATCH_BYTES, Bug, Entry, Schedule, Step};

use crate::checker::{Check, ensure};
use crate::{env, on_all_threads};

const SEEDS: u64 = 200;
const FAULT_STEPS: usize = 5_000;
const RECOVERY_STEPS: usize = 100_000;
const EPOCH_MS: i64 = 1_800_000_000_000;

enum Slot {
    Record(Entry),
    Copy(Entry),
    Progress(DeliveryProgress),
    /// An aborted record or a marker.
    Gap,
}

struct Leader {
    term: u64,
    schedule: Schedule,
}

#[derive(Default)]
struct World {
    bug: Option<Bug>,
    /// The probability of each fault, in percent.
    faults: u64,
    now_ms: i64,
    log: Vec<Slot>,
    log_start: i64,
    stable: i64,
    term: u64,
    leaders: Vec<Leader>,
    /// Appends that are still on their way to the target.
    network: Vec<(PendingDelivery, Vec<i64>)>,
    /// The target's next sequence for each producer.
    sequences: BTreeMap<i64, i32>,
    /// The times and offsets of the records that the clock has not reached since their append.
    early: BTreeSet<(i64, i64)>,
    undelivered: BTreeSet<i64>,
}

impl World {
    fn produce(&mut self, rng: &mut Rng) {
        let (offset, spread) = (self.log.len() as i64, rng.pick(&[1, 50, 3_000]));
        let time = match rng.below(10) {
            0 => return self.log.push(Slot::Gap),
            1 => 0,
            2 => self.now_ms - rng.below(spread) as i64,
            _ => (self.now_ms + rng.below(spread) as i64) / 10 * 10,
        };
        let bytes = rng.pick(&[10, 10, BATCH_BYTES / 3, 2 * BATCH_BYTES]);
        self.log
            .push(Slot::Record(Entry::new(Some(time), offset, bytes)));
        self.early.insert((time, offset));
        self.undelivered.insert(offset);
    }

    fn elect(&mut self) {
        let progress =
            self.log[self.log_start as usize..]
                .iter()
                .rev()
                .find_map(|slot| match slot {
                    Slot::Progress(progress) => Some(progress.clone()),
                    _ => None,
                });
        self.term += 1;
        self.leaders.push(Leader {
            term: self.term,
            schedule: Schedule::resume(progress.unwrap_or_default(), self.bug),
        });
    }

    /// Appends to the target, unless the batch repeats a sequence.
    fn append(&mut self, batch: &PendingDelivery, offsets: &[i64]) -> Check {
        let next = self.sequences.entry(batch.producer_id).or_default();
        ensure!(batch.sequence <= *next, "a sequence was skipped");
        if batch.sequence < *next {
            return Ok(());
        }
        *next += offsets.len() as i32;
        let mut previous = None;
        for offset in offsets {
            let (Slot::Record(entry) | Slot::Copy(entry)) = self.log[*offset as usize] else {
                return Err(format!("{offset} is not a record"));
            };
            let offset = &entry.offset();
            let key = (entry.time_ms().unwrap_or(0), *offset);
            ensure!(!self.early.contains(&key), "{offset} is early");
            ensure!(
                self.undelivered.remove(offset),
                "{offset} is delivered twice"
            );
            ensure!(
                previous.replace(key) < Some(key),
                "{offset} is out of order"
            );
        }
        Ok(())
    }

    /// Deletes old records, and copies some of those that prevent that.
    fn clean(&mut self, rng: &mut Rng, schedule: &mut Schedule) {
        let wanted = schedule.end() - rng.pick(&[0, 50, 300]);
        let Some((before, progress)) = schedule.plan_deletion(wanted) else {
            return;
        };
        if before > self.log_start && !rng.chance(self.faults) {
            self.log.extend(progress.map(Slot::Progress));
            if !rng.chance(self.faults) {
                self.log_start = before;
            }
        }
        let records = schedule.records_to_copy(wanted, u64::MAX).into_iter();
        self.log
            .extend(records.take(rng.pick(&[0, 0, 3, 30])).map(Slot::Copy));
    }

    fn work(&mut self, rng: &mut Rng, Leader { term, schedule }: &mut Leader) -> Check {
        let leads = *term == self.term;
        if leads {
            schedule.trim(self.log_start);
        }
        for offset in schedule.end()..self.stable.min(schedule.end() + rng.pick(&[3, 10_000])) {
            match self.log[offset as usize] {
                Slot::Record(entry) if !schedule.index(entry) => break,
                Slot::Copy(entry) => {
                    schedule.skip_to(offset + 1);
                    schedule.index_copies(&[(entry, offset)]);
                }
                _ => schedule.skip_to(offset + 1),
            }
        }
        if leads && rng.chance(5) {
            self.clean(rng, schedule);
        }
        match schedule.step(Some(self.now_ms)) {
            Some(Step::AllocateProducer) => {
                schedule.set_producer(Default::default(), rng.next() as i64)
            }
            Some(Step::Store(progress)) if leads && !rng.chance(self.faults) => {
                self.log.push(Slot::Progress(progress));
                if !rng.chance(self.faults) {
                    schedule.stored();
                }
            }
            Some(Step::Send(_, offsets)) if offsets.is_empty() => schedule.sent(false),
            Some(Step::Send(batch, offsets)) if rng.chance(self.faults) => {
                self.network.push((batch, offsets))
            }
            Some(Step::Send(batch, offsets)) => {
                self.append(&batch, &offsets)?;
                if !rng.chance(self.faults) {
                    schedule.sent(true);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn step(&mut self, rng: &mut Rng) -> Check {
        self.now_ms += rng.below(4) as i64;
        self.early = self.early.split_off(&(self.now_ms + 1, 0));
        let has_faults = self.faults > 0;
        match rng.weighted(&[150, 100, 10, 3, 20, 700]) {
            0 if has_faults => self.produce(rng),
            1 => self.stable = self.log.len() as i64,
            2 if has_faults => {
                self.leaders.retain(|_| rng.chance(40));
                self.elect();
            }
            3 if has_faults => self.now_ms += rng.pick(&[-2_000, -50, 50, 2_000]),
            4 if !self.network.is_empty() => {
                let (batch, offsets) = self
                    .network
                    .swap_remove(rng.below(self.network.len() as u64) as usize);
                if rng.chance(60) {
                    self.append(&batch, &offsets)?;
                }
            }
            _ => {
                let mut leader = self
                    .leaders
                    .swap_remove(rng.below(self.leaders.len() as u64) as usize);
                self.work(rng, &mut leader)?;
                self.leaders.push(leader);
            }
        }
        Ok(())
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Check {
    let rng = &mut Rng::new(seed);
    let mut world = World {
        bug,
        faults: rng.pick(&[2, 30]),
        now_ms: EPOCH_MS,
        ..World::default()
    };
    world.elect();
    (0..FAULT_STEPS).try_for_each(|_| world.step(rng))?;
    world.faults = 0;
    for _ in 0..RECOVERY_STEPS {
        world.step(rng)?;
        if world.undelivered.is_empty() && world.network.is_empty() {
            return Ok(());
        }
    }
    Err(format!("{:?} are lost", world.undelivered))
}

/// Appends to a topic with a delay while the clock jumps and the replica moves. A record must be
/// released after the real delay, and soon after it.
fn run_topic(seed: u64) -> Check {
    const DELAY_MS: i64 = 2_000;
    const LATE_MS: i64 = 20;
    let (mut rng, mut release) = (Rng::new(seed), Release::new(DELAY_MS));
    let (mut skew_ms, mut log) = (EPOCH_MS, Vec::<(i64, i64)>::new());
    let (mut jumps, mut moved_ms) = (Jumps::default(), 0);
    for real_ms in 0..10 * DELAY_MS {
        if rng.below(5_000) == 0 {
            skew_ms += rng.pick(&[-86_400_000, 86_400_000]);
        }
        if rng.chance(2) {
            log.push((real_ms, real_ms + skew_ms + rng.pick(&[0, 0, 0, 1 << 35])));
        }
        if rng.below(10_000) == 0 {
            (release, moved_ms) = (Release::new(DELAY_MS), real_ms);
        }
        release.advance(
            (
                real_ms,
                Some(jumps.earliest(real_ms, real_ms + skew_ms, DELAY_MS)),
            ),
            0..log.len() as i64,
            |offset| Some(log[offset as usize].1),
        );
        let (released, withheld) = log.split_at(release.end() as usize);
        ensure!(
            released
                .last()
                .is_none_or(|(at, _)| real_ms >= at + DELAY_MS),
            "early at {real_ms}"
        );
        ensure!(
            withheld
                .first()
                .is_none_or(|(at, _)| real_ms < moved_ms.max(*at) + DELAY_MS + LATE_MS),
            "late at {real_ms}"
        );
    }
    Ok(())
}

#[test]
fn delayed_records_arrive_once_and_never_early() {
    let seeds = env("SIM_SEED").map_or(0..env("SIM_SEEDS").unwrap_or(SEEDS), |seed| seed..seed + 1);
    let outcomes = on_all_threads(seeds, |seed| {
        Some((seed, run(seed, None).and(run_topic(seed)).err()?))
    });
    assert_eq!(Vec::from_iter(outcomes.into_iter().flatten()), []);
}

#[test]
fn injected_delay_bugs_are_detected() {
    for bug in Bug::ALL {
        assert!(
            (0..SEEDS).any(|seed| run(seed, Some(*bug)).is_err()),
            "{bug:?}"
        );
    }
}
