//! Store and log settings, and fixed limits.

use std::sync::Arc;
use std::time::Duration;

use crate::format::frame::EntryKind;
use crate::ids::ReplicaId;

/// Settings of a data directory.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The size of the journal ring in bytes. An existing journal keeps its size until
    /// [`Store::resize_journal`](crate::Store::resize_journal).
    pub journal_bytes: u64,
    /// Where [`Store::move_journal`](crate::Store::move_journal) puts the journal: an absolute path,
    /// or exactly that of the data directory. With `None`, it stays where it is.
    pub journal_dir: Option<std::path::PathBuf>,
    /// A segment with at least this many new bytes in a group commit is synced directly instead of
    /// being copied into the journal.
    pub direct_sync_bytes: u64,
    /// Write-back of a segment starts before the checkpoint once this many journaled bytes are
    /// dirty.
    pub write_back_bytes: u64,
    /// A checkpoint is due after this many directly synced bytes, or after a quarter of the journal
    /// has been written.
    pub checkpoint_bytes: u64,
    /// Maximum number of open and mapped segments, excluding those with unsynced bytes.
    pub open_files_max: usize,
    /// Maximum file descriptors for segments. Above this, segments with unsynced bytes are also
    /// synced and closed.
    pub descriptors_max: usize,
    /// Descriptors from this number up are reserved for other uses. Segments are closed while no
    /// lower descriptor is free.
    pub descriptors_below: usize,
    /// Maximum trimmed or compacted bytes per log that outgoing snapshots may pin. Above this, or
    /// when the disk is nearly full, the pins are released.
    pub pinned_bytes_max: u64,
    /// A follower that lacks no more than this many bytes of sealed segments gets entries.
    pub snapshot_bytes_min: u64,
    /// Minimum interval between group commits under concurrent load, so that records share syncs
    /// and wakeups. A single record is not delayed. Group commits that take over half as long,
    /// and over 0.5 ms, overlap instead.
    pub group_commit_interval: Duration,
    /// While unsynced entries hold more memory than this, none is acknowledged from the page cache.
    pub cached_bytes_max: u64,
    /// The number of threads that sync segments.
    pub sync_threads: usize,
    /// The number of compaction threads.
    pub compaction_threads: usize,
    /// Key map memory across all compaction threads. Less memory means more passes with the same
    /// result.
    pub compaction_memory_bytes: u64,
    /// The combined read and write rate limit of all compaction threads.
    pub compaction_bytes_per_second: u64,
    /// After a sync, a follower's unread segment keeps between one and two times this many bytes in
    /// the page cache. `None` leaves eviction to the kernel.
    pub follower_cache_bytes: Option<u64>,
    /// Maximum bytes of deleted segments retained for reuse. The pool is emptied while free space
    /// is below this value. With 0, segments are deleted in one step.
    pub pool_bytes: u64,
    /// Bytes of a deleted segment to free per step. Smaller segments bypass the pool.
    pub pool_step_bytes: u64,
    /// Bytes reserved so that trims and deletions succeed on a full disk.
    pub spare_bytes: u64,
    /// Whether the logs have no other replicas. Recovery then accepts a log with a lost tail as it
    /// is.
    pub alone: bool,
    /// Whether recovery continues if the journal or both checkpoint tables are lost. What it then
    /// writes depends on the other options, so a program that does not know them must not.
    pub accept_lost_ends: bool,
    /// Whether recovery continues without data that the disk cannot read, instead of failing with
    /// [`Error::Unreadable`](crate::Error::Unreadable).
    pub accept_read_errors: bool,
    /// Until when an operator accepts the loss of data that no peer has. [`Store::open`](crate::Store::open)
    /// sets it if it finds the operator's file.
    pub accept_loss_until: Option<std::time::Instant>,
    /// Whether logs may be tiered. If both checkpoint tables are lost, recovery then searches the
    /// segments for tier entries.
    pub tiered: bool,
    /// The ID for a new directory, or `None` for a random one. Deterministic tests set it, which
    /// also fixes the tokens of an external journal.
    pub directory_id: Option<uuid::Uuid>,
    /// An optional way to recover the directory ID if the files that store it are lost.
    pub identify: Option<Identify>,
    /// An injected bug, used to check that the tests detect it.
    pub bug: Option<crate::bugs::Bug>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            journal_bytes: 128 << 20,
            journal_dir: None,
            direct_sync_bytes: 256 << 10,
            write_back_bytes: 256 << 10,
            checkpoint_bytes: 256 << 20,
            open_files_max: 8_000,
            descriptors_max: usize::MAX,
            descriptors_below: usize::MAX,
            pinned_bytes_max: u64::MAX,
            snapshot_bytes_min: 64 << 20,
            group_commit_interval: Duration::ZERO,
            cached_bytes_max: 32 << 20,
            sync_threads: 8,
            compaction_threads: 1,
            compaction_memory_bytes: 128 << 20,
            compaction_bytes_per_second: 64 << 20,
            follower_cache_bytes: None,
            pool_bytes: 0,
            pool_step_bytes: 2 << 20,
            spare_bytes: 0,
            alone: false,
            accept_lost_ends: true,
            accept_read_errors: false,
            accept_loss_until: None,
            tiered: false,
            directory_id: None,
            identify: None,
            bug: None,
        }
    }
}

