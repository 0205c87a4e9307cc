//! A deterministic in-memory disk that simulates crashes, power loss, a full disk, corruption and
//! failed syncs.
//!
//! Each 512-byte sector and directory entry has a cached state and a device state. A sync copies
//! to the device what was dirty at its start, and nothing that was written while it ran. A *power loss*
//! discards the cache and leaves each unsynced sector and entry old or new, whereas a *kill* preserves the cache.
//!
//! Calls share one lock and use no clock, so a single-threaded run is determined by its seed. The
//! model has these simplifications:
//! - A reservation is as durable as the file length.
//! - An interrupted write applies a prefix of its sectors, and an interrupted sync a random subset.
//!   Other interrupted calls have no effect.
//! - A removed file's data stays on the device until the removal is durable, but its space is free at
//!   once. ext4 also makes the removal durable rather than fail an allocation.
//! - A sector's versions between two syncs reach the device only through [`FaultDisk::writeback`].
//! - A failed sync also reports the loss of sectors that a concurrent sync then writes.

mod content;
mod ranges;
mod rng;
mod state;
mod tree;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use timberline_runtime::sync::Mutex;
use timberline_runtime::{FaultPoint, fault_point};

use self::content::View;
use self::state::DiskState;
use self::tree::Ino;
use super::{
    DirEntry, DirLock, Disk, DiskFile, MapAdvice, MappedFile, OpenMode, SECTOR, map_range,
};

pub use self::state::{DiskStats, Fault, is_crashed};

/// The maximum file length. Larger writes and lengths are rejected, as in the kernel.
const MAX_FILE_LEN: u64 = i64::MAX as u64;

/// An in-memory disk with fault injection. Clones are handles to the same disk.
#[derive(Clone, Debug)]
pub struct FaultDisk {
    state: Arc<Mutex<DiskState>>,
    /// Set while [`FaultDisk::hold_slices`] runs.
    holding: Arc<Mutex<Option<HeldSlices>>>,
}

/// Slices that keep their maps alive, as those of a real disk do.
#[derive(Debug, Default)]
pub struct HeldSlices(Vec<(Arc<FaultMap>, u64, Bytes)>);

impl HeldSlices {
    /// Whether the files still contain these bytes, or the process has died. On a real disk, a
    /// write to the file would change the slice.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        self.0.iter().all(|(map, from, was)| {
            let mut bytes = vec![0; was.len()];
            let read = map.handle.with(|state, ino| {
                state.tree.file(ino)?.read(*from, &mut bytes, View::Cache);
                Ok(())
            });
            read.is_err() || *was == bytes
        })
    }
}

