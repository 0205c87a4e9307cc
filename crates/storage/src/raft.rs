//! A replica's Raft log: entries by index. One shard writes it.
//!
//! ```text
//! append ─► segment (page cache) ─► pending ─► journal copy or direct sync ─► durable index
//! commit_to ─► high watermark, sealing, log start
//! ```
//!
//! Invariants:
//! - Indexes and offsets are assigned without gaps (INV-2), across segments and restarts.
//! - Entries exist only in uncompacted segments.
//! - A live segment is never overwritten with different content. After a truncation or an unclean
//!   shutdown, appends go to a new segment.
//! - Only committed entries are published to [`Records`] (INV-3).
//! - Segments are created on demand, so an empty partition has no files.
//!
//! `unsynced` tracks what needs a sync. Replication and write permission are the caller's concern.

pub(crate) mod append;
mod append_frame;
mod backup;
pub(crate) mod boundary;
pub(crate) mod caching;
pub(crate) mod capture;
mod commit;
pub(crate) mod compacted;
pub(crate) mod entries;
pub(crate) mod install;
pub(crate) mod metadata;
pub(crate) mod mid_segment;
pub(crate) mod producers;
mod rename;
mod reopen;
mod retention;
pub(crate) mod scheduler;
pub(crate) mod seal;
pub(crate) mod space;
mod summary;
mod tail;
#[cfg(test)]
mod tests;
mod tier;
mod trimmed_damage;
mod truncate;
pub(crate) mod unsynced;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use timberline_runtime::sync::{Mutex, RwLock};

use crate::Ages;
use crate::entries::EntryReader;
use crate::error::{Error, Result};
use crate::files::Shared;
use crate::files::segment::Segment;
use crate::format::decision::CompactionState;
use crate::format::frame;
use crate::format::membership::{Membership, Memberships};
use crate::format::position::{HardState, LogPosition};
use crate::format::terms::TermRuns;
use crate::format::tier::TierState;
use crate::ids::ReplicaSpec;
use crate::options::LogConfig;
use crate::raft::boundary::Pins;
use crate::raft::producers::ProducerState;
use crate::raft::scheduler::Scheduler;
use crate::raft::seal::Seals;
use crate::raft::unsynced::Unsynced;
use crate::records::Records;
use crate::segments::SegmentList;
use summary::SummarizedState;

pub use crate::raft::metadata::Durability;
pub(crate) use crate::raft::unsynced::CommitBudget;
pub(crate) use crate::raft::unsynced::CommitContribution;
pub use append::Appended;
pub use retention::ROLL_MS_MIN;
pub use seal::PendingSeal;
pub(crate) use tail::{Entry, Pending, PendingSync, PendingSyncKind};

/// One replica's Raft log. All methods take `&self`; appends must come from one thread at a time.
#[derive(Debug)]
pub struct RaftLog {
    pub(crate) spec: ReplicaSpec,
    pub(crate) shared: Arc<Shared>,
    scheduler: Arc<Scheduler>,
    config: RwLock<Arc<LogConfig>>,
    pub(crate) state: SummarizedState,
    pub(crate) segments: Arc<SegmentList>,
    pub(crate) records: Arc<Records>,
    reader: EntryReader,
    compaction: Mutex<compacted::Compaction>,
    tier: Mutex<tier::Tier>,
    /// Whether a snapshot is being received.
    pub(crate) staging: AtomicBool,
    pub(crate) space: space::LogSpace,
    trimmed_damage: trimmed_damage::TrimmedDamage,
    pub(crate) cache: Mutex<caching::CacheState>,
}

/// State shared by the writer, the flusher and checkpoints. The lock is held for at most one
/// append, which may create a file, so client-facing code reads the summary instead.
#[derive(Debug)]
pub(crate) struct LogState {
    pub(crate) hard: HardState,
    pub(crate) unsynced: Unsynced,
    pub(crate) seals: Seals,
    pub(crate) producers: ProducerState,
    /// The position after the last entry.
    pub(crate) tail: LogPosition,
    /// Whether the next append starts a new segment.
    pub(crate) tail_closed: bool,
    /// Whether recovery closed the last segment, and the check for reopening that segment is still
    /// pending.
    closed_at_start: bool,
    /// Entries after the commit index, oldest first.
    pub(crate) entries: VecDeque<Entry>,
    /// The position after the last committed entry.
    pub(crate) committed: LogPosition,
    /// Terms of the entries.
    pub(crate) terms: TermRuns,
    pub(crate) memberships: Memberships,
    /// Set if damage destroyed terms or config entries that cannot be reconstructed.
    pub(crate) unverified: Option<String>,
    /// Files that are not part of the log any more; deleted after the next checkpoint.
    pub(crate) dead: Vec<Arc<Segment>>,
    /// The index of an entry that supersedes all earlier ones; see [`RaftLog::discard_before`].
    superseded_before: u64,
    /// Whether the last checkpoint kept obsolete segments; see [`RaftLog::resume_deletion`].
    is_deletion_deferred: bool,
    /// Snapshots that are being sent.
    pub(crate) pins: Pins,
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

impl LogState {
    /// What holds whenever the lock is released, until the log is removed or renamed.
    fn assert_invariants(&self) {
        if self.removed {
            return;
        }
        let (tail, committed, unsynced) = (&self.tail, &self.committed, &self.unsynced);
        debug_assert!(
            committed.index <= tail.index && committed.next_offset <= tail.next_offset,
            "INV-3: the commit position {committed:?} is within the log, which ends at {tail:?}"
        );
        debug_assert_eq!(
            self.entries
                .back()
                .map_or(committed, |last| &last.position)
                .index,
            tail.index,
            "INV-2: the uncommitted entries reach the end of the log"
        );
        debug_assert!(
            unsynced.durable <= tail.index && unsynced.hard_durable <= unsynced.hard_version,
            "INV-5: only what was written is durable"
        );
        debug_assert!(
            unsynced
                .pending
                .front()
                .is_none_or(|first| first.index > unsynced.durable),
            "INV-5: an entry is durable only after its group commit"
        );
        debug_assert!(
            unsynced
                .pending_syncs
                .back()
                .is_none_or(|last| last.last_index <= tail.index),
            "INV-5: no sync is credited to a future entry"
        );
        debug_assert_eq!(
            unsynced.pending.is_empty(),
            unsynced.pending_bytes == 0,
            "the pending bytes are those of the pending frames"
        );
    }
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
    pub(crate) producers: ProducerState,
    pub(crate) terms: TermRuns,
    pub(crate) memberships: Memberships,
    pub(crate) unverified: Option<String>,
    pub(crate) files: Vec<Arc<Segment>>,
    pub(crate) compaction: CompactionState,
    pub(crate) tier: TierState,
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
            producers: ProducerState::default(),
            terms: TermRuns::at(0, 0),
            memberships: Memberships::new(Membership::default()),
            unverified: None,
            files: Vec::new(),
            compaction: CompactionState::default(),
            tier: TierState::default(),
            dead: Vec::new(),
            broken: None,
        }
    }
}

