//! A journal outside its data directory (ADR 0069).
//!
//! Either directory can be unmounted, replaced or restored without the other. Recovery therefore
//! changes nothing until the journal is known to match the data directory.
//!
//! Invariants:
//! - The label is written after each checkpoint table, so it is at most one generation behind.
//! - The position file never names a group commit that is not synced, and the label never names a
//!   position that is not.

mod relocate;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::disk::{DirLock, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result, is_unreadable};
use crate::files::{ACCEPT_READ_ERRORS, Shared};
use crate::format::journal::encoding::BLOCK;
use crate::format::journal::external::{self as format, LABEL_OFFSETS, Label, Location, RingFile};
use crate::format::journal::writer::Writer;
use crate::format::table::Table;
use crate::store::recovery::format::JOURNAL;
use crate::store::{Store, create_all};

/// The files in the data directory that hold the journal's directory and its last synced group commit.
pub(crate) const LOCATION: &str = "journal.location";
const POSITION: &str = "journal.position";

/// An external journal that is in use.
#[derive(Debug)]
pub(crate) struct ExternalJournal {
    pub(crate) dir: PathBuf,
    file: Arc<dyn DiskFile>,
    position: Arc<dyn DiskFile>,
    /// What the position file holds in the page cache.
    recorded: AtomicU64,
    label: Mutex<Label>,
    _lock: DirLock,
}

impl ExternalJournal {
    pub(crate) fn ring_file(&self) -> Arc<dyn DiskFile> {
        Arc::new(RingFile(self.file.clone()))
    }

    /// Changes the label durably.
    pub(crate) fn relabel(&self, writer: &Writer, change: impl FnOnce(&mut Label)) -> Result<()> {
        let mut label = self.label.lock();
        change(&mut label);
        let written = self.file.write_device_at(0, &label.encode());
        written.map_err(Error::io("writing the journal's label"))?;
        writer.sync()
    }

    /// Call before a group commit is acknowledged. Writes only to the page cache.
    pub(crate) fn record_synced(&self, seq: u64) -> Result<()> {
        let written = self.position.write_at(0, &[&format::encode_position(seq)]);
        written.map_err(Error::io("writing the journal's position"))?;
        self.recorded.store(seq, Ordering::Release);
        Ok(())
    }

    pub(crate) fn sync_position(&self) -> Result<()> {
        self.position
            .sync()
            .map_err(Error::io("syncing the journal's position"))
    }
}

impl Store {
    /// Makes an external journal and its data directory record each other's progress durably, so
    /// that an older copy of either is detected. One thread at a time may call this. Blocking.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn sync_journal_position(&self) -> Result<()> {
        let Some(external) = self.external_journal() else {
            return Ok(());
        };
        let (shared, position) = (self.shared(), external.recorded.load(Ordering::Acquire));
        if external.label.lock().position == position {
            return Ok(());
        }
        shared.check_poison()?;
        shared.fatal(external.sync_position())?;
        let writer = self.inner.journal.lock().ring.writer().clone();
        shared.fatal(external.relabel(&writer, |label| label.position = position))
    }
}

/// What a directory holds in place of an external journal. Finding that out changes nothing.
#[derive(Debug)]
pub(crate) struct Candidate {
    dir: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    label: Option<Label>,
    lock: Option<DirLock>,
}

/// Why a journal cannot be used as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("is missing")]
    Missing,
    #[error("lacks its last group commits: it is an older copy, or damaged")]
    Outdated,
    #[error("belongs to another data directory")]
    Foreign,
    #[error("has no readable label")]
    Unlabelled,
    #[error("is newer than the data directory, which may be an older copy")]
    Newer,
}

