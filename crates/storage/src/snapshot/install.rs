//! Receives a snapshot. Its segments are staged, verified, synced and then activated atomically.
//!
//! ```text
//! begin ─► write … write ─► verify, seal and sync each segment ─► finish ─► Install::apply
//! ```
//!
//! Staged segments are in neither a checkpoint table nor the journal, so a restart deletes them.
//! Within one process a transfer can resume; segments are matched by index, term and chain hash,
//! never by name.
//!
//! Invariants:
//! - All data from the peer is verified against the frames, except the producers and membership in
//!   the last footer, which only its checksum covers.
//! - The segments are synced before the checkpoint row that lists them, and the row before the
//!   journal record that activates it.

mod frames;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use self::frames::FrameVerifier;
use crate::budget::REQUEST_BYTES;
use crate::bugs::Bug;
use crate::disk::{DiskFile, OpenMode};
use crate::error::{Error, Result, full_or};
use crate::files::Shared;
use crate::files::policy::CatchUpEvent;
use crate::files::segment::Segment;
use crate::format::file_header::{FIRST_FRAME, FileHeader};
use crate::format::footer::Footer;
use crate::format::manifest::{EntryPosition, SegmentManifest, SnapshotManifest};
use crate::format::membership::Membership;
use crate::format::position::{HardState, LogPosition};
use crate::format::producers::Producers;
use crate::format::ranges::Ranges;
use crate::format::table::{InstallRow, TableFile, TableReplica};
use crate::format::terms::TermRuns;
use crate::ids::FileId;
use crate::raft::RaftLog;

/// Bytes written to a new file between syncs, which limits dirty data in the page cache. Each sync
/// also commits the file system's journal.
const SYNC_INTERVAL_BYTES: u64 = 16 << 20;

/// The parts of a segment that have not been received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The segment's index in the manifest.
    pub segment: usize,
    /// Indexes of the segment's first and last entries.
    pub indexes: (u64, u64),
    /// The byte ranges to request, in order. Empty if only writing the footer failed for lack of
    /// space, which [`Install::finish`] retries.
    pub ranges: Vec<Range<u64>>,
}

/// An incoming snapshot. Dropping it before installation deletes the staged files.
#[derive(Debug)]
pub struct Install {
    log: Arc<RaftLog>,
    manifest: SnapshotManifest,
    stages: Vec<Stage>,
    /// The index and chain hash of the last committed entry when the transfer began. A snapshot
    /// that contains this entry must match.
    committed: (u64, u64),
    /// The snapshot's checkpoint table row and the file that stores it. Set once the transfer is
    /// finished.
    finished: Option<(Arc<Segment>, InstallRow)>,
    installed: bool,
}

/// The transfer state of one segment.
#[derive(Debug, Default)]
struct Stage {
    /// The staged file, created when the first bytes arrive.
    open: Option<Staged>,
    received: Ranges,
    checked: Option<VerifiedSegment>,
}

#[derive(Debug)]
struct Staged {
    id: FileId,
    path: PathBuf,
    /// The file handle, closed after the final sync.
    file: Option<Arc<dyn DiskFile>>,
}

/// The state extracted from a verified segment's frames and footer.
#[derive(Debug)]
struct VerifiedSegment {
    /// The first index and the term of each sequence of entries that share a term.
    terms: Vec<(u64, u64)>,
    /// The last config entry in the segment.
    config: Option<Membership>,
    state: Option<(Producers, Membership)>,
}

impl Install {
    /// Replaces the log with a finished snapshot, discarding uncommitted entries and damage. The
    /// commit index and term rise to those of its last entry. The snapshot is durable when
    /// [`RaftLog::durability`] reaches that entry. Performs no I/O.
    ///
    /// # Errors
    /// [`Error::Refused`] if the snapshot is unfinished, belongs to another log or is already
    /// committed locally; [`Error::Poisoned`]. The log is then unchanged and the staged files are
    /// deleted.
    pub fn apply(log: &Arc<RaftLog>, install: Install) -> Result<()> {
        log.shared.check_poison()?;
        if !Arc::ptr_eq(install.log(), log) {
            return Err(Error::Refused("the snapshot belongs to another log".into()));
        }
        let mut state = log.state.lock();
        if state.removed {
            return Err(Error::Refused("the replica was removed".into()));
        }
        if install.end().0 <= state.committed.index {
            return Err(Error::Refused(format!(
                "entry {} is committed, the snapshot ends at {}",
                state.committed.index,
                install.end().0
            )));
        }
        let Some((holder, live, files)) = install.into_live() else {
            return Err(Error::Refused("the snapshot is not finished".into()));
        };
        log.replace_with(&mut state, (live.row, live.producers), holder, files);
        drop(state);
        log.shared.want_checkpoint();
        Ok(())
    }

