//! The part of a log that is not committed, or not durable, yet.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::files::segment::Segment;
use crate::format::decision::Decision;
use crate::format::frame::FRAME_HEADER_LEN;
use crate::format::position::LogPosition;
use crate::format::producers::ProducerWrite;
use crate::format::tier::TierPointer;
use crate::ids::FileId;

/// Maximum capacity that an empty queue retains, since there may be thousands of logs.
const RETAINED_CAPACITY: usize = 256;

/// Frees the buffer of a large, empty queue.
pub(crate) fn release<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() && queue.capacity() > RETAINED_CAPACITY {
        *queue = VecDeque::new();
    }
}

/// An entry that is not committed yet.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// The position after the entry.
    pub(crate) position: LogPosition,
    /// The update to the producer state.
    pub(crate) producer: Option<ProducerWrite>,
    /// The log start offset that the entry sets.
    pub(crate) log_start: Option<i64>,
    /// The entry's compaction decision.
    pub(crate) decision: Option<Box<Decision>>,
    /// The entry's tier pointer.
    pub(crate) tier: Option<Box<TierPointer>>,
}

/// Maximum length of the headers: the frame header and, for data, the stamped batch header.
pub(crate) const HEAD_MAX: usize = FRAME_HEADER_LEN + timberline_record::BATCH_HEADER_LEN;

/// A guard that accounts for the memory that entries occupy until they are durable.
#[derive(Debug)]
pub(crate) struct MemoryGuard {
    all: Arc<AtomicU64>,
    bytes: u64,
}

impl MemoryGuard {
    /// Memory overhead per entry, in this crate and in the caller.
    pub(crate) const PER_ENTRY: u64 = (size_of::<Pending>() + size_of::<Entry>()) as u64 + 128;

    pub(crate) fn new(all: &Arc<AtomicU64>, bytes: u64) -> MemoryGuard {
        all.fetch_add(bytes, Ordering::Relaxed);
        MemoryGuard {
            all: Arc::clone(all),
            bytes,
        }
    }
}

impl Drop for MemoryGuard {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A frame that is not yet in a group commit.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) _memory: MemoryGuard,
    pub(crate) segment: Arc<Segment>,
    pub(crate) index: u64,
    pub(crate) pos: u64,
    /// The frame length, including padding.
    pub(crate) len: u64,
    /// The record count, or 1 for an entry without records.
    pub(crate) records: usize,
    pub(crate) head: [u8; HEAD_MAX],
    pub(crate) head_len: usize,
    pub(crate) body: Bytes,
}

/// A sync that will make entries durable.
#[derive(Debug)]
pub(crate) struct PendingSync {
    pub(crate) _memory: MemoryGuard,
    /// The index of the last entry that the sync covers.
    pub(crate) last_index: u64,
    pub(crate) kind: PendingSyncKind,
    pub(crate) done: bool,
}

/// The kind of sync that pending entries are waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PendingSyncKind {
    /// The group commit with this sequence number.
    GroupCommit(u64),
    /// A direct sync of `file` up to `upto`, complete once a group commit records it. `synced`
    /// means that only the record is outstanding.
    Direct {
        file: FileId,
        upto: u64,
        synced: bool,
    },
}
