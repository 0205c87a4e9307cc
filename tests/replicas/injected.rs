//! Verifies that the simulator detects bugs injected into consensus, storage and replicas.

use timberline_consensus::bugs::Bug as ConsensusBug;
use timberline_replica::bugs::Bug as ReplicaBug;
use timberline_storage::bugs::Bug as StorageBug;

use crate::world::{self, InjectedBug, Settings};

/// The number of seeds within which a bug must be detected.
const SEEDS: u64 = 150;
/// The number of seeds for rarely triggered bugs, which run with their name or `rare` in `SIM_BUG`.
const RARE_SEEDS: u64 = 600;
/// Bugs that need a rare sequence of events, such as a leader rejecting a producer's first batch,
/// and the next leader receiving the second batch before the retry.
const RARE: &[InjectedBug] = &[
    InjectedBug::Consensus(ConsensusBug::AcceptAll),
    InjectedBug::Consensus(ConsensusBug::StandUnapplied),
    InjectedBug::Replica(ReplicaBug::BeginAnywhere),
];
/// Storage bugs that the cluster simulation detects quickly without corrupting stored files.
/// `tests/crash` detects the others.
const STORAGE_BUGS: &[StorageBug] = &[
    StorageBug::SkipJournalSync,
    StorageBug::SkipDirectSync,
    StorageBug::StaleLap,
    StorageBug::ForgetIdle,
    StorageBug::CountUnsynced,
    StorageBug::FreeEarly,
    StorageBug::NoHeaderRecord,
    StorageBug::SkipClosed,
    StorageBug::ForgetProducers,
    StorageBug::ForgetMembership,
    StorageBug::KeepTerms,
    StorageBug::VoteEarly,
    StorageBug::ForgetFollowersProducers,
    StorageBug::DropUntrimmed,
    StorageBug::InstallUnsynced,
    StorageBug::StagedLive,
];

/// Returns the first seed that detects the bug, and the failure message.
fn find(injected_bug: InjectedBug) -> Option<(u64, String)> {
    let settings = Settings {
        injected_bug: Some(injected_bug),
        ..Settings::default()
    };
    let from = std::env::var("SIM_FROM").ok().and_then(|n| n.parse().ok());
    let from = from.unwrap_or(0);
    let finds = |seed| Some((seed, world::run(seed, &settings).failure?));
    let seeds = match RARE.contains(&injected_bug) {
        true => RARE_SEEDS,
        false => SEEDS,
    };
    (from..from + seeds).find_map(finds)
}

#[test]
fn injected_bugs_are_detected() {
    let consensus = ConsensusBug::ALL
        .iter()
        .copied()
        .map(InjectedBug::Consensus);
    let storage = STORAGE_BUGS.iter().copied().map(InjectedBug::Storage);
    let replica = ReplicaBug::ALL.iter().copied().map(InjectedBug::Replica);
    let all: Vec<InjectedBug> = consensus.chain(storage).chain(replica).collect();
    let only = std::env::var("SIM_BUG").unwrap_or_default();
    let is_selected = |bug: &InjectedBug| match only.as_str() {
        "" => !RARE.contains(bug),
        "rare" => RARE.contains(bug),
        name => format!("{bug:?}").contains(name),
    };
    let selected: Vec<InjectedBug> = all.iter().copied().filter(is_selected).collect();
    assert!(
        !selected.is_empty(),
        "SIM_BUG={only} matches none of {all:?}"
    );
    assert!(all.len() >= 25, "fewer than 25 bugs are injected");
    let missed = crate::on_all_threads(0..selected.len() as u64, |at| {
        let bug = selected[at as usize];
        let (seed, failure) = find(bug).ok_or(bug)?;
        eprintln!("  {bug:?}: seed {seed}: {failure:.160}");
        Ok(())
    });
    let missed: Vec<InjectedBug> = missed.into_iter().filter_map(Result::err).collect();
    assert!(missed.is_empty(), "not detected: {missed:?}");
}
