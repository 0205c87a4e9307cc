//! Seals closed, fully committed segments by writing a footer and releasing unused space.
//!
//! Sealing runs on a maintenance thread, concurrently with the writer. A segment whose sealing is
//! interrupted by a crash is sealed again.

use std::sync::Arc;

use super::snapshot::Sealed;
use super::{Log, LogState};
use crate::Ages;
use crate::error::{Error, Result};
use crate::footer::Footer;
use crate::index::SparseIndex;
use crate::membership::Membership;
use crate::position::LogPosition;
use crate::producers::Producers;
use crate::segment::{Segment, full_or};
use crate::store::Store;

/// A segment waiting to be sealed.
#[derive(Debug)]
pub struct PendingSeal {
    pub(super) log: Arc<Log>,
    file: CompleteSegment,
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

impl LogState {
    /// The committed membership, or an empty one if config entries may be lost.
    fn verified_membership(&self) -> Membership {
        match &self.unverified {
            None => self.memberships.committed.clone(),
            Some(_) => Membership::default(),
        }
    }
}

impl Log {
    /// Schedules sealing, with the current producer state, if the commit position is the end of a
    /// closed segment.
    ///
    /// The footer may overwrite truncated entries, so the truncation must be durable first.
    /// Otherwise recovery would expect those entries there.
    pub(crate) fn seal_due(self: &Arc<Self>, state: &mut LogState) {
        let files = self.files.read();
        let Some(at) = files.iter().position(|f| f.id == state.committed.file) else {
            return;
        };
        let segment = &files[at];
        let closed = at + 1 < files.len();
        if !closed
            || state.committed.pos < segment.end()
            || segment.is_sealed()
            || segment.is_missing()
            || state.sealing.contains(&segment.id)
        {
            return;
        }
        // Entry timestamps may come from a clock that is not yet trusted.
        let ages = Ages {
            now_ms: state.committed.time_ms.min(state.ages.now_ms),
            ..state.ages
        };
        self.expire_producers_in(state, &ages);
        let producers = state.producers_committed.clone();
        state.sealing.push(segment.id);
        state.complete.push(CompleteSegment {
            segment: segment.clone(),
            last: state.committed,
            producers,
            membership: state.verified_membership(),
        });
        drop(files);
        self.release_seals(state);
    }

    /// Expires idle producers and frees their memory, even if the log receives no writes.
    pub fn expire_producers(&self, ages: &Ages) {
        self.expire_producers_in(&mut self.state.lock(), ages);
    }

    fn expire_producers_in(&self, state: &mut LogState, ages: &Ages) {
        let Some(before) = ages.before_ms(self.config().producer_expiry_ms) else {
            return;
        };
        state.producers.expire(before);
        if state.producers_committed.expire(before) {
            state.producers_encoded = None;
        }
    }

    /// Queues complete segments for sealing once their successor is journaled.
    pub(crate) fn release_seals(self: &Arc<Self>, state: &mut LogState) {
        if state.complete.is_empty() {
            return;
        }
        let files = self.files.read();
        let is_closed = |file: &CompleteSegment| {
            let at = files.iter().position(|f| f.id == file.segment.id);
            let next = at.and_then(|at| files.get(at + 1));
            next.is_some_and(|next| next.is_recorded())
        };
        let (closed, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut state.complete)
            .into_iter()
            .partition(is_closed);
        state.complete = waiting;
        let mut queue = self.shared.queue.lock();
        for file in closed {
            let log = self.clone();
            queue.seals.push_back(PendingSeal { log, file });
        }
        drop(queue);
        self.shared.wake_maintenance.notify_one();
    }

    /// Queues the closed but unsealed segments found at startup. Their footers omit producers and
    /// membership unless they end at the commit index; the checkpoint table holds that state.
    pub(crate) fn seal_recovered(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let files = self.files.read().clone();
        for pair in files.windows(2) {
            let (segment, next) = (&pair[0], &pair[1]);
            let complete =
                next.first.index <= state.committed.index && segment.end() == next.first.pos;
            if complete
                && !segment.is_missing()
                && !segment.is_sealed()
                && !state.sealing.contains(&segment.id)
            {
                state.sealing.push(segment.id);
                // The state is known only as of the commit position.
                let known = next.first.index == state.committed.index;
                let (producers, membership) = match known {
                    true => (
                        state.producers_committed.clone(),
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
                };
                self.shared.queue.lock().seals.push_back(due);
            }
        }
    }
}

impl Store {
    /// Takes the next segment to seal. Deferred seals are skipped until [`Store::retry_seals`].
    pub fn begin_seal(&self) -> Option<PendingSeal> {
        self.shared().queue.lock().seals.pop_front()
    }

    /// Moves deferred seals to the back of the queue.
    pub fn retry_seals(&self) {
        let mut queue = self.shared().queue.lock();
        let rejected = std::mem::take(&mut queue.deferred_seals);
        queue.seals.extend(rejected);
    }

    /// Seals a segment. Blocking.
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::InUse`] defer the seal. [`Error::Damaged`] leaves the
    /// segment unsealed. Other errors poison the directory.
    pub fn run_seal(&self, seal: PendingSeal) -> Result<()> {
        let result = seal.run();
        if result.as_ref().is_err_and(is_retriable) {
            self.shared().queue.lock().deferred_seals.push(seal);
        }
        result
    }
}

/// Whether sealing can be retried after this error.
fn is_retriable(error: &Error) -> bool {
    matches!(error, Error::InUse { .. }) || error.is_shortage()
}

impl PendingSeal {
    /// Writes the footer and syncs the segment. Blocking.
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::InUse`] are retried later. Other errors are not retried.
    fn run(&self) -> Result<()> {
        let log = &self.log;
        let mut result = self.write_footer();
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
            state.sealing.retain(|id| *id != self.file.segment.id);
            let files = files.read();
            self.record_boundary(state, &files);
            // The segment could not be deleted while it was being sealed.
            let next = files
                .windows(2)
                .find(|pair| pair[0].id == self.file.segment.id);
            let end = next.map_or(i64::MAX, |pair| pair[1].first.next_offset);
            if log.log_start() > 0 && end <= log.log_start() {
                log.shared.want_checkpoint();
            }
        });
        result
    }

    /// Records a snapshot boundary if the segment is still in the log and its footer has the full
    /// state.
    fn record_boundary(&self, state: &mut LogState, files: &[Arc<Segment>]) {
        let file = &self.file;
        let newest = state.sealed.as_ref().map_or(0, |s| s.last.index);
        if file.segment.is_sealed()
            && file.membership.index > 0
            && file.last.index > newest
            && files.iter().any(|f| f.id == file.segment.id)
        {
            state.sealed = Some(Sealed {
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
            None => self.log.load_index(segment)?,
        };
        let footer = Footer {
            first: segment.first,
            last: self.file.last,
            producers: self.file.producers.clone(),
            index: SparseIndex::clone(&index),
            compacted: None,
            membership: self.file.membership.clone(),
        };
        segment.age.set_max_timestamp(index.max_timestamp);
        let bytes = footer.encode();
        let end = self.file.last.pos + bytes.len() as u64;
        let file = &segment.handle(shared)?.file;
        let what = || Error::io(format!("sealing {}", segment.name()));
        file.write_at(self.file.last.pos, &[&bytes])
            .map_err(|e| full_or(e, bytes.len() as u64, what()))?;
        file.set_len(end).map_err(what())?;
        segment.sync(shared)?;
        segment.synced_to(segment.end());
        if let Some(dir) = segment.path.parent() {
            shared.dirs.sync(shared, dir)?;
        }
        Ok(())
    }
}
