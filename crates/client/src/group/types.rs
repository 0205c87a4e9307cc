//! Public types for offset commits and rebalance listeners.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;
use timberline_proto::v1;

use crate::consumer::{ConsumedRecord, Position, RecordBatch};
use crate::group::Committer;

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

/// Partitions that are being revoked from this member.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Revocation {
    /// The revoked partitions. They yield no more records.
    pub partitions: Vec<TopicPartition>,
    /// When the revocation proceeds even if the listener has not returned.
    pub deadline: Instant,
    /// A handle for final commits while the member still owns the partitions.
    pub committer: Committer,
}

/// The future returned by a listener callback.
pub type ListenerFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Callbacks for assignment changes. Unaffected partitions continue to be consumed while a callback
/// runs.
///
/// Callbacks run sequentially on a background task, never inside `recv`, so use shared state to
/// coordinate with the application. A callback that times out is cancelled.
pub trait RebalanceListener: Send + Sync + 'static {
    /// Called before any record of newly assigned partitions is returned. Set
    /// [`start`](AssignedPartition::start) to override a position, for example with an externally
    /// stored offset. After 30 s the callback is cancelled and `recv` returns
    /// [`Error::Timeout`](crate::Error::Timeout) for each partition. The partitions then stay
    /// paused until a seek, because the committed offset might be wrong.
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        let _ = partitions;
        Box::pin(std::future::ready(()))
    }

    /// Called before partitions are released, once the application has polled again or the deadline
    /// is near. The release proceeds when the callback returns or the deadline passes. Auto-commit
    /// then commits the processed records.
    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        let _ = revocation;
        Box::pin(std::future::ready(()))
    }

    /// Called when partitions were lost because the member was removed or its session expired.
    /// Their offsets can no longer be committed.
    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        let _ = partitions;
        Box::pin(std::future::ready(()))
    }
}

/// Lets the application keep a shared reference to its listener.
impl<L: RebalanceListener + ?Sized> RebalanceListener for Arc<L> {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        (**self).assigned(partitions)
    }

    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        (**self).revoked(revocation)
    }

    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        (**self).lost(partitions)
    }
}
