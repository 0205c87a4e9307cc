//! Reads the batches of a segment for upload to object storage.
//!
//! Every frame is read with file I/O and verified, so damage is never copied. Segments are not
//! pinned: an export fails if its segment is deleted meanwhile.

use std::ops::Range;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::format::frame::{EntryKind, FrameHeader};
use crate::records::Records;
use crate::segments::SegmentSpan;

/// An aborted transaction with the offset of its marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedRange {
    /// The producer ID.
    pub producer_id: i64,
    /// The offset of the transaction's first record in the partition.
    pub first: i64,
    /// The offset of the abort marker.
    pub marker: i64,
}

/// A sequential read of a range of offsets within one segment.
#[derive(Debug)]
pub struct Export {
    records: Arc<Records>,
    span: SegmentSpan,
    offsets: Range<i64>,
    /// The position of the next frame, once it is known.
    pos: Option<u64>,
    /// The offset after the last batch that was returned.
    next_offset: i64,
}

impl Records {
    /// Starts an export from `offsets.start` to the end of its segment, or to `offsets.end` if that
    /// comes first. Returns `None` unless the segment is closed and below the last stable offset.
    /// Performs no I/O.
    pub fn export(self: &Arc<Self>, offsets: Range<i64>) -> Option<Export> {
        let files = self.segments.read();
        let after = files.partition_point(|file| file.first.next_offset <= offsets.start);
        let span = SegmentSpan::of(files.get(after.checked_sub(1)?..=after)?);
        Export::of(self, span, offsets).filter(|export| export.offsets.end <= self.stable_offset())
    }

    /// Estimates the bytes at or after `offset`: in closed segments, and in all segments.
    pub fn bytes_from(&self, offset: i64) -> (u64, u64) {
        let files = self.segments.read();
        let after = files.partition_point(|file| file.first.next_offset <= offset);
        let spans = files[after.saturating_sub(1)..].windows(2);
        let closed = spans
            .map(|pair| SegmentSpan::of(pair).bytes_from(offset))
            .sum();
        (closed, closed + files.last().map_or(0, |file| file.end()))
    }
}

impl Export {
    /// Returns `None` if the span has none of the offsets.
    pub(crate) fn of(
        records: &Arc<Records>,
        span: SegmentSpan,
        offsets: Range<i64>,
    ) -> Option<Export> {
        let end = span.last.next_offset.min(offsets.end);
        (offsets.start < end).then(|| Export {
            records: Arc::clone(records),
            span,
            offsets: offsets.start..end,
            pos: None,
            next_offset: offsets.start,
        })
    }

    /// The offsets that the export covers.
    pub fn offsets(&self) -> Range<i64> {
        self.offsets.clone()
    }

    /// The aborted transactions that overlap the range. The list is final if the range is below
    /// the last stable offset. Blocking.
    ///
    /// # Errors
    /// As [`Records::aborted`].
    pub fn aborted(&self) -> Result<Vec<AbortedRange>> {
        let Range { start, end } = self.offsets;
        if !self.records.may_have_aborted(start) {
            return Ok(Vec::new());
        }
        let aborted = self.records.aborted_blocking(start, end)?.into_iter();
        Ok(aborted
            .map(|item| AbortedRange {
                producer_id: item.producer_id,
                first: item.first,
                marker: item.marker,
            })
            .collect())
    }

    /// Passes the next batches to `each`, until it returns false. Returns whether batches may
    /// remain. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], which also quarantines the range so that it is repaired; I/O errors.
    pub fn read(&mut self, each: impl FnMut(&FrameHeader, &[u8]) -> bool) -> Result<bool> {
        let budget = self.records.segments.shared.budget.clone();
        budget.run(|| self.read_batches(each))
    }

    fn read_batches(&mut self, mut each: impl FnMut(&FrameHeader, &[u8]) -> bool) -> Result<bool> {
        let (segments, segment) = (&self.records.segments, &self.span.segment);
        let mut pos = match self.pos {
            Some(pos) => pos,
            None => {
                let index = segment
                    .index()
                    .map_or_else(|| segments.load_index(segment), Ok)?;
                segments.confirmed(segment, index.by_offset(self.next_offset))?
            }
        };
        let handle = segment.read_handle(&segments.shared)?;
        let mut scan = segment.scan(&*handle.file, self.span.last.pos, false);
        while pos < self.span.last.pos && self.next_offset < self.offsets.end {
            let Ok((header, payload)) = scan.frame(pos)? else {
                // Damage before the range does not matter.
                match segment.damage_at(pos) {
                    Some(damage) if damage.offsets.1 <= self.next_offset && damage.pos.1 > pos => {
                        pos = damage.pos.1;
                        continue;
                    }
                    _ => return Err(self.damage()),
                }
            };
            pos += header.frame_len();
            if !header.kind.has_records() || header.next_offset() <= self.next_offset {
                continue;
            }
            if header.base_offset >= self.offsets.end {
                break;
            }
            if header.kind == EntryKind::Data && header.base_offset > self.next_offset {
                return Err(self.damage());
            }
            self.next_offset = header.next_offset();
            if !each(&header, payload) {
                self.pos = Some(pos);
                return Ok(true);
            }
        }
        self.pos = Some(self.span.last.pos);
        // Only compaction leaves offsets without a batch.
        match self.next_offset < self.offsets.end && segment.kind.has_entries() {
            true => Err(self.damage()),
            false => Ok(false),
        }
    }

    fn damage(&self) -> Error {
        let segment = &self.span.segment;
        if segment.damage_of_offset(self.next_offset).is_none()
            && let Err(error) = self.records.segments.rebuild_index(segment)
        {
            return error;
        }
        let known = segment.damage_of_offset(self.next_offset);
        Error::Damaged {
            from: self.next_offset,
            to: known.map_or(self.offsets.end, |damage| damage.offsets.1),
            what: format!("{} cannot be read", segment.name()),
        }
    }
}
