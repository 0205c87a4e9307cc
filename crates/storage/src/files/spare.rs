//! A reserve file that shrinks when an operation that frees space finds the disk full.
//!
//! Trims, deletions and the no-op that precedes them are ordinary entries, and after an unclean
//! shutdown an entry needs a new segment. Recovery also needs space. The last half is reserved for
//! the log that records deletions.

use std::io::ErrorKind;
use std::path::Path;

use parking_lot::Mutex;

use crate::disk::{Disk, OpenMode};
use crate::error::Error;

/// The name of the reserve file.
const SPARE: &str = "spare";
/// Minimum bytes to release at a time.
const RELEASE_MIN: u64 = 64 << 10;
/// The reserve is refilled only if this many bytes remain free afterwards.
const REFILL_MARGIN: u64 = 1 << 20;

/// How much of the reserve an operation may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    /// None of the reserve.
    None,
    /// Half of the reserve.
    Half,
    /// The whole reserve.
    All,
}

/// The reserved space of one directory.
#[derive(Debug, Default)]
pub(crate) struct Spare {
    bytes: u64,
    resize_lock: Mutex<()>,
}

impl Spare {
    pub(crate) fn new(bytes: u64) -> Spare {
        Spare {
            bytes,
            ..Spare::default()
        }
    }

    /// Refills the reserve if enough space is free. A later call retries after a failure.
    pub(crate) fn fill(&self, disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
        let _guard = self.resize_lock.lock();
        if self.bytes == 0 {
            return Ok(());
        }
        let file = disk.open(&dir.join(SPARE), OpenMode::CreateOrOpen)?;
        let has = file.len()?;
        let lacks = self.bytes.saturating_sub(has);
        if lacks == 0 || disk.free_bytes(dir)? < lacks + REFILL_MARGIN {
            return Ok(());
        }
        file.reserve(has, self.bytes)?;
        // The reserve must survive a power loss, when it is needed most.
        file.sync()?;
        disk.sync_dir(dir)
    }

    /// Releases part of the reserve. Returns false if nothing is left for `need`.
    pub(crate) fn release(&self, disk: &dyn Disk, dir: &Path, bytes: u64, need: Allowance) -> bool {
        let keep = match need {
            Allowance::None => return false,
            Allowance::Half => self.bytes / 2,
            Allowance::All => 0,
        };
        let _guard = self.resize_lock.lock();
        let given = || {
            let file = disk.open(&dir.join(SPARE), OpenMode::Existing)?;
            let has = file.len()?;
            let left = has.saturating_sub(bytes.max(RELEASE_MIN)).max(keep);
            if left < has {
                file.set_len(left)?;
            }
            Ok::<_, std::io::Error>(left < has)
        };
        given().unwrap_or(false)
    }
}

/// Whether the error indicates a full disk.
pub(crate) fn is_full(error: &Error) -> bool {
    match error {
        Error::StorageFull { .. } => true,
        Error::Io { source, .. } => source.kind() == ErrorKind::StorageFull,
        _ => false,
    }
}
