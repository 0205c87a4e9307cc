//! Tracks a log's compaction state and swaps in compacted segments.
//!
//! A swap happens in memory and becomes durable with the next checkpoint. An earlier crash recovers
//! the old segments, which are deleted only when neither checkpoint table lists them. Both states
//! are valid, so the swap is not journaled.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{LogState, RaftLog};
use crate::error::{Error, Result};
use crate::files::segment::Segment;
use crate::format::decision::{CompactionReport, CompactionState, PassResult};
use crate::segments::SegmentSpan;

/// A log's compaction state. Writers must also hold the log state lock; readers need not.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    state: CompactionState,
    /// The number of the first checkpoint that includes `state.reached`, as counted by
    /// [`crate::files::Shared::captures`].
    durable_with: u64,
    /// The compacted offset that survives a crash before checkpoint `durable_with` completes.
    cleaned_before: i64,
    /// Counts installed snapshots.
    installs: u64,
    is_claimed: bool,
}

impl Compaction {
    pub(super) fn recovered(state: CompactionState) -> Compaction {
        Compaction {
            state,
            ..Compaction::default()
        }
    }
}

/// Exclusive permission to swap a log's segments. Revoked when the log is removed or replaced by a
/// snapshot.
#[derive(Debug)]
pub(crate) struct Claim {
    log: Arc<RaftLog>,
    installs: u64,
}

impl RaftLog {
    /// The latest compaction decision and this replica's progress.
    pub fn compaction(&self) -> CompactionState {
        self.compaction.lock().state
    }

    /// The compaction status to report to other replicas.
    pub fn compaction_report(&self) -> CompactionReport {
        // Read this first, so that the state includes every decision up to this index.
        let commit_index = self.commit_index();
        let compaction = self.compaction.lock();
        CompactionReport {
            state: compaction.state,
            cleaned: self.durably_cleaned(&compaction),
            commit_index,
            log_start: self.segments().log_start(),
        }
    }

    fn durably_cleaned(&self, compaction: &Compaction) -> i64 {
        let seen = compaction.state.reached.goal.compact_below;
        match self.shared.captured_durably.load(Ordering::Acquire) >= compaction.durable_with {
            true => seen,
            false => seen.min(compaction.cleaned_before),
        }
    }

    /// Estimates the bytes that no compaction pass has processed, including the active segment.
    pub fn dirty_bytes(&self) -> u64 {
        let seen = self.compaction().reached.goal.compact_below;
        let files = self.segments.read();
        let active = files
            .last()
            .filter(|file| file.first.next_offset < self.segments().end_offset());
        let closed: u64 = files
            .windows(2)
            .map(|pair| SegmentSpan::of(pair).bytes_from(seen))
            .sum();
        closed + active.map_or(0, |file| file.end())
    }

    pub(crate) fn has_uncommitted_decision(&self) -> bool {
        self.state
            .lock()
            .entries
            .iter()
            .any(|entry| entry.decision.is_some())
    }

    /// The caller must hold the log state lock.
    pub(super) fn change_compaction(&self, change: impl FnOnce(&mut CompactionState)) {
        let mut compaction = self.compaction.lock();
        let (before, cleaned) = (compaction.state.reached, self.durably_cleaned(&compaction));
        change(&mut compaction.state);
        if compaction.state.reached != before {
            compaction.cleaned_before = cleaned;
            compaction.durable_with = self.shared.captures.load(Ordering::Acquire) + 1;
        }
        self.records
            .withhold_below(compaction.state.withheld_below());
        if compaction.state.is_due() {
            self.scheduler.compactors.notify();
        }
    }

    /// Adopts the compaction state of an installed snapshot.
    pub(super) fn install_compaction(&self, installed: CompactionState) {
        self.compaction.lock().installs += 1;
        self.change_compaction(|state| *state = installed);
    }

    /// The closed segments that can be replaced now.
    pub(crate) fn replaceable_segments(&self) -> Vec<SegmentSpan> {
        let state = self.state.lock();
        let files = self.segments.read();
        files
            .windows(2)
            .take_while(|pair| state.is_replaceable(pair))
            .map(SegmentSpan::of)
            .collect()
    }

