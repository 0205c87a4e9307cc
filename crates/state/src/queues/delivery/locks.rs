//! Locks records for workers, and ends locks by acknowledgement, expiry or departure.

use std::ops::Range;
use std::sync::Arc;

use timberline_proto::internal::DeliveryState;

use super::changes::Change;
use super::{Delivery, Found, Log};
use crate::machine::Now;
use crate::queues::bugs::Bug;
use crate::queues::offsets::{ALL, length};

/// Locks are checked for expiry at most this often, because a check visits all of them.
const EXPIRY_INTERVAL_MS: u64 = 20;
/// Maximum length of a rejection's reason, in bytes.
const REASON_LEN_MAX: usize = 256;

/// Identifies a worker's session or stream on this broker.
pub type WorkerId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    worker: WorkerId,
    token: u64,
    until_ms: u64,
    /// 1 for the first delivery.
    attempt: u16,
    is_isolated: bool,
}

/// The records that a worker holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    pub records: i64,
    /// Whether one is a final attempt, during which the worker must get nothing else.
    pub has_final_attempt: bool,
    /// When the worker last acquired records.
    pub since_ms: u64,
}

/// A worker's request for records.
#[derive(Clone, Copy, Debug)]
pub struct Fetch {
    pub worker: WorkerId,
    /// A random number that identifies the new locks in receipts.
    pub token: u64,
    pub max_records: i64,
    /// Whether first deliveries may exceed `max_records` to reach the end of a batch.
    pub completes_batches: bool,
    /// Whether the worker can take a final attempt, which must be alone in its response.
    pub takes_final_attempt: bool,
}

/// Consecutive records that were locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acquired {
    pub offsets: Range<i64>,
    /// 1 for the first delivery.
    pub attempt: u16,
}

/// The result of a [`Fetch`].
#[derive(Debug, Default)]
pub struct Acquisition {
    /// Ascending and disjoint.
    pub ranges: Vec<Acquired>,
    /// The fetch ended at a final attempt. That record was acquired if nothing else was and the
    /// worker could take it.
    pub reached_final_attempt: bool,
}

/// The sender of an acknowledgement, which must hold the locks of its records.
#[derive(Clone, Copy, Debug)]
pub enum Holder {
    Worker(WorkerId),
    /// The bearer of a receipt with this token.
    Token(u64),
}

/// A worker's verdict on records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Accept,
    /// With a delay in milliseconds that replaces the back-off.
    Release(Option<u32>),
    /// With the reason.
    Reject(Arc<str>),
    Renew,
    /// The delivery does not count.
    Return,
}

impl Outcome {
    /// A rejection whose reason is truncated to the stored length.
    pub fn reject(reason: &str) -> Outcome {
        let mut prefixes = (0..=reason.len().min(REASON_LEN_MAX)).rev();
        let reason = prefixes.find_map(|end| reason.get(..end));
        let reason = reason.filter(|reason| !reason.is_empty());
        Outcome::Reject(reason.unwrap_or("rejected by a worker").into())
    }
}

/// Why an acknowledgement changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotHeld {
    /// The record at this offset is unfinished, but the worker has no lock on it.
    Unlocked(i64),
    /// The record at this offset is finished once [`Delivery::barrier`] commits.
    Finished(i64),
    /// This leader has delivered no record at or after this offset.
    NeverDelivered(i64),
    RenewalDisabled,
}

/// What happens to the records of a worker that goes away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parting {
    /// They are released without back-off.
    Closed,
    /// They are released like failed records.
    Disconnected,
    /// They stay locked, to be acknowledged by receipt.
    KeepsLocks,
}

impl Delivery {
    /// Adds a worker, which reduces every worker's share of the locks.
    pub fn attach(&mut self, worker: WorkerId) {
        self.workers.entry(worker).or_default();
    }

    pub fn detach(&mut self, now: Now, worker: WorkerId, parting: Parting) {
        let held = self.workers.remove(&worker).unwrap_or_default();
        let (delay_ms, cause) = match parting {
            _ if held.records == 0 => return,
            Parting::KeepsLocks => return,
            Parting::Closed => (Some(0), "the worker closed"),
            Parting::Disconnected => (None, "the worker disconnected"),
        };
        self.fail_locks(now, |lock| lock.worker == worker, delay_ms, cause);
    }

