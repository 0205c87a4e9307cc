//! The log's side of compaction: where it stands, and the exchange of files for a kept one.
//!
//! An exchange happens in memory, and the next checkpoint's table makes it durable. Until then a crash finds the old files, which are
//! deleted only when neither table lists them. Both read right, so the journal need not tell of it.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Log, LogState};
use crate::compaction::{CompactionReport, CompactionState, Reached};
use crate::error::{Error, Result};
use crate::file_header::FIRST_FRAME;
use crate::position::LogPosition;
use crate::segment::{DamagedRange, Segment};

/// The entries of one file, up to a place.
#[derive(Clone, Debug)]
pub(crate) struct Stretch {
    pub(crate) segment: Arc<Segment>,
    /// Behind the last of them.
    pub(crate) last: LogPosition,
}

impl Stretch {
    /// A file, up to where the next one begins.
    fn of(pair: &[Arc<Segment>]) -> Stretch {
        let segment = pair[0].clone();
        Stretch {
            last: LogPosition {
                file: segment.id,
                pos: segment.end(),
                ..pair[1].first
            },
            segment,
        }
    }

    /// About how many of its bytes lie at this offset or behind it.
    pub(crate) fn bytes_from(&self, offset: i64) -> u64 {
        let (first, last) = (self.segment.first.next_offset, self.last.next_offset);
        match offset {
            _ if offset >= last => 0,
            _ if offset <= first => self.last.pos,
            _ => (self.last.pos as f64 * ((last - offset) as f64 / (last - first) as f64)) as u64,
        }
    }

    /// All of it as a damaged range.
    pub(crate) fn as_damage(&self, why: &str) -> DamagedRange {
        DamagedRange {
            pos: (FIRST_FRAME, self.last.pos),
            offsets: (self.segment.first.next_offset, self.last.next_offset),
            what: format!("{}: {why}", self.segment.name()),
        }
    }
}

/// Compaction in a log. Changed only while the log's state is locked, too; read without waiting for that.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    state: CompactionState,
    /// The first checkpoint that has `state.reached`, by [`crate::shared::Shared::captures`].
    durable_with: u64,
    /// What a crash leaves of `state.reached.goal.seen` until then.
    cleaned_before: i64,
    /// Counts installed snapshots.
    installs: u64,
    is_claimed: bool,
}

impl Compaction {
    pub(super) fn found(state: CompactionState) -> Compaction {
        Compaction {
            state,
            ..Compaction::default()
        }
    }
}

/// The right to exchange files of a log. It ends when the log is removed, or replaced by a snapshot.
#[derive(Debug)]
pub(crate) struct Claim {
    log: Arc<Log>,
    installs: u64,
}

/// The files that have every entry.
pub(super) fn dense(files: &[Arc<Segment>]) -> &[Arc<Segment>] {
    match files.first() {
        Some(first) if first.kept.is_some() => {
            &files[files.partition_point(|file| file.kept.is_some())..]
        }
        _ => files,
    }
}

/// Looks something up in a log's files, and again if one of them was replaced and deleted meanwhile.
pub(super) fn past_exchanges<T>(look: impl Fn() -> Result<T>) -> Result<T> {
    const TRIES: usize = 4;
    let is_gone = |found: &Result<T>| matches!(found, Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound);
    (1..TRIES)
        .map(|_| look())
        .find(|found| !is_gone(found))
        .unwrap_or_else(look)
}

impl Log {
    /// What was decided, and how far this replica is with it.
    pub fn compaction(&self) -> CompactionState {
        self.compaction.lock().state
    }

    /// What the other replicas are told.
    pub fn compaction_report(&self) -> CompactionReport {
        // First: a decision up to this entry shows in the state.
        let commit_index = self.commit_index();
        let compaction = self.compaction.lock();
        CompactionReport {
            state: compaction.state,
            cleaned: self.durably_cleaned(&compaction),
            commit_index,
            log_start: self.log_start(),
        }
    }

    fn durably_cleaned(&self, compaction: &Compaction) -> i64 {
        let seen = compaction.state.reached.goal.seen;
        match self.shared.captured_durably.load(Ordering::Acquire) >= compaction.durable_with {
            true => seen,
            false => seen.min(compaction.cleaned_before),
        }
    }

