//! A segment file, its index, and its written, synced and verified positions.
//!
//! Invariants:
//! - Bytes below `end` are never overwritten.
//! - Slices cover only ranges that this process wrote or verified.
//! - A footer does not overwrite truncated bytes while slices of them may exist.
//! - The handle and map are opened on demand and may be evicted, but never with unsynced bytes,
//!   because a write-back error would be lost.

mod damage;
mod index;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use timberline_runtime::sync::Mutex;

pub(crate) use self::damage::DamagedRange;
use crate::disk::{DiskFile, MappedFile, OpenMode};
use crate::error::{Error, Result, full_or, is_unreadable, unreadable_is_empty};
use crate::files::Shared;
use crate::files::age::SegmentAge;
use crate::files::partial_index::PartialIndex;
use crate::files::trusted::TrustedFrom;
use crate::files::verified::Verified;
use crate::format::file_header::{FIRST_FRAME, FileHeader};
use crate::format::footer::Footer;
use crate::format::index::SparseIndex;
use crate::format::kind::SegmentKind;
use crate::format::position::LogPosition;
use crate::format::scan::FrameScan;
use crate::ids::FileId;

/// The unit of early write-back in bytes. A partial page would be written twice.
pub(crate) const PAGE: u64 = 4096;
/// Zeros that pad the rest of a memory page after a frame.
static ZEROS: [u8; PAGE as usize] = [0; PAGE as usize];
/// First extent reserved for a new segment, in bytes.
const EXTENT_MIN: u64 = 16 << 10;
/// Maximum size of a read through the map, unless one frame is larger. If the read fails, one cold
/// read covers its range.
pub(crate) const WINDOW_BYTES_MAX: u64 = 4 << 20;
/// The growth step of a map in bytes. Each map stays alive as long as its slices do.
const MAP_STEP: u32 = 64 << 20;
/// Largest extent reserved at a time, in bytes.
const EXTENT_MAX: u64 = 32 << 20;

/// An open file and its memory map, which is created on demand.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(crate) file: Arc<dyn DiskFile>,
    is_writable: bool,
    map: OnceLock<Arc<dyn MappedFile>>,
}

impl Handle {
    fn new(file: Arc<dyn DiskFile>, is_writable: bool) -> Arc<Handle> {
        Arc::new(Handle {
            file,
            is_writable,
            map: OnceLock::new(),
        })
    }

    /// A handle of the same file that creates another map.
    fn unmapped(&self) -> Arc<Handle> {
        Handle::new(self.file.clone(), self.is_writable)
    }
}

/// Tracks live maps for [`Segment::is_truncated_range_mapped`] and
/// [`Segment::release_if_unreferenced`].
#[derive(Debug, Default)]
struct Maps {
    /// Maps created since the last truncation.
    made: Vec<Weak<dyn MappedFile>>,
    /// Maps whose slices may include truncated bytes.
    truncated: Vec<Weak<dyn MappedFile>>,
}

/// A segment file of a live log.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: FileId,
    /// The log position just before the segment's first entry.
    pub(crate) first: LogPosition,
    pub(crate) path: PathBuf,
    /// Whether the segment is compacted.
    pub(crate) kind: SegmentKind,
    /// Whether the segment was replaced. Readers must then look up their offsets again.
    replaced: AtomicBool,
    /// The length of the memory map in bytes. The map covers all frames.
    map_len: AtomicU64,
    /// The position after the last frame.
    end: AtomicU64,
    /// The end of the reserved space. Only the writer changes it.
    reserved: AtomicU64,
    /// The position up to which the segment is synced.
    synced: AtomicU64,
    /// Write-back has been requested up to this position.
    written_back: AtomicU64,
    sealed: AtomicBool,
    /// Whether the segment is recorded durably in the journal or a checkpoint table, so that its
    /// predecessor can be sealed.
    recorded: AtomicBool,
    /// Set when the file is being deleted, so that work in progress on it can be abandoned.
    deleted: AtomicBool,
    /// Whether the file may be reused within its topic after deletion.
    reusable: AtomicBool,
    /// Whether this process created the segment.
    is_new: bool,
    /// Whether it did so from a pooled file.
    pub(crate) is_reused: bool,
    /// Whether the last batch was replicated from a leader.
    follower: AtomicBool,
    /// This process wrote all bytes from this position to `end`, and has not evicted them from the
    /// page cache.
    trusted_from: TrustedFrom,
    pub(crate) verified: Verified,
    damaged: Mutex<Vec<DamagedRange>>,
    /// How often damage has passed or was repaired.
    repairs: AtomicU64,
    index: Mutex<Option<Arc<SparseIndex>>>,
    /// Empty while there is an index.
    partial_index: Mutex<PartialIndex>,
    handle: Mutex<Option<Arc<Handle>>>,
    maps: Mutex<Maps>,
    /// Held while the file is synced.
    syncing: Mutex<()>,
    /// The age of the segment's records.
    pub(crate) age: SegmentAge,
    used: AtomicBool,
    /// Whether the segment is in the registry of open handles.
    pub(crate) listed: AtomicBool,
}