    /// Starts receiving a snapshot that ends after the local commit index.
    ///
    /// # Errors
    /// [`Error::Refused`] if a transfer is in progress or the snapshot does not apply.
    /// [`Error::Corrupt`] if the manifest is invalid.
    pub fn begin(log: &Arc<RaftLog>, manifest: SnapshotManifest) -> Result<Install> {
        let committed = check_applicable(log, &manifest)?;
        if log.staging.swap(true, Ordering::AcqRel) {
            return Err(Error::Refused(
                "a snapshot is already being received".into(),
            ));
        }
        let stages = manifest.segments.iter().map(|_| Stage::default());
        Ok(Install {
            stages: stages.collect(),
            log: log.clone(),
            manifest,
            committed,
            finished: None,
            installed: false,
        })
    }

    /// The manifest of the incoming snapshot.
    pub fn manifest(&self) -> &SnapshotManifest {
        &self.manifest
    }

    /// Resumes with a new manifest from any sender. Segments with the same entries keep their
    /// progress; the others are discarded.
    ///
    /// # Errors
    /// As [`Install::begin`], leaving the transfer unchanged.
    pub fn resume(&mut self, manifest: SnapshotManifest) -> Result<()> {
        self.committed = check_applicable(&self.log, &manifest)?;
        self.drop_row();
        let mut before: Vec<_> = self
            .manifest
            .segments
            .drain(..)
            .zip(self.stages.drain(..))
            .collect();
        for segment in &manifest.segments {
            let same = before
                .iter()
                .position(|(previous, _)| previous.has_frames_of(segment));
            let mut stage = Stage::default();
            if let Some(at) = same {
                let (previous, retained) = before.swap_remove(at);
                stage = retained;
                if (previous.footer_len, previous.footer_crc)
                    != (segment.footer_len, segment.footer_crc)
                {
                    stage.keep_frames(segment);
                }
            }
            self.stages.push(stage);
        }
        for (_, mut stage) in before {
            stage.discard(&self.log.shared);
        }
        self.manifest = manifest;
        self.require_last_footer();
        self.count_staged();
        Ok(())
    }

    /// Discards the last segment if it was verified as an inner segment and lacks the required
    /// footer state.
    fn require_last_footer(&mut self) {
        let shared = &self.log.shared;
        if let Some(stage) = self.stages.last_mut()
            && stage.checked.as_ref().is_some_and(|c| c.state.is_none())
        {
            stage.discard(shared);
        }
    }

    /// Lists the incomplete segments with their index ranges. The list is empty once all segments
    /// are verified and synced.
    pub fn missing(&self) -> Vec<Missing> {
        let segments = self.manifest.segments.iter().zip(&self.stages).enumerate();
        let lacking = segments.filter(|(_, (_, stage))| stage.checked.is_none());
        lacking
            .map(|(segment, (manifest, stage))| Missing {
                segment,
                indexes: (manifest.first.index + 1, manifest.last.index),
                ranges: stage.received.gaps(FIRST_FRAME, manifest.end()),
            })
            .collect()
    }

    /// The number of leading segments that are verified and synced.
    pub fn delivered(&self) -> usize {
        self.stages
            .iter()
            .take_while(|stage| stage.checked.is_some())
            .count()
    }

    /// The number of bytes not yet received.
    pub fn missing_bytes(&self) -> u64 {
        let ranges = self.missing().into_iter().flat_map(|m| m.ranges);
        ranges.map(|r| r.end - r.start).sum()
    }

