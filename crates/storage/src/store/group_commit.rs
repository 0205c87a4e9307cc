//! Group commit in three steps: begin, run and finish. The threads of [`crate::Running`] drive the
//! steps in production; seeded tests interleave them.
//!
//! A frame is written to its segment's page cache at once, and becomes durable in one of three ways:
//!
//! ```text
//! copy           journal:  [write the frames, sync]                      ─► durable
//!                segment:  synced by a later checkpoint
//!
//! grouped sync   journal:  [write their range, sync] ─┬─► durable
//!                segment:  [sync] ────────────────────┘
//!
//! direct sync    segment:  [sync] ─► journal: [write the new end, sync]  ─► durable
//! ```
//!
//! The choice is made for each segment by the bytes that it has pending: few are copied, and many get a direct
//! sync. Those between get a grouped sync in [`JournalMode::Grouping`], and are copied otherwise.
//!
//! Lock order: finishing → journal → checkpoints, and journal → log state → log segments → queue.
//!
//! Invariants:
//! - Group commits may be written in any order, but take effect in the order of their numbers.
//! - Those in flight are together no larger than one may be. The first that proves another one
//!   synced therefore lies within the range that recovery searches.
//! - The first one after a start runs alone. If a later one survived without it, recovery from the
//!   older checkpoint table would reuse the boot number, and then mistake that one for its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use timberline_runtime::RarePath;
use timberline_runtime::sync::MutexGuard;

use crate::bugs::Bug;
use crate::error::Result;
use crate::files::segment::Segment;
use crate::files::{Shared, SyncKind};
use crate::format::journal::encoding::{GroupCommitBuilder, REMOVE_RECORD};
use crate::format::journal::ring::Ring;
use crate::format::journal::writer::Writer;
use crate::ids::{FileId, ReplicaId};
use crate::raft::unsynced::WriteBack;
use crate::raft::{CommitBudget, CommitContribution, RaftLog};
use crate::store::Store;
use crate::store::erase::Erasure;
use crate::store::recovery::format::{Identity, JournalFormat, write_identity};

/// Journal bytes reserved for hard states, direct-sync records and segment headers while a
/// checkpoint runs.
///
/// Frames that would need the reserve are synced directly, so a slow checkpoint does not stop the
/// appends of every partition.
const JOURNAL_RESERVE: u64 = 256 << 10;

/// Maximum number of group commits in flight.
pub(crate) const IN_FLIGHT_MAX: u64 = 3;
/// Maximum number of grouped syncs in a group commit.
const GROUPED_SYNCS_MAX: usize = 32;
/// A grouped sync needs 1/N of the bytes of a direct sync. A smaller one would save too little,
/// because it takes a request and writes a page again.
const GROUPED_SYNC_DIVISOR: u64 = 8;

/// Whether group commits use grouped syncs, whose journal record older releases cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JournalMode {
    /// They copy, because the cluster's feature level permits nothing else. Every start begins here.
    Compatible,
    /// They copy, because the identity file does not exclude older releases yet.
    Upgrading,
    /// They copy, which has the lowest latency.
    Copying,
    /// They use grouped syncs, which carry more while the disk is saturated.
    Grouping,
}

/// The journal's state.
#[derive(Debug)]
pub(crate) struct Journal {
    pub(crate) ring: Ring,
    /// Absolute position of the next group commit.
    pub(crate) head: u64,
    /// Journal space below this position may be overwritten.
    pub(crate) tail: u64,
    pub(crate) seq: u64,
    pub(crate) synced_seq: u64,
    /// The position after the group commit `synced_seq`.
    pub(crate) synced_head: u64,
    pub(crate) mode: JournalMode,
    /// The last group commit that may contain replica removals.
    pub(crate) removal_seq: u64,
    /// Whether the last group commit was a closing mark, which only proves that its predecessor was
    /// synced.
    pub(crate) closed: bool,
    /// The number of direct syncs in progress.
    pub(crate) direct_running: usize,
    /// Bytes synced directly since the last checkpoint began.
    pub(crate) direct_bytes: u64,
    /// Whether zero-filling ahead of the journal head has been requested.
    pub(crate) prewriting: bool,
    pub(crate) erasure: Erasure,
    pub(crate) scratch: Vec<u8>,
}