    /// About how many bytes hold records that no pass has seen, those of the active file included.
    pub fn dirty_bytes(&self) -> u64 {
        let seen = self.compaction().reached.goal.seen;
        let files = self.files.read();
        let active = files
            .last()
            .filter(|file| file.first.next_offset < self.end_offset());
        let closed: u64 = files
            .windows(2)
            .map(|pair| Stretch::of(pair).bytes_from(seen))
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

    /// The caller holds the log's state.
    pub(super) fn change_compaction(&self, change: impl FnOnce(&mut CompactionState)) {
        let mut compaction = self.compaction.lock();
        let (before, cleaned) = (compaction.state.reached, self.durably_cleaned(&compaction));
        change(&mut compaction.state);
        if compaction.state.reached != before {
            compaction.cleaned_before = cleaned;
            compaction.durable_with = self.shared.captures.load(Ordering::Acquire) + 1;
        }
        self.withheld_below
            .store(compaction.state.withheld_below(), Ordering::Release);
        if compaction.state.is_due() {
            self.shared.compactors.notify();
        }
    }

    /// A snapshot has become the log.
    pub(super) fn install_compaction(&self, installed: CompactionState) {
        self.compaction.lock().installs += 1;
        self.change_compaction(|state| *state = installed);
    }

    /// All files but the last.
    pub(crate) fn closed_files(&self) -> Vec<Stretch> {
        self.files.read().windows(2).map(Stretch::of).collect()
    }

    /// Those of them that can be exchanged now.
    pub(crate) fn files_at_rest(&self) -> Vec<Stretch> {
        let state = self.state.lock();
        let files = self.files.read();
        files
            .windows(2)
            .take_while(|pair| state.is_at_rest(pair))
            .map(Stretch::of)
            .collect()
    }

    /// The first closed file that begins behind an entry.
    pub(crate) fn closed_file_behind(&self, index: u64) -> Option<Stretch> {
        let files = self.files.read();
        let at = files.partition_point(|file| file.first.index < index);
        files.get(at..at + 2).map(Stretch::of)
    }

    /// The last file that begins before an entry.
    pub(crate) fn file_before(&self, index: u64) -> Option<Arc<Segment>> {
        let files = self.files.read();
        files[..files.partition_point(|file| file.first.index < index)]
            .last()
            .cloned()
    }

    /// All files, as far as they are committed.
    pub(crate) fn committed_files(&self) -> Vec<Stretch> {
        let state = self.state.lock();
        let (files, last) = (self.files.read(), state.committed);
        let files = &files[..files.partition_point(|file| file.first.index < last.index)];
        let end = files
            .last()
            .cloned()
            .map(|segment| Stretch { segment, last });
        files.windows(2).map(Stretch::of).chain(end).collect()
    }

    /// `None` while somebody else has it, or a file that the decision concerns is not at rest.
    pub(crate) fn claim(self: &Arc<Self>) -> Option<(Claim, CompactionState)> {
        let state = self.state.lock();
        let files = self.files.read();
        let mut compaction = self.compaction.lock();
        let seen = compaction.state.decision.goal.seen;
        let concerned = files.partition_point(|file| file.first.next_offset < seen);
        let mut pairs = files.get(..=concerned)?.windows(2);
        // The record of an install must find its last file in any table that comes before it.
        let is_settled = state.install.is_none() && pairs.all(|pair| state.is_at_rest(pair));
        if state.removed || !is_settled || std::mem::replace(&mut compaction.is_claimed, true) {
            return None;
        }
        Some((
            Claim {
                log: self.clone(),
                installs: compaction.installs,
            },
            compaction.state,
        ))
    }
}

impl LogState {
    /// Whether neither the writer nor the journal will name the first of two files again.
    fn is_at_rest(&self, pair: &[Arc<Segment>]) -> bool {
        pair[1].is_announced()
            && pair[1].first.index < self.committed.index
            && !self.sealing.contains(&pair[0].id)
    }
}

impl Claim {
    /// # Errors
    /// [`Error::Released`] when it has ended, [`Error::Poisoned`].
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

    /// Puts a durable kept file in the place of those from its beginning up to an entry. False: retention has taken them all.
    pub(crate) fn exchange(&self, kept: Segment, last_index: u64) -> Result<bool> {
        let log = &self.log;
        // A table that has the exchange begins behind all that the journal tells of the old files.
        let _no_capture = log.shared.capturing.lock();
        let mut state = log.state.lock();
        self.check_in(&state)?;
        let mut files = log.files.write();
        let from = files.partition_point(|file| file.first.index < kept.first.index);
        let to = files.partition_point(|file| file.first.index < last_index);
        if from == to {
            return Ok(false);
        }
        let bytes = kept.end();
        let replaced: Vec<_> = files.splice(from..to, [Arc::new(kept)]).collect();
        replaced.iter().for_each(|file| file.set_replaced());
        drop(files);
        let saved = replaced
            .iter()
            .map(|file| file.end())
            .sum::<u64>()
            .saturating_sub(bytes);
        log.compaction.lock().state.saved_bytes += saved;
        // The replaced ones count until a checkpoint does without them.
        log.size_bytes.fetch_add(bytes, Ordering::Relaxed);
        state.dead.extend(replaced);
        state.terms.drop_below(last_index);
        log.shared.want_checkpoint();
        Ok(true)
    }

    /// Notes how far the files are.
    pub(crate) fn reach(&self, reached: Reached) -> Result<()> {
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
