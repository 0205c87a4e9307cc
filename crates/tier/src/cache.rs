//! The block cache: downloads blocks, shares downloads among readers, and keeps blocks on local
//! disk.
//!
//! A download runs in its own task, so it survives a reader that gives up. Blocks are verified when
//! they are downloaded and again when they are read from disk. If the disk fails or is full, blocks
//! are served without being cached.

mod files;

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use futures::future::Shared;
use futures::stream::BoxStream;
use futures::{FutureExt, TryStreamExt};
use lru::LruCache;
use timberline_record::crc32c;
use timberline_runtime::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use self::files::{FILE_BYTES_MIN, Files};
use crate::error::{Error, Result};
use crate::format::corrupt;
use crate::runtime::blocking;
use crate::store::Store;

/// Maximum number of blocks in one request.
pub(crate) const RUN_BLOCKS_MAX: usize = 8;
/// Maximum number of blocks that are read from disk at a time.
const DISK_READS_MAX: usize = 16;
/// The number and the maximum size of the unread blocks that also stay in memory.
const UNREAD_BLOCKS_MAX: NonZeroUsize = NonZeroUsize::MIN.saturating_add(31);
const UNREAD_BLOCK_BYTES_MAX: usize = 1 << 20;

/// The location and checksum of a block.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Block {
    pub(crate) object: Arc<str>,
    pub(crate) pos: u64,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

impl Block {
    fn end(&self) -> u64 {
        self.pos + u64::from(self.len)
    }

    pub(crate) fn verify(&self, bytes: Bytes) -> Result<Bytes> {
        match bytes.len() == self.len as usize && crc32c(&bytes) == self.crc {
            true => Ok(bytes),
            false => Err(corrupt(&self.object)),
        }
    }
}

/// A response that contains consecutive blocks.
pub(crate) struct Run {
    chunks: BoxStream<'static, Result<Bytes>>,
    rest: Bytes,
}

impl Run {
    /// Requests the blocks from `first` to `last` of one object.
    pub(crate) async fn open(store: &dyn Store, first: &Block, last: &Block) -> Result<Run> {
        Ok(Run {
            chunks: store
                .get(&first.object, Some(first.pos..last.end()))
                .await?,
            rest: Bytes::new(),
        })
    }

    /// Receives the next block, without verifying it.
    pub(crate) async fn next(&mut self, block: &Block) -> Result<Bytes> {
        let len = block.len as usize;
        let mut bytes = BytesMut::with_capacity(len);
        while bytes.len() < len {
            if self.rest.is_empty() {
                let chunk = self.chunks.try_next().await?;
                self.rest = chunk.ok_or_else(|| corrupt(&block.object))?;
            }
            let wanted = self.rest.len().min(len - bytes.len());
            bytes.extend_from_slice(&self.rest.split_to(wanted));
        }
        Ok(bytes.freeze())
    }
}

type Download = Shared<oneshot::Receiver<Result<Bytes>>>;
type Claimed = (Block, oneshot::Sender<Result<Bytes>>);

/// The block cache's statistics.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct CacheStats {
    /// Bytes on disk.
    pub bytes: u64,
    /// Reads of blocks that were cached or already requested.
    pub hits: u64,
    /// Reads that started a download.
    pub misses: u64,
}

/// A broker's cache of blocks.
pub struct BlockCache {
    store: Arc<dyn Store>,
    files: Files,
    /// The newest blocks from read-ahead, so that their first reader need not use the disk.
    unread: Mutex<LruCache<Block, Bytes>>,
    downloads: Mutex<HashMap<Block, Download>>,
    requests: Arc<Semaphore>,
    /// Read-ahead leaves this many requests to readers that are waiting.
    requests_reserved: usize,
    disk_reads: Semaphore,
    hits: AtomicU64,
    misses: AtomicU64,
}

impl BlockCache {
    /// Creates an empty cache of up to `bytes_max` in `dir`, with up to `requests_max` concurrent
    /// downloads. The directory's previous content is deleted in the background.
    pub fn new(
        store: Arc<dyn Store>,
        dir: PathBuf,
        bytes_max: u64,
        requests_max: usize,
    ) -> Arc<BlockCache> {
        Arc::new(BlockCache {
            store,
            files: Files::new(dir, bytes_max),
            unread: Mutex::new(LruCache::new(UNREAD_BLOCKS_MAX)),
            downloads: Mutex::default(),
            requests: Arc::new(Semaphore::new(requests_max)),
            requests_reserved: requests_max / 2,
            disk_reads: Semaphore::new(DISK_READS_MAX),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        })
    }

    /// The current statistics.
    pub fn stats(&self) -> CacheStats {
        CacheStats {
            bytes: self.files.bytes(),
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
        }
    }

    /// Limits the cache to half of the space that the logs leave on their disk. Blocking.
    pub fn share_disk(&self, free_bytes: u64) {
        self.files.share_disk(free_bytes);
    }

    /// Deletes the cached blocks of the objects that `is_obsolete` selects. Blocking.
    pub fn remove(&self, is_obsolete: impl Fn(&str) -> bool) {
        self.files.remove(|block| is_obsolete(&block.object));
    }

