//! Settings of a store and of a log, and the bounds that are not settings.

use std::sync::Arc;
use std::time::Duration;

use crate::frame::EntryKind;
use crate::ids::ReplicaId;

/// Settings of a data directory.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Size of the journal ring, bytes. Fixed when the directory is made; an existing one keeps its size.
    pub journal_bytes: u64,
    /// A file with at least this many new bytes in a cycle is synced directly instead of being copied into the
    /// journal.
    pub direct_sync_bytes: u64,
    /// Write-back of a file starts ahead of the checkpoint when this many journaled bytes of it wait for one.
    pub write_back_bytes: u64,
    /// A checkpoint is due after this many directly synced bytes (and after a quarter of the journal).
    pub checkpoint_bytes: u64,
    /// Segment files kept open, and so mapped, at most, beside those with unsynced bytes.
    pub open_files_max: usize,
    /// Descriptors that segments may take. Beyond, also those with unsynced bytes are closed, after a sync of their own.
    pub descriptors_max: usize,
    /// Descriptors from this number on are left to others: segments are closed as long as no lower one is free.
    pub descriptors_below: usize,
    /// Bytes of one log that snapshots being sent may keep although they were trimmed or compacted; more, and they are let go.
    pub pinned_bytes_max: u64,
    /// While several records come at a time, a cycle begins so long after the one before, at least: they share a sync and what
    /// it wakes. A record that comes alone does not wait.
    pub cycle_interval: Duration,
    /// Threads that sync files beside the journal.
    pub sync_threads: usize,
    /// Threads that compact.
    pub compaction_threads: usize,
    /// Memory for keys, of all of them together. Less means more passes, and the same result.
    pub compaction_memory_bytes: u64,
    /// What they read and write, all together.
    pub compaction_bytes_per_second: u64,
    /// Of a file that a follower writes and nobody reads, between this much and twice as much stays in the page cache behind a sync,
    /// bytes. `None`: all that the system keeps.
    pub follower_cache_bytes: Option<u64>,
    /// Deleted segments that wait to become new ones, bytes at most; none wait while the disk has less than this free. 0: there is no
    /// pool, and files are deleted as a whole.
    pub pool_bytes: u64,
    /// Of a deleted segment so much is freed at a time, bytes. Smaller ones never come to the pool.
    pub pool_step_bytes: u64,
    /// Space kept back for what makes space, bytes: trims and deletions on a full disk.
    pub spare_bytes: u64,
    /// There are no other replicas of what lies here: where the end of a log is lost, what is found is all there is.
    pub alone: bool,
    /// Id of a directory that is made now; `None`: a random one. Fixed in tests that must repeat themselves.
    pub directory_id: Option<uuid::Uuid>,
    /// How the id is found again when the directory's own files have lost it; `None`: it is not.
    pub identify: Option<Identify>,
    /// A deliberate mistake, to prove that the tests would notice one.
    #[cfg(feature = "planted-bugs")]
    pub bug: Option<crate::bugs::Bug>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            journal_bytes: 128 << 20,
            direct_sync_bytes: 256 << 10,
            write_back_bytes: 256 << 10,
            checkpoint_bytes: 256 << 20,
            open_files_max: 8_000,
            descriptors_max: usize::MAX,
            descriptors_below: usize::MAX,
            pinned_bytes_max: 16 << 30,
            cycle_interval: Duration::from_millis(1),
            sync_threads: 8,
            compaction_threads: 1,
            compaction_memory_bytes: 128 << 20,
            compaction_bytes_per_second: 64 << 20,
            follower_cache_bytes: None,
            pool_bytes: 0,
            pool_step_bytes: 2 << 20,
            spare_bytes: 0,
            alone: false,
            directory_id: None,
            identify: None,
            #[cfg(feature = "planted-bugs")]
            bug: None,
        }
    }
}

/// Gives what an entry tells, by its kind and payload.
type Look<T> = dyn Fn(EntryKind, &[u8]) -> Option<T> + Send + Sync;

/// Finds a directory's id in what one of its logs says.
#[derive(Clone)]
pub struct Identify {
    /// Whose log it is.
    pub replica: ReplicaId,
    /// The id, if an entry tells it; the last one that does counts.
    pub look: Arc<Look<uuid::Uuid>>,
}

impl std::fmt::Debug for Identify {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "in the log of replica {}", self.replica)
    }
}

/// Smallest journal, bytes: four of the largest cycles and the reserve fit.
pub const JOURNAL_BYTES_MIN: u64 = 256 << 10;

/// Settings of one replica's log. They may change while it is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// A segment is full at this size, bytes.
    pub segment_bytes: u64,
    /// A segment is full when its first record is this old, or older than `retention_ms`, ms.
    pub segment_ms: u64,
    /// Sealed segments beyond this total size go, bytes. `None`: no bound.
    pub retention_bytes: Option<u64>,
    /// Segments whose newest record is older than this go, ms: by its own timestamp, or by the time of the last append where
    /// that is earlier. `None`: never.
    pub retention_ms: Option<u64>,
    /// A producer that was silent for this long is forgotten when a segment is sealed, ms.
    pub producer_expiry_ms: u64,
    /// Its entries make space: they may use what is kept back for that.
    pub makes_space: bool,
    /// Its deleted files may wait in the pool, with their records, to become new files of its topic.
    pub reuses_files: bool,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig {
            segment_bytes: 128 << 20,
            segment_ms: 7 * 24 * 3_600_000,
            retention_bytes: None,
            retention_ms: Some(7 * 24 * 3_600_000),
            producer_expiry_ms: 24 * 3_600_000,
            makes_space: false,
            reuses_files: true,
        }
    }
}

/// What Raft must find again after a crash, beside its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// Latest term seen.
    pub term: u64,
    /// Replica voted for in that term; 0 for none.
    pub vote: u64,
    /// Latest index known to be committed.
    pub commit: u64,
}
