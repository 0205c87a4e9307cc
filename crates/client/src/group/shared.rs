//! State shared by a group consumer and its driver: assignment changes and poll activity.
//!
//! Only the consumer accesses the reader. The driver posts changes to a mailbox, which the consumer
//! checks before returning records. A partition therefore yields no records after its stop is
//! acknowledged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

use super::core::TopicIdPartition;
use super::lost_commits::ReadFlag;
use super::types::{OffsetCommit, TopicPartition};
use crate::consumer::reader::PartitionStart;
use crate::error::{Error, Result};

/// A request from the consumer to the driver.
#[derive(Debug)]
pub(crate) enum Command {
    Commit {
        items: Vec<OffsetCommit>,
        reply: Reply,
    },
    Subscribe {
        topics: Vec<String>,
        pattern: Option<String>,
    },
    /// Confirms that the consumer has stopped reading the partitions of the stop request with this
    /// ID.
    Stopped(u64),
    /// Rejoin the group after the membership has ended.
    Rejoin,
    /// Stop reading and leave the group.
    Close { reply: oneshot::Sender<Result<()>> },
}

pub(crate) type Commands = mpsc::UnboundedSender<Command>;

/// An assignment change for one partition. If it both stops and starts the partition, the stop is
/// applied first.
#[derive(Debug, Default)]
pub(crate) struct Change {
    pub(crate) stop: Option<TopicPartition>,
    pub(crate) start: Option<Start>,
}

/// The start position of a newly assigned partition.
#[derive(Debug)]
pub(crate) enum Start {
    /// The position is still being resolved.
    Resolving(TopicPartition),
    At(PartitionStart),
    /// The position could not be resolved. The partition stays paused until a seek.
    Unresolved(PartitionStart, Error),
}

/// Pending assignment changes, bounded by the number of partitions assigned to the member.
#[derive(Debug, Default)]
pub(crate) struct PendingChanges {
    pub(crate) changes: BTreeMap<TopicIdPartition, Change>,
    /// IDs of the stop requests to acknowledge once the changes are applied.
    pub(crate) tickets: Vec<u64>,
    /// The error that ended the membership, if any.
    pub(crate) ended: Option<Error>,
}

#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    pending: Mutex<PendingChanges>,
    has_changes: AtomicBool,
    /// Wakes a consumer that is waiting for a record.
    pub(crate) wake: Notify,
    pub(crate) polls: Polls,
}

impl Mailbox {
    pub(crate) fn put(&self, change: impl FnOnce(&mut PendingChanges)) {
        change(&mut self.pending.lock());
        self.has_changes.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Takes the pending changes, if any.
    pub(crate) fn take(&self) -> Option<PendingChanges> {
        if !self.has_changes.load(Ordering::Acquire)
            || !self.has_changes.swap(false, Ordering::AcqRel)
        {
            return None;
        }
        Some(std::mem::take(&mut self.pending.lock()))
    }
}

/// Tracks the application's polls, for the maximum poll interval.
#[derive(Debug, Default)]
pub(crate) struct Polls {
    /// The number of polls. Only one task writes this value.
    count: AtomicU64,
    waiting: AtomicBool,
}

impl Polls {
    /// Counts a poll.
    pub(crate) fn begin(&self) {
        let count = self.count.load(Ordering::Relaxed);
        self.count.store(count.wrapping_add(1), Ordering::Relaxed);
    }

    pub(crate) fn wait(&self) -> Waiting<'_> {
        self.waiting.store(true, Ordering::Relaxed);
        Waiting(self)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

/// A guard held while the application waits for a record.
pub(crate) struct Waiting<'a>(&'a Polls);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.store(false, Ordering::Relaxed);
    }
}

/// The sender of a commit's result. The commit counts as pending until this is dropped.
#[derive(Debug)]
pub(crate) struct Reply {
    sender: Option<oneshot::Sender<Result<()>>>,
    pending: Arc<AtomicUsize>,
    pub(crate) read: ReadFlag,
}

impl Reply {
    /// The caller must already have incremented `pending`.
    pub(crate) fn new(pending: Arc<AtomicUsize>) -> (Reply, oneshot::Receiver<Result<()>>) {
        let (sender, result) = oneshot::channel();
        let sender = Some(sender);
        let read = ReadFlag::default();
        (
            Reply {
                sender,
                pending,
                read,
            },
            result,
        )
    }

    pub(crate) fn send(mut self, result: Result<()>) {
        if let Some(sender) = self.sender.take() {
            // The caller may have dropped the receiver.
            let _ = sender.send(result);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.pending.fetch_sub(1, Ordering::Relaxed);
    }
}
