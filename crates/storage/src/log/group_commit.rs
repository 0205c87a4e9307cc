//! A log's contribution to a group commit: chooses between journaling frames and syncing their
//! segment directly, and tracks durability.
//!
//! A segment with many dirty bytes is synced directly. The next group commit records that sync, and
//! the entries are acknowledged once that commit is durable. New frames wait while a direct sync of
//! their segment runs, so the next sync covers more.

use std::sync::Arc;

use super::tail::{MemoryGuard, release};
use super::{Log, LogState, PendingSync, PendingSyncKind};
use crate::bugs::Bug;
use crate::group_commit::WriteBack;
use crate::ids::FileId;
use crate::journal::encoding::{FRAME_OVERHEAD, GroupCommitBuilder, SMALL_RECORDS};
use crate::segment::Segment;

/// A log's contribution to a group commit.
#[derive(Debug)]
pub(crate) struct CommitContribution {
    pub(crate) log: Arc<Log>,
    /// The version of the included hard state.
    pub(crate) hard: Option<u64>,
    /// The commit index that the group commit records.
    pub(crate) commit: u64,
    /// The segments whose headers are included.
    pub(crate) new_files: Vec<Arc<Segment>>,
    /// The number of included frames and snapshot installations.
    pub(crate) entries: usize,
    /// The number of records in the included frames.
    pub(crate) records: usize,
    /// Direct syncs to start.
    pub(crate) direct: Vec<(Arc<Segment>, u64)>,
    /// Ranges to write back early, which reduces the work of the next checkpoint.
    pub(crate) write_back: Vec<WriteBack>,
    /// Whether work remains for a later group commit.
    pub(crate) more: bool,
}

/// The size budget of a group commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitBudget {
    /// The size limit when adding frames, in bytes.
    pub(crate) frames: u64,
    /// The overall size limit, in bytes.
    pub(crate) total: u64,
    /// A file with this many new bytes is synced directly.
    pub(crate) direct_from: u64,
    /// Whether the journal is low on space. Frames that do not fit are then synced directly instead
    /// of waiting.
    pub(crate) low_on_space: bool,
}

impl Log {
    /// Adds the log's pending writes to the group commit. Returns `None` if not even the metadata
    /// records fit.
    pub(crate) fn add_to_group_commit(
        self: &Arc<Self>,
        builder: &mut GroupCommitBuilder,
        budget: CommitBudget,
    ) -> Option<CommitContribution> {
        let mut state = self.state.lock();
        // A follower that is catching up may create more segments than fit in one group commit.
        let records = budget.total.saturating_sub(builder.len()) / SMALL_RECORDS;
        let files = records.saturating_sub(1).min(state.new_files.len() as u64) as usize;
        if records == 0 || files == 0 && !state.new_files.is_empty() {
            return None;
        }
        state.queued = false;
        let mut contribution = CommitContribution {
            log: self.clone(),
            hard: None,
            commit: 0,
            new_files: Vec::new(),
            entries: 0,
            records: 0,
            direct: Vec::new(),
            write_back: Vec::new(),
            more: false,
        };
        if state.removed {
            return Some(contribution);
        }
        if state.create_pending {
            builder.create(&self.spec);
        }
        if let Some(old) = state.renamed_from.take() {
            // The rename must precede all records that use the new ID.
            builder.rename(old, self.spec.replica);
        }
        if let Some(install) = state.install.take() {
            // Entries appended after a snapshot must not become durable before the snapshot does.
            builder.install(self.spec.replica, install.file, install.last_file);
            state.pending_syncs.push_front(PendingSync {
                _memory: MemoryGuard::new(&self.shared.held_bytes, 0),
                last_index: install.last_index,
                kind: PendingSyncKind::GroupCommit,
                done: false,
            });
            contribution.entries += 1;
            contribution.commit = install.last_index;
        }
        let later = state.new_files.split_off(files);
        contribution.new_files = std::mem::replace(&mut state.new_files, later);
        contribution.more = !state.new_files.is_empty();
        for file in &contribution.new_files {
            builder.new_file(&crate::file_header::FileHeader {
                id: file.id,
                spec: self.spec,
                continues_from: file.first,
            });
        }
        if state.hard_durable < state.hard_version || state.create_pending {
            builder.hard_state(self.spec.replica, &state.hard);
            contribution.hard = Some(state.hard_version);
            contribution.commit = state.hard.commit;
            if self.shared.has_bug(Bug::VoteEarly) {
                state.hard_durable = state.hard_version;
            }
        }
        state.create_pending = false;
        self.contribute_frames(&mut state, builder, budget, &mut contribution);
        // A log with remaining work keeps its position in the queue.
        state.queued = contribution.more;
        Some(contribution)
    }

