//! Reads and validates frames sequentially with file I/O.
//!
//! Used for unverified data in recovery, cold reads, replay and verification. Also finds the next
//! intact frame after damage.

use std::ops::Range;

use crate::budget;
use crate::disk::{DiskFile, SECTOR};
use crate::error::{Error, FrameFault, Result, is_unreadable};
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};

/// The size of each read, in bytes.
const READ_AHEAD: usize = 1 << 20;
/// The read size for files up to [`SMALL_FILE_BYTES`]. Startup reads many of them concurrently, and
/// the allocator retains their buffer memory.
const SMALL_READ_AHEAD: usize = 64 << 10;
const SMALL_FILE_BYTES: u64 = 4 << 20;
/// Frames of this size are read one at a time, because the part of a frame at the end of the buffer
/// must be read again.
const LARGE_FRAME_BYTES: usize = 128 << 10;
/// Covers a frame's padding and the next header.
const NEXT_HEADER_BYTES: usize = 8 + FRAME_HEADER_LEN;
/// The distance between samples of an unreadable region is its length so far, divided by this.
const SAMPLE_DIVISOR: u64 = 8;

/// Reads frames of one file.
pub(crate) struct FrameScan<'a> {
    file: &'a dyn DiskFile,
    name: String,
    /// The position at which the scan stops.
    end: u64,
    from_device: bool,
    /// Frames up to this index are left over from the file's previous use.
    first_index: Option<u64>,
    buf: Vec<u8>,
    buf_at: u64,
    /// Reading ahead has failed below this position. A drive may need seconds for each failure.
    exact_below: u64,
    /// The position at which the caller expects to stop.
    ahead_until: u64,
    read_size_max: usize,
    before_read: Option<Box<dyn FnMut(Range<u64>) + 'a>>,
}

impl<'a> FrameScan<'a> {
    /// Creates a scan up to `end`. `from_device` bypasses the page cache.
    pub(crate) fn new(file: &'a dyn DiskFile, name: String, end: u64, from_device: bool) -> Self {
        FrameScan {
            file,
            name,
            end,
            from_device,
            first_index: None,
            buf: Vec::new(),
            buf_at: 0,
            exact_below: 0,
            ahead_until: end,
            read_size_max: READ_AHEAD,
            before_read: None,
        }
    }

    /// Restricts the scan to frames after entry `index`.
    pub(crate) fn after(self, index: u64) -> Self {
        FrameScan {
            first_index: Some(index),
            ..self
        }
    }

    /// Reads no more than the requested frames and the next header beyond `pos`.
    pub(crate) fn ahead_until(self, pos: u64) -> Self {
        FrameScan {
            ahead_until: pos,
            ..self
        }
    }

    /// Reads ahead by at most `bytes`, for a caller that expects to stop soon.
    pub(crate) fn read_size_max(self, bytes: usize) -> Self {
        FrameScan {
            read_size_max: bytes,
            ..self
        }
    }

    /// Calls `hook` before each range is read through the page cache.
    pub(crate) fn before_reads(self, hook: impl FnMut(Range<u64>) + 'a) -> Self {
        FrameScan {
            before_read: Some(Box::new(hook)),
            ..self
        }
    }

    /// Reads the frame at `pos` and verifies its payload. The inner error describes an invalid
    /// frame.
    pub(crate) fn frame(&mut self, pos: u64) -> Result<Result<(FrameHeader, &[u8]), FrameFault>> {
        let header = match self.header(pos)? {
            Ok(header) => header,
            Err(fault) => return Ok(Err(fault)),
        };
        if pos + header.frame_len() > self.end {
            return Ok(Err(FrameFault::Short));
        }
        let len = FRAME_HEADER_LEN + header.payload_len as usize;
        let bytes = match self.load(pos, len, FrameFault::Payload)? {
            Ok(bytes) => bytes,
            Err(fault) => return Ok(Err(fault)),
        };
        let payload = &bytes[FRAME_HEADER_LEN..];
        Ok(header.check_payload(payload).map(|()| (header, payload)))
    }

    /// Whether the whole frame at `pos` is already buffered.
    pub(crate) fn has_frame(&self, pos: u64) -> bool {
        let rest = pos
            .checked_sub(self.buf_at)
            .and_then(|at| self.buf.get(at as usize..));
        rest.is_some_and(|rest| {
            FrameHeader::decode(rest).is_ok_and(|header| header.frame_len() <= rest.len() as u64)
        })
    }

    /// Reads the header at `pos` without checking the payload.
    pub(crate) fn header(&mut self, pos: u64) -> Result<Result<FrameHeader, FrameFault>> {
        if pos + FRAME_HEADER_LEN as u64 > self.end {
            return Ok(Err(FrameFault::Short));
        }
        let bytes = self.load(pos, FRAME_HEADER_LEN, FrameFault::Header)?;
        Ok(match bytes.and_then(FrameHeader::decode) {
            Ok(header) if Some(header.index) <= self.first_index => Err(FrameFault::Chain),
            other => other,
        })
    }

    /// Reads bytes that no checksum has verified. Returns `None` if they cannot be read.
    pub(crate) fn unchecked(&mut self, pos: u64, len: usize) -> Result<Option<&[u8]>> {
        if pos + len as u64 > self.end {
            return Ok(None);
        }
        Ok(self.load(pos, len, FrameFault::Short)?.ok())
    }

