//! A log position: the end of an entry, and the state that the next entry must continue.

use crate::error::FrameFault;
use crate::format::codec::{Malformed, Put, Reader};
use crate::format::frame::FrameHeader;
use crate::ids::FileId;

/// The state of a log immediately after an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogPosition {
    /// File that holds the entry; [`FileId::NONE`] before the first file.
    pub(crate) file: FileId,
    /// The byte position after the entry in that segment.
    pub(crate) pos: u64,
    /// The entry's index, or 0 before the first entry.
    pub(crate) index: u64,
    /// The entry's term.
    pub(crate) term: u64,
    /// The entry's chain hash.
    pub(crate) chain: u64,
    /// Offset of the next record.
    pub(crate) next_offset: i64,
    /// The entry's append time, in ms.
    pub(crate) time_ms: i64,
}

impl LogPosition {
    pub(crate) const LEN: usize = 56;

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.u64(self.file.0);
        out.u64(self.pos);
        out.u64(self.index);
        out.u64(self.term);
        out.u64(self.chain);
        out.i64(self.next_offset);
        out.i64(self.time_ms);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<LogPosition, Malformed> {
        Ok(LogPosition {
            file: FileId(reader.u64()?),
            pos: reader.u64()?,
            index: reader.u64()?,
            term: reader.u64()?,
            chain: reader.u64()?,
            next_offset: reader.i64()?,
            time_ms: reader.i64()?,
        })
    }
}

/// The state that the next entry must continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Predecessor {
    pub(crate) index: u64,
    pub(crate) next_offset: i64,
    pub(crate) chain: u64,
}

impl Predecessor {
    pub(crate) fn of(header: &FrameHeader) -> Predecessor {
        Predecessor {
            index: header.index,
            next_offset: header.next_offset(),
            chain: header.chain,
        }
    }

    pub(crate) fn at(position: &LogPosition) -> Predecessor {
        Predecessor {
            index: position.index,
            next_offset: position.next_offset,
            chain: position.chain,
        }
    }

    pub(crate) fn check(&self, next: &FrameHeader) -> Result<(), FrameFault> {
        next.check_follows(self.index, self.next_offset, self.chain)
    }

    pub(crate) fn is_continued_by(&self, next: &FrameHeader) -> bool {
        self.check(next).is_ok()
    }
}

/// The Raft state that must survive a crash, in addition to the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// Latest term seen.
    pub term: u64,
    /// The replica that this replica voted for in `term`, or 0 if it has not voted.
    pub vote: u64,
    /// Latest index known to be committed.
    pub commit: u64,
}
