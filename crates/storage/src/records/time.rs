//! Offset lookup by timestamp and by leader epoch.

use std::sync::Arc;

use bytes::Bytes;
use timberline_record::{Batch, Limits};

use crate::error::{Error, Result};
use crate::files::segment::Segment;
use crate::format::effects::Payload;
use crate::format::frame::FrameHeader;
use crate::format::index::PayloadSummary;
use crate::records::Records;
use crate::segments::retry_if_replaced;

impl Records {
    /// Returns the offset and timestamp of the first readable record at or after `timestamp_ms`, if
    /// any. Blocking, because a segment may need indexing.
    ///
    /// # Errors
    /// I/O errors, and [`Error::Damaged`] if the matching batch is unreadable.
    pub fn offset_for_time(&self, timestamp_ms: i64) -> Result<Option<(i64, i64)>> {
        retry_if_replaced(|| self.find_by_time(timestamp_ms))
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
            let from = self
                .segments
                .confirmed(segment, index.by_time(timestamp_ms))?;
            if let Some(found) = self.search(segment, from, timestamp_ms)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Like [`Records::offset_for_time`], for the largest timestamp in the log.
    ///
    /// # Errors
    /// As [`Records::offset_for_time`].
    pub fn newest_time(&self) -> Result<Option<(i64, i64)>> {
        retry_if_replaced(|| self.find_newest_time())
    }

    fn find_newest_time(&self) -> Result<Option<(i64, i64)>> {
        let files = self.segments.read().clone();
        let mut newest = i64::MIN;
        for segment in files.iter().filter(|segment| !segment.is_missing()) {
            let index = match segment.index() {
                Some(index) => index,
                None => self.segments.load_index(segment)?,
            };
            newest = newest.max(index.max_timestamp);
        }
        match newest {
            i64::MIN => Ok(None),
            newest => self.offset_for_time(newest),
        }
    }

    /// Returns the offset of the first batch of a later term. Batches retain their terms after the
    /// Raft entries are gone.
    pub(crate) fn first_offset_after(&self, term: u64) -> Result<i64> {
        let (start, mut found) = (self.segments.log_start(), self.high_watermark());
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

    fn search(
        &self,
        segment: &Arc<Segment>,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<(i64, i64)>> {
        let handle = segment.handle(&self.segments.shared)?;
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
                        self.segments.rebuild_index(segment)?;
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
                && header.next_offset() > self.segments.log_start()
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
            if record.timestamp >= timestamp_ms && record.offset >= self.segments.log_start() {
                return Ok(Some((record.offset, record.timestamp)));
            }
        }
        Ok(None)
    }
}
