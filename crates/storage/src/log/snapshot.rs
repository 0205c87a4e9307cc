//! Selects, pins and reads snapshots for sending.
//!
//! Raft requests a boundary, the end of a sealed segment, which is known in memory. The sender then
//! takes a [`Snapshot`], which pins its segments until dropped. Data is read with file I/O and is
//! not verified here, because the receiver verifies every frame. Segments with known damage are not
//! offered. If the receiver rejects a segment, the sender checks it with [`Snapshot::verify`].

use std::sync::Arc;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::mid_segment::MidSegmentBoundary;
use super::{Log, LogState};
use crate::compaction::CompactionState;
use crate::error::{Error, Result};
use crate::file_header::FIRST_FRAME;
use crate::footer::Footer;
use crate::ids::FileId;
use crate::membership::Membership;
use crate::position::LogPosition;
use crate::segment::Segment;
use crate::snapshot::{EntryPosition, SegmentManifest, SnapshotManifest};

/// Maximum number of snapshots of one log that can be held at a time.
pub const SNAPSHOTS_MAX: usize = 8;
/// Maximum bytes returned by one snapshot read.
pub const SNAPSHOT_READ_MAX: usize = 4 << 20;

/// A log position at which a snapshot can end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Boundary {
    /// Index of the snapshot's last entry.
    pub index: u64,
    /// The term of the snapshot's last entry.
    pub term: u64,
    /// Index of the last config entry at or before the boundary.
    pub membership_index: u64,
    /// The payload of the config entry at `membership_index`.
    pub membership: Bytes,
}

/// The end of a sealed segment whose footer contains membership and producer state.
#[derive(Clone, Debug)]
pub(crate) struct Sealed {
    pub(crate) last: LogPosition,
    pub(crate) membership: Membership,
}

/// Prevents the deletion of a log's segments.
#[derive(Debug)]
struct SegmentPin {
    /// Set when the pin is released, for example for exceeding the size limit. Its segments may
    /// then be deleted.
    released: AtomicBool,
    /// The sorted IDs of segments to retain even if compaction replaces them.
    files: Vec<FileId>,
}

/// The pins on a log's segments. Each extends to the last segment, so only its start matters.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    pins: Vec<(u64, Weak<SegmentPin>)>,
}

impl Pins {
    fn add(&mut self, held: &[Arc<Segment>]) -> Option<Arc<SegmentPin>> {
        let first_index = held.first()?.first.index;
        self.pins.retain(|(_, pin)| pin.strong_count() > 0);
        if self.pins.len() >= SNAPSHOTS_MAX {
            return None;
        }
        let mut files: Vec<_> = held.iter().map(|file| file.id).collect();
        files.sort_unstable();
        let pin = Arc::new(SegmentPin {
            released: AtomicBool::new(false),
            files,
        });
        self.pins.push((first_index, Arc::downgrade(&pin)));
        Some(pin)
    }

    /// Whether a snapshot pins the segments starting at `first_index`.
    pub(super) fn covers(&self, first_index: u64) -> bool {
        let mut alive = self.pins.iter().filter(|(_, h)| h.strong_count() > 0);
        alive.any(|(from, _)| *from <= first_index)
    }

    /// Whether a live snapshot includes this segment.
    pub(super) fn has(&self, file: FileId) -> bool {
        let mut alive = self.pins.iter().filter_map(|(_, pin)| pin.upgrade());
        alive.any(|pin| {
            !pin.released.load(Ordering::Acquire) && pin.files.binary_search(&file).is_ok()
        })
    }

    /// Releases all pins.
    pub(super) fn release(&mut self) {
        for (_, pin) in self.pins.drain(..) {
            if let Some(pin) = pin.upgrade() {
                pin.released.store(true, Ordering::Release);
            }
        }
    }
}

/// Sealed segments that are pinned until this value is dropped, or until the bytes retained only
/// for snapshots exceed [`crate::StoreOptions::pinned_bytes_max`].
#[derive(Debug)]
pub struct Snapshot {
    log: Arc<Log>,
    manifest: SnapshotManifest,
    files: Vec<Arc<Segment>>,
    /// The in-memory footer, if the snapshot ends mid-segment.
    footer: Option<Vec<u8>>,
    pin: Arc<SegmentPin>,
}

/// The pinned segments of a snapshot and their end positions.
struct Pinned {
    files: Vec<Arc<Segment>>,
    ends: Vec<EntryPosition>,
    mid_segment_boundary: Option<MidSegmentBoundary>,
    compaction: CompactionState,
    pin: Arc<SegmentPin>,
}

impl Log {
    /// The latest entry at which a snapshot can end, if any. Performs no I/O. Older boundaries are
    /// unknown after a restart; [`Log::close_active`] creates a new one.
    pub fn boundary(&self) -> Option<Boundary> {
        let state = self.state.lock();
        self.newest_end(&state).map(|sealed| Boundary {
            index: sealed.last.index,
            term: sealed.last.term,
            membership_index: sealed.membership.index,
            membership: sealed.membership.payload,
        })
    }

