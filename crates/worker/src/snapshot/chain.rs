//! The snapshots of a partition under one owner: restoring, adding a checkpoint, and deleting what
//! is no longer needed.
//!
//! The owner writes only files of its epoch. It deletes only files of that or a lower epoch, and
//! only right after a commit that does not need them. After an error the chain must be dropped.

use std::ops::Bound;
use std::path::Path;

use super::manifest::{FileId, Manifest, Run};
use super::merge::{self, Merge, RUNS_MAX};
use super::run;
use super::store::{Folder, failed};
use crate::error::{Error, Result};
use crate::io::TaskCommand;
use crate::state::{Label, LocalStore, Store};

/// Entries restored between checks for a stop request.
const RESTORE_STEP: u64 = 4_096;

pub(crate) struct SnapshotChain {
    folder: Folder,
    /// The most recently used file ID.
    last: FileId,
    /// The committed manifest.
    committed: Option<FileId>,
    runs: Vec<Run>,
    merge: Option<Merge>,
    /// Whether files other than the previous manifest may need deleting.
    has_garbage: bool,
    /// Bytes of new and merged runs uploaded since the last metrics update.
    pub(crate) uploaded_bytes: u64,
}

/// Returns the highest epoch that has files and the newest manifest, or `None` if there is no
/// manifest.
pub(crate) fn newest_files(folder: &Folder) -> Result<Option<(u64, FileId)>> {
    let names = folder.list()?;
    let ids = names
        .iter()
        .filter_map(|name| Some((FileId::parse(name)?, name)));
    let epoch = ids.clone().map(|(id, _)| id.epoch).max();
    let manifests = ids.filter(|(id, name)| id.manifest() == **name);
    Ok(epoch.zip(manifests.map(|(id, _)| id).max()))
}

impl Manifest {
    pub(crate) fn load(folder: &Folder, id: FileId) -> Result<Manifest> {
        let bytes = folder.io.wait(folder.clone().get(id.manifest()))??;
        serde_json::from_slice(&bytes)
            .map_err(|_| folder.damaged(&id.manifest(), "cannot be parsed"))
    }
}

impl SnapshotChain {
    /// Creates the snapshot chain from the committed manifest, for an owner that has claimed
    /// `epoch`.
    pub(crate) fn new(
        folder: Folder,
        epoch: u64,
        committed: Option<FileId>,
        runs: Vec<Run>,
    ) -> SnapshotChain {
        SnapshotChain {
            folder,
            last: FileId { epoch, number: 0 },
            committed,
            runs,
            merge: None,
            has_garbage: true,
            uploaded_bytes: 0,
        }
    }

    /// Updates the local store to the committed snapshot. Returns the store and the bytes
    /// downloaded.
    pub(crate) fn restore(&self, path: &Path, history: u64) -> Result<(LocalStore, u64)> {
        let mut local = LocalStore::open(path)?;
        let (Some(base), Some(last)) = (self.runs.first(), self.runs.last()) else {
            let is_empty = local.label().is_none();
            return Ok((
                if is_empty {
                    local
                } else {
                    LocalStore::replace(path)?
                },
                0,
            ));
        };
        // A local store that predates the snapshot's oldest run may contain deleted keys whose
        // tombstones a merge has removed.
        let fits = |label: Label| {
            label.history == history
                && base.newest <= label.newest
                && Some(label.newest) <= self.committed
        };
        if !local.label().is_none_or(fits) {
            local = LocalStore::replace(path)?;
        }
        let has = local.label().map(|label| label.newest);
        let missing = &self.runs[self.runs.partition_point(|run| Some(run.newest) <= has)..];
        if !missing.is_empty() {
            let (newest, mut entries) = (last.newest, 0);
            local.write(Label { history, newest }, |put| {
                run::read(&self.folder, missing, &mut |key, value| {
                    entries += 1;
                    if entries % RESTORE_STEP == 0 && self.folder.io.command() != TaskCommand::Run {
                        return Err(Error::Stopped);
                    }
                    put(key, value)
                })
            })?;
        }
        Ok((local, missing.iter().map(|run| run.bytes).sum()))
    }

