//! Selects, pins and reads snapshots for sending.
//!
//! Raft requests a boundary, the end of a sealed segment, which is known in memory. The sender then
//! takes a [`Snapshot`], which pins its segments until dropped. Data is read with file I/O, and the
//! receiver verifies every frame. The sender also verifies what comes from its disk, so that damage
//! is repaired. Segments with known damage are not offered.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use timberline_runtime::sync::Mutex;

use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::files::segment::Segment;
use crate::format::decision::CompactionState;
use crate::format::file_header::FIRST_FRAME;
use crate::format::footer::Footer;
use crate::format::manifest::{EntryPosition, SegmentManifest, SnapshotManifest};
use crate::format::position::LogPosition;
use crate::format::tier::TierState;
use crate::raft::RaftLog;
use crate::raft::boundary::SegmentPin;
use crate::raft::mid_segment::MidSegmentBoundary;

/// Maximum bytes returned by one snapshot read.
pub const SNAPSHOT_READ_MAX: usize = 4 << 20;

/// Sealed segments that are pinned until they are delivered or this value is dropped. See also
/// [`crate::StoreOptions::pinned_bytes_max`].
#[derive(Debug)]
pub struct Snapshot {
    log: Arc<RaftLog>,
    manifest: SnapshotManifest,
    /// Delivered segments are `None`, because an open file keeps its disk space.
    files: Mutex<Vec<Option<Arc<Segment>>>>,
    /// The in-memory footer, if the snapshot ends mid-segment.
    footer: Option<Vec<u8>>,
    /// The bytes of frames that are left out at the start of the first segment.
    skipped: u64,
    pin: Arc<SegmentPin>,
}

/// The pinned segments of a snapshot and their end positions.
struct Pinned {
    files: Vec<Arc<Segment>>,
    ends: Vec<EntryPosition>,
    /// Set if the first segment begins with trimmed damage.
    intact_from: Option<LogPosition>,
    mid_segment_boundary: Option<MidSegmentBoundary>,
    compaction: CompactionState,
    tier: TierState,
    pin: Arc<SegmentPin>,
}

impl Snapshot {
    /// Returns the local segments up to the boundary at `index`, or `None` if there is no
    /// such boundary or they are damaged. Blocking, because it reads footers.
    ///
    /// # Errors
    /// [`Error::Refused`] if too many snapshots are held, I/O errors.
    pub fn take(log: &Arc<RaftLog>, index: u64) -> Result<Option<Snapshot>> {
        Snapshot::take_from(log, index, true)
    }

