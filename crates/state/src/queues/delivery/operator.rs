//! Lists unfinished records, and changes single ones for an operator.

use std::cmp::Reverse;
use std::ops::Range;

use timberline_proto::internal::DeliveryState;
use timberline_proto::v1::QueueRecordState as State;

use super::changes::Change;
use super::{Delivery, Waiting, WorkerId};
use crate::machine::Now;
use crate::offsets::{ALL, Offsets};

/// An unfinished offset. One that was never delivered may turn out to have no record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unfinished {
    pub offset: i64,
    pub state: State,
    /// Including one in progress.
    pub attempts: u16,
    /// The end of the lock or of the back-off.
    pub until_ms: Option<u64>,
    /// Absent for a lock that an earlier leader granted.
    pub worker: Option<WorkerId>,
    pub blocked_by: Option<i64>,
}

fn unfinished(state: State, attempts: u16, until_ms: Option<u64>) -> Unfinished {
    Unfinished {
        state,
        attempts,
        until_ms,
        ..Unfinished::default()
    }
}

/// What an operator does to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intervention {
    Retry,
    Discard,
    DeadLetter,
}

/// Why an [`Intervention`] changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAltered {
    Finished,
    /// The offset is at or beyond the end of the log.
    Absent,
    /// The limit on unfinished records keeps the queue from reaching it.
    TooFarAhead,
    Locked,
    /// It cannot be retried before the record at this offset has finished.
    Blocked(i64),
    /// It is becoming a dead letter.
    Dead,
    /// Its state is being written.
    Changing,
}

impl Delivery {
    /// A record for which blocked records wait. One that neither runs nor is ready is preferred,
    /// and then one that runs.
    pub fn blocking_offset(&self) -> Option<i64> {
        /// Limits the cost, because every status report asks.
        const KEYS_MAX: usize = 100;
        let ((blocked, _), keys) = (self.blocked.first()?, self.keys.as_ref()?);
        let first = keys.blocker(blocked.start)?;
        let all = std::iter::once(first).chain(keys.blockers().take(KEYS_MAX));
        all.min_by_key(|offset| {
            let is_ready = self.ready.next(*offset..offset + 1).is_some();
            (is_ready, self.locks.get(*offset).is_some())
        })
    }

