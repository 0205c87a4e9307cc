//! The ordered list of a replica's segments, which the Raft log writes and the record view reads.
//!
//! `verify` loads indexes and verifies frames before they are read through a memory map. `missing`
//! detects files that another process deleted.

pub(crate) mod missing;
pub(crate) mod verify;

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use timberline_runtime::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::error::{Error, Result};
use crate::files::Shared;
use crate::files::segment::{DamagedRange, Segment};
use crate::format::file_header::FIRST_FRAME;
use crate::format::position::LogPosition;
use crate::ids::FileId;

/// A replica's live segments and the range of offsets that they retain.
#[derive(Debug)]
pub struct SegmentList {
    pub(crate) shared: Arc<Shared>,
    files: RwLock<Vec<Arc<Segment>>>,
    log_start: AtomicI64,
    end_offset: AtomicI64,
    /// The first offset that is not in object storage.
    uploaded: AtomicI64,
    /// Includes replaced segments until a checkpoint drops them.
    size_bytes: AtomicU64,
}

impl SegmentList {
    pub(crate) fn new(shared: &Arc<Shared>, files: Vec<Arc<Segment>>, offsets: Range<i64>) -> Self {
        SegmentList {
            shared: shared.clone(),
            size_bytes: AtomicU64::new(files.iter().map(|file| file.end()).sum()),
            files: RwLock::new(files),
            log_start: AtomicI64::new(offsets.start),
            end_offset: AtomicI64::new(offsets.end),
            uploaded: AtomicI64::new(0),
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Vec<Arc<Segment>>> {
        self.files.read()
    }

    /// The caller must hold the Raft log's state lock.
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Vec<Arc<Segment>>> {
        self.files.write()
    }

    pub(crate) fn advance_start(&self, offset: i64) {
        self.log_start.fetch_max(offset, Ordering::AcqRel);
    }

    pub(crate) fn set_end(&self, offset: i64) {
        self.end_offset.store(offset, Ordering::Release);
    }

    pub(crate) fn set_uploaded(&self, offset: i64) {
        self.uploaded.store(offset, Ordering::Release);
    }

    pub(crate) fn grow(&self, bytes: u64) {
        self.size_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn shrink(&self, bytes: u64) {
        self.size_bytes
            .store(self.size_bytes().saturating_sub(bytes), Ordering::Relaxed);
    }

    /// The log start offset.
    pub fn log_start(&self) -> i64 {
        self.log_start.load(Ordering::Acquire)
    }

    /// The first offset that is stored locally. Records between the log start and this offset exist
    /// only in object storage.
    pub fn local_start(&self) -> i64 {
        let log_start = self.log_start();
        match self.uploaded.load(Ordering::Acquire) > log_start {
            true => self.evicted_below(&self.files.read()).max(log_start),
            false => log_start,
        }
    }

    /// The offset below which object storage has the records that precede `files`.
    pub(crate) fn evicted_below(&self, files: &[Arc<Segment>]) -> i64 {
        let first = files.first().map_or(0, |file| file.first.next_offset);
        first.min(self.uploaded.load(Ordering::Acquire))
    }

    /// Offset of the next record appended.
    pub fn end_offset(&self) -> i64 {
        self.end_offset.load(Ordering::Acquire)
    }

    /// The total size of the segments in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Number of segment files.
    pub fn count(&self) -> usize {
        self.files.read().len()
    }

    /// Ranges of offsets found damaged so far.
    pub fn quarantined(&self) -> Vec<Range<i64>> {
        let files = self.files.read();
        let damage = files.iter().flat_map(|f| f.damage());
        let mut ranges = Vec::from_iter(damage.map(|d| d.offsets.0..d.offsets.1));
        ranges.sort_by_key(|range| range.start);
        // Reads and scans may divide the same damage differently.
        ranges.dedup_by(|next, range| {
            let overlaps = next.start < range.end;
            if overlaps {
                range.end = range.end.max(next.end);
            }
            overlaps
        });
        ranges
    }

    /// The quarantined offsets that the disk has failed to read, and that may be intact.
    pub fn unreadable(&self) -> Vec<Range<i64>> {
        let files = self.read();
        let damage = files.iter().flat_map(|file| file.damage());
        damage
            .filter(|range| range.is_read_error)
            .map(|range| range.offsets.0..range.offsets.1)
            .collect()
    }

    /// Checks that the damaged records at `offset` may be given up for good.
    ///
    /// # Errors
    /// [`Error::Unreadable`] for a read error that the operator has not accepted.
    pub fn give_up(&self, offset: i64) -> Result<()> {
        let files = self.files.read();
        let is_unreadable = |file: &&Arc<Segment>| {
            let damage = file.damage_of_offset(offset);
            damage.is_some_and(|damage| damage.is_read_error)
        };
        let file = files.iter().find(is_unreadable);
        file.map_or(Ok(()), |file| self.shared.accept_loss(file.name()))
    }

    /// Whether an operator has just accepted the loss of what cannot be read.
    pub fn is_loss_accepted(&self) -> bool {
        self.shared.accept_loss("").is_ok()
    }

    pub(super) fn file_after(&self, segment: &Segment) -> Option<Arc<Segment>> {
        let files = self.files.read();
        let at = files.iter().position(|f| f.id == segment.id);
        match at {
            Some(at) => files.get(at + 1).cloned(),
            // The segment was deleted during the read; continue with the next one.
            None => files
                .iter()
                .find(|f| f.first.index > segment.first.index)
                .cloned(),
        }
    }

    pub(super) fn offset_after(&self, segment: &Segment) -> i64 {
        let files = self.files.read();
        let next = files
            .iter()
            .position(|f| f.id == segment.id)
            .and_then(|i| files.get(i + 1));
        next.map_or_else(|| self.end_offset(), |n| n.first.next_offset)
    }

    /// The IDs of the log's segments, oldest first.
    pub fn file_ids(&self) -> Vec<FileId> {
        self.files.read().iter().map(|file| file.id).collect()
    }

    /// The ID of the segment that covers an offset, unless the offset precedes all segments.
    pub fn file_id_at(&self, offset: i64) -> Option<FileId> {
        let files = self.files.read();
        let file = files.iter().rfind(|file| file.first.next_offset <= offset);
        file.map(|file| file.id)
    }

    /// Whether the segment is compacted.
    pub fn is_compacted(&self, id: FileId) -> bool {
        self.files
            .read()
            .iter()
            .any(|file| file.id == id && file.kind.is_compacted())
    }

    /// Whether the segment has no known damage.
    pub fn is_intact(&self, id: FileId) -> bool {
        let files = self.files.read();
        let file = files.iter().find(|file| file.id == id);
        file.is_none_or(|file| file.damage().is_empty())
    }

    /// The size of the sealed segments that start at or after `index`. Performs no I/O and is cheap
    /// for recent indexes.
    pub fn sealed_bytes_from(&self, index: u64) -> u64 {
        let files = self.files.read();
        let after = files
            .iter()
            .rev()
            .take_while(|f| f.first.index + 1 >= index);
        after.filter(|f| f.is_sealed()).map(|f| f.end()).sum()
    }

    /// Total size of the segments, sealed or not, that start at or after `index`. Like
    /// [`SegmentList::sealed_bytes_from`], performs no I/O.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let files = self.files.read();
        let after = files.iter().rev();
        after
            .take_while(|f| f.first.index + 1 >= index)
            .map(|f| f.end())
            .sum()
    }

    /// The size of the segments that end after `offsets.start` and start before `offsets.end`. A trim
    /// from the first offset frees them if the second is a segment's end. Performs no I/O.
    pub fn bytes_freed(&self, offsets: Range<i64>) -> u64 {
        let files = self.files.read();
        let first = files.partition_point(|file| file.first.next_offset <= offsets.start);
        let later = files.iter().skip(first.saturating_sub(1));
        later
            .take_while(|file| file.first.next_offset < offsets.end)
            .map(|file| file.end())
            .sum()
    }

    /// All segments except the last.
    pub(crate) fn closed_segments(&self) -> Vec<SegmentSpan> {
        self.files.read().windows(2).map(SegmentSpan::of).collect()
    }

    /// The first closed segment that starts after entry `index`.
    pub(crate) fn closed_segment_after(&self, index: u64) -> Option<SegmentSpan> {
        let files = self.files.read();
        let at = files.partition_point(|file| file.first.index < index);
        files.get(at..at + 2).map(SegmentSpan::of)
    }

    /// The last segment that starts before entry `index`.
    pub(crate) fn segment_before(&self, index: u64) -> Option<Arc<Segment>> {
        let files = self.files.read();
        files[..files.partition_point(|file| file.first.index < index)]
            .last()
            .cloned()
    }

    /// Index of the first entry in each segment, oldest first.
    pub fn segment_first_indexes(&self) -> Vec<u64> {
        self.files
            .read()
            .iter()
            .map(|f| f.first.index + 1)
            .collect()
    }
}

/// The entries of one segment, up to a position.
#[derive(Clone, Debug)]
pub(crate) struct SegmentSpan {
    pub(crate) segment: Arc<Segment>,
    /// The position after the last entry.
    pub(crate) last: LogPosition,
}

impl SegmentSpan {
    /// The span of `pair[0]`, up to the start of `pair[1]`.
    pub(crate) fn of(pair: &[Arc<Segment>]) -> SegmentSpan {
        let segment = pair[0].clone();
        SegmentSpan {
            last: LogPosition {
                file: segment.id,
                pos: segment.end(),
                ..pair[1].first
            },
            segment,
        }
    }

    /// Estimates the bytes at or after `offset`.
    pub(crate) fn bytes_from(&self, offset: i64) -> u64 {
        let (first, last) = (self.segment.first.next_offset, self.last.next_offset);
        match offset {
            _ if offset >= last => 0,
            _ if offset <= first => self.last.pos,
            _ => (self.last.pos as f64 * ((last - offset) as f64 / (last - first) as f64)) as u64,
        }
    }

    /// Describes the whole span as a damaged range.
    pub(crate) fn as_damage(&self, reason: &str) -> DamagedRange {
        DamagedRange {
            pos: (FIRST_FRAME, self.last.pos),
            offsets: (self.segment.first.next_offset, self.last.next_offset),
            reason: format!("{}: {reason}", self.segment.name()),
            is_read_error: false,
        }
    }
}

/// Returns the uncompacted segments.
pub(super) fn uncompacted(files: &[Arc<Segment>]) -> &[Arc<Segment>] {
    match files.first() {
        Some(first) if first.kind.is_compacted() => {
            &files[files.partition_point(|file| file.kind.is_compacted())..]
        }
        _ => files,
    }
}

/// Runs a lookup, and retries if a segment was concurrently replaced and deleted.
pub(super) fn retry_if_replaced<T>(lookup: impl Fn() -> Result<T>) -> Result<T> {
    const TRIES: usize = 4;
    let is_missing = |found: &Result<T>| matches!(found, Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound);
    (1..TRIES)
        .map(|_| lookup())
        .find(|found| !is_missing(found))
        .unwrap_or_else(lookup)
}
