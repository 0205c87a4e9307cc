//! Simulates one share partition: the real delivery state machine at a series of leaders, the real
//! coordinator on a modeled log, workers that misbehave, and a dead-letter topic.
//!
//! Messages are lost, duplicated and delayed. Deposed leaders keep serving their workers, the
//! coordinator crashes, records are trimmed and compacted, the wall clock jumps, leaders hand over
//! their locks, and an operator intervenes. Then the faults stop, and every record must finish.
//!
//! The actors are in `coordinator`, `leader` and `workers`. `checker` sees only deliveries,
//! confirmations, the coordinator's committed records and the dead-letter topic.

mod checker;
mod coordinator;
mod leader;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;

use harness::rng::Rng;
use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_state::machine::Now;
use timberline_state::queues::bugs::Bug;
use timberline_state::queues::settings::QueueSettings;

use self::checker::Checker;
use self::coordinator::Coordinator;
use self::leader::Leader;
use self::workers::Worker;
use crate::checker::{Check, ensure};
use crate::{env, on_all_threads};

const SEEDS: u64 = 200;
const FAULT_STEPS: u64 = 6_000;
/// The number of steps within which all records must finish once the faults have stopped.
const RECOVERY_STEPS: u64 = 200_000;
const WORKERS: usize = 5;
const LOCK_MS: u64 = 1_000;

/// A leader's index, and the number of its request.
type Caller = (usize, u64);

#[derive(Clone)]
enum Message {
    Command(Caller, Box<pb::QueueCommand>),
    Reply(Caller, Box<pb::QueueReply>),
    Append(usize, pb::Forwarding),
    /// Whether the dead-letter topic has the batch.
    Appended(usize, pb::Forwarding, bool),
}

/// An offset of the source partition.
#[derive(Clone, Copy, PartialEq)]
enum Slot {
    Record(Option<u64>),
    /// A transaction marker or a compacted record.
    Gap,
}

impl Slot {
    fn key(self) -> Option<u64> {
        match self {
            Slot::Record(key) => key,
            Slot::Gap => None,
        }
    }
}

struct World {
    rng: Rng,
    settings: Arc<QueueSettings>,
    has_faults: bool,
    has_clock_jumps: bool,
    mono_ms: u64,
    skew_ms: i64,
    log: Vec<Slot>,
    log_start: i64,
    term: u64,
    /// Every load so far. Those that have ended are `None`.
    leaders: Vec<Option<Leader>>,
    coordinator: Coordinator,
    workers: Vec<Worker>,
    /// Messages by their time of arrival and a serial number.
    network: BTreeMap<(u64, u64), Message>,
    serial: u64,
    /// The next sequence number of each producer of the dead-letter topic.
    sequences: BTreeMap<i64, i32>,
    checker: Checker,
}