    /// Writes part of a segment. Parts may repeat and arrive in any order. The write that completes
    /// a segment also reads, verifies and syncs it. Blocking.
    ///
    /// # Errors
    /// After [`Error::InvalidFrame`], [`Error::Diverged`] or [`Error::Corrupt`], the whole segment
    /// must be sent again. [`Error::Refused`] for bytes outside the segment.
    /// [`Error::StorageFull`]: retry after freeing space. [`Error::Poisoned`], I/O errors.
    pub fn write(&mut self, segment: usize, pos: u64, bytes: &[u8]) -> Result<()> {
        self.log.shared.check_poison()?;
        let Some(&manifest) = self.manifest.segments.get(segment) else {
            return Err(Error::Refused(format!("there is no segment {segment}")));
        };
        let end = pos.checked_add(bytes.len() as u64);
        let Some(end) = end.filter(|&end| pos >= FIRST_FRAME && end <= manifest.end()) else {
            return Err(Error::Refused(format!(
                "position {pos} is outside the segment"
            )));
        };
        if self.stages[segment].checked.is_some() {
            return Ok(());
        }
        let shared = Arc::clone(&self.log.shared);
        let file = shared.with_spare(self.log.snapshot_priority(self.total_bytes()), || {
            self.open(segment)
        })?;
        file.write_at(pos, &[bytes])
            .map_err(|e| full_or(e, bytes.len() as u64, self.io(segment, "writing")))?;
        let stage = &mut self.stages[segment];
        stage.received.add(pos, end);
        if write_back(&shared, &*file, pos..end)? {
            self.sync(segment, &*file)?;
        }
        let stage = &self.stages[segment];
        if stage.received.end_at(FIRST_FRAME) < manifest.end() {
            return Ok(());
        }
        self.complete(segment)
    }

    /// The size of all segments.
    pub fn total_bytes(&self) -> u64 {
        self.manifest
            .segments
            .iter()
            .map(SegmentManifest::end)
            .sum()
    }

    /// Returns the staged file, creating and preallocating it if necessary.
    fn open(&mut self, segment: usize) -> Result<Arc<dyn DiskFile>> {
        let stage = &self.stages[segment];
        if let Some(file) = stage.open.as_ref().and_then(|open| open.file.clone()) {
            return Ok(file);
        }
        let end = self.manifest.segments[segment].end();
        if !self.log.admit_snapshot(self.total_bytes()) {
            return Err(Error::StorageFull { wanted: end });
        }
        let shared = &self.log.shared;
        let id = shared.allocate_file();
        let path = shared.segment_path(self.log.spec(), id);
        let file = create(shared, &path)?;
        let reserved = file.reserve(0, end);
        self.stages[segment].open = Some(Staged {
            id,
            path,
            file: Some(file.clone()),
        });
        if let Err(e) = reserved {
            self.log.space.record(CatchUpEvent::DidNotFit);
            let error = full_or(e, end, self.io(segment, "extending"));
            self.discard(segment);
            return Err(error);
        }
        self.log.shared.space.allocated(end);
        self.count_staged();
        if self.log.shared.has_bug(Bug::StagedLive) {
            journal_staged(&self.log, id, &self.manifest.segments[segment].first);
        }
        Ok(file)
    }

    fn count_staged(&self) {
        let opened = self.stages.iter().zip(&self.manifest.segments);
        let opened = opened.filter(|(stage, _)| stage.open.is_some());
        let staged = opened.map(|(_, segment)| segment.end()).sum();
        self.log.space.staged_bytes.store(staged, Ordering::Relaxed);
    }

    fn io(&self, segment: usize, context: &str) -> impl FnOnce(std::io::Error) -> Error + use<> {
        let path = self.stages[segment].open.as_ref().map(|open| &open.path);
        let name = path.map(|p| p.display().to_string()).unwrap_or_default();
        Error::io(format!("{context} {name}"))
    }

    fn sync(&self, segment: usize, file: &dyn DiskFile) -> Result<()> {
        let shared = &self.log.shared;
        if shared.has_bug(Bug::InstallUnsynced) {
            return Ok(());
        }
        shared.check_poison()?;
        let synced = file.sync().map_err(self.io(segment, "syncing"));
        shared.fatal(synced)
    }

    fn discard(&mut self, segment: usize) {
        self.stages[segment].discard(&self.log.shared);
    }

    #[cfg(test)]
    pub(crate) fn discard_for_test(&mut self, segment: usize) {
        self.discard(segment);
    }

