//! Checks that the crash tests detect every injected bug.

use timberline_storage::bugs::Bug;

use crate::sim::{self, Settings};

/// The number of simulated runs within which a bug must be detected.
const SEEDS: u64 = 1_500;

/// Returns the first seed that detects the bug, and its failure message.
fn find(bug: Bug) -> Option<(u64, String)> {
    let settings = Settings {
        bug: Some(bug),
        ..Settings::default()
    };
    let finds = |seed| Some((seed, sim::run(seed, &settings).failure?));
    (0..SEEDS).find_map(finds)
}

#[test]
fn injected_bugs_are_detected() {
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed = Vec::new();
    for &bug in Bug::ALL {
        match find(bug) {
            Some((seed, failure)) => eprintln!("  {bug:?}: seed {seed}: {failure:.160}"),
            None => missed.push(bug),
        }
    }
    let _ = std::panic::take_hook();
    assert!(Bug::ALL.len() >= 10, "fewer than ten mistakes are planted");
    assert!(missed.is_empty(), "not found in {SEEDS} seeds: {missed:?}");
}
