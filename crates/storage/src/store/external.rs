//! A journal outside its data directory.
//!
//! Either directory can be unmounted, replaced or restored without the other. Recovery therefore
//! changes nothing until the journal is known to match the data directory.
//!
//! Invariants:
//! - The label is written after each checkpoint table, so it is at most one generation behind.
//! - The position file never names a group commit that is not synced, and the label never names a
//!   position or a token that is not.
//! - A journal that has been used is overwritten only by the data directory that knows its token.
//!
//! With a symbolic link, an older journal would look like one that a crash had cut short. A
//! mismatch prevents the start even if peers could repair it, because the usual cause is a missing
//! mount, and a new journal would then be on the wrong disk.

mod candidate;
mod relocate;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use timberline_runtime::sync::Mutex;

pub(crate) use self::candidate::{Candidate, Mismatch, check_data_dir};
use crate::disk::{DirLock, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result, is_unreadable};
use crate::files::Shared;
use crate::format::journal::encoding::BLOCK;
use crate::format::journal::external::{Label, Location, Position, RingFile};
use crate::format::journal::writer::Writer;
use crate::store::Store;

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
    recorded: Mutex<Position>,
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
        self.record(|position| position.seq = seq)
    }

    fn record(&self, change: impl FnOnce(&mut Position)) -> Result<()> {
        let mut position = self.recorded.lock();
        change(&mut position);
        let written = self.position.write_at(0, &[&position.encode()]);
        written.map_err(Error::io("writing the journal's position"))
    }

    /// Gives both directories a new token. Call before the first group commit.
    pub(crate) fn renew_token(&self, shared: &Shared, writer: &Writer) -> Result<()> {
        let old = self.label.lock().token;
        // A fixed ID asks for deterministic files.
        let new = match shared.options.directory_id {
            Some(_) => old + 1,
            None => uuid::Uuid::new_v4().as_u64_pair().1,
        };
        self.record(|position| position.tokens = [old, new])?;
        self.sync_position()?;
        self.relabel(writer, |label| label.token = new)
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
        let (shared, position) = (self.shared(), external.recorded.lock().seq);
        if external.label.lock().position == position {
            return Ok(());
        }
        shared.check_poison()?;
        shared.fatal(external.sync_position())?;
        let writer = self.inner.journal.lock().ring.writer().clone();
        shared.fatal(external.relabel(&writer, |label| label.position = position))
    }
}

/// Where the journal was last used, unless that file is missing or damaged.
pub(crate) fn read_location(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Location>> {
    Ok(Location::decode(&read(disk, &data_dir.join(LOCATION))?))
}

/// The position file, unless it is missing or damaged.
pub(crate) fn read_position(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Position>> {
    Ok(Position::decode(&read(disk, &data_dir.join(POSITION))?))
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
