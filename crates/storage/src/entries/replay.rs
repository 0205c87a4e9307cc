//! Replays entries by index, for state machines and replication.

use std::sync::Arc;

use bytes::Bytes;

use crate::entries::EntryReader;
use crate::error::{Error, FrameFault, Result};
use crate::files::segment::Segment;
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::EntryKind;
use crate::format::scan::FrameScan;
use crate::segments::uncompacted;

/// A verified log entry.
#[derive(Clone, Debug)]
pub struct EntryRef {
    /// The entry's log index.
    pub index: u64,
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// The entry type.
    pub kind: EntryKind,
    /// Offset of the entry's first record, or of the next record if the entry has none.
    pub base_offset: i64,
    /// The append time in Unix milliseconds.
    pub append_time_ms: i64,
    /// The entry's payload.
    pub payload: Bytes,
}

impl EntryReader {
    pub(crate) fn replay_range(
        &self,
        from_index: u64,
        to_index: u64,
        skip: bool,
        mut each: impl FnMut(EntryRef) -> Result<()>,
    ) -> Result<bool> {
        if from_index > to_index {
            return Ok(true);
        }
        let files = uncompacted(&self.segments.read()).to_vec();
        let first = files.first().map_or(to_index, |f| f.first.index);
        if from_index <= first {
            return Err(Error::IndexOutOfRange { index: from_index });
        }
        let begin = files
            .partition_point(|f| f.first.index < from_index)
            .saturating_sub(1);
        let mut whole = true;
        for segment in &files[begin..] {
            if segment.first.index >= to_index {
                break;
            }
            whole &= self.replay_file(segment, from_index, to_index, skip, &mut each)?;
        }
        Ok(whole)
    }

    fn replay_file(
        &self,
        segment: &Arc<Segment>,
        from: u64,
        to: u64,
        skip: bool,
        each: &mut impl FnMut(EntryRef) -> Result<()>,
    ) -> Result<bool> {
        if let Some(damage) = segment.damage_at(0) {
            if skip {
                return Ok(false);
            }
            return Err(Error::Damaged {
                from: damage.offsets.0,
                to: damage.offsets.1,
                what: damage.reason,
            });
        }
        let handle = segment.read_handle(&self.segments.shared)?;
        // Read the end once, because the writer may append concurrently.
        let end = segment.end();
        let mut scan = segment.scan(&*handle.file, end, false);
        let (mut pos, mut last, mut next_offset) = self.replay_start(segment, &mut scan, from)?;
        let mut whole = true;
        while pos < end {
            let fault = scan.frame(pos)?.err();
            if let Some(fault) = fault {
                let damaged = || Error::Damaged {
                    from: next_offset,
                    to: next_offset + 1,
                    what: format!("{} at {pos}: {fault}", segment.name()),
                };
                // An entry from a newer version is not damage, and skipping it could change the
                // log's meaning.
                let is_newer = matches!(fault, FrameFault::Kind(_) | FrameFault::Version(_));
                let is_wanted = last + 1 >= from;
                if is_newer || is_wanted && !skip {
                    return Err(damaged());
                }
                // Ignore damage before the requested range.
                let next = scan.next_intact(pos, last)?;
                let hits = next.as_ref().is_none_or(|(_, next)| next.index > from);
                if hits && !skip {
                    return Err(damaged());
                }
                if fault == FrameFault::Unreadable && (is_wanted || hits) {
                    self.segments.shared.give_up(segment.name())?;
                }
                whole &= !(is_wanted || hits);
                match next {
                    Some((at, _)) => pos = at,
                    None => break,
                }
            }
            let Ok((header, payload)) = scan.frame(pos)? else {
                return Err(self.segments.shared.unreadable(segment.name()));
            };
            if header.index > to {
                break;
            }
            if header.index >= from {
                each(EntryRef {
                    index: header.index,
                    term: header.term,
                    kind: header.kind,
                    base_offset: header.base_offset,
                    append_time_ms: header.append_time_ms,
                    payload: Bytes::copy_from_slice(payload),
                })?;
            }
            (last, next_offset) = (header.index, header.next_offset());
            pos += header.frame_len();
        }
        *self.replayed.lock() = Some((segment.id, pos));
        Ok(whole)
    }

    /// Finds a frame at or before entry `from`. Returns its position, the preceding index and its
    /// offset.
    fn replay_start(
        &self,
        segment: &Segment,
        scan: &mut FrameScan<'_>,
        from: u64,
    ) -> Result<(u64, u64, i64)> {
        let replayed = *self.replayed.lock();
        if let Some((_, pos)) = replayed.filter(|(file, _)| *file == segment.id)
            && let Ok(header) = scan.header(pos)?
            && header.index == from
        {
            return Ok((pos, from - 1, header.base_offset));
        }
        if let Some(entry) = segment.index().and_then(|index| index.by_index(from))
            && scan
                .header(entry.pos)?
                .is_ok_and(|h| entry.confirmed_by(&h))
        {
            return Ok((entry.pos, entry.index - 1, entry.offset));
        }
        Ok((FIRST_FRAME, segment.first.index, segment.first.next_offset))
    }
}
