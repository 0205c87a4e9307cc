//! The log of one replica, stored in segments. One shard writes it, and many threads read it.
//!
//! ```text
//! append ─► segment (page cache) ─► pending ─► journal copy or direct sync ─► durable index
//! commit_to ─► high watermark, sealing, log start
//! ```
//!
//! Invariants:
//! - Indexes and offsets are assigned without gaps (INV-2), across segments and restarts.
//! - Raft reads entries by index from uncompacted segments. Consumers read batches by offset from
//!   all segments.
//! - A live segment is never overwritten with different content. After a truncation or an unclean
//!   shutdown, appends go to a new segment.
//! - Readers see only committed records (INV-3) at or after the log start.
//! - Segments are created on demand, so an empty partition has no files.
//!
//! `group_commit` schedules syncs. Replication and write permission are the caller's concern.

mod append;
mod append_frame;
pub(crate) mod capture;
mod commit;
pub(crate) mod compacted;
pub(crate) mod effects;
mod frames;
mod group_commit;
pub(crate) mod install;
mod mid_segment;
mod missing;
mod raft;
mod read;
mod rename;
mod reopen;
mod repair;
mod replay;
mod retention;
pub(crate) mod seal;
mod snapshot;
mod summary;
mod tail;
#[cfg(test)]
mod tests;
mod time;
mod transactions;
mod truncate;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

use crate::Ages;
use crate::compaction::CompactionState;
use crate::error::{Error, Result};
use crate::frame;
use crate::ids::{FileId, ReplicaId, ReplicaSpec};
use crate::membership::{Membership, Memberships};
use crate::options::{HardState, LogConfig};
use crate::position::LogPosition;
use crate::producers::Producers;
use crate::segment::Segment;
use crate::shared::Shared;
use crate::terms::TermRuns;

pub use append::Appended;
pub(crate) use append_frame::validate_frame;
pub use frames::FramesOutcome;
pub(crate) use group_commit::{CommitBudget, CommitContribution};
pub use raft::Durability;
pub use read::{ColdRead, Cursor, ReadOutcome};
pub use repair::Gap;
pub use replay::EntryRef;
pub use seal::PendingSeal;
pub use snapshot::{Boundary, SNAPSHOT_READ_MAX, SNAPSHOTS_MAX, Snapshot};
use summary::SummarizedState;
pub(crate) use tail::{Entry, Pending, PendingSync, PendingSyncKind};
pub use transactions::{AbortedOutcome, AbortedTransaction, ColdLookup};

/// One replica's log. All methods take `&self`; appends must come from one thread at a time.
#[derive(Debug)]
pub struct Log {
    spec: ReplicaSpec,
    pub(crate) shared: Arc<Shared>,
    config: RwLock<Arc<LogConfig>>,
    state: SummarizedState,
    /// The live segments in order. Writers must also hold `state`; readers need not.
    files: RwLock<Vec<Arc<Segment>>>,
    high_watermark: AtomicI64,
    /// The last stable offset. Written after the high watermark and read before it.
    stable: AtomicI64,
    /// The offset of the last committed marker that aborted records, or -1 if there is none.
    last_abort: AtomicI64,
    log_start: AtomicI64,
    end_offset: AtomicI64,
    size_bytes: AtomicU64,
    compaction: Mutex<compacted::Compaction>,
    /// Records below this offset are withheld from readers (INV-13).
    withheld_below: AtomicI64,
    /// Where the last calls of [`Log::frames`] ended.
    hints: frames::Hints,
    /// The position at which the last replay ended. It is cached because state machines replay
    /// their logs one entry at a time.
    replayed: Mutex<Option<(FileId, u64)>>,
    /// Whether a snapshot is being received.
    pub(crate) staging: AtomicBool,
}

