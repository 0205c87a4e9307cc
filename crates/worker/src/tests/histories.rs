//! Randomized simulations of one partition with competing owners, kills, lost disks and failing
//! stores. The committed output must match a failure-free model.
//!
//! `WORKER_SEEDS=1000 cargo test -p timberline-worker --lib -- --include-ignored histories` runs
//! more seeds. A seed
//! determines the input and the owners' actions. Thread scheduling determines when merges finish
//! and which upload a fault hits.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::world::{LARGE_CACHE_BYTES, NOW_MS, World, parse, record, text};
use crate::output::{Ledger, Pending};
use crate::task::Task;
use crate::{Checkpoint, Error, Job, Keyed, Record, Result, Windows};

const RECORDS: i64 = 500;
const MACHINES: usize = 3;
const OUT_OF_ORDER_MS: i64 = 40;
const WINDOW_MS: i64 = 60;
const SLIDE_MS: i64 = 25;

#[derive(Clone, Copy)]
enum Kind {
    Timers,
    Windows,
}

fn job(kind: Kind) -> Job<String> {
    let ms = |ms: i64| Duration::from_millis(ms as u64);
    let source = Job::read("job", "input", parse).out_of_order(ms(OUT_OF_ORDER_MS));
    match kind {
        Kind::Timers => source.process_with_timers(
            |key: &mut Keyed<'_, Vec<u8>, String>, value| {
                let timer = key.time_ms() / 100 * 100 + 100 * (value as i64 % 3);
                match value % 8 {
                    0 => drop(key.take()),
                    1 | 2 => key.set_timer(timer),
                    3 => key.cancel_timer(timer),
                    4 => key.emit(format!("{} has {:?}", text(key.key()), key.get())),
                    _ => key.state().push(value as u8),
                }
            },
            |key| {
                let last = key.state().pop();
                key.emit(format!(
                    "{} at {} drops {last:?}",
                    text(key.key()),
                    key.time_ms()
                ));
            },
        ),
        Kind::Windows => source.windows(
            Windows::sliding(ms(WINDOW_MS), ms(SLIDE_MS)),
            |sum: &mut u64, value| *sum += value,
            |window, sum| {
                [format!(
                    "{} from {} sums to {sum}",
                    text(window.key),
                    window.start_ms
                )]
            },
        ),
    }
}

/// Computes the expected rows and dead letters with in-memory maps.
fn model(kind: Kind, input: &[Record]) -> (Vec<String>, Vec<(i64, &'static str)>) {
    let (mut rows, mut letters, mut watermark) = (Vec::new(), Vec::new(), i64::MIN);
    let mut states: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut timers: BTreeSet<(i64, String)> = BTreeSet::new();
    let mut windows: BTreeMap<(i64, String), u64> = BTreeMap::new();
    for record in input {
        let Ok(event) = parse(record) else {
            letters.push((record.offset, "invalid"));
            continue;
        };
        let (key, time, value) = (text(&event.key).to_owned(), event.time_ms, event.value);
        let timer = (time / 100 * 100 + 100 * (value as i64 % 3), key.clone());
        match (kind, value % 8) {
            (Kind::Timers, 0) => drop(states.remove(&key)),
            (Kind::Timers, 1 | 2) => drop(timers.insert(timer)),
            (Kind::Timers, 3) => drop(timers.remove(&timer)),
            (Kind::Timers, 4) => rows.push(format!("{key} has {:?}", states.get(&key))),
            (Kind::Timers, _) => states.entry(key).or_default().push(value as u8),
            (Kind::Windows, _) => {
                let starts = (time - WINDOW_MS + 1..=time).filter(|start| start % SLIDE_MS == 0);
                let open: Vec<i64> = starts
                    .filter(|start| start + WINDOW_MS > watermark)
                    .collect();
                letters.extend(open.is_empty().then_some((record.offset, "late")));
                open.iter()
                    .for_each(|start| *windows.entry((*start, key.clone())).or_default() += value);
            }
        }
        watermark = watermark.max(time - OUT_OF_ORDER_MS);
        while timers.first().is_some_and(|(at, _)| *at <= watermark) {
            let (at, key) = timers.pop_first().unwrap();
            rows.push(format!(
                "{key} at {at} drops {:?}",
                states.entry(key.clone()).or_default().pop()
            ));
        }
        while windows
            .keys()
            .next()
            .is_some_and(|(start, _)| start + WINDOW_MS <= watermark)
        {
            let ((start, key), sum) = windows.pop_first().unwrap();
            rows.push(format!("{key} from {start} sums to {sum}"));
        }
    }
    (rows, letters)
}

struct History {
    world: World,
    kind: Kind,
    input: Vec<Record>,
    rng: RefCell<SmallRng>,
    fenced: Cell<u32>,
}

impl History {
    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().random_range(0..bound)
    }

    /// Processes some timers and records, and sometimes takes a checkpoint.
    fn work(&self, task: &mut Task<String>) -> Result<()> {
        for _ in 0..self.below(16) {
            if !task.fire_timer()?
                && let Some(record) = self.input.get(task.offset() as usize)
            {
                task.record(record, NOW_MS)?;
            }
        }
        match self.below(6) {
            0 | 1 => Ok(()),
            2 => task.checkpoint(0).map(drop),
            _ => task.checkpoint(LARGE_CACHE_BYTES).map(drop),
        }
    }

    /// Returns `None` on error, and asserts that a worker can recover from the error.
    fn expect_recoverable<T>(&self, result: Result<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        assert!(
            error.is_transient() && !error.to_string().contains("panic"),
            "{error}"
        );
        self.fenced
            .set(self.fenced.get() + u32::from(matches!(error, Error::Fenced { .. })));
        None
    }

    /// Occasionally lets another host claim and process the partition while the caller is paused.
    fn interrupt(&self) {
        if self.below(25) == 0 {
            let opened = self.world.open(MACHINES, job(self.kind));
            self.expect_recoverable(
                opened.and_then(|mut task| (0..6).try_for_each(|_| self.work(&mut task))),
            );
        }
    }
}

