//! A reserve file that shrinks when an operation that frees space finds the disk full.
//!
//! Trims, deletions and the no-op that precedes them are ordinary entries, and after an unclean
//! shutdown an entry needs a new segment. Recovery also needs space. Half of the minimum size is
//! reserved for the log that records deletions.

use std::io::ErrorKind;
use std::path::Path;

use timberline_runtime::sync::Mutex;

use crate::disk::{Disk, OpenMode};
use crate::error::Error;
use crate::files::policy::{Priority, ReserveSize};

/// The name of the reserve file.
const SPARE: &str = "spare";
/// Enough for each log to start a segment.
pub(super) const BYTES_PER_LOG: u64 = 20 << 10;
/// A coordinator's log needs room for a snapshot and the changes after it before it can be trimmed.
pub(super) const BYTES_PER_STATE_LOG: u64 = 1 << 20;
/// Minimum bytes to release at a time.
const RELEASE_MIN: u64 = 64 << 10;
/// The reserve is refilled only if this many bytes remain free afterwards.
const REFILL_MARGIN: u64 = 1 << 20;

/// The reserved space of one directory.
#[derive(Debug, Default)]
pub(crate) struct Spare {
    /// The minimum size.
    bytes: u64,
    /// The size that the logs need. Locked while the file is resized.
    wanted: Mutex<u64>,
}

impl Spare {
    pub(crate) fn new(bytes: u64) -> Spare {
        Spare {
            bytes,
            ..Spare::default()
        }
    }

    /// Refills the reserve if enough space is free. A later call retries after a failure.
    pub(crate) fn fill(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        for_logs: u64,
        for_state: u64,
    ) -> std::io::Result<()> {
        let mut wanted = self.wanted.lock();
        *wanted = self.bytes.max(self.bytes / 2 + for_logs);
        if self.bytes == 0 {
            return Ok(());
        }
        let file = disk.open(&dir.join(SPARE), OpenMode::CreateOrOpen)?;
        let has = file.len()?;
        let lacks = (*wanted + for_state).saturating_sub(has);
        if lacks == 0 || disk.free_bytes(dir)? < lacks + REFILL_MARGIN {
            return Ok(());
        }
        file.reserve(has, has + lacks)?;
        // The reserve must survive a power loss, when it is needed most.
        file.sync()?;
        disk.sync_dir(dir)
    }

    /// Releases part of the reserve. Returns false if nothing is left for this priority.
    pub(crate) fn release(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        bytes: u64,
        priority: Priority,
    ) -> bool {
        let wanted = self.wanted.lock();
        let size = ReserveSize {
            minimum: self.bytes,
            for_logs: self.bytes.max(*wanted),
        };
        let Some(keep) = priority.reserve_floor(size) else {
            return false;
        };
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