/// State shared by the writer, the flusher and checkpoints. The lock is held for at most one
/// append, which may create a file, so client-facing code reads the summary instead.
#[derive(Debug)]
pub(crate) struct LogState {
    pub(crate) hard: HardState,
    /// Incremented for each new hard state, but not for a change of the commit index alone.
    pub(crate) hard_version: u64,
    /// Hard states up to this version are durable.
    pub(crate) hard_durable: u64,
    /// The commit index in the last synced group commit.
    pub(crate) commit_durable: u64,
    /// Whether the replica's creation has yet to be journaled.
    pub(crate) create_pending: bool,
    /// The previous replica ID, until the rename is journaled.
    pub(crate) renamed_from: Option<ReplicaId>,
    /// The position after the last entry.
    pub(crate) tail: LogPosition,
    /// Whether the next append starts a new segment.
    pub(crate) tail_closed: bool,
    /// Whether recovery closed the last segment, and the check for reopening that segment is still
    /// pending.
    closed_at_start: bool,
    /// Entries after the commit index, oldest first.
    pub(crate) entries: VecDeque<Entry>,
    /// Frames that are not yet in a group commit, oldest first.
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) pending_bytes: u64,
    /// A snapshot installation that is not yet journaled.
    pub(crate) install: Option<install::InstallRecord>,
    /// Segments whose headers are not yet journaled.
    pub(crate) new_files: Vec<Arc<Segment>>,
    /// Syncs in progress, in the order of the entries they cover.
    pub(crate) pending_syncs: VecDeque<PendingSync>,
    /// Every entry up to this index is durable.
    pub(crate) durable: u64,
    /// The position after the last committed entry.
    pub(crate) committed: LogPosition,
    /// Producer state as of the last entry, and as of the last committed one.
    pub(crate) producers: Producers,
    pub(crate) producers_committed: Producers,
    /// The cached encoding of `producers_committed`.
    pub(crate) producers_encoded: Option<Arc<Vec<u8>>>,
    /// Terms of the entries.
    pub(crate) terms: TermRuns,
    pub(crate) memberships: Memberships,
    /// Set if damage destroyed terms or config entries that cannot be reconstructed.
    pub(crate) unverified: Option<String>,
    /// Files that are not part of the log any more; deleted after the next checkpoint.
    pub(crate) dead: Vec<Arc<Segment>>,
    /// The index of an entry that supersedes all earlier ones; see [`Log::discard_before`].
    superseded_before: u64,
    /// Whether the log is queued for a group commit.
    pub(crate) queued: bool,
    /// Segments that are being sealed or are queued for sealing.
    pub(crate) sealing: Vec<FileId>,
    /// Complete segments whose successor is not yet journaled.
    pub(crate) complete: Vec<seal::CompleteSegment>,
    /// The end position and footer state of the newest segment that this process sealed.
    pub(crate) sealed: Option<snapshot::Sealed>,
    /// A snapshot boundary in the middle of a segment.
    mid_segment_boundary: Option<mid_segment::MidSegmentBoundary>,
    /// Snapshots that are being sent.
    pub(crate) pins: snapshot::Pins,
    /// The reference time for producer expiry, from the last age check.
    pub(crate) ages: Ages,
    /// The append time of the active segment's first entry, in ms.
    pub(crate) active_since_ms: Option<i64>,
    /// Set if damage makes the last index unknown. Appends are then rejected.
    pub(crate) broken: Option<String>,
    /// Temporarily allows a repair to append the missing entries to a broken log.
    refilling: bool,
    pub(crate) removed: bool,
}

/// The initial state of a created or recovered log.
#[derive(Debug)]
pub(crate) struct LogParts {
    pub(crate) hard: HardState,
    pub(crate) create_pending: bool,
    pub(crate) tail: LogPosition,
    pub(crate) tail_closed: bool,
    /// Whether appends may resume in the closed segment if no data follows its end.
    pub(crate) may_reopen: bool,
    pub(crate) log_start: i64,
    pub(crate) committed: LogPosition,
    pub(crate) entries: VecDeque<Entry>,
    pub(crate) producers: Producers,
    pub(crate) producers_committed: Producers,
    pub(crate) terms: TermRuns,
    pub(crate) memberships: Memberships,
    pub(crate) unverified: Option<String>,
    pub(crate) files: Vec<Arc<Segment>>,
    pub(crate) compaction: CompactionState,
    pub(crate) dead: Vec<Arc<Segment>>,
    pub(crate) broken: Option<String>,
}

impl LogParts {
    /// A log without entries.
    pub(crate) fn empty(spec: &ReplicaSpec) -> LogParts {
        let origin = LogPosition {
            chain: frame::chain_seed(spec.topic, spec.partition),
            ..LogPosition::default()
        };
        LogParts {
            hard: HardState::default(),
            create_pending: true,
            tail: origin,
            tail_closed: false,
            may_reopen: false,
            log_start: 0,
            committed: origin,
            entries: VecDeque::new(),
            producers: Producers::default(),
            producers_committed: Producers::default(),
            terms: TermRuns::at(0, 0),
            memberships: Memberships::new(Membership::default()),
            unverified: None,
            files: Vec::new(),
            compaction: CompactionState::default(),
            dead: Vec::new(),
            broken: None,
        }
    }
}