impl Candidate {
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, mode: OpenMode) -> Result<Candidate> {
        // Locking a missing directory would create a file.
        let lock = disk
            .list(dir)
            .is_ok()
            .then(|| lock(disk, dir))
            .transpose()?;
        let file = open_if_present(disk, &dir.join(JOURNAL), mode)?;
        let read = |at| {
            let mut block = [0; BLOCK as usize];
            file.as_ref()?.read_device_at(at, &mut block).ok()?;
            Label::decode(&block)
        };
        let label = LABEL_OFFSETS
            .into_iter()
            .filter_map(read)
            .max_by_key(|label| label.generation);
        Ok(Candidate {
            dir: dir.to_owned(),
            file,
            label,
            lock,
        })
    }

    /// Finds the journal where it is configured to be, or else where it last was.
    pub(crate) fn find(shared: &Shared) -> Result<Candidate> {
        let disk = &*shared.disk;
        let has_journal =
            |dir: &&PathBuf| disk.open(&dir.join(JOURNAL), OpenMode::ReadOnly).is_ok();
        let configured = shared
            .options
            .journal_dir
            .clone()
            .filter(|dir| *dir != shared.dir);
        let dirs: Vec<_> = configured
            .into_iter()
            .chain(read_location(disk, &shared.dir)?.map(|last| last.journal_dir))
            .collect();
        match dirs.iter().find(has_journal).or(dirs.first()) {
            Some(dir) => Candidate::open(disk, dir, OpenMode::Existing),
            None => Err(Error::Refused(format!(
                "{} is missing or damaged; name the journal's directory with --journal-dir",
                shared.dir.join(LOCATION).display()
            ))),
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(JOURNAL)
    }

    pub(crate) fn ring_file(&self) -> Option<Arc<dyn DiskFile>> {
        Some(Arc::new(RingFile(self.file.clone()?)))
    }

    /// Compares the label with the newest of `tables` intact checkpoint tables, and with the position
    /// file.
    pub(crate) fn mismatch(
        &self,
        table: &Table,
        tables: usize,
        position: Option<u64>,
    ) -> Option<Mismatch> {
        match self.label {
            None if self.file.is_none() => Some(Mismatch::Missing),
            None => Some(Mismatch::Unlabelled),
            Some(label) if label.directory != table.directory => Some(Mismatch::Foreign),
            Some(label) if position.is_some_and(|position| position < label.position) => {
                Some(Mismatch::Newer)
            }
            Some(_) if tables == 0 => None,
            // A lost table may have been the newer one.
            Some(label) if label.generation > table.generation + u64::from(tables == 1) => {
                Some(Mismatch::Newer)
            }
            Some(label) => (label.generation + 1 < table.generation).then_some(Mismatch::Outdated),
        }
    }

    /// Fails if the data directory is a copy whose original still refers to this journal.
    pub(crate) fn check_owner(&self, shared: &Shared) -> Result<()> {
        let disk = &*shared.disk;
        let Some(last) = read_location(disk, &shared.dir)? else {
            return Ok(());
        };
        let of_original = read_location(disk, &last.data_dir).ok().flatten();
        // Locking fails for the two directories that this process holds, under any of their names.
        let is_held = |dir: &Path| disk.list(dir).is_ok() && disk.lock(dir).is_err();
        if is_held(&last.data_dir) || !of_original.is_some_and(|at| is_held(&at.journal_dir)) {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "this data directory is a copy of {}, which needs the journal {}; nothing was changed. Copy the journal's directory too, and name that copy with --journal-dir. If this directory replaces the original, delete {}",
            last.data_dir.display(),
            self.path().display(),
            last.data_dir.join(LOCATION).display()
        )))
    }

    /// Fails unless an operator accepts the loss. A file that another directory may need is never
    /// overwritten.
    pub(crate) fn accept(&self, shared: &Shared, mismatch: Mismatch) -> Result<()> {
        let can_be_reused = matches!(mismatch, Mismatch::Missing | Mismatch::Outdated);
        if can_be_reused && shared.accept_loss(JOURNAL).is_ok() {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "the journal {} {mismatch}; nothing was changed. Mount the right volumes, or name the journal's directory with --journal-dir. If the right journal is lost, {}create the file {}: the broker then starts without the records that only the journal held, and gets them from other replicas if there are any",
            self.path().display(),
            if can_be_reused {
                ""
            } else {
                "move this one away and "
            },
            shared.dir.join(ACCEPT_READ_ERRORS).display()
        )))
    }

    /// Creates a journal in place of any other. It appears only once `fill` has prepared its ring.
    pub(crate) fn create(
        &mut self,
        disk: &dyn Disk,
        label: Label,
        fill: impl FnOnce(Arc<dyn DiskFile>) -> Result<()>,
    ) -> Result<()> {
        if self.lock.is_none() {
            create_all(disk, &self.dir)?;
            self.lock = Some(lock(disk, &self.dir)?);
        }
        let fill = |file| fill(Arc::new(RingFile(file)));
        self.file = Some(replace(disk, &self.dir, JOURNAL, &label.encode(), fill)?);
        Ok(())
    }

    /// Makes the data directory refer to this journal.
    pub(crate) fn adopt(self, shared: &Shared, label: Label) -> Result<ExternalJournal> {
        let disk = &*shared.disk;
        let (Some(file), Some(lock)) = (self.file, self.lock) else {
            return Err(Error::Refused(format!(
                "{} cannot be listed",
                self.dir.display()
            )));
        };
        // The previous process may have stopped before it synced the file's name.
        disk.sync_dir(&self.dir)
            .map_err(Error::io(format!("syncing {}", self.dir.display())))?;
        let location = Location {
            journal_dir: self.dir.clone(),
            data_dir: std::path::absolute(&shared.dir)
                .map_err(Error::io("finding the data directory"))?,
        };
        if read_location(disk, &shared.dir)?.as_ref() != Some(&location) {
            replace(disk, &shared.dir, LOCATION, &location.encode(), |_| Ok(()))?;
        }
        let position = match open_if_present(disk, &shared.dir.join(POSITION), OpenMode::Existing)?
        {
            Some(file) => file,
            None => replace(
                disk,
                &shared.dir,
                POSITION,
                &[0; BLOCK as usize],
                |_| Ok(()),
            )?,
        };
        Ok(ExternalJournal {
            dir: self.dir,
            file,
            position,
            recorded: AtomicU64::new(label.position),
            label: Mutex::new(label),
            _lock: lock,
        })
    }
}