impl FaultDisk {
    /// An empty disk: only the root directory exists. The seed decides every random choice.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(DiskState::new(seed))),
            holding: Arc::default(),
        }
    }

    /// Returns an independent copy of the disk and its cache, with a new seed and no handles or
    /// locks. Used to explore alternative outcomes or restore an earlier state.
    #[must_use]
    pub fn fork(&self, seed: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(self.state.lock().fork(seed))),
            holding: Arc::default(),
        }
    }

    /// Returns a copy of the disk after a power loss that no unsynced change survives. The copy has no
    /// size limit and no scheduled faults.
    #[must_use]
    pub fn durable_copy(&self) -> Self {
        let copy = self.fork(0);
        let mut state = copy.state.lock();
        state.tree.files_mut().for_each(|file| file.lose_unsynced());
        state.tree.lose_unsynced_entries();
        state.stats.power_losses += 1;
        state.clear_scheduled();
        (state.capacity, state.map_error) = (None, None);
        drop(state);
        copy
    }

    /// Reads what is durable of a file. All other bytes are zeros.
    #[must_use]
    pub fn read_durable(&self, path: &Path, pos: u64, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        if let Some(file) = self.state.lock().tree.durable_file(path) {
            file.read(pos, &mut bytes, View::Durable);
        }
        bytes
    }

    /// Runs `read` and retains the slices that it takes from memory maps. Slices taken at other
    /// times are copies that do not keep a map alive.
    #[must_use]
    pub fn hold_slices(&self, read: impl FnOnce()) -> HeldSlices {
        *self.holding.lock() = Some(HeldSlices::default());
        read();
        self.holding.lock().take().unwrap_or_default()
    }

    /// Crashes the disk after `ops` more operations. All later calls fail (see [`is_crashed`])
    /// until [`FaultDisk::kill`] or [`FaultDisk::power_loss`].
    ///
    /// An operation is a sector write, the start, middle or end of a sync, or a change to a
    /// directory, length or reservation.
    pub fn crash_after(&self, ops: u64) {
        self.state.lock().ops_until_crash = Some(ops);
    }

    /// Whether the crash scheduled by [`FaultDisk::crash_after`] has occurred.
    #[must_use]
    pub fn crashed(&self) -> bool {
        self.state.lock().crashed
    }

    /// Simulates killing the process: invalidates handles and maps and releases locks. The page
    /// cache survives.
    pub fn kill(&self) {
        self.state.lock().kill();
    }

    /// Simulates a power loss. Like [`FaultDisk::kill`], but each unsynced sector, length and
    /// directory entry may also revert.
    pub fn power_loss(&self) {
        self.state.lock().power_loss();
    }

    /// Background writeback of up to `sectors` random dirty sectors.
    pub fn writeback(&self, sectors: u64) {
        self.state.lock().writeback(sectors);
    }

    /// Simulates the kernel evicting clean pages from the page cache, so that later reads return
    /// the device's content.
    pub fn evict_clean(&self) {
        let mut state = self.state.lock();
        state.tree.files_mut().for_each(|file| file.evict_clean());
    }

    /// Schedules a fault for a call on a path that contains `path_part`, after skipping `skip`
    /// matching calls. The fault triggers once and stays scheduled across a kill or power loss.
    ///
    /// # Panics
    /// If 4,096 faults are already pending.
    pub fn inject(&self, fault: Fault, path_part: &str, skip: u64) {
        self.state.lock().schedule(fault, path_part, skip);
    }

    /// Cancels all pending injected faults.
    pub fn forget_planned(&self) {
        self.state.lock().clear_scheduled();
    }

    /// Makes the next sync of a matching path fail with EIO and mark its sectors clean. At least
    /// one sector does not reach the device, but all remain in the cache.
    pub fn fail_next_sync(&self, path_part: &str) {
        self.inject(Fault::SyncError, path_part, 0);
    }

    /// Makes the next sync of a matching path report success but lose at least one sector, if any
    /// was dirty.
    pub fn lose_next_sync(&self, path_part: &str) {
        self.inject(Fault::SyncLies, path_part, 0);
    }

    /// Reads of the sector, and writes of a part of it, fail with EIO until [`FaultDisk::heal`] or
    /// a write of the whole sector.
    pub fn bad_sector(&self, path: &Path, sector: u64) -> io::Result<()> {
        self.change(path, |file| file.bad.insert(sector)).map(drop)
    }

    /// Makes every sector of the file readable again.
    pub fn heal(&self, path: &Path) -> io::Result<()> {
        self.change(path, |file| file.bad.clear())
    }

    /// Corrupts one to eight bytes of a sector, chosen by `seed`, on the device and in the cache.
    /// Bytes past the end of the file are unaffected.
    pub fn rot(&self, path: &Path, sector: u64, seed: u64) -> io::Result<()> {
        self.change(path, |file| file.corrupt_sector(sector, seed))?;
        self.state.lock().stats.rotten += 1;
        Ok(())
    }

    /// Makes every new mapping fail with this error. `None` disables the fault.
    pub fn fail_maps(&self, kind: Option<io::ErrorKind>) {
        self.state.lock().map_error = kind;
    }

    /// Limits the disk's size, or removes the limit with `None`. Existing allocations are
    /// unaffected.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Simulates another process durably truncating or extending the file.
    pub fn truncate_outside(&self, path: &Path, len: u64) -> io::Result<()> {
        self.change(path, |file| file.set_len_durably(len))
    }

    /// Simulates another process durably overwriting bytes within the file.
    pub fn overwrite_outside(&self, path: &Path, pos: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(path, |file| {
            let keep = file.len().saturating_sub(pos).min(bytes.len() as u64) as usize;
            file.overwrite_durably(pos, &bytes[..keep]);
        })
    }

    /// Simulates another process durably removing the file.
    pub fn delete_outside(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let key = state.tree.parent(path)?;
        let ino = state.tree.find(path)?;
        state.tree.file(ino)?;
        state.tree.remove(&key)?;
        state.tree.sync_entry(&key)
    }

    /// Every file with its length as the process sees it, sorted by path.
    #[must_use]
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let state = self.state.lock();
        let paths = state.tree.paths().into_iter();
        paths
            .map(|(path, ino)| {
                let len = state.tree.file(ino).map_or(0, |file| file.len());
                (path, len)
            })
            .collect()
    }

    /// The file's bytes as the page cache shows them, unreadable sectors included.
    pub fn raw(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.raw_view(path, View::Cache)
    }

    /// The file's bytes as a direct read would show them, unreadable sectors included.
    pub fn raw_device(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.raw_view(path, View::Direct)
    }

    /// Returns counters of the operations and faults so far.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        self.state.lock().stats.clone()
    }

    /// Hashes the disk's whole state, including the random number generator. Identical simulated
    /// runs produce identical hashes.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        self.state.lock().hash()
    }

    /// Syncs a file or a directory, and calls `during` between the start and the end of the sync.
    #[cfg(test)]
    pub(super) fn sync_around(&self, path: &str, during: impl FnOnce()) -> io::Result<()> {
        let path = Path::new(path);
        self.handle(path)?.sync(path, || {
            during();
            Ok(())
        })
    }

    fn handle(&self, path: &Path) -> io::Result<Handle> {
        let mut state = self.state.lock();
        state.alive()?;
        let ino = state.tree.find(path)?;
        state.tree.opened(ino);
        Ok(Handle {
            disk: self.clone(),
            ino,
            epoch: state.epoch,
        })
    }

    /// Applies a test-controlled change to a file, even if the disk has crashed.
    fn change<T>(
        &self,
        path: &Path,
        change: impl FnOnce(&mut content::Content) -> T,
    ) -> io::Result<T> {
        let mut state = self.state.lock();
        let ino = state.tree.find(path)?;
        Ok(change(state.tree.file_mut(ino)?))
    }

    fn raw_view(&self, path: &Path, view: View) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        let file = state.tree.file(state.tree.find(path)?)?;
        let mut bytes = vec![0; file.len() as usize];
        file.read(0, &mut bytes, view);
        Ok(bytes)
    }
}

