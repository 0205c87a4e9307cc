//! The temporary directory of an ephemeral broker.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const PREFIX: &str = "timberline-ephemeral-";
/// Created after the directory is locked. An unlocked directory with this file has lost its owner.
const MARKER: &str = "delete-if-unlocked";

/// A directory that is deleted when dropped or, if this process is killed, by the next one.
pub(super) struct Scratch {
    pub(super) path: PathBuf,
    _lock: File,
}

impl Scratch {
    pub(super) fn create(parent: &Path) -> io::Result<Scratch> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let is_own = |meta: fs::Metadata| {
                meta.is_dir() && meta.uid() == rustix::process::geteuid().as_raw()
            };
            if entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.metadata().is_ok_and(is_own)
                && entry.path().join(MARKER).exists()
            {
                drop(Scratch::lock(entry.path()));
            }
        }
        let dir = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let scratch = Scratch::lock(dir.keep())?;
        File::create(scratch.path.join(MARKER))?;
        Ok(scratch)
    }

    fn lock(path: PathBuf) -> io::Result<Scratch> {
        let lock = File::open(&path)?;
        lock.try_lock()?;
        Ok(Scratch { path, _lock: lock })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Storage threads may still be creating files.
        for _ in 0..50 {
            match fs::remove_dir_all(&self.path) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                    std::thread::sleep(Duration::from_millis(20))
                }
                _ => return,
            }
        }
    }
}
