//! A replica's file, with the write strategies that a broker could use.

use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use clap::ValueEnum;
use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate};

/// Length of a prewritten file. Writes wrap around at its end.
const WRITTEN_BYTES: u64 = 256 << 20;
/// Bytes allocated each time the file grows.
const EXTENT_BYTES: u64 = 32 << 20;
/// Bytes that stay cached after a sync when pages are dropped.
const CACHED_BYTES: u64 = 1 << 20;
/// Size and alignment for direct I/O.
const BLOCK: usize = 4096;
const DIRECT_BYTES: usize = 1 << 20;

/// The kind of disk blocks that a replica writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Blocks {
    /// Blocks that are allocated but were never written, as in a new segment.
    New,
    /// Previously written blocks, as in a reused segment.
    Written,
    /// Previously written blocks that are still in the page cache.
    Cached,
}

/// A replica's write mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Writes {
    /// Write through the page cache.
    Buffered,
    /// Buffered writes, dropping pages after each sync.
    Dropped,
    /// Direct I/O; the last block is padded.
    Direct,
}

/// The file that stores one replica's data.
pub(crate) struct CopyFile {
    pub(crate) file: File,
    blocks: Blocks,
    writes: Writes,
    /// Where the next write begins.
    end: u64,
    allocated: u64,
    direct: Vec<u8>,
}

impl CopyFile {
    pub(crate) fn create(path: &Path, blocks: Blocks, writes: Writes) -> io::Result<CopyFile> {
        let mut file = File::create_new(path)?;
        let zeros = vec![0; DIRECT_BYTES + BLOCK];
        if blocks != Blocks::New {
            for at in (0..WRITTEN_BYTES).step_by(DIRECT_BYTES) {
                file.write_all_at(&zeros[..DIRECT_BYTES], at)?;
            }
            file.sync_all()?;
        }
        if blocks == Blocks::Written {
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        if writes == Writes::Direct {
            let flags = OFlags::DIRECT.bits() as i32;
            file = OpenOptions::new()
                .write(true)
                .custom_flags(flags)
                .open(path)?;
        }
        Ok(CopyFile {
            file,
            blocks,
            writes,
            end: 0,
            allocated: 0,
            direct: zeros,
        })
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        for piece in bytes.chunks(DIRECT_BYTES) {
            self.ensure_space()?;
            let bytes = match self.writes {
                Writes::Direct => {
                    let at = self.direct.as_ptr().align_offset(BLOCK);
                    let padded = &mut self.direct[at..at + piece.len().next_multiple_of(BLOCK)];
                    padded[..piece.len()].copy_from_slice(piece);
                    padded
                }
                _ => piece,
            };
            self.file.write_all_at(bytes, self.end)?;
            self.end += bytes.len() as u64;
        }
        Ok(())
    }

    fn ensure_space(&mut self) -> io::Result<()> {
        let needed = self.end + DIRECT_BYTES as u64;
        if self.blocks == Blocks::New && needed > self.allocated {
            fallocate(
                &self.file,
                FallocateFlags::empty(),
                self.allocated,
                EXTENT_BYTES,
            )?;
            self.allocated += EXTENT_BYTES;
        } else if self.blocks != Blocks::New && needed > WRITTEN_BYTES {
            self.end = 0;
            if self.blocks == Blocks::Written {
                // A real log would roll to a different file, which would not be cached.
                fadvise(&self.file, 0, None, Advice::DontNeed)?;
            }
        }
        Ok(())
    }

    /// Cached pages below this position may be dropped once the current writes are synced.
    pub(crate) fn droppable(&self) -> Option<NonZeroU64> {
        let below = self.end.saturating_sub(CACHED_BYTES) / CACHED_BYTES * CACHED_BYTES;
        NonZeroU64::new(below).filter(|_| self.writes == Writes::Dropped)
    }
}
