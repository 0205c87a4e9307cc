//! Crash tests: seeded runs of a store on a disk that loses power, fails, fills up and corrupts
//! data. Each run is checked against a reference model that records every entry.
//!
//! ```text
//! cargo test -p timberline-tests --test crash                                   a few thousand crash points
//! CRASH_SEEDS=10000 cargo test --release -p timberline-tests --test crash -- --nocapture seeds
//! CRASH_SEEDS=4000 CRASH_STEPS=300 CRASH_DAMAGE=3 …                  short runs that end with one kind of damage
//! CRASH_SEED=17 cargo test -p timberline-tests --test crash -- --nocapture seeds     one seed, with its trace
//! ```

mod compaction;
mod damage;
mod full;
mod injected;
mod installs;
mod lost;
mod oracle;
#[cfg(test)]
mod pool;
mod regressions;
mod sim;
mod transactions;
mod unreadable;
mod workload;

use std::time::Instant;

use harness::rng;
use sim::{Settings, Stats};

/// The number of seeds in a default test run.
const SEEDS: u64 = 120;

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn seeds() {
    let plain = Settings::default();
    let settings = Settings {
        steps: env("CRASH_STEPS").map_or(plain.steps, |n| n as u32),
        damage: env("CRASH_DAMAGE").map(|n| n as usize),
        ..plain
    };
    let (from, count) = match env("CRASH_SEED") {
        Some(seed) => (seed, 1),
        None => (
            env("CRASH_FROM").unwrap_or(0),
            env("CRASH_SEEDS").unwrap_or(SEEDS),
        ),
    };
    let started = Instant::now();
    let mut stats = Stats::default();
    for seed in from..from + count {
        let outcome = sim::run(seed, &settings);
        stats.add(&outcome.stats);
        if let Some(reason) = outcome.failure {
            for line in &outcome.trace {
                eprintln!("  {line}");
            }
            panic!("seed {seed}: {reason}");
        }
    }
    let elapsed = started.elapsed().as_secs_f64();
    eprintln!(
        "{count} seeds in {elapsed:.1} s, {:.0} an hour",
        count as f64 * 3600.0 / elapsed
    );
    for (name, value) in stats.lines() {
        eprintln!("  {name:20} {value}");
        // Logs with an unverifiable last entry are rare, so only long runs and a dedicated test
        // must cover them.
        let rare = name == "broken_logs";
        assert!(
            value > 0 || rare || count < SEEDS || settings.damage.is_some(),
            "no history met {name}"
        );
    }
}

#[test]
fn same_seed_gives_same_history() {
    let settings = Settings::default();
    for seed in 0..10 {
        let (once, again) = (sim::run(seed, &settings), sim::run(seed, &settings));
        assert_eq!(once.failure, None, "seed {seed}");
        assert_eq!(once.hash, again.hash, "seed {seed} went two ways");
        assert_ne!(once.hash, sim::run(seed + 1, &settings).hash);
    }
}

/// Data that existed only in the journal is lost, and the loss is reported. Long simulated runs
/// rarely reach this case.
#[test]
fn histories_that_end_with_a_damaged_journal() {
    let settings = Settings {
        steps: 300,
        damage: Some(damage::JOURNAL),
        ..Settings::default()
    };
    for seed in 0..200 {
        assert_eq!(sim::run(seed, &settings).failure, None, "seed {seed}");
    }
}
