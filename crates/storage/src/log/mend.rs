//! Mending: a damaged stretch of a segment file gets back the frames that were there, from another replica.
//!
//! A frame is the same bytes on every replica (INV-4), and the chain tells one history from another by eight bytes. What
//! continues the entry before a stretch, and is continued by the one behind it, is what was there: no position is given new
//! content. So nothing has to be written down first, and a mending that is cut short leaves damage, as it found it.
//!
//! Not here: who has the frames, and when to look.

use std::sync::Arc;

use bytes::Bytes;

use super::effects::{Effects, Payload};
use super::{Log, check_whole};
use crate::disk::OpenMode;
use crate::error::{Error, Result};
use crate::file_header::{FIRST_FRAME, FileHeader, HeaderFault};
use crate::footer::Footer;
use crate::frame::{EntryKind, FRAME_HEADER_LEN, FrameHeader};
use crate::ids::FileId;
use crate::index::SparseIndex;
use crate::membership::Membership;
use crate::position::LogPosition;
use crate::recovery::{RecoveryReport, prove_row};
use crate::segment::{DamagedRange, Segment, full_or};

/// What an entry must continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Last {
    index: u64,
    next_offset: i64,
    chain: u64,
}

impl Last {
    fn of(header: &FrameHeader) -> Last {
        Last {
            index: header.index,
            next_offset: header.next_offset(),
            chain: header.chain,
        }
    }

    fn at(place: &LogPosition) -> Last {
        Last {
            index: place.index,
            next_offset: place.next_offset,
            chain: place.chain,
        }
    }

    fn is_continued_by(&self, header: &FrameHeader) -> bool {
        let follows = header.check_follows(self.index, self.next_offset, self.chain);
        follows.is_ok()
    }
}

/// What proves the end of a stretch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Until {
    /// Its last entry is this one.
    Entry(Last),
    /// This one comes next.
    Next(FrameHeader),
}

/// Entries whose bytes are damaged, and where they belong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    file: FileId,
    pos: (u64, u64),
    before: Last,
    last: u64,
    until: Until,
}

impl Gap {
    /// Index of the next entry that is missing.
    pub fn from(&self) -> u64 {
        self.before.index + 1
    }

    /// Index of the last one.
    pub fn to(&self) -> u64 {
        self.last
    }

    /// Bytes that are missing.
    pub fn bytes(&self) -> u64 {
        self.pos.1 - self.pos.0
    }
}

impl Log {
    /// The files of the log, oldest first.
    pub fn file_ids(&self) -> Vec<FileId> {
        self.files.read().iter().map(|file| file.id).collect()
    }

    /// Whether compaction made a file.
    pub fn is_kept(&self, id: FileId) -> bool {
        self.files
            .read()
            .iter()
            .any(|file| file.id == id && file.kept.is_some())
    }

    /// Whether nothing of a file is known to be damaged.
    pub fn is_whole(&self, id: FileId) -> bool {
        let files = self.files.read();
        let file = files.iter().find(|file| file.id == id);
        file.is_none_or(|file| file.damage().is_empty())
    }

    /// Reads a file through and gives what of it is damaged. When nothing is, its damage is forgotten and its footer made anew
    /// if it has none. `each_read` is told of bytes that were read, and may block to hold the reading up. Blocking.
    ///
    /// # Errors
    /// I/O errors other than unreadable sectors.
    pub fn check_file(
        self: &Arc<Self>,
        id: FileId,
        each_read: impl FnMut(u64),
    ) -> Result<Vec<Gap>> {
        let Some((segment, last)) = self.extent(id) else {
            return Ok(Vec::new());
        };
        let gaps = match segment.is_missing() {
            true => vec![Gap {
                file: id,
                pos: (FIRST_FRAME, last.pos),
                before: Last::at(&segment.first),
                last: last.index,
                until: Until::Entry(Last::at(&last)),
            }],
            false => self.find_gaps(&segment, &last, each_read)?,
        };
        // Whole frames do not prove that a kept file has the right records: only a repair takes its damage away.
        if gaps.is_empty() && (segment.kept.is_none() || segment.damage().is_empty()) {
            self.restore_ends(&segment, &last)?;
            segment.set_verified(FIRST_FRAME, last.pos);
            segment.forget_damage();
        }
        Ok(gaps)
    }