    /// Whether keys must still be read to tell which records are blocked.
    pub fn has_unread_keys(&self) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.end < self.end)
    }

    /// Whether an offset is unfinished and has not been delivered, so that it may have no record.
    pub fn is_unattempted(&self, offset: i64) -> bool {
        let mut maps = self.ready.maps().iter().chain([&self.blocked]);
        offset >= self.end || maps.any(|map| map.get(offset) == Some(&0))
    }

    /// At most `limit` unfinished offsets from `from` on, in order.
    pub fn list(&self, from: i64, limit: usize, only: Option<State>) -> Vec<Unfinished> {
        let (bounds, mut ranges) = (from..ALL.end, Vec::<(Range<i64>, Unfinished)>::new());
        let ready = (self.ready.maps().iter()).map(|map| (map, bounds.clone(), State::Ready));
        // Whether a record is blocked is unknown until its key has been read.
        let indexed = self.keys.as_ref().map_or(from, |keys| keys.end.max(from));
        let blocked = [
            (&self.blocked, from..indexed, State::Blocked),
            (&self.blocked, indexed..ALL.end, State::Unread),
        ];
        for (map, offsets, state) in ready.chain(blocked) {
            let parts = map.within(offsets).take(limit);
            ranges.extend(parts.map(|(at, failures)| (at, unfinished(state, *failures, None))));
        }
        for (at, lock) in self.locks.within(bounds.clone()).take(limit) {
            let mut record = unfinished(State::Locked, lock.attempt, Some(lock.until_ms));
            record.worker = lock.local_worker();
            ranges.push((at, record));
        }
        let dead = self.dead.within(bounds).take(limit);
        ranges
            .extend(dead.map(|(at, (attempts, _))| (at, unfinished(State::Dead, *attempts, None))));
        ranges.extend(self.waiting.iter().map(|Reverse(due)| {
            let record = unfinished(State::Retrying, due.failures, Some(due.until_ms));
            (due.start..due.end, record)
        }));
        ranges.extend(self.changes.pending().filter_map(|(at, change)| {
            let record = match *change {
                Change::Retry {
                    failures,
                    delay_ms: 0,
                    ..
                } => unfinished(State::Ready, failures, None),
                Change::Retry {
                    failures, until_ms, ..
                } => unfinished(State::Retrying, failures, Some(until_ms)),
                Change::Dead(attempts, _) => unfinished(State::Dead, attempts, None),
                Change::Reopened(_) => unfinished(State::Ready, 0, None),
                _ => return None,
            };
            Some((at.clone(), record))
        }));
        ranges.push((self.end..self.log_end, unfinished(State::Unread, 0, None)));
        ranges.retain(|(at, record)| at.end > from && only.is_none_or(|only| only == record.state));
        ranges.sort_unstable_by_key(|(at, _)| at.start);
        let records = ranges.into_iter().flat_map(|(at, record)| {
            (at.start.max(from)..at.end).map(move |offset| Unfinished {
                offset,
                blocked_by: self.keys.as_ref().and_then(|keys| keys.blocker(offset)),
                ..record
            })
        });
        records.take(limit).collect()
    }

    /// Applies an intervention to each offset. The results are final when [`Delivery::barrier`]
    /// commits. `force` ends locks. Retrying a record that is already available succeeds.
    pub fn intervene(
        &mut self,
        now: Now,
        offsets: &[i64],
        intervention: Intervention,
        force: bool,
    ) -> Vec<Result<(), NotAltered>> {
        let mut waiting = Offsets::default();
        for Reverse(due) in std::mem::take(&mut self.waiting) {
            waiting.set(due.start..due.end, (due.until_ms, due.failures));
        }
        let alter = |offset: &i64| self.alter(now, *offset, intervention, force, &mut waiting);
        let results = offsets.iter().map(alter).collect();
        for (range, (until_ms, failures)) in waiting.take(ALL) {
            self.waiting.push(Reverse(Waiting {
                until_ms,
                start: range.start,
                end: range.end,
                failures,
            }));
        }
        results
    }

    fn alter(
        &mut self,
        now: Now,
        offset: i64,
        intervention: Intervention,
        force: bool,
        waiting: &mut Offsets<(u64, u16)>,
    ) -> Result<(), NotAltered> {
        if offset < 0 || offset >= self.log_end.max(self.end) {
            return Err(NotAltered::Absent);
        }
        let range = offset..offset + 1;
        if !self.has_unfinished(range.clone()) {
            return Err(NotAltered::Finished);
        }
        let is_available = offset >= self.end
            || self.blocked.get(offset).is_some()
            || self.ready.next(range.clone()).is_some();
        if is_available && intervention == Intervention::Retry {
            let blocker = self.keys.as_ref().and_then(|keys| keys.blocker(offset));
            return blocker.map_or(Ok(()), |first| Err(NotAltered::Blocked(first)));
        }
        if offset >= self.end {
            if offset - self.end >= self.room() + self.settings.unfinished_max {
                return Err(NotAltered::TooFarAhead);
            }
            self.read_up_to(range.end);
        }
        let failures = self.withdraw(offset, intervention, force, waiting)?;
        match intervention {
            Intervention::Retry => {
                (self.changes).push(range, Change::retry(now, failures, 0), false)
            }
            Intervention::Discard => self.finish(range, DeliveryState::Discarded, false),
            Intervention::DeadLetter => {
                let change = Change::Dead(failures, "discarded by an operator".into());
                self.changes.push(range, change, false);
            }
        }
        Ok(())
    }

    /// Removes an unfinished record from its state, and returns its failed attempts.
    fn withdraw(
        &mut self,
        offset: i64,
        intervention: Intervention,
        force: bool,
        waiting: &mut Offsets<(u64, u16)>,
    ) -> Result<u16, NotAltered> {
        let one = || offset..offset + 1;
        if self.locks.get(offset).is_some() && !force {
            return Err(NotAltered::Locked);
        }
        let mut forwarded = self.forwarding.iter();
        let is_being_copied = forwarded.any(|(batch, _)| batch.offsets.contains(&offset));
        if self.dead.get(offset).is_some()
            && (is_being_copied || intervention != Intervention::Discard)
        {
            return Err(NotAltered::Dead);
        }
        let available = self.ready.take(one()).pop();
        let available = available.or_else(|| self.blocked.take(one()).pop());
        (available.map(|(_, failures)| failures))
            .or_else(|| waiting.take(one()).pop().map(|(_, (_, failures))| failures))
            .or_else(|| self.unlock(one()).pop().map(|(_, lock)| lock.attempt - 1))
            .or_else(|| {
                self.dead
                    .take(one())
                    .pop()
                    .map(|(_, (attempts, _))| attempts)
            })
            .ok_or(NotAltered::Changing)
    }
}
