//! Reads stored frames by index, committed or not, for Raft and replication.
//!
//! Payloads are zero-copy slices of the memory map. A slice may outlive a truncated entry, so a
//! truncated segment is not sealed until such maps are released (see [`crate::files::segment`]).
//!
//! Start positions are cached for uncommitted entries and for the ends of recent reads. Other reads
//! use the sparse index and scan at most [`crate::format::index::INDEX_INTERVAL_BYTES`] bytes.

pub(crate) mod replay;

use std::sync::Arc;

use bytes::Bytes;
use timberline_runtime::sync::Mutex;

use crate::error::{Error, Result};
use crate::files::segment::{DamagedRange, Segment, WINDOW_BYTES_MAX};
use crate::format::file_header::FIRST_FRAME;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::ids::FileId;
use crate::segments::SegmentList;
use crate::segments::verify::{ColdRead, ColdTask, corrupt_after_verification};

/// Maximum number of frames returned by one call.
const FRAMES_MAX: usize = 4096;
/// The number of cached read positions: about one per follower, plus one for applying entries.
const HINTS_MAX: usize = 8;
/// Extra bytes read beyond the request, to cover headers and a frame that does not fit.
const WINDOW_EXTRA_BYTES: u64 = 64 << 10;

/// The result of [`crate::RaftLog::frames`].
#[derive(Debug)]
pub enum FramesOutcome {
    /// The headers and zero-copy payloads of consecutive frames.
    Frames(Vec<(FrameHeader, Bytes)>),
    /// The range must be verified first. Run the task where blocking is allowed, then retry.
    Cold(ColdRead),
}

/// The positions at which recent reads ended.
#[derive(Debug, Default)]
pub(super) struct Hints(Mutex<HintRing>);

#[derive(Debug, Default)]
struct HintRing {
    hints: [Option<Hint>; HINTS_MAX],
    /// The slot to overwrite next.
    oldest: usize,
}

#[derive(Clone, Copy, Debug)]
struct Hint {
    index: u64,
    file: FileId,
    pos: u64,
}

impl Hints {
    /// Removes the cached read positions after `index`, because those entries may be replaced.
    pub(super) fn invalidate_after(&self, index: u64) {
        let mut ring = self.0.lock();
        for hint in &mut ring.hints {
            hint.take_if(|h| h.index > index);
        }
    }

    fn find(&self, index: u64, file: FileId) -> Option<u64> {
        let ring = self.0.lock();
        let mut hints = ring.hints.iter().flatten();
        let found = hints.find(|h| h.index == index && h.file == file);
        found.map(|h| h.pos)
    }

    /// Records that a read from `from` ended at `hint`, replacing the hint that the read used.
    fn record(&self, from: u64, hint: Hint) {
        let mut ring = self.0.lock();
        let used_hint =
            |h: &Option<Hint>| h.is_some_and(|h| h.index == from || h.index == hint.index);
        let at = ring.hints.iter().position(used_hint).unwrap_or(ring.oldest);
        if at == ring.oldest {
            ring.oldest = (at + 1) % HINTS_MAX;
        }
        ring.hints[at] = Some(hint);
    }
}

/// The state of a read in progress.
struct Walk {
    /// The next index to read.
    next: u64,
    to: u64,
    remaining_bytes: usize,
    frames: Vec<(FrameHeader, Bytes)>,
    segment: Arc<Segment>,
    pos: u64,
    /// The damage just before `pos`, which may or may not contain the first entry to read.
    skipped: Option<DamagedRange>,
    age: Age,
}

/// Committed entries may have come from the disk, so their checksums are checked again. A follower
/// would reject a damaged one without this replica learning of the damage.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    Committed,
    Uncommitted,
}

enum Start {
    At(Arc<Segment>, u64),
    Cold(Arc<Segment>, ColdTask),
}

