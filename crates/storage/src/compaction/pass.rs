//! A compaction pass collects as many dirty keys as fit in memory, then rewrites all segments up to
//! that point, oldest first.
//!
//! A pass runs in steps, so tests can interleave it with other operations. Aborting a pass is safe.

use std::sync::Arc;

use timberline_record::Retained;

use super::input::Input;
use super::output::Output;
use super::rule::{AbortedRanges, RetainedSummary, Rule};
use crate::error::{Error, Result};
use crate::format::decision::{Goal, PassResult};
use crate::format::frame::{FrameHeader, chain_seed};
use crate::raft::RaftLog;
use crate::raft::compacted::Claim;
use crate::segments::SegmentSpan;

/// Maximum input for one compacted segment, as a multiple of `segment.bytes`. The input's space is
/// freed only when the output is complete.
const MERGED_SEGMENTS_MAX: u64 = 8;

/// A compaction pass in progress. A log runs at most one pass or repair at a time.
pub struct Pass {
    log: Arc<RaftLog>,
    rule: Rule,
    /// The goal of the leader's compaction decision. The pass reaches this goal if all keys fit in
    /// memory.
    decided: Goal,
    phase: Phase,
    /// The current phase has processed all segments up to this entry index.
    done_index: u64,
    input: Option<Input>,
    output: Option<Output>,
    claim: Claim,
}

#[derive(Clone, Copy)]
enum Phase {
    /// Collects keys, starting at this offset.
    CollectKeys(i64),
    /// Checks whether a compacted segment has records to remove. Holds the summary of the records
    /// retained before that segment.
    Probe(RetainedSummary),
    Rewrite,
    Done,
}

impl Pass {
    /// Starts a pass if one is due. No pass starts while the log is damaged, the segments are
    /// unsealed, or a later decision is uncommitted. After a loss of the checkpoint tables,
    /// segments may already reflect that decision.
    pub fn begin(log: &Arc<RaftLog>) -> Option<Pass> {
        if !log.compaction().is_due()
            || !log.segments().quarantined().is_empty()
            || log.unverified().is_some()
            || log.broken().is_some()
            || log.has_uncommitted_decision()
        {
            return None;
        }
        let (claim, state) = Claim::acquire(log)?;
        let from = state.reached.goal.compact_below;
        let options = &log.shared.options;
        let memory_bytes =
            options.compaction_memory_bytes / options.compaction_threads.max(1) as u64;
        let seed = chain_seed(log.spec().topic, log.spec().partition);
        Some(Pass {
            log: log.clone(),
            rule: Rule::new(from, state.decision.goal, memory_bytes, seed),
            decided: state.decision.goal,
            phase: Phase::CollectKeys(from),
            done_index: 0,
            input: None,
            output: None,
            claim,
        })
    }

    /// Processes about 1 MiB. Returns the bytes read and written, or `None` when the pass is
    /// complete. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::StorageFull`], I/O errors, or [`Error::Released`] if the log or
    /// a segment was removed. An error ends the pass and leaves the log consistent.
    pub fn step(&mut self) -> Result<Option<u64>> {
        self.step_with(&mut || ())
    }

    /// Like [`Pass::step`], but calls `pause` every few records while holding no lock.
    pub(crate) fn step_with(&mut self, pause: &mut dyn FnMut()) -> Result<Option<u64>> {
        let done = self
            .claim
            .check()
            .and_then(|()| match (self.phase, self.input.take()) {
                (Phase::Done, _) => Ok(None),
                (Phase::CollectKeys(from), None) => self.collect_next(from).map(|()| Some(0)),
                (Phase::CollectKeys(_), Some(input)) => self.collect_keys(input, pause).map(Some),
                (_, None) => self.rewrite_next().map(|()| Some(0)),
                (Phase::Probe(before), Some(input)) => self.probe(input, before, pause).map(Some),
                (Phase::Rewrite, Some(input)) => self.rewrite(input, pause).map(Some),
            });
        done.inspect_err(|_| self.phase = Phase::Done)
    }