fn settings(rng: &mut Rng, bug: Option<Bug>) -> QueueSettings {
    let lock_ms = LOCK_MS.to_string();
    let values = [
        ("share.record.lock.duration.ms", lock_ms.as_str()),
        ("share.delivery.count.limit", rng.pick(&["1", "2", "4"])),
        ("share.retry.backoff.ms", rng.pick(&["", "50", "200,900"])),
        ("share.ordering", rng.pick(&["key", "none"])),
        ("share.partition.max.record.locks", rng.pick(&["5", "60"])),
        (
            "share.partition.max.unfinished.records",
            rng.pick(&["20", "100000"]),
        ),
    ];
    let values = values.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let mut settings = QueueSettings::resolve(&values.into());
    settings.bug = bug;
    settings
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> World {
        let mut rng = Rng::new(seed);
        let settings = Arc::new(settings(&mut rng, bug));
        World {
            has_clock_jumps: rng.chance(25),
            rng,
            has_faults: true,
            mono_ms: 0,
            skew_ms: 1_800_000_000_000,
            log: Vec::new(),
            log_start: 0,
            term: 1,
            leaders: Vec::new(),
            coordinator: Coordinator::new(bug),
            workers: (0..WORKERS).map(|_| Worker::default()).collect(),
            network: BTreeMap::new(),
            serial: 0,
            sequences: BTreeMap::new(),
            checker: Checker::new(Arc::clone(&settings)),
            settings,
        }
    }

    fn now(&self) -> Now {
        Now {
            mono_ms: self.mono_ms,
            wall_ms: self.mono_ms as i64 + self.skew_ms,
            ..Now::default()
        }
    }

    fn fresh_id(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Whether a fault with this probability happens now.
    fn fault(&mut self, percent: u64) -> bool {
        self.has_faults && self.rng.chance(percent)
    }

    fn send(&mut self, message: Message) {
        // The transport repeats no call, but leaders repeat everything except loads.
        let is_load = matches!(&message, Message::Command(_, command) if matches!(command.kind, Some(Kind::Load(_))));
        let copies = 1 + usize::from(self.fault(8) && !is_load) - usize::from(self.fault(8));
        for _ in 0..copies {
            let delay_max = if self.fault(5) { 1_500 } else { 6 };
            let arrival = self.mono_ms + self.rng.below(delay_max);
            let key = (arrival, self.fresh_id());
            self.network.insert(key, message.clone());
        }
    }

    fn receive(&mut self, message: Message) -> Check {
        match message {
            Message::Command(caller, command) => {
                self.coordinator.input(self.now(), caller, command)
            }
            Message::Reply(caller, reply) => self.on_reply(caller, *reply)?,
            Message::Append(leader, batch) => {
                let next = self.sequences.entry(batch.producer_id).or_default();
                if batch.sequence == *next {
                    *next += batch.offsets.len() as i32;
                    self.checker.copied(&batch.offsets);
                }
                let is_stored = batch.sequence < *next;
                self.send(Message::Appended(leader, batch, is_stored));
            }
            Message::Appended(leader, batch, is_stored) => {
                self.on_append(leader, &batch, is_stored)
            }
        }
        Ok(())
    }

    fn produce(&mut self) {
        for _ in 0..self.rng.within(1, 6) {
            self.log.push(match self.rng.below(10) {
                0 => Slot::Gap,
                1 => Slot::Record(None),
                _ => Slot::Record(Some(self.rng.below(12))),
            });
        }
    }

    fn inject_fault(&mut self) -> Check {
        let end = self.log.len() as u64;
        match self.rng.weighted(&[20, 15, 25, 2, 8, 5, 15, 10, 25]) {
            0 => self.term += 1,
            1 => self.crash_leader(),
            2 => self.crash_coordinator()?,
            3 => self.log_start = self.log_start.max(self.rng.below(end + 1) as i64 / 2),
            4 if end > 0 => self.log[self.rng.below(end) as usize] = Slot::Gap,
            5 if self.has_clock_jumps => {
                self.skew_ms += self.rng.pick(&[-86_400_000, -500, 500, 86_400_000]);
                self.checker.clock_jumped();
            }
            7 => self.plan_leader_change(),
            8 => self.intervene()?,
            _ => self.redrive(),
        }
        Ok(())
    }

    fn step(&mut self) -> Check {
        self.mono_ms += self.rng.below(4);
        while let Some(entry) = self.network.first_entry()
            && entry.key().0 <= self.mono_ms
        {
            let message = entry.remove();
            self.receive(message)?;
        }
        match self.rng.weighted(&[250, 700, 40, 10]) {
            0 => self.commit()?,
            1 => self.step_worker()?,
            2 if self.has_faults => self.produce(),
            3 if self.has_faults => self.inject_fault()?,
            _ => {}
        }
        self.step_leaders()
    }

    fn run(&mut self) -> Check {
        (0..FAULT_STEPS).try_for_each(|_| self.step())?;
        self.has_faults = false;
        for _ in 0..RECOVERY_STEPS {
            self.step()?;
            if self.is_settled() {
                let described = self.coordinator.describe(self.now());
                return self.checker.finish(&self.log, self.log_start, &described);
            }
        }
        let described = self.coordinator.describe(self.now());
        ensure!(false, "the queue does not finish: {described:?}");
        Ok(())
    }
}

#[test]
fn queues_survive_faults() {
    let seeds = match env("SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env("SIM_SEEDS").unwrap_or(SEEDS),
    };
    let outcomes = on_all_threads(seeds.clone(), |seed| {
        let mut world = World::new(seed, None);
        let failure = world.run().err();
        let failure = failure.map(|reason| format!("seed {seed}: {reason}"));
        (failure, world.checker.coverage)
    });
    let (mut failures, mut coverage) = (Vec::new(), BTreeMap::<_, u64>::new());
    for (failure, counts) in outcomes {
        failures.extend(failure);
        for (event, count) in counts {
            *coverage.entry(event).or_default() += count;
        }
    }
    eprintln!("{coverage:#?}");
    assert!(failures.is_empty(), "{failures:#?}");
    if seeds.end - seeds.start >= SEEDS {
        assert_eq!(coverage.len(), checker::EVENTS, "{coverage:?}");
    }
}

#[test]
fn injected_queue_bugs_are_detected() {
    let only = std::env::var("SIM_BUG").unwrap_or_default();
    let missed = on_all_threads(0..Bug::ALL.len() as u64, |index| {
        let bug = Bug::ALL[index as usize];
        if !format!("{bug:?}").contains(&only) {
            return None;
        }
        let detects = |seed| Some((seed, World::new(seed, Some(bug)).run().err()?));
        let Some((seed, failure)) = (0..SEEDS).find_map(detects) else {
            return Some(bug);
        };
        eprintln!("  {bug:?}: seed {seed}: {failure:.160}");
        None
    });
    let missed: Vec<Bug> = missed.into_iter().flatten().collect();
    assert!(missed.is_empty(), "not found in {SEEDS} seeds: {missed:?}");
}
