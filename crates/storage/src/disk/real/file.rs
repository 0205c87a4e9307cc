//! An open file on the real disk, and its memory mapping.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use rustix::fs::{Advice, AtFlags, FallocateFlags, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use timberline_runtime::sync::Mutex;

use super::super::quota::Quota;
use super::super::{DiskFile, MapAdvice, MappedFile, map_range};
use super::{CACHE_UNIT_MAX, retry};
use crate::error::is_unreadable;
use crate::system::mapping::{self, Mapping};
use crate::system::seccomp::permits_mincore;

/// Maximum size of one direct read or write in bytes, which also limits the aligned buffer.
const DIRECT_CHUNK: usize = 1 << 20;

/// The buffer and file offset alignment for direct I/O. One memory page is a multiple of every
/// block size in use.
const DIRECT_ALIGN: usize = 4096;

/// Maximum number of buffers per `pwritev` call (Linux's IOV_MAX).
const MAX_IOV: usize = 1024;

/// An open file. Each direct read opens its own descriptor, because only recovery and scrubbing use
/// direct reads, and a permanent second descriptor would halve the number of segments that can be
/// open.
#[derive(Debug)]
pub(super) struct RealFile {
    pub(super) file: Arc<File>,
    /// Opened by the first direct write. `None` if that failed.
    pub(super) direct_writer: OnceLock<Option<Box<DirectWriter>>>,
    pub(super) direct_unsupported: Arc<AtomicBool>,
    pub(super) quota: Arc<Quota>,
}

/// A descriptor with `O_DIRECT`, and the aligned buffers that it requires.
#[derive(Debug)]
pub(super) struct DirectWriter {
    file: File,
    buffers: Mutex<Vec<AlignedBuf>>,
}

impl DirectWriter {
    pub(super) fn write(&self, mut pos: u64, bytes: &[u8]) -> io::Result<()> {
        // Allocators usually align large blocks.
        if bytes.as_ptr().addr().is_multiple_of(DIRECT_ALIGN) {
            return self.file.write_all_at(bytes, pos);
        }
        let mut buffer = self
            .buffers
            .lock()
            .pop()
            .unwrap_or_else(|| AlignedBuf::new(0));
        for chunk in bytes.chunks(DIRECT_CHUNK) {
            if buffer.first(chunk.len()).len() < chunk.len() {
                buffer = AlignedBuf::new(chunk.len().next_power_of_two());
            }
            let aligned = buffer.first(chunk.len());
            aligned.copy_from_slice(chunk);
            self.file.write_all_at(aligned, pos)?;
            pos += chunk.len() as u64;
        }
        self.buffers.lock().push(buffer);
        Ok(())
    }
}

impl RealFile {
    /// Reopens the file with `O_DIRECT` through its descriptor, because it may have been renamed.
    fn open_direct(&self, write: bool) -> io::Result<File> {
        if !self.has_direct_reads() {
            return Err(Errno::INVAL.into());
        }
        OpenOptions::new()
            .read(true)
            .write(write)
            .custom_flags(OFlags::DIRECT.bits() as i32)
            .open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }

    /// Returns false if the file system accepts `O_DIRECT` but still uses the page cache, as ext4
    /// does with `data=journal`. Linux reports this since 6.1; without a report, support is
    /// assumed.
    fn has_direct_reads(&self) -> bool {
        let wanted = StatxFlags::DIOALIGN;
        let stat = rustix::fs::statx(&self.file, c"", AtFlags::EMPTY_PATH, wanted);
        stat.is_ok_and(|stat| {
            let is_reported = StatxFlags::from_bits_retain(stat.stx_mask).contains(wanted);
            !is_reported || stat.stx_dio_mem_align > 0
        })
    }

    fn read_direct(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        let direct = self.open_direct(false)?;
        let align = DIRECT_ALIGN as u64;
        let mut bounce = AlignedBuf::new(buf.len());
        let mut done = 0;
        while done < buf.len() {
            let at = pos
                .checked_add(done as u64)
                .ok_or_else(|| io::Error::from(ErrorKind::InvalidInput))?;
            let start = at - at % align;
            let skip = (at - start) as usize;
            let want = (skip + buf.len() - done).next_multiple_of(DIRECT_ALIGN);
            let bytes = bounce.first(want);
            let read = retry(|| direct.read_at(bytes, start))?;
            // At the end of the file, the short last block is read again and yields no new bytes.
            if read <= skip {
                break;
            }
            let n = (read - skip).min(buf.len() - done);
            buf[done..done + n].copy_from_slice(&bytes[skip..skip + n]);
            done += n;
        }
        Ok(done)
    }

