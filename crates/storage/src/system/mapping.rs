//! Memory maps and the `sync_file_range` write-back hint.
//!
//! Maps are shared and read-only. Their bytes change only through file writes, which
//! `MappedFile::bytes` forbids within a borrowed range. Pages past the end of the file may be
//! mapped but must not be accessed (SIGBUS).

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::sync::{Arc, OnceLock, Weak};
use std::{io, slice};

use bytes::Bytes;
use memmap2::{Advice, MmapOptions, MmapRaw};

use super::seccomp::permits_mincore;
use super::zero_copy::Registration;

/// A memory map that starts at the beginning of a file. Its length is independent of the file's
/// length.
#[derive(Debug)]
pub(crate) struct Mapping {
    /// Declared first, so that it is dropped before the memory is unmapped.
    registration: OnceLock<Registration>,
    /// A map does not keep its descriptor open.
    file: Weak<File>,
    raw: MmapRaw,
    /// The mapped length in bytes. Stored separately because `raw` reports 1 for an empty map on
    /// some systems.
    len: usize,
}

impl Mapping {
    /// Maps `[0, len)` of the file for reading.
    pub(crate) fn new(file: &Arc<File>, len: u64) -> io::Result<Self> {
        let len = usize::try_from(len)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "map exceeds memory"))?;
        let raw = MmapOptions::new().len(len).map_raw_read_only(&**file)?;
        Ok(Self {
            registration: OnceLock::new(),
            file: Arc::downgrade(file),
            raw,
            len,
        })
    }

    /// Lets slices of this map be sent without a copy.
    pub(crate) fn register(&self) {
        let address = self.raw.as_ptr().addr();
        self.registration
            .get_or_init(|| Registration::new(address, self.len, self.file.clone()));
    }

    pub(crate) fn mapped_bytes(&self) -> usize {
        self.len
    }

    /// Returns the bytes in `range` as a slice that keeps the map alive.
    ///
    /// # Panics
    /// If the range exceeds the map.
    pub(crate) fn slice(self: Arc<Self>, range: Range<usize>) -> Bytes {
        if range.is_empty() {
            return Bytes::new();
        }
        assert!(range.end <= self.len, "{range:?} exceeds the map");
        Bytes::from_owner(MapSlice {
            map: self,
            from: range.start,
            len: range.len(),
        })
    }

    /// Whether all pages of a range are in the page cache. Without `mincore`, loads them instead,
    /// which may wait for the disk.
    pub(crate) fn is_resident(&self, range: Range<usize>) -> bool {
        assert!(range.end <= self.len, "{range:?} exceeds the map");
        if !permits_mincore() {
            return !self
                .populate(range)
                .is_err_and(|error| error.raw_os_error() == Some(libc::EFAULT));
        }
        self.all_pages_are(range, true)
    }

    /// Whether no page is in the page cache. Needs `mincore`.
    pub(crate) fn is_evicted(&self) -> bool {
        self.all_pages_are(0..self.len, false)
    }

    fn all_pages_are(&self, range: Range<usize>, resident: bool) -> bool {
        let page = rustix::param::page_size();
        let from = range.start / page * page;
        let mut pages = vec![0; (range.end - from).div_ceil(page)];
        // SAFETY: the range lies in the mapping and is not accessed. `pages` has the one byte per
        // page that the call writes.
        let status = unsafe {
            let start = self.raw.as_mut_ptr().add(from);
            libc::mincore(start.cast(), range.end - from, pages.as_mut_ptr())
        };
        status == 0 && pages.iter().all(|page| page & 1 == u8::from(resident))
    }

    /// Maps the pages of a range. Reports EFAULT instead of raising SIGBUS. Kernels before 5.14
    /// report EINVAL.
    pub(crate) fn populate(&self, range: Range<usize>) -> io::Result<()> {
        (self.raw).advise_range(Advice::PopulateRead, range.start, range.len())
    }

    /// Applies `advice` to the mapped part of the range. Errors are harmless and ignored.
    pub(crate) fn hint(&self, from: u64, len: usize, advice: Advice) {
        let from = usize::try_from(from).map_or(self.len, |from| from.min(self.len));
        let len = len.min(self.len - from);
        if len > 0 {
            let _ = self.raw.advise_range(advice, from, len);
        }
    }
}

/// Starts write-back of `[from, to)`. Unlike a sync, this does not commit the file system's journal.
/// Only a call that `waits` consumes a write-back error that the next sync would report.
pub(crate) fn write_back(file: &File, from: u64, to: u64, waits: bool) -> std::io::Result<()> {
    // The system call would interpret a length of 0 as the rest of the file.
    let (Ok(from), Ok(len @ 1..)) = (i64::try_from(from), i64::try_from(to.saturating_sub(from)))
    else {
        return Ok(());
    };
    let flags = match waits {
        true => libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER,
        false => libc::SYNC_FILE_RANGE_WRITE,
    };
    // SAFETY: the call takes no pointers, and the descriptor is open while `file` is borrowed.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), from, len, flags) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// The backing owner of a [`Bytes`]: a byte range and a reference that keeps the range mapped.
struct MapSlice {
    map: Arc<Mapping>,
    from: usize,
    len: usize,
}

impl AsRef<[u8]> for MapSlice {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `Mapping::slice` checked `from + len <= map.len`, so the range lies in one
        // mapping, which `self.map` keeps alive while `self` is borrowed. `u8` has no alignment
        // requirement and no invalid values. Callers of `MappedFile::bytes` must ensure that the
        // range is within the file and is not written while slices of it exist. The log upholds
        // this: it never overwrites a live segment, and the pool accepts only files with no
        // remaining maps.
        unsafe { slice::from_raw_parts(self.map.raw.as_ptr().add(self.from), self.len) }
    }
}
