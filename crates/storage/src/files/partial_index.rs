//! The known frame positions of a segment whose index is not built.
//!
//! An unsealed segment has no stored index, so after a restart building one reads the whole file.
//! Readers at the end of the log and sequential readers need only the frames that this process has
//! appended or verified. This index has no timestamps or aborted transactions, and is never stored.
//!
//! **Invariant.** Each run starts at a frame and has no gaps.

use crate::format::frame::FrameHeader;
use crate::format::index::{INDEX_INTERVAL_BYTES, IndexEntry};

/// Runs of consecutive frames, in order of position. There is about one for each
/// [`INDEX_INTERVAL_BYTES`].
#[derive(Debug, Default)]
pub(crate) struct PartialIndex {
    runs: Vec<Run>,
}

#[derive(Debug)]
struct Run {
    first: FrameStart,
    /// The frame after the run, which may not exist yet.
    next: FrameStart,
}

/// The position of a frame, with its entry index and base offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameStart {
    pub(crate) pos: u64,
    index: u64,
    offset: i64,
}

impl FrameStart {
    /// Whether `header` belongs to this frame.
    pub(crate) fn confirmed_by(&self, header: &FrameHeader) -> bool {
        header.index == self.index && header.base_offset == self.offset
    }
}

impl From<IndexEntry> for FrameStart {
    fn from(entry: IndexEntry) -> Self {
        FrameStart {
            pos: entry.pos,
            index: entry.index,
            offset: entry.offset,
        }
    }
}

impl PartialIndex {
    pub(crate) fn add(&mut self, header: &FrameHeader, pos: u64) {
        let next = FrameStart {
            pos: pos + header.frame_len(),
            index: header.index + 1,
            offset: header.next_offset(),
        };
        let after = self.runs.partition_point(|run| run.first.pos <= pos);
        match self.runs[..after].last_mut() {
            Some(run) if pos < run.next.pos => {}
            Some(run) if pos == run.next.pos && pos < run.first.pos + INDEX_INTERVAL_BYTES => {
                run.next = next;
            }
            _ => {
                let (index, offset) = (header.index, header.base_offset);
                let first = FrameStart { pos, index, offset };
                self.runs.insert(after, Run { first, next });
            }
        }
    }

    /// The start of the run that contains `offset` or ends just before it.
    pub(crate) fn by_offset(&self, offset: i64) -> Option<FrameStart> {
        self.find(offset, |frame| frame.offset)
    }

    /// The start of the run that contains entry `index` or ends just before it.
    pub(crate) fn by_index(&self, index: u64) -> Option<FrameStart> {
        self.find(index, |frame| frame.index)
    }

    /// The last known frame at or before `pos`, however far away it is.
    pub(crate) fn by_position(&self, pos: u64) -> Option<FrameStart> {
        let after = self.runs.partition_point(|run| run.first.pos <= pos);
        let run = self.runs[..after].last()?;
        Some(if run.next.pos <= pos {
            run.next
        } else {
            run.first
        })
    }

    fn find<K: Ord>(&self, wanted: K, key: fn(&FrameStart) -> K) -> Option<FrameStart> {
        let after = self.runs.partition_point(|run| key(&run.first) <= wanted);
        let run = self.runs[..after].last()?;
        (wanted <= key(&run.next)).then_some(run.first)
    }
}
