//! Writes and syncs the journal's ring from several threads.
//!
//! Invariants:
//! - Writes that bypass the page cache overlap each other, but not writes through it.
//! - Syncs do not overlap, and none succeeds after one has failed. The kernel reports a failed
//!   write to only one sync, which may not be that of the thread that wrote.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use timberline_runtime::sync::{Mutex, RwLock};

use crate::disk::DiskFile;
use crate::error::{Error, Result};

#[derive(Debug)]
pub(crate) struct Writer {
    file: Arc<dyn DiskFile>,
    len: u64,
    writing: RwLock<()>,
    /// The number of calls of [`Writer::sync`].
    requested: AtomicU64,
    /// How many of those calls preceded the last sync, or the error of that sync.
    synced: Mutex<Result<u64, String>>,
}

impl Writer {
    pub(super) fn new(file: Arc<dyn DiskFile>, len: u64) -> Writer {
        Writer {
            file,
            len,
            writing: RwLock::default(),
            requested: AtomicU64::new(0),
            synced: Mutex::new(Ok(0)),
        }
    }

    /// Writes a padded group commit at an absolute position. It is synced immediately and is rarely
    /// read, so caching it would only cost CPU time.
    pub(crate) fn write(&self, at: u64, bytes: &[u8]) -> Result<()> {
        let _shared = self.writing.read();
        self.wrap(at, bytes, |pos, part| self.file.write_device_at(pos, part))
    }

    /// Writes to the page cache at an absolute position.
    pub(super) fn write_cached(&self, at: u64, bytes: &[u8]) -> Result<()> {
        let _exclusive = self.writing.write();
        self.wrap(at, bytes, |pos, part| self.file.write_at(pos, &[part]))
    }

    fn wrap(
        &self,
        at: u64,
        bytes: &[u8],
        write: impl Fn(u64, &[u8]) -> io::Result<()>,
    ) -> Result<()> {
        let at = at % self.len;
        let (first, rest) = bytes.split_at(bytes.len().min((self.len - at) as usize));
        [(at, first), (0, rest)]
            .into_iter()
            .filter(|(_, part)| !part.is_empty())
            .try_for_each(|(pos, part)| write(pos, part))
            .map_err(Error::io("writing the journal"))
    }

    /// Makes the completed writes durable. Callers that wait for the same sync share the next one.
    pub(crate) fn sync(&self) -> Result<()> {
        let request = self.requested.fetch_add(1, Ordering::SeqCst) + 1;
        let mut synced = self.synced.lock();
        let result = match &*synced {
            Err(error) => Err(io::Error::other(error.clone())),
            Ok(covered) if *covered >= request => Ok(()),
            Ok(_) => {
                let covered = self.requested.load(Ordering::SeqCst);
                let result = self.file.sync();
                *synced = result
                    .as_ref()
                    .map(|()| covered)
                    .map_err(ToString::to_string);
                result
            }
        };
        result.map_err(Error::io("syncing the journal"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, FaultDisk, OpenMode};

    #[test]
    fn a_failed_sync_also_fails_the_other_writers() {
        let disk = FaultDisk::new(1);
        let file = disk.open(Path::new("journal"), OpenMode::CreateNew);
        let writer = Writer::new(file.unwrap(), 1 << 20);
        writer.write(0, &[1; 4096]).unwrap();
        writer.write(4096, &[2; 4096]).unwrap();
        disk.fail_next_sync("journal");
        assert!(writer.sync().is_err());
        assert!(writer.sync().is_err());
    }
}
