//! Repairs a damaged range of a segment with frames from another replica.
//!
//! Frames are identical on all replicas (INV-4). If the received frames fit the hash chain on both
//! sides of the range, they are the original content. A repair therefore needs no journal record,
//! and an interrupted repair just leaves the range damaged.
//!
//! The caller chooses the source replica and schedules the checks.

use std::sync::Arc;

use bytes::Bytes;

use crate::disk::OpenMode;
use crate::error::{Error, FrameFault, Result, full_or, unreadable_is_empty};
use crate::files::bad_sectors::{overwrite, overwrite_without_loss};
use crate::files::segment::{DamagedRange, PAGE, Segment};
use crate::format::effects::{Effects, Payload, validate_frame};
use crate::format::file_header::{FIRST_FRAME, FileHeader, HeaderFault};
use crate::format::footer::Footer;
use crate::format::frame::{EntryKind, FrameHeader};
use crate::format::index::SparseIndex;
use crate::format::position::{LogPosition, Predecessor};
use crate::ids::FileId;
use crate::raft::RaftLog;

/// The evidence used to verify the end of a repaired range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GapEnd {
    /// The last entry of the range.
    Entry(Predecessor),
    /// The first frame after the range.
    Next(FrameHeader),
}

/// A range of damaged entries and their location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    file: FileId,
    pos: (u64, u64),
    before: Predecessor,
    last: u64,
    until: GapEnd,
    /// The repaired bytes just before the range, if they wait for the rest of their page.
    unwritten: Vec<u8>,
}

impl Gap {
    /// Index of the next entry that is missing.
    pub fn from(&self) -> u64 {
        self.before.index + 1
    }

    /// The index of the last missing entry.
    pub fn to(&self) -> u64 {
        self.last
    }

    /// The number of missing bytes.
    pub fn bytes(&self) -> u64 {
        self.pos.1 - self.pos.0
    }
}

fn diverged(header: &FrameHeader, before: &Predecessor) -> Error {
    Error::Diverged {
        index: header.index,
        expected: header.chain_after(before.chain),
        found: header.chain,
    }
}

/// Scans a segment and returns its damaged ranges. If there are none, clears the recorded
/// damage and rewrites a missing footer. `each_read` receives byte counts and may block to
/// throttle the scan. Blocking.
///
/// # Errors
/// I/O errors other than unreadable sectors.
pub fn check_file(log: &Arc<RaftLog>, id: FileId, each_read: impl FnMut(u64)) -> Result<Vec<Gap>> {
    let Some((segment, last)) = extent(log, id) else {
        return Ok(Vec::new());
    };
    match check_segment(log, &segment, last, each_read) {
        // Retention or an eviction may delete the file during the scan.
        Err(error) if error.is_not_found() && segment.is_deleted() => Ok(Vec::new()),
        checked => checked,
    }
}

fn check_segment(
    log: &Arc<RaftLog>,
    segment: &Arc<Segment>,
    last: LogPosition,
    each_read: impl FnMut(u64),
) -> Result<Vec<Gap>> {
    segment.retry_opening(&log.shared);
    let gaps = match segment.is_missing() {
        true => vec![Gap {
            file: segment.id,
            pos: (FIRST_FRAME, last.pos),
            before: Predecessor::at(&segment.first),
            last: last.index,
            until: GapEnd::Entry(Predecessor::at(&last)),
            unwritten: Vec::new(),
        }],
        false => find_gaps(log, segment, &last, each_read)?,
    };
    if !gaps.is_empty() && !segment.is_missing() {
        segment.drop_passed_damage(|(from, to)| {
            gaps.iter().any(|gap| gap.pos.0 <= from && to <= gap.pos.1)
        });
    }
    // Intact frames do not prove that a compacted segment has the right records, so only a
    // repair clears damage other than read errors.
    let has_passed = segment.damage().iter().all(|damage| damage.is_read_error);
    if gaps.is_empty() && (segment.kind.has_entries() || has_passed) {
        match log.shared.poisoned() {
            // A read-only broker must serve the records again, too.
            Some(_) if has_passed => drop(scan_whole(log, segment)?),
            _ => restore_header_and_footer(log, segment, &last)?,
        }
        segment.set_verified(FIRST_FRAME, last.pos);
        let was_damaged = !segment.damage().is_empty();
        segment.clear_damage();
        if was_damaged && !segment.is_sealed() {
            // The damage may have made its seal fail.
            log.seal_closed();
        }
    }
    Ok(gaps)
}