/// Journal counters that can be read without the journal lock, which is held during I/O.
#[derive(Debug, Default)]
pub(crate) struct JournalCounters {
    /// [`Journal::head`]
    pub(crate) head: AtomicU64,
    /// [`Journal::synced_seq`]
    pub(crate) synced_seq: AtomicU64,
    /// Group commits written since startup.
    pub(crate) group_commits: AtomicU64,
    /// The number of direct syncs completed since startup.
    pub(crate) direct_syncs: AtomicU64,
}

/// A prepared group commit, which must be run and then finished.
#[derive(Debug)]
pub struct GroupCommit {
    at: u64,
    seq: u64,
    closing: bool,
    /// The mode in which it was built.
    pub(crate) mode: JournalMode,
    writer: Arc<Writer>,
    grouped: Vec<DirectSync>,
    bytes: Vec<u8>,
    contributions: Vec<CommitContribution>,
    recorded_syncs: Vec<(Arc<RaftLog>, FileId, u64)>,
}

impl GroupCommit {
    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    pub(crate) fn grouped_syncs(&self) -> &[DirectSync] {
        &self.grouped
    }

    /// The bytes that running this commit writes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.bytes.len() as u64 + self.grouped.iter().map(DirectSync::size_bytes).sum::<u64>()
    }

    /// The number of logs with frames.
    pub(crate) fn logs(&self) -> u64 {
        self.contributions
            .iter()
            .filter(|part| part.bytes > 0)
            .count() as u64
    }

    /// How many of those logs cache writes.
    pub(crate) fn cached_logs(&self) -> u64 {
        let is_cached = |part: &&CommitContribution| part.bytes > 0 && part.log.caches_writes();
        self.contributions.iter().filter(is_cached).count() as u64
    }

    /// The number of records that this commit makes durable, excluding directly synced ones.
    pub(crate) fn records(&self) -> usize {
        self.contributions
            .iter()
            .map(|contribution| contribution.records)
            .sum()
    }
}

/// A sync of a segment that bypasses the journal.
#[derive(Clone, Debug)]
pub struct DirectSync {
    log: Arc<RaftLog>,
    segment: Arc<Segment>,
    upto: u64,
}

impl DirectSync {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.upto.saturating_sub(self.segment.synced_pos())
    }

    pub(crate) fn write_back(&self) -> WriteBack {
        WriteBack {
            segment: self.segment.clone(),
            from: self.segment.synced_pos(),
            to: self.upto,
        }
    }
}

/// Pending work for the flusher.
#[derive(Debug, Default)]
pub struct Work {
    /// The group commit, which any thread may run and finish.
    pub group_commit: Option<GroupCommit>,
    /// The direct syncs, which any thread may run and finish.
    pub direct: Vec<DirectSync>,
    /// Optional write-back for any thread. It reduces the I/O burst at the next checkpoint.
    pub write_back: Vec<WriteBack>,
    /// Whether any thread should call [`Store::prewrite`]. Doing so is optional.
    pub prewrite: bool,
    /// Whether the remaining work must wait for a checkpoint to free journal space.
    pub ring_full: bool,
    /// The size of all frames that this work makes durable.
    pub(crate) frame_bytes: u64,
}

impl Work {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.group_commit.is_none() && self.direct.is_empty()
    }
}