    /// A file, and the place behind its last entry as of now.
    fn extent(&self, id: FileId) -> Option<(Arc<Segment>, LogPosition)> {
        let state = self.state.lock();
        let files = self.files.read();
        let at = files.iter().position(|file| file.id == id)?;
        let segment = Arc::clone(&files[at]);
        let last = match files.get(at + 1) {
            Some(next) => next.first,
            None => state.tail,
        };
        let pos = segment.end();
        let in_it = last.index > segment.first.index && !state.removed;
        in_it.then_some((
            segment,
            LogPosition {
                file: id,
                pos,
                ..last
            },
        ))
    }

    fn find_gaps(
        &self,
        segment: &Arc<Segment>,
        last: &LogPosition,
        mut each_read: impl FnMut(u64),
    ) -> Result<Vec<Gap>> {
        // A handle of its own: all files are looked at, and few are used.
        let disk = &self.shared.disk;
        let file = disk.open(&segment.path, OpenMode::ReadOnly);
        let file = file.map_err(Error::io(format!("opening {}", segment.name())))?;
        // The last file may be written just now, and what is in the cache of the others says nothing of the disk.
        let is_last = self.files.read().last().is_some_and(|f| f.id == segment.id);
        let mut scan = segment.scan(&*file, last.pos, !is_last);
        let mut gaps = Vec::new();
        let (mut pos, mut before) = (FIRST_FRAME, Last::at(&segment.first));
        while pos < last.pos {
            let whole = scan.frame(pos)?.map(|(header, _)| header);
            if let Ok(header) = whole
                && before.is_continued_by(&header)
            {
                pos += header.frame_len();
                before = Last::of(&header);
                each_read(header.frame_len());
                continue;
            }
            let known = scan.header(pos)?.ok();
            let known = known.filter(|header| before.is_continued_by(header));
            let (to, end, until) = if let Some(header) = known {
                // Only its payload is lost.
                let end = Last::of(&header);
                (pos + header.frame_len(), end, Until::Entry(end))
            } else if let Some((at, next)) = scan.next_whole(pos, before.index)? {
                let end = Last {
                    index: next.index - 1,
                    next_offset: next.base_offset,
                    chain: 0,
                };
                (at, end, Until::Next(next))
            } else {
                let end = Last::at(last);
                (last.pos, end, Until::Entry(end))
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
                what: format!("{} at {pos}", segment.name()),
            });
            gaps.push(Gap {
                file: segment.id,
                pos: (pos, to),
                before,
                last: end.index,
                until,
            });
            each_read(to - pos);
            pos = to;
            before = end;
            if let Until::Next(next) = until {
                // It was found whole, and what it continues can't be checked.
                pos += next.frame_len();
                before = Last::of(&next);
            }
        }
        Ok(gaps)
    }

    /// Writes frames from the beginning of a gap on, and leaves of it what is still missing. True: it is filled, and on stable
    /// storage. `committed` is the commit index of who gave them. What is behind it is taken only as a whole, because another
    /// leader may have put other entries in its place. Blocking.
    ///
    /// # Errors
    /// [`Error::InvalidFrame`], [`Error::Diverged`] for frames that were not there: nothing is written.
    /// [`Error::StorageFull`], I/O errors.
    pub fn mend(
        self: &Arc<Self>,
        gap: &mut Gap,
        frames: &[(FrameHeader, Bytes)],
        committed: u64,
    ) -> Result<bool> {
        self.shared.check_poison()?;
        let Some((segment, _)) = self.extent(gap.file) else {
            return Err(Error::Refused("the segment no longer exists".into()));
        };
        if segment.kept.is_some() {
            return Err(Error::Refused(
                "a compacted segment must be repaired as a whole".into(),
            ));
        }
        let (mut end, mut before) = (gap.pos.0, gap.before);
        for (header, payload) in frames {
            check_whole(header, payload).map_err(|fault| Error::InvalidFrame {
                index: header.index,
                fault,
            })?;
            end += header.frame_len();
            if !before.is_continued_by(header)
                || header.kind == EntryKind::Kept
                || header.index > gap.last
                || end > gap.pos.1
            {
                return Err(diverged(header, &before));
            }
            before = Last::of(header);
        }
        let filled = before.index == gap.last;
        if let (true, Some((header, _))) = (filled, frames.last()) {
            let proven = match &gap.until {
                Until::Entry(entry) => *entry == before,
                Until::Next(next) => before.is_continued_by(next),
            };
            if !proven || end != gap.pos.1 {
                return Err(diverged(header, &gap.before));
            }
        } else if before.index > committed.max(self.commit_index()) {
            return Err(Error::Refused(
                "uncommitted entries must be repaired in one step".into(),
            ));
        }
        let file = self.file_to_mend(&segment)?;
        let mut pos = gap.pos.0;
        for (header, payload) in frames {
            let padding = header.frame_len() as usize - FRAME_HEADER_LEN - payload.len();
            let bufs: [&[u8]; 3] = [&header.encode(), payload, &[0; 8][..padding]];
            let io = Error::io(format!("repairing {}", segment.name()));
            file.write_at(pos, &bufs)
                .map_err(|error| full_or(error, header.frame_len(), io))?;
            pos += header.frame_len();
        }
        (gap.pos.0, gap.before) = (end, before);
        self.restore_producers(frames);
        if filled {
            segment.sync(&self.shared)?;
            if segment.is_missing() {
                // It is there again, and all of it was written just now.
                segment.forget_damage();
            }
        }
        Ok(filled)
    }

    /// Recovery could not tell who wrote entries that it could not read.
    fn restore_producers(&self, frames: &[(FrameHeader, Bytes)]) {
        let expiry = i64::try_from(self.config().producer_expiry_ms).unwrap_or(i64::MAX);
        let mut state = self.state.lock();
        let expired = state.tail.time_ms.saturating_sub(expiry);
        for (header, payload) in frames {
            let write = Effects::of(header, Payload::whole(payload)).producer;
            if let Some(write) = write.filter(|_| header.append_time_ms > expired) {
                state.producers.restore(&write);
                if header.index <= state.committed.index {
                    state.producers_committed.restore(&write);
                    state.producers_encoded = None;
                }
            }
        }
        self.tell_stable(&state);
    }

    /// The file, made again with its header if it is gone.
    fn file_to_mend(&self, segment: &Arc<Segment>) -> Result<Arc<dyn crate::disk::DiskFile>> {
        if !segment.is_missing() {
            return Ok(segment.handle(&self.shared)?.file.clone());
        }
        let io = || Error::io(format!("recreating {}", segment.name()));
        if let Some(dir) = segment.path.parent() {
            self.shared.create_topic_dir(dir)?;
            self.shared.dirs.changed(dir);
        }
        let disk = &self.shared.disk;
        let file = disk.open(&segment.path, OpenMode::CreateOrOpen);
        let file = file.map_err(|error| full_or(error, FIRST_FRAME, io()))?;
        let header = self.header_of(segment).encode();
        file.write_at(0, &[&header])
            .map_err(|error| full_or(error, FIRST_FRAME, io()))?;
        Ok(file)
    }

    fn header_of(&self, segment: &Segment) -> FileHeader {
        FileHeader {
            id: segment.id,
            spec: self.spec,
            cut: segment.first,
        }
    }

    /// Header and footer of a file whose frames are whole. Nothing acknowledged depends on either.
    fn restore_ends(self: &Arc<Self>, segment: &Arc<Segment>, last: &LogPosition) -> Result<()> {
        let disk = &self.shared.disk;
        let io = || Error::io(format!("repairing {}", segment.name()));
        let file = disk.open(&segment.path, OpenMode::Existing).map_err(io())?;
        let mut head = [0; FIRST_FRAME as usize];
        let read = file.read_at(0, &mut head).map_err(io())?;
        let mut wrote = false;
        if FileHeader::decode(&head[..read]) == Err(HeaderFault::Bad) {
            file.write_at(0, &[&self.header_of(segment).encode()])
                .map_err(|error| full_or(error, FIRST_FRAME, io()))?;
            wrote = true;
        }
        let footer = match segment.is_sealed() {
            true => Footer::read(&*file, &segment.name())?.filter(|f| f.first == segment.first),
            false => None,
        };
        // An index that was made since may go around the damage.
        let was_damaged = !segment.damage().is_empty();
        if segment.is_sealed() && (footer.is_none() || was_damaged) {
            let (producers, membership) = footer
                .map(|footer| (footer.producers, footer.membership))
                .unwrap_or_default();
            let index = self.rebuild_index(segment)?;
            let footer = Footer {
                first: segment.first,
                last: *last,
                producers,
                index: SparseIndex::clone(&index),
                kept: segment.kept,
                membership,
            };
            let bytes = footer.encode();
            file.write_at(last.pos, &[&bytes])
                .map_err(|error| full_or(error, bytes.len() as u64, io()))?;
            file.set_len(last.pos + bytes.len() as u64).map_err(io())?;
            wrote = true;
        }
        if wrote {
            segment.sync(&self.shared)?;
        }
        Ok(())
    }

    /// Appends a frame behind what is left of a log whose last entries are lost. It takes no other appends before
    /// [`Log::refilled`].
    ///
    /// # Errors
    /// As [`Log::append_frame`].
    pub fn refill(self: &Arc<Self>, header: &FrameHeader, payload: Bytes) -> Result<()> {
        self.with_state(|state, _| state.refilling = true);
        let appended = self.append_frame(header, payload);
        self.with_state(|state, _| state.refilling = false);
        appended.map(drop)
    }

    /// Drops what is not committed of a log whose last entries are lost: they are not its leader's.
    ///
    /// # Errors
    /// As [`Log::truncate_after`].
    pub fn drop_uncommitted(self: &Arc<Self>) -> Result<()> {
        self.with_state(|state, _| state.refilling = true);
        let cut = self.truncate_after(self.commit_index());
        self.with_state(|state, _| state.refilling = false);
        cut
    }

    /// The log has everything again that it may ever have acknowledged, and all of it is on stable storage.
    pub fn refilled(&self) {
        self.state.lock().broken = None;
        self.shared.want_checkpoint();
    }

    /// After its files are whole again: reads what damage had taken from memory, the terms, members and producers of entries. The
    /// log is not written meanwhile. False: it can't be proven, and stays as it is. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], I/O errors.
    pub fn prove(self: &Arc<Self>) -> Result<bool> {
        if self.broken().is_some() {
            return Ok(false);
        }
        let mut members = self.with_state(|state, _| state.memberships.committed.clone());
        self.replay(self.first_stored_index(), |entry| {
            if entry.kind == EntryKind::Config && entry.index > members.index {
                members = Membership {
                    index: entry.index,
                    payload: entry.payload,
                };
            }
            Ok(())
        })?;
        let (mut row, files) = self.with_state(|state, files| {
            let files = files.read();
            (self.row(state, &files), files.clone())
        });
        row.membership = members;
        let mut report = RecoveryReport::default();
        let outcome = prove_row(&self.shared, &row, &files, &mut report)?;
        let is_whole = outcome.broken.is_none()
            && outcome.unproven.is_none()
            && report.damage.is_empty()
            && outcome.tail.index == row.tail.index
            && outcome.tail.chain == row.tail.chain;
        if !is_whole {
            return Ok(false);
        }
        let mut state = self.state.lock();
        let mut latest = state.producers_committed.clone();
        for entry in &outcome.entries {
            if let Some(write) = &entry.producer {
                latest.apply(write);
            }
        }
        state.producers = latest;
        state.entries = outcome.entries;
        state.terms = outcome.terms;
        state.memberships = outcome.memberships;
        state.unproven = None;
        drop(state);
        self.shared.want_checkpoint();
        Ok(true)
    }
}

fn diverged(header: &FrameHeader, before: &Last) -> Error {
    Error::Diverged {
        index: header.index,
        expected: header.chain_after(before.chain),
        found: header.chain,
    }
}