/// Returns a segment and the current position after its last entry.
fn extent(log: &RaftLog, id: FileId) -> Option<(Arc<Segment>, LogPosition)> {
    let state = log.state.lock();
    let files = log.segments.read();
    let at = files.iter().position(|file| file.id == id)?;
    let segment = Arc::clone(&files[at]);
    let last = match files.get(at + 1) {
        Some(next) => next.first,
        None => state.tail,
    };
    let pos = segment.end();
    let has_entries = last.index > segment.first.index && !state.removed;
    has_entries.then_some((
        segment,
        LogPosition {
            file: id,
            pos,
            ..last
        },
    ))
}

fn find_gaps(
    log: &RaftLog,
    segment: &Arc<Segment>,
    last: &LogPosition,
    mut each_read: impl FnMut(u64),
) -> Result<Vec<Gap>> {
    // Bypass the handle cache, because all segments are checked but few are in use.
    let disk = &log.shared.disk;
    let file = disk.open(&segment.path, OpenMode::ReadOnly);
    let file = file.map_err(Error::io(format!("opening {}", segment.name())))?;
    // Bypass the page cache to check the device, except for the last segment, which may be
    // receiving writes.
    let is_last = log
        .segments
        .read()
        .last()
        .is_some_and(|f| f.id == segment.id);
    let mut scan = segment.scan(&*file, last.pos, !is_last);
    let mut gaps = Vec::<Gap>::new();
    let (mut pos, mut before) = (FIRST_FRAME, Predecessor::at(&segment.first));
    while pos < last.pos {
        let whole = scan.frame(pos)?.map(|(header, _)| header);
        if let Ok(header) = whole
            && before.is_continued_by(&header)
        {
            pos += header.frame_len();
            before = Predecessor::of(&header);
            each_read(header.frame_len());
            continue;
        }
        let fault = whole.err().unwrap_or(FrameFault::Chain);
        let known = scan.header(pos)?.ok();
        let known = known.filter(|header| before.is_continued_by(header));
        let (to, end, until) = if let Some(header) = known {
            // The frame's header is intact; only its payload is lost.
            let end = Predecessor::of(&header);
            (pos + header.frame_len(), end, GapEnd::Entry(end))
        } else if let Some((at, next)) = scan.next_intact_by_sampling(pos, before.index)? {
            let end = Predecessor {
                index: next.index - 1,
                next_offset: next.base_offset,
                chain: 0,
            };
            (at, end, GapEnd::Next(next))
        } else {
            let end = Predecessor::at(last);
            (last.pos, end, GapEnd::Entry(end))
        };
        if to > last.pos || end.index <= before.index {
            return Err(Error::Damaged {
                from: before.next_offset,
                to: end.next_offset,
                what: format!(
                    "{} at {pos} has no room for the missing entries",
                    segment.name()
                ),
            });
        }
        segment.add_damage(DamagedRange {
            pos: (pos, to),
            offsets: (before.next_offset, end.next_offset),
            reason: format!("{} at {pos}: {fault}", segment.name()),
            is_read_error: fault == FrameFault::Unreadable,
        });
        // Repairing the previous range alone would rewrite the page that this one begins in.
        let previous = gaps.pop_if(|gap| gap.pos.1 == pos && fault == FrameFault::Unreadable);
        let (from, first) = previous.map_or((pos, before), |gap| (gap.pos.0, gap.before));
        gaps.push(Gap {
            file: segment.id,
            pos: (from, to),
            before: first,
            last: end.index,
            until,
            unwritten: Vec::new(),
        });
        each_read(to - pos);
        pos = to;
        before = end;
        if let GapEnd::Next(next) = until {
            // This frame is intact, but its link to the damaged predecessor cannot be checked.
            pos += next.frame_len();
            before = Predecessor::of(&next);
        }
    }
    Ok(gaps)
}