impl Disk for FaultDisk {
    fn cache_id(&self, _: &Path) -> Option<Vec<u8>> {
        Some(self.state.lock().stats.power_losses.to_string().into())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        let ino = state.open(path, mode)?;
        state.tree.opened(ino);
        Ok(Arc::new(FaultFile {
            handle: Handle {
                disk: self.clone(),
                ino,
                epoch: state.epoch,
            },
            path: path.to_owned(),
            writable: mode != OpenMode::ReadOnly,
        }))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.state.lock().remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.state.lock().rename(from, to)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.state.lock().create_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.state.lock().remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.state.lock().list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let handle = self.handle(path)?;
        handle.with(|state, ino| state.tree.dir(ino).map(drop))?;
        handle.sync(path, || fault_point(FaultPoint::DiskSync))
    }

    fn lock(&self, path: &Path) -> io::Result<DirLock> {
        let mut state = self.state.lock();
        let (ino, id) = state.take_lock(path)?;
        Ok(DirLock::new(HeldLock {
            disk: self.clone(),
            ino,
            id,
        }))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let state = self.state.lock();
        state.alive()?;
        state.tree.find(path)?;
        Ok(state.free_bytes())
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let state = self.state.lock();
        state.alive()?;
        state.tree.find(path)?;
        Ok(state.total_bytes())
    }
}

/// A lock that is released on drop.
#[derive(Debug)]
struct HeldLock {
    disk: FaultDisk,
    ino: Ino,
    id: u64,
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        self.disk.state.lock().free_lock(self.ino, self.id);
    }
}

/// A reference to an inode that keeps it alive, until the process dies.
#[derive(Debug)]
struct Handle {
    disk: FaultDisk,
    ino: Ino,
    epoch: u64,
}

impl Handle {
    /// Runs `call` if the process that opened the handle still lives.
    fn with<T>(&self, call: impl FnOnce(&mut DiskState, Ino) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        state.alive()?;
        if state.epoch != self.epoch {
            return Err(state::crashed_error());
        }
        call(&mut state, self.ino)
    }

    /// Syncs the file or directory. Other threads can use the disk during `wait`.
    fn sync(&self, path: &Path, wait: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let id = self.with(|state, ino| state.tree.begin_sync(ino))?;
        let waited = wait();
        self.with(|state, ino| {
            let result = waited.and_then(|()| match state.tree.dir(ino) {
                Ok(_) => state.sync_dir(ino, path, id),
                Err(_) => state.sync_file(ino, path, id),
            });
            state.tree.end_sync(ino, id);
            result
        })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.epoch == self.epoch {
            state.tree.closed(self.ino);
        }
    }
}

