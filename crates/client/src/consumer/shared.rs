//! State shared by a consumer and its driver: requested partitions, fetched data and credit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use timberline_record::Batch;
use tokio::sync::{Notify, watch};

use crate::consumer::Position;
use crate::error::Error;

/// A partition and start position requested by the application. Each seek creates a new assignment
/// ID.
#[derive(Clone, Debug)]
pub(crate) struct RequestedPartition {
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: [u8; 16],
    pub(crate) partition: i32,
    pub(crate) from: Position,
    pub(crate) progress: Arc<Progress>,
}

/// A partition's progress, readable from other tasks. Offsets are -1 until known.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The last reported high watermark.
    pub(crate) high_watermark: AtomicI64,
    /// All records before this offset have been processed.
    pub(crate) processed: AtomicI64,
    /// Auto-commit does not pass this offset, because its record is still in progress.
    commit_limit: AtomicI64,
    /// Set by a seek, to allow the next commit to lower the offset.
    pub(crate) rewound: AtomicBool,
    /// The offset of a group member's last seek.
    pub(crate) sought: AtomicI64,
    /// Whether the member has given up or lost the partition. A later assignment has its own `Progress`.
    pub(crate) is_unassigned: AtomicBool,
}

impl Default for Progress {
    fn default() -> Self {
        Progress {
            high_watermark: AtomicI64::new(-1),
            processed: AtomicI64::new(-1),
            commit_limit: AtomicI64::new(i64::MAX),
            rewound: AtomicBool::new(false),
            sought: AtomicI64::new(-1),
            is_unassigned: AtomicBool::new(false),
        }
    }
}

impl Progress {
    /// Must be called for a record before `processed` passes it.
    pub(crate) fn limit_commits(&self, offset: Option<i64>) {
        self.commit_limit
            .store(offset.unwrap_or(i64::MAX), Ordering::Release);
    }

    /// The offset for auto-commit, or -1.
    pub(crate) fn committable(&self) -> i64 {
        // Read in this order, the limit is at least as recent as the processed offset.
        let processed = self.processed.load(Ordering::Acquire);
        processed.min(self.commit_limit.load(Ordering::Acquire))
    }
}

/// Flow-control accounting for one stream.
#[derive(Debug, Default)]
pub(crate) struct Credit {
    /// Bytes in the queue.
    pub(crate) queued: AtomicUsize,
    /// Bytes dequeued but not yet granted back to the broker.
    pub(crate) returned: AtomicUsize,
}

/// An entry in the ordered queue from the driver to the application. Data entries are bounded by
/// the granted credit; other entries are limited to one per assignment.
#[derive(Debug)]
pub(crate) enum Item {
    Data {
        assignment: u64,
        batch: Batch,
        credit: Arc<Credit>,
    },
    /// The position was resolved, or changed by the reset policy.
    Moved { assignment: u64, offset: i64 },
    /// Fetching failed, and the partition is paused.
    Failed { assignment: u64, error: Error },
}

/// The leader of an assigned partition is unreachable, or the partition has no leader. The consumer
/// keeps retrying.
#[derive(Clone, Debug)]
pub struct Outage {
    /// When the outage began.
    pub since: Instant,
    /// The most recent error.
    pub error: Error,
}

#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The requested assignments by ID, at most one per partition.
    pub(crate) requested: Mutex<BTreeMap<u64, RequestedPartition>>,
    pub(crate) requested_changed: AtomicBool,
    pub(crate) closed: AtomicBool,
    /// Wakes the driver.
    pub(crate) wake: Notify,
    /// The longest current outage.
    pub(crate) outage: watch::Sender<Option<Outage>>,
    /// Bytes of credit returned since the driver was last woken for credit.
    unsignaled_bytes: AtomicUsize,
}

impl Shared {
    pub(crate) fn change(&self, remove: &[u64], add: Vec<(u64, RequestedPartition)>) {
        let mut wanted = self.requested.lock();
        for id in remove {
            wanted.remove(id);
        }
        wanted.extend(add);
        drop(wanted);
        self.requested_changed.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Returns the credit for a batch that the application has dequeued. Wakes the driver every
    /// `threshold` bytes.
    pub(crate) fn return_credit(&self, credit: &Credit, bytes: usize, threshold: usize) {
        credit.queued.fetch_sub(bytes, Ordering::Relaxed);
        credit.returned.fetch_add(bytes, Ordering::Relaxed);
        if self.unsignaled_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= threshold {
            self.unsignaled_bytes.store(0, Ordering::Relaxed);
            self.wake.notify_one();
        }
    }

    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.wake.notify_one();
    }
}
