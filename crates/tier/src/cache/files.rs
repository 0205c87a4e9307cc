//! Cached blocks on disk, one file each. The list of files is only in memory, so nothing is synced
//! or recovered.
//!
//! A long replay overwrites the files of the blocks that it has passed. That needs no new pages,
//! causes few disk writes, and leaves other blocks in the cache. A block that is then downloaded
//! again stays like any other.
//!
//! **Invariant.** Space is reserved before a file is written and released after it is deleted, so
//! the files never exceed the limit.

use std::io::Write;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lru::LruCache;
use timberline_runtime::sync::Mutex;

use super::Block;

/// File sizes are rounded up to this, which also bounds the number of files.
pub(super) const FILE_BYTES_MIN: u64 = 16 << 10;
/// This many released blocks stay, for readers that follow closely.
const RELEASED_MIN: usize = 32;
/// Maximum number of released blocks that are tracked. Older ones stay like any other.
const RELEASED_MAX: NonZeroUsize = NonZeroUsize::MIN.saturating_add(1023);
/// Maximum number of overwritten blocks that are remembered.
const OVERWRITTEN_MAX: usize = 1 << 16;

pub(super) struct Files {
    dir: PathBuf,
    bytes_max: u64,
    /// At most `bytes_max`.
    limit: AtomicU64,
    state: Mutex<State>,
}

struct State {
    files: LruCache<Block, File>,
    /// The blocks whose files may be overwritten.
    released: LruCache<Block, ()>,
    /// The checksums of overwritten blocks. A collision only keeps a block longer.
    overwritten: LruCache<u32, ()>,
    next_number: u64,
    /// Includes files that are being written or deleted.
    bytes: u64,
    /// Bytes of blocks that no reader has used yet.
    unread_bytes: u64,
    /// Whether the last write failed.
    is_failing: bool,
}

#[derive(Clone, Copy)]
struct File {
    number: u64,
    bytes: u64,
    is_unread: bool,
}

impl State {
    /// Marks a block as used and returns its file number.
    fn touch(&mut self, block: &Block) -> Option<u64> {
        let file = self.files.get_mut(block)?;
        if std::mem::take(&mut file.is_unread) {
            self.unread_bytes -= file.bytes;
        }
        Some(file.number)
    }

    /// Removes the block that was released first, and returns its file.
    fn take_released(&mut self) -> Option<File> {
        while self.released.len() > RELEASED_MIN {
            let (block, ()) = self.released.pop_lru()?;
            if self.files.peek(&block).is_some_and(|file| !file.is_unread) {
                self.overwritten.put(block.crc, ());
                if self.overwritten.len() > OVERWRITTEN_MAX {
                    self.overwritten.pop_lru();
                }
                return self.files.pop(&block);
            }
        }
        None
    }
}

