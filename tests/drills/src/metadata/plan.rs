//! The seeded plan of a metadata drill. A seed determines the faults and topic changes, but not
//! their exact timing.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// Faults are injected within this time of the start of a round.
const FAULT_WINDOW_MS: u64 = 1_500;
/// Maximum duration of a fault.
const FAULT_MS_MAX: u64 = 4_000;
/// Maximum number of partitions in a new topic.
const PARTITIONS_MAX: i64 = 3;
/// Maximum number of changes during a topic's lifetime.
const STEPS_MAX: usize = 6;
/// Maximum delay between changes to a topic, in ms.
const STEP_MS_MAX: u64 = 2_500;
/// Number of consecutive topics that reuse one name.
const INCARNATIONS_PER_NAME: u64 = 3;

/// The kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// Kills the broker with SIGKILL, then restarts it.
    Kill,
    /// Pauses the broker with SIGSTOP, then resumes it with SIGCONT.
    Pause,
    /// Blocks the broker's outbound traffic, inbound traffic, or both.
    Cut { from: bool, to: bool },
}

impl FaultKind {
    /// A human-readable name.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            FaultKind::Kill => "killed",
            FaultKind::Pause => "paused",
            FaultKind::Cut {
                from: true,
                to: true,
            } => "cut off",
            FaultKind::Cut { from: true, .. } => "not heard",
            FaultKind::Cut { .. } => "deaf",
        }
    }
}

/// A fault injected into one broker during a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) broker: i32,
    pub(super) kind: FaultKind,
    /// Delay from the start of the round.
    pub(super) after: Duration,
    pub(super) duration: Duration,
}

/// Plans faults for one, two or all brokers. Half of the rounds affect only one broker.
pub(super) fn round(seed: u64, round: u64, brokers: &[i32], cuts: bool) -> Vec<Fault> {
    let mut rng = stream(seed, 0, round);
    let mut struck = brokers.to_vec();
    struck.shuffle(&mut rng);
    let count = match rng.random_range(0..4) {
        0 | 1 => 1,
        2 => 2,
        _ => brokers.len(),
    };
    struck.truncate(count);
    let fault = |broker| Fault {
        broker,
        kind: match rng.random_range(0..if cuts { 8 } else { 6 }) {
            0..=3 => FaultKind::Kill,
            4 | 5 => FaultKind::Pause,
            6 => FaultKind::Cut {
                from: true,
                to: true,
            },
            _ => {
                let from = rng.random();
                FaultKind::Cut { from, to: !from }
            }
        },
        after: Duration::from_millis(rng.random_range(0..FAULT_WINDOW_MS)),
        duration: Duration::from_millis(rng.random_range(0..FAULT_MS_MAX)),
    };
    struck.into_iter().map(fault).collect()
}

/// A change to a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Adds this many partitions.
    Grow(i64),
    /// Changes the topic's configuration.
    Configure,
}

/// The plan for a topic from its creation to its deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TopicPlan {
    pub(super) name: String,
    pub(super) partitions: i64,
    /// Number of group members reading the topic, or 0 for a standalone consumer.
    pub(super) members: usize,
    /// The changes, each with its delay after the previous one.
    pub(super) steps: Vec<(Duration, Step)>,
}

/// Plans the topic for the given slot and iteration.
pub(super) fn topic(seed: u64, slot: u64, iteration: u64) -> TopicPlan {
    let mut rng = stream(seed, slot + 1, iteration);
    let steps = rng.random_range(1..=STEPS_MAX);
    TopicPlan {
        name: format!("topic-{slot}-{}", iteration / INCARNATIONS_PER_NAME),
        partitions: rng.random_range(1..=PARTITIONS_MAX),
        members: rng.random_range(0..=2),
        steps: (0..steps)
            .map(|_| {
                let pause = Duration::from_millis(rng.random_range(0..STEP_MS_MAX));
                let step = match rng.random_range(0..3) {
                    0 => Step::Grow(rng.random_range(1..=2)),
                    _ => Step::Configure,
                };
                (pause, step)
            })
            .collect(),
    }
}

/// The next iteration that uses a different topic name.
pub(super) fn next_name(iteration: u64) -> u64 {
    (iteration / INCARNATIONS_PER_NAME + 1) * INCARNATIONS_PER_NAME
}

/// An independent random stream for each round and topic.
pub(super) fn stream(seed: u64, slot: u64, iteration: u64) -> SmallRng {
    let mixed = xxhash_rust::xxh3::xxh3_64_with_seed(&iteration.to_be_bytes(), slot);
    SmallRng::seed_from_u64(seed ^ mixed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_are_determined_by_the_seed() {
        let rounds = |seed| -> Vec<_> {
            (1..20)
                .map(|at| round(seed, at, &[1, 2, 3], true))
                .collect()
        };
        let topics =
            |seed| -> Vec<_> { (0..20).map(|iteration| topic(seed, 1, iteration)).collect() };
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
        assert_eq!(topics(7), topics(7));
        assert_ne!(topics(7), topics(8));
    }

    #[test]
    fn plans_cover_every_fault_and_one_two_or_all_brokers() {
        let faults: Vec<_> = (0..200).map(|at| round(3, at, &[1, 2, 3], true)).collect();
        for count in 1..=3 {
            assert!(faults.iter().any(|round| round.len() == count));
        }
        for kind in [
            FaultKind::Kill,
            FaultKind::Pause,
            FaultKind::Cut {
                from: true,
                to: true,
            },
            FaultKind::Cut {
                from: true,
                to: false,
            },
            FaultKind::Cut {
                from: false,
                to: true,
            },
        ] {
            assert!(faults.iter().flatten().any(|fault| fault.kind == kind));
        }
        let cut = |fault: &Fault| matches!(fault.kind, FaultKind::Cut { .. });
        assert!((0..200).all(|at| !round(3, at, &[1, 2, 3], false).iter().any(cut)));
    }
}
