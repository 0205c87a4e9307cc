//! One pass over a log: the keys of what is dirty are noted, as many as fit; then all files up to there are rewritten, oldest first.
//!
//! Work is a value: a thread runs its steps in the product, a test between any other steps. A pass that breaks off loses only time.

use std::sync::Arc;

use timberline_record::Retained;

use super::input::Input;
use super::output::Output;
use super::rule::{AbortedRanges, Rule, Tally};
use super::{Goal, Reached};
use crate::error::{Error, Result};
use crate::frame::{FrameHeader, chain_seed};
use crate::log::Log;
use crate::log::kept::{Claim, Stretch};

/// One kept file replaces so many times `segment.bytes` at most: their space is free only when it is finished.
const MERGED_SEGMENTS_MAX: u64 = 8;

/// A pass under way. A log has one pass or repair at a time.
pub struct Pass {
    log: Arc<Log>,
    rule: Rule,
    /// The rule's goal, if all keys fit.
    decided: Goal,
    phase: Phase,
    /// The files up to this entry are done in this phase.
    done_index: u64,
    input: Option<Input>,
    output: Option<Output>,
    claim: Claim,
}

#[derive(Clone, Copy)]
enum Phase {
    /// Keys are noted from this offset on.
    Learn(i64),
    /// A kept file is read to see whether it loses anything. The tally is the one before it.
    Probe(Tally),
    Rewrite,
    Done,
}

impl Log {
    /// A pass, if one is due and can be made now: none is made around damage, nor before its files are sealed, nor while a later
    /// decision may follow: after a loss of the tables, files may have been made by that one.
    pub fn begin_pass(self: &Arc<Self>) -> Option<Pass> {
        if !self.compaction().is_due()
            || !self.quarantined().is_empty()
            || self.unproven().is_some()
            || self.broken().is_some()
            || self.has_uncommitted_decision()
        {
            return None;
        }
        let (claim, state) = self.claim()?;
        let from = state.reached.goal.seen;
        let options = &self.shared.options;
        let memory_bytes =
            options.compaction_memory_bytes / options.compaction_threads.max(1) as u64;
        let seed = chain_seed(self.spec().topic, self.spec().partition);
        Some(Pass {
            log: self.clone(),
            rule: Rule::new(from, state.decision.goal, memory_bytes, seed),
            decided: state.decision.goal,
            phase: Phase::Learn(from),
            done_index: 0,
            input: None,
            output: None,
            claim,
        })
    }
}

impl Pass {
    /// Works off about a MiB; returns the bytes that it read and wrote, or `None` when the pass is over. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::StorageFull`], [`Error::Released`] when the log or a file of it went, I/O errors. The pass is
    /// over then, and the log reads right.
    pub fn step(&mut self) -> Result<Option<u64>> {
        self.step_with(&mut || ())
    }

    /// [`Pass::step`], which calls `pause` every few records and holds no lock then.
    pub(super) fn step_with(&mut self, pause: &mut dyn FnMut()) -> Result<Option<u64>> {
        let done = self
            .claim
            .check()
            .and_then(|()| match (self.phase, self.input.take()) {
                (Phase::Done, _) => Ok(None),
                (Phase::Learn(from), None) => self.learn_next(from).map(|()| Some(0)),
                (Phase::Learn(_), Some(input)) => self.learn(input, pause).map(Some),
                (_, None) => self.rewrite_next().map(|()| Some(0)),
                (Phase::Probe(before), Some(input)) => self.probe(input, before, pause).map(Some),
                (Phase::Rewrite, Some(input)) => self.rewrite(input, pause).map(Some),
            });
        done.inspect_err(|_| self.phase = Phase::Done)
    }

    /// The file behind an entry, if it begins below the goal. Retention may take files meanwhile, so no list of them is held.
    fn file_behind(&self, index: u64) -> Option<Stretch> {
        let file = self.log.closed_file_behind(index);
        file.filter(|file| file.segment.first.next_offset < self.rule.goal.seen)
    }

    fn open(&mut self, file: Stretch, from: i64) -> Result<()> {
        let to = file.last.next_offset.min(self.rule.goal.seen);
        let aborted = self
            .log
            .aborted_blocking(file.segment.first.next_offset, to)?;
        self.rule.aborted = AbortedRanges::of(&aborted);
        self.input = Some(Input::open_at(&self.log, file, from)?);
        Ok(())
    }

    fn learn_next(&mut self, from: i64) -> Result<()> {
        while let Some(file) = self.file_behind(self.done_index) {
            self.done_index = file.last.index;
            if file.last.next_offset > from {
                return self.open(file, from);
            }
        }
        (self.phase, self.done_index) = (Phase::Rewrite, 0);
        Ok(())
    }

