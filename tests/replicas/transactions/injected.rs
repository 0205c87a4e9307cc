//! Transaction bugs injected into the coordinator, replicas, logs and request handling.

use timberline_replica::bugs::Bug as ReplicaBug;
use timberline_state::transactions::bugs::Bug;
use timberline_storage::bugs::Bug as StorageBug;

use super::DriverBug;
use crate::on_all_threads;
use crate::world::{self, InjectedBug, Settings};

/// The number of seeds within which an injected bug must be detected.
const SEEDS: u64 = 40;
/// `tests/crash` detects the other storage bug.
const STORAGE_BUGS: &[StorageBug] = &[StorageBug::ForgetFirst];
const DRIVER_BUGS: &[DriverBug] = &[
    DriverBug::RespondEarly,
    DriverBug::SkipPermit,
    DriverBug::ForgetNumber,
];

#[test]
fn injected_transaction_bugs_are_detected() {
    let coordinator_bugs = Bug::ALL.iter().copied().map(InjectedBug::Transactions);
    let replica = ReplicaBug::TRANSACTIONS.iter().copied();
    let storage = STORAGE_BUGS.iter().copied().map(InjectedBug::Storage);
    let calls = DRIVER_BUGS.iter().copied().map(InjectedBug::Calls);
    let all = coordinator_bugs.chain(replica.map(InjectedBug::Replica));
    let all: Vec<InjectedBug> = all.chain(storage).chain(calls).collect();
    let only = std::env::var("SIM_BUG").unwrap_or_default();
    let found = on_all_threads(0..all.len() as u64, |at| {
        let injected_bug = all[at as usize];
        if !format!("{injected_bug:?}").contains(&only) {
            return None;
        }
        let settings = Settings {
            injected_bug: Some(injected_bug),
            transactions: true,
            ..Settings::default()
        };
        let finds = |seed| Some((seed, world::run(seed, &settings).failure?));
        match (0..SEEDS).find_map(finds) {
            Some((seed, failure)) => {
                eprintln!("  {injected_bug:?}: seed {seed}: {failure:.160}");
                None
            }
            None => {
                eprintln!("  {injected_bug:?}: missed");
                Some(injected_bug)
            }
        }
    });
    let missed: Vec<InjectedBug> = found.into_iter().flatten().collect();
    assert!(missed.is_empty(), "not found in {SEEDS} seeds: {missed:?}");
}
