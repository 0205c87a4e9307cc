//! Runs the seeds of a scenario whose history is a single object.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use timberline_cluster::simulated::Bug;

use crate::{env, on_all_threads};

/// One simulated run.
pub(crate) trait Scenario {
    type Stats: Debug + Default + Send;
    /// The default number of seeds, within which each injected bug must be detected.
    const SEEDS: u64;

    fn create(seed: u64, injected_bug: Option<Bug>, verbose: bool) -> Self;
    fn simulate(&mut self) -> Result<(), String>;
    fn stats(&self) -> Self::Stats;
    fn add(total: &mut Self::Stats, stats: &Self::Stats);
    /// Whether every kind of event has occurred.
    fn is_covered(total: &Self::Stats) -> bool;
}

/// Runs one seed. Returns its statistics and its failure, if any.
fn run<S: Scenario>(seed: u64, bug: Option<Bug>, verbose: bool) -> (S::Stats, Option<String>) {
    let mut history = S::create(seed, bug, verbose);
    let ended = catch_unwind(AssertUnwindSafe(|| history.simulate()));
    let failure = ended.map_or(Some("a panic".to_owned()), Result::err);
    let stats = history.stats();
    if failure.is_some() {
        // Leak the simulation state, because dropping a broken store may panic again.
        std::mem::forget(history);
    }
    (stats, failure)
}

/// Runs the seeds that `SIM_SEED`, or `SIM_FROM` and `SIM_SEEDS` select.
pub(crate) fn seeds<S: Scenario>() {
    if let Some(seed) = env("SIM_SEED") {
        let (stats, failure) = run::<S>(seed, None, true);
        eprintln!("{stats:?}");
        assert_eq!(failure, None, "seed {seed}");
        return;
    }
    let (from, count) = (
        env("SIM_FROM").unwrap_or(0),
        env("SIM_SEEDS").unwrap_or(S::SEEDS),
    );
    let outcomes = on_all_threads(from..from + count, |seed| run::<S>(seed, None, false));
    let (mut total, mut failures) = (S::Stats::default(), Vec::new());
    for (seed, (stats, failure)) in (from..).zip(outcomes) {
        S::add(&mut total, &stats);
        failures.extend(failure.map(|reason| (seed, reason)));
    }
    eprintln!("{count} histories: {total:?}");
    assert!(failures.is_empty(), "{failures:?}");
    assert!(
        S::is_covered(&total) || count < S::SEEDS,
        "some events never occurred: {total:?}"
    );
}

/// Requires a seed that detects each bug.
pub(crate) fn detects<S: Scenario>(bugs: &[Bug]) {
    for &bug in bugs {
        let found =
            (0..S::SEEDS).find_map(|seed| Some((seed, run::<S>(seed, Some(bug), false).1?)));
        let (seed, failure) = found.unwrap_or_else(|| panic!("{bug:?} is missed"));
        eprintln!("  {bug:?}: seed {seed}: {failure:.160}");
    }
}