    pub fn holdings(&self, worker: WorkerId) -> Holdings {
        self.workers.get(&worker).copied().unwrap_or_default()
    }

    /// The number of locked records.
    pub fn locked(&self) -> i64 {
        self.locks.count()
    }

    /// Uncommitted acknowledgements count as locks, so that delivery pauses with the coordinator.
    pub(super) fn free_locks(&self) -> i64 {
        self.settings.locks_max - self.locks.count() - self.changes.unlocked()
    }

    /// Each worker's share of the locks.
    fn share(&self) -> i64 {
        (self.settings.locks_max / self.workers.len().max(1) as i64).max(1)
    }

    /// How many more records the worker may lock now.
    pub fn allowance(&self, worker: WorkerId) -> i64 {
        (self.share() - self.holdings(worker).records).min(self.free_locks())
    }

    /// Locks the lowest ready records that are loaded. `admit` adds a prefix of a range to the
    /// response and returns that prefix's end.
    ///
    /// Each failure halves the size of a fetch that contains the record, and the final attempt is
    /// alone. A record that crashes its worker therefore exhausts only its own attempts.
    pub fn acquire(
        &mut self,
        now: Now,
        fetch: Fetch,
        log: &impl Log,
        mut admit: impl FnMut(Range<i64>) -> i64,
    ) -> Acquisition {
        let mut result = Acquisition::default();
        let full_size = fetch.max_records.min(self.share());
        let allowance = self.allowance(fetch.worker);
        let (mut size, mut taken) = (full_size.min(allowance), 0);
        let mut completes_batches = fetch.completes_batches;
        while taken < size
            && let Some((range, failures, Found::Records(loaded))) = self.skip_gaps(log)
        {
            let attempt = failures.saturating_add(1);
            let is_isolated = failures > 0 && attempt >= self.settings.delivery_limit;
            size = size.min((full_size >> failures.min(62)).max(1));
            if is_isolated {
                result.reached_final_attempt = true;
                size = i64::from(fetch.takes_final_attempt);
            }
            completes_batches &= failures == 0;
            let limit = if completes_batches { allowance } else { size };
            let wanted = range.end.min(loaded).min(range.start + limit - taken);
            let offsets = match wanted > range.start {
                true => range.start..admit(range.start..wanted),
                false => break,
            };
            if offsets.is_empty() {
                break;
            }
            taken += length(&offsets);
            let lock = Lock {
                worker: fetch.worker,
                token: fetch.token,
                until_ms: now.mono_ms + u64::from(self.settings.lock_ms),
                attempt,
                is_isolated,
            };
            self.lock(now, offsets.clone(), lock);
            match result.ranges.last_mut() {
                Some(last) if last.offsets.end == offsets.start && last.attempt == attempt => {
                    last.offsets.end = offsets.end;
                }
                _ => result.ranges.push(Acquired { offsets, attempt }),
            }
        }
        result
    }

    fn lock(&mut self, now: Now, offsets: Range<i64>, lock: Lock) {
        if let Some(held) = self.workers.get_mut(&lock.worker) {
            held.records += length(&offsets);
            held.has_final_attempt |= lock.is_isolated;
            held.since_ms = now.mono_ms;
        }
        self.expiry_ms = self.expiry_ms.min(lock.until_ms);
        self.delivered_end = self.delivered_end.max(offsets.end);
        self.ready.remove(offsets.clone());
        self.locks.set(offsets, lock);
    }

    fn unlock(&mut self, offsets: Range<i64>) -> Vec<(Range<i64>, Lock)> {
        let parts = self.locks.take(offsets);
        for (range, lock) in &parts {
            if let Some(held) = self.workers.get_mut(&lock.worker) {
                held.records -= length(range);
                held.has_final_attempt &= !lock.is_isolated;
            }
        }
        parts
    }

