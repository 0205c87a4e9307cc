//! Large writes wait in a queue of their own and are taken in portions, so that small partitions and answers pass them.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use timberline_storage::ReplicaId;

use super::Work;

/// A write is large from this size on.
pub(super) const LARGE_BYTES: usize = 64 << 10;
/// Large writes of one burst; the last one may overrun.
pub(super) const PORTION_BYTES: usize = 256 << 10;

/// Large writes, and what came behind them for the same replicas, in order.
#[derive(Default)]
pub(super) struct LargeWrites {
    queue: VecDeque<QueuedWrite>,
    /// How many of them each replica has.
    counts: HashMap<ReplicaId, usize>,
}

pub(super) struct QueuedWrite {
    pub(super) work: Work,
    pub(super) came: Instant,
    replica: ReplicaId,
    bytes: usize,
}

impl LargeWrites {
    /// Whether a write belongs here.
    pub(super) fn is_for(&self, replica: ReplicaId, bytes: usize) -> bool {
        bytes >= LARGE_BYTES || self.counts.contains_key(&replica)
    }

    pub(super) fn push(&mut self, replica: ReplicaId, bytes: usize, work: Work) {
        *self.counts.entry(replica).or_default() += 1;
        self.queue.push_back(QueuedWrite {
            work,
            came: Instant::now(),
            replica,
            bytes,
        });
    }

    /// The oldest, until they have so many bytes.
    pub(super) fn take(&mut self, mut bytes: usize) -> impl Iterator<Item = QueuedWrite> {
        std::iter::from_fn(move || {
            if bytes == 0 {
                return None;
            }
            let next = self.queue.pop_front()?;
            bytes = bytes.saturating_sub(next.bytes);
            if let Entry::Occupied(mut count) = self.counts.entry(next.replica) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
            Some(next)
        })
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}
