//! Queues large writes separately and releases them in portions, so that small writes and responses
//! overtake them.
//!
//! **Invariant.** Work for one replica stays in order, except for messages without entries.
//! Different replicas have no order, as they could be on different shards. Limits and scheduling
//! are in `inbox`.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use timberline_consensus::{Body, Envelope};
use timberline_storage::ReplicaId;
use tokio::sync::oneshot;

use super::Work;
use crate::partition::Outcome;

/// Writes of at least this size count as large.
pub(super) const LARGE_BYTES: usize = 64 << 10;
/// Bytes of large writes released per iteration of the shard loop, unless a greater amount of other
/// work has overtaken them. The last write may exceed this limit.
pub(super) const PORTION_BYTES: usize = 256 << 10;
/// The approximate fixed cost of a work item, expressed in bytes written.
const ITEM_BYTES: usize = 4 << 10;

/// Large writes and later work for the same replicas, in order.
#[derive(Default)]
pub(super) struct LargeWrites {
    queue: VecDeque<QueuedWrite>,
    /// Number of queued items per replica.
    counts: HashMap<ReplicaId, usize>,
    /// Bytes of work that have overtaken the queue since large writes were last released.
    bypassed_bytes: usize,
}

pub(super) struct QueuedWrite {
    pub(super) work: Work,
    pub(super) arrived: Instant,
    replica: ReplicaId,
    bytes: usize,
}

/// The earlier work that a work item must be ordered after.
enum OrderedAfter<'a> {
    Nothing,
    /// The item must follow earlier work for this replica. The second field is the number of bytes
    /// to write.
    Replica(ReplicaId, usize),
    Replicas(&'a [(ReplicaId, oneshot::Sender<Outcome>)]),
    Everything,
}

impl OrderedAfter<'_> {
    fn of(work: &Work) -> OrderedAfter<'_> {
        let brings_entries =
            |item: &Envelope| matches!(item.body, Body::Append(_) | Body::Snapshot(_));
        match work {
            Work::Batch { batch, ticket, .. } => {
                OrderedAfter::Replica(ticket.partition().replica, batch.bytes().len())
            }
            Work::Messages {
                replica,
                envelopes,
                bytes,
                ..
            } if envelopes.iter().any(brings_entries) => OrderedAfter::Replica(*replica, *bytes),
            // Heartbeats, votes and responses overtake entries on the network too, and elections
            // and transfers are urgent.
            Work::Messages { .. } | Work::Heartbeats { .. } | Work::Ping(_) | Work::Pause(_) => {
                OrderedAfter::Nothing
            }
            Work::Adopt { partition, .. } => OrderedAfter::Replica(partition.replica, 0),
            Work::Compact { replica, .. }
            | Work::Command { replica, .. }
            | Work::UpdateTier { replica, .. }
            | Work::Trim { replica, .. }
            | Work::Release { replica, .. }
            | Work::Grant { replica, .. }
            | Work::DiskReadDone { replica, .. }
            | Work::Staged { replica, .. }
            | Work::SnapshotSendActive { replica, .. }
            | Work::SnapshotSendEnded { replica, .. }
            | Work::Transfer { replica, .. }
            | Work::ChangeMembers { replica, .. }
            | Work::View { replica, .. } => OrderedAfter::Replica(*replica, 0),
            Work::EndTransaction { partitions, .. } => OrderedAfter::Replicas(partitions),
            Work::Resign
            | Work::PeerLost(_)
            | Work::PeerReturned(_)
            | Work::PeerUnreachable(_)
            | Work::Housekeep(_)
            | Work::RolledBack(..)
            | Work::MayVote
            | Work::Barrier(_) => OrderedAfter::Everything,
        }
    }
}

impl LargeWrites {
    /// Whether the queue must be drained before `work` is offered, because `work` spans several
    /// replicas and must follow some queued items.
    pub(super) fn must_drain_before(&self, work: &Work) -> bool {
        match OrderedAfter::of(work) {
            OrderedAfter::Nothing | OrderedAfter::Replica(..) => false,
            OrderedAfter::Replicas(all) => {
                all.iter().any(|(item, _)| self.counts.contains_key(item))
            }
            OrderedAfter::Everything => true,
        }
    }

    /// Queues the work, or returns it if it may overtake the queue.
    pub(super) fn offer(&mut self, work: Work) -> Option<Work> {
        let bytes = match OrderedAfter::of(&work) {
            OrderedAfter::Replica(replica, bytes)
                if bytes >= LARGE_BYTES || self.counts.contains_key(&replica) =>
            {
                self.push(replica, bytes, work);
                return None;
            }
            OrderedAfter::Replica(_, bytes) => bytes,
            _ => 0,
        };
        self.bypassed_bytes = match self.is_empty() {
            true => 0,
            false => self.bypassed_bytes + bytes + ITEM_BYTES,
        };
        Some(work)
    }

    /// Returns the number of bytes to dequeue next. This is at least the number that bypassed the
    /// queue, so that large writes get half the capacity of a shard that is busy with small ones.
    pub(super) fn next_portion(&mut self) -> usize {
        std::mem::take(&mut self.bypassed_bytes).max(PORTION_BYTES)
    }

    fn push(&mut self, replica: ReplicaId, bytes: usize, work: Work) {
        *self.counts.entry(replica).or_default() += 1;
        self.queue.push_back(QueuedWrite {
            work,
            arrived: Instant::now(),
            replica,
            bytes,
        });
    }

    /// Takes the oldest writes until they total `bytes`.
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