impl Segment {
    /// Creates a segment for an existing file, with no verified ranges.
    pub(crate) fn existing(
        id: FileId,
        first: LogPosition,
        path: PathBuf,
        end: u64,
        sealed: bool,
        map_len: u64,
    ) -> Segment {
        Segment {
            id,
            first,
            path,
            kind: SegmentKind::Uncompacted,
            replaced: AtomicBool::new(false),
            map_len: AtomicU64::new(map_len.max(end)),
            end: AtomicU64::new(end),
            reserved: AtomicU64::new(end),
            synced: AtomicU64::new(end),
            written_back: AtomicU64::new(0),
            sealed: AtomicBool::new(sealed),
            recorded: AtomicBool::new(true),
            deleted: AtomicBool::new(false),
            reusable: AtomicBool::new(false),
            is_new: false,
            is_reused: false,
            follower: AtomicBool::new(false),
            trusted_from: TrustedFrom::new(end),
            verified: Verified::default(),
            damaged: Mutex::default(),
            repairs: AtomicU64::new(0),
            index: Mutex::new(None),
            partial_index: Mutex::default(),
            handle: Mutex::new(None),
            maps: Mutex::default(),
            syncing: Mutex::new(()),
            age: SegmentAge::new(false),
            used: AtomicBool::new(true),
            listed: AtomicBool::new(false),
        }
    }

    pub(crate) fn with_kind(self, kind: SegmentKind) -> Segment {
        Segment { kind, ..self }
    }

    /// Creates the file, reserves its first extent and writes its header, without syncing. Set
    /// `may_reuse` to allow a pooled file when the segment is likely to fill.
    pub(crate) fn create(
        shared: &Shared,
        header: &FileHeader,
        map_len: u64,
        may_reuse: bool,
    ) -> Result<Segment> {
        let path = shared.segment_path(&header.spec, header.id);
        let context = || Error::io(format!("creating {}", path.display()));
        let dir = path.parent().map(PathBuf::from).unwrap_or_default();
        let reused = may_reuse
            .then(|| shared.take_from_pool(header, map_len))
            .flatten();
        let is_reused = reused.is_some();
        let (file, reserved) = match reused {
            Some(file) => {
                let len = file.len().unwrap_or(0);
                (file, len / PAGE * PAGE)
            }
            None => (new_file(shared, &path, &dir)?, EXTENT_MIN),
        };
        let encoded = header.encode();
        let rest = rest_of_page(shared, 0, encoded.len() as u64);
        if let Err(e) = file.write_at(0, &[&encoded, rest]) {
            let _ = shared.disk.remove_file(&path);
            // No space was reserved for a file reused from the pool, so this write may find the
            // disk full.
            return Err(full_or(e, PAGE, context()));
        }
        shared.dirs.changed(&dir);
        let segment = Segment {
            trusted_from: TrustedFrom::new(FIRST_FRAME),
            is_new: true,
            is_reused,
            age: SegmentAge::new(true),
            index: Mutex::new(Some(Arc::new(SparseIndex::new()))),
            reserved: AtomicU64::new(reserved),
            synced: AtomicU64::new(0),
            recorded: AtomicBool::new(false),
            ..Segment::existing(
                header.id,
                header.continues_from,
                path.clone(),
                FIRST_FRAME,
                false,
                map_len,
            )
        };
        *segment.handle.lock() = Some(Handle::new(file, true));
        Ok(segment)
    }

