//! Tracks directories whose entries are not yet durable.
//!
//! A new file is reachable after a power loss only if its directory was synced after the file was
//! created. Directories are synced along with direct syncs and before each checkpoint table is
//! written. Unchanged directories are skipped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use timberline_runtime::sync::Mutex;

use crate::error::{Error, Result};
use crate::files::Shared;

#[derive(Clone, Copy, Debug, Default)]
struct Changes {
    made: u64,
    synced: u64,
}

/// Counts changes of directories and syncs those that changed.
#[derive(Debug, Default)]
pub(crate) struct Dirs {
    changes: Mutex<BTreeMap<PathBuf, Changes>>,
}

impl Dirs {
    /// Records that an entry of `dir` was created, removed or renamed.
    pub(crate) fn changed(&self, dir: &Path) {
        let mut changes = self.changes.lock();
        match changes.get_mut(dir) {
            Some(change) => change.made += 1,
            None => {
                changes.insert(dir.to_owned(), Changes { made: 1, synced: 0 });
            }
        }
    }

    /// Syncs the parent of `dir` and then `dir` itself.
    pub(crate) fn sync(&self, shared: &Shared, dir: &Path) -> Result<()> {
        if let Some(parent) = dir.parent() {
            self.sync_one(shared, parent)?;
        }
        self.sync_one(shared, dir)
    }

    fn sync_one(&self, shared: &Shared, dir: &Path) -> Result<()> {
        let made = match self.changes.lock().get(dir) {
            Some(change) if change.made > change.synced => change.made,
            _ => return Ok(()),
        };
        shared
            .sync_dir(dir)
            .map_err(Error::io(format!("syncing directory {}", dir.display())))?;
        if let Some(change) = self.changes.lock().get_mut(dir) {
            change.synced = change.synced.max(made);
        }
        Ok(())
    }

    /// Syncs every directory that changed.
    pub(crate) fn sync_all(&self, shared: &Shared) -> Result<()> {
        let due: Vec<PathBuf> = {
            let changes = self.changes.lock();
            let due = changes.iter().filter(|(_, c)| c.made > c.synced);
            due.map(|(dir, _)| dir.clone()).collect()
        };
        due.iter().try_for_each(|dir| self.sync_one(shared, dir))
    }

    /// Stops tracking a removed directory.
    pub(crate) fn untrack(&self, dir: &Path) {
        self.changes.lock().remove(dir);
    }
}