impl Store {
    /// Lets the flushers choose grouped syncs. Raises the version of the identity file, so that releases
    /// without them refuse the directory. Blocking.
    ///
    /// # Errors
    /// The identity file cannot be written. Unless a resource is short, that poisons the directory.
    pub fn allow_grouped_syncs(&self) -> Result<()> {
        let mode = self.change_journal_mode(JournalMode::Compatible, JournalMode::Upgrading);
        if mode == JournalMode::Upgrading && self.external_journal().is_none() {
            let identity = Identity {
                directory: self.directory_id(),
                journal: JournalFormat::WithGroupedSyncs,
            };
            match write_identity(self.shared(), identity) {
                Err(error) if error.is_shortage() => return Err(error),
                written => self.shared().fatal(written)?,
            }
        }
        self.change_journal_mode(JournalMode::Upgrading, JournalMode::Copying);
        Ok(())
    }

    /// Sets whether later group commits sync busy segments instead of copying their frames. A running
    /// store decides this itself.
    ///
    /// # Errors
    /// See [`Store::allow_grouped_syncs`].
    pub fn set_grouped_syncs(&self, enabled: bool) -> Result<()> {
        if enabled {
            self.allow_grouped_syncs()?;
            self.change_journal_mode(JournalMode::Copying, JournalMode::Grouping);
        } else {
            self.change_journal_mode(JournalMode::Grouping, JournalMode::Copying);
        }
        Ok(())
    }

    /// Changes the mode if it is `from`, and returns the current one.
    fn change_journal_mode(&self, from: JournalMode, to: JournalMode) -> JournalMode {
        let mut journal = self.inner.journal.lock();
        if journal.mode == from {
            journal.mode = to;
        }
        journal.mode
    }

    /// Whether those in flight leave room for another group commit.
    pub(crate) fn can_begin(&self, journal: &Journal) -> bool {
        let in_flight = journal.seq - journal.synced_seq;
        in_flight == 0
            || in_flight < IN_FLIGHT_MAX
                && journal.synced_seq > self.inner.recovered_group_commit
                && journal.head - journal.synced_head <= journal.ring.commit_bytes_max() / 2
    }

    /// Builds a group commit from the pending writes. Returns no work while too many are in flight.
    /// With `closing`, an idle journal writes a mark that proves its last group commit durable.
    pub fn begin_group_commit(&self, closing: bool) -> Work {
        let mut journal = self.inner.journal.lock();
        let mut work = Work::default();
        if !self.can_begin(&journal) || self.shared().poisoned().is_some() {
            return work;
        }
        let free = journal.ring.len() - (journal.head - journal.tail);
        let in_flight_bytes = journal.head - journal.synced_head;
        let total = free.min(journal.ring.commit_bytes_max() - in_flight_bytes);
        // The padding to a whole block counts too.
        let usable = total.saturating_sub(crate::format::journal::encoding::BLOCK);
        let reserve = JOURNAL_RESERVE.min(journal.ring.len() / 8);
        // Writes below this threshold must fit in one group commit, or they would wait forever.
        let direct_from =
            (self.shared().options.direct_sync_bytes).min(journal.ring.commit_bytes_max() / 2);
        let budget = CommitBudget {
            seq: journal.seq + 1,
            frames: usable.min(free.saturating_sub(reserve)),
            total: usable,
            direct_from,
            grouped_from: match journal.mode == JournalMode::Grouping {
                true => direct_from / GROUPED_SYNC_DIVISOR,
                false => u64::MAX,
            },
            grouped_left: GROUPED_SYNCS_MAX,
            low_on_space: free < journal.ring.commit_bytes_max() + reserve,
        };
        let removes = !self.scheduler().queue.lock().removed.is_empty();
        let mut builder = GroupCommitBuilder::new(std::mem::take(&mut journal.scratch));
        let mut contributions = Vec::new();
        let recorded_syncs = self.fill(&mut builder, budget, &mut contributions, &mut work);
        let mut grouped = Vec::new();
        for contribution in &mut contributions {
            let log = &contribution.log;
            let sync = |(segment, upto)| DirectSync {
                log: log.clone(),
                segment,
                upto,
            };
            work.write_back.append(&mut contribution.write_back);
            work.direct.extend(contribution.direct.drain(..).map(sync));
            grouped.extend(contribution.grouped.drain(..).map(sync));
            work.frame_bytes += contribution.bytes;
        }
        journal.direct_running += work.direct.len();
        journal.direct_bytes += grouped.iter().map(DirectSync::size_bytes).sum::<u64>();
        let empty = builder.is_empty();
        let is_idle = in_flight_bytes == 0 && journal.direct_running == 0;
        let needs_closing_mark = closing && is_idle && !journal.closed;
        if empty && !(needs_closing_mark && usable > 0) {
            journal.scratch = builder.into_scratch();
            return work;
        }
        journal.seq += 1;
        if removes {
            journal.removal_seq = journal.seq;
        }
        let bytes = builder.finish(self.inner.boot, journal.seq, journal.synced_seq, empty);
        work.group_commit = Some(GroupCommit {
            at: journal.head,
            seq: journal.seq,
            closing: empty,
            mode: journal.mode,
            writer: journal.ring.writer().clone(),
            grouped,
            contributions,
            recorded_syncs,
            bytes,
        });
        journal.head += work
            .group_commit
            .as_ref()
            .map_or(0, |c| c.bytes.len() as u64);
        debug_assert!(
            journal.head - journal.tail <= journal.ring.len(),
            "a group commit overwrites nothing that recovery needs"
        );
        debug_assert!(
            journal.head - journal.synced_head <= journal.ring.commit_bytes_max(),
            "the group commits in flight are within the range that recovery searches"
        );
        let counters = &self.inner.counters;
        counters.head.store(journal.head, Ordering::Relaxed);
        journal.closed = false;
        if !journal.prewriting && journal.ring.is_prewrite_due(journal.head) {
            journal.prewriting = true;
            work.prewrite = true;
        }
        work
    }

