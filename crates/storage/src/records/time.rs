//! Offset lookup by timestamp and by leader epoch.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, BatchHeader, Limits};

use crate::error::{Error, FrameFault, Result};
use crate::files::segment::{DamagedRange, Segment};
use crate::format::effects::Payload;
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::format::index::{INDEX_INTERVAL_BYTES, IndexEntry, PayloadSummary, SparseIndex};
use crate::format::position::Predecessor;
use crate::records::Records;
use crate::segments::retry_if_replaced;
use crate::segments::verify::corrupt_after_verification;

/// Maximum number of markers that a lookup reads after a damaged range.
const MARKERS_SKIPPED_MAX: usize = 1024;

impl Records {
    /// Returns the offset and timestamp of the first readable record at or after `timestamp_ms`, if
    /// any. If earlier damaged records may match, the result is the first damaged offset, so that a
    /// consumer does not skip them. Blocking, because a segment may need indexing.
    ///
    /// # Errors
    /// I/O errors, and [`Error::Damaged`] if the matching batch is unreadable.
    pub fn offset_for_time(&self, timestamp_ms: i64) -> Result<Option<(i64, i64)>> {
        let mut found = retry_if_replaced(|| self.find_by_time(timestamp_ms))?;
        for damage in self.segments.quarantined().iter().rev() {
            let from = damage.start.max(self.segments.log_start());
            let next = found.map_or(self.high_watermark(), |(offset, _)| offset);
            if from < next.min(damage.end) && self.may_match(damage.end..next, timestamp_ms) {
                found = Some((from, timestamp_ms));
            }
        }
        Ok(found)
    }

    /// Whether damaged records may have this timestamp or a later one. `after` has the offsets from
    /// the end of the damage to the first match. Only a record there that was appended before the
    /// time counts as evidence that they do not.
    fn may_match(&self, after: Range<i64>, timestamp_ms: i64) -> bool {
        let mut cursor = self.cursor(after.start);
        for _ in 0..MARKERS_SKIPPED_MAX {
            let offset = cursor.offset();
            let read = (offset < after.end).then(|| self.read_blocking(&mut cursor, 1).ok());
            let batch = read
                .flatten()
                .and_then(|batches| batches.into_iter().next());
            let Some(header) = batch.and_then(|batch| BatchHeader::decode(&batch).ok()) else {
                return true;
            };
            if !header.is_control() && header.record_count > 0 {
                let frame = self.frame_of(offset).ok().flatten();
                return frame.is_none_or(|frame| frame.append_time_ms >= timestamp_ms);
            }
        }
        true
    }

