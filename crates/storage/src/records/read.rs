//! Reads committed batches as zero-copy slices of the memory map.
//!
//! A reader advances with a [`Cursor`]. Ranges that this process wrote or verified are served
//! immediately. Other ranges, and those that have left the page cache, return a [`ColdRead`], which
//! verifies them with blocking file reads. For a sequential reader, the next range is verified in
//! the background. Damage is recorded and reported with its range.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::bugs::Bug;
use crate::disk::FileRange;
use crate::error::{Error, Result};
use crate::files::segment::{DamagedRange, Segment, WINDOW_BYTES_MAX};
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::records::Records;
use crate::segments::verify::{ColdRead, ColdTask, corrupt_after_verification};

/// Maximum number of batches returned by one read.
const BATCHES_MAX: usize = 4096;

/// A reader's position in the log.
#[derive(Clone, Debug)]
pub struct Cursor {
    offset: i64,
    /// Segment and position of the frame that holds `offset` or comes before it.
    at: Option<(Arc<Segment>, u64)>,
}

impl Cursor {
    /// The next offset to read.
    pub fn offset(&self) -> i64 {
        self.offset
    }
}

/// The result of a read.
#[derive(Debug)]
pub enum ReadOutcome {
    /// Zero-copy batches in offset order. The first batch may begin before the cursor's offset. The
    /// list is empty at the high watermark.
    Batches(Vec<Bytes>),
    /// The range must be verified first.
    Cold(ColdRead),
}

enum Step {
    At(Arc<Segment>, u64),
    Cold(Arc<Segment>, ColdTask),
    End,
}

enum Next {
    File(Arc<Segment>),
    Nothing,
    /// The segment was trimmed or replaced by a snapshot, so the offset must be looked up again.
    Unknown,
}

impl Records {
    /// Creates a cursor at `offset`. Reads validate the offset.
    pub fn cursor(&self, offset: i64) -> Cursor {
        Cursor { offset, at: None }
    }

    /// Reads whole batches up to the high watermark and about `max_bytes`, and advances the cursor
    /// past them. The first batch is returned regardless of its size.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], [`Error::Damaged`] if the cursor is in a damaged range,
    /// [`Error::Evicted`], [`Error::Uncleaned`], I/O errors.
    pub fn read(&self, cursor: &mut Cursor, max_bytes: usize) -> Result<ReadOutcome> {
        self.read_to(cursor, i64::MAX, max_bytes)
    }

    /// Like [`Records::read`], but excludes batches that start at or after `end`.
    ///
    /// # Errors
    /// As [`Records::read`].
    pub fn read_to(&self, cursor: &mut Cursor, end: i64, max_bytes: usize) -> Result<ReadOutcome> {
        let offset = cursor.offset;
        match self.read_files(cursor, end, max_bytes) {
            Err(error) if error.is_not_found() || error.is_read_error() => {
                self.segments.find_missing_files();
                *cursor = self.cursor(offset);
                self.read_files(cursor, end, max_bytes)
            }
            read => read,
        }
    }

    fn read_files(&self, cursor: &mut Cursor, end: i64, max_bytes: usize) -> Result<ReadOutcome> {
        let high_watermark = self.high_watermark();
        let log_start = self.segments.log_start();
        if cursor.offset < log_start || cursor.offset > high_watermark {
            return Err(Error::OffsetOutOfRange {
                offset: cursor.offset,
                log_start,
                high_watermark,
            });
        }
        let below = self.withheld_below.load(Ordering::Acquire);
        if cursor.offset < below && !self.segments.shared.has_bug(Bug::ServeUncleaned) {
            return Err(Error::Uncleaned { below });
        }
        let end = end.min(high_watermark);
        let mut batches = Vec::new();
        let mut remaining_bytes = max_bytes;
        while cursor.offset < end && remaining_bytes > 0 && batches.len() < BATCHES_MAX {
            let step = match self.locate(cursor) {
                Ok(step) => step,
                Err(_) if !batches.is_empty() => break,
                Err(error) => return Err(error),
            };
            let (segment, task) = match step {
                Step::At(segment, pos) => {
                    let remaining = &mut remaining_bytes;
                    match self.walk(cursor, &segment, pos, end, remaining, &mut batches)? {
                        Some(task) => (segment, task),
                        None => continue,
                    }
                }
                Step::End => break,
                Step::Cold(segment, task) => (segment, task),
            };
            if !batches.is_empty() {
                break;
            }
            return Ok(ReadOutcome::Cold(self.segments.cold(segment, task)));
        }
        if let Some((segment, pos)) = cursor.at.as_ref().filter(|_| cursor.offset < end) {
            self.segments.read_ahead(segment, *pos);
        }
        Ok(ReadOutcome::Batches(batches))
    }