    /// Without `uses_footer`, only the boundary that is kept in memory is used.
    fn take_from(log: &Arc<RaftLog>, index: u64, uses_footer: bool) -> Result<Option<Snapshot>> {
        let Some(pinned) = pin(log, index, uses_footer)? else {
            return Ok(None);
        };
        let (files, ends) = (pinned.files, pinned.ends);
        let mut segments = Vec::with_capacity(files.len());
        for (file, last) in files.iter().zip(&ends) {
            let (footer_len, footer_crc) = match file.is_sealed() {
                true => {
                    let handle = file.read_handle(&log.shared)?;
                    Footer::extent(&*handle.file, file.end(), &file.name())?.unwrap_or_default()
                }
                false => (0, 0),
            };
            segments.push(SegmentManifest {
                first: EntryPosition::of(&file.first),
                last: *last,
                frames_end: file.end(),
                kind: file.kind,
                footer_len,
                footer_crc,
            });
        }
        let skipped = pinned.intact_from.map_or(0, |from| from.pos - FIRST_FRAME);
        if let (Some(from), Some(segment)) = (pinned.intact_from, segments.first_mut()) {
            segment.first = EntryPosition::of(&from);
            segment.frames_end -= skipped;
            (segment.footer_len, segment.footer_crc) = (0, 0);
        }
        let last_from = pinned.intact_from.filter(|_| files.len() == 1);
        let (Some(last), Some(segment)) = (files.last(), segments.last_mut()) else {
            return Ok(None);
        };
        let mut footer = None;
        let membership = match &pinned.mid_segment_boundary {
            Some(mid_segment_boundary) => {
                segment.frames_end =
                    mid_segment_boundary.end.last.pos - last_from.map_or(0, |_| skipped);
                let bytes = mid_segment_boundary
                    .footer(last_from.unwrap_or(last.first), segment.frames_end);
                segment.footer_len = bytes.len() as u64;
                segment.footer_crc = Footer::crc_of(&bytes);
                footer = Some(bytes);
                mid_segment_boundary.end.membership.clone()
            }
            // The stored footer describes the whole segment.
            None if last_from.is_some() => Default::default(),
            None => {
                let footer = last.read_footer(&*last.read_handle(&log.shared)?.file)?;
                footer.map(|f| f.membership).unwrap_or_default()
            }
        };
        // The footer is unreadable, or was written after a restart or a repair, and so contains
        // neither membership nor producers. The commit index becomes the boundary.
        if membership.index == 0 {
            drop(pinned.pin);
            log.set_boundary_at_commit();
            return match uses_footer {
                true => Snapshot::take_from(log, index, false),
                false => Ok(None),
            };
        }
        let end = ends.last().map_or(0, |last| last.next_offset);
        let first = segments.first().map_or(0, |f| f.first.next_offset);
        let tier = pinned.tier.up_to(end);
        let is_covered = tier.pointer.local_start >= first;
        let lowest = match is_covered && !log.shared.has_bug(Bug::SnapshotHidesRemote) {
            true => 0,
            false => first,
        };
        Ok(Some(Snapshot {
            manifest: SnapshotManifest {
                topic: log.spec.topic,
                partition: log.spec.partition,
                log_start: log.segments().log_start().clamp(lowest, end),
                membership_index: membership.index,
                membership: membership.payload,
                compaction: pinned.compaction,
                tier,
                segments,
            },
            log: log.clone(),
            files: Mutex::new(files.into_iter().map(Some).collect()),
            footer,
            skipped,
            pin: pinned.pin,
        }))
    }

    /// The snapshot's manifest.
    pub fn manifest(&self) -> &SnapshotManifest {
        &self.manifest
    }

    /// Unpins the first `count` segments, which cannot be read afterwards.
    pub fn set_delivered(&self, count: usize) {
        let mut files = self.files.lock();
        if let Some(Some(next)) = files.get(count) {
            self.pin.advance(next.first.index);
            files[..count].fill(None);
        }
    }

    /// Reads up to `len` bytes at `pos`, limited by [`SNAPSHOT_READ_MAX`] and the segment's end.
    /// The receiver verifies the bytes. Blocking.
    ///
    /// # Errors
    /// [`Error::Released`] if the segments are gone; take a new snapshot. [`Error::Refused`] for a
    /// position outside the segment, I/O errors.
    pub fn read(&self, segment: usize, pos: u64, len: usize) -> Result<Vec<u8>> {
        let (file, manifest) = &self.part(segment)?;
        if pos < FIRST_FRAME || pos > manifest.end() {
            return Err(Error::Refused(format!(
                "position {pos} is outside the segment"
            )));
        }
        let left = (manifest.end() - pos).min(SNAPSHOT_READ_MAX as u64) as usize;
        let len = len.min(left);
        let made = self.footer.as_deref();
        let made = made.filter(|_| segment + 1 == self.manifest.segments.len());
        let in_file = match made {
            Some(_) => len.min(manifest.frames_end.saturating_sub(pos) as usize),
            None => len,
        };
        let mut bytes = vec![0; in_file];
        let from = if segment == 0 {
            pos + self.skipped
        } else {
            pos
        };
        let read = file
            .read_handle(&self.log.shared)
            .and_then(|handle| {
                self.log
                    .segments()
                    .verify_evicted(file, from..from + in_file as u64)?;
                let context = Error::io(format!("reading {}", file.name()));
                handle.file.read_at(from, &mut bytes).map_err(context)
            })
            .inspect_err(|error| {
                if error.is_read_error() {
                    // Quarantine the range, so that it is repaired.
                    let _ = self.log.segments().rebuild_index(file);
                }
            })
            .map_err(|error| self.released(file).unwrap_or(error))?;
        if read < bytes.len() {
            return Err(self.released(file).unwrap_or_else(|| {
                Error::corrupt(file.name(), "the file is shorter than its frames")
            }));
        }
        let after = (pos + in_file as u64).saturating_sub(manifest.frames_end) as usize;
        let rest = made.and_then(|footer| footer.get(after..after + len - in_file));
        bytes.extend_from_slice(rest.unwrap_or_default());
        Ok(bytes)
    }