impl StoreOptions {
    /// The most that background work sends to the device without waiting for it.
    pub(crate) fn background_burst_bytes(&self) -> u64 {
        (self.checkpoint_bytes / 32).clamp(1, 8 << 20)
    }
}

/// Extracts a value from an entry's kind and payload.
type Extractor<T> = dyn Fn(EntryKind, &[u8]) -> Option<T> + Send + Sync;

/// Recovers a directory's ID from the entries of one of its logs.
#[derive(Clone)]
pub struct Identify {
    /// The replica whose log is searched.
    pub replica: ReplicaId,
    /// Extracts the ID from an entry. The last match wins.
    pub look: Arc<Extractor<uuid::Uuid>>,
}

impl std::fmt::Debug for Identify {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "in the log of replica {}", self.replica)
    }
}

/// Minimum journal size in bytes. It fits four maximum-size group commits and the reserve.
pub const JOURNAL_BYTES_MIN: u64 = 256 << 10;

/// The settings of one replica's log, which can be changed while the log is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The size in bytes at which a segment is rolled.
    pub segment_bytes: u64,
    /// A segment is rolled when its first record reaches this age in milliseconds or is older than
    /// `retention_ms`.
    pub segment_ms: u64,
    /// Sealed segments beyond this total size in bytes are deleted. `None` means unlimited.
    pub retention_bytes: Option<u64>,
    /// Segments with records below this offset do not count towards `retention_bytes` until
    /// compaction has passed it. A restored log has values that its source had already removed.
    pub superseded_below: i64,
    /// Segments are deleted this many ms after the append of their last batch. `None` means never.
    pub retention_ms: Option<u64>,
    /// The records that are older than their append.
    pub inherited: crate::Inherited,
    /// Whether readers get records only after a delay; see [`crate::RaftLog::removable_below`].
    pub is_delayed: bool,
    /// Producers idle for this many ms expire when a segment is sealed.
    pub producer_expiry_ms: u64,
    /// Whether this log's entries can free disk space, and may therefore use the reserved space.
    pub makes_space: bool,
    /// Whether this is a coordinator's log, which is still written when clients' records are not.
    pub is_state_log: bool,
    /// Whether deleted segments, still containing their records, may be pooled for reuse within the
    /// topic.
    pub reuses_files: bool,
    /// Whether entries may be acknowledged from the page cache; see [`crate::RaftLog::cached_index`].
    pub caches_writes: bool,
}

impl Default for LogConfig {
    fn default() -> Self {
        LogConfig {
            segment_bytes: 128 << 20,
            segment_ms: 7 * 24 * 3_600_000,
            retention_bytes: None,
            superseded_below: 0,
            inherited: crate::Inherited::default(),
            is_delayed: false,
            retention_ms: Some(7 * 24 * 3_600_000),
            producer_expiry_ms: 24 * 3_600_000,
            makes_space: false,
            is_state_log: false,
            reuses_files: true,
            caches_writes: false,
        }
    }
}
