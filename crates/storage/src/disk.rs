//! The [`Disk`] abstraction, through which this crate performs all storage I/O.
//!
//! [`RealDisk`] uses the operating system. `FaultDisk`, which only tests compile, is a
//! deterministic in-memory disk that simulates power loss, a full disk, corruption and failed
//! syncs. Both pass the same conformance suite.
//!
//! Invariants:
//! - *Nothing is durable before a sync.* File content and length need [`DiskFile::sync`]. Creating,
//!   removing or renaming a file needs [`Disk::sync_dir`] of its directory.
//! - *A failed sync is final.* The page cache may keep showing bytes that the device lacks, which
//!   only [`DiskFile::read_device_at`] reveals. Retrying the sync proves nothing.
//! - After a power loss, each 512-byte [`SECTOR`] is entirely old or entirely new, independently of
//!   other sectors.
//! - A full disk always yields [`io::ErrorKind::StorageFull`]. A read past the end of a file is
//!   short, not an error.
//!
//! Callers handle buffering, checksums and retries, and add paths to errors. All calls block.

mod cache_id;
#[cfg(feature = "fault-disk")]
pub mod fault;
mod quota;
mod real;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::fmt::{self, Debug};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

pub use crate::system::zero_copy::FileRange;
#[cfg(feature = "fault-disk")]
pub use fault::{FaultDisk, HeldSlices};
pub use real::{RealDisk, ignores_syncs, is_in_memory};

/// The size in bytes of a write that is atomic under power loss.
pub const SECTOR: usize = 512;

/// How [`Disk::open`] treats presence and absence of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OpenMode {
    /// Read and write; the file must exist (`NotFound`).
    Existing,
    /// Read and write; the file must not exist (`AlreadyExists`) and is created empty.
    CreateNew,
    /// Read and write; created empty when missing.
    CreateOrOpen,
    /// Read only; the file must exist (`NotFound`). Every change through the handle is an error.
    ReadOnly,
}

/// One entry of a directory, see [`Disk::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// The entry's name. Invalid UTF-8 is replaced, so such a file can be reported but not opened
    /// by this name.
    pub name: String,
    /// Whether the entry is a directory.
    pub is_dir: bool,
    /// Length in bytes of a file; 0 for a directory.
    pub len: u64,
}

/// An exclusive lock that is released when dropped or when the process exits for any reason.
pub struct DirLock {
    _held: Box<dyn Any + Send + Sync>,
    presence_check: Box<dyn Fn() -> bool + Send + Sync>,
}

impl DirLock {
    /// Wraps a guard, which must release the lock when dropped.
    #[cfg(feature = "fault-disk")]
    fn new(held: impl Any + Send + Sync) -> Self {
        Self::with_presence_check(held, || true)
    }

    /// Wraps a lock whose file or directory may be removed while it is held.
    fn with_presence_check(
        held: impl Any + Send + Sync,
        presence_check: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            _held: Box::new(held),
            presence_check: Box::new(presence_check),
        }
    }

    /// Whether the locked file or directory is still at its path.
    pub fn is_there(&self) -> bool {
        (self.presence_check)()
    }
}

impl Debug for DirLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DirLock")
    }
}

/// A tree of directories and files.
pub trait Disk: Send + Sync + Debug + 'static {
    /// Opens or creates a file. A new file's entry is durable only after [`Disk::sync_dir`].
    /// Opening a directory fails with `IsADirectory`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;

    /// Removes the file's directory entry. Open handles and memory maps stay valid, and the space
    /// is freed once all of them are dropped.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Atomically renames a file within the file system, replacing any existing target. The rename
    /// is durable only after [`Disk::sync_dir`] of both directories; an earlier power loss leaves
    /// either the old or the new name. A power loss between the two syncs may also leave both names
    /// or neither, so sync the target directory first.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Creates a directory, but not its parents. Succeeds if the directory already exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory (`DirectoryNotEmpty` otherwise).
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// The directory's entries, sorted by name.
    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>>;

    /// Makes the directory's entries durable. Does not sync file contents, subdirectories or the
    /// directory's entry in its parent.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Exclusively locks an existing directory or a lock file, which is created if missing. Returns
    /// `WouldBlock` if any process, including this one, holds the lock.
    fn lock(&self, path: &Path) -> io::Result<DirLock>;

    /// Bytes that this process may still allocate on the file system that holds `path`; 0 when no
    /// file can be made there.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Size in bytes of the file system that holds `path`.
    fn total_bytes(&self, path: &Path) -> io::Result<u64>;

    /// An ID that changes whenever the file system that holds `path` loses its page cache: with a reboot,
    /// and when it is mounted again. `None` if it is unknown.
    fn cache_id(&self, path: &Path) -> Option<Vec<u8>>;
}

/// An open file. Positions and lengths are in bytes; calls from several threads may overlap.
pub trait DiskFile: Send + Sync + Debug {
    /// Writes all of `bufs` contiguously at `pos`, extending the file if necessary. After an error,
    /// any part of the range may have been written.
    fn write_at(&self, pos: u64, bufs: &[&[u8]]) -> io::Result<()>;