/// Writes frames at the start of `gap` and shrinks it. Returns true once the gap is filled and
/// synced. `committed` is the source's commit index. Uncommitted frames are accepted only if
/// they fill the gap, because another leader may have replaced them. Blocking.
///
/// # Errors
/// [`Error::InvalidFrame`] or [`Error::Diverged`] if the frames differ from the originals;
/// nothing is written. [`Error::StorageFull`], I/O errors.
pub fn repair_gap(
    log: &Arc<RaftLog>,
    gap: &mut Gap,
    frames: &[(FrameHeader, Bytes)],
    committed: u64,
) -> Result<bool> {
    log.shared.check_poison()?;
    let Some((segment, _)) = extent(log, gap.file) else {
        return Err(Error::Refused("the segment no longer exists".into()));
    };
    if segment.kind.is_compacted() {
        return Err(Error::Refused(
            "a compacted segment must be repaired as a whole".into(),
        ));
    }
    let (mut end, mut before) = (gap.pos.0, gap.before);
    for (header, payload) in frames {
        validate_frame(header, payload).map_err(|fault| Error::InvalidFrame {
            index: header.index,
            fault,
        })?;
        end += header.frame_len();
        if !before.is_continued_by(header)
            || header.kind == EntryKind::Compacted
            || header.index > gap.last
            || end > gap.pos.1
        {
            return Err(diverged(header, &before));
        }
        before = Predecessor::of(header);
    }
    let filled = before.index == gap.last;
    if let (true, Some((header, _))) = (filled, frames.last()) {
        let verified = match &gap.until {
            GapEnd::Entry(entry) => *entry == before,
            GapEnd::Next(next) => before.is_continued_by(next),
        };
        if !verified || end != gap.pos.1 {
            return Err(diverged(header, &gap.before));
        }
    } else if before.index > committed.max(log.commit_index()) {
        return Err(Error::Refused(
            "uncommitted entries must be repaired in one step".into(),
        ));
    }
    let file = open_for_repair(log, &segment)?;
    let mut bytes = gap.unwritten.clone();
    let start = gap.pos.0 - bytes.len() as u64;
    for (header, payload) in frames {
        let frame_end = bytes.len() + header.frame_len() as usize;
        bytes.extend_from_slice(&header.encode());
        bytes.extend_from_slice(payload);
        bytes.resize(frame_end, 0);
    }
    // Appends must not change the last page meanwhile.
    let no_appends = (end + PAGE > segment.end()).then(|| log.state.lock());
    let io = Error::io(format!("repairing {}", segment.name()));
    let written = match filled {
        true => overwrite(&*file, start, &bytes).map(|()| bytes.len()),
        // The rest of the last page may have the only copy of later entries.
        false => overwrite_without_loss(&*file, start, &bytes),
    };
    let written = written.map_err(|error| full_or(error, end - start, io))?;
    gap.unwritten = bytes.split_off(written);
    drop(no_appends);
    (gap.pos.0, gap.before) = (end, before);
    restore_producers(log, frames);
    if filled {
        segment.sync(&log.shared)?;
        if segment.is_missing() {
            // The missing segment has been recreated completely.
            segment.clear_damage();
        }
    }
    Ok(filled)
}

/// Restores the producer state of entries that recovery could not read.
fn restore_producers(log: &RaftLog, frames: &[(FrameHeader, Bytes)]) {
    let expiry = i64::try_from(log.config().producer_expiry_ms).unwrap_or(i64::MAX);
    let mut state = log.state.lock();
    let expired = state.tail.time_ms.saturating_sub(expiry);
    for (header, payload) in frames {
        let write = Effects::of(header, Payload::whole(payload)).producer;
        if let Some(write) = write.filter(|_| header.append_time_ms > expired) {
            let is_committed = header.index <= state.committed.index;
            state.producers.restore(&write, is_committed);
        }
    }
    log.publish(&state);
}

