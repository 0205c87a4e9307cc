//! Kept files made of another replica's batches, for damage that no entry can mend: here or there it is compacted.
//!
//! Replicas end their files at different places, so batches are asked for by offset. The other replica must have compacted as far as
//! this one, or deleted values would come back; and by no later decision, or values would lack their successors.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::input::Input;
use super::output::Output;
use super::{CompactionReport, Goal, Reached};
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::frame::{FrameFault, FrameHeader};
use crate::log::kept::{Claim, Stretch};
use crate::log::{Log, check_whole};

/// A repair under way. Each file counts as soon as it is complete.
pub struct Repair {
    log: Arc<Log>,
    files: VecDeque<Stretch>,
    /// The first of them has what lies below this offset.
    next_offset: i64,
    output: Option<Output>,
    claim: Claim,
}

impl Log {
    /// Begins to replace the damaged files that are kept, or that begin below an offset; none of a log that was never compacted. `None`: there
    /// are none, or not now.
    pub fn begin_repair(self: &Arc<Self>, below: i64) -> Option<Repair> {
        let (claim, state) = self.claim()?;
        let is_damaged = |file: &Stretch| !file.segment.damage().is_empty();
        let mut files = self.files_at_rest();
        files.retain(|file| {
            file.segment.kept.is_some() || state.index > 0 && file.segment.first.next_offset < below
        });
        files.truncate(files.iter().rposition(is_damaged)? + 1);
        // No dense file lies before a kept one. And where tombstones may be gone there, the values before them go first.
        files.retain(|file| {
            is_damaged(file) || file.segment.kept.is_none() || state.withheld_below() > 0
        });
        Some(Repair {
            log: self.clone(),
            files: files.into(),
            next_offset: 0,
            output: None,
            claim,
        })
    }

    /// Takes all kept files for damaged: most replicas have other records.
    pub fn distrust_kept(&self) {
        for file in self
            .closed_files()
            .iter()
            .filter(|file| file.segment.kept.is_some())
        {
            file.segment.add_damage(
                file.as_damage("most replicas have different records after compaction"),
            );
        }
    }

    /// For another replica's [`Repair`]: about a MiB of the first batches with these offsets, none if there is none; and where this
    /// replica stood meanwhile. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], I/O errors.
    pub fn batches_for_repair(
        &self,
        offsets: Range<i64>,
    ) -> Result<(CompactionReport, Vec<(FrameHeader, Bytes)>)> {
        let (before, mut frames) = (self.compaction_report(), Vec::new());
        let overlaps = |from: i64, to: i64| from < offsets.end && to > offsets.start;
        for file in self.committed_files() {
            if !frames.is_empty()
                || !overlaps(file.segment.first.next_offset, file.last.next_offset)
            {
                continue;
            }
            let from = offsets.start.max(file.segment.first.next_offset);
            if let Some(damage) = file.segment.damage_of_offset(from) {
                return Err(Error::Damaged {
                    from,
                    to: damage.offsets.1,
                    what: damage.what,
                });
            }
            let mut input = Input::open_at(self, file, from)?;
            while frames.is_empty() && !input.is_at_end() && !input.has_passed(offsets.end) {
                let read = input.read(self, |header, batch| {
                    if header.kind.has_records()
                        && overlaps(header.base_offset, header.next_offset())
                    {
                        frames.push((*header, Bytes::copy_from_slice(batch)));
                    }
                    Ok(())
                });
                // What lies before damage is of use: a third replica may have the rest.
                if frames.is_empty() {
                    read?;
                }
            }
        }
        // It has no files then, which is not the same as no batches.
        if self.with_state(|state, _| state.removed) {
            return Err(Error::Refused("the replica was removed".into()));
        }
        // The least that it had done, and the most that it may have dropped.
        let mut report = CompactionReport {
            log_start: self.log_start(),
            ..before
        };
        report.state.decision = self.compaction().decision;
        Ok((report, frames))
    }
}

impl Repair {
    /// The offsets to ask another replica for; `None` when the repair is over.
    pub fn wanted(&self) -> Option<Range<i64>> {
        let file = self.files.front()?;
        Some(self.next_offset.max(file.segment.first.next_offset)..file.last.next_offset)
    }

    /// Takes an answer of [`Log::batches_for_repair`]. Blocking.
    ///
    /// # Errors
    /// [`Error::Refused`], [`Error::InvalidFrame`]: this replica is of no use now, another one may be. As [`super::Pass::step`]: the
    /// file begins anew.
    pub fn take(
        &mut self,
        source: &CompactionReport,
        frames: &[(FrameHeader, Bytes)],
    ) -> Result<()> {
        let (Some(wanted), Some(file)) = (self.wanted(), self.files.front()) else {
            return Ok(());
        };
        self.check_source(source, file)?;
        let next_offset = check_frames(frames, wanted)?;
        self.next_offset = 0;
        let mut output = self
            .output
            .take()
            .map_or_else(|| Output::create(&self.log, &file.segment), Ok)?;
        for (header, batch) in frames {
            output.push(header, batch)?;
        }
        if !frames.is_empty() && next_offset < file.last.next_offset {
            (self.output, self.next_offset) = (Some(output), next_offset);
            return Ok(());
        }
        output.replaces(file);
        let reached = self.log.compaction().reached;
        self.claim.reach(Reached {
            digest: None,
            ..reached
        })?;
        output.finish(&self.claim)?;
        self.files.pop_front();
        Ok(())
    }

    fn check_source(&self, source: &CompactionReport, file: &Stretch) -> Result<()> {
        let (own, theirs) = (self.log.compaction(), source.state);
        // Where it has no tombstones it is as far as if it had dropped them.
        let done = Goal {
            forget: theirs
                .reached
                .goal
                .forget
                .max(theirs.reached.first_tombstone),
            ..theirs.reached.goal
        };
        let is_as_far = done.covers(&own.reached.goal)
            && theirs.reached.goal.seen >= own.decision.cleaned.offset
            || self.log.shared.has_bug(Bug::RepairFromAny);
        let has_all =
            source.commit_index >= file.last.index && source.log_start <= self.log.log_start();
        match is_as_far && has_all && own.decision.goal.covers(&theirs.decision.goal) {
            true => Ok(()),
            false => Err(Error::Refused(
                "the other replica is at another stage of compaction".into(),
            )),
        }
    }
}

/// Whether these are whole batches within the offsets, in order; returns the offset behind them.
fn check_frames(frames: &[(FrameHeader, Bytes)], mut left: Range<i64>) -> Result<i64> {
    for (header, batch) in frames {
        let invalid = |fault| Error::InvalidFrame {
            index: header.index,
            fault,
        };
        check_whole(header, batch).map_err(invalid)?;
        if !header.kind.has_records()
            || header.base_offset < left.start
            || header.next_offset() > left.end
        {
            return Err(invalid(FrameFault::Chain));
        }
        left.start = header.next_offset();
    }
    Ok(left.start)
}
