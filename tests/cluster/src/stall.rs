//! A disk that blocks selected threads, to stall their event loops.

use std::io;
use std::path::Path;
use std::sync::Arc;

use timberline_runtime::sync::{Condvar, Mutex};
use timberline_storage::disk::{DirEntry, DirLock, Disk, DiskFile, MappedFile, OpenMode};

/// Blocks threads at their next disk call. They are named by prefixes, which `|` separates.
#[derive(Debug, Default)]
pub struct Gate {
    held: Mutex<Option<&'static str>>,
    freed: Condvar,
}

/// Releases the threads on drop.
pub struct Held(Arc<Gate>);

impl Drop for Held {
    fn drop(&mut self) {
        *self.0.held.lock() = None;
        self.0.freed.notify_all();
    }
}

impl Gate {
    pub fn hold(self: &Arc<Self>, thread: &'static str) -> Held {
        *self.held.lock() = Some(thread);
        Held(Arc::clone(self))
    }

    fn pass(&self) {
        let me = timberline_runtime::thread::current_name();
        let mut held = self.held.lock();
        let is_me = |prefix| me.as_ref().is_some_and(|name| name.starts_with(prefix));
        while held.is_some_and(|prefixes| prefixes.split('|').any(is_me)) {
            self.freed.wait(&mut held);
        }
    }
}

#[derive(Debug)]
pub struct StallDisk<D> {
    pub inner: D,
    pub gate: Arc<Gate>,
}

#[derive(Debug)]
struct StallFile {
    inner: Arc<dyn DiskFile>,
    gate: Arc<Gate>,
}

impl<D: Disk> Disk for StallDisk<D> {
    fn cache_id(&self, path: &Path) -> Option<Vec<u8>> {
        self.inner.cache_id(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.gate.pass();
        Ok(Arc::new(StallFile {
            inner: self.inner.open(path, mode)?,
            gate: Arc::clone(&self.gate),
        }))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.gate.pass();
        self.inner.remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.gate.pass();
        self.inner.rename(from, to)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.gate.pass();
        self.inner.create_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.gate.pass();
        self.inner.remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.gate.pass();
        self.inner.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<DirLock> {
        self.inner.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_bytes(path)
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.total_bytes(path)
    }
}

impl DiskFile for StallFile {
    fn write_at(&self, pos: u64, bufs: &[&[u8]]) -> io::Result<()> {
        self.gate.pass();
        self.inner.write_at(pos, bufs)
    }

    fn read_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.inner.read_at(pos, buf)
    }

    fn read_device_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.inner.read_device_at(pos, buf)
    }

    fn sync(&self) -> io::Result<()> {
        self.gate.pass();
        self.inner.sync()
    }

    fn start_write_back(&self, from: u64, to: u64) {
        self.inner.start_write_back(from, to);
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.gate.pass();
        self.inner.set_len(len)
    }

    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        self.gate.pass();
        self.inner.reserve(from, to)
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn MappedFile>> {
        self.inner.map(len)
    }
}
