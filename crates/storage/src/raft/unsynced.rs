//! A log's contribution to a group commit: chooses between journaling frames and syncing their
//! segment directly, and tracks durability.
//!
//! A segment with many dirty bytes is synced directly. The next group commit records that sync, and
//! the entries are acknowledged once that commit is durable. New frames wait while a direct sync of
//! their segment runs, so the next sync covers more.
//!
//! A segment with fewer bytes may get a *grouped sync*: the group commit itself syncs it, together
//! with others, and names the range instead of copying its frames.

use std::collections::VecDeque;
use std::sync::Arc;

use super::tail::{MemoryGuard, release};
use super::{PendingSync, PendingSyncKind, RaftLog};
use crate::bugs::Bug;
use crate::files::Shared;
use crate::files::segment::Segment;
use crate::format::journal::encoding::{FRAME_OVERHEAD, GroupCommitBuilder, SMALL_RECORDS};
use crate::format::position::HardState;
use crate::ids::{FileId, ReplicaId};
use crate::raft::install::InstallRecord;
use crate::raft::tail::Pending;

/// A log's contribution to a group commit.
#[derive(Debug)]
pub(crate) struct CommitContribution {
    pub(crate) log: Arc<RaftLog>,
    seq: u64,
    /// The version of the included hard state.
    pub(crate) hard: Option<u64>,
    /// The commit index that the group commit records.
    pub(crate) commit: u64,
    /// The segments whose headers are included.
    pub(crate) new_files: Vec<Arc<Segment>>,
    /// The size of the frames, however they become durable.
    pub(crate) bytes: u64,
    /// The number of records in the included frames.
    pub(crate) records: usize,
    /// Direct syncs to start.
    pub(crate) direct: Vec<(Arc<Segment>, u64)>,
    /// Syncs that must succeed before the group commit is finished.
    pub(crate) grouped: Vec<(Arc<Segment>, u64)>,
    /// Ranges to write back early, which reduces the work of the next checkpoint.
    pub(crate) write_back: Vec<WriteBack>,
    /// Whether work remains for a later group commit.
    pub(crate) more: bool,
}

/// The size budget of a group commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitBudget {
    /// The sequence number of the group commit.
    pub(crate) seq: u64,
    /// The size limit when adding frames, in bytes.
    pub(crate) frames: u64,
    /// The overall size limit, in bytes.
    pub(crate) total: u64,
    /// A file with this many new bytes is synced directly.
    pub(crate) direct_from: u64,
    /// Otherwise, a file with this many new bytes gets a grouped sync.
    pub(crate) grouped_from: u64,
    /// The number of grouped syncs that may be added.
    pub(crate) grouped_left: usize,
    /// Whether the journal is low on space. Frames that do not fit are then synced directly instead
    /// of waiting.
    pub(crate) low_on_space: bool,
}

/// What a log has written but not yet made durable, and the syncs that will do so.
#[derive(Debug, Default)]
pub(crate) struct Unsynced {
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
    /// Frames that are not yet in a group commit, oldest first.
    pub(crate) pending: VecDeque<Pending>,
    pub(crate) pending_bytes: u64,
    /// A snapshot installation that is not yet journaled.
    pub(crate) install: Option<InstallRecord>,
    /// Segments whose headers are not yet journaled.
    pub(crate) new_files: Vec<Arc<Segment>>,
    /// Syncs in progress, in the order of the entries they cover.
    pub(crate) pending_syncs: VecDeque<PendingSync>,
    /// Every entry up to this index is durable.
    pub(crate) durable: u64,
    /// Whether the log is queued for a group commit.
    pub(crate) queued: bool,
}

