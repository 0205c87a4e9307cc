//! How often the seeds of the workload have reached each rare path.

use std::collections::BTreeMap;
use std::sync::Mutex;

use timberline_runtime::RarePath;

/// A run of this many seeds must reach every path, unless it has only some of the features.
const LONG_RUN_SEEDS: usize = 200;
const PREFIX: &str = "reached ";

/// The counts of each seed, by the path's name.
static SEEDS: Mutex<Vec<BTreeMap<String, u64>>> = Mutex::new(Vec::new());

/// Writes one seed's counts to its log.
pub(crate) fn log(reached: &BTreeMap<RarePath, u64>) {
    for (path, count) in reached {
        eprintln!("{PREFIX}{path:?} {count}");
    }
}

/// Adds the counts in a seed's log.
pub(crate) fn add(log: &str) {
    let counts = log.lines().filter_map(|line| {
        let (path, count) = line.strip_prefix(PREFIX)?.split_once(' ')?;
        Some((path.to_owned(), count.parse().ok()?))
    });
    SEEDS.lock().unwrap().push(counts.collect());
}

/// Prints the totals. Returns false if a long run has missed a path.
pub(crate) fn report() -> bool {
    let seeds = SEEDS.lock().unwrap();
    if seeds.is_empty() {
        return true;
    }
    let must_reach_all =
        seeds.len() >= LONG_RUN_SEEDS && std::env::var_os("SIM_FEATURES").is_none();
    let mut is_complete = true;
    eprintln!("{:24} {:>9} {:>7}", "rare path", "times", "seeds");
    for path in RarePath::ALL.iter().map(|path| format!("{path:?}")) {
        let counts = Vec::from_iter(seeds.iter().filter_map(|seed| seed.get(&path).copied()));
        eprintln!(
            "{path:24} {:9} {:7}",
            counts.iter().sum::<u64>(),
            counts.len()
        );
        if counts.is_empty() && must_reach_all {
            eprintln!("error: none of {} seeds has reached {path}", seeds.len());
            is_complete = false;
        }
    }
    is_complete
}