/// Wraps access to checkpoints so that the worker may be paused before and after each call.
struct Paused(Rc<History>, Box<dyn Ledger<String>>);

impl Ledger<String> for Paused {
    fn read(&mut self) -> Result<Option<Checkpoint>> {
        self.1.read().inspect(|_| self.0.interrupt())
    }

    fn commit(
        &mut self,
        previous: Option<&Checkpoint>,
        next: &Checkpoint,
        pending: Pending<String>,
    ) -> Result<()> {
        self.0.interrupt();
        self.1
            .commit(previous, next, pending)
            .inspect(|()| self.0.interrupt())
    }
}

fn input(rng: &mut SmallRng) -> Vec<Record> {
    let keys = rng.random_range(3..60);
    let item = |offset| {
        let delay = if rng.random_ratio(1, 10) { 200 } else { 30 };
        let time = offset * 3 - rng.random_range(0..delay);
        // Some keys share the prefix that the cache sorts by first.
        let key = rng.random_range(0..keys);
        let key = format!("{}{key}", ["", "a-long-common-prefix-"][key % 2]);
        match rng.random_ratio(1, 40) {
            true => record(offset, time, &key, "no number"),
            false => record(offset, time, &key, &rng.random_range(0..1_000).to_string()),
        }
    };
    (0..RECORDS).map(item).collect()
}

/// Runs one simulation and returns the number of times an owner was fenced.
fn run(seed: u64, kind: Kind) -> u32 {
    println!("seed {seed}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let history = Rc::new(History {
        world: World::new(seed),
        kind,
        input: input(&mut rng),
        rng: RefCell::new(rng),
        fenced: Cell::new(0),
    });
    let (world, (rows, letters)) = (&history.world, model(kind, &history.input));
    world.faults.per_mille.store(8, Ordering::Relaxed);
    let mut tasks: [Option<Task<String>>; MACHINES] = Default::default();
    let mut machine = 0;
    while world
        .committed()
        .checkpoint
        .is_none_or(|item| item.offset < RECORDS)
    {
        if history.below(7) == 0 {
            machine = history.below(MACHINES);
        }
        tasks[machine] = match tasks[machine].take() {
            Some(task) if history.below(40) == 0 => {
                task.release();
                None
            }
            Some(_) if history.below(20) == 0 => None,
            Some(mut task) => history
                .expect_recoverable(history.work(&mut task))
                .map(|()| task),
            None => {
                let ledger = Box::new(Paused(history.clone(), world.ledger()));
                history.expect_recoverable(world.open_with(machine, job(kind), ledger))
            }
        };
        let committed = world.committed();
        assert!(
            rows.starts_with(&committed.rows),
            "seed {seed}: {:?}",
            committed.rows.last()
        );
    }
    drop(tasks);
    world.faults.per_mille.store(0, Ordering::Relaxed);
    let mut task = world.open(MACHINES + 1, job(kind)).unwrap();
    while task.fire_timer().unwrap() {}
    task.checkpoint(LARGE_CACHE_BYTES).unwrap();
    let committed = world.committed();
    assert_eq!(
        (committed.rows, committed.dead_letters),
        (rows, letters),
        "seed {seed}"
    );
    history.fenced.get()
}

fn check(kind: Kind) {
    let seeds = std::env::var("WORKER_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    let fenced: u32 = (0..seeds).map(|seed| run(seed, kind)).sum();
    assert!(fenced > 0);
}

#[test]
fn state_and_timers_agree_with_the_model() {
    check(Kind::Timers);
}

#[test]
#[ignore = "slow"]
fn windows_and_late_events_agree_with_the_model() {
    check(Kind::Windows);
}