    /// Returns the segment after `index` if it starts below the goal. No list is cached, because
    /// retention may delete segments concurrently.
    fn segment_after(&self, index: u64) -> Option<SegmentSpan> {
        let file = self.log.segments().closed_segment_after(index);
        file.filter(|file| file.segment.first.next_offset < self.rule.goal.compact_below)
    }

    fn open(&mut self, file: SegmentSpan, from: i64) -> Result<()> {
        let to = file.last.next_offset.min(self.rule.goal.compact_below);
        let aborted = self
            .log
            .records()
            .aborted_blocking(file.segment.first.next_offset, to)?;
        self.rule.aborted = AbortedRanges::of(&aborted);
        self.input = Some(Input::open_at(&self.log, file, from)?);
        Ok(())
    }

    fn collect_next(&mut self, from: i64) -> Result<()> {
        while let Some(file) = self.segment_after(self.done_index) {
            self.done_index = file.last.index;
            if file.last.next_offset > from {
                return self.open(file, from);
            }
        }
        (self.phase, self.done_index) = (Phase::Rewrite, 0);
        Ok(())
    }

    fn collect_keys(&mut self, mut input: Input, pause: &mut dyn FnMut()) -> Result<u64> {
        let options = &self.log.shared.options;
        let bytes = input.read(&self.log, |header, batch| match header.kind.has_records() {
            true => self
                .rule
                .collect_keys(batch, options, pause)
                .map_err(unreadable(header)),
            false => Ok(()),
        })?;
        if !input.is_at_end() && !input.has_passed(self.rule.goal.compact_below) {
            self.input = Some(input);
        }
        Ok(bytes)
    }

    /// Whether to merge `next` into a compacted segment of size `bytes` that starts at `begins_ms`.
    fn should_merge(&self, bytes: u64, begins_ms: i64, next: &SegmentSpan) -> bool {
        let config = self.log.config();
        // Retention deletes whole segments, so old records must not be merged into newer segments
        // indefinitely.
        let span_ms = next.last.time_ms.abs_diff(begins_ms);
        let is_short = config.retention_ms.is_none_or(|ms| span_ms <= ms / 2);
        // Inputs are deleted only when their output is complete.
        bytes < config.segment_bytes / 2 && is_short && !self.log.is_disk_full()
    }

    fn rewrite_next(&mut self) -> Result<()> {
        let next = self.segment_after(self.done_index);
        let continues = self
            .output
            .as_ref()
            .zip(next.as_ref())
            .is_some_and(|(output, next)| {
                next.segment.first.index == self.done_index
                    && output.replaced_bytes < MERGED_SEGMENTS_MAX * self.log.config().segment_bytes
                    && self.should_merge(output.end(), output.first.time_ms, next)
            });
        if let Some(output) = self.output.take_if(|_| !continues) {
            return output.finish(&self.claim);
        }
        let Some(file) = next else {
            return self.finish();
        };
        self.done_index = file.last.index;
        let segment = &file.segment;
        let takes_more =
            |after: SegmentSpan| self.should_merge(segment.end(), segment.first.time_ms, &after);
        let may_stay = !continues
            && segment.kind.is_compacted()
            && !self.segment_after(file.last.index).is_some_and(takes_more);
        self.phase = if may_stay {
            Phase::Probe(self.rule.tally)
        } else {
            Phase::Rewrite
        };
        self.open(file, 0)
    }

    fn probe(
        &mut self,
        mut input: Input,
        before: RetainedSummary,
        pause: &mut dyn FnMut(),
    ) -> Result<u64> {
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
            output.track_entry(header, batch);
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
        // If the pass stopped short of the decision, segments that were repaired, or recovered
        // without checkpoint tables, may be compacted beyond the goal.
        let is_comparable = goal == self.decided && self.log.segments().log_start() <= goal.start;
        self.claim.set_progress(PassResult {
            goal,
            digest: is_comparable.then_some(tally.digest),
            first_tombstone: tally.first_tombstone.min(goal.compact_below),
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