    /// The size of the sealed segments that start at or after `index`. Performs no I/O and is cheap
    /// for recent indexes.
    pub fn sealed_bytes_from(&self, index: u64) -> u64 {
        let files = self.files.read();
        let after = files
            .iter()
            .rev()
            .take_while(|f| f.first.index + 1 >= index);
        after.filter(|f| f.is_sealed()).map(|f| f.end()).sum()
    }

    /// Total size of the segments, sealed or not, that start at or after `index`. Like
    /// [`Log::sealed_bytes_from`], performs no I/O.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let files = self.files.read();
        let after = files.iter().rev();
        after
            .take_while(|f| f.first.index + 1 >= index)
            .map(|f| f.end())
            .sum()
    }

    /// A snapshot must include the last compaction decision, or it could lack the records that
    /// superseded removed ones.
    pub(super) fn may_end_at(&self, index: u64) -> bool {
        index >= self.compaction().index
    }

    pub(super) fn newest_sealed(&self, state: &LogState) -> Option<Sealed> {
        let files = self.files.read();
        let committed = &state.committed;
        let at_commit = files.iter().find(|f| f.id == committed.file);
        let ends_at_commit = at_commit.is_some_and(|f| f.is_sealed() && f.end() == committed.pos);
        if ends_at_commit && state.memberships.committed.index > 0 && state.unverified.is_none() {
            return Some(Sealed {
                last: *committed,
                membership: state.memberships.committed.clone(),
            });
        }
        let known = state
            .sealed
            .clone()
            .filter(|known| self.may_end_at(known.last.index))?;
        files
            .iter()
            .any(|f| f.id == known.last.file)
            .then_some(known)
    }

    /// Rolls the active segment, unless a boundary at or after `index` exists or is pending. The
    /// segment is sealed once its last entry is committed. Idempotent.
    ///
    /// # Errors
    /// [`Error::Refused`] if `index` exceeds the last index, [`Error::StorageFull`],
    /// [`Error::Poisoned`].
    pub fn close_active(self: &Arc<Self>, index: u64) -> Result<()> {
        let mut state = self.state.lock();
        self.check_writable(&state)?;
        if index > state.tail.index {
            return Err(Error::Refused(format!(
                "entry {index} is past the last entry, {}",
                state.tail.index
            )));
        }
        let exists = self.newest_sealed(&state);
        if exists.is_some_and(|sealed| sealed.last.index >= index) {
            return Ok(());
        }
        {
            let files = self.files.read();
            let pending = |pair: &[Arc<Segment>]| {
                pair[1].first.index >= index && !pair[0].is_sealed() && !pair[0].is_missing()
            };
            let is_empty = |f: &Arc<Segment>| f.id != state.tail.file;
            if files.windows(2).any(pending) || files.last().is_none_or(is_empty) {
                return Ok(());
            }
        }
        self.start_next_file(&mut state)
    }

    /// Returns the segments from the log start to the boundary at `index`, or `None` if there is no
    /// such boundary or they are damaged. Blocking, because it reads footers.
    ///
    /// # Errors
    /// [`Error::Refused`] if too many snapshots are held, I/O errors.
    pub fn snapshot(self: &Arc<Self>, index: u64) -> Result<Option<Snapshot>> {
        let Some(pinned) = self.pin(index)? else {
            return Ok(None);
        };
        let (files, ends) = (pinned.files, pinned.ends);
        let mut segments = Vec::with_capacity(files.len());
        for (file, last) in files.iter().zip(&ends) {
            let (footer_len, footer_crc) = match file.is_sealed() {
                true => {
                    let handle = file.handle(&self.shared)?;
                    Footer::extent(&*handle.file, file.end(), &file.name())?.unwrap_or_default()
                }
                false => (0, 0),
            };
            segments.push(SegmentManifest {
                first: EntryPosition::of(&file.first),
                last: *last,
                frames_end: file.end(),
                compacted: file.compacted,
                footer_len,
                footer_crc,
            });
        }
        let (Some(last), Some(segment)) = (files.last(), segments.last_mut()) else {
            return Ok(None);
        };
        let mut footer = None;
        let membership = match &pinned.mid_segment_boundary {
            Some(mid_segment_boundary) => {
                let bytes = mid_segment_boundary.footer(last);
                segment.frames_end = mid_segment_boundary.end.last.pos;
                segment.footer_len = bytes.len() as u64;
                segment.footer_crc = Footer::crc_of(&bytes);
                footer = Some(bytes);
                mid_segment_boundary.end.membership.clone()
            }
            None => {
                let footer = Footer::read(&*last.handle(&self.shared)?.file, &last.name())?;
                footer.map(|f| f.membership).unwrap_or_default()
            }
        };
        // A footer written after a restart contains neither membership nor producers.
        if membership.index == 0 {
            return Ok(None);
        }
        let end = ends.last().map_or(0, |last| last.next_offset);
        let first = files.first().map_or(0, |f| f.first.next_offset);
        Ok(Some(Snapshot {
            manifest: SnapshotManifest {
                topic: self.spec.topic,
                partition: self.spec.partition,
                log_start: self.log_start().clamp(first, end),
                membership_index: membership.index,
                membership: membership.payload,
                compaction: pinned.compaction,
                segments,
            },
            log: self.clone(),
            files,
            footer,
            pin: pinned.pin,
        }))
    }

    /// Pins the segments with readable data up to the boundary.
    fn pin(&self, index: u64) -> Result<Option<Pinned>> {
        let mut state = self.state.lock();
        self.check_poison_or_removed(&state)?;
        let files = self.files.read();
        let end_of = |at: usize| match files.get(at + 1) {
            Some(next) => Some(EntryPosition::of(&next.first)),
            None => (files[at].id == state.tail.file).then(|| EntryPosition::of(&state.tail)),
        };
        let mut ends: Vec<_> = (0..files.len()).filter_map(end_of).collect();
        let sealed = ends.iter().position(|end| end.index == index);
        let sealed = sealed.filter(|&at| index <= state.committed.index && files[at].is_sealed());
        let mid_segment_boundary = state.mid_segment_boundary.as_ref();
        let mid_segment_boundary = mid_segment_boundary
            .filter(|m| sealed.is_none() && m.end.last.index == index)
            .cloned();
        let midway_at = mid_segment_boundary
            .as_ref()
            .and_then(|m| files.iter().position(|f| f.id == m.end.last.file));
        let Some(last) = sealed.or(midway_at).filter(|&at| {
            at < ends.len() && files[at].compacted.is_none() && self.may_end_at(index)
        }) else {
            return Ok(None);
        };
        if let Some(mid_segment_boundary) = &mid_segment_boundary {
            ends[last] = EntryPosition::of(&mid_segment_boundary.end.last);
        }
        let log_start = self.log_start();
        let first = ends[..last]
            .iter()
            .take_while(|end| log_start > 0 && end.next_offset <= log_start)
            .count();
        let chosen = files[first..=last].to_vec();
        if chosen.iter().any(|f| !f.damage().is_empty()) {
            return Ok(None);
        }
        let Some(hold) = state.pins.add(&chosen) else {
            return Err(Error::Refused("too many snapshots are held".into()));
        };
        Ok(Some(Pinned {
            files: chosen,
            ends: ends[first..=last].to_vec(),
            compaction: self.compaction(),
            mid_segment_boundary,
            pin: hold,
        }))
    }

    fn check_poison_or_removed(&self, state: &LogState) -> Result<()> {
        if state.removed {
            return Err(Error::Refused("the replica was removed".into()));
        }
        Ok(())
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.pin.released.store(true, Ordering::Release);
        if self.files.iter().any(|file| file.is_replaced()) {
            self.log.shared.want_checkpoint();
        }
    }
}

