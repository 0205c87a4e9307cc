//! Outcomes of requests to a replica.

use timberline_consensus::ProposalRejection;
use timberline_record::BatchHeader;
use timberline_storage::SequenceCheck;

use crate::leadership::LeaderState;

/// A committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acked {
    /// The entry's log index.
    pub index: u64,
    /// The offset of its first record.
    pub base_offset: i64,
    /// The leader's Raft term, exposed to clients as the leader epoch.
    pub leader_epoch: i32,
    /// Set when the topic uses log append time.
    pub log_append_time_ms: Option<i64>,
    /// The batch is a duplicate.
    pub duplicate: bool,
    /// The log start offset.
    pub log_start: i64,
    /// What the response promises.
    pub acknowledgement: Acknowledgement,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acknowledgement {
    /// Once a majority has synced it, so that it is committed.
    #[default]
    Synced,
    /// Once a majority has written it, if the replicas use write caching.
    Cached,
}

/// The reason a request failed or has an unknown outcome.
#[derive(Debug)]
pub enum Rejection {
    /// This replica is not the leader, or has lost leadership.
    NotLeader(LeaderState),
    /// The sequence check failed. Confirm leadership with a majority before reporting this to a
    /// client.
    Sequence(Box<BatchHeader>, SequenceCheck),
    /// An earlier batch was rejected or is in flight. Retry after that batch.
    Early {
        /// Whether this broker rejected the earlier batch. If not, that batch went to another
        /// broker or a closed connection.
        rejected_locally: bool,
        /// Set if the client has retried the batch: the time after which no earlier one is awaited.
        remaining_wait: Option<std::time::Duration>,
    },
    /// The partition cannot remember another producer without forgetting one that may still retry.
    TooManyProducers,
    /// The producer's transaction state on this partition does not allow the batch.
    Transaction(Box<BatchHeader>, TransactionFault),
    /// A copied batch does not begin at the end of the log.
    OffsetMismatch {
        /// The batch's base offset.
        base_offset: i64,
        /// The log end offset, including uncommitted records.
        end_offset: i64,
    },
    /// The partition is still being restored.
    Loading,
    /// The cluster is not a primary.
    ReadOnly,
    /// A delay would count from, or be checked against, a time that may be wrong.
    TimeUnknown,
    /// The leader of a delay topic has yet to count its waiting records.
    RoomUnknown,
    /// The disks of these brokers are full, which include the leader or leave no majority.
    DiskFull(Vec<i32>),
    /// The batch is invalid.
    Record(timberline_record::Error),
    /// The Raft group rejected the proposal.
    Group(ProposalRejection),
    /// The requested log start offset is out of range.
    OutOfRange {
        /// The requested offset.
        target: i64,
        /// The log start offset.
        log_start: i64,
        /// The last committed offset plus one.
        high_watermark: i64,
    },
    /// No other replica can become leader.
    NoSuccessor,
    /// The replica was removed from the partition.
    Released,
    /// Storage has failed and is unusable until the broker restarts.
    Poisoned(String),
    /// The broker is shutting down.
    Stopping,
}

/// The reason a batch conflicts with its producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionFault {
    /// The partition is not part of a transaction of the producer yet, or not any more.
    NotRegistered,
    /// The producer has an open transaction on this partition, but the batch is not transactional.
    Outside,
    /// Too many producers have open transactions on this partition.
    TooMany,
}

impl Rejection {
    /// Whether clients retry the batch after this rejection.
    pub(crate) fn is_retriable(&self) -> bool {
        match self {
            Rejection::NotLeader(_) | Rejection::Early { .. } | Rejection::Group(_) => true,
            Rejection::Released | Rejection::Poisoned(_) | Rejection::Stopping => true,
            Rejection::Loading | Rejection::TimeUnknown | Rejection::RoomUnknown => true,
            Rejection::TooManyProducers => true,
            Rejection::Transaction(_, TransactionFault::Outside) => false,
            Rejection::Transaction(..) | Rejection::DiskFull(_) | Rejection::ReadOnly => true,
            Rejection::Sequence(..) | Rejection::Record(_) => false,
            Rejection::OutOfRange { .. }
            | Rejection::OffsetMismatch { .. }
            | Rejection::NoSuccessor => false,
        }
    }
}

/// Converts a Raft term to a leader epoch.
pub fn epoch_of(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}