    fn contribute_frames(
        self: &Arc<Self>,
        state: &mut LogState,
        builder: &mut GroupCommitBuilder,
        budget: CommitBudget,
        contribution: &mut CommitContribution,
    ) {
        while let Some(first) = state.pending.front() {
            let segment = first.segment.clone();
            // Frames must not be journaled before their segment's header.
            if state.new_files.iter().any(|file| file.id == segment.id) {
                return;
            }
            let of_file = state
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
            let syncing = state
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
            } else if fits {
                for frame in state.pending.iter().take(count) {
                    contribution.records += frame.records;
                    builder.frame(
                        frame.segment.id,
                        frame.pos,
                        &[&frame.head[..frame.head_len], &frame.body],
                        frame.len,
                    );
                }
                contribution.entries += count;
                if let Some((from, to)) =
                    segment.take_write_back(self.shared.options.write_back_bytes)
                {
                    let segment = segment.clone();
                    contribution
                        .write_back
                        .push(WriteBack { segment, from, to });
                }
                PendingSyncKind::GroupCommit
            } else {
                contribution.more = true;
                return;
            };
            state.pending_syncs.push_back(PendingSync {
                _memory: MemoryGuard::new(
                    &self.shared.held_bytes,
                    bytes + count as u64 * MemoryGuard::PER_ENTRY,
                ),
                last_index,
                kind: mark,
                done: false,
            });
            for frame in state.pending.drain(..count) {
                state.pending_bytes -= frame.len;
            }
            release(&mut state.pending);
        }
    }

    /// Handles a synced group commit. Returns the durable index if it advanced or a hard state
    /// became durable.
    pub(crate) fn group_commit_synced(
        self: &Arc<Self>,
        contribution: &CommitContribution,
    ) -> Option<u64> {
        let mut state = self.state.lock();
        let voted = contribution
            .hard
            .filter(|&version| version > state.hard_durable);
        if let Some(version) = voted {
            state.hard_durable = version;
        }
        state.commit_durable = state.commit_durable.max(contribution.commit);
        for file in &contribution.new_files {
            file.set_recorded();
        }
        if !contribution.new_files.is_empty() {
            self.release_seals(&mut state);
        }
        if contribution.entries > 0 {
            for mark in state
                .pending_syncs
                .iter_mut()
                .filter(|m| m.kind == PendingSyncKind::GroupCommit)
            {
                mark.done = true;
            }
        }
        let moved = Self::advance(&mut state);
        moved.or(voted.map(|_| state.durable))
    }

    /// Handles a completed direct sync. The next direct sync may start with the group commit that
    /// records the completed sync.
    pub(crate) fn direct_synced(self: &Arc<Self>, synced_file: FileId, synced_to: u64) {
        let mut state = self.state.lock();
        for mark in state.pending_syncs.iter_mut() {
            if let PendingSyncKind::Direct { file, upto, synced } = &mut mark.kind
                && *file == synced_file
                && *upto <= synced_to
            {
                *synced = true;
            }
        }
        if !state.pending.is_empty() {
            self.enqueue(&mut state);
        }
    }

    /// Handles the durable journal record of a direct sync. Returns the durable index if it
    /// advanced.
    pub(crate) fn direct_sync_recorded(
        self: &Arc<Self>,
        synced: FileId,
        synced_to: u64,
    ) -> Option<u64> {
        let mut state = self.state.lock();
        for mark in state.pending_syncs.iter_mut() {
            if let PendingSyncKind::Direct { file, upto, .. } = mark.kind
                && file == synced
                && upto <= synced_to
            {
                mark.done = true;
            }
        }
        Self::advance(&mut state)
    }

    fn advance(state: &mut LogState) -> Option<u64> {
        let before = state.durable;
        while let Some(mark) = state.pending_syncs.front().filter(|m| m.done) {
            state.durable = state.durable.max(mark.last_index);
            state.pending_syncs.pop_front();
        }
        (state.durable > before).then_some(state.durable)
    }
}