    fn learn(&mut self, mut input: Input, pause: &mut dyn FnMut()) -> Result<u64> {
        let options = &self.log.shared.options;
        let bytes = input.read(&self.log, |header, batch| match header.kind.has_records() {
            true => self
                .rule
                .learn(batch, options, pause)
                .map_err(unreadable(header)),
            false => Ok(()),
        })?;
        if !input.is_at_end() && !input.has_passed(self.rule.goal.seen) {
            self.input = Some(input);
        }
        Ok(bytes)
    }

    /// Whether a kept file of so many bytes, which begins at this time, takes what is left of the next file, too.
    fn merges(&self, bytes: u64, begins_ms: i64, next: &Stretch) -> bool {
        let config = self.log.config();
        // Retention deletes whole files: old records must not move into ever newer ones.
        let span_ms = next.last.time_ms.abs_diff(begins_ms);
        let is_short = config.retention_ms.is_none_or(|ms| span_ms <= ms / 2);
        bytes < config.segment_bytes / 2 && is_short
    }

    fn rewrite_next(&mut self) -> Result<()> {
        let next = self.file_behind(self.done_index);
        let goes_on = self
            .output
            .as_ref()
            .zip(next.as_ref())
            .is_some_and(|(output, next)| {
                next.segment.first.index == self.done_index
                    && output.replaced_bytes < MERGED_SEGMENTS_MAX * self.log.config().segment_bytes
                    && self.merges(output.end(), output.first.time_ms, next)
            });
        if let Some(output) = self.output.take_if(|_| !goes_on) {
            return output.finish(&self.claim);
        }
        let Some(file) = next else {
            return self.finish();
        };
        self.done_index = file.last.index;
        let segment = &file.segment;
        let takes_more = |after: Stretch| self.merges(segment.end(), segment.first.time_ms, &after);
        let may_stay = !goes_on
            && segment.kept.is_some()
            && !self.file_behind(file.last.index).is_some_and(takes_more);
        self.phase = if may_stay {
            Phase::Probe(self.rule.tally)
        } else {
            Phase::Rewrite
        };
        self.open(file, 0)
    }

    fn probe(&mut self, mut input: Input, before: Tally, pause: &mut dyn FnMut()) -> Result<u64> {
        let (options, mut loses) = (&self.log.shared.options, false);
        let bytes = input.read(&self.log, |header, batch| {
            loses = loses
                || self
                    .rule
                    .apply(batch, options, pause)
                    .map_err(unreadable(header))?
                    != Retained::All;
            Ok(())
        })?;
        if loses {
            (self.phase, self.rule.tally) = (Phase::Rewrite, before);
            self.input = Some(Input::open(&self.log, input.file)?);
        } else if !input.is_at_end() {
            self.input = Some(input);
        }
        Ok(bytes)
    }

    fn rewrite(&mut self, mut input: Input, pause: &mut dyn FnMut()) -> Result<u64> {
        let output = match &mut self.output {
            Some(output) => output,
            none => none.insert(Output::create(&self.log, &input.file.segment)?),
        };
        let (options, mut written) = (&self.log.shared.options, 0);
        let read = input.read(&self.log, |header, batch| {
            output.note(header, batch);
            if header.kind.has_records() {
                written += match self
                    .rule
                    .apply(batch, options, pause)
                    .map_err(unreadable(header))?
                {
                    Retained::All => output.push(header, batch)?,
                    Retained::Some(left) => output.push(header, left.bytes())?,
                    Retained::Nothing => 0,
                };
            }
            Ok(())
        })?;
        match input.is_at_end() {
            true => output.replaces(&input.file),
            false => self.input = Some(input),
        }
        Ok(read + written)
    }

    fn finish(&mut self) -> Result<()> {
        self.phase = Phase::Done;
        let (goal, tally) = (self.rule.goal, self.rule.tally);
        // Short of the decision, files may be further than the goal: repaired ones, and those found without tables.
        let is_comparable = goal == self.decided && self.log.log_start() <= goal.start;
        self.claim.reach(Reached {
            goal,
            digest: is_comparable.then_some(tally.digest),
            first_tombstone: tally.first_tombstone.min(goal.seen),
        })
    }
}

fn unreadable(header: &FrameHeader) -> impl FnOnce(timberline_record::Error) -> Error {
    |error| Error::Damaged {
        from: header.base_offset,
        to: header.next_offset(),
        what: error.to_string(),
    }
}