impl Log {
    pub(crate) fn new(
        shared: Arc<Shared>,
        spec: ReplicaSpec,
        config: LogConfig,
        parts: LogParts,
    ) -> Log {
        let size = parts.files.iter().map(|f| f.end()).sum();
        // The append time of the active segment's first entry is not stored. Approximate it with
        // the preceding or the last entry.
        let since = parts.files.last().map(|f| match f.first.time_ms {
            0 => parts.tail.time_ms,
            before => before,
        });
        let (stable, last_abort) =
            transactions::bounds(&parts.producers_committed, &parts.committed);
        Log {
            spec,
            shared,
            config: RwLock::new(Arc::new(config)),
            high_watermark: AtomicI64::new(parts.committed.next_offset),
            stable: AtomicI64::new(stable),
            last_abort: AtomicI64::new(last_abort),
            log_start: AtomicI64::new(parts.log_start),
            end_offset: AtomicI64::new(parts.tail.next_offset),
            size_bytes: AtomicU64::new(size),
            compaction: Mutex::new(compacted::Compaction::recovered(parts.compaction)),
            withheld_below: AtomicI64::new(parts.compaction.withheld_below()),
            files: RwLock::new(parts.files),
            hints: frames::Hints::default(),
            replayed: Mutex::default(),
            staging: AtomicBool::new(false),
            state: SummarizedState::new(LogState {
                hard: parts.hard,
                hard_version: 0,
                hard_durable: 0,
                commit_durable: parts.hard.commit,
                create_pending: parts.create_pending,
                renamed_from: None,
                durable: parts.tail.index,
                tail: parts.tail,
                tail_closed: parts.tail_closed,
                closed_at_start: parts.may_reopen,
                entries: parts.entries,
                pending: VecDeque::new(),
                pending_bytes: 0,
                install: None,
                new_files: Vec::new(),
                pending_syncs: VecDeque::new(),
                committed: parts.committed,
                producers: parts.producers,
                producers_committed: parts.producers_committed,
                producers_encoded: None,
                terms: parts.terms,
                memberships: parts.memberships,
                unverified: parts.unverified,
                dead: parts.dead,
                superseded_before: 0,
                queued: false,
                sealing: Vec::new(),
                complete: Vec::new(),
                sealed: None,
                mid_segment_boundary: None,
                pins: snapshot::Pins::default(),
                ages: Ages::at(i64::MAX),
                active_since_ms: since,
                broken: parts.broken,
                refilling: false,
                removed: false,
            }),
        }
    }

    /// The replica's identity and partition.
    pub fn spec(&self) -> &ReplicaSpec {
        &self.spec
    }

    /// The current configuration.
    pub fn config(&self) -> Arc<LogConfig> {
        self.config.read().clone()
    }

    /// Changes the settings. A new segment size applies from the next segment.
    pub fn set_config(&self, config: LogConfig) {
        *self.config.write() = Arc::new(config);
    }

    /// Index of the last entry; 0 when there is none.
    pub fn last_index(&self) -> u64 {
        self.state.with_summary(|log| log.last_index)
    }

    /// Unix milliseconds at which the last entry was appended; no later entry has an earlier time,
    /// also after a restart.
    pub fn last_append_time_ms(&self) -> i64 {
        self.state.with_summary(|log| log.last_time_ms)
    }

    /// Term of the last entry; 0 when there is none.
    pub fn last_term(&self) -> u64 {
        self.state.with_summary(|log| log.last_term)
    }

    /// The chain hash of the last entry.
    pub fn last_chain(&self) -> u64 {
        self.state.with_summary(|log| log.last_chain)
    }

    /// Every entry up to this index is committed.
    pub fn commit_index(&self) -> u64 {
        self.state.with_summary(|log| log.commit_index)
    }

    /// The log start offset.
    pub fn log_start(&self) -> i64 {
        self.log_start.load(Ordering::Acquire)
    }

    /// First offset that is not readable yet.
    pub fn high_watermark(&self) -> i64 {
        self.high_watermark.load(Ordering::Acquire)
    }

    /// Offset of the next record appended.
    pub fn end_offset(&self) -> i64 {
        self.end_offset.load(Ordering::Acquire)
    }

    /// The total size of the segments in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Appended bytes that are not yet in a group commit.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.state.with_summary(|log| log.pending_bytes)
    }

    /// Number of segment files.
    pub fn segments(&self) -> usize {
        self.files.read().len()
    }

    /// Ranges of offsets found damaged so far.
    pub fn quarantined(&self) -> Vec<Range<i64>> {
        let files = self.files.read();
        let damage = files.iter().flat_map(|f| f.damage());
        damage.map(|d| d.offsets.0..d.offsets.1).collect()
    }

    /// Returns the reason if appends are rejected because damage hides the last entry.
    pub fn broken(&self) -> Option<String> {
        self.state.with_summary(|log| log.broken.clone())
    }

    pub(crate) fn with_state<T>(
        &self,
        work: impl FnOnce(&mut LogState, &RwLock<Vec<Arc<Segment>>>) -> T,
    ) -> T {
        work(&mut self.state.lock(), &self.files)
    }

    /// Queues the log for the next group commit.
    pub(crate) fn enqueue(self: &Arc<Self>, state: &mut LogState) {
        if !state.queued {
            state.queued = true;
            self.shared.mark_dirty(self);
        }
    }

    fn check_writable(&self, state: &LogState) -> Result<()> {
        self.shared.check_poison()?;
        if state.removed {
            return Err(Error::Refused("the replica was removed".into()));
        }
        match &state.broken {
            Some(reason) if !state.refilling => Err(Error::Poisoned {
                why: reason.clone(),
            }),
            _ => Ok(()),
        }
    }
}
