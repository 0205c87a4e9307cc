//! Generates calls with sizes on both sides of the limits, and invalid records at any position.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;

pub(super) const PARTITIONS: i32 = 3;
/// The bytes of a batch's header, and an upper bound on those that a record adds to its value.
const BATCH_OVERHEAD: usize = 61;
const RECORD_OVERHEAD: usize = 24;
/// The year 2100.
const FUTURE_MS: i64 = 4_102_444_800_000;

#[derive(Clone, Copy)]
pub(super) struct Topic {
    pub(super) name: &'static str,
    pub(super) batch_bytes: usize,
}

/// Requires keys, and limits timestamps.
pub(super) const STRICT: Topic = Topic {
    name: "strict",
    batch_bytes: 4096,
};
/// Accepts a batch that is too large to forward.
pub(super) const LARGE: Topic = Topic {
    name: "large",
    batch_bytes: 4200 << 10,
};

#[derive(Clone)]
pub(super) struct Item {
    /// Unique. The value begins with it.
    pub(super) id: u64,
    pub(super) key: Option<String>,
    pub(super) value: Bytes,
    pub(super) timestamp_ms: Option<i64>,
    /// Whether the topic must refuse it.
    pub(super) is_invalid: bool,
}

impl Item {
    fn new(bytes: usize, topic: Topic) -> Item {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let mut value = format!("{id} ").into_bytes();
        value.extend_from_slice(&vec![b'x'; bytes.saturating_sub(value.len())]);
        Item {
            id,
            key: Some(id.to_string()),
            is_invalid: value.len() + BATCH_OVERHEAD > topic.batch_bytes,
            value: value.into(),
            timestamp_ms: None,
        }
    }

    pub(super) fn text(&self) -> &str {
        str::from_utf8(&self.value).unwrap()
    }
}

#[derive(Clone)]
pub(super) struct Call {
    pub(super) topic: Topic,
    /// `None` leaves the choice to the keys.
    pub(super) partition: Option<i32>,
    pub(super) items: Vec<Item>,
}

impl Call {
    /// A call for [`STRICT`]. About half are valid.
    pub(super) fn any(rng: &mut SmallRng) -> Call {
        let limit = STRICT.batch_bytes;
        let count = rng.random_range(1..12);
        let bytes = match rng.random_range(0..4) {
            // Together about one batch, or several.
            0 => (limit - BATCH_OVERHEAD) / count - rng.random_range(0..RECORD_OVERHEAD),
            1 => limit / 3,
            _ => 20,
        };
        let mut call = Call::of(STRICT, rng.random_range(0..PARTITIONS), count, bytes);
        let item = &mut call.items[rng.random_range(0..count)];
        match rng.random_range(0..12) {
            0 | 1 => {
                *item = Item::new(
                    limit - BATCH_OVERHEAD - rng.random_range(0..RECORD_OVERHEAD),
                    STRICT,
                )
            }
            2 | 3 => *item = Item::new(limit * rng.random_range(1..10), STRICT),
            4 => (item.key, item.is_invalid) = (None, true),
            5 => (item.timestamp_ms, item.is_invalid) = (Some(FUTURE_MS), true),
            6 => {
                call.partition = Some(PARTITIONS);
                call.items
                    .iter_mut()
                    .for_each(|item| item.is_invalid = true);
            }
            _ => {}
        }
        call
    }

    /// Like [`Call::any`], for interfaces that can choose partitions.
    pub(super) fn any_keyed(rng: &mut SmallRng) -> Call {
        let mut call = Call::any(rng);
        call.partition
            .take_if(|number| *number < PARTITIONS && rng.random());
        call
    }

    pub(super) fn of(topic: Topic, partition: i32, count: usize, bytes: usize) -> Call {
        Call {
            topic,
            partition: Some(partition),
            items: (0..count).map(|_| Item::new(bytes, topic)).collect(),
        }
    }

    /// Whether each record is certainly valid.
    pub(super) fn is_valid(&self) -> bool {
        self.items.chunks(1).all(|item| self.fits(item))
    }

    /// Whether the records are certainly valid as one batch.
    pub(super) fn is_valid_batch(&self) -> bool {
        self.fits(&self.items)
    }

    fn fits(&self, items: &[Item]) -> bool {
        let bytes = items.iter().map(|item| item.value.len() + RECORD_OVERHEAD);
        items.iter().all(|item| !item.is_invalid)
            && BATCH_OVERHEAD + bytes.sum::<usize>() <= self.topic.batch_bytes
    }
}
