//! Seals closed, fully committed segments by writing a footer and releasing unused space.
//!
//! Sealing runs on a maintenance thread, concurrently with the writer. A segment whose sealing is
//! interrupted by a crash is sealed again.

use std::sync::Arc;

use super::{LogState, RaftLog};
use crate::Ages;
use crate::error::{Error, Result, full_or};
use crate::files::bad_sectors::is_blocked;
use crate::files::policy::Priority;
use crate::files::segment::{PAGE, Segment};
use crate::format::footer::Footer;
use crate::format::index::SparseIndex;
use crate::format::kind::SegmentKind;
use crate::format::membership::Membership;
use crate::format::position::LogPosition;
use crate::format::producers::Producers;
use crate::ids::FileId;
use crate::raft::boundary::Sealed;
use crate::raft::mid_segment::MidSegmentBoundary;

/// A segment waiting to be sealed.
#[derive(Debug)]
pub struct PendingSeal {
    pub(super) log: Arc<RaftLog>,
    file: CompleteSegment,
    was_scanned: bool,
}

/// A closed, fully committed segment and the state for its footer.
#[derive(Debug)]
pub(crate) struct CompleteSegment {
    segment: Arc<Segment>,
    last: LogPosition,
    producers: Producers,
    /// The membership as of `last`. Empty if the membership or producer state is unknown.
    membership: Membership,
}

/// The progress of sealing, and the snapshot boundaries that result from it.
#[derive(Debug, Default)]
pub(crate) struct Seals {
    /// Segments that are being sealed or are queued for sealing.
    pub(crate) sealing: Vec<FileId>,
    /// Complete segments whose successor is not yet journaled.
    pub(crate) complete: Vec<CompleteSegment>,
    /// The end position and footer state of the newest segment that this process sealed.
    pub(crate) sealed: Option<Sealed>,
    /// The index from which a snapshot boundary was last requested.
    pub(crate) boundary_wanted: Option<u64>,
    /// A snapshot boundary in the middle of a segment.
    pub(crate) mid_segment_boundary: Option<MidSegmentBoundary>,
}

impl LogState {
    /// The committed membership, or an empty one if config entries may be lost.
    fn verified_membership(&self) -> Membership {
        match &self.unverified {
            None => self.memberships.committed.clone(),
            Some(_) => Membership::default(),
        }
    }
}

impl RaftLog {
    /// Schedules sealing, with the current producer state, if the commit position is the end of a
    /// closed segment.
    ///
    /// The footer may overwrite truncated entries, so the truncation must be durable first.
    /// Otherwise recovery would expect those entries there.
    pub(crate) fn seal_due(self: &Arc<Self>, state: &mut LogState) {
        let files = self.segments.read();
        let Some(at) = files.iter().position(|f| f.id == state.committed.file) else {
            return;
        };
        let segment = &files[at];
        let closed = at + 1 < files.len();
        if !closed
            || state.committed.pos < segment.end()
            || segment.is_sealed()
            || segment.is_missing()
            || state.seals.sealing.contains(&segment.id)
        {
            return;
        }
        // Entry timestamps may come from a clock that is not yet trusted.
        let ages = Ages {
            now_ms: state.committed.time_ms.min(state.ages.now_ms),
            ..state.ages
        };
        state.producers.expire(&ages, &self.config());
        let producers = state.producers.committed().clone();
        state.seals.sealing.push(segment.id);
        state.seals.complete.push(CompleteSegment {
            segment: segment.clone(),
            last: state.committed,
            producers,
            membership: state.verified_membership(),
        });
        drop(files);
        self.release_seals(state);
    }

    /// Queues complete segments for sealing once their successor is journaled.
    pub(crate) fn release_seals(self: &Arc<Self>, state: &mut LogState) {
        if state.seals.complete.is_empty() {
            return;
        }
        let files = self.segments.read();
        let is_closed = |file: &CompleteSegment| {
            let at = files.iter().position(|f| f.id == file.segment.id);
            let next = at.and_then(|at| files.get(at + 1));
            next.is_some_and(|next| next.is_recorded())
        };
        let (closed, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut state.seals.complete)
            .into_iter()
            .partition(is_closed);
        state.seals.complete = waiting;
        let mut queue = self.scheduler.queue.lock();
        for file in closed {
            let log = self.clone();
            queue.seals.push_back(PendingSeal {
                log,
                file,
                was_scanned: false,
            });
        }
        drop(queue);
        self.scheduler.wake_maintenance.notify_one();
    }

    /// Queues the closed but unsealed segments, at startup or after a repair. Their footers omit
    /// producers and membership unless they end at the commit index; the checkpoint table holds that
    /// state.
    pub(crate) fn seal_closed(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let files = self.segments.read().clone();
        for [segment, next] in files.array_windows() {
            let complete =
                next.first.index <= state.committed.index && segment.end() == next.first.pos;
            if complete
                && next.is_recorded()
                && !segment.is_missing()
                && !segment.is_sealed()
                && !state.seals.sealing.contains(&segment.id)
            {
                state.seals.sealing.push(segment.id);
                // The state is known only as of the commit position.
                let known = next.first.index == state.committed.index;
                let (producers, membership) = match known {
                    true => (
                        state.producers.committed().clone(),
                        state.verified_membership(),
                    ),
                    false => (Producers::default(), Membership::default()),
                };
                let due = PendingSeal {
                    log: self.clone(),
                    file: CompleteSegment {
                        segment: segment.clone(),
                        last: next.first,
                        producers,
                        membership,
                    },
                    was_scanned: false,
                };
                self.scheduler.queue.lock().seals.push_back(due);
                self.scheduler.wake_maintenance.notify_one();
            }
        }
    }
}