#[derive(Debug)]
struct FaultFile {
    handle: Handle,
    /// The path at open time, used to match injected faults.
    path: PathBuf,
    writable: bool,
}

impl FaultFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.writable {
            Ok(())
        } else {
            Err(rustix::io::Errno::BADF.into())
        }
    }

    fn read(&self, pos: u64, buf: &mut [u8], view: View) -> io::Result<usize> {
        self.handle
            .with(|state, ino| state.read(ino, &self.path, pos, buf, view))
    }
}

impl DiskFile for FaultFile {
    fn write_at(&self, pos: u64, bufs: &[&[u8]]) -> io::Result<()> {
        self.check_writable()?;
        self.handle
            .with(|state, ino| state.write(ino, &self.path, pos, &bufs.concat()))
    }

    fn read_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.read(pos, buf, View::Cache)
    }

    fn read_device_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.read(pos, buf, View::Direct)
    }

    fn sync(&self) -> io::Result<()> {
        self.handle
            .sync(&self.path, || fault_point(FaultPoint::DiskSync))
    }

    /// Writes back an arbitrary, possibly empty, set of sectors.
    fn start_write_back(&self, _from: u64, _to: u64) {
        let _ = self.handle.with(|state, ino| state.hint_write_back(ino));
    }

    fn len(&self) -> io::Result<u64> {
        self.handle
            .with(|state, ino| Ok(state.tree.file(ino)?.len()))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        self.handle.with(|state, ino| state.set_len(ino, len))
    }

    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        self.check_writable()?;
        self.handle
            .with(|state, ino| state.reserve(ino, &self.path, from, to))
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn MappedFile>> {
        self.handle.with(|state, ino| {
            usize::try_from(len).map_err(|_| ErrorKind::InvalidInput)?;
            state.map_error.map_or(Ok(()), Err)?;
            state.tree.opened(ino);
            Ok(())
        })?;
        Ok(Arc::new(FaultMap {
            handle: Handle {
                disk: self.handle.disk.clone(),
                ino: self.handle.ino,
                epoch: self.handle.epoch,
            },
            len,
        }))
    }
}

/// A simulated memory map. Each access copies the current content of the page cache.
#[derive(Debug)]
struct FaultMap {
    handle: Handle,
    len: u64,
}

impl MappedFile for FaultMap {
    /// # Panics
    /// If the range exceeds the map, or touches a page entirely past the end of the file, where a
    /// real map raises SIGBUS.
    fn bytes(self: Arc<Self>, from: u64, len: usize) -> Bytes {
        let range = map_range(self.len, from, len);
        let mut bytes = vec![0; range.len()];
        let read = self.handle.with(|state, ino| {
            let file = state.tree.file(ino)?;
            state.stats.mapped_bad_sectors += u64::from(file.overlaps_bad_sector(from, len));
            file.read(from, &mut bytes, View::Cache);
            Ok(file.len())
        });
        match read {
            Ok(file_len) => assert!(
                len == 0 || from + len as u64 <= file_len.next_multiple_of(PAGE),
                "slice of {len} bytes at {from} of a file of {file_len} bytes: SIGBUS"
            ),
            // The simulated process has crashed. Threads that are still running read zeros.
            Err(_) => bytes.fill(0),
        }
        let bytes = Bytes::from(bytes);
        if let Some(held) = &mut *self.handle.disk.holding.lock() {
            held.0.push((Arc::clone(&self), from, bytes.clone()));
        }
        bytes
    }

    fn is_resident(&self, from: u64, len: usize) -> bool {
        self.load(from, len).is_ok()
    }

    fn load(&self, from: u64, len: usize) -> io::Result<()> {
        let is_bad = self.handle.with(|state, ino| {
            let file = state.tree.file(ino)?;
            let is_past_end = from + len as u64 > file.len().next_multiple_of(PAGE);
            Ok(is_past_end || file.overlaps_bad_sector(from, len))
        });
        match is_bad {
            Ok(true) => Err(rustix::io::Errno::IO.into()),
            _ => Ok(()),
        }
    }

    fn len(&self) -> u64 {
        self.len
    }

    fn advise(&self, _from: u64, _len: usize, _advice: MapAdvice) {}
}

/// The page size. A mapping is accessible up to the end of the page in which the file ends.
const PAGE: u64 = 8 * SECTOR as u64;