impl Unsynced {
    /// Adds the log's pending writes to the group commit. Returns `None` if not even the metadata
    /// records fit. `hard` is `None` for a removed log.
    fn add_to_group_commit(
        &mut self,
        log: &Arc<RaftLog>,
        builder: &mut GroupCommitBuilder,
        budget: CommitBudget,
        hard: Option<HardState>,
    ) -> Option<CommitContribution> {
        // A follower that is catching up may create more segments than fit in one group commit.
        let records = budget.total.saturating_sub(builder.len()) / SMALL_RECORDS;
        let files = records.saturating_sub(1).min(self.new_files.len() as u64) as usize;
        if records == 0 || files == 0 && !self.new_files.is_empty() {
            return None;
        }
        self.queued = false;
        let mut contribution = CommitContribution {
            log: log.clone(),
            hard: None,
            commit: 0,
            new_files: Vec::new(),
            seq: budget.seq,
            bytes: 0,
            grouped: Vec::new(),
            records: 0,
            direct: Vec::new(),
            write_back: Vec::new(),
            more: false,
        };
        let Some(hard) = hard else {
            return Some(contribution);
        };
        if self.create_pending {
            builder.create(&log.spec);
        }
        if let Some(old) = self.renamed_from.take() {
            // The rename must precede all records that use the new ID.
            builder.rename(old, log.spec.replica);
        }
        if let Some(install) = self.install.take() {
            // Entries appended after a snapshot must not become durable before the snapshot does.
            builder.install(log.spec.replica, install.file, install.last_file);
            self.pending_syncs.push_front(PendingSync {
                _memory: MemoryGuard::new(&log.shared.held_bytes, 0),
                last_index: install.last_index,
                kind: PendingSyncKind::GroupCommit(budget.seq),
                done: false,
            });
            contribution.commit = install.last_index;
        }
        let later = self.new_files.split_off(files);
        contribution.new_files = std::mem::replace(&mut self.new_files, later);
        contribution.more = !self.new_files.is_empty();
        for file in &contribution.new_files {
            builder.new_file(&crate::format::file_header::FileHeader {
                id: file.id,
                spec: log.spec,
                continues_from: file.first,
            });
        }
        if self.hard_durable < self.hard_version || self.create_pending {
            builder.hard_state(log.spec.replica, &hard);
            contribution.hard = Some(self.hard_version);
            contribution.commit = hard.commit;
            if log.shared.has_bug(Bug::VoteEarly) {
                self.hard_durable = self.hard_version;
            }
        }
        self.create_pending = false;
        self.contribute_frames(log, builder, budget, &mut contribution);
        // A log with remaining work keeps its position in the queue.
        self.queued = contribution.more;
        Some(contribution)
    }

    fn contribute_frames(
        &mut self,
        log: &Arc<RaftLog>,

        builder: &mut GroupCommitBuilder,
        budget: CommitBudget,
        contribution: &mut CommitContribution,
    ) {
        while let Some(first) = self.pending.front() {
            let segment = first.segment.clone();
            // Frames must not be journaled before their segment's header.
            if self.new_files.iter().any(|file| file.id == segment.id) {
                return;
            }
            let of_file = self
                .pending
                .iter()
                .take_while(|p| p.segment.id == segment.id);
            let (mut count, mut bytes, mut last_index, mut upto) = (0, 0, 0, 0);
            for frame in of_file {
                count += 1;
                bytes += frame.len + FRAME_OVERHEAD;
                last_index = frame.index;
                upto = frame.pos + frame.len;
            }
            let syncing = self
                .pending_syncs
                .iter()
                .any(|m| matches!(m.kind, PendingSyncKind::Direct { file, synced: false, .. } if file == segment.id));
            if syncing {
                // The log is queued again when the sync completes.
                return;
            }
            let fits = builder.len() + bytes <= budget.frames;
            let mark = if bytes >= budget.direct_from || (!fits && budget.low_on_space) {
                contribution.direct.push((segment.clone(), upto));
                PendingSyncKind::Direct {
                    file: segment.id,
                    upto,
                    synced: false,
                }
            } else if fits && bytes >= budget.grouped_from {
                if contribution.grouped.len() == budget.grouped_left {
                    contribution.more = true;
                    return;
                }
                builder.grouped_sync(segment.id, first.pos, upto);
                contribution.grouped.push((segment.clone(), upto));
                PendingSyncKind::GroupCommit(budget.seq)
            } else if budget.grouped_left == 0 && log.caches_writes() {
                // Others already wait for grouped syncs. Producers do not wait for this log, so it gathers
                // enough for one too.
                contribution.more = true;
                return;
            } else if fits {
                for frame in self.pending.iter().take(count) {
                    contribution.records += frame.records;
                    builder.frame(
                        frame.segment.id,
                        frame.pos,
                        &[&frame.head[..frame.head_len], &frame.body],
                        frame.len,
                    );
                }
                if let Some((from, to)) =
                    segment.take_write_back(log.shared.options.write_back_bytes)
                {
                    let segment = segment.clone();
                    contribution
                        .write_back
                        .push(WriteBack { segment, from, to });
                }
                PendingSyncKind::GroupCommit(budget.seq)
            } else {
                contribution.more = true;
                return;
            };
            contribution.bytes += bytes;
            self.pending_syncs.push_back(PendingSync {
                _memory: MemoryGuard::new(
                    &log.shared.held_bytes,
                    bytes + count as u64 * MemoryGuard::PER_ENTRY,
                ),
                last_index,
                kind: mark,
                done: false,
            });
            for frame in self.pending.drain(..count) {
                self.pending_bytes -= frame.len;
            }
            release(&mut self.pending);
        }
    }

