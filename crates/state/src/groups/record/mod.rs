//! Records of the groups log, one per change.
//!
//! A record has a version (1), a kind and fields. Integers are LEB128 (zigzag if signed); strings
//! and lists are length-prefixed. New fields are appended, and readers ignore unknown ones. The
//! group ID is always the first field of a group's record, so an unreadable record can still be
//! attributed. State is never guessed.

mod codec;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use super::assign::Assignor;
use super::core::classic::api::GenerationRecord;
use super::parts::{PartitionSet, TopicId, Tp};

/// A producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InTransaction {
    pub producer: i64,
    /// The transaction's sequence number among the producer's transactions.
    pub number: i32,
}

/// A committed offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The offset of the next record to read.
    pub offset: i64,
    /// The leader epoch of the last record read.
    pub leader_epoch: Option<i32>,
    /// The commit time on the coordinator's clock, in ms since the Unix epoch.
    pub at_ms: i64,
    /// Client-defined metadata.
    pub metadata: Box<str>,
}

/// A member's persisted state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    pub id: Arc<str>,
    pub instance: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub rack: Arc<str>,
    pub topics: Vec<String>,
    pub pattern: Option<String>,
    pub session_ms: i64,
    pub rebalance_ms: i64,
    pub poll_ms: i64,
    /// The member's epoch. For a new member, the epoch at which it joined.
    pub epoch: i64,
}

/// A log record that describes one change to the group state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The group's epoch and assignor and, for an empty group, the time at which it became empty.
    Group {
        group: Arc<str>,
        epoch: i64,
        assignor: Assignor,
        empty_since_ms: Option<i64>,
    },
    /// A member joined or changed.
    Member {
        group: Arc<str>,
        member: Box<MemberRecord>,
    },
    /// A member left, releasing its partitions.
    MemberRemoved { group: Arc<str>, member: Arc<str> },
    /// A member's epoch and assignment change.
    Grant {
        group: Arc<str>,
        member: Arc<str>,
        epoch: i64,
        added: PartitionSet,
        removed: PartitionSet,
    },
    /// An offset was committed.
    Offset {
        group: Arc<str>,
        tp: Tp,
        committed: Committed,
    },
    /// An offset was committed in a transaction that is open.
    PendingOffset {
        transaction: Arc<str>,
        of: InTransaction,
        tp: Tp,
        committed: Committed,
    },
    /// A transaction ended, in all groups.
    TransactionEnded {
        transaction: InTransaction,
        commits: bool,
        at_ms: i64,
    },
    /// Deletes a committed offset, or all of a topic's offsets if no partition is given.
    OffsetDeleted {
        group: Arc<str>,
        topic: TopicId,
        partition: Option<u32>,
    },
    /// A classic group's generation and members.
    Generation {
        group: Arc<str>,
        generation: Box<GenerationRecord>,
    },
    /// An encoded `GroupRedriveChange`.
    Redrives { group: Arc<str>, change: Box<[u8]> },
    /// Deletes the group and all its state.
    GroupDeleted { group: Arc<str> },
    /// The raw bytes of an unreadable record.
    Unreadable { group: Arc<str>, bytes: Box<[u8]> },
    /// The metadata revision that assignments depend on. The next coordinator must have it.
    Revision(u64),
    /// A no-op, which releases up to 0.1.5 wrote for each read.
    Mark,
    /// Starts a snapshot of all groups.
    SnapshotBegin,
    /// Completes the snapshot, which replaces all earlier state.
    SnapshotEnd,
}

/// Returns the number that identifies an assignor in log records.
fn assignor_code(assignor: Assignor) -> u64 {
    match assignor {
        Assignor::Sticky => 0,
        Assignor::Range => 1,
        Assignor::RackAware => 2,
    }
}

impl Record {
    /// Whether the record is valid alone, so that a batch may be split around it.
    pub fn stands_alone(&self) -> bool {
        !matches!(
            self,
            Record::Group { .. }
                | Record::Member { .. }
                | Record::MemberRemoved { .. }
                | Record::Grant { .. }
                | Record::Generation { .. }
        )
    }

    /// Whether the record can appear in a snapshot.
    pub fn is_state(&self) -> bool {
        matches!(
            self,
            Record::Group { .. }
                | Record::Member { .. }
                | Record::Grant { .. }
                | Record::Offset { .. }
                | Record::PendingOffset { .. }
                | Record::TransactionEnded { .. }
                | Record::Generation { .. }
                | Record::Redrives { .. }
                | Record::Unreadable { .. }
                | Record::Revision(_)
        )
    }
}