    /// The committed parts of all segments.
    pub(crate) fn committed_segments(&self) -> Vec<SegmentSpan> {
        let state = self.state.lock();
        let (files, last) = (self.segments.read(), state.committed);
        let files = &files[..files.partition_point(|file| file.first.index < last.index)];
        let end = files
            .last()
            .cloned()
            .map(|segment| SegmentSpan { segment, last });
        files.windows(2).map(SegmentSpan::of).chain(end).collect()
    }
}

impl LogState {
    /// Whether neither the writer nor the journal will refer to `pair[0]` again.
    fn is_replaceable(&self, pair: &[Arc<Segment>]) -> bool {
        pair[1].is_recorded()
            && pair[1].first.index < self.committed.index
            && !self.seals.sealing.contains(&pair[0].id)
    }
}

impl Claim {
    /// Acquires exclusive permission to swap segments. Returns `None` if the permission is already
    /// held or an affected segment cannot be replaced yet.
    pub(crate) fn acquire(log: &Arc<RaftLog>) -> Option<(Claim, CompactionState)> {
        let state = log.state.lock();
        let files = log.segments.read();
        let mut compaction = log.compaction.lock();
        let seen = compaction.state.decision.goal.compact_below;
        let concerned = files.partition_point(|file| file.first.next_offset < seen);
        let mut pairs = files.get(..=concerned)?.windows(2);
        // A checkpoint table written before a snapshot installation is journaled must list the last
        // installed segment.
        let can_replace =
            state.unsynced.install.is_none() && pairs.all(|pair| state.is_replaceable(pair));
        if state.removed || !can_replace || std::mem::replace(&mut compaction.is_claimed, true) {
            return None;
        }
        Some((
            Claim {
                log: log.clone(),
                installs: compaction.installs,
            },
            compaction.state,
        ))
    }

    /// # Errors
    /// [`Error::Released`] if the claim was revoked, [`Error::Poisoned`].
    pub(crate) fn check(&self) -> Result<()> {
        self.check_in(&self.log.state.lock())
    }

    fn check_in(&self, state: &LogState) -> Result<()> {
        self.log.shared.check_poison()?;
        match state.removed || self.log.compaction.lock().installs != self.installs {
            true => Err(Error::Released {
                what: format!("the log of replica {}", self.log.spec.replica),
            }),
            false => Ok(()),
        }
    }

    /// Replaces the segments that a durable compacted segment covers, up to `last_index`. Returns
    /// false if retention has deleted them all.
    pub(crate) fn swap_segments(&self, compacted: Segment, last_index: u64) -> Result<bool> {
        let log = &self.log;
        // A checkpoint that includes the swap must start after all journal records for the old
        // segments.
        let _no_capture = log.shared.capturing.lock();
        let mut state = log.state.lock();
        self.check_in(&state)?;
        let mut files = log.segments.write();
        let from = files.partition_point(|file| file.first.index < compacted.first.index);
        let to = files.partition_point(|file| file.first.index < last_index);
        if from == to {
            return Ok(false);
        }
        let bytes = compacted.end();
        let replaced: Vec<_> = files.splice(from..to, [Arc::new(compacted)]).collect();
        replaced.iter().for_each(|file| file.set_replaced());
        drop(files);
        let saved = replaced
            .iter()
            .map(|file| file.end())
            .sum::<u64>()
            .saturating_sub(bytes);
        log.compaction.lock().state.saved_bytes += saved;
        // Replaced segments count towards the size until a checkpoint drops them.
        log.segments.grow(bytes);
        state.dead.extend(replaced);
        state.terms.drop_below(last_index);
        log.shared.want_checkpoint();
        Ok(true)
    }

    /// Records compaction progress.
    pub(crate) fn set_progress(&self, reached: PassResult) -> Result<()> {
        let state = self.log.state.lock();
        self.check_in(&state)?;
        self.log.change_compaction(|state| state.reached = reached);
        self.log.shared.want_checkpoint();
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.log.compaction.lock().is_claimed = false;
    }
}
