//! What whoever asked for something is answered.

use timberline_consensus::Refused;
use timberline_record::BatchHeader;
use timberline_storage::SequenceCheck;

use crate::lead::Lead;

/// A committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Acked {
    /// Its place in the log.
    pub index: u64,
    /// The offset of its first record.
    pub base_offset: i64,
    /// The leader's term, as clients know it.
    pub leader_epoch: i32,
    /// Set when the topic uses log append time.
    pub log_append_time_ms: Option<i64>,
    /// The batch was there before.
    pub duplicate: bool,
    /// The first record that is kept.
    pub log_start: i64,
}

/// Why something was not done, or may not have been.
#[derive(Debug)]
pub enum Refusal {
    /// This replica does not lead, or leads no more.
    NotLeader(Lead),
    /// The batch does not follow what its producer wrote before. It holds only if a majority still has no later leader: whoever
    /// tells a client asks first.
    Sequence(Box<BatchHeader>, SequenceCheck),
    /// A batch before it was refused, or is on its way: it is to come again, behind that one.
    Early {
        /// That one was refused here. Otherwise it is at another broker, or on a connection that is gone.
        refused_here: bool,
    },
    /// The batch is not what the producer's transaction here allows.
    Transaction(Box<BatchHeader>, TransactionFault),
    /// A copied batch does not begin at the end of the log.
    OffsetMismatch {
        /// Where it begins.
        base_offset: i64,
        /// The offset behind the last record, committed or not.
        end_offset: i64,
    },
    /// The batch is not what it should be.
    Record(timberline_record::Error),
    /// The group did not take it.
    Group(Refused),
    /// A log start outside of the records.
    OutOfRange {
        /// What was asked for.
        target: i64,
        /// The first record that is kept.
        log_start: i64,
        /// The offset behind the last committed record.
        high_watermark: i64,
    },
    /// No other replica could take the lead over.
    NoSuccessor,
    /// The replica is no replica of the partition any more.
    Released,
    /// Nothing will be durable here before a restart.
    Poisoned(String),
    /// The broker stops.
    Stopping,
}

/// Why a batch does not go with a producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionFault {
    /// The partition is not part of a transaction of the producer yet, or not any more.
    NotRegistered,
    /// A transaction of the producer is open here, and the batch belongs to none.
    Outside,
    /// Too many producers are in transactions here.
    TooMany,
}

impl Refusal {
    /// Whether a client sends the batch again after this.
    pub(crate) fn is_passing(&self) -> bool {
        match self {
            Refusal::NotLeader(_) | Refusal::Early { .. } | Refusal::Group(_) => true,
            Refusal::Released | Refusal::Poisoned(_) | Refusal::Stopping => true,
            Refusal::Transaction(_, TransactionFault::Outside) => false,
            Refusal::Transaction(..) => true,
            Refusal::Sequence(..) | Refusal::Record(_) => false,
            Refusal::OutOfRange { .. } | Refusal::OffsetMismatch { .. } | Refusal::NoSuccessor => {
                false
            }
        }
    }
}

/// A term, as clients know it.
pub fn epoch_of(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}