    /// Like [`Records::read`], but verifies cold ranges on the calling thread. Blocking.
    ///
    /// # Errors
    /// As [`Records::read`].
    pub fn read_blocking(&self, cursor: &mut Cursor, max_bytes: usize) -> Result<Vec<Bytes>> {
        loop {
            match self.read(cursor, max_bytes)? {
                ReadOutcome::Batches(batches) => return Ok(batches),
                ReadOutcome::Cold(cold) => cold.run()?,
            }
        }
    }

    /// Returns the append time of the first record at or after `offset`, in Unix milliseconds, or
    /// `None` at the high watermark. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], I/O errors.
    pub fn append_time_of(&self, offset: i64) -> Result<Option<i64>> {
        Ok(self.frame_of(offset)?.map(|header| header.append_time_ms))
    }

    /// Finds the frame of the batch that contains `offset`, or of the next batch if none does.
    /// Blocking.
    pub(super) fn frame_of(&self, offset: i64) -> Result<Option<FrameHeader>> {
        let mut cursor = self.cursor(offset.max(self.segments.log_start()));
        loop {
            if cursor.offset >= self.high_watermark() {
                return Ok(None);
            }
            match self.locate(&mut cursor)? {
                Step::End => return Ok(None),
                Step::Cold(segment, task) => self.segments.cold(segment, task).run()?,
                Step::At(segment, mut pos) => {
                    let trusted = segment.trusted_until(pos);
                    while pos < trusted {
                        let bytes = segment.slice(&self.segments.shared, pos, FRAME_HEADER_LEN)?;
                        if bytes.is_empty() {
                            let task = ColdTask::Verify { pos };
                            self.segments.cold(segment.clone(), task).run()?;
                            break;
                        }
                        let Ok(header) = FrameHeader::decode(&bytes) else {
                            return Err(corrupt_after_verification(&segment, pos, cursor.offset));
                        };
                        if header.kind.has_records() && header.next_offset() > cursor.offset {
                            return Ok(Some(header));
                        }
                        pos += header.frame_len();
                    }
                    cursor.at = Some((segment, pos));
                }
            }
        }
    }

    /// Locates the cursor's next frame within a verified range.
    fn locate(&self, cursor: &mut Cursor) -> Result<Step> {
        cursor.at.take_if(|(segment, _)| segment.is_replaced());
        if cursor.at.is_none() {
            match self.find(cursor.offset)? {
                Step::At(segment, pos) => cursor.at = Some((segment, pos)),
                other => return Ok(other),
            }
        }
        let Some((segment, pos)) = cursor.at.clone() else {
            return Ok(Step::End);
        };
        self.step_at(cursor, segment, pos)
    }

    /// Advances to where the cursor's offset can be read, crossing segment boundaries and skipping
    /// earlier damage.
    fn step_at(
        &self,
        cursor: &mut Cursor,
        mut segment: Arc<Segment>,
        mut pos: u64,
    ) -> Result<Step> {
        let offset = cursor.offset;
        loop {
            if let Some(damage) = segment.damage_of_offset(offset) {
                return Err(damaged(&damage, offset));
            }
            if pos >= segment.end() {
                (segment, pos) = match self.next_of(&segment) {
                    Next::File(next) => (next, FIRST_FRAME),
                    Next::Nothing => return Ok(Step::End),
                    Next::Unknown => {
                        cursor.at = None;
                        match self.find(offset)? {
                            Step::At(segment, pos) => (segment, pos),
                            other => return Ok(other),
                        }
                    }
                };
                cursor.at = Some((segment.clone(), pos));
            } else if let Some(damage) = segment.damage_at(pos) {
                if damage.offsets.1 > offset || damage.pos.1 <= pos {
                    return Err(damaged(&damage, offset));
                }
                pos = damage.pos.1;
                cursor.at = Some((segment.clone(), pos));
            } else if segment.trusted_until(pos) > pos {
                return Ok(Step::At(segment, pos));
            } else {
                return Ok(Step::Cold(segment, ColdTask::Verify { pos }));
            }
        }
    }