/// Reads entries by index from uncompacted segments, and caches where recent reads ended.
#[derive(Debug)]
pub(crate) struct EntryReader {
    segments: Arc<SegmentList>,
    pub(crate) hints: Hints,
    /// Where the last replay ended. State machines replay their logs one entry at a time.
    replayed: Mutex<Option<(FileId, u64)>>,
}

impl EntryReader {
    pub(crate) fn new(segments: &Arc<SegmentList>) -> EntryReader {
        EntryReader {
            segments: segments.clone(),
            hints: Hints::default(),
            replayed: Mutex::default(),
        }
    }

    pub(crate) fn committed_frames(
        &self,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<FramesOutcome> {
        match self.start_of_committed(from)? {
            Start::At(segment, pos) => {
                self.walk_frames(from, to, max_bytes, (segment, pos), Age::Committed)
            }
            Start::Cold(segment, task) => {
                Ok(FramesOutcome::Cold(self.segments.cold(segment, task)))
            }
        }
    }

    /// Returns a position at or shortly before a committed entry's frame, after validating the
    /// frame at that position.
    fn start_of_committed(&self, from: u64) -> Result<Start> {
        let segment = {
            let files = self.segments.read();
            let after = files.partition_point(|f| f.first.index < from);
            match after.checked_sub(1) {
                Some(at) => files[at].clone(),
                None => return Err(Error::IndexOutOfRange { index: from }),
            }
        };
        if segment.kind.is_compacted() {
            return Err(Error::IndexOutOfRange { index: from });
        }
        if segment.first.index + 1 == from {
            return Ok(Start::At(segment, FIRST_FRAME));
        }
        if let Some(pos) = self.hints.find(from, segment.id) {
            return Ok(Start::At(segment, pos));
        }
        if let Some(damage) = segment.damage_at(0).filter(|_| segment.is_missing()) {
            return Err(damaged(damage));
        }
        let entry = match segment.index() {
            Some(index) => index.by_index(from).map(Into::into),
            None => match segment.find_without_index(|known| known.by_index(from)) {
                None => return Ok(Start::Cold(segment, ColdTask::LoadIndex)),
                found => found,
            },
        };
        let Some(entry) = entry else {
            return Ok(Start::At(segment, FIRST_FRAME));
        };
        if segment.trusted_until(entry.pos) <= entry.pos {
            return Ok(match segment.damage_at(entry.pos) {
                Some(_) => Start::At(segment, entry.pos),
                None => Start::Cold(segment, ColdTask::Verify { pos: entry.pos }),
            });
        }
        let header = segment.slice(&self.segments.shared, entry.pos, FRAME_HEADER_LEN)?;
        if header.is_empty() {
            return Ok(Start::Cold(segment, ColdTask::Verify { pos: entry.pos }));
        }
        let confirmed = FrameHeader::decode(&header).is_ok_and(|h| entry.confirmed_by(&h));
        Ok(if confirmed {
            Start::At(segment, entry.pos)
        } else {
            Start::Cold(segment, ColdTask::RebuildIndex)
        })
    }

    pub(crate) fn walk_frames(
        &self,
        from: u64,
        to: u64,
        max_bytes: usize,
        (segment, pos): (Arc<Segment>, u64),
        age: Age,
    ) -> Result<FramesOutcome> {
        let mut walk = Walk {
            next: from,
            to,
            remaining_bytes: max_bytes,
            frames: Vec::new(),
            segment,
            pos,
            skipped: None,
            age,
        };
        while walk.wants_more() {
            match self.advance_walk(&mut walk) {
                Ok(None) => {}
                Ok(Some(_)) | Err(_) if !walk.frames.is_empty() => break,
                Ok(Some(task)) => {
                    return Ok(FramesOutcome::Cold(self.segments.cold(walk.segment, task)));
                }
                Err(error) => return Err(error),
            }
        }
        self.hints.record(
            from,
            Hint {
                index: walk.next,
                file: walk.segment.id,
                pos: walk.pos,
            },
        );
        Ok(FramesOutcome::Frames(walk.frames))
    }

    /// Advances to the next segment, reads one window of frames, or returns the task that must run
    /// first.
    fn advance_walk(&self, walk: &mut Walk) -> Result<Option<ColdTask>> {
        let segment = walk.segment.clone();
        if walk.pos >= segment.end() {
            // The entries may have been compacted in the meantime.
            let next = self.segments.file_after(&segment).filter(|next| {
                next.kind.has_entries() && (next.first.index < walk.next || !segment.is_replaced())
            });
            walk.segment = next.ok_or(Error::IndexOutOfRange { index: walk.next })?;
            walk.pos = FIRST_FRAME;
            return Ok(None);
        }
        if let Some(damage) = segment.damage_at(walk.pos) {
            let end = damage.pos.1;
            // Of adjacent ranges, report a read error, because it does not prove a loss.
            let earlier = walk.skipped.take().filter(|_| !damage.is_read_error);
            let damage = earlier.unwrap_or(damage);
            if !walk.frames.is_empty() || end >= segment.end() {
                return Err(damaged(damage));
            }
            (walk.pos, walk.skipped) = (end, Some(damage));
            return Ok(None);
        }
        let want = (walk.remaining_bytes as u64).saturating_add(WINDOW_EXTRA_BYTES);
        let window = segment.window(&self.segments.shared, walk.pos, want.min(WINDOW_BYTES_MAX))?;
        if window.is_empty() {
            return Ok(Some(ColdTask::Verify { pos: walk.pos }));
        }
        let mut rest = 0;
        while walk.wants_more() && rest + FRAME_HEADER_LEN <= window.len() {
            let bad = || corrupt_after_verification(&segment, walk.pos, segment.first.next_offset);
            let header = FrameHeader::decode(&window[rest..]).map_err(|_| bad())?;
            let len = header.frame_len() as usize;
            let mut frame = window.slice(rest..window.len().min(rest + len));
            if frame.len() < len && rest == 0 {
                frame = segment.window(&self.segments.shared, walk.pos, len as u64)?;
                if frame.is_empty() {
                    return Ok(Some(ColdTask::Verify { pos: walk.pos }));
                }
                if frame.len() < len {
                    return Err(bad());
                }
            }
            if frame.len() < len {
                // The next window starts at this frame.
                break;
            }
            let skipped = walk.skipped.take();
            if header.index >= walk.next {
                if header.index > walk.next {
                    return Err(
                        skipped.map_or_else(|| lost(walk.next, header.base_offset), damaged)
                    );
                }
                if len > walk.remaining_bytes && !walk.frames.is_empty() {
                    walk.remaining_bytes = 0;
                    break;
                }
                let payload = FRAME_HEADER_LEN..FRAME_HEADER_LEN + header.payload_len as usize;
                let payload = frame.slice(payload);
                if walk.age == Age::Committed && header.check_payload(&payload).is_err() {
                    return Ok(Some(ColdTask::Verify { pos: walk.pos }));
                }
                walk.frames.push((header, payload));
                walk.remaining_bytes = walk.remaining_bytes.saturating_sub(len);
                walk.next += 1;
            }
            walk.pos += len as u64;
            rest += len;
        }
        if rest == 0 && walk.wants_more() {
            return Err(corrupt_after_verification(
                &segment,
                walk.pos,
                segment.first.next_offset,
            ));
        }
        Ok(None)
    }
}

impl Walk {
    fn wants_more(&self) -> bool {
        let full = self.remaining_bytes == 0 && !self.frames.is_empty();
        self.next <= self.to && !full && self.frames.len() < FRAMES_MAX
    }
}

fn damaged(damage: DamagedRange) -> Error {
    Error::Damaged {
        from: damage.offsets.0,
        to: damage.offsets.1,
        what: damage.reason,
    }
}

/// The error for an entry that was lost to damage.
pub(crate) fn lost(index: u64, offset: i64) -> Error {
    Error::Damaged {
        from: offset,
        to: offset,
        what: format!("entry {index} was lost to damage"),
    }
}