    /// Verifies a fully received segment, writes a local footer and header, and syncs it.
    fn complete(&mut self, segment: usize) -> Result<()> {
        match self.check(segment) {
            Ok(checked) => {
                self.stages[segment].checked = Some(checked);
                Ok(())
            }
            Err(error) => {
                let retry = error.is_shortage();
                if !retry {
                    self.discard(segment);
                }
                Err(error)
            }
        }
    }

    fn check(&mut self, segment: usize) -> Result<VerifiedSegment> {
        let is_last = segment + 1 == self.manifest.segments.len();
        let manifest = self.manifest.segments[segment];
        let file = self.open(segment)?;
        let Some((id, name)) = self.stages[segment]
            .open
            .as_ref()
            .map(|open| (open.id, open.path.display().to_string()))
        else {
            return Err(Error::Refused("the segment was dropped".into()));
        };
        let mut walk = FrameVerifier::new(&manifest, self.committed);
        walk.run(&*file, &name)?;
        // Release any space reserved past the end.
        file.set_len(manifest.end())
            .map_err(self.io(segment, "cutting"))?;
        let sender_footer = match manifest.footer_len {
            0 => None,
            _ => Footer::read(&*file, &name)?,
        };
        let state = sender_footer.filter(|f| {
            let positions = (EntryPosition::of(&f.first), EntryPosition::of(&f.last));
            positions == (manifest.first, manifest.last) && f.membership.index > 0
        });
        let state = state.map(|f| (f.producers, f.membership));
        if is_last {
            self.check_state(state.as_ref(), &name)?;
        }
        let footer = Footer {
            first: installed_first(&manifest),
            last: manifest.last.within(id, manifest.frames_end),
            producers: state
                .as_ref()
                .map_or_else(Producers::default, |s| s.0.clone()),
            index: walk.index,
            kind: manifest.kind,
            membership: state
                .as_ref()
                .map_or_else(Membership::default, |s| s.1.clone()),
        };
        let bytes = footer.encode();
        let header = FileHeader {
            id,
            spec: *self.log.spec(),
            continues_from: footer.first,
        };
        file.write_at(manifest.frames_end, &[&bytes])
            .and_then(|()| file.set_len(manifest.frames_end + bytes.len() as u64))
            .and_then(|()| file.write_at(0, &[&header.encode()]))
            .map_err(|e| full_or(e, bytes.len() as u64, self.io(segment, "sealing")))?;
        self.sync(segment, &*file)?;
        if let Some(open) = &mut self.stages[segment].open {
            open.file = None;
        }
        Ok(VerifiedSegment {
            terms: walk.terms,
            config: walk.config,
            state,
        })
    }

    /// Checks that the last footer matches the manifest.
    fn check_state(&self, state: Option<&(Producers, Membership)>, name: &str) -> Result<()> {
        let manifest = &self.manifest;
        let agrees = state.is_some_and(|(_, members)| {
            (members.index, &members.payload) == (manifest.membership_index, &manifest.membership)
        });
        agrees.ok_or_else(|| Error::corrupt(name, "the footer does not match the manifest"))
    }

    /// Verifies the complete snapshot and makes its segments, directory and checkpoint row durable.
    /// Blocking.
    ///
    /// # Errors
    /// [`Error::Refused`] if bytes are missing, [`Error::Corrupt`] if the membership does not match
    /// the entries, [`Error::StorageFull`], [`Error::Poisoned`], I/O errors.
    pub fn finish(&mut self) -> Result<()> {
        let shared = Arc::clone(&self.log.shared);
        shared.with_spare(self.log.snapshot_priority(self.total_bytes()), || {
            self.try_finish()
        })
    }

    fn try_finish(&mut self) -> Result<()> {
        if self.finished.is_some() {
            return Ok(());
        }
        for segment in 0..self.stages.len() {
            let stage = &self.stages[segment];
            let end = self.manifest.segments[segment].end();
            if stage.checked.is_none() && stage.received.end_at(FIRST_FRAME) >= end {
                // Retry a segment whose footer could not be written for lack of space.
                self.complete(segment)?;
            }
        }
        if let Some(missing) = self.missing().first() {
            return Err(Error::Refused(format!(
                "segment {} of the snapshot is not complete",
                missing.segment
            )));
        }
        let row = self.row()?;
        let shared = self.log.shared.clone();
        shared.check_poison()?;
        let id = shared.allocate_file();
        let path = shared.install_path(self.log.spec(), id);
        let file = create(&shared, &path)?;
        if let Err(error) = write_row(&shared, &*file, &row, id) {
            let _ = shared.disk.remove_file(&path);
            return Err(error);
        }
        if let Some(dir) = path.parent() {
            shared.fatal(shared.dirs.sync(&shared, dir))?;
        }
        let holder = Segment::existing(id, LogPosition::default(), path, 0, false, 0);
        self.finished = Some((Arc::new(holder), row));
        Ok(())
    }