    fn find(&self, offset: i64) -> Result<Step> {
        let segment = {
            let files = self.segments.read();
            if offset < self.segments.evicted_below(&files) {
                return Err(Error::Evicted { offset });
            }
            let after = files.partition_point(|f| f.first.next_offset <= offset);
            match (after.checked_sub(1), files.first()) {
                (Some(at), _) => files[at].clone(),
                // The first segment records the loss of any segments before it.
                (None, Some(first)) if first.damage_of_offset(offset).is_some() => first.clone(),
                (None, _) => return Ok(Step::End),
            }
        };
        if let Some(damage) = segment.damage_of_offset(offset) {
            return Err(damaged(&damage, offset));
        }
        let entry = match segment.index() {
            Some(index) => index.by_offset(offset).map(Into::into),
            None if offset == segment.first.next_offset && !segment.is_sealed() => None,
            None => match segment.find_without_index(|known| known.by_offset(offset)) {
                None => return Ok(Step::Cold(segment, ColdTask::LoadIndex)),
                found => found,
            },
        };
        let Some(entry) = entry else {
            return Ok(Step::At(segment, FIRST_FRAME));
        };
        if segment.trusted_until(entry.pos) <= entry.pos {
            if segment.damage_at(entry.pos).is_none() {
                return Ok(Step::Cold(segment, ColdTask::Verify { pos: entry.pos }));
            }
        } else if !self.segments.shared.has_bug(Bug::TrustIndex) {
            // Check the index entry against the frame before using it.
            let header = segment.slice(&self.segments.shared, entry.pos, FRAME_HEADER_LEN)?;
            if header.is_empty() {
                return Ok(Step::Cold(segment, ColdTask::Verify { pos: entry.pos }));
            }
            if !FrameHeader::decode(&header).is_ok_and(|h| entry.confirmed_by(&h)) {
                return Ok(Step::Cold(segment, ColdTask::RebuildIndex));
            }
        }
        Ok(Step::At(segment, entry.pos))
    }

    /// Finds where a reader continues after the end of a segment.
    fn next_of(&self, segment: &Segment) -> Next {
        let files = self.segments.read();
        match files.iter().position(|f| f.id == segment.id) {
            Some(at) => files.get(at + 1).cloned().map_or(Next::Nothing, Next::File),
            None => Next::Unknown,
        }
    }

    /// Reads one window of frames, or returns the task that must run first.
    fn walk(
        &self,
        cursor: &mut Cursor,
        segment: &Arc<Segment>,
        mut pos: u64,
        limit: i64,
        remaining_bytes: &mut usize,
        batches: &mut Vec<Bytes>,
    ) -> Result<Option<ColdTask>> {
        let trusted = segment.trusted_until(pos);
        let want = (*remaining_bytes as u64).saturating_add(64 << 10);
        let mut window_at = pos;
        let mut window = segment.window(&self.segments.shared, pos, want.min(WINDOW_BYTES_MAX))?;
        while pos < trusted && !window.is_empty() {
            let rest = &window[(pos - window_at) as usize..];
            let Ok(header) = FrameHeader::decode(rest) else {
                if rest.len() < FRAME_HEADER_LEN && window_at < pos {
                    // The window ends inside a header.
                    break;
                }
                return Err(corrupt_after_verification(segment, pos, cursor.offset));
            };
            let end = pos + header.frame_len();
            if end > trusted {
                return Err(corrupt_after_verification(segment, pos, cursor.offset));
            }
            if header.kind.has_records() && header.next_offset() > cursor.offset {
                let len = header.payload_len as usize;
                if header.base_offset >= limit || (len > *remaining_bytes && !batches.is_empty()) {
                    *remaining_bytes = 0;
                    break;
                }
                if end > window_at + window.len() as u64 {
                    window = segment.window(&self.segments.shared, pos, end - pos)?;
                    window_at = pos;
                    if window.is_empty() {
                        break;
                    }
                    if (window.len() as u64) < end - pos {
                        return Err(corrupt_after_verification(segment, pos, cursor.offset));
                    }
                }
                let from = (pos - window_at) as usize + FRAME_HEADER_LEN;
                let mut batch = window.slice(from..from + len);
                // A socket outlives the process, and recovery may overwrite what is not durable.
                if header.index > self.durable_index.load(Ordering::Acquire)
                    && FileRange::of(&batch).is_some()
                {
                    batch = Bytes::copy_from_slice(&batch);
                }
                batches.push(batch);
                *remaining_bytes = remaining_bytes.saturating_sub(len);
                cursor.offset = header.next_offset();
            }
            pos = end;
            if *remaining_bytes == 0
                || batches.len() >= BATCHES_MAX
                || pos >= window_at + window.len() as u64
            {
                break;
            }
        }
        cursor.at = Some((segment.clone(), pos));
        Ok(window.is_empty().then_some(ColdTask::Verify { pos }))
    }
}

fn damaged(damage: &DamagedRange, offset: i64) -> Error {
    Error::Damaged {
        from: damage.offsets.0.min(offset),
        to: damage.offsets.1,
        what: damage.reason.clone(),
    }
}
