//! The two kinds of segments.

use crate::format::frame::EntryKind;

/// What a segment contains. In a log, all compacted segments precede the uncompacted ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SegmentKind {
    /// Every Raft entry of its range.
    #[default]
    Uncompacted,
    /// Only the batches that compaction retained, in renumbered frames.
    Compacted {
        /// The end of the frames' own hash chain.
        chain: u64,
    },
}

impl SegmentKind {
    /// Decodes the form used in files and messages: the chain of a compacted segment.
    pub fn from_chain(chain: Option<u64>) -> SegmentKind {
        chain.map_or(SegmentKind::Uncompacted, |chain| SegmentKind::Compacted {
            chain,
        })
    }

    /// The inverse of [`SegmentKind::from_chain`].
    pub fn chain(self) -> Option<u64> {
        match self {
            SegmentKind::Uncompacted => None,
            SegmentKind::Compacted { chain } => Some(chain),
        }
    }

    /// The hash with which the frames must end, given the hash of the range's last Raft entry.
    pub(crate) fn last_chain(self, of_entries: u64) -> u64 {
        self.chain().unwrap_or(of_entries)
    }

    /// Whether such a segment may contain a frame of this kind.
    pub(crate) fn admits(self, frame: EntryKind) -> bool {
        (frame == EntryKind::Compacted) == self.is_compacted()
    }

    pub(crate) fn is_compacted(self) -> bool {
        self != SegmentKind::Uncompacted
    }

    /// Whether Raft can read entries from the segment.
    pub(crate) fn has_entries(self) -> bool {
        self == SegmentKind::Uncompacted
    }
}
