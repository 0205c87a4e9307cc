//! A replica's storage: a file and a thread that syncs all pending writes together.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use rustix::fs::{Advice, fadvise};

use crate::file::CopyFile;

/// Maximum number of writes waiting for a sync.
const UNSYNCED_WRITES: usize = 1024;

/// Bytes written so far, and the position below which cached pages may be dropped after the sync.
type Written = (u64, Option<NonZeroU64>);

/// A file and its write position.
pub(crate) struct Copy {
    file: CopyFile,
    /// Bytes written so far.
    position: u64,
    written: SyncSender<Written>,
    syncer: JoinHandle<io::Result<()>>,
}

impl Copy {
    /// `synced` is called with the synced position after each sync.
    pub(crate) fn new(
        file: CopyFile,
        synced: impl FnMut(u64) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Copy> {
        let (written, positions) = sync_channel(UNSYNCED_WRITES);
        let sync_file = file.file.try_clone()?;
        Ok(Copy {
            file,
            position: 0,
            written,
            syncer: std::thread::spawn(move || sync(&sync_file, &positions, synced)),
        })
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)?;
        self.position += bytes.len() as u64;
        let written = (self.position, self.file.droppable());
        self.written.send(written).map_err(io::Error::other)
    }

    /// Waits until all data is synced and returns the number of bytes written.
    pub(crate) fn finish(self) -> anyhow::Result<u64> {
        drop(self.written);
        crate::replica::joined(self.syncer.join())?;
        Ok(self.position)
    }
}

/// Group commit: each sync covers what was written while the last one ran.
fn sync(
    file: &File,
    written: &Receiver<Written>,
    mut synced: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    while let Ok(first) = written.recv() {
        let (position, droppable) = written.try_iter().last().unwrap_or(first);
        file.sync_data()?;
        synced(position)?;
        if droppable.is_some() {
            fadvise(file, 0, droppable, Advice::DontNeed)?;
        }
    }
    Ok(())
}