    /// Handles a synced group commit. Returns the durable index if it advanced or a hard state
    /// became durable.
    fn group_commit_synced(&mut self, contribution: &CommitContribution) -> Option<u64> {
        let before = (self.hard_durable, self.commit_durable);
        self.hard_durable = self.hard_durable.max(contribution.hard.unwrap_or(0));
        self.commit_durable = self.commit_durable.max(contribution.commit);
        let has_changed = before != (self.hard_durable, self.commit_durable);
        for file in &contribution.new_files {
            file.set_recorded();
        }
        for sync in &mut self.pending_syncs {
            sync.done |= sync.kind == PendingSyncKind::GroupCommit(contribution.seq);
        }
        let moved = self.advance();
        moved.or(has_changed.then_some(self.durable))
    }

    /// Handles a completed direct sync. The next direct sync may start with the group commit that
    /// records the completed sync.
    /// Waiting for that group commit would cost up to a tenth of the throughput.
    fn direct_synced(&mut self, synced_file: FileId, synced_to: u64) {
        for mark in self.pending_syncs.iter_mut() {
            if let PendingSyncKind::Direct { file, upto, synced } = &mut mark.kind
                && *file == synced_file
                && *upto <= synced_to
            {
                *synced = true;
            }
        }
    }

    /// Handles the durable journal record of a direct sync. Returns the durable index if it
    /// advanced.
    pub(crate) fn direct_sync_recorded(&mut self, synced: FileId, synced_to: u64) -> Option<u64> {
        for mark in self.pending_syncs.iter_mut() {
            if let PendingSyncKind::Direct { file, upto, .. } = mark.kind
                && file == synced
                && upto <= synced_to
            {
                mark.done = true;
            }
        }
        self.advance()
    }

    fn advance(&mut self) -> Option<u64> {
        let before = self.durable;
        while let Some(sync) = self.pending_syncs.pop_front_if(|sync| sync.done) {
            self.durable = self.durable.max(sync.last_index);
        }
        (self.durable > before).then_some(self.durable)
    }

    pub(super) fn truncate_after(&mut self, index: u64, shared: &Shared) {
        let kept = self.pending.partition_point(|frame| frame.index <= index);
        self.pending_bytes -= self
            .pending
            .drain(kept..)
            .map(|frame| frame.len)
            .sum::<u64>();
        // A late sync of truncated entries must not be credited to their replacements.
        self.durable = self.durable.min(index);
        if !shared.has_bug(Bug::CountCutSyncs) {
            for sync in &mut self.pending_syncs {
                sync.last_index = sync.last_index.min(index);
            }
        }
    }

    /// Discards the writes that are not yet in a group commit.
    pub(super) fn discard(&mut self) {
        self.pending.clear();
        self.pending_bytes = 0;
        self.new_files.clear();
    }

    /// Whether nothing is waiting for a group commit or a sync.
    pub(super) fn is_flushed(&self, last_index: u64) -> bool {
        let nothing_new = self.pending.is_empty()
            && self.new_files.is_empty()
            && !self.create_pending
            && self.renamed_from.is_none();
        let nothing_in_flight = self.pending_syncs.is_empty() && self.install.is_none();
        nothing_new
            && nothing_in_flight
            && self.durable == last_index
            && self.hard_durable == self.hard_version
    }
}

/// The flusher's entry points; see the methods of [`Unsynced`].
impl RaftLog {
    pub(crate) fn add_to_group_commit(
        self: &Arc<Self>,
        builder: &mut GroupCommitBuilder,
        budget: CommitBudget,
    ) -> Option<CommitContribution> {
        let mut state = self.state.lock();
        let hard = (!state.removed).then_some(state.hard);
        let is_installing = state.unsynced.install.is_some();
        let contribution = state
            .unsynced
            .add_to_group_commit(self, builder, budget, hard)?;
        if is_installing {
            self.resume_deletion(&mut state);
        }
        Some(contribution)
    }

    pub(crate) fn group_commit_synced(
        self: &Arc<Self>,
        contribution: &CommitContribution,
    ) -> Option<u64> {
        let mut state = self.state.lock();
        let durable = state.unsynced.group_commit_synced(contribution);
        if !contribution.new_files.is_empty() {
            self.release_seals(&mut state);
        }
        durable
    }

    pub(crate) fn direct_synced(self: &Arc<Self>, file: FileId, upto: u64) {
        let mut state = self.state.lock();
        state.unsynced.direct_synced(file, upto);
        if !state.unsynced.pending.is_empty() {
            self.enqueue(&mut state);
        }
    }
}

/// A journaled range of a segment that can be written to the device before its checkpoint.
#[derive(Debug)]
pub struct WriteBack {
    pub(crate) segment: Arc<Segment>,
    pub(crate) from: u64,
    pub(crate) to: u64,
}