/// Whether sealing can be retried after this error.
pub(crate) fn is_retriable(error: &Error) -> bool {
    matches!(error, Error::InUse { .. }) || error.is_shortage()
}

impl PendingSeal {
    /// Whether sealing would first read a large segment to index it, as it must after a restart.
    pub(crate) fn needs_scan(&self) -> bool {
        let segment = &self.file.segment;
        !self.was_scanned
            && segment.end() > crate::budget::REQUEST_BYTES
            && segment.index().is_none()
    }

    /// Whether a deletion, a compaction or a snapshot waits for this seal.
    pub(crate) fn is_awaited(&self) -> bool {
        self.file.last.next_offset <= self.log.evictable_below()
            || self.log.compaction().is_due()
            || self
                .log
                .state
                .lock()
                .seals
                .boundary_wanted
                .is_some_and(|index| index <= self.file.last.index)
    }

    /// Builds the segment's index. [`PendingSeal::run`] tries again after an error. Blocking.
    pub(crate) fn scan(&mut self) {
        if self.needs_scan() && !self.file.segment.is_deleted() {
            let _ = self.log.segments().load_index(&self.file.segment);
        }
        self.was_scanned = true;
    }

    /// Writes the footer and syncs the segment. Blocking.
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::InUse`] are retried later. Other errors are not retried.
    pub(crate) fn run(&self) -> Result<()> {
        let log = &self.log;
        // A segment cannot be deleted while it waits for its footer.
        let mut result = log
            .shared
            .with_spare(Priority::FreesSpace, || self.write_footer());
        if self.file.segment.is_deleted() {
            result = Ok(());
        }
        if result.as_ref().is_err_and(is_retriable) {
            // Keep the segment marked until the retry, so that its footer is written only once.
            return result;
        }
        match &result {
            Ok(()) => self.file.segment.set_sealed(),
            Err(Error::Damaged { .. }) => {}
            Err(error) => log.shared.poison(error.to_string()),
        }
        log.with_state(|state, files| {
            state.seals.sealing.retain(|id| *id != self.file.segment.id);
            let (start, files) = (log.evictable_below(), files.read());
            self.record_boundary(state, &files);
            log.resume_deletion(state);
            // A segment can already be obsolete when it is closed.
            let next = files
                .windows(2)
                .find(|pair| pair[0].id == self.file.segment.id);
            let end = next.map_or(i64::MAX, |pair| pair[1].first.next_offset);
            if start > 0 && end <= start {
                log.shared.want_checkpoint();
            }
        });
        result
    }

    /// Records a snapshot boundary if the segment is still in the log and its footer has the full
    /// state.
    fn record_boundary(&self, state: &mut LogState, files: &[Arc<Segment>]) {
        let file = &self.file;
        let newest = state.seals.sealed.as_ref().map_or(0, |s| s.last.index);
        if file.segment.is_sealed()
            && file.membership.index > 0
            && file.last.index > newest
            && files.iter().any(|f| f.id == file.segment.id)
        {
            state.seals.sealed = Some(Sealed {
                last: file.last,
                membership: file.membership.clone(),
            });
        }
    }

    fn write_footer(&self) -> Result<()> {
        let shared = &self.log.shared;
        shared.check_poison()?;
        let segment = &self.file.segment;
        if segment.is_truncated_range_mapped() {
            // Sealing would overwrite or truncate bytes that a reader still has mapped.
            let what = segment.name();
            return Err(Error::InUse { what });
        }
        let index = match segment.index() {
            Some(index) => index,
            None => self.log.segments().load_index(segment)?,
        };
        let unreadable = || Error::Damaged {
            from: segment.first.next_offset,
            to: self.file.last.next_offset,
            what: format!("{} cannot be read", segment.name()),
        };
        // The index may omit frames that can be read later.
        if segment.damage().iter().any(|damage| damage.is_read_error) {
            return Err(unreadable());
        }
        let footer = Footer {
            first: segment.first,
            last: self.file.last,
            producers: self.file.producers.clone(),
            index: SparseIndex::clone(&index),
            kind: SegmentKind::Uncompacted,
            membership: self.file.membership.clone(),
        };
        segment.age.set_max_timestamp(index.max_timestamp);
        let bytes = footer.encode();
        let end = self.file.last.pos + bytes.len() as u64;
        let file = &segment.handle(shared)?.file;
        let what = || Error::io(format!("sealing {}", segment.name()));
        // Writing part of a page would read it, and a reused file may have bad sectors there.
        let padding = vec![0; (end.next_multiple_of(PAGE) - end) as usize];
        match file.write_at(self.file.last.pos, &[&bytes, &padding]) {
            Err(_) if is_blocked(&**file, self.file.last.pos) => {
                // Quarantine the range, so that it is repaired.
                self.log.segments().rebuild_index(segment)?;
                return Err(unreadable());
            }
            written => written.map_err(|e| full_or(e, bytes.len() as u64, what()))?,
        }
        file.set_len(end).map_err(what())?;
        segment.sync(shared)?;
        segment.synced_to(segment.end());
        if let Some(dir) = segment.path.parent() {
            shared.dirs.sync(shared, dir)?;
        }
        Ok(())
    }
}