    fn find_by_time(&self, timestamp_ms: i64) -> Result<Option<(i64, i64)>> {
        let files = self.segments.read().clone();
        for segment in &files {
            if segment.is_missing() {
                continue;
            }
            let index = match segment.index() {
                Some(index) => index,
                None => self.segments.load_index(segment)?,
            };
            if index.max_timestamp < timestamp_ms {
                continue;
            }
            let entry = index.by_time(timestamp_ms);
            if let Some(found) = self.search_in_memory(segment, entry, timestamp_ms)? {
                return Ok(Some(found));
            }
            let from = self.segments.confirmed(segment, entry)?;
            if let Some(found) = self.search(segment, from, timestamp_ms)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// The largest record timestamp in the local segments, if they have records. Blocking.
    ///
    /// # Errors
    /// As [`Records::offset_for_time`].
    pub fn max_timestamp(&self) -> Result<Option<i64>> {
        retry_if_replaced(|| self.find_max_timestamp())
    }

    fn find_max_timestamp(&self) -> Result<Option<i64>> {
        let files = self.segments.read().clone();
        let mut newest = i64::MIN;
        for segment in files.iter().filter(|segment| !segment.is_missing()) {
            let index = match segment.index() {
                Some(index) => index,
                None => self.segments.load_index(segment)?,
            };
            // The index may lack the timestamps of damaged records, or have a placeholder.
            let is_retained = |damage: &DamagedRange| damage.offsets.1 > self.segments.log_start();
            if let Some(damage) = segment.damage().into_iter().find(is_retained) {
                let ((from, to), what) = (damage.offsets, damage.reason);
                return Err(Error::Damaged { from, to, what });
            }
            newest = newest.max(
                match segment.first.next_offset < self.segments.log_start() {
                    true => self.max_after_trim(segment, &index)?,
                    false => index.max_timestamp,
                },
            );
        }
        Ok((newest > i64::MIN).then_some(newest))
    }

    /// The largest timestamp among the retained records of a segment, or `i64::MIN`.
    fn max_after_trim(&self, segment: &Arc<Segment>, index: &SparseIndex) -> Result<i64> {
        let (start, mut newest) = (self.segments.log_start(), i64::MIN);
        let from = self
            .segments
            .confirmed(segment, index.by_time(index.max_timestamp))?;
        if self.search(segment, from, index.max_timestamp)?.is_some() {
            return Ok(index.max_timestamp);
        }
        let (handle, end) = (segment.read_handle(&self.segments.shared)?, segment.end());
        let mut scan = segment.scan(&*handle.file, end, false);
        let mut pos = self.segments.confirmed(segment, index.by_offset(start))?;
        while pos < end {
            let (header, payload) = match (scan.frame(pos)?, segment.damage_at(pos)) {
                (Ok(frame), _) => frame,
                (Err(_), Some(damage)) if damage.offsets.1 <= start => {
                    pos = damage.pos.1;
                    continue;
                }
                (Err(_), _) => return Err(corrupt_after_verification(segment, pos, start)),
            };
            if header.base_offset >= self.high_watermark() {
                break;
            }
            newest = newest.max(header.max_timestamp_from(payload, start)?);
            pos += header.frame_len();
        }
        Ok(newest)
    }

    /// Returns the offset of the first local batch of a later term. Batches retain their terms after
    /// the Raft entries are gone.
    pub(crate) fn first_offset_after(&self, term: u64) -> Result<i64> {
        let (start, mut found) = (self.segments.local_start(), self.high_watermark());
        let (mut low, mut high) = (start, found);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.frame_of(middle)? {
                Some(frame) if frame.term <= term => low = frame.next_offset(),
                Some(frame) => (found, high) = (frame.base_offset, middle),
                None => high = middle,
            }
        }
        Ok(found.max(start))
    }

    /// Searches the verified and cached frames after an index entry, without a read. Returns `None` if
    /// they end before a match.
    fn search_in_memory(
        &self,
        segment: &Arc<Segment>,
        entry: Option<IndexEntry>,
        timestamp_ms: i64,
    ) -> Result<Option<(i64, i64)>> {
        let shared = &self.segments.shared;
        let from = entry.map_or(FIRST_FRAME, |entry| entry.pos);
        // Each frame up to the next entry starts in this window.
        let window =
            segment.window(shared, from, INDEX_INTERVAL_BYTES + FRAME_HEADER_LEN as u64)?;
        let mut at = 0;
        while let Some(Ok(header)) = window.get(at..).map(FrameHeader::decode) {
            let is_misplaced = at == 0 && entry.is_some_and(|entry| !entry.confirmed_by(&header));
            if is_misplaced || header.base_offset >= self.high_watermark() {
                break;
            }
            let len = header.frame_len() as usize;
            let frame = match at + len <= window.len() {
                true => window.slice(at..at + len),
                false => segment.window(shared, from + at as u64, len as u64)?,
            };
            let payload = FRAME_HEADER_LEN..FRAME_HEADER_LEN + header.payload_len as usize;
            let Some(payload) = frame.get(payload) else {
                break;
            };
            if header.kind.has_records() {
                match header.find_time(payload, self.segments.log_start(), timestamp_ms) {
                    Ok(None) => {}
                    // The scan records the damage.
                    found => return Ok(found.ok().flatten()),
                }
            }
            at += len;
        }
        Ok(None)
    }

    fn search(
        &self,
        segment: &Arc<Segment>,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<(i64, i64)>> {
        let handle = segment.read_handle(&self.segments.shared)?;
        let end = segment.end();
        let scan = segment.scan(&*handle.file, end, false);
        let mut scan = scan.read_size_max(INDEX_INTERVAL_BYTES as usize);
        let (first, mut pos) = (&segment.first, from);
        let mut last = (pos == FIRST_FRAME).then(|| Predecessor::at(first));
        while pos < end {
            let checked = scan.frame(pos)?.and_then(|frame| match last {
                Some(last) => last.check(&frame.0).map(|()| frame),
                None => Ok(frame),
            });
            let (header, payload) = match checked {
                Ok(frame) => frame,
                Err(fault) => match segment.damage_at(pos).filter(|d| d.pos.1 > pos) {
                    Some(damage) => {
                        (pos, last) = (damage.pos.1, None);
                        continue;
                    }
                    None => {
                        self.segments.rebuild_index(segment)?;
                        if segment.damage_at(pos).is_none() {
                            // The error has passed, or the segment was truncated.
                            let name = segment.name();
                            return match fault {
                                FrameFault::Unreadable => Err(Error::Damaged {
                                    from: segment.first.next_offset,
                                    to: segment.first.next_offset,
                                    what: format!("{name} at {pos}: {fault}"),
                                }),
                                _ => Ok(None),
                            };
                        }
                        continue;
                    }
                },
            };
            if header.base_offset >= self.high_watermark() {
                return Ok(None);
            }
            if header.kind.has_records()
                && let Some(found) =
                    header.find_time(payload, self.segments.log_start(), timestamp_ms)?
            {
                return Ok(Some(found));
            }
            last = Some(Predecessor::of(&header));
            pos += header.frame_len();
        }
        Ok(None)
    }
}

impl FrameHeader {
    /// The largest timestamp that lookups can find in the frame, or `i64::MIN` if there is none.
    pub fn max_timestamp(&self, payload: &[u8]) -> i64 {
        PayloadSummary::of(self, 0, Payload::whole(payload)).max_timestamp
    }

    /// The largest timestamp of the frame's records at or after offset `from`, or `i64::MIN`.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the batch is unreadable.
    pub fn max_timestamp_from(&self, payload: &[u8], from: i64) -> Result<i64> {
        if self.base_offset >= from {
            return Ok(self.max_timestamp(payload));
        }
        let mut newest = i64::MIN;
        if self.kind.has_records() && self.next_offset() > from {
            self.visit_times(payload, from, |_, timestamp| {
                newest = newest.max(timestamp);
                None::<()>
            })?;
        }
        Ok(newest)
    }

    /// Returns the offset and timestamp of the frame's first record at or after both offset `from`
    /// and `timestamp_ms`.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the batch is unreadable.
    pub fn find_time(
        &self,
        payload: &[u8],
        from: i64,
        timestamp_ms: i64,
    ) -> Result<Option<(i64, i64)>> {
        if self.next_offset() <= from || self.max_timestamp(payload) < timestamp_ms {
            return Ok(None);
        }
        self.visit_times(payload, from, |offset, timestamp| {
            (timestamp >= timestamp_ms).then_some((offset, timestamp))
        })
    }

    /// Passes the offset and timestamp of each record at or after `from` to `visit`, until it
    /// returns a result.
    fn visit_times<T>(
        &self,
        payload: &[u8],
        from: i64,
        mut visit: impl FnMut(i64, i64) -> Option<T>,
    ) -> Result<Option<T>> {
        let unreadable = |error: timberline_record::Error| Error::Damaged {
            from: self.base_offset,
            to: self.next_offset(),
            what: error.to_string(),
        };
        let batch = Batch::parse(Bytes::copy_from_slice(payload)).map_err(unreadable)?;
        for record in batch.records(&Limits::stored()).map_err(unreadable)? {
            let record = record.map_err(unreadable)?;
            if record.offset >= from
                && let Some(result) = visit(record.offset, record.timestamp)
            {
                return Ok(Some(result));
            }
        }
        Ok(None)
    }
}