/// The highest log start offset that the entries set, or 0.
pub(crate) fn proposed_start(entries: &VecDeque<Entry>) -> i64 {
    let start = |entry: &Entry| Some(entry.log_start?.min(entry.position.next_offset));
    entries.iter().filter_map(start).max().unwrap_or(0)
}

impl RaftLog {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        scheduler: &Arc<Scheduler>,
        spec: ReplicaSpec,
        config: LogConfig,
        parts: LogParts,
    ) -> RaftLog {
        // The append time of the active segment's first entry is not stored. Approximate it with
        // the preceding or the last entry.
        let since = parts.files.last().map(|f| match f.first.time_ms {
            0 => parts.tail.time_ms,
            before => before,
        });
        let segments = Arc::new(SegmentList::new(
            shared,
            parts.files,
            parts.log_start..parts.tail.next_offset,
        ));
        let records = Arc::new(Records::new(&segments));
        records.publish(parts.committed.next_offset, parts.producers.committed());
        records.withhold_below(parts.compaction.withheld_below());
        records.set_proposed_start(proposed_start(&parts.entries));
        let durable_index = Arc::clone(&records.durable_index);
        let log = RaftLog {
            spec,
            shared: shared.clone(),
            scheduler: scheduler.clone(),
            config: RwLock::new(Arc::new(config)),
            reader: EntryReader::new(&segments),
            segments,
            records,
            compaction: Mutex::new(compacted::Compaction::recovered(parts.compaction)),
            tier: Mutex::default(),
            staging: AtomicBool::new(false),
            trimmed_damage: Default::default(),
            cache: Mutex::default(),
            space: space::LogSpace::default(),
            state: SummarizedState::new(
                durable_index,
                LogState {
                    hard: parts.hard,
                    unsynced: Unsynced {
                        commit_durable: parts.hard.commit,
                        create_pending: parts.create_pending,
                        durable: parts.tail.index,
                        ..Unsynced::default()
                    },
                    seals: Seals::default(),
                    tail: parts.tail,
                    tail_closed: parts.tail_closed,
                    closed_at_start: parts.may_reopen,
                    entries: parts.entries,

                    committed: parts.committed,
                    producers: parts.producers,

                    terms: parts.terms,
                    memberships: parts.memberships,
                    unverified: parts.unverified,
                    dead: parts.dead,
                    superseded_before: 0,

                    is_deletion_deferred: false,
                    pins: Pins::default(),
                    ages: Ages::at(i64::MAX),
                    active_since_ms: since,
                    broken: parts.broken,
                    refilling: false,
                    removed: false,
                },
            ),
        };
        log.change_tier(|tier| *tier = parts.tier);
        log
    }

    /// The replica's identity and partition.
    pub fn spec(&self) -> &ReplicaSpec {
        &self.spec
    }

    /// The committed records, by offset.
    pub fn records(&self) -> &Arc<Records> {
        &self.records
    }

    /// The segments that hold the log.
    pub fn segments(&self) -> &SegmentList {
        &self.segments
    }

    /// The data directory's budget for background I/O.
    pub fn budget(&self) -> &Arc<crate::IoBudget> {
        &self.shared.budget
    }

    /// Whether the replica was removed or renamed.
    pub fn is_removed(&self) -> bool {
        self.state.lock().removed
    }

    /// The current configuration.
    pub fn config(&self) -> Arc<LogConfig> {
        self.config.read().clone()
    }

    /// Changes the settings. A new segment size applies from the next segment.
    pub fn set_config(&self, config: LogConfig) {
        let caches_writes = config.caches_writes;
        let before = std::mem::replace(&mut *self.config.write(), Arc::new(config));
        if before.caches_writes != caches_writes {
            self.scheduler.want_cache_list();
        }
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

    /// Appended bytes that are not yet in a group commit.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.state.with_summary(|log| log.pending_bytes)
    }

    /// Returns the reason if appends are rejected because damage hides the last entry.
    pub fn broken(&self) -> Option<String> {
        self.state.with_summary(|log| log.broken.clone())
    }

    pub(crate) fn with_state<T>(&self, work: impl FnOnce(&mut LogState, &SegmentList) -> T) -> T {
        work(&mut self.state.lock(), &self.segments)
    }

    /// Queues the log for the next group commit.
    pub(crate) fn enqueue(self: &Arc<Self>, state: &mut LogState) {
        if !state.unsynced.queued {
            state.unsynced.queued = true;
            self.scheduler.mark_dirty(self);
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