    /// Builds the checkpoint row that describes the log after installation.
    fn row(&self) -> Result<InstallRow> {
        let manifest = &self.manifest;
        let mut files = Vec::with_capacity(self.stages.len());
        // The log position at which the snapshot's Raft entries begin.
        let mut first = manifest.first();
        let mut terms = TermRuns::at(first.index, first.term);
        let mut config = None;
        let mut state = None;
        for (segment, stage) in manifest.segments.iter().zip(&self.stages) {
            let (Some(open), Some(checked)) = (&stage.open, &stage.checked) else {
                return Err(Error::Refused("a segment is not complete".into()));
            };
            files.push(TableFile {
                id: open.id,
                first: installed_first(segment),
                end: segment.frames_end,
                sealed: true,
                kind: segment.kind,
            });
            if segment.kind.is_compacted() {
                first = segment.last;
                terms = TermRuns::at(first.index, first.term);
                continue;
            }
            for &(index, term) in &checked.terms {
                terms.push(index, term, manifest.last().index);
            }
            config = checked.config.as_ref().or(config);
            state = checked.state.as_ref();
        }
        let (Some((producers, membership)), Some(last)) = (state, files.last()) else {
            return Err(Error::Refused("the last footer is missing".into()));
        };
        let verified = match config {
            Some(config) => config == membership,
            None => membership.index <= first.index,
        };
        let declared = (manifest.membership_index, &manifest.membership);
        if !verified || (membership.index, &membership.payload) != declared {
            return Err(Error::corrupt(
                "the snapshot",
                "its membership does not match its entries",
            ));
        }
        let tail = manifest.last().within(last.id, last.end);
        let mut encoded = Vec::new();
        producers.encode(&mut encoded);
        let row = TableReplica {
            spec: *self.log.spec(),
            hard: HardState {
                term: tail.term,
                vote: 0,
                commit: tail.index,
            },
            log_start: manifest.log_start,
            // A footer follows the last frame.
            tail_closed: true,
            broken: false,
            unverified: false,
            tail,
            committed: tail,
            files,
            producers: Arc::new(encoded),
            membership: membership.clone(),
            terms,
            compaction: manifest.compaction,
            tier: manifest.tier,
        };
        Ok(InstallRow {
            row,
            producers: producers.clone(),
        })
    }

    /// Returns the index, term and membership at the snapshot's last entry. These are verified once
    /// the transfer is finished.
    pub fn end(&self) -> (u64, u64, Bytes) {
        let last = self.manifest.last();
        (last.index, last.term, self.manifest.membership.clone())
    }

    /// The log that receives the snapshot.
    pub fn log(&self) -> &Arc<RaftLog> {
        &self.log
    }

    /// Takes the finished snapshot for activation. Its files are no longer deleted on drop.
    pub(crate) fn into_live(mut self) -> Option<(Arc<Segment>, InstallRow, Vec<Arc<Segment>>)> {
        let (holder, row) = self.finished.take()?;
        let map_len = self.log.config().segment_bytes;
        let mut files = Vec::with_capacity(row.row.files.len());
        for (file, stage) in row.row.files.iter().zip(&self.stages) {
            let path = stage.open.as_ref().map(|open| open.path.clone())?;
            let segment = Segment::existing(file.id, file.first, path, file.end, true, map_len)
                .with_kind(file.kind);
            segment.set_verified(FIRST_FRAME, file.end);
            files.push(Arc::new(segment));
        }
        self.installed = true;
        Some((holder, row, files))
    }

    fn drop_row(&mut self) {
        if let Some((holder, _)) = self.finished.take() {
            remove(&self.log.shared, &holder.path);
        }
    }
}