    pub(crate) fn name(&self) -> String {
        self.path.display().to_string()
    }

    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    /// Logically truncates the segment at `end`. It then needs a new footer.
    pub(crate) fn truncate_at(&self, end: u64) {
        if self.end.swap(end, Ordering::AcqRel) > end && !self.kind.is_compacted() {
            self.sealed.store(false, Ordering::Release);
        }
        // New slices use a new map and end before the truncation point.
        let mut handle = self.handle.lock();
        if let Some(open) = handle.as_ref() {
            *handle = Some(open.unmapped());
        }
        drop(handle);
        let mut maps = self.maps.lock();
        let made = std::mem::take(&mut maps.made);
        maps.truncated.extend(made);
        drop(maps);
        *self.partial_index.lock() = PartialIndex::default();
        let mut index = self.index.lock();
        if let Some(index) = index.as_mut() {
            Arc::make_mut(index).truncate(end);
        }
    }

    /// Whether a reader may still hold truncated bytes.
    pub(crate) fn is_truncated_range_mapped(&self) -> bool {
        let mut maps = self.maps.lock();
        maps.truncated.retain(|map| map.strong_count() > 0);
        !maps.truncated.is_empty()
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }

    pub(crate) fn set_sealed(&self) {
        self.sealed.store(true, Ordering::Release);
    }

    pub(crate) fn is_recorded(&self) -> bool {
        self.recorded.load(Ordering::Acquire)
    }

    pub(crate) fn set_recorded(&self) {
        self.recorded.store(true, Ordering::Release);
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.replaced.load(Ordering::Acquire)
    }

    pub(crate) fn set_replaced(&self) {
        self.replaced.store(true, Ordering::Release);
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted.load(Ordering::Acquire)
    }

    pub(crate) fn set_deleted(&self) {
        self.deleted.store(true, Ordering::Release);
        self.synced_to(u64::MAX);
    }

    /// Whether the file can be reused. It must be sealed, because the footer records its highest
    /// index.
    pub(crate) fn is_reusable(&self) -> bool {
        self.reusable.load(Ordering::Acquire) && self.is_sealed() && self.damaged.lock().is_empty()
    }

    /// Whether sockets, including those of an earlier process, may refer to the segment's pages.
    /// Segments without a cold read are exempt, so that their pages can be reused.
    pub(crate) fn allows_zero_copy(&self) -> bool {
        !self.is_new || self.verified.count() > 0
    }

    pub(crate) fn allow_reuse(&self) {
        self.reusable.store(true, Ordering::Release);
    }

    /// Drops the segment. Returns true if no other reference or slice remains.
    pub(crate) fn release_if_unreferenced(self: Arc<Self>) -> bool {
        let Some(Segment { handle, maps, .. }) = Arc::into_inner(self) else {
            return false;
        };
        drop(handle);
        let Maps {
            made,
            truncated: cut,
        } = maps.into_inner();
        made.iter().chain(&cut).all(|map| map.strong_count() == 0)
    }

