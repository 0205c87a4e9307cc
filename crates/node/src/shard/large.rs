//! Large writes wait in a queue of their own and are taken in portions, so that small partitions and answers pass them.
//!
//! **Invariant.** Work for one replica keeps its order, except for messages without entries. Between replicas there is none to keep: they may
//! as well be on different shards. Not here: bounds, and when a portion is due (`inbox`).

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use timberline_consensus::{Body, Envelope};
use timberline_storage::ReplicaId;
use tokio::sync::oneshot;

use super::Work;
use crate::partition::Outcome;

/// A write is large from this size on.
pub(super) const LARGE_BYTES: usize = 64 << 10;
/// Large writes of one burst, unless more has passed them; the last one may overrun.
pub(super) const PORTION_BYTES: usize = 256 << 10;
/// Any work takes about as long as writing so many bytes.
const ITEM_BYTES: usize = 4 << 10;

/// Large writes, and what came behind them for the same replicas, in order.
#[derive(Default)]
pub(super) struct LargeWrites {
    queue: VecDeque<QueuedWrite>,
    /// How many of them each replica has.
    counts: HashMap<ReplicaId, usize>,
    /// What has passed them since the last portion.
    passed_bytes: usize,
}

pub(super) struct QueuedWrite {
    pub(super) work: Work,
    pub(super) came: Instant,
    replica: ReplicaId,
    bytes: usize,
}

/// Which earlier work some work must follow.
enum Follows<'a> {
    Nothing,
    /// That for one replica. With the bytes that it writes.
    Replica(ReplicaId, usize),
    Replicas(&'a [(ReplicaId, oneshot::Sender<Outcome>)]),
    Everything,
}

impl Follows<'_> {
    fn of(work: &Work) -> Follows<'_> {
        let brings_entries =
            |one: &Envelope| matches!(one.body, Body::Append(_) | Body::Snapshot(_));
        match work {
            Work::Batch { batch, ticket, .. } => {
                Follows::Replica(ticket.partition().replica, batch.bytes().len())
            }
            Work::Messages {
                replica,
                envelopes,
                bytes,
                ..
            } if envelopes.iter().any(brings_entries) => Follows::Replica(*replica, *bytes),
            // Beats, votes and answers also pass entries on their way here, and elections and handovers have little time.
            Work::Messages { .. } | Work::Beats { .. } | Work::Ask(_) => Follows::Nothing,
            Work::Adopt { partition, .. } => Follows::Replica(partition.replica, 0),
            Work::Compact { replica, .. }
            | Work::Command { replica, .. }
            | Work::Trim { replica, .. }
            | Work::Release { replica, .. }
            | Work::ColdDone { replica, .. }
            | Work::Staged { replica, .. }
            | Work::SendGoesOn { replica, .. }
            | Work::SendEnded { replica, .. }
            | Work::Transfer { replica, .. }
            | Work::ChangeMembers { replica, .. }
            | Work::View { replica, .. } => Follows::Replica(*replica, 0),
            Work::EndTransaction { partitions, .. } => Follows::Replicas(partitions),
            Work::Resign
            | Work::PeerLost(_)
            | Work::PeerReturned(_)
            | Work::PeerUnreachable(_)
            | Work::Housekeep(_)
            | Work::LoseEnds(..)
            | Work::MayVote
            | Work::Barrier(_) => Follows::Everything,
        }
    }
}

impl LargeWrites {
    /// Whether all must be taken before this work is offered: it is for several replicas, and follows some of them.
    pub(super) fn must_end_before(&self, work: &Work) -> bool {
        match Follows::of(work) {
            Follows::Nothing | Follows::Replica(..) => false,
            Follows::Replicas(all) => all.iter().any(|(one, _)| self.counts.contains_key(one)),
            Follows::Everything => true,
        }
    }

    /// Gives back what passes.
    pub(super) fn offer(&mut self, work: Work) -> Option<Work> {
        let bytes = match Follows::of(&work) {
            Follows::Replica(replica, bytes)
                if bytes >= LARGE_BYTES || self.counts.contains_key(&replica) =>
            {
                self.push(replica, bytes, work);
                return None;
            }
            Follows::Replica(_, bytes) => bytes,
            _ => 0,
        };
        self.passed_bytes = match self.is_empty() {
            true => 0,
            false => self.passed_bytes + bytes + ITEM_BYTES,
        };
        Some(work)
    }

    /// Bytes to take next: no less than has passed, so that large writes get half of a shard that is busy with small ones.
    pub(super) fn next_portion(&mut self) -> usize {
        std::mem::take(&mut self.passed_bytes).max(PORTION_BYTES)
    }

    fn push(&mut self, replica: ReplicaId, bytes: usize, work: Work) {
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