/// Opens the segment, recreating it with its header if it is missing.
fn open_for_repair(
    log: &RaftLog,
    segment: &Arc<Segment>,
) -> Result<Arc<dyn crate::disk::DiskFile>> {
    if !segment.is_missing() {
        return Ok(segment.handle(&log.shared)?.file.clone());
    }
    let io = || Error::io(format!("recreating {}", segment.name()));
    if let Some(dir) = segment.path.parent() {
        log.shared.create_topic_dir(dir)?;
        log.shared.dirs.changed(dir);
    }
    let disk = &log.shared.disk;
    let file = disk.open(&segment.path, OpenMode::CreateOrOpen);
    let file = file.map_err(|error| full_or(error, FIRST_FRAME, io()))?;
    let header = header_of(log, segment).encode();
    file.write_at(0, &[&header])
        .map_err(|error| full_or(error, FIRST_FRAME, io()))?;
    Ok(file)
}

fn header_of(log: &RaftLog, segment: &Segment) -> FileHeader {
    FileHeader {
        id: segment.id,
        spec: log.spec,
        continues_from: segment.first,
    }
}

/// Builds the index of a segment whose frames were just found intact.
fn scan_whole(log: &RaftLog, segment: &Arc<Segment>) -> Result<Arc<SparseIndex>> {
    match log.segments().scan_segment(segment)? {
        (index, true) => Ok(index),
        _ => Err(Error::corrupt(
            segment.name(),
            "it can be read only at times",
        )),
    }
}

/// Restores the header and footer of a segment with intact frames. No acknowledged data depends
/// on either.
fn restore_header_and_footer(
    log: &Arc<RaftLog>,
    segment: &Arc<Segment>,
    last: &LogPosition,
) -> Result<()> {
    let disk = &log.shared.disk;
    let io = || Error::io(format!("repairing {}", segment.name()));
    let file = disk.open(&segment.path, OpenMode::ReadOnly).map_err(io())?;
    let writable = || disk.open(&segment.path, OpenMode::Existing).map_err(io());
    let mut head = [0; FIRST_FRAME as usize];
    let read = file.read_at(0, &mut head).or_else(unreadable_is_empty);
    let mut wrote = false;
    if FileHeader::decode(&head[..read.map_err(io())?]) == Err(HeaderFault::Bad) {
        let mut header = header_of(log, segment).encode().to_vec();
        header.resize(FIRST_FRAME as usize, 0);
        writable()?
            .write_at(0, &[&header])
            .map_err(|error| full_or(error, FIRST_FRAME, io()))?;
        wrote = true;
    }
    let footer = match segment.is_sealed() {
        true => segment
            .read_footer(&*file)?
            .filter(|f| f.first == segment.first),
        false => None,
    };
    // An index built while the segment was damaged may skip the repaired range.
    let was_damaged = !segment.damage().is_empty();
    if segment.is_sealed() && (footer.is_none() || was_damaged) {
        let (producers, membership) = footer
            .map(|footer| (footer.producers, footer.membership))
            .unwrap_or_default();
        let index = scan_whole(log, segment)?;
        let footer = Footer {
            first: segment.first,
            last: *last,
            producers,
            index: SparseIndex::clone(&index),
            kind: segment.kind,
            membership,
        };
        let (bytes, file) = (footer.encode(), writable()?);
        // The old footer's pages may be unreadable.
        let len = file.len().map_err(io())?;
        file.set_len(len.min(last.pos.next_multiple_of(PAGE)))
            .map_err(io())?;
        file.write_at(last.pos, &[&bytes])
            .map_err(|error| full_or(error, bytes.len() as u64, io()))?;
        file.set_len(last.pos + bytes.len() as u64).map_err(io())?;
        wrote = true;
    }
    if wrote {
        segment.sync(&log.shared)?;
    }
    Ok(())
}