    fn fill(
        &self,
        builder: &mut GroupCommitBuilder,
        mut budget: CommitBudget,
        contributions: &mut Vec<CommitContribution>,
        work: &mut Work,
    ) -> Vec<(Arc<RaftLog>, FileId, u64)> {
        let (dirty, mut waiting, mut removed) = {
            let mut queue = self.scheduler().queue.lock();
            (
                std::mem::take(&mut queue.dirty),
                std::mem::take(&mut queue.direct_synced),
                std::mem::take(&mut queue.removed),
            )
        };
        let fit = (budget.total.saturating_sub(builder.len()) / REMOVE_RECORD) as usize;
        let removed_later = removed.split_off(fit.min(removed.len()));
        for replica in removed {
            builder.remove(replica);
        }
        // Direct-sync records go first, because they acknowledge data that is already synced.
        let fit = (budget.total.saturating_sub(builder.len()) / 32) as usize;
        let left = waiting.split_off(fit.min(waiting.len()));
        for (_, file, upto) in &waiting {
            builder.direct_synced(*file, *upto);
        }
        let mut back = Vec::new();
        for log in dirty {
            match log.add_to_group_commit(builder, budget) {
                Some(contribution) => {
                    budget.grouped_left -= contribution.grouped.len();
                    if contribution.more {
                        back.push(log);
                    }
                    contributions.push(contribution);
                }
                None => {
                    RarePath::FullJournal.reach();
                    work.ring_full = true;
                    back.push(log);
                }
            }
        }
        let mut queue = self.scheduler().queue.lock();
        work.ring_full |= !left.is_empty() || !removed_later.is_empty();
        queue.direct_synced.extend(left);
        queue.removed.extend(removed_later);
        // These logs are still marked as queued. A log's state must not be locked under the queue
        // lock.
        for log in back.into_iter().rev() {
            queue.dirty.push_front(log);
        }
        waiting
    }

