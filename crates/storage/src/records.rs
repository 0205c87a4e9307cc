//! A replica's committed records, by offset. This view never takes the writer's lock.
//!
//! `read` returns batches, `time` finds offsets by timestamp or term, and `aborted` lists aborted
//! transactions, which `committed` filters out. `export` reads segments for upload. Lookups cover
//! only local segments.

pub(crate) mod aborted;
pub(crate) mod committed;
pub(crate) mod export;
pub(crate) mod read;
pub(crate) mod time;

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use timberline_runtime::PastBug;
use timberline_runtime::sync::Mutex;

use crate::format::producers::Producers;
use crate::segments::SegmentList;

/// The offsets between which a replica can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetBounds {
    /// Offset of the first retained record.
    pub log_start: i64,
    /// The last stable offset: the start of the first open transaction, or else the high watermark.
    pub stable: i64,
    /// The offset after the last readable record.
    pub high_watermark: i64,
}

/// The records that consumers may read: committed (INV-3), and at or after the log start.
#[derive(Debug)]
pub struct Records {
    segments: Arc<SegmentList>,
    high_watermark: AtomicI64,
    /// The last stable offset. Written after the high watermark and read before it.
    stable: AtomicI64,
    /// The offset of the last committed marker that aborted records, or -1 if there is none.
    last_abort: AtomicI64,
    /// Records below this offset are withheld from readers (INV-13).
    withheld_below: AtomicI64,
    /// The highest log start offset in the log's entries, committed or not.
    proposed_start: AtomicI64,
    /// The last entry that survives a crash of this broker. A majority may have committed later ones.
    pub(crate) durable_index: Arc<AtomicU64>,
    /// See [`crate::RaftLog::removable_below`].
    pub(crate) removable_below: AtomicI64,
    /// See [`crate::RaftLog::retention_hold`].
    pub(crate) retention_holds: Mutex<Vec<Weak<AtomicI64>>>,
}

impl Records {
    /// Creates a view in which nothing is readable until [`Records::publish`] is called.
    pub(crate) fn new(segments: &Arc<SegmentList>) -> Records {
        Records {
            segments: segments.clone(),
            high_watermark: AtomicI64::new(0),
            stable: AtomicI64::new(0),
            last_abort: AtomicI64::new(-1),
            withheld_below: AtomicI64::new(0),
            proposed_start: AtomicI64::new(0),
            durable_index: Arc::default(),
            removable_below: AtomicI64::new(0),
            retention_holds: Mutex::default(),
        }
    }

    /// Makes the records before `end` readable, given the producer state at that offset.
    pub(crate) fn publish(&self, end: i64, producers: &Producers) {
        debug_assert!(
            producers.stable().is_none_or(|stable| stable <= end),
            "INV-3: the last stable offset is committed"
        );
        self.high_watermark.fetch_max(end, Ordering::AcqRel);
        self.last_abort
            .store(producers.last_abort().unwrap_or(-1), Ordering::Release);
        self.stable
            .store(producers.stable().unwrap_or(end), Ordering::Release);
    }

    pub(crate) fn withhold_below(&self, offset: i64) {
        self.withheld_below.store(offset, Ordering::Release);
    }

    pub(crate) fn set_proposed_start(&self, offset: i64) {
        self.proposed_start.store(offset, Ordering::Release);
    }

    /// The log start offset that applies once all entries are committed. Another leader may have
    /// acknowledged that trim already.
    pub fn proposed_start(&self) -> i64 {
        let proposed = self.proposed_start.load(Ordering::Acquire);
        match PastBug::TrimBeforeCrash.is_injected() {
            true => self.segments.log_start(),
            false => proposed.max(self.segments.log_start()),
        }
    }

    /// The current bounds. A follower's may lag those of the leader.
    pub fn bounds(&self) -> OffsetBounds {
        // Read in this order, so that the stable offset never exceeds the high watermark.
        let stable = self.stable_offset();
        OffsetBounds {
            log_start: self.segments.log_start(),
            stable,
            high_watermark: self.high_watermark(),
        }
    }

    /// First offset that is not readable yet.
    pub fn high_watermark(&self) -> i64 {
        self.high_watermark.load(Ordering::Acquire)
    }

    /// The last stable offset, below which all transactions have ended. Never exceeds the high
    /// watermark.
    pub fn stable_offset(&self) -> i64 {
        let stable = self.stable.load(Ordering::Acquire);
        stable
            .max(self.segments.log_start())
            .min(self.high_watermark())
    }
}
