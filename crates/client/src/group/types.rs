//! Public types for offset commits and rebalance listeners.

use std::fmt;
use std::sync::Arc;
use timberline_proto::v1;

use crate::consumer::{ConsumedRecord, Position, RecordBatch};

/// A partition of a topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
}

impl TopicPartition {
    /// Creates a partition identifier.
    pub fn new(topic: impl Into<Arc<str>>, partition: i32) -> TopicPartition {
        TopicPartition {
            topic: topic.into(),
            partition,
        }
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.partition)
    }
}

/// An offset to commit, which identifies the next record for the group to read from the partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OffsetCommit {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The offset of the next record to read.
    pub offset: i64,
    /// Metadata stored with the offset, up to 4 KiB.
    pub metadata: String,
    /// Allows an offset below the committed one, which otherwise fails with `COMMIT_BEHIND`.
    pub rewind: bool,
}

impl OffsetCommit {
    /// Converts to an item of a member's transactional commit.
    pub(crate) fn into_member_item(self, topic: v1::TopicRef) -> v1::CommitItem {
        v1::CommitItem {
            topic: Some(topic),
            partition: self.partition,
            offset: self.offset,
            leader_epoch: None,
            metadata: self.metadata,
            rewind: self.rewind,
            anywhere: false,
        }
    }

    /// Creates a commit that makes the group resume at `offset`.
    pub fn new(topic: impl Into<Arc<str>>, partition: i32, offset: i64) -> OffsetCommit {
        OffsetCommit {
            topic: topic.into(),
            partition,
            offset,
            metadata: String::new(),
            rewind: false,
        }
    }

    /// Creates a commit for the offset after this record.
    pub fn after(record: &ConsumedRecord) -> OffsetCommit {
        OffsetCommit::new(record.topic.clone(), record.partition, record.offset + 1)
    }

    /// Creates a commit for the offset after this batch.
    pub fn after_batch(batch: &RecordBatch) -> OffsetCommit {
        OffsetCommit::new(
            batch.topic().clone(),
            batch.partition(),
            batch.next_offset(),
        )
    }

    /// Sets [`metadata`](Self#structfield.metadata).
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<String>) -> OffsetCommit {
        self.metadata = metadata.into();
        self
    }

    /// Sets [`rewind`](Self#structfield.rewind).
    #[must_use]
    pub fn rewind(mut self) -> OffsetCommit {
        self.rewind = true;
        self
    }
}

/// A partition that the consumer is about to read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AssignedPartition {
    /// The topic and partition.
    pub partition: TopicPartition,
    /// The group's committed offset.
    pub committed: Option<i64>,
    /// A start position that overrides the committed offset and the reset policy.
    pub start: Option<Position>,
}