    /// Finds the first intact frame after `pos` with a plausible index above `index`. The frame
    /// must end the file or be continued by the next one, so that payload bytes are not mistaken
    /// for a frame.
    pub(crate) fn next_intact(
        &mut self,
        pos: u64,
        index: u64,
    ) -> Result<Option<(u64, FrameHeader)>> {
        self.search(pos, index, false)
    }

    /// Like [`FrameScan::next_intact`], but only samples a large unreadable region, because readers
    /// wait for the result and each failed read is slow. A short intact part of the region can
    /// count as damaged, so recovery, which makes its result permanent, does not use this.
    pub(crate) fn next_intact_by_sampling(
        &mut self,
        pos: u64,
        index: u64,
    ) -> Result<Option<(u64, FrameHeader)>> {
        self.search(pos, index, true)
    }

    fn search(
        &mut self,
        pos: u64,
        index: u64,
        is_sampling: bool,
    ) -> Result<Option<(u64, FrameHeader)>> {
        let mut at = pos + 8;
        // The file may be shorter than expected.
        let len = self.file.len();
        let len = len.map_err(Error::io(format!("reading {}", self.name)))?;
        let end = self.end.min(len);
        while at + FRAME_HEADER_LEN as u64 <= end {
            let header = self.header(at)?;
            if header == Err(FrameFault::Unreadable) {
                at = match is_sampling {
                    true => self.end_of_unreadable(at, end)?,
                    false => (at + 1).next_multiple_of(SECTOR as u64),
                };
                continue;
            }
            if let Ok(header) = header {
                let plausible = header.index > index && header.index - index <= (at - pos) / 8;
                if plausible && self.frame(at)?.is_ok() && self.is_continued(at, &header)? {
                    return Ok(Some((at, header)));
                }
            }
            at += 8;
        }
        Ok(None)
    }

    /// Returns the start of a readable sector after the one at `pos`, or of the first sector beyond
    /// `end`. The number of failed reads is logarithmic in the distance.
    fn end_of_unreadable(&mut self, pos: u64, end: u64) -> Result<u64> {
        let (first, limit) = (pos / SECTOR as u64, end.div_ceil(SECTOR as u64));
        let mut bad = first;
        let mut good = loop {
            let next = limit.min(bad + ((bad - first) / SAMPLE_DIVISOR).max(1));
            if next == limit || self.is_readable(next)? {
                break next;
            }
            bad = next;
        };
        while good - bad > 1 {
            let middle = bad.midpoint(good);
            match self.is_readable(middle)? {
                true => good = middle,
                false => bad = middle,
            }
        }
        Ok(good * SECTOR as u64)
    }

    fn is_readable(&mut self, sector: u64) -> Result<bool> {
        let read = self.load(sector * SECTOR as u64, 1, FrameFault::Short)?;
        Ok(read != Err(FrameFault::Unreadable))
    }

    fn is_continued(&mut self, at: u64, header: &FrameHeader) -> Result<bool> {
        let next = at + header.frame_len();
        if next >= self.end {
            return Ok(next == self.end);
        }
        Ok(self.header(next)?.is_ok_and(|after| {
            after
                .check_follows(header.index, header.next_offset(), header.chain)
                .is_ok()
        }))
    }

    /// Returns `len` bytes at `pos`. The fault is `if_short` if the file ends before them.
    fn load(
        &mut self,
        pos: u64,
        len: usize,
        if_short: FrameFault,
    ) -> Result<Result<&[u8], FrameFault>> {
        let have = self.buf_at..self.buf_at + self.buf.len() as u64;
        if !(have.contains(&pos) && pos + len as u64 <= have.end) {
            // The rest of the last sector cannot fail on its own, and saves the search many reads.
            let sector_end = (pos + len as u64).next_multiple_of(SECTOR as u64);
            let exact = (sector_end.min(self.end) - pos) as usize;
            let ahead = match pos < self.exact_below {
                true => exact,
                false => self.read_size(pos, len),
            };
            if !self.fill(pos, ahead)? {
                self.exact_below = self.exact_below.max(pos + ahead as u64);
                if ahead <= exact || !self.fill(pos, exact)? {
                    self.buf.clear();
                    return Ok(Err(FrameFault::Unreadable));
                }
            }
        }
        let from = (pos - self.buf_at) as usize;
        Ok(self.buf.get(from..from + len).ok_or(if_short))
    }

    /// The number of bytes to read when `len` bytes at `pos` are needed.
    fn read_size(&self, pos: u64, len: usize) -> usize {
        let ahead = match self.end <= SMALL_FILE_BYTES {
            _ if len >= LARGE_FRAME_BYTES && !self.from_device => 0,
            true if budget::is_pacing() => budget::REQUEST_BYTES as usize,
            true => SMALL_READ_AHEAD,
            false => READ_AHEAD,
        };
        let ahead = ahead.min(self.read_size_max) as u64;
        let ahead = self.ahead_until.saturating_sub(pos).min(ahead);
        (self.end - pos).min(ahead.max((len + NEXT_HEADER_BYTES) as u64)) as usize
    }

    fn fill(&mut self, pos: u64, len: usize) -> Result<bool> {
        self.buf.resize(len, 0);
        self.buf_at = pos;
        if !self.from_device
            && let Some(hook) = &mut self.before_read
        {
            hook(pos..pos + len as u64);
        }
        match budget::read(self.file, pos..self.end, &mut self.buf, self.from_device) {
            Ok(read) => {
                self.buf.truncate(read);
                Ok(true)
            }
            Err(e) if is_unreadable(&e) => Ok(false),
            Err(e) => Err(Error::io(format!("reading {}", self.name))(e)),
        }
    }
}