    fn read_cached(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            let at = pos
                .checked_add(done as u64)
                .ok_or_else(|| io::Error::from(ErrorKind::InvalidInput))?;
            match retry(|| self.file.read_at(&mut buf[done..], at))? {
                0 => break,
                n => done += n,
            }
        }
        Ok(done)
    }

    /// Reads intact sectors in single pages. Read-ahead allocates the page cache in larger units,
    /// and one bad sector fails a whole unit.
    pub(super) fn read_without_neighbors(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        let from = pos - pos % CACHE_UNIT_MAX;
        let to = (pos + buf.len() as u64).next_multiple_of(CACHE_UNIT_MAX);
        // These are only hints. Without them, the read fails again.
        let advise = |from, len, advice| {
            let _ = rustix::fs::fadvise(&self.file, from, std::num::NonZeroU64::new(len), advice);
        };
        for run in self.uncached_runs(from..to) {
            advise(run.start, run.end - run.start, Advice::DontNeed);
        }
        advise(0, 0, Advice::Random);
        let read = self.read_cached(pos, buf);
        advise(0, 0, Advice::Normal);
        read
    }

    /// Returns the runs of pages that may belong to a failed unit. The other pages must stay
    /// cached: a reader may hold a slice of one, and gets SIGBUS if it cannot be read again.
    fn uncached_runs(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut runs = self.uncached_parts(range.clone(), rustix::param::page_size());
        runs.dedup_by(|next, run| {
            let is_adjacent = run.end == next.start;
            if is_adjacent {
                run.end = next.end;
            }
            is_adjacent
        });
        // A read has just failed, so an empty result means that `mincore` cannot tell.
        if runs.is_empty() {
            runs.push(range);
        }
        runs
    }

    /// Fallback without direct I/O: drops the clean pages, then reads through the cache.
    fn read_dropping_cache(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        if !self.direct_unsupported.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "direct reads are unavailable: the file system does not support O_DIRECT (for example, ext4 with data=journal), /proc is not mounted, or statx is not allowed; after a failed sync, recovery cannot determine which data is on the device"
            );
        }
        // This is only a hint; mapped and dirty pages stay in the page cache.
        let _ = rustix::fs::fadvise(
            &self.file,
            pos,
            std::num::NonZeroU64::new(buf.len() as u64),
            Advice::DontNeed,
        );
        self.read_at(pos, buf)
    }
}

