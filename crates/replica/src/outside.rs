//! Whom the replicas of a shard tell what they find out.

use std::sync::Arc;

use timberline_consensus::{Dropped, NodeId, NotInstalled, OpenError, SnapshotMark};
use timberline_storage::{ColdRead, Error, Install, Log, ReplicaId};

use crate::lead::{Lead, Progress};
use crate::refusal::{Acked, Refusal};
use crate::succession::{Election, Reason};

/// A snapshot that a leader offers to a replica here, one at a time. What comes of pulling it is for [`crate::Replicas::staged`].
#[derive(Debug)]
pub struct Offered {
    /// The log it is for.
    pub log: Arc<Log>,
    /// The leader's broker.
    pub broker: i32,
    /// The leader's replica.
    pub from: NodeId,
    /// The leader's term.
    pub term: u64,
    /// The replica here.
    pub node: NodeId,
    /// The group's tag.
    pub tag: u64,
    /// Where it ends.
    pub mark: SnapshotMark,
}

/// What a replica could not do. It is tried again, or it is of no use any more.
#[derive(Debug)]
pub enum Fault {
    /// A message of another replica was of no use.
    Message(NodeId, Dropped),
    /// A message that names a replica of another broker, which is the first.
    WrongBroker(NodeId, i32, i32),
    /// Closing the active segment for a snapshot.
    Close(Error),
    /// A snapshot was pulled in vain.
    Install(Box<NotInstalled<Install>>),
    /// Rolling by age.
    Roll(Error),
    /// A group that had no space, or lost its end, could not be opened again.
    Reopen(OpenError),
    /// Retention was not proposed.
    Retain(Refusal),
    /// Compaction was not proposed.
    Compact(Refusal),
}

/// What surrounds the replicas of a shard. Nothing here may block, or call back.
pub trait Outside {
    /// A partition, as others than its shard see it.
    type Partition;
    /// Whoever waits for an answer.
    type Waiter;

    /// The time of an entry that is appended at `now_ms` behind one of `last_ms`.
    fn append_time_ms(&self, now_ms: i64, last_ms: i64) -> i64;
    /// Whether the directory here is known to be no older copy of itself: a replica may vote then (INV-6).
    fn may_vote(&self) -> bool;
    /// Whether the metadata here are current, so that a replica may take a lead over.
    fn is_current(&self) -> bool;
    /// The revision of the metadata here, if they were confirmed so lately that something may be destroyed on them.
    fn confirmed(&self) -> Option<u64>;
    /// Whether records are read from the replica here, whoever leads.
    fn is_read_here(&self, partition: &Self::Partition) -> bool;

    /// What this one waits for is in the log.
    fn appended(&mut self, _waiter: &mut Self::Waiter) {}
    /// Answers.
    fn answer(
        &mut self,
        partition: &Self::Partition,
        waiter: Self::Waiter,
        outcome: Result<Acked, Refusal>,
    );
    /// More can be read, up to this entry, or the log start has moved.
    fn advanced(&mut self, partition: &Self::Partition, readable: u64);
    /// Retention moves the log start, on metadata of this revision.
    fn retains(&mut self, _partition: &Self::Partition, _from: i64, _revision: u64) {}
    /// Somebody else leads, or this replica does.
    fn set_lead(&mut self, partition: &Self::Partition, lead: Lead);
    /// Brokers whose replica has what is committed; empty unless the leader is here. Whether that is news.
    fn set_in_sync(&mut self, partition: &Self::Partition, brokers: Vec<i32>) -> bool;
    /// How far the others are; `None` unless the leader is here and has followers.
    fn set_progress(&mut self, partition: &Self::Partition, progress: Option<Progress>);
    /// Others are to hear who leads, and who is in sync.
    fn tell_lead(&mut self, partition: &Self::Partition, lead: Lead);
    /// This replica won an election; whether another broker led before.
    fn won(&mut self, _reason: Reason, _changed: bool) {}
    /// An election that was won here is over: told once.
    fn elected(&mut self, _partition: &Self::Partition, _election: Election) {}
    /// A snapshot is to be pulled.
    fn pull(&mut self, offered: Offered);
    /// A follower's entries have to be read where blocking is allowed; then [`crate::Replicas::cold_done`].
    fn read_cold(&mut self, replica: ReplicaId, node: NodeId, cold: ColdRead);
    /// Something failed, and is left at that.
    fn failed(&mut self, partition: &Self::Partition, replica: ReplicaId, fault: Fault);
}