    /// Scans the file up to `end`, rejecting frames from its previous use.
    pub(crate) fn scan<'a>(
        &'a self,
        file: &'a dyn DiskFile,
        end: u64,
        from_device: bool,
    ) -> FrameScan<'a> {
        let frame_before = |pos| self.frame_before(pos);
        FrameScan::new(file, self.name(), end, from_device)
            .after(self.first.index)
            .before_reads(self.verified.track_reads(file, self.end(), frame_before))
    }

    /// Loads the times that determine a sealed segment's age. Returns false if it has no valid footer.
    pub(crate) fn load_times(&self, file: &dyn DiskFile) -> Result<bool> {
        let footer = self.read_footer(file)?;
        let Some(footer) = footer.filter(|footer| footer.first == self.first) else {
            return Ok(false);
        };
        self.age.set_max_timestamp(footer.index.max_timestamp);
        let (end, mut scan) = (footer.last.next_offset, self.scan(file, self.end(), false));
        let mut next = footer.index.by_offset(end - 1).map(|entry| entry.pos);
        while let Some(pos) = next.take()
            && let Ok(header) = scan.header(pos)?
        {
            match header.next_offset() {
                // The filler at the end of a compacted segment has no time.
                offset if offset >= end && header.append_time_ms <= 0 => {}
                offset if offset >= end => self.age.track_batch(end, header.append_time_ms),
                _ => {
                    next = Some(pos + crate::format::frame::frame_len(header.payload_len as usize))
                }
            }
        }
        Ok(true)
    }

    /// Reads the footer, which shares a page with the last frames.
    pub(crate) fn read_footer(&self, file: &dyn DiskFile) -> Result<Option<Footer>> {
        (self.verified).track_page(file, self.end(), |pos| self.frame_before(pos));
        Footer::read(file, &self.name())
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.synced.load(Ordering::Acquire) < self.end() && !self.is_missing()
    }

    /// Takes the full dirty pages for write-back once they total `after` bytes. Leaving them to the
    /// checkpoint would delay journal syncs. Each range is returned once.
    pub(crate) fn take_write_back(&self, after: u64) -> Option<(u64, u64)> {
        let to = self.end() / PAGE * PAGE;
        let requested = self.written_back.load(Ordering::Relaxed);
        let from = requested.max(self.synced_pos() / PAGE * PAGE);
        let due = to.checked_sub(from).is_some_and(|bytes| bytes >= after);
        due.then(|| {
            self.written_back.store(to, Ordering::Relaxed);
            (from, to)
        })
    }

    pub(crate) fn synced_pos(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// Marks the whole segment as unsynced, because recovery wrote to it or relies on its content.
    pub(crate) fn mark_unsynced(&self) {
        self.synced.store(0, Ordering::Release);
    }

    pub(crate) fn synced_to(&self, pos: u64) {
        self.synced.fetch_max(pos, Ordering::AcqRel);
    }

    pub(crate) fn set_follower(&self, follows: bool) {
        self.follower.store(follows, Ordering::Relaxed);
    }

    /// Evicts the synced pages of a follower's segment unless it is being read. Later writes then
    /// reuse those pages, which is cheaper than using fresh ones, and the cache stays available for
    /// logs with readers.
    ///
    /// Writing with `O_DIRECT` saves no more CPU time, but would block the shard, and would need
    /// padded frames and a second source for readers.
    pub(crate) fn drop_synced_pages(&self, shared: &Shared) {
        let value = shared.options.follower_cache_bytes;
        let Some(value) = value.filter(|_| self.follower.load(Ordering::Relaxed)) else {
            return;
        };
        let synced = self.synced_pos().min(self.end());
        let to = synced.saturating_sub(value) / value.max(1) * value;
        let handle = self.handle.lock().clone();
        if let Some(handle) = handle.filter(|_| self.trusted_from.raise(to)) {
            handle.file.drop_cached(to);
        }
    }

    /// Returns a handle for writing, opening the file if necessary.
    pub(crate) fn handle(self: &Arc<Self>, shared: &Shared) -> Result<Arc<Handle>> {
        self.open(shared, OpenMode::Existing)
    }

    /// Returns a handle for reading, which also works on a read-only file system.
    pub(crate) fn read_handle(self: &Arc<Self>, shared: &Shared) -> Result<Arc<Handle>> {
        self.open(shared, OpenMode::ReadOnly)
    }

    fn open(self: &Arc<Self>, shared: &Shared, mode: OpenMode) -> Result<Arc<Handle>> {
        self.used.store(true, Ordering::Relaxed);
        let is_writable = mode != OpenMode::ReadOnly;
        let open = self.handle.lock().clone();
        let handle = match open.filter(|handle| handle.is_writable || !is_writable) {
            Some(handle) => handle,
            None => {
                // Open outside the lock, because other segments may need to be closed first.
                let file = shared
                    .open(&self.path, mode)
                    .inspect_err(|error| {
                        let is_gone = error.kind() == std::io::ErrorKind::NotFound
                            || crate::error::is_unreadable(error);
                        if is_gone && !self.is_deleted() {
                            shared.saw_missing_file.store(true, Ordering::Release);
                        }
                    })
                    .map_err(Error::io(format!("opening {}", self.name())))?;
                self.install_handle(Handle::new(file, is_writable))
            }
        };
        self.register_open(shared);
        Ok(handle)
    }

    /// Keeps `handle` open unless another one permits as much. Returns the one that is kept.
    fn install_handle(&self, handle: Arc<Handle>) -> Arc<Handle> {
        let mut slot = self.handle.lock();
        slot.take_if(|open| handle.is_writable && !open.is_writable);
        Arc::clone(slot.get_or_insert(handle))
    }

    fn register_open(self: &Arc<Self>, shared: &Shared) {
        if !self.listed.swap(true, Ordering::AcqRel) {
            shared.register_open(self);
        }
    }

    /// Syncs the file. A failure poisons the directory before another sync can start, because a
    /// retry would succeed although the bytes are lost.
    pub(crate) fn sync(self: &Arc<Self>, shared: &Shared) -> Result<()> {
        self.sync_with(shared, |file| file.sync())
    }

    /// Like [`Segment::sync`], for any call that can consume the error of a write.
    pub(crate) fn sync_with(
        self: &Arc<Self>,
        shared: &Shared,
        sync: impl FnOnce(&dyn DiskFile) -> std::io::Result<()>,
    ) -> Result<()> {
        let handle = self.handle(shared)?;
        let _guard = self.syncing.lock();
        shared.check_poison()?;
        let synced = sync(&*handle.file);
        shared.fatal(synced.map_err(|error| Error::io(format!("syncing {}", self.name()))(error)))
    }

    /// Whether the segment's file was used since the last call.
    pub(crate) fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// Closes the handle and map. Returns false if there are unsynced bytes.
    pub(crate) fn close(&self) -> bool {
        let mut handle = self.handle.lock();
        // Check under the lock, which a writer takes after advancing the end.
        if self.is_dirty() {
            return false;
        }
        handle.take();
        drop(handle);
        if self.sealed.load(Ordering::Acquire) {
            self.index.lock().take();
        }
        self.listed.store(false, Ordering::Release);
        true
    }

    pub(crate) fn is_open(&self) -> bool {
        self.handle.lock().is_some()
    }

    pub(crate) fn is_mapped(&self) -> bool {
        self.handle
            .lock()
            .as_ref()
            .is_some_and(|h| h.map.get().is_some())
    }

    /// Returns the bytes of a range that this process wrote or verified. The result is empty if they
    /// are not in memory, or start in an unchecked range; they must then be verified again.
    pub(crate) fn slice(self: &Arc<Self>, shared: &Shared, from: u64, len: usize) -> Result<Bytes> {
        if self.verified.next_unchecked(from) == from {
            return Ok(Bytes::new());
        }
        let handle = self.read_handle(shared)?;
        let map = match handle.map.get() {
            Some(map) => map.clone(),
            // Previously verified bytes are unavailable while the file is being recreated.
            None if self.is_missing() => {
                return Err(Error::Damaged {
                    from: self.first.next_offset,
                    to: self.first.next_offset,
                    what: format!("{} is missing", self.name()),
                });
            }
            None => {
                let map = match handle.file.map(self.map_len.load(Ordering::Acquire)) {
                    // Once ext4 is read-only, it does not map a file that is open for writing.
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::OutOfMemory
                                | ErrorKind::Unsupported
                                | ErrorKind::ReadOnlyFilesystem
                        ) =>
                    {
                        return self.copy(&*handle.file, from, len);
                    }
                    mapped => mapped.map_err(Error::io(format!("mapping {}", self.name())))?,
                };
                let map = handle.map.get_or_init(|| map).clone();
                let mut maps = self.maps.lock();
                maps.made.retain(|map| map.strong_count() > 0);
                maps.made.push(Arc::downgrade(&map));
                map
            }
        };
        if self.allows_zero_copy() {
            map.allow_zero_copy();
        }
        if map.is_resident(from, len) {
            return Ok(map.bytes(from, len));
        }
        // Do not wait for the disk here, unless a cold read did not bring the pages into memory.
        if !self.verified.stays_uncached(from) {
            return Ok(Bytes::new());
        }
        match map.load(from, len) {
            Ok(()) => Ok(map.bytes(from, len)),
            Err(error) if is_unreadable(&error) => Ok(Bytes::new()),
            Err(_) => self.copy(&*handle.file, from, len),
        }
    }

    /// The fallback for [`Segment::slice`] without a map. A concurrent truncation may shorten the
    /// result.
    fn copy(&self, file: &dyn DiskFile, from: u64, len: usize) -> Result<Bytes> {
        let mut bytes = vec![0; len];
        let read = file.read_at(from, &mut bytes).or_else(unreadable_is_empty);
        bytes.truncate(read.map_err(|error| Error::io(format!("reading {}", self.name()))(error))?);
        Ok(bytes.into())
    }

    /// Returns up to `want` bytes at `from` that this process wrote or verified, possibly none.
    /// Excludes concurrently truncated bytes.
    pub(crate) fn window(self: &Arc<Self>, shared: &Shared, from: u64, want: u64) -> Result<Bytes> {
        loop {
            let until = self.readable_until(from).min(from.saturating_add(want));
            let len = until.saturating_sub(from) as usize;
            if len == 0 {
                return Ok(Bytes::new());
            }
            let window = self.slice(shared, from, len)?;
            // Either this check sees a truncation, or the truncation tracks the slice's map.
            if self.end() >= until {
                return Ok(window);
            }
        }
    }

    /// Reserves space up to `to`, plus `spare` bytes. Extents grow with use.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        shared: &Shared,
        to: u64,
        spare: u64,
        limit: u64,
    ) -> Result<()> {
        let reserved = self.reserved.load(Ordering::Acquire);
        let need = (to + spare).next_multiple_of(4096);
        if need <= reserved {
            return Ok(());
        }
        let grown = (reserved * 2)
            .min(reserved + EXTENT_MAX.min(shared.space.preallocation_max() / PAGE * PAGE))
            .min(limit.next_multiple_of(4096));
        let file = &self.handle(shared)?.file;
        let target = need.max(grown);
        let done = match file.reserve(reserved, target) {
            Ok(()) => target,
            Err(e) if e.kind() == std::io::ErrorKind::StorageFull && target > need => {
                file.reserve(reserved, need).map_err(|e| {
                    full_or(
                        e,
                        need - reserved,
                        Error::io(format!("extending {}", self.name())),
                    )
                })?;
                need
            }
            Err(e) => {
                return Err(full_or(
                    e,
                    need - reserved,
                    Error::io(format!("extending {}", self.name())),
                ));
            }
        };
        shared.space.allocated(done - reserved);
        self.reserved.store(done, Ordering::Release);
        Ok(())
    }

    /// Writes whole frames at the end. The caller has reserved the space and opened the file.
    pub(crate) fn append(
        self: &Arc<Self>,
        shared: &Shared,
        handle: Arc<Handle>,
        mut bufs: Vec<&[u8]>,
        len: u64,
    ) -> Result<()> {
        let pos = self.end();
        bufs.push(rest_of_page(shared, pos, len));
        handle
            .file
            .write_at(pos, &bufs)
            .map_err(|error| Error::io(format!("writing {}", self.name()))(error))?;
        if pos + len > self.map_len.load(Ordering::Acquire) {
            // The frame exceeds the segment size, so the next memory map must be longer. Slices of
            // the old map stay valid.
            self.map_len.store(
                (pos + len).next_multiple_of(u64::from(MAP_STEP)),
                Ordering::Release,
            );
            *self.handle.lock() = Some(handle.unmapped());
        }
        self.end.store(pos + len, Ordering::Release);
        // Restore the handle if it was closed concurrently. Unsynced bytes need the descriptor that
        // wrote them.
        self.install_handle(handle);
        self.register_open(shared);
        Ok(())
    }

    /// Returns the end of the range from `pos` that may be served from the map.
    pub(crate) fn trusted_until(&self, pos: u64) -> u64 {
        let end = {
            let damaged = self.damaged.lock();
            // A missing file stays readable while it is open.
            let later = damaged
                .iter()
                .filter(|d| d.pos.1 > pos && d.pos.1 < u64::MAX);
            later.map(|d| d.pos.0).fold(self.end(), u64::min)
        };
        let own_from = self.trusted_from.get();
        if pos >= own_from {
            return end;
        }
        let verified = self.verified.end_at(pos);
        if verified >= own_from {
            end
        } else {
            verified.min(end)
        }
    }

    /// Like [`Segment::trusted_until`], but also ends at an unchecked range.
    pub(crate) fn readable_until(&self, pos: u64) -> u64 {
        let trusted = self.trusted_until(pos);
        trusted.min(self.verified.next_unchecked(pos))
    }

    pub(crate) fn set_verified(&self, from: u64, to: u64) {
        self.verified.add(from, to);
    }
}

/// Creates an empty file and reserves its first extent.
fn new_file(shared: &Shared, path: &Path, dir: &Path) -> Result<Arc<dyn DiskFile>> {
    let context = || Error::io(format!("creating {}", path.display()));
    let file = match shared.open(path, OpenMode::CreateNew) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            shared.create_topic_dir(dir)?;
            shared.open(path, OpenMode::CreateNew)
        }
        other => other,
    }
    .map_err(|e| full_or(e, EXTENT_MIN, context()))?;
    if let Err(e) = file.reserve(0, EXTENT_MIN) {
        // Do not leave an empty file for each rejected append.
        let _ = shared.disk.remove_file(path);
        return Err(full_or(e, EXTENT_MIN, context()));
    }
    Ok(file)
}

/// Returns zero padding for a page that an append starts. In a reused file, a partial page write
/// would first have to read the old page from disk.
fn rest_of_page(shared: &Shared, pos: u64, len: u64) -> &'static [u8] {
    let end = pos + len;
    match shared.options.pool_bytes > 0 && pos.next_multiple_of(PAGE) < end {
        true => &ZEROS[..(end.next_multiple_of(PAGE) - end) as usize],
        false => &[],
    }
}