impl DiskFile for RealFile {
    fn write_at(&self, mut pos: u64, bufs: &[&[u8]]) -> io::Result<()> {
        if let [buf] = bufs {
            return self.file.write_all_at(buf, pos);
        }
        let mut slices: Vec<IoSlice<'_>> = bufs
            .iter()
            .filter(|buf| !buf.is_empty())
            .map(|buf| IoSlice::new(buf))
            .collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let batch = &rest[..rest.len().min(MAX_IOV)];
            let written = retry(|| Ok(rustix::io::pwritev(&self.file, batch, pos)?))?;
            if written == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            pos += written as u64;
            IoSlice::advance_slices(&mut rest, written);
        }
        Ok(())
    }

    fn write_device_at(&self, pos: u64, buf: &[u8]) -> io::Result<()> {
        let writer = self.direct_writer.get_or_init(|| {
            let (file, buffers) = (self.open_direct(true).ok()?, Mutex::default());
            Some(Box::new(DirectWriter { file, buffers }))
        });
        let is_aligned = (pos | buf.len() as u64).is_multiple_of(DIRECT_ALIGN as u64);
        let writer = writer.as_ref().filter(|_| is_aligned);
        match writer.map(|writer| writer.write(pos, buf)) {
            Some(written) if !written.as_ref().is_err_and(is_direct_unsupported) => written,
            _ => self.write_at(pos, &[buf]),
        }
    }

    fn read_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        match self.read_cached(pos, buf) {
            Err(error) if is_unreadable(&error) && self.read_direct(pos, buf).is_ok() => {
                self.read_without_neighbors(pos, buf)
            }
            other => other,
        }
    }

    fn read_device_at(&self, pos: u64, buf: &mut [u8]) -> io::Result<usize> {
        match self.read_direct(pos, buf) {
            // `NotFound` means that `/proc` is missing, for example in a chroot.
            Err(e) if is_direct_unsupported(&e) || e.kind() == ErrorKind::NotFound => {
                self.read_dropping_cache(pos, buf)
            }
            other => other,
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn start_write_back(&self, from: u64, to: u64) {
        let _ = mapping::write_back(&self.file, from, to, false);
    }

    fn write_back(&self, from: u64, to: u64) -> io::Result<()> {
        match mapping::write_back(&self.file, from, to, true) {
            // Some sandboxes lack the system call.
            Err(error) if error.kind() == ErrorKind::Unsupported => self.sync(),
            other => other,
        }
    }

    fn uncached_parts(&self, range: Range<u64>, step: usize) -> Vec<Range<u64>> {
        let end = range.end;
        let Some(Ok(map)) = permits_mincore().then(|| self.map(end)) else {
            return Vec::new();
        };
        let parts = range
            .step_by(step)
            .map(|from| from..end.min(from + step as u64));
        parts
            .filter(|part| !map.is_resident(part.start, (part.end - part.start) as usize))
            .collect()
    }

    fn drop_cached(&self, to: u64) {
        if let Some(len) = std::num::NonZeroU64::new(to) {
            let _ = rustix::fs::fadvise(&self.file, 0, Some(len), Advice::DontNeed);
        }
    }

    fn evict(&self) -> bool {
        let _ = rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed);
        // Without `mincore`, no map allows zero-copy.
        !permits_mincore()
            || self
                .len()
                .and_then(|len| Mapping::new(&self.file, len))
                .is_ok_and(|map| map.is_evicted())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn reserve(&self, from: u64, to: u64) -> io::Result<()> {
        if from >= to {
            return Ok(());
        }
        let meta = self.file.metadata()?;
        let before = meta.len();
        // Check free space first: a failing reservation temporarily consumes all of it, and keeps
        // any holes that it filled. The minimum needed is the part past the end of the file, or the
        // part that the file's blocks cannot cover.
        let holes = (to - from).saturating_sub(meta.blocks().saturating_mul(512));
        let needed = to.saturating_sub(from.max(before)).max(holes);
        let stat = rustix::fs::fstatvfs(&self.file)?;
        if needed > stat.f_bavail.saturating_mul(stat.f_frsize) {
            return Err(Errno::NOSPC.into());
        }
        let reserved = retry(|| {
            let flags = FallocateFlags::empty();
            Ok(rustix::fs::fallocate(&self.file, flags, from, to - from)?)
        });
        if let Err(error) = reserved.map_err(|error| self.quota.as_full(error)) {
            // On ext4, a partial allocation persists and extends the file. Release it.
            if error.kind() == ErrorKind::StorageFull && self.len()? > before {
                self.set_len(before)?;
            }
            if error.kind() == ErrorKind::Unsupported {
                let message = "the file system does not support fallocate; use a file system such as ext4 or xfs";
                return Err(io::Error::new(ErrorKind::Unsupported, message));
            }
            return Err(error);
        }
        Ok(())
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn MappedFile>> {
        // Maps span the maximum segment size and would exhaust a limited address space.
        if getrlimit(Resource::As).current.is_some() {
            return Err(ErrorKind::OutOfMemory.into());
        }
        match Mapping::new(&self.file, len) {
            Ok(mapping) => Ok(Arc::new(mapping)),
            // FUSE returns this error when its page cache is disabled.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => {
                Err(ErrorKind::Unsupported.into())
            }
            Err(error) => Err(error),
        }
    }
}

impl MappedFile for Mapping {
    fn allow_zero_copy(&self) {
        if permits_mincore() {
            self.register();
        }
    }

    fn bytes(self: Arc<Self>, from: u64, len: usize) -> Bytes {
        let range = map_range(self.len(), from, len);
        self.slice(range)
    }

    fn is_resident(&self, from: u64, len: usize) -> bool {
        Mapping::is_resident(self, map_range(self.len(), from, len))
    }

    fn load(&self, from: u64, len: usize) -> io::Result<()> {
        let range = map_range(self.len(), from, len);
        retry(|| self.populate(range.clone())).map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::FAULT) => Errno::IO.into(),
            _ => error,
        })
    }

    fn len(&self) -> u64 {
        self.mapped_bytes() as u64
    }

    fn advise(&self, from: u64, len: usize, advice: MapAdvice) {
        let advice = match advice {
            MapAdvice::Normal => memmap2::Advice::Normal,
            MapAdvice::Random => memmap2::Advice::Random,
            MapAdvice::Sequential => memmap2::Advice::Sequential,
            MapAdvice::WillNeed => memmap2::Advice::WillNeed,
        };
        self.hint(from, len, advice);
    }
}

/// A buffer for direct I/O: the part of a vector that starts at an aligned address.
#[derive(Debug)]
struct AlignedBuf {
    bytes: Vec<u8>,
    start: usize,
}

impl AlignedBuf {
    /// Allocates a buffer for reading `len` bytes at any file position, limited to [`DIRECT_CHUNK`]
    /// bytes.
    pub(super) fn new(len: usize) -> Self {
        let capacity = len
            .saturating_add(2 * DIRECT_ALIGN)
            .min(DIRECT_CHUNK + DIRECT_ALIGN);
        let bytes = vec![0; capacity.next_multiple_of(DIRECT_ALIGN) + DIRECT_ALIGN];
        let start = bytes.as_ptr().addr().next_multiple_of(DIRECT_ALIGN) - bytes.as_ptr().addr();
        Self { bytes, start }
    }

    /// Returns the first `len` bytes, or the whole buffer if it is shorter. If `len` is aligned,
    /// the returned length is too.
    fn first(&mut self, len: usize) -> &mut [u8] {
        let capacity = (self.bytes.len() - self.start) / DIRECT_ALIGN * DIRECT_ALIGN;
        &mut self.bytes[self.start..self.start + len.min(capacity)]
    }
}

/// Whether a direct open, read or write failed because the file system has no direct I/O.
fn is_direct_unsupported(error: &io::Error) -> bool {
    [Errno::INVAL, Errno::OPNOTSUPP]
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}