impl Files {
    pub(super) fn new(parent: PathBuf, bytes_max: u64) -> Files {
        let old = std::fs::read_dir(&parent).into_iter().flatten().flatten();
        let old: Vec<_> = old.map(|entry| entry.path()).collect();
        if !old.is_empty() {
            // Startup does not wait for this. If it fails, the next startup tries again.
            let _ = timberline_runtime::thread::spawn("cache-cleanup", || {
                for dir in old {
                    let _ = std::fs::remove_dir_all(dir);
                }
            });
        }
        Files {
            dir: parent.join(uuid::Uuid::new_v4().simple().to_string()),
            bytes_max,
            limit: AtomicU64::new(bytes_max),
            state: Mutex::new(State {
                files: LruCache::unbounded(),
                released: LruCache::new(RELEASED_MAX),
                overwritten: LruCache::unbounded(),
                next_number: 0,
                bytes: 0,
                unread_bytes: 0,
                is_failing: false,
            }),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }

    pub(super) fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Shrinks until the files take no more than the space that is left beside them. Blocking.
    pub(super) fn share_disk(&self, free_bytes: u64) {
        let limit = self
            .bytes_max
            .min(free_bytes.saturating_add(self.bytes()) / 2);
        self.limit.store(limit, Ordering::Relaxed);
        while self.bytes() > limit {
            let Some((_, oldest)) = self.state.lock().files.pop_lru() else {
                return;
            };
            self.delete([oldest]);
        }
    }

    pub(super) fn contains(&self, block: &Block) -> bool {
        self.state.lock().files.contains(block)
    }

    pub(super) fn mark_read(&self, block: &Block) {
        self.state.lock().touch(block);
    }

    /// Allows a block's file to be overwritten, unless that has happened to the block before.
    pub(super) fn release(&self, block: Block) {
        let mut state = self.state.lock();
        if !state.overwritten.contains(&block.crc) {
            state.released.put(block, ());
        }
    }

    /// Whether more unread blocks would probably stay until they are read.
    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        !state.is_failing && state.unread_bytes + bytes <= self.limit() / 2
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    /// Returns a block if it is cached and intact. Blocking.
    pub(super) fn read(&self, block: &Block) -> Option<Bytes> {
        let number = self.state.lock().touch(block)?;
        let bytes = std::fs::read(self.path(number)).ok();
        let verified = bytes.and_then(|bytes| block.verify(bytes.into()).ok());
        if verified.is_none() {
            let file = self.state.lock().files.pop(block);
            self.delete(file);
        }
        verified
    }

    /// Caches a block if possible, in place of the least recently used ones. Blocking.
    pub(super) fn write(&self, block: Block, content: &[u8]) {
        let bytes = (content.len() as u64).next_multiple_of(FILE_BYTES_MIN);
        let Some(file) = self.reuse(bytes).or_else(|| self.reserve(bytes)) else {
            return;
        };
        let write = || overwrite(&self.path(file.number), content);
        // Not `create_dir_all`, which would recreate a data directory that was deleted.
        let written = write().or_else(|_| {
            let _ = self.dir.parent().map(std::fs::create_dir);
            let _ = std::fs::create_dir(&self.dir);
            write()
        });
        let mut state = self.state.lock();
        let was_failing = std::mem::replace(&mut state.is_failing, written.is_err());
        state.unread_bytes += file.bytes;
        let obsolete = match &written {
            Ok(()) => state.files.put(block, file),
            Err(_) => Some(file),
        };
        drop(state);
        self.delete(obsolete);
        if let Err(error) = written {
            if !was_failing {
                tracing::warn!(%error, "cannot write to the tier's cache; reading without it");
            }
            // The logs need the space more.
            self.remove(|_| true);
        }
    }

    /// Takes a released file of a similar size. A concurrent reader of its block then finds a wrong
    /// checksum, and downloads the block again.
    fn reuse(&self, bytes: u64) -> Option<File> {
        let file = self.state.lock().take_released()?;
        if !(bytes..=2 * bytes).contains(&file.bytes) {
            self.delete([file]);
            return None;
        }
        Some(File {
            is_unread: true,
            ..file
        })
    }

    fn reserve(&self, bytes: u64) -> Option<File> {
        if bytes > self.limit() {
            return None;
        }
        loop {
            let mut state = self.state.lock();
            if state.bytes + bytes <= self.limit() {
                state.bytes += bytes;
                state.next_number += 1;
                return Some(File {
                    number: state.next_number,
                    bytes,
                    is_unread: true,
                });
            }
            let (_, oldest) = state.files.pop_lru()?;
            drop(state);
            self.delete([oldest]);
        }
    }

    /// Deletes the selected blocks. Blocking.
    pub(super) fn remove(&self, is_selected: impl Fn(&Block) -> bool) {
        let mut state = self.state.lock();
        let blocks = state.files.iter().map(|(block, _)| block);
        let blocks: Vec<_> = blocks.filter(|block| is_selected(block)).cloned().collect();
        let files: Vec<_> = blocks
            .iter()
            .filter_map(|block| state.files.pop(block))
            .collect();
        drop(state);
        self.delete(files);
    }

    fn delete(&self, files: impl IntoIterator<Item = File>) {
        for file in files {
            let _ = std::fs::remove_file(self.path(file.number));
            let mut state = self.state.lock();
            state.bytes -= file.bytes;
            state.unread_bytes -= if file.is_unread { file.bytes } else { 0 };
        }
    }
}

/// Like [`std::fs::write`], but keeps an existing file's pages.
fn overwrite(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut options = std::fs::File::options();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_yields_its_space_as_the_disk_fills() {
        let dir = tempfile::tempdir().unwrap();
        let (files, size) = (Files::new(dir.path().to_owned(), u64::MAX), FILE_BYTES_MIN);
        let fill = || {
            for pos in 0..8 {
                let (object, len, crc) = ("a".into(), 1, 0);
                files.write(
                    Block {
                        object,
                        pos,
                        len,
                        crc,
                    },
                    b"x",
                );
            }
            files.bytes() / size
        };
        assert_eq!(fill(), 8);
        files.share_disk(0);
        assert_eq!((files.bytes() / size, fill()), (4, 4));
        files.share_disk(100 * size);
        assert_eq!(fill(), 8);
    }

    #[test]
    fn a_replay_overwrites_its_blocks_and_a_second_one_keeps_them() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::new(dir.path().to_owned(), u64::MAX);
        let blocks = (0..200).map(|pos| {
            let content = vec![pos as u8; 1 + pos as usize * 7919 % 70_000];
            let (len, crc) = (content.len() as u32, timberline_record::crc32c(&content));
            (
                Block {
                    object: "a".into(),
                    pos,
                    len,
                    crc,
                },
                content,
            )
        });
        let replay = || {
            let mut downloads = 0;
            for (block, content) in blocks.clone() {
                if !files.contains(&block) {
                    downloads += 1;
                    files.write(block.clone(), &content);
                }
                assert_eq!(files.read(&block).unwrap(), content);
                files.release(block);
            }
            downloads
        };
        assert_eq!(replay(), 200);
        let sizes = files
            .dir
            .read_dir()
            .unwrap()
            .map(|file| file.unwrap().metadata().unwrap().len());
        let sizes: Vec<_> = sizes.collect();
        assert_eq!(sizes.len(), RELEASED_MIN + 1);
        assert!(sizes.iter().sum::<u64>() <= files.bytes());
        assert_eq!([replay(), replay()], [200 - RELEASED_MIN, 0]);
        files.remove(|_| true);
        assert_eq!(
            (files.bytes(), files.dir.read_dir().unwrap().count()),
            (0, 0)
        );
        assert_eq!(files.state.lock().unread_bytes, 0);
    }
}
