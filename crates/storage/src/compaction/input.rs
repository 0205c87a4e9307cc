//! Reads a segment in chunks with full validation, and records failed checks as damage.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::files::segment::Handle;
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::FrameHeader;
use crate::raft::RaftLog;
use crate::segments::SegmentSpan;

pub(super) struct Input {
    pub(super) file: SegmentSpan,
    /// Keeps the segment readable if retention deletes it.
    handle: Arc<Handle>,
    pos: u64,
    /// The index, next offset and chain hash that the next frame must continue. Unknown when
    /// reading starts mid-segment.
    before: Option<(u64, i64, u64)>,
}

impl Input {
    pub(super) fn open(log: &RaftLog, file: SegmentSpan) -> Result<Input> {
        let first = file.segment.first;
        let handle = match file.segment.read_handle(&log.shared) {
            Err(_) if file.segment.is_deleted() => Err(Error::Released {
                what: file.segment.name(),
            }),
            opened => opened,
        }?;
        Ok(Input {
            handle,
            file,
            pos: FIRST_FRAME,
            before: Some((first.index, first.next_offset, first.chain)),
        })
    }

    /// Opens the segment for reading at, or shortly before, the batch that contains `offset`.
    pub(super) fn open_at(log: &RaftLog, file: SegmentSpan, offset: i64) -> Result<Input> {
        let mut input = Input::open(log, file)?;
        let segment = &input.file.segment;
        if offset > segment.first.next_offset {
            let index = segment
                .index()
                .map_or_else(|| log.segments().load_index(segment), Ok)?;
            input.pos = log
                .segments()
                .confirmed(segment, index.by_offset(offset))?
                .min(input.file.last.pos);
            input.before.take_if(|_| input.pos > FIRST_FRAME);
        }
        Ok(input)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.pos >= self.file.last.pos
    }

    /// Whether all batches below this offset were read.
    pub(super) fn has_passed(&self, offset: i64) -> bool {
        self.before.is_some_and(|(_, next, _)| next >= offset)
    }

    /// Calls `each` with the frames of one read, which is at most 1 MiB unless a single frame is
    /// larger. Returns their size in bytes.
    pub(super) fn read(
        &mut self,
        log: &RaftLog,
        mut each: impl FnMut(&FrameHeader, &[u8]) -> Result<()>,
    ) -> Result<u64> {
        let (segment, from) = (&self.file.segment, self.pos);
        let mut scan = segment.scan(&*self.handle.file, self.file.last.pos, false);
        while !self.is_at_end() && (self.pos == from || scan.has_frame(self.pos)) {
            let follows = |(header, _): &(FrameHeader, &[u8])| {
                self.before.is_none_or(|(index, offset, chain)| {
                    header.check_follows(index, offset, chain).is_ok()
                })
            };
            let Some((header, payload)) = scan.frame(self.pos)?.ok().filter(follows) else {
                return Err(self.damaged(log));
            };
            each(&header, payload)?;
            self.before = Some((header.index, header.next_offset(), header.chain));
            self.pos += header.frame_len();
        }
        let last_chain = segment.kind.last_chain(self.file.last.chain);
        if self.is_at_end() && self.before.is_some_and(|(_, _, chain)| chain != last_chain) {
            segment.add_damage(
                self.file
                    .as_damage("the last frame does not match the checkpoint table"),
            );
            return Err(self.damaged(log));
        }
        Ok(self.pos - from)
    }

    fn damaged(&self, log: &RaftLog) -> Error {
        let segment = &self.file.segment;
        log.segments()
            .rebuild_index(segment)
            .err()
            .unwrap_or_else(|| Error::Damaged {
                from: self
                    .before
                    .map_or(segment.first.next_offset, |(_, next, _)| next),
                to: self.file.last.next_offset,
                what: format!("{} at {}", segment.name(), self.pos),
            })
    }
}
