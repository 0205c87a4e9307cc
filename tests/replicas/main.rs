//! A deterministic simulator that runs the real replica, consensus and storage code. Disks lose
//! power, fail, fill and stall. The network drops, duplicates, delays, reorders and partitions.
//!
//! ```text
//! cargo test -p timberline-tests --test replicas                                    a few hundred seeds
//! SIM_SEEDS=10000 cargo test --release -p timberline-tests --test replicas -- --nocapture seeds
//! SIM_SEED=17 cargo test -p timberline-tests --test replicas -- --nocapture seeds   one seed, traced
//! SIM_BUG=AcceptAll cargo test --release … -- --nocapture injected              one injected bug
//! ```
//!
//! The *safety* phase runs at least 2,000 client operations under continuous faults. In the
//! *liveness* phase, faults stop and the cluster must converge in bounded time (`liveness`). The
//! independent `checker` sees only what clients, peers and disks could see.
//!
//! Some producers wait for a response before retrying; others keep five batches in flight, like
//! Kafka clients (`pipelined`). Lagging and new replicas receive snapshots over the same network
//! (`transfer`).
//!
//! Separate scenarios cover `metadata` and corruption at rest, lost and restored `disks`, jumping
//! `clocks`, slow `links`, `transactions`, `compaction`, `tiering` with restore points, `queues`,
//! `delays`, and segment `reuse`.

mod broker;
mod checker;
mod clients;
mod clocks;
mod compaction;
mod delays;
mod disks;
mod faults;
mod flusher;
mod host;
mod injected;
mod lifecycle;
mod links;
mod liveness;
mod members;
mod metadata;
mod network;
mod pipelined;
mod profile;
mod pull;
mod queues;
mod regressions;
mod replicas;
mod reuse;
mod scenario;
mod stats;
mod tiering;
mod transactions;
mod transfer;
mod world;

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use stats::Stats;
use world::Settings;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The default number of seeds.
const SEEDS: u64 = 200;
/// Number of threads. Each runs one seed at a time.
const THREADS: usize = 2;

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Runs seeds on all threads. Returns the total statistics and the failures by seed.
fn run_all(from: u64, count: u64) -> (Stats, Vec<(u64, String)>) {
    let outcomes = on_all_threads(from..from + count, |seed| {
        let outcome = world::run(seed, &Settings::default());
        let failure = outcome.failure.or(outcome.stats.missing_coverage());
        if let Some(reason) = &failure {
            eprintln!("seed {seed}: {reason:.600}");
        }
        (outcome.stats, failure)
    });
    let (mut total, mut failures) = (Stats::default(), Vec::new());
    for (seed, (stats, failure)) in (from..).zip(outcomes) {
        total.add(&stats);
        failures.extend(failure.map(|reason| (seed, reason)));
    }
    (total, failures)
}

/// Runs `work` for each number on all threads, and returns the results in order.
fn on_all_threads<T: Send>(all: Range<u64>, work: impl Fn(u64) -> T + Sync) -> Vec<T> {
    std::panic::set_hook(Box::new(|_| {}));
    let (next, done) = (AtomicU64::new(all.start), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= all.end {
                        return;
                    }
                    let result = work(number);
                    let mut done = done.lock().expect("no thread panics while it holds this");
                    done.push((number, result));
                }
            });
        }
    });
    let _ = std::panic::take_hook();
    let mut done = done.into_inner().expect("no thread panicked");
    done.sort_by_key(|(number, _)| *number);
    done.into_iter().map(|(_, result)| result).collect()
}

fn run_one(seed: u64, settings: Settings) {
    let settings = Settings {
        words: true,
        ..settings
    };
    let outcome = world::run(seed, &settings);
    for line in &outcome.trace {
        eprintln!("{line}");
    }
    for (name, value) in outcome.stats.lines() {
        eprintln!("  {name:20} {value}");
    }
    if let Some(reason) = outcome.failure {
        panic!("seed {seed}: {reason}");
    }
}

#[test]
fn seeds() {
    if let Some(seed) = env("SIM_SEED") {
        return run_one(seed, Settings::default());
    }
    let from = env("SIM_FROM").unwrap_or(0);
    let count = env("SIM_SEEDS").unwrap_or(SEEDS);
    let started = Instant::now();
    let (stats, failures) = run_all(from, count);
    let elapsed = started.elapsed().as_secs_f64();
    eprintln!(
        "{count} seeds in {elapsed:.1} s, {:.0} an hour",
        count as f64 * 3600.0 / elapsed
    );
    for (name, value) in stats.lines() {
        eprintln!("  {name:20} {value}");
        assert!(value > 0 || count < SEEDS, "no history met {name}");
    }
    assert!(
        failures.is_empty(),
        "{} seeds failed: {failures:?}",
        failures.len()
    );
}

#[test]
fn same_seed_gives_same_history() {
    for seed in 0..5 {
        let (once, again) = (
            world::run(seed, &Settings::default()),
            world::run(seed, &Settings::default()),
        );
        assert_eq!(once.hash, again.hash, "seed {seed} went two ways");
        assert_eq!(once.stats, again.stats, "seed {seed} went two ways");
    }
}