    /// Writes and syncs a group commit, and runs its grouped syncs. Blocking.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn run_group_commit(&self, commit: &GroupCommit) -> Result<()> {
        self.write_to_journal(commit)?;
        commit
            .grouped
            .iter()
            .try_for_each(|sync| self.run_grouped_sync(sync))
    }

    /// Runs a group commit except for its grouped syncs, and returns the time that this took.
    pub(crate) fn write_to_journal(&self, commit: &GroupCommit) -> Result<Duration> {
        let (shared, started) = (self.shared(), Instant::now());
        shared.fatal(commit.writer.write(commit.at, &commit.bytes))?;
        if !shared.has_bug(Bug::SkipJournalSync) {
            shared.fatal(commit.writer.sync())?;
        }
        let took = started.elapsed();
        shared.report_sync(SyncKind::Journal, took);
        Ok(took)
    }

    /// Any error poisons the directory. Blocking.
    pub(crate) fn run_grouped_sync(&self, sync: &DirectSync) -> Result<()> {
        let (shared, segment) = (self.shared(), &sync.segment);
        RarePath::GroupedSync.reach();
        if shared.has_bug(Bug::SkipGroupedSync) {
            return Ok(());
        }
        if segment.synced_pos() >= sync.upto {
            // Closing a segment syncs only the file.
            return shared.fatal(sync_directory(shared, segment));
        }
        let end = segment.end().max(sync.upto);
        shared.fatal(sync_segment(shared, segment, SyncKind::Direct))?;
        segment.synced_to(end);
        segment.drop_synced_pages(shared);
        self.inner
            .counters
            .direct_syncs
            .fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Writes zeros ahead of the head until the journal first wraps around, because syncing a
    /// never-written block is several times slower. The zeros are written in chunks, since each
    /// write blocks group commits.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn prewrite(&self) -> Result<()> {
        let shared = self.shared();
        loop {
            shared.check_poison()?;
            let mut journal = self.inner.journal.lock();
            // All prepared group commits are below the head, even if not yet written.
            let head = journal.head;
            if !shared.fatal(journal.ring.prewrite(head))? {
                journal.prewriting = false;
                return Ok(());
            }
            MutexGuard::unlock_fair(journal);
        }
    }

    /// Marks a synced group commit as durable, once all earlier ones are, and notifies the listener.
    /// Returns the replicas whose durable index advanced.
    pub fn finish_group_commit(&self, commit: GroupCommit) -> Vec<(ReplicaId, u64)> {
        let (shared, mut updates) = (self.shared(), BTreeMap::new());
        if shared.has_bug(Bug::AckOutOfOrder) {
            Store::mark_durable(&commit, &mut updates);
        }
        let mut waiting = self.inner.finishing.lock();
        waiting.insert(commit.seq, commit);
        while let Some(commit) = waiting.remove(&(self.synced_group_commit() + 1)) {
            if let Some(external) = self.external_journal()
                && shared.fatal(external.record_synced(commit.seq)).is_err()
            {
                break;
            }
            Store::mark_durable(&commit, &mut updates);
            let mut journal = self.inner.journal.lock();
            debug_assert_eq!(
                (commit.seq, commit.at),
                (journal.synced_seq + 1, journal.synced_head),
                "group commits take effect in order"
            );
            journal.synced_seq = commit.seq;
            journal.synced_head += commit.bytes.len() as u64;
            let counters = &self.inner.counters;
            counters.synced_seq.store(commit.seq, Ordering::Relaxed);
            counters.group_commits.fetch_add(1, Ordering::Relaxed);
            journal.closed = commit.closing && commit.seq == journal.seq;
            journal.scratch = commit.bytes;
            if self.checkpoint_is_due(&journal) {
                shared.want_checkpoint();
            }
        }
        let updates: Vec<_> = updates.into_iter().collect();
        shared.report_durable(&updates);
        self.report_withheld();
        updates
    }

    /// Once the disk has caught up far enough, reports the waiting logs that cache writes, so that they
    /// acknowledge. Otherwise their producers would pause until the disk has nothing left to write.
    fn report_withheld(&self) {
        let (shared, scheduler) = (self.shared(), self.scheduler());
        if self.held_bytes() > shared.options.cached_bytes_max
            || !scheduler.has_withheld.swap(false, Ordering::Relaxed)
        {
            return;
        }
        let waiting = scheduler.queue.lock().dirty.clone();
        let cached = waiting.iter().filter(|log| log.caches_writes());
        let updates = cached.map(|log| (log.spec().replica, log.durable_index()));
        shared.report_durable(&updates.collect::<Vec<_>>());
    }

    fn mark_durable(commit: &GroupCommit, updates: &mut BTreeMap<ReplicaId, u64>) {
        let mut note = |log: &Arc<RaftLog>, moved: Option<u64>| {
            if let Some(index) = moved {
                updates.insert(log.spec().replica, index);
            }
        };
        for contribution in &commit.contributions {
            note(
                &contribution.log,
                contribution.log.group_commit_synced(contribution),
            );
        }
        for (log, file, upto) in &commit.recorded_syncs {
            let durable = log.state.lock().unsynced.direct_sync_recorded(*file, *upto);
            note(log, durable);
        }
    }

    /// Syncs one segment, and also its directory if the directory entry is new. Blocking.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn run_direct(&self, direct: &DirectSync) -> Result<()> {
        let shared = self.shared();
        RarePath::DirectSync.reach();
        if shared.has_bug(Bug::SkipDirectSync) {
            return Ok(());
        }
        shared.fatal(sync_segment(shared, &direct.segment, SyncKind::Direct))
    }

    /// Starts write-back of journaled bytes. This does not make them durable; the next sync reports
    /// any error.
    pub fn run_write_back(&self, piece: &WriteBack) {
        if let Ok(handle) = piece.segment.handle(self.shared()) {
            handle.file.start_write_back(piece.from, piece.to);
        }
    }

    /// Queues a completed direct sync to be recorded by the next group commit.
    pub fn finish_direct(&self, direct: DirectSync) {
        let shared = self.shared();
        {
            let mut journal = self.inner.journal.lock();
            journal.direct_running -= 1;
            let counters = &self.inner.counters;
            counters.direct_syncs.fetch_add(1, Ordering::Relaxed);
            let before = direct.segment.synced_pos();
            journal.direct_bytes += direct.upto.saturating_sub(before);
            journal.closed = false;
        }
        direct.segment.synced_to(direct.upto);
        direct.log.direct_synced(direct.segment.id, direct.upto);
        if shared.has_bug(Bug::AckEarly) {
            direct
                .log
                .state
                .lock()
                .unsynced
                .direct_sync_recorded(direct.segment.id, direct.upto);
        }
        let mut queue = self.scheduler().queue.lock();
        queue
            .direct_synced
            .push((direct.log, direct.segment.id, direct.upto));
        drop(queue);
        self.scheduler().wake.notify_one();
        direct.segment.drop_synced_pages(shared);
    }
}

/// Syncs a segment and, if it changed, its directory.
pub(crate) fn sync_segment(shared: &Shared, segment: &Arc<Segment>, kind: SyncKind) -> Result<()> {
    let started = Instant::now();
    match segment.sync(shared) {
        Err(_) if segment.is_deleted() => return Ok(()),
        synced => synced?,
    }
    sync_directory(shared, segment)?;
    shared.report_sync(kind, started.elapsed());
    Ok(())
}

fn sync_directory(shared: &Shared, segment: &Segment) -> Result<()> {
    match segment
        .path
        .parent()
        .map(|dir| shared.dirs.sync(shared, dir))
    {
        Some(Err(error)) if !(error.is_not_found() && segment.is_deleted()) => Err(error),
        _ => Ok(()),
    }
}