    /// Applies all acknowledgements or none. They are confirmed when [`Delivery::barrier`] commits.
    ///
    /// # Errors
    /// See [`NotHeld`].
    pub fn acknowledge(
        &mut self,
        now: Now,
        holder: Holder,
        acknowledgements: &[(Range<i64>, Outcome)],
    ) -> Result<(), NotHeld> {
        self.expire_locks(now);
        for (offsets, outcome) in acknowledgements {
            self.check_held(holder, offsets.clone())?;
            if *outcome == Outcome::Renew && !self.settings.allows_renewal {
                return Err(NotHeld::RenewalDisabled);
            }
        }
        for (offsets, outcome) in acknowledgements {
            for (range, lock) in self.unlock(offsets.clone()) {
                match outcome {
                    Outcome::Accept => self.finish(range, DeliveryState::Accepted, true),
                    Outcome::Release(delay_ms) => {
                        self.fail(now, range, lock, *delay_ms, "the worker released it");
                    }
                    Outcome::Reject(reason) => self.reject(range, lock.attempt, reason),
                    Outcome::Renew => {
                        let until_ms = now.mono_ms + u64::from(self.settings.lock_ms);
                        self.lock(now, range, Lock { until_ms, ..lock });
                    }
                    Outcome::Return => self.make_available(range, lock.attempt - 1),
                }
            }
        }
        Ok(())
    }

    fn check_held(&self, holder: Holder, offsets: Range<i64>) -> Result<(), NotHeld> {
        let mut next = offsets.start;
        for (range, lock) in self.locks.within(offsets.clone()) {
            let is_own = match holder {
                Holder::Worker(worker) => lock.worker == worker,
                Holder::Token(token) => lock.token == token,
            };
            if range.start > next || !(is_own || self.settings.has_bug(Bug::IgnoreHolder)) {
                break;
            }
            next = range.end;
        }
        match next < offsets.end {
            false => Ok(()),
            true if offsets.end > self.delivered_end
                && self.has_unfinished(offsets.end - 1..offsets.end) =>
            {
                Err(NotHeld::NeverDelivered(offsets.end - 1))
            }
            true if self.has_unfinished(next..next + 1) => Err(NotHeld::Unlocked(next)),
            true => Err(NotHeld::Finished(next)),
        }
    }

    pub(super) fn expire_locks(&mut self, now: Now) {
        if now.mono_ms < self.expiry_ms {
            return;
        }
        let is_expired = |lock: &Lock| lock.until_ms <= now.mono_ms;
        self.fail_locks(now, is_expired, None, "the lock expired");
        let next = self.locks.within(ALL).map(|(_, lock)| lock.until_ms).min();
        self.expiry_ms = next.map_or(u64::MAX, |at| at.max(now.mono_ms + EXPIRY_INTERVAL_MS));
    }

    fn fail_locks(
        &mut self,
        now: Now,
        selects: impl Fn(&Lock) -> bool,
        delay_ms: Option<u32>,
        cause: &str,
    ) {
        let selected = self.locks.within(ALL).filter(|(_, lock)| selects(lock));
        for offsets in selected.map(|(range, _)| range).collect::<Vec<_>>() {
            for (range, lock) in self.unlock(offsets) {
                self.fail(now, range, lock, delay_ms, cause);
            }
        }
    }

    /// Ends a failed attempt.
    fn fail(&mut self, now: Now, range: Range<i64>, lock: Lock, delay: Option<u32>, cause: &str) {
        let attempt = lock.attempt;
        if attempt >= self.settings.delivery_limit {
            let reason = format!("attempt {attempt} was the last, and {cause}");
            return self.reject(range, attempt, &reason.into());
        }
        let delay_ms = delay.unwrap_or_else(|| {
            let backoff = self.settings.backoff_after(attempt);
            backoff + (lock.token % (u64::from(backoff) / 10 + 1)) as u32
        });
        self.changes
            .push(range, Change::retry(now, attempt, delay_ms), true);
    }

    fn reject(&mut self, range: Range<i64>, attempt: u16, reason: &Arc<str>) {
        match self.settings.dead_letter_topic {
            Some(_) => (self.changes).push(range, Change::Dead(attempt, Arc::clone(reason)), true),
            None => self.finish(range, DeliveryState::Dropped, true),
        }
    }
}
