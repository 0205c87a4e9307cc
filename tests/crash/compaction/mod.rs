//! Compaction on three replicas whose disks crash, fill up, corrupt data, lose checkpoint tables
//! and revert to older copies.
//!
//! Raft is not simulated: any up-to-date replica may append an entry, which commits immediately and
//! reaches the others later. Passes, checkpoints, snapshots and repairs are interleaved step by
//! step, and readers move between replicas.
//!
//! `replica` wraps one store, and `history` drives all three.

mod history;
mod replica;

use std::collections::BTreeMap;

use timberline_storage::bugs::Bug;

use crate::env;

/// The number of seeds in a default test run.
const SEEDS: u64 = 40;
/// The number of simulated runs within which an injected bug must be detected.
const DETECTION_SEEDS_MAX: u64 = 400;

#[test]
fn histories() {
    let from = env("CRASH_SEED").or(env("CRASH_FROM")).unwrap_or(0);
    let count = env("CRASH_SEED").map_or(env("CRASH_SEEDS").unwrap_or(SEEDS), |_| 1);
    let (mut coverage, mut failures) = (BTreeMap::<_, u64>::new(), Vec::new());
    for seed in from..from + count {
        match history::run(seed, None, count == 1) {
            Ok(counts) => counts
                .into_iter()
                .for_each(|(counter, times)| *coverage.entry(counter).or_default() += times),
            Err(reason) => {
                eprintln!("seed {seed}: {reason}");
                failures.push(seed);
            }
        }
    }
    eprintln!("{count} histories: {coverage:#?}");
    assert!(failures.is_empty(), "seeds {failures:?}");
    assert!(
        coverage.len() == history::COVERAGE_COUNTERS || count < SEEDS,
        "something was never met"
    );
}

#[test]
fn histories_that_found_faults() {
    for (seed, fault) in [
        (
            9,
            "files are further than the last decision that is known to be committed",
        ),
        (266, "retention deletes a file that a pass opens again"),
        (468, "both sources of a repair have lost their tables"),
        (472, "files are further than a pass whose keys do not fit"),
        (1741, "the disk is full when a reused file gets its header"),
        (
            4174,
            "all replicas lose their tables, and the last decision",
        ),
    ] {
        assert_eq!(history::run(seed, None, false).err(), None, "{fault}");
    }
}

#[test]
fn injected_bugs_are_detected() {
    let is_missed = |bug: &&Bug| {
        let found = (0..DETECTION_SEEDS_MAX)
            .filter_map(|seed| Some((seed, history::run(seed, Some(**bug), false).err()?)))
            // A failure counts only if the same seed passes without the bug.
            .find(|(seed, _)| history::run(*seed, None, false).is_ok());
        eprintln!("  {bug:?}: {found:?}");
        found.is_none()
    };
    let missed: Vec<_> = Bug::COMPACTION_BUGS.iter().filter(is_missed).collect();
    assert!(
        missed.is_empty(),
        "not found in {DETECTION_SEEDS_MAX} histories: {missed:?}"
    );
}
