//! The manifest that describes a snapshot's sealed segments.
//!
//! Positions contain no file IDs, because the receiver allocates its own. A segment's frames and
//! footer are transferred from [`crate::FIRST_FRAME`] on, at the same byte positions on both sides.
//! Frames are identical on all replicas (INV-4); footers are not, and the receiver rewrites them.
//!
//! Invariants: the segments are contiguous, and all entries are committed on the sender. The
//! receiver verifies the manifest against the frames.

use bytes::Bytes;
use uuid::Uuid;

use crate::error::{Error, Result};
use crate::format::decision::CompactionState;
use crate::format::file_header::FIRST_FRAME;
use crate::format::kind::SegmentKind;
use crate::format::membership::CONFIG_LEN_MAX;
use crate::format::position::LogPosition;
use crate::format::tier::TierState;
use crate::ids::FileId;

/// Maximum number of segments in a snapshot, so that the sum of their sizes cannot overflow.
pub const SNAPSHOT_SEGMENTS_MAX: usize = 1 << 22;
/// Maximum accepted segment size in bytes.
const SEGMENT_LEN_MAX: u64 = 1 << 40;

/// The state of a log immediately after an entry, identical on all replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryPosition {
    /// The entry's index, or 0 before the first entry.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The entry's chain hash.
    pub chain: u64,
    /// Offset of the next record.
    pub next_offset: i64,
    /// The entry's append time, in ms since the Unix epoch.
    pub time_ms: i64,
}

/// One segment of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentManifest {
    /// The position before the first frame.
    pub first: EntryPosition,
    /// The position after the last frame.
    pub last: EntryPosition,
    /// The byte position after the last frame. The first frame is at [`crate::FIRST_FRAME`].
    pub frames_end: u64,
    /// The size of the footer and trailer, or 0 if the sender has none. The last segment always has
    /// them.
    pub footer_len: u64,
    /// The footer's checksum, as stored in the trailer.
    pub footer_crc: u32,
    /// Whether the segment is compacted.
    pub kind: SegmentKind,
}

impl SegmentManifest {
    /// The position after the last byte to transfer.
    pub fn end(&self) -> u64 {
        self.frames_end + self.footer_len
    }

    /// Whether both segments hold the same entries, and therefore the same frames.
    pub(crate) fn has_frames_of(&self, other: &SegmentManifest) -> bool {
        (self.first, self.last, self.frames_end) == (other.first, other.last, other.frames_end)
            && self.kind == other.kind
    }
}

/// The contents of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotManifest {
    /// The topic of the log.
    pub topic: Uuid,
    /// The partition of the log.
    pub partition: u32,
    /// The log start offset, as of the last entry or later.
    pub log_start: i64,
    /// Index of the last config entry up to the snapshot's end.
    pub membership_index: u64,
    /// The payload of the config entry at `membership_index`.
    pub membership: Bytes,
    /// One or more segments, in order.
    pub segments: Vec<SegmentManifest>,
    /// The last compaction decision and a lower bound on how far the segments are compacted.
    pub compaction: CompactionState,
    /// The sender's tier pointer, which covers any records before the first segment. Its entry may
    /// follow the snapshot's end.
    pub tier: TierState,
}

impl SnapshotManifest {
    /// The position before the first entry.
    pub fn first(&self) -> EntryPosition {
        self.segments.first().map(|s| s.first).unwrap_or_default()
    }

    /// The position after the last entry.
    pub fn last(&self) -> EntryPosition {
        self.segments.last().map(|s| s.last).unwrap_or_default()
    }

    /// The total number of bytes to transfer.
    pub fn bytes(&self) -> u64 {
        let of = |s: &SegmentManifest| s.end().saturating_sub(FIRST_FRAME);
        self.segments.iter().map(of).sum()
    }

    /// Validates the bounds and checks that the segments are contiguous.
    ///
    /// # Errors
    /// [`Error::Corrupt`].
    pub(crate) fn check(&self) -> Result<()> {
        let fail = |reason: &str| Err(Error::corrupt("a snapshot's manifest", reason));
        if self.segments.is_empty() || self.segments.len() > SNAPSHOT_SEGMENTS_MAX {
            return fail("no segments, or too many");
        }
        for segment in &self.segments {
            let (first, last) = (&segment.first, &segment.last);
            if first.index >= last.index
                || first.term > last.term
                || first.next_offset > last.next_offset
                || first.time_ms > last.time_ms
                || first.next_offset < 0
                || segment.frames_end < FIRST_FRAME + u64::from(segment.kind.has_entries())
                || segment.frames_end > SEGMENT_LEN_MAX
                || segment.footer_len > SEGMENT_LEN_MAX
                || last.index == u64::MAX
            {
                return fail("a segment with impossible bounds");
            }
        }
        let pairs = self.segments.iter().zip(&self.segments[1..]);
        if !pairs.clone().all(|(a, b)| a.last == b.first) {
            return fail("segments with gaps");
        }
        let (first, last) = (self.first(), self.last());
        let is_uncompacted = |segment: &SegmentManifest| segment.kind.has_entries();
        if !self.segments.iter().map(is_uncompacted).is_sorted()
            || !self.segments.last().is_some_and(is_uncompacted)
        {
            return fail("a compacted segment is last or follows an uncompacted segment");
        }
        let (decided, reached) = (self.compaction.decision.goal, self.compaction.reached.goal);
        if self.compaction.index > last.index
            || decided.compact_below > last.next_offset
            || !decided.covers(&reached)
            || reached.compact_below < 0
        {
            return fail(
                "the segments are compacted by a decision that the snapshot does not contain",
            );
        }
        let pointer = &self.tier.pointer;
        let lowest = match pointer.local_start >= first.next_offset {
            true => pointer.log_start.min(first.next_offset),
            false => first.next_offset,
        };
        if !(lowest..=last.next_offset).contains(&self.log_start)
            || !pointer.ends_by(last.next_offset)
        {
            return fail("the log start is outside the snapshot");
        }
        if self.membership_index == 0
            || self.membership_index > last.index
            || self.membership.len() > CONFIG_LEN_MAX
            || self.segments.last().is_none_or(|s| s.footer_len == 0)
        {
            return fail("no membership");
        }
        Ok(())
    }
}

impl EntryPosition {
    pub(crate) fn of(position: &LogPosition) -> EntryPosition {
        EntryPosition {
            index: position.index,
            term: position.term,
            chain: position.chain,
            next_offset: position.next_offset,
            time_ms: position.time_ms,
        }
    }

    /// Converts to a position in a local segment.
    pub(crate) fn within(&self, file: FileId, pos: u64) -> LogPosition {
        LogPosition {
            file,
            pos,
            index: self.index,
            term: self.term,
            chain: self.chain,
            next_offset: self.next_offset,
            time_ms: self.time_ms,
        }
    }
}