impl Snapshot {
    /// The snapshot's manifest.
    pub fn manifest(&self) -> &SnapshotManifest {
        &self.manifest
    }

    /// Reads up to `len` bytes at `pos`, limited by [`SNAPSHOT_READ_MAX`] and the segment's end.
    /// The receiver verifies the bytes. Blocking.
    ///
    /// # Errors
    /// [`Error::Released`] if the segments are gone; take a new snapshot. [`Error::Refused`] for a
    /// position outside the segment, I/O errors.
    pub fn read(&self, segment: usize, pos: u64, len: usize) -> Result<Vec<u8>> {
        let (file, manifest) = self.part(segment)?;
        if pos < FIRST_FRAME || pos > manifest.end() {
            return Err(Error::Refused(format!(
                "position {pos} is outside the segment"
            )));
        }
        let left = (manifest.end() - pos).min(SNAPSHOT_READ_MAX as u64) as usize;
        let len = len.min(left);
        let made = self.footer.as_deref();
        let made = made.filter(|_| segment + 1 == self.files.len());
        let in_file = match made {
            Some(_) => len.min(manifest.frames_end.saturating_sub(pos) as usize),
            None => len,
        };
        let mut bytes = vec![0; in_file];
        let read = file
            .handle(&self.log.shared)
            .and_then(|handle| {
                let context = Error::io(format!("reading {}", file.name()));
                handle.file.read_at(pos, &mut bytes).map_err(context)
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
        let (file, _) = self.part(segment)?;
        self.log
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

    fn part(&self, segment: usize) -> Result<(&Arc<Segment>, &SegmentManifest)> {
        let none = || Error::Refused(format!("there is no segment {segment}"));
        let file = self.files.get(segment).ok_or_else(none)?;
        if let Some(released) = self.released(file) {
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
