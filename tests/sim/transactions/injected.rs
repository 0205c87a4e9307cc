//! Transaction bugs injected into the coordinator, replicas, logs and request handling.

use timberline_replica::bugs::Bug as ReplicaBug;
use timberline_state::transactions::bugs::Bug;
use timberline_storage::bugs::Bug as StorageBug;

use super::Mistake;
use crate::on_all_threads;
use crate::world::{self, InjectedBug, Settings};

/// The number of seeds within which an injected bug must be detected.
const SEEDS: u64 = 40;
/// `tests/crash` detects the other storage bug.
const OF_STORAGE: &[StorageBug] = &[StorageBug::ForgetFirst];
const OF_CALLS: &[Mistake] = &[
    Mistake::AnswerEarly,
    Mistake::SkipPermit,
    Mistake::ForgetNumber,
];

#[test]
fn injected_transaction_bugs_are_detected() {
    let rules = Bug::ALL.iter().copied().map(InjectedBug::Transactions);
    let replica = ReplicaBug::TRANSACTIONS.iter().copied();
    let storage = OF_STORAGE.iter().copied().map(InjectedBug::Storage);
    let calls = OF_CALLS.iter().copied().map(InjectedBug::Calls);
    let all = rules.chain(replica.map(InjectedBug::Replica));
    let all: Vec<InjectedBug> = all.chain(storage).chain(calls).collect();
    let only = std::env::var("SIM_BUG").unwrap_or_default();
    let found = on_all_threads(0..all.len() as u64, |at| {
        let planted = all[at as usize];
        if !format!("{planted:?}").contains(&only) {
            return None;
        }
        let settings = Settings {
            injected_bug: Some(planted),
            transactions: true,
            ..Settings::default()
        };
        let finds = |seed| Some((seed, world::run(seed, &settings).failure?));
        match (0..SEEDS).find_map(finds) {
            Some((seed, how)) => {
                eprintln!("  {planted:?}: seed {seed}: {how:.160}");
                None
            }
            None => {
                eprintln!("  {planted:?}: missed");
                Some(planted)
            }
        }
    });
    let missed: Vec<InjectedBug> = found.into_iter().flatten().collect();
    assert!(missed.is_empty(), "not found in {SEEDS} seeds: {missed:?}");
}