    /// Scans a segment that a receiver rejected and records any damage, which blocks snapshots
    /// until it is repaired. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Released`], I/O errors.
    pub fn verify(&self, segment: usize) -> Result<()> {
        let (file, _) = &self.part(segment)?;
        self.log
            .segments()
            .rebuild_index(file)
            .map_err(|error| self.released(file).unwrap_or(error))?;
        match file.damage().first() {
            None => Ok(()),
            Some(damage) => Err(Error::Damaged {
                from: damage.offsets.0,
                to: damage.offsets.1,
                what: damage.reason.clone(),
            }),
        }
    }

    fn part(&self, segment: usize) -> Result<(Arc<Segment>, &SegmentManifest)> {
        let none = || Error::Refused(format!("there is no segment {segment}"));
        let file = self.files.lock().get(segment).cloned().flatten();
        let file = file.ok_or_else(none)?;
        if let Some(released) = self.released(&file) {
            return Err(released);
        }
        let manifest = self.manifest.segments.get(segment).ok_or_else(none)?;
        Ok((file, manifest))
    }

    fn released(&self, file: &Arc<Segment>) -> Option<Error> {
        let is_released = self.pin.released.load(Ordering::Acquire) || file.is_deleted();
        is_released.then(|| Error::Released { what: file.name() })
    }
}

/// Pins the segments with readable data up to the boundary.
fn pin(log: &RaftLog, index: u64, uses_footer: bool) -> Result<Option<Pinned>> {
    let mut state = log.state.lock();
    if state.removed {
        return Err(Error::Refused("the replica was removed".into()));
    }
    let (start, tier) = (log.evictable_below(), log.tier());
    let files = log.segments.read();
    let end_of = |at: usize| match files.get(at + 1) {
        Some(next) => Some(EntryPosition::of(&next.first)),
        None => (files[at].id == state.tail.file).then(|| EntryPosition::of(&state.tail)),
    };
    let mut ends: Vec<_> = (0..files.len()).filter_map(end_of).collect();
    let sealed = ends.iter().position(|end| end.index == index);
    let sealed =
        sealed.filter(|&at| uses_footer && index <= state.committed.index && files[at].is_sealed());
    let mid_segment_boundary = state.seals.mid_segment_boundary.as_ref();
    let mid_segment_boundary = mid_segment_boundary
        .filter(|m| sealed.is_none() && m.end.last.index == index)
        .cloned();
    let midway_at = mid_segment_boundary
        .as_ref()
        .and_then(|m| files.iter().position(|f| f.id == m.end.last.file));
    let Some(last) = sealed
        .or(midway_at)
        .filter(|&at| at < ends.len() && files[at].kind.has_entries() && log.may_end_at(index))
    else {
        return Ok(None);
    };
    if let Some(mid_segment_boundary) = &mid_segment_boundary {
        ends[last] = EntryPosition::of(&mid_segment_boundary.end.last);
    }
    let first = ends[..last]
        .iter()
        .take_while(|end| start > 0 && end.next_offset <= start)
        .count();
    let chosen = files[first..=last].to_vec();
    let intact_from = log
        .intact_from(&chosen[0])
        .filter(|from| from.index < ends[first].index);
    if chosen[usize::from(intact_from.is_some())..]
        .iter()
        .any(|f| !f.damage().is_empty())
    {
        return Ok(None);
    }
    let Some(hold) = state.pins.add(&log.shared, &chosen) else {
        return Err(Error::Refused("too many snapshots are held".into()));
    };
    Ok(Some(Pinned {
        files: chosen,
        intact_from,
        ends: ends[first..=last].to_vec(),
        compaction: log.compaction(),
        tier,
        mid_segment_boundary,
        pin: hold,
    }))
}