    /// Returns a verified block.
    pub(crate) async fn get(self: &Arc<Self>, block: &Block) -> Result<Bytes> {
        let running = self.downloads.lock().get(block).cloned();
        if running.is_none()
            && let Some(bytes) = self.read_cached(block).await?
        {
            self.hits.fetch_add(1, Ordering::Relaxed);
            return Ok(bytes);
        }
        let download = {
            let mut downloads = self.downloads.lock();
            match running.or_else(|| downloads.get(block).cloned()) {
                Some(download) => {
                    self.hits.fetch_add(1, Ordering::Relaxed);
                    download
                }
                None => {
                    self.misses.fetch_add(1, Ordering::Relaxed);
                    let (claimed, download) = claim(&mut downloads, block);
                    tokio::spawn(Arc::clone(self).download(vec![claimed], None));
                    download
                }
            }
        };
        let bytes = download.await.map_err(|_| Error::stopping())?;
        self.take_unread(block);
        bytes
    }

    pub(crate) fn contains(&self, block: &Block) -> bool {
        self.files.contains(block)
    }

    /// Makes these the newest blocks of the cache, and adds their size to `used`. Returns false, and
    /// does nothing, if that would exceed the cache's size.
    pub(crate) async fn prefetch(
        self: &Arc<Self>,
        blocks: &[Block],
        used: &mut u64,
    ) -> Result<bool> {
        let size = |block: &Block| u64::from(block.len).next_multiple_of(FILE_BYTES_MIN);
        *used += blocks.iter().map(size).sum::<u64>();
        if *used > self.files.limit() {
            return Ok(false);
        }
        let missing = Vec::from_iter(blocks.iter().filter(|block| !self.contains(block)));
        blocks.iter().for_each(|block| self.files.mark_read(block));
        self.read_ahead(blocks);
        for block in missing {
            self.get(block).await?;
        }
        Ok(true)
    }

    /// Allows a block that a long replay has passed to be replaced early.
    pub(crate) fn release(&self, block: Block) {
        self.files.release(block);
    }

    fn take_unread(&self, block: &Block) -> Option<Bytes> {
        self.files.mark_read(block);
        self.unread.lock().pop(block)
    }

    async fn read_cached(self: &Arc<Self>, block: &Block) -> Result<Option<Bytes>> {
        if !self.files.contains(block) {
            return Ok(None);
        }
        if let Some(bytes) = self.take_unread(block) {
            return Ok(Some(bytes));
        }
        let _slot = self.disk_reads.acquire().await;
        let (cache, block) = (Arc::clone(self), block.clone());
        blocking(move || cache.files.read(&block)).await
    }

    /// Starts downloading those of an object's consecutive blocks that are not cached, unless
    /// requests or space are scarce.
    pub(crate) fn read_ahead(self: &Arc<Self>, blocks: &[Block]) {
        let mut downloads = self.downloads.lock();
        let is_missing =
            |block: &&Block| !downloads.contains_key(block) && !self.files.contains(block);
        let missing: Vec<_> = blocks.iter().filter(is_missing).collect();
        let runs = missing.chunk_by(|before, after| before.end() == after.pos);
        for run in runs.flat_map(|run| run.chunks(RUN_BLOCKS_MAX)) {
            let wanted = downloads.keys().chain(run.iter().copied());
            if self.requests.available_permits() <= self.requests_reserved
                || !self
                    .files
                    .has_space_for(wanted.map(|block| u64::from(block.len)).sum())
            {
                return;
            }
            let Ok(permit) = Arc::clone(&self.requests).try_acquire_owned() else {
                return;
            };
            let run = run.iter().map(|block| claim(&mut downloads, block).0);
            tokio::spawn(Arc::clone(self).download(run.collect(), Some(permit)));
        }
    }

    /// Downloads consecutive blocks in one request. Read-ahead brings its own permit.
    async fn download(
        self: Arc<Self>,
        claimed: Vec<Claimed>,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let _permit = match permit {
            Some(permit) => Some(permit),
            None => Arc::clone(&self.requests).acquire_owned().await.ok(),
        };
        let (Some((first, _)), Some((last, _))) = (claimed.first(), claimed.last()) else {
            return;
        };
        let mut run = Run::open(&*self.store, first, last).await;
        for (block, sender) in claimed {
            let received = match &mut run {
                Ok(run) => run.next(&block).await,
                Err(error) => Err(error.clone()),
            };
            if let Err(error) = &received {
                run = Err(error.clone());
            }
            let verified = received.and_then(|bytes| block.verify(bytes));
            // Write first: a reader that then marks the block as read must find it.
            if let Ok(bytes) = verified.clone() {
                if bytes.len() <= UNREAD_BLOCK_BYTES_MAX {
                    self.unread.lock().put(block.clone(), bytes.clone());
                }
                let (cache, block) = (Arc::clone(&self), block.clone());
                let _ = blocking(move || cache.files.write(block, &bytes)).await;
            }
            self.downloads.lock().remove(&block);
            let _ = sender.send(verified);
        }
    }
}

/// Registers the download of a block.
fn claim(downloads: &mut HashMap<Block, Download>, block: &Block) -> (Claimed, Download) {
    let (sender, receiver) = oneshot::channel();
    let download = receiver.shared();
    downloads.insert(block.clone(), download.clone());
    ((block.clone(), sender), download)
}
