//! Decides whether a file is the external journal of a data directory.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use timberline_runtime::sync::Mutex;

use super::{ExternalJournal, LOCATION, POSITION, open_if_present, read_location, replace};
use crate::disk::{DirLock, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::files::{ACCEPT_READ_ERRORS, Shared};
use crate::format::journal::encoding::BLOCK;
use crate::format::journal::external::{
    LABEL_OFFSETS, Label, Location, Position, RingFile, UNUSED,
};
use crate::format::table::Table;
use crate::store::create_all;
use crate::store::recovery::format::{IDENTITY, JOURNAL};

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
    #[error("is an older copy, or was used with another copy of the data directory")]
    Diverged,
}

impl Candidate {
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, mode: OpenMode) -> Result<Candidate> {
        // Locking a missing directory would create a file.
        let lock = disk
            .list(dir)
            .is_ok()
            .then(|| lock(disk, dir))
            .transpose()?;
        if disk.open(&dir.join(IDENTITY), OpenMode::ReadOnly).is_ok() {
            return Err(Error::Refused(format!(
                "the journal directory {} is a data directory; check whether the volumes are swapped",
                dir.display()
            )));
        }
        let file = open_if_present(disk, &dir.join(JOURNAL), mode).map_err(with_advice)?;
        let label = file.as_deref().and_then(read_label);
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
        position: Option<Position>,
    ) -> Option<Mismatch> {
        let Some(label) = self.label else {
            return Some(
                self.file
                    .as_ref()
                    .map_or(Mismatch::Missing, |_| Mismatch::Unlabelled),
            );
        };
        // A lost table may have been the newer one.
        let newest = table.generation + u64::from(tables == 1);
        if label.directory != table.directory {
            Some(Mismatch::Foreign)
        } else if tables > 0 && label.generation > newest
            || position.is_some_and(|at| at.seq < label.position)
        {
            Some(Mismatch::Newer)
        } else if label.token != UNUSED
            && position.is_some_and(|at| !at.tokens.contains(&label.token))
        {
            Some(Mismatch::Diverged)
        } else {
            (label.generation + 1 < table.generation).then_some(Mismatch::Outdated)
        }
    }

    /// Fails if a new journal for `directory` would overwrite one that may be needed.
    pub(crate) fn check_vacant(
        &self,
        shared: &Shared,
        directory: Option<uuid::Uuid>,
    ) -> Result<()> {
        let mismatch = match self.label {
            None if self.file.is_none() => return Ok(()),
            None => Mismatch::Unlabelled,
            Some(label) if Some(label.directory) != directory => Mismatch::Foreign,
            // An interrupted move has left it.
            Some(label) if label.token == UNUSED => return Ok(()),
            Some(_) => Mismatch::Diverged,
        };
        Err(Error::Refused(format!(
            "the journal {} {mismatch}. Check that {} is the right and current data directory. Then choose another journal directory, or delete that journal if no data directory needs it",
            self.path().display(),
            shared.dir.display()
        )))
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
            create_all(disk, &self.dir).map_err(with_advice)?;
            self.lock = Some(lock(disk, &self.dir)?);
        }
        let fill = |file| fill(Arc::new(RingFile(file)));
        self.file =
            Some(replace(disk, &self.dir, JOURNAL, &label.encode(), fill).map_err(with_advice)?);
        Ok(())
    }

    /// Makes the data directory refer to this journal, which must reach the group commit `seq`.
    pub(crate) fn adopt(
        self,
        shared: &Shared,
        mut label: Label,
        seq: u64,
    ) -> Result<ExternalJournal> {
        label.token = self.label.map_or(UNUSED, |found| found.token);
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
            recorded: Mutex::new(Position {
                seq,
                tokens: [label.token; 2],
            }),
            label: Mutex::new(label),
            _lock: lock,
        })
    }
}

/// Fails if the data directory holds an external journal, which it would overwrite or delete.
pub(crate) fn check_data_dir(shared: &Shared) -> Result<()> {
    let file = shared
        .disk
        .open(&shared.dir.join(JOURNAL), OpenMode::ReadOnly);
    match file.ok().as_deref().and_then(read_label) {
        None => Ok(()),
        Some(_) => Err(Error::Refused(format!(
            "the data directory {} holds a journal that belongs in a directory of its own; nothing was changed. Check whether the volumes are swapped",
            shared.dir.display()
        ))),
    }
}

fn read_label(file: &dyn DiskFile) -> Option<Label> {
    let read = |at| {
        let mut block = [0; BLOCK as usize];
        file.read_device_at(at, &mut block).ok()?;
        Label::decode(&block)
    };
    LABEL_OFFSETS.into_iter().find_map(read)
}

/// The usual advice for these errors concerns the data directory.
fn with_advice(error: Error) -> Error {
    match &error {
        Error::Io { source, .. }
            if matches!(
                source.kind(),
                ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            Error::Refused(format!(
                "{error}; the broker's user must be able to write the journal directory (chown -R, and ReadWritePaths= with systemd)"
            ))
        }
        _ => error,
    }
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<DirLock> {
    disk.lock(dir).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => Error::Refused(format!(
            "the journal directory {} is in use; each broker needs its own",
            dir.display()
        )),
        _ => with_advice(Error::io(format!("locking {}", dir.display()))(error)),
    })
}
