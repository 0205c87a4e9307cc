//! Group commit in three steps: begin, run and finish. The threads of [`crate::Running`] drive the
//! steps in production; seeded tests interleave them.
//!
//! Lock order: journal → checkpoints, and journal → log state → log segments → queue.
//!
//! A group commit is written only after its predecessor is synced, so an intact group commit proves
//! that all earlier ones were durable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::MutexGuard;

use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::files::segment::Segment;
use crate::files::{Shared, SyncKind};
use crate::format::journal::encoding::{GroupCommitBuilder, REMOVE_RECORD};
use crate::format::journal::ring::Ring;
use crate::ids::{FileId, ReplicaId};
use crate::raft::unsynced::WriteBack;
use crate::raft::{CommitBudget, CommitContribution, RaftLog};
use crate::store::Store;
use crate::store::erase::Erasure;

/// Journal bytes reserved for hard states, direct-sync records and segment headers while a
/// checkpoint runs.
const JOURNAL_RESERVE: u64 = 256 << 10;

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
    pub(crate) in_flight: bool,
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
    bytes: Vec<u8>,
    contributions: Vec<CommitContribution>,
    recorded_syncs: Vec<(Arc<RaftLog>, FileId, u64)>,
}

impl GroupCommit {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.bytes.len() as u64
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
#[derive(Debug)]
pub struct DirectSync {
    log: Arc<RaftLog>,
    segment: Arc<Segment>,
    upto: u64,
}

impl DirectSync {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.upto.saturating_sub(self.segment.synced_pos())
    }
}

/// Pending work for the flusher.
#[derive(Debug, Default)]
pub struct Work {
    /// The group commit, which a single thread must run and finish.
    pub group_commit: Option<GroupCommit>,
    /// The direct syncs, which any thread may run and finish.
    pub direct: Vec<DirectSync>,
    /// Optional write-back for any thread. It reduces the I/O burst at the next checkpoint.
    pub write_back: Vec<WriteBack>,
    /// Whether any thread should call [`Store::prewrite`]. Doing so is optional.
    pub prewrite: bool,
    /// Whether the remaining work must wait for a checkpoint to free journal space.
    pub ring_full: bool,
}

impl Work {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.group_commit.is_none() && self.direct.is_empty()
    }
}

impl Store {
    /// Builds a group commit from the pending writes. Returns no work while one is in flight. With
    /// `closing`, an idle journal writes a mark that proves its last group commit durable.
    pub fn begin_group_commit(&self, closing: bool) -> Work {
        let mut journal = self.inner.journal.lock();
        let mut work = Work::default();
        if journal.in_flight || self.shared().poisoned().is_some() {
            return work;
        }
        let free = journal.ring.len() - (journal.head - journal.tail);
        let total = free.min(journal.ring.commit_bytes_max());
        // The padding to a whole block counts too.
        let usable = total.saturating_sub(crate::format::journal::encoding::BLOCK);
        let reserve = JOURNAL_RESERVE.min(journal.ring.len() / 8);
        let budget = CommitBudget {
            frames: usable.min(free.saturating_sub(reserve)),
            total: usable,
            // Writes below this threshold must fit in one group commit, or they would wait forever.
            direct_from: self
                .shared()
                .options
                .direct_sync_bytes
                .min(journal.ring.commit_bytes_max() / 2),
            low_on_space: free < journal.ring.commit_bytes_max() + reserve,
        };
        let removes = !self.scheduler().queue.lock().removed.is_empty();
        let mut builder = GroupCommitBuilder::new(std::mem::take(&mut journal.scratch));
        let mut contributions = Vec::new();
        let recorded_syncs = self.fill(&mut builder, budget, &mut contributions, &mut work);
        for contribution in &mut contributions {
            work.write_back.append(&mut contribution.write_back);
            for (segment, upto) in contribution.direct.drain(..) {
                journal.direct_running += 1;
                work.direct.push(DirectSync {
                    log: contribution.log.clone(),
                    segment,
                    upto,
                });
            }
        }
        let empty = builder.is_empty();
        let idle = empty && work.direct.is_empty() && journal.direct_running == 0;
        if empty && !(closing && idle && !journal.closed && usable > 0) {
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
            contributions,
            recorded_syncs,
            bytes,
        });
        journal.head += work
            .group_commit
            .as_ref()
            .map_or(0, |c| c.bytes.len() as u64);
        let counters = &self.inner.counters;
        counters.head.store(journal.head, Ordering::Relaxed);
        journal.in_flight = true;
        if !journal.prewriting && journal.ring.is_prewrite_due(journal.head) {
            journal.prewriting = true;
            work.prewrite = true;
        }
        work
    }

    fn fill(
        &self,
        builder: &mut GroupCommitBuilder,
        budget: CommitBudget,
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
                    if contribution.more {
                        back.push(log);
                    }
                    contributions.push(contribution);
                }
                None => {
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

    /// Writes and syncs a group commit. Blocking.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn run_group_commit(&self, commit: &GroupCommit) -> Result<()> {
        let shared = self.shared();
        let file = {
            let mut journal = self.inner.journal.lock();
            let written = journal.ring.write(commit.at, &commit.bytes);
            shared.fatal(written)?;
            journal.ring.file().clone()
        };
        if shared.has_bug(Bug::SkipJournalSync) {
            return Ok(());
        }
        let started = Instant::now();
        let synced = file.sync().map_err(Error::io("syncing the journal"));
        shared.fatal(synced)?;
        shared.report_sync(SyncKind::Journal, started.elapsed());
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

    /// Marks a synced group commit as durable and notifies the listener. Returns the replicas whose
    /// durable index advanced.
    pub fn finish_group_commit(&self, commit: GroupCommit) -> Vec<(ReplicaId, u64)> {
        let mut updates = BTreeMap::new();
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
        {
            let mut journal = self.inner.journal.lock();
            journal.in_flight = false;
            journal.synced_seq = commit.seq;
            let counters = &self.inner.counters;
            counters.synced_seq.store(commit.seq, Ordering::Relaxed);
            counters.group_commits.fetch_add(1, Ordering::Relaxed);
            journal.closed = commit.closing;
            journal.scratch = commit.bytes;
            if self.checkpoint_is_due(&journal) {
                self.shared().want_checkpoint();
            }
        }
        let updates: Vec<_> = updates.into_iter().collect();
        self.shared().report_durable(&updates);
        updates
    }

    /// Syncs one segment, and also its directory if the directory entry is new. Blocking.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn run_direct(&self, direct: &DirectSync) -> Result<()> {
        let shared = self.shared();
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
    if let Some(dir) = segment.path.parent() {
        shared.dirs.sync(shared, dir)?;
    }
    shared.report_sync(kind, started.elapsed());
    Ok(())
}