impl Drop for Install {
    fn drop(&mut self) {
        if !self.installed {
            self.drop_row();
            for stage in &mut self.stages {
                stage.discard(&self.log.shared);
            }
        }
        self.log.space.staged_bytes.store(0, Ordering::Relaxed);
        self.log.staging.store(false, Ordering::Release);
    }
}

impl Stage {
    /// Deletes the staged data, so that it is received again into a new file.
    fn discard(&mut self, shared: &Shared) {
        if let Some(open) = self.open.take() {
            remove(shared, &open.path);
        }
        *self = Stage::default();
    }

    /// Keeps the received frames and discards the sender's footer. A verified segment already has a
    /// local footer.
    fn keep_frames(&mut self, segment: &SegmentManifest) {
        if self.checked.is_none() {
            self.received.truncate(segment.frames_end);
        }
    }
}

/// Marks an installed segment as having no local predecessor, so that recovery cannot attach it to
/// the log as a new segment.
fn installed_first(segment: &SegmentManifest) -> LogPosition {
    segment.first.within(FileId::ELSEWHERE, 0)
}

pub(crate) fn create(shared: &Shared, path: &std::path::Path) -> Result<Arc<dyn DiskFile>> {
    let context = || Error::io(format!("creating {}", path.display()));
    let dir = path.parent().map(PathBuf::from).unwrap_or_default();
    let file = match shared.open(path, OpenMode::CreateNew) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            shared.create_topic_dir(&dir)?;
            shared.open(path, OpenMode::CreateNew)
        }
        other => other,
    }
    .map_err(|e| full_or(e, 4096, context()))?;
    shared.dirs.changed(&dir);
    Ok(file)
}

/// Passes the complete requests among newly written bytes to the device. Returns whether a sync is
/// due.
pub(crate) fn write_back(
    shared: &Shared,
    file: &dyn DiskFile,
    written: Range<u64>,
) -> Result<bool> {
    for request in written.start / REQUEST_BYTES..written.end / REQUEST_BYTES {
        let from = request * REQUEST_BYTES;
        let sent = shared.budget.write_back(file, from, from + REQUEST_BYTES);
        shared.fatal(sent.map_err(Error::io("writing a new segment")))?;
    }
    Ok(written.start / SYNC_INTERVAL_BYTES < written.end / SYNC_INTERVAL_BYTES)
}

/// Removes a staged file. If that fails, the next startup deletes it.
pub(crate) fn remove(shared: &Shared, path: &std::path::Path) {
    let _ = shared.disk.remove_file(path);
    if let Some(dir) = path.parent() {
        shared.dirs.changed(dir);
    }
}

fn write_row(shared: &Shared, file: &dyn DiskFile, row: &InstallRow, id: FileId) -> Result<()> {
    let bytes = row.row.encode_install(id);
    let context = || Error::io("writing the checkpoint row of a snapshot");
    let len = bytes.len() as u64;
    file.reserve(0, len)
        .and_then(|()| file.write_at(0, &[&bytes]))
        .and_then(|()| file.set_len(len))
        .map_err(|e| full_or(e, len, context()))?;
    shared.fatal(file.sync().map_err(context()))
}

fn check_applicable(log: &RaftLog, manifest: &SnapshotManifest) -> Result<(u64, u64)> {
    manifest.check()?;
    let spec = log.spec();
    if (manifest.topic, manifest.partition) != (spec.topic, spec.partition) {
        return Err(Error::Refused(
            "the snapshot belongs to another partition".into(),
        ));
    }
    let committed = log.with_state(|state, _| state.committed);
    if manifest.last().index <= committed.index {
        return Err(Error::Refused(format!(
            "the snapshot ends at entry {}, but the commit index is already {}",
            manifest.last().index,
            committed.index
        )));
    }
    Ok((committed.index, committed.chain))
}

/// Injected bug: journals a staged segment like a regular new one.
pub(crate) fn journal_staged(log: &Arc<RaftLog>, id: FileId, first: &EntryPosition) {
    if log.shared.has_bug(Bug::StagedLive) {
        let first = first.within(FileId::NONE, 0);
        let path = log.shared.segment_path(&log.spec, id);
        let segment = crate::files::segment::Segment::existing(id, first, path, 0, false, 0);
        let mut state = log.state.lock();
        state.unsynced.new_files.push(Arc::new(segment));
        log.enqueue(&mut state);
    }
}
