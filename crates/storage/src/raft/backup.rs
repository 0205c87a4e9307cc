//! The log's part of backup and restore: exports that include the active segment, and logs that
//! start at a restored offset.

use std::ops::Range;

use super::RaftLog;
use crate::records::export::Export;
use crate::segments::SegmentSpan;

impl RaftLog {
    /// Makes a log without entries start at `offset`. Every replica must do this before it receives
    /// the first entry, whose segment then persists the offset. Has no effect on other logs.
    pub fn start_at(&self, offset: i64) {
        let mut state = self.state.lock();
        if state.tail.index == 0 && self.segments.count() == 0 {
            (state.tail.next_offset, state.committed.next_offset) = (offset, offset);
            self.segments.set_end(offset);
        }
    }

    /// The committed part of the segment that contains `offset`.
    fn committed_span(&self, offset: i64) -> Option<SegmentSpan> {
        let state = self.state.lock();
        let (files, last) = (self.segments.read(), state.committed);
        let files = &files[..files.partition_point(|file| file.first.index < last.index)];
        let after = files.partition_point(|file| file.first.next_offset <= offset);
        match &files[after.checked_sub(1)?..] {
            [segment] => Some(SegmentSpan {
                segment: segment.clone(),
                last,
            }),
            later => Some(SegmentSpan::of(later)),
        }
    }

    /// Like [`crate::Records::export`], for any committed records. Performs no I/O, but may wait
    /// for the log's writer.
    pub fn export_committed(&self, offsets: Range<i64>) -> Option<Export> {
        Export::of(&self.records, self.committed_span(offsets.start)?, offsets)
    }

    /// Estimates the local size of the committed records with these offsets, up to about `max`
    /// bytes. Performs no I/O, but may wait for the log's writer.
    pub fn committed_bytes(&self, mut offsets: Range<i64>, max: u64) -> u64 {
        let mut bytes = 0;
        while bytes < max
            && !offsets.is_empty()
            && let Some(span) = self.committed_span(offsets.start)
            && span.last.next_offset > offsets.start
        {
            let index = span.segment.index();
            let bytes_from = |offset| match &index {
                Some(index) if offset < span.last.next_offset => {
                    let pos = index.by_offset(offset).map_or(0, |entry| entry.pos);
                    span.last.pos.saturating_sub(pos)
                }
                _ => span.bytes_from(offset),
            };
            bytes += bytes_from(offsets.start).saturating_sub(bytes_from(offsets.end));
            offsets.start = span.last.next_offset;
        }
        bytes
    }
}
