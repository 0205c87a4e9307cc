//! Simulates five or more brokers whose disks are lost and restored one at a time, while others
//! crash or stall and replicas move. Uses the real replica, consensus, storage and metadata code.
//!
//! ```text
//! SIM_SEEDS=10000 cargo test --release -p timberline-tests --test sim -- --nocapture disks::seeds
//! SIM_SEED=17 cargo test -p timberline-tests --test sim -- --nocapture disks::seeds   # traced
//! ```
//!
//! Each round loses one disk and ends when all replicas are in sync. Metadata consensus is modeled
//! (`decided`), since other scenarios test it. `broker` is one broker, and `host` collects its
//! replicas' output.
//!
//! **Checked.** A replica is created once, on one disk, and never participates after being marked
//! lost. With all brokers up, every partition soon has a leader and is in sync. Every acknowledged
//! record is at its reported offset.

mod broker;
mod decided;
mod history;
mod host;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use timberline_node::simulated::Bug;

use history::{History, Stats};

/// The default number of seeds.
const SEEDS: u64 = 40;
/// The number of seeds within which an injected bug must be detected.
const INJECTED_BUG_SEEDS: u64 = 40;

/// Runs one seed. Returns its statistics and its failure, if any.
fn run(seed: u64, injected_bug: Option<Bug>, verbose: bool) -> (Stats, Option<String>) {
    let mut history = History::new(seed, injected_bug, verbose);
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| history.run()));
    let failure = match ended {
        Ok(outcome) => outcome.err(),
        Err(_) => Some("a panic".to_owned()),
    };
    let stats = history.stats;
    if failure.is_some() {
        // Leak the simulation state, because dropping a broken store may panic again.
        std::mem::forget(history);
    }
    (stats, failure)
}

#[test]
fn seeds() {
    if let Some(seed) = crate::env("SIM_SEED") {
        let (stats, failure) = run(seed, None, true);
        eprintln!("{stats:?}");
        assert_eq!(failure, None, "seed {seed}");
        return;
    }
    let from = crate::env("SIM_FROM").unwrap_or(0);
    let until = from + crate::env("SIM_SEEDS").unwrap_or(SEEDS);
    let next = AtomicU64::new(from);
    let met = Mutex::new((Stats::default(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..crate::THREADS {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= until {
                        return;
                    }
                    let (stats, failure) = run(seed, None, false);
                    let mut met = met.lock().unwrap_or_else(PoisonError::into_inner);
                    met.0.add(&stats);
                    met.1.extend(failure.map(|reason| (seed, reason)));
                }
            });
        }
    });
    let (stats, failures) = met.into_inner().unwrap_or_else(PoisonError::into_inner);
    eprintln!("{} histories: {stats:?}", until - from);
    assert!(failures.is_empty(), "{failures:?}");
    assert!(stats.is_full() || until - from < SEEDS, "hollow: {stats:?}");
}

#[test]
fn injected_bugs_are_detected() {
    for bug in [Bug::MakeUnconfirmed, Bug::KeepLost] {
        let mut found =
            (0..INJECTED_BUG_SEEDS).filter_map(|seed| Some((seed, run(seed, Some(bug), false).1?)));
        let (seed, failure) = found.next().unwrap_or_else(|| panic!("{bug:?} is missed"));
        eprintln!("  {bug:?}: seed {seed}: {failure:.160}");
    }
}
