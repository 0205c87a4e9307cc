//! The part of a log that is not committed, or not durable, yet.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::compaction::Decision;
use crate::frame::FRAME_HEADER_LEN;
use crate::ids::FileId;
use crate::position::LogPosition;
use crate::producers::ProducerWrite;
use crate::segment::Segment;

/// Elements for which an empty queue keeps its memory: there may be many thousand logs.
const KEPT_ROOM: usize = 256;

/// Gives the memory of a queue back that was long and is empty.
pub(crate) fn release<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() && queue.capacity() > KEPT_ROOM {
        *queue = VecDeque::new();
    }
}

/// An entry that is not committed yet.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// Behind the entry.
    pub(crate) place: LogPosition,
    /// What it does to the producer state.
    pub(crate) producer: Option<ProducerWrite>,
    /// The log start it sets.
    pub(crate) log_start: Option<i64>,
    /// The compaction it decides on.
    pub(crate) decision: Option<Box<Decision>>,
}

/// Most bytes in front of a payload: the frame's header and, for data, the batch's stamped one.
pub(crate) const HEAD_MAX: usize = FRAME_HEADER_LEN + timberline_record::BATCH_HEADER_LEN;

/// Counts bytes of entries for as long as it lives: until they are durable, whoever wrote them keeps them in memory.
#[derive(Debug)]
pub(crate) struct Held {
    all: Arc<AtomicU64>,
    bytes: u64,
}

impl Held {
    /// What an entry takes beside its bytes, here and in who wrote it.
    pub(crate) const PER_ENTRY: u64 = (size_of::<Pending>() + size_of::<Entry>()) as u64 + 128;

    pub(crate) fn new(all: &Arc<AtomicU64>, bytes: u64) -> Held {
        all.fetch_add(bytes, Ordering::Relaxed);
        Held {
            all: Arc::clone(all),
            bytes,
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A frame that no cycle took yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) _held: Held,
    pub(crate) segment: Arc<Segment>,
    pub(crate) index: u64,
    pub(crate) pos: u64,
    /// With padding.
    pub(crate) len: u64,
    /// Records that it holds; one for an entry without any.
    pub(crate) records: usize,
    pub(crate) head: [u8; HEAD_MAX],
    pub(crate) head_len: usize,
    pub(crate) body: Bytes,
}

/// A sync that will make entries durable.
#[derive(Debug)]
pub(crate) struct Mark {
    pub(crate) _held: Held,
    /// The last entry it covers.
    pub(crate) last_index: u64,
    pub(crate) kind: MarkKind,
    pub(crate) done: bool,
}

/// Which sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MarkKind {
    /// The cycle in flight.
    Cycle,
    /// A direct sync of the file up to the position, once a cycle names it. `synced`: only the name is missing.
    Direct {
        file: FileId,
        upto: u64,
        synced: bool,
    },
}