    /// Like [`DiskFile::write_at`], but bypasses the page cache if the range consists of whole pages
    /// and the file system allows it. A sync is still required. May run concurrently only with
    /// writes of this kind to other pages.
    fn write_device_at(&self, pos: u64, buf: &[u8]) -> io::Result<()> {
        self.write_at(pos, &[buf])
    }

    /// Reads through the page cache. Fills `buf` unless the file ends; returns the bytes read.
    fn read_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Reads from the device, bypassing pages that a failed sync left clean but unwritten. No
    /// alignment is required. Dirty bytes are written back first, so they are visible without being
    /// durable. Falls back to [`DiskFile::read_at`] if direct I/O is unsupported, which is reported
    /// once per disk.
    fn read_device_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize>;

    /// Makes all earlier writes durable, along with the file length needed to read them. A failed
    /// sync must not be retried: see the module's invariants.
    fn sync(&self) -> io::Result<()>;

    /// Starts asynchronous write-back of `[from, to)`. This is only a hint; the next sync reports
    /// any error.
    fn start_write_back(&self, from: u64, to: u64);

    /// Writes `[from, to)` to the device and waits, without making it durable. An error counts as a
    /// failed sync, because the next sync may not report it again.
    fn write_back(&self, from: u64, to: u64) -> io::Result<()> {
        self.start_write_back(from, to);
        Ok(())
    }

    /// Divides `range` into parts of `step` bytes, and returns those that are known to lack a page
    /// in the page cache.
    fn uncached_parts(&self, range: Range<u64>, step: usize) -> Vec<Range<u64>> {
        let _ = (range, step);
        Vec::new()
    }

    /// Hints that clean pages below `to` may be evicted from the page cache.
    fn drop_cached(&self, to: u64) {
        let _ = to;
    }

    /// Removes the file from the page cache. Returns false if a page remains, as it does while a
    /// socket refers to it.
    fn evict(&self) -> bool {
        true
    }

    /// Current length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file, or extends it with zeros without reserving space. Truncating a mapped
    /// range that is in use violates the contract of [`MappedFile::bytes`].
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Reserves space for `[from, to)`, extending the file if necessary. Existing content is
    /// preserved and unwritten bytes read as zeros. `StorageFull` leaves length and content
    /// unchanged, although holes made by `set_len` may have been allocated. Must not run
    /// concurrently with writes past the current length.
    fn reserve(&self, from: u64, to: u64) -> io::Result<()>;

    /// Memory-maps the first `len` bytes. The map may extend past the end of the file, and the file
    /// may grow while mapped. Fails with `OutOfMemory` if the address space is limited, or
    /// `Unsupported` if the file system does not support memory maps.
    fn map(&self, len: u64) -> io::Result<Arc<dyn MappedFile>>;
}

/// How a range of a map will be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MapAdvice {
    /// No particular order.
    Normal,
    /// Random access: do not read ahead.
    Random,
    /// From front to back: read far ahead.
    Sequential,
    /// The range is needed soon: start reading now.
    WillNeed,
}

/// A read-only view of a file, which outlives the handle and the file's name.
pub trait MappedFile: Send + Sync + Debug {
    /// Returns the bytes `[from, from + len)`; the slice keeps the map alive. [`RealDisk`] does not
    /// copy.
    ///
    /// The caller guarantees that the range lies within the file, has been written, and is not
    /// written again while the slice lives. The range must be resident or loaded, because accessing
    /// an unreadable sector through the map kills the process.
    ///
    /// # Panics
    /// If the range exceeds the map. Callers compute positions themselves and never use unchecked
    /// positions from stored data.
    fn bytes(self: Arc<Self>, from: u64, len: usize) -> Bytes;

    /// Whether the range can be accessed without reading the disk. By default, every range can.
    fn is_resident(&self, from: u64, len: usize) -> bool {
        let _ = (from, len);
        true
    }

    /// Brings the range into memory. Fails with EIO where an access would kill the process, and
    /// with another error if the kernel cannot tell.
    fn load(&self, from: u64, len: usize) -> io::Result<()> {
        let _ = (from, len);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Lets [`FileRange::of`] find slices of this map. Their bytes must then not change until
    /// [`DiskFile::evict`] has succeeded.
    fn allow_zero_copy(&self) {}

    /// Length of the map in bytes, which may exceed the file's.
    fn len(&self) -> u64;

    /// Whether the map has no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Gives an access hint. The range is clamped to the map, and errors are ignored.
    fn advise(&self, from: u64, len: usize, advice: MapAdvice);
}

/// The range `[from, from + len)` as indexes of a map of `map_len` bytes.
fn map_range(map_len: u64, from: u64, len: usize) -> Range<usize> {
    let end = from.checked_add(len as u64);
    assert!(
        end.is_some_and(|end| end <= map_len),
        "slice of {len} bytes at {from} exceeds the map of {map_len} bytes"
    );
    // The map of `map_len` bytes exists in this address space, so positions within it fit in a
    // `usize`.
    let from = from as usize;
    from..from + len
}
