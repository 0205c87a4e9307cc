//! In which order an inbox gives its work.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::shard::large::LARGE_BYTES;

/// What a test puts in. Each is known by its number, which stands where a broker's does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Item {
    Write { replica: u64, bytes: usize },
    Beats,
    Other,
}

const fn write(replica: u64, bytes: usize) -> Item {
    Item::Write { replica, bytes }
}

#[derive(Default)]
struct Filled {
    inbox: Inbox,
    items: Vec<Item>,
}

impl Filled {
    fn push(&mut self, item: Item) {
        let from = self.items.len() as i32;
        let work = match item {
            Item::Write { replica, bytes } => Work::Messages {
                replica: ReplicaId(replica),
                from,
                envelopes: Vec::new(),
                bytes,
            },
            Item::Beats => Work::Beats {
                from,
                beats: Vec::new(),
            },
            Item::Other => Work::PeerLost(from),
        };
        assert!(self.inbox.push(work).is_ok());
        self.items.push(item);
    }

    /// The numbers of the next burst.
    fn take(&self) -> Vec<usize> {
        let mut burst = Burst::default();
        self.inbox.take(&mut burst, Instant::now());
        let number = |work: &Work| match work {
            Work::Messages { from, .. } | Work::Beats { from, .. } | Work::PeerLost(from) => {
                *from as usize
            }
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
fn small_writes_and_beats_wait_for_one_portion_at_most() {
    let mut filled = with_large_writes(4);
    filled.push(write(2, 100));
    assert_eq!(filled.take(), [4, 0]);
    filled.push(write(2, 100));
    filled.push(Item::Beats);
    assert_eq!(filled.take(), [5, 6]);
    // Nor do they keep large ones waiting.
    filled.push(write(2, 100));
    assert_eq!(filled.take(), [7, 1]);
    assert_eq!(filled.take(), [2]);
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
    let more = || Work::Messages {
        replica: ReplicaId(2),
        from: 0,
        envelopes: Vec::new(),
        bytes: 1,
    };
    assert!(filled.inbox.push(more()).is_err());
    filled.take();
    assert!(filled.inbox.push(more()).is_ok());
}

/// `None`: the shard takes a burst.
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
        2 => Just(Some(Item::Beats)),
        1 => Just(Some(Item::Other)),
        4 => Just(None),
    ];
    prop::collection::vec(step, 0..100)
}

/// Whether the later item must follow the earlier one.
fn follows(earlier: Item, later: Item) -> bool {
    match (earlier, later) {
        (Item::Write { replica: one, .. }, Item::Write { replica: other, .. }) => one == other,
        (Item::Write { .. }, Item::Beats) => false,
        _ => true,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn all_is_taken_once_and_behind_what_it_must_follow(steps in steps()) {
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
