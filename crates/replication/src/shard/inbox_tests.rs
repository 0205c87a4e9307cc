//! Tests the order in which an inbox delivers work.

use std::time::Instant;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use timberline_consensus::{Append, Body, Envelope};
use timberline_storage::Marker;
use tokio::sync::oneshot;

use super::*;
use crate::shard::inbox::Burst;
use crate::shard::large::{LARGE_BYTES, PORTION_BYTES};

/// A test work item, identified by a number stored in its broker, node or producer ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Item {
    Write {
        replica: u64,
        bytes: usize,
    },
    /// A message without entries.
    Response {
        replica: u64,
    },
    Heartbeats,
    ForOne {
        replica: u64,
    },
    EndTransaction {
        replicas: [u64; 2],
    },
    ForAll,
}

const fn write(replica: u64, bytes: usize) -> Item {
    Item::Write { replica, bytes }
}

fn work(item: Item, number: usize) -> Work {
    let from = number as i32;
    let messages = |replica, body, bytes| Work::Messages {
        replica: ReplicaId(replica),
        from,
        envelopes: vec![Envelope {
            group: 1,
            from: 1,
            to: 2,
            term: 1,
            body,
        }],
        bytes,
    };
    match item {
        Item::Write { replica, bytes } => {
            let append = Append {
                prev_index: 0,
                prev_term: 0,
                commit: 0,
                frames: Vec::new(),
            };
            messages(replica, Body::Append(append), bytes)
        }
        Item::Response { replica } => messages(replica, Body::TimeoutNow, 0),
        Item::Heartbeats => Work::Heartbeats {
            from,
            heartbeats: Vec::new(),
        },
        Item::ForOne { replica } => Work::DiskReadDone {
            replica: ReplicaId(replica),
            node: number as u64,
        },
        Item::EndTransaction { replicas } => Work::EndTransaction {
            marker: Marker {
                producer_id: number as i64,
                epoch: 0,
                number: 1,
                commits: true,
            },
            partitions: replicas
                .map(|id| (ReplicaId(id), oneshot::channel().0))
                .into(),
        },
        Item::ForAll => Work::PeerLost(from),
    }
}

#[derive(Default)]
struct Filled {
    inbox: Arc<Inbox>,
    items: Vec<Item>,
}

impl Filled {
    fn push(&mut self, item: Item) {
        assert!(self.inbox.push(work(item, self.items.len())).is_ok());
        self.items.push(item);
    }

    /// Returns the numbers of the items that the shard would process in its next iteration.
    fn take(&self) -> Vec<usize> {
        let mut burst = Burst::default();
        self.inbox.finish(Instant::now());
        self.inbox.take(&mut burst);
        let number = |work: &Work| match work {
            Work::Messages { from, .. } | Work::Heartbeats { from, .. } | Work::PeerLost(from) => {
                *from as usize
            }
            Work::DiskReadDone { node, .. } => *node as usize,
            Work::EndTransaction { marker, .. } => marker.producer_id as usize,
            _ => unreachable!("no test puts that in"),
        };
        burst.work.iter().map(number).collect()
    }

    fn bytes(&self, numbers: impl IntoIterator<Item = usize>) -> usize {
        let bytes = |number: usize| match self.items[number] {
            Item::Write { bytes, .. } => bytes,
            _ => 0,
        };
        numbers.into_iter().map(bytes).sum()
    }
}

fn with_large_writes(count: usize) -> Filled {
    let mut filled = Filled::default();
    for _ in 0..count {
        filled.push(write(1, PORTION_BYTES));
    }
    filled
}

#[test]
fn small_writes_heartbeats_and_responses_wait_for_one_portion_at_most() {
    let mut filled = with_large_writes(4);
    filled.push(write(2, 100));
    assert_eq!(filled.take(), [4, 0]);
    filled.push(write(2, 100));
    filled.push(Item::Heartbeats);
    filled.push(Item::Response { replica: 1 });
    filled.push(Item::ForOne { replica: 2 });
    filled.push(Item::EndTransaction { replicas: [2, 3] });
    assert_eq!(filled.take(), [5, 6, 7, 8, 9]);
    // Small writes do not starve large ones either.
    filled.push(write(2, 100));
    assert_eq!(filled.take(), [10, 1]);
    assert_eq!(filled.take(), [2]);
}

