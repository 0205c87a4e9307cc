//! Rebuilds damaged segments from another replica's batches, when either replica has compacted the
//! original entries.
//!
//! Segment boundaries differ between replicas, so batches are requested by offset. The source must
//! have compacted at least as far as this replica, or deleted values would reappear. It must not
//! have applied a later decision, or values would be removed whose successors are missing here.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::input::Input;
use super::output::Output;
use crate::bugs::Bug;
use crate::error::{Error, FrameFault, Result};
use crate::format::decision::{CompactionReport, Goal, PassResult};
use crate::format::effects::validate_frame;
use crate::format::frame::FrameHeader;
use crate::raft::RaftLog;
use crate::raft::compacted::Claim;
use crate::segments::SegmentSpan;

/// A repair in progress. Each segment takes effect as soon as it is complete.
pub struct Repair {
    log: Arc<RaftLog>,
    files: VecDeque<SegmentSpan>,
    /// The first segment in `files` is rebuilt up to this offset.
    next_offset: i64,
    output: Option<Output>,
    claim: Claim,
}

impl Repair {
    /// Starts replacing damaged segments that are compacted or start below `below`. Returns `None`
    /// if there are none, the log was never compacted, or a repair cannot start now.
    pub fn begin(log: &Arc<RaftLog>, below: i64) -> Option<Repair> {
        let (claim, state) = Claim::acquire(log)?;
        let is_damaged = |file: &SegmentSpan| !file.segment.damage().is_empty();
        let mut files = log.replaceable_segments();
        files.retain(|file| {
            file.segment.kind.is_compacted()
                || state.index > 0 && file.segment.first.next_offset < below
        });
        files.truncate(files.iter().rposition(is_damaged)? + 1);
        // An uncompacted segment must not precede a compacted one. If the source may have removed
        // tombstones, the earlier values must be removed first.
        files.retain(|file| {
            is_damaged(file) || file.segment.kind.has_entries() || state.withheld_below() > 0
        });
        Some(Repair {
            log: log.clone(),
            files: files.into(),
            next_offset: 0,
            output: None,
            claim,
        })
    }

    /// Marks all compacted segments as damaged, because a majority of replicas has different
    /// records.
    pub fn quarantine_compacted(log: &RaftLog) {
        for file in log
            .segments()
            .closed_segments()
            .iter()
            .filter(|file| file.segment.kind.is_compacted())
        {
            file.segment.add_damage(
                file.as_damage("most replicas have different records after compaction"),
            );
        }
    }

    /// Serves another replica's [`Repair`]. Returns this replica's compaction report and up to
    /// about 1 MiB of batches from the start of `offsets`. Blocking.
    ///
    /// # Errors
    /// [`Error::Damaged`], I/O errors.
    pub fn batches_for_repair(
        log: &RaftLog,
        offsets: Range<i64>,
    ) -> Result<(CompactionReport, Vec<(FrameHeader, Bytes)>)> {
        let (before, mut frames) = (log.compaction_report(), Vec::new());
        let overlaps = |from: i64, to: i64| from < offsets.end && to > offsets.start;
        for file in log.committed_segments() {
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
                    what: damage.reason,
                });
            }
            let mut input = Input::open_at(log, file, from)?;
            while frames.is_empty() && !input.is_at_end() && !input.has_passed(offsets.end) {
                let read = input.read(log, |header, batch| {
                    if header.kind.has_records()
                        && overlaps(header.base_offset, header.next_offset())
                    {
                        frames.push((*header, Bytes::copy_from_slice(batch)));
                    }
                    Ok(())
                });
                // Return the batches before the damage; a third replica may have the rest.
                if frames.is_empty() {
                    read?;
                }
            }
        }
        // A removed replica has no segments, which must not be reported as an empty range.
        if log.with_state(|state, _| state.removed) {
            return Err(Error::Refused("the replica was removed".into()));
        }
        // Be conservative: report the progress from before the read, and the decision and log start
        // from after it.
        let mut report = CompactionReport {
            log_start: log.segments().log_start(),
            ..before
        };
        report.state.decision = log.compaction().decision;
        Ok((report, frames))
    }

    /// The offsets to request from another replica, or `None` when the repair is complete.
    pub fn missing_offsets(&self) -> Option<Range<i64>> {
        let file = self.files.front()?;
        Some(self.next_offset.max(file.segment.first.next_offset)..file.last.next_offset)
    }

    /// Applies a response from [`Repair::batches_for_repair`]. Blocking.
    ///
    /// # Errors
    /// [`Error::Refused`] or [`Error::InvalidFrame`] if the source is currently unusable; try
    /// another replica. After the errors of [`super::Pass::step`], the segment restarts.
    pub fn apply_response(
        &mut self,
        source: &CompactionReport,
        frames: &[(FrameHeader, Bytes)],
    ) -> Result<()> {
        let (Some(wanted), Some(file)) = (self.missing_offsets(), self.files.front()) else {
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
        self.claim.set_progress(PassResult {
            digest: None,
            ..reached
        })?;
        output.finish(&self.claim)?;
        self.files.pop_front();
        Ok(())
    }

    fn check_source(&self, source: &CompactionReport, file: &SegmentSpan) -> Result<()> {
        let (own, source_state) = (self.log.compaction(), source.state);
        // A range without tombstones is equivalent to one whose tombstones were removed.
        let done = Goal {
            purge_below: source_state
                .reached
                .goal
                .purge_below
                .max(source_state.reached.first_tombstone),
            ..source_state.reached.goal
        };
        let is_caught_up = done.covers(&own.reached.goal)
            && source_state.reached.goal.compact_below >= own.decision.cleaned.offset
            || self.log.shared.has_bug(Bug::RepairFromAny);
        let has_all = source.commit_index >= file.last.index
            && source.log_start <= self.log.segments().log_start();
        match is_caught_up && has_all && own.decision.goal.covers(&source_state.decision.goal) {
            true => Ok(()),
            false => Err(Error::Refused(
                "the other replica is at another stage of compaction".into(),
            )),
        }
    }
}

/// Checks that the batches are intact, ordered and within the range. Returns the offset after them.
fn check_frames(frames: &[(FrameHeader, Bytes)], mut left: Range<i64>) -> Result<i64> {
    for (header, batch) in frames {
        let invalid = |fault| Error::InvalidFrame {
            index: header.index,
            fault,
        };
        validate_frame(header, batch).map_err(invalid)?;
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
