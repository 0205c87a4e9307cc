//! The local copies of restored records, in a directory for each replica. `tiering::download` fills them.

use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use timberline_runtime::sync::Mutex;
use timberline_storage::ReplicaId;
use timberline_tier::LocalCopy;

use crate::partition::Partition;

/// The directory within the data directory.
const DIR: &str = "restored";

pub struct Downloads {
    pub dir: PathBuf,
    pub copies: Mutex<HashMap<ReplicaId, Arc<LocalCopy>>>,
}

/// The retained offsets that precede a replica's segments.
pub fn evicted(partition: &Partition) -> Range<i64> {
    let segments = partition.log.segments();
    segments.log_start()..segments.local_start()
}

impl Downloads {
    pub(super) fn new(data_dir: &Path) -> Downloads {
        let dir = data_dir.join(DIR);
        Downloads {
            dir: std::path::absolute(&dir).unwrap_or(dir),
            copies: Mutex::default(),
        }
    }

    pub fn of(&self, partition: &Partition) -> Option<Arc<LocalCopy>> {
        partition.restored.as_ref()?;
        self.copies.lock().get(&partition.replica).cloned()
    }

    /// The offset from which this broker's disk has all of a replica's records.
    pub fn local_start(&self, partition: &Partition) -> i64 {
        let offsets = evicted(partition);
        let Some(copy) = self.of(partition) else {
            return offsets.end;
        };
        let last = copy.missing(offsets.clone()).pop();
        last.map_or(offsets.start, |missing| missing.end)
    }
}