#[test]
fn large_writes_get_as_many_bytes_as_bypassed_them() {
    let mut filled = with_large_writes(100);
    for _ in 0..10 * PORTION_BYTES / (LARGE_BYTES - 1) {
        filled.push(write(2, LARGE_BYTES - 1));
    }
    let large = filled.take().into_iter().filter(|&number| number < 100);
    assert_eq!(large.count(), 11);
    assert_eq!(filled.take(), [11]);
}

#[test]
fn rejected_work_does_not_count() {
    let filled = Filled::default();
    for _ in 0..INBOX_ITEMS_MAX {
        assert!(filled.inbox.push(work(Item::Heartbeats, 0)).is_ok());
    }
    assert!(filled.inbox.push(work(write(1, 100), 0)).is_err());
    assert_eq!(filled.inbox.peer_bytes(), 0);
}

#[test]
fn a_stop_follows_all_large_writes() {
    let filled = with_large_writes(3);
    filled.inbox.stop();
    assert_eq!(filled.take(), [0, 1, 2]);

    let filled = with_large_writes(3);
    filled.inbox.close(Work::PeerLost(3));
    assert_eq!(filled.take(), [0, 1, 2, 3]);
}

#[test]
fn large_writes_count_against_the_bound() {
    let filled = with_large_writes(PEER_BYTES_MAX / PORTION_BYTES);
    let more = || work(write(2, 1), 0);
    assert!(filled.inbox.push(more()).is_err());
    filled.take();
    assert!(filled.inbox.push(more()).is_ok());
}

/// Generates test steps. `None` means that the shard takes the queued work from its inbox.
fn steps() -> impl Strategy<Value = Vec<Option<Item>>> {
    let bytes = prop::sample::select(vec![
        0,
        100,
        LARGE_BYTES - 1,
        LARGE_BYTES,
        2 * PORTION_BYTES,
    ]);
    let step = prop_oneof![
        12 => (0..4u64, bytes).prop_map(|(replica, bytes)| Some(write(replica, bytes))),
        2 => Just(Some(Item::Heartbeats)),
        2 => (0..4u64).prop_map(|replica| Some(Item::Response { replica })),
        2 => (0..4u64).prop_map(|replica| Some(Item::ForOne { replica })),
        1 => [0..4u64, 0..4u64].prop_map(|replicas| Some(Item::EndTransaction { replicas })),
        1 => Just(Some(Item::ForAll)),
        4 => Just(None),
    ];
    prop::collection::vec(step, 0..100)
}

/// Whether the later item must follow the earlier one.
fn follows(earlier: Item, later: Item) -> bool {
    let (Item::Write { replica: id, .. } | Item::ForOne { replica: id }) = earlier else {
        return true;
    };
    match later {
        Item::Write { replica, .. } | Item::ForOne { replica } => replica == id,
        Item::EndTransaction { replicas } => replicas.contains(&id),
        Item::Response { .. } | Item::Heartbeats => false,
        Item::ForAll => true,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn all_work_is_taken_once_and_after_its_dependencies(steps in steps()) {
        let mut filled = Filled::default();
        let mut taken = Vec::new();
        for step in steps {
            let Some(item) = step else {
                let waited = filled.bytes(0..filled.items.len()) - filled.bytes(taken.clone());
                taken.extend(filled.take());
                prop_assert_eq!(filled.inbox.peer_bytes(), waited, "with what the shard is at");
                prop_assert_eq!(filled.inbox.len(), filled.items.len() - taken.len());
                continue;
            };
            filled.push(item);
        }
        while let burst = filled.take() && !burst.is_empty() {
            taken.extend(burst);
        }
        prop_assert_eq!(filled.inbox.peer_bytes(), 0);
        for (at, &first) in taken.iter().enumerate() {
            for &passed in taken[at..].iter().filter(|&&number| number < first) {
                prop_assert!(!follows(filled.items[passed], filled.items[first]), "{first} passed {passed}");
            }
        }
        taken.sort_unstable();
        prop_assert_eq!(taken, Vec::from_iter(0..filled.items.len()));
    }
}
