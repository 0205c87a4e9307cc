//! Offset lookup by timestamp and by leader epoch.

use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, Limits};

use super::Log;
use super::compacted::retry_if_replaced;
use super::effects::Payload;
use super::frames::FramesOutcome;
use crate::error::{Error, Result};
use crate::file_header::FIRST_FRAME;
use crate::frame::FrameHeader;
use crate::index::{IndexEntry, PayloadSummary};
use crate::segment::Segment;

impl Log {
    /// Returns the offset and timestamp of the first readable record at or after `timestamp_ms`, if
    /// any. Blocking, because a segment may need indexing.
    ///
    /// # Errors
    /// I/O errors, and [`Error::Damaged`] if the matching batch is unreadable.
    pub fn offset_for_time(self: &Arc<Self>, timestamp_ms: i64) -> Result<Option<(i64, i64)>> {
        retry_if_replaced(|| self.find_by_time(timestamp_ms))
    }

    fn find_by_time(self: &Arc<Self>, timestamp_ms: i64) -> Result<Option<(i64, i64)>> {
        let files = self.files.read().clone();
        for segment in &files {
            if segment.is_missing() {
                continue;
            }
            let index = match segment.index() {
                Some(index) => index,
                None => self.load_index(segment)?,
            };
            if index.max_timestamp < timestamp_ms {
                continue;
            }
            let from = self.confirmed(segment, index.by_time(timestamp_ms))?;
            if let Some(found) = self.search(segment, from, timestamp_ms)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Like [`Log::offset_for_time`], for the largest timestamp in the log.
    ///
    /// # Errors
    /// As [`Log::offset_for_time`].
    pub fn newest_time(self: &Arc<Self>) -> Result<Option<(i64, i64)>> {
        retry_if_replaced(|| self.find_newest_time())
    }

    fn find_newest_time(self: &Arc<Self>) -> Result<Option<(i64, i64)>> {
        let files = self.files.read().clone();
        let mut newest = i64::MIN;
        for segment in files.iter().filter(|segment| !segment.is_missing()) {
            let index = match segment.index() {
                Some(index) => index,
                None => self.load_index(segment)?,
            };
            newest = newest.max(index.max_timestamp);
        }
        match newest {
            i64::MIN => Ok(None),
            newest => self.offset_for_time(newest),
        }
    }

    /// Returns the latest term at or below `term` that has committed entries, and the offset after
    /// its last record. If that term's entries are gone, returns the first readable offset of a
    /// later term, so earlier reads stay valid. Returns `None` if an entry was removed
    /// concurrently. Blocking.
    ///
    /// # Errors
    /// As [`Log::frames`].
    pub fn end_of_term(self: &Arc<Self>, term: u64) -> Result<Option<(u64, i64)>> {
        let (first, last) = (self.first_index(), self.commit_index());
        let term_of = |index: u64| self.term_at(index).unwrap_or(0);
        if last < first || term_of(first) > term {
            return Ok(Some((term, self.first_offset_after(term)?)));
        }
        // Terms never decrease, so binary-search for the first entry of a later term.
        let (mut low, mut high) = (first, last + 1);
        while low < high {
            let middle = low + (high - low) / 2;
            match term_of(middle) > term {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        let found = term_of(low - 1);
        if low > last {
            return Ok(Some((found, self.high_watermark())));
        }
        loop {
            match self.frames(low, low, 1)? {
                FramesOutcome::Cold(cold) => cold.run()?,
                FramesOutcome::Frames(frames) => {
                    return Ok(frames.first().map(|(next, _)| (found, next.base_offset)));
                }
            }
        }
    }

    /// Returns the offset of the first batch of a later term. Batches retain their terms after the
    /// Raft entries are gone.
    fn first_offset_after(self: &Arc<Self>, term: u64) -> Result<i64> {
        let (start, mut found) = (self.log_start(), self.high_watermark());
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

    /// Returns the index entry's position if the frame there matches the entry, otherwise the
    /// position of the segment's first frame.
    pub(crate) fn confirmed(
        &self,
        segment: &Arc<Segment>,
        entry: Option<IndexEntry>,
    ) -> Result<u64> {
        let Some(entry) = entry else {
            return Ok(FIRST_FRAME);
        };
        let handle = segment.handle(&self.shared)?;
        let mut scan = segment.scan(&*handle.file, segment.end(), false);
        let confirmed = scan
            .header(entry.pos)?
            .is_ok_and(|h| entry.confirmed_by(&h));
        Ok(if confirmed { entry.pos } else { FIRST_FRAME })
    }

    fn search(
        self: &Arc<Self>,
        segment: &Arc<Segment>,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<(i64, i64)>> {
        let handle = segment.handle(&self.shared)?;
        let end = segment.end();
        let mut scan = segment.scan(&*handle.file, end, false);
        let mut pos = from;
        while pos < end {
            let (header, payload) = match scan.frame(pos)? {
                Ok(frame) => frame,
                Err(_) => match segment.damage_at(pos).filter(|d| d.pos.1 > pos) {
                    Some(damage) => {
                        pos = damage.pos.1;
                        continue;
                    }
                    None => {
                        self.rebuild_index(segment)?;
                        if segment.damage_at(pos).is_none() {
                            return Ok(None);
                        }
                        continue;
                    }
                },
            };
            if header.base_offset >= self.high_watermark() {
                return Ok(None);
            }
            let noted = PayloadSummary::of(&header, pos, Payload::whole(payload));
            let candidate = header.kind.has_records()
                && header.next_offset() > self.log_start()
                && noted.max_timestamp >= timestamp_ms;
            if candidate && let Some(found) = self.first_record(&header, payload, timestamp_ms)? {
                return Ok(Some(found));
            }
            pos += header.frame_len();
        }
        Ok(None)
    }

    fn first_record(
        &self,
        header: &FrameHeader,
        payload: &[u8],
        timestamp_ms: i64,
    ) -> Result<Option<(i64, i64)>> {
        let unreadable = |reason: String| Error::Damaged {
            from: header.base_offset,
            to: header.next_offset(),
            what: reason,
        };
        let batch =
            Batch::parse(Bytes::copy_from_slice(payload)).map_err(|e| unreadable(e.to_string()))?;
        for record in batch
            .records(&Limits::stored())
            .map_err(|e| unreadable(e.to_string()))?
        {
            let record = record.map_err(|e| unreadable(e.to_string()))?;
            if record.timestamp >= timestamp_ms && record.offset >= self.log_start() {
                return Ok(Some((record.offset, record.timestamp)));
            }
        }
        Ok(None)
    }
}