    fn next_id(&mut self) -> FileId {
        self.last.number += 1;
        self.last
    }

    /// Whether a finished merge has produced a sorted run that no checkpoint references yet.
    pub(crate) fn has_merged(&self) -> bool {
        self.merge.as_ref().is_some_and(Merge::is_finished)
    }

    /// Uploads the store's changes and the manifest, filling in its runs. Returns the manifest's ID
    /// and the size of the changes.
    pub(crate) fn upload(
        &mut self,
        store: &mut Store,
        mut manifest: Manifest,
    ) -> Result<(FileId, u64)> {
        self.take_merged(&store.local)?;
        let id = self.next_id();
        let mut changed_bytes = 0;
        if store.is_changed() {
            let run = run::write(&self.folder, id, id, |put| store.changes(put))?;
            changed_bytes = run.bytes;
            self.runs.push(run);
        }
        self.uploaded_bytes += changed_bytes;
        manifest.runs.clone_from(&self.runs);
        let bytes = serde_json::to_vec(&manifest);
        let bytes = bytes.map_err(|cause| failed(&self.folder.path(&id.manifest()), cause))?;
        self.folder
            .io
            .wait(self.folder.clone().put(id.manifest(), bytes))??;
        Ok((id, changed_bytes))
    }

    fn take_merged(&mut self, local: &LocalStore) -> Result<()> {
        let must_wait = self.runs.len() >= RUNS_MAX;
        let Some(merge) = self.merge.take_if(|merge| must_wait || merge.is_finished()) else {
            return Ok(());
        };
        let replaces = merge.replaces.clone();
        let (replaces, run) = match merge.join() {
            Err(error @ Error::SnapshotDamaged { .. }) => {
                tracing::warn!(%error, "uploading the full state from the local store");
                let id = self.next_id();
                let newest = self.runs.last().map_or(id, |run| run.newest);
                let all = run::write(&self.folder, id, newest, |put| {
                    local.scan(Bound::Unbounded, usize::MAX, put)
                });
                (0..self.runs.len(), all?)
            }
            merged => (replaces, merged?),
        };
        self.uploaded_bytes += run.bytes;
        self.runs.splice(replaces, [run]);
        self.has_garbage = true;
        Ok(())
    }

    /// Records that the manifest of the last [`upload`](Self::upload) is committed.
    pub(crate) fn commit(&mut self, id: FileId) -> Result<()> {
        if let Some(before) = self.committed.replace(id)
            && !self.has_garbage
        {
            self.has_garbage = self.folder.delete(&[before.manifest()]).is_err();
        }
        self.maintain()
    }

    /// Deletes files that the committed manifest does not need, and starts a merge if one is due.
    pub(crate) fn maintain(&mut self) -> Result<()> {
        if self.has_garbage {
            match self.collect_garbage() {
                Ok(()) => self.has_garbage = false,
                Err(error) => {
                    tracing::warn!(%error, "could not delete old snapshots; retrying at the next checkpoint")
                }
            }
        }
        if self.merge.is_none()
            && let Some(from) = merge::plan(&self.runs)
        {
            let id = self.next_id();
            self.merge = Some(Merge::start(&self.folder, &self.runs, from, id)?);
        }
        Ok(())
    }

    fn collect_garbage(&self) -> Result<()> {
        let runs = self.runs.iter().map(|run| run.id);
        let runs: Vec<FileId> = runs
            .chain(self.merge.as_ref().map(|merge| merge.id))
            .collect();
        let is_garbage = |name: &str| match FileId::parse(name) {
            Some(id) if id.epoch > self.last.epoch => false,
            Some(id) if name == id.manifest() => Some(id) != self.committed,
            Some(id) => !runs.contains(&id),
            None => false,
        };
        self.folder.delete_unfinished(is_garbage);
        let mut names = self.folder.list()?;
        names.retain(|name| is_garbage(name));
        self.folder.delete(&names)
    }

    /// Returns the total size of the snapshot's runs.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.bytes).sum()
    }
}