/// Where the journal was last used, unless that file is missing or damaged.
pub(crate) fn read_location(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Location>> {
    Ok(Location::decode(&read(disk, &data_dir.join(LOCATION))?))
}

/// A group commit that the journal must reach, unless that file is missing or damaged.
pub(crate) fn read_position(disk: &dyn Disk, data_dir: &Path) -> Result<Option<u64>> {
    Ok(format::decode_position(&read(
        disk,
        &data_dir.join(POSITION),
    )?))
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    let mut bytes = vec![0; 3 * BLOCK as usize];
    match open_if_present(disk, path, OpenMode::ReadOnly)?.map(|file| file.read_at(0, &mut bytes)) {
        Some(Err(error)) if !is_unreadable(&error) => {
            Err(Error::io(format!("reading {}", path.display()))(error))
        }
        _ => Ok(bytes),
    }
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<DirLock> {
    disk.lock(dir).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => Error::Refused(format!(
            "the journal directory {} is in use; each broker needs its own",
            dir.display()
        )),
        _ => Error::io(format!("locking {}", dir.display()))(error),
    })
}

pub(crate) fn open_if_present(
    disk: &dyn Disk,
    path: &Path,
    mode: OpenMode,
) -> Result<Option<Arc<dyn DiskFile>>> {
    match disk.open(path, mode) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened
            .map(Some)
            .map_err(Error::io(format!("opening {}", path.display()))),
    }
}

/// Atomically and durably replaces a file with `start` and whatever `fill` adds.
fn replace(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    start: &[u8],
    fill: impl FnOnce(Arc<dyn DiskFile>) -> Result<()>,
) -> Result<Arc<dyn DiskFile>> {
    let (path, temporary) = (dir.join(name), dir.join(format!("{name}.new")));
    let io = || Error::io(format!("creating {}", path.display()));
    let _ = disk.remove_file(&temporary);
    let file = disk.open(&temporary, OpenMode::CreateNew).map_err(io())?;
    let written = file
        .write_at(0, &[start])
        .map_err(io())
        .and_then(|()| fill(file.clone()));
    written.inspect_err(|_| drop(disk.remove_file(&temporary)))?;
    file.sync()
        .and_then(|()| disk.rename(&temporary, &path))
        .and_then(|()| disk.sync_dir(dir))
        .map_err(io())?;
    Ok(file)
}
