//! Locks records for workers, and ends locks by acknowledgement, expiry or departure.

use std::ops::Range;
use std::sync::Arc;

use timberline_proto::internal::DeliveryState;

use super::changes::Change;
use super::{Attempt, Delivery, Found, Front, Log};
use crate::machine::Now;
use crate::offsets::{ALL, length};
use crate::queues::bugs::Bug;

/// Locks are checked for expiry at most this often, because a check visits all of them.
const EXPIRY_INTERVAL_MS: u64 = 20;
/// Maximum length of a rejection's reason, in bytes.
const REASON_LEN_MAX: usize = 256;

/// Identifies a worker's session or stream on this broker.
pub type WorkerId = u64;
/// The worker of a lock that an earlier leader granted.
const NO_WORKER: WorkerId = WorkerId::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lock {
    pub(super) worker: WorkerId,
    token: u64,
    pub(super) until_ms: u64,
    /// The duration that the worker was told. It renews at that pace even if the setting changes.
    duration_ms: u32,
    /// 1 for the first delivery.
    pub(super) attempt: u16,
    /// The worker has no other record, so this one is the cause if the attempt is interrupted.
    is_isolated: bool,
    /// The coordinator has the lock, so it must learn of every change.
    is_stored: bool,
    /// An earlier leader granted it, and the worker has not yet shown that it can reach this one.
    is_inherited: bool,
}

impl Lock {
    pub(super) fn inherited(token: u64, attempt: u16, until_ms: u64, duration_ms: u32) -> Lock {
        Lock {
            worker: NO_WORKER,
            token,
            until_ms,
            duration_ms,
            attempt,
            is_isolated: false,
            is_stored: true,
            is_inherited: true,
        }
    }

    /// The worker, unless an earlier leader granted the lock.
    pub(super) fn local_worker(&self) -> Option<WorkerId> {
        Some(self.worker).filter(|worker| *worker != NO_WORKER)
    }
}

/// The records that a worker holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Holdings {
    pub records: i64,
    /// Whether one is an isolated attempt, during which the worker must get nothing else.
    pub has_isolated_attempt: bool,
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
    pub final_attempts: FinalAttempts,
}

/// What a fetch does with final attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalAttempts {
    /// It ends before the first one.
    Stop,
    /// It takes only other records.
    Skip,
    /// It takes them with other records, except those that must be isolated.
    Mix,
    /// It takes the first one and nothing else. The worker has no record from any broker.
    Isolate,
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
    /// The final attempt before which the fetch stopped, or which it isolated.
    pub final_attempt: Option<Attempt>,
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
    /// A release with its reason, for the dead letter.
    Fail(Option<u32>, Arc<str>),
    /// With the reason.
    Reject(Arc<str>),
    Renew,
    /// The delivery does not count.
    Return,
    /// The worker is closing, and may never have seen the record.
    Leave,
    /// The attempt was cut short, as by a crash.
    Abandon,
}

/// A reason, truncated to the stored length.
fn truncated(reason: &str) -> Arc<str> {
    let mut prefixes = (0..=reason.len().min(REASON_LEN_MAX)).rev();
    let prefix = prefixes.find_map(|end| reason.get(..end));
    prefix.unwrap_or_default().into()
}

impl Outcome {
    /// A rejection. The reason may be empty.
    pub fn reject(reason: &str) -> Outcome {
        Outcome::Reject(match reason {
            "" => "rejected by a worker".into(),
            _ => truncated(reason),
        })
    }

    /// A release. The reason may be empty.
    pub fn release(delay_ms: Option<u32>, reason: &str) -> Outcome {
        match reason {
            "" => Outcome::Release(delay_ms),
            _ => Outcome::Fail(delay_ms, truncated(reason)),
        }
    }
}

/// How an attempt ended without a verdict on its record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interruption {
    Closed,
    Disconnected,
    Abandoned,
    Expired,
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
        let interruption = match parting {
            _ if held.records == 0 => return,
            Parting::KeepsLocks => return,
            Parting::Closed => Interruption::Closed,
            Parting::Disconnected => Interruption::Disconnected,
        };
        self.interrupt_all(now, |lock| lock.worker == worker, interruption);
    }

    /// The worker is about to get other records beside its isolated attempt.
    pub fn end_isolation(&mut self, worker: WorkerId) {
        for (range, lock) in self.select_locks(|lock| lock.worker == worker && lock.is_isolated) {
            let is_isolated = false;
            self.locks.set(
                range,
                Lock {
                    is_isolated,
                    ..lock
                },
            );
        }
        (self.workers.entry(worker)).and_modify(|held| held.has_isolated_attempt = false);
    }

    /// Writes the locks of some workers to the coordinator, from which the next leader loads them.
    pub fn store_locks(&mut self, now: Now, selects: impl Fn(WorkerId) -> bool) {
        for (range, lock) in self.select_locks(|lock| !lock.is_stored && selects(lock.worker)) {
            let is_stored = true;
            self.locks.set(range.clone(), Lock { is_stored, ..lock });
            self.write_lock(now, range, lock);
        }
    }

    fn write_lock(&mut self, now: Now, range: Range<i64>, lock: Lock) {
        let left_ms = lock.until_ms.saturating_sub(now.mono_ms) as u32;
        let change = Change::Locked {
            failures: lock.attempt - 1,
            token: lock.token,
            duration_ms: lock.duration_ms.max(left_ms),
            at_ms: now.wall_ms.saturating_add(left_ms.into()),
        };
        self.changes.push(range, change, false);
    }

    fn select_locks(&self, selects: impl Fn(&Lock) -> bool) -> Vec<(Range<i64>, Lock)> {
        let selected = self.locks.within(ALL).filter(|(_, lock)| selects(lock));
        selected.map(|(range, lock)| (range, *lock)).collect()
    }

    pub fn holdings(&self, worker: WorkerId) -> Holdings {
        self.workers.get(&worker).copied().unwrap_or_default()
    }

    /// Whether an earlier leader has granted a lock with such a token.
    pub fn has_inherited(&self, selects: impl Fn(u64) -> bool) -> bool {
        (self.locks.within(ALL)).any(|(_, lock)| lock.worker == NO_WORKER && selects(lock.token))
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
        match self.is_paused {
            true => 0,
            false => (self.share() - self.holdings(worker).records).min(self.free_locks()),
        }
    }

    /// The lowest ready range among some kinds of attempts.
    fn next_of(&mut self, log: &impl Log, kinds: &[Attempt]) -> Option<(Attempt, Front)> {
        let fronts = kinds.iter();
        let fronts = fronts.filter_map(|kind| Some((*kind, self.skip_gaps(log, *kind)?)));
        fronts.min_by_key(|(_, (range, ..))| range.start)
    }

    /// Locks the lowest ready records that are loaded. `admit` adds a prefix of a range to the
    /// response and returns that prefix's end.
    ///
    /// Each failure halves the size of a fetch that contains the record, so that a record which
    /// crashes its worker interrupts fewer others.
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
        let is_isolated = fetch.final_attempts == FinalAttempts::Isolate;
        let kinds: &[Attempt] = match fetch.final_attempts {
            FinalAttempts::Stop => &Attempt::ALL,
            FinalAttempts::Skip => &[Attempt::Ordinary],
            FinalAttempts::Mix => &[Attempt::Ordinary, Attempt::Final],
            FinalAttempts::Isolate => &[Attempt::Final, Attempt::Suspect],
        };
        while taken < size
            && let Some((kind, (range, failures, Found::Records(loaded)))) =
                self.next_of(log, kinds)
        {
            let attempt = failures.saturating_add(1);
            size = size.min((full_size >> failures.min(62)).max(1));
            if kind != Attempt::Ordinary && fetch.final_attempts != FinalAttempts::Mix {
                result.final_attempt = Some(kind);
                size = i64::from(is_isolated);
            }
            completes_batches &= failures == 0 && kind == Attempt::Ordinary;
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
                duration_ms: self.settings.lock_ms,
                attempt,
                is_isolated,
                is_stored: false,
                is_inherited: false,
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

    pub(super) fn lock(&mut self, now: Now, offsets: Range<i64>, lock: Lock) {
        if let Some(held) = self.workers.get_mut(&lock.worker) {
            held.records += length(&offsets);
            held.has_isolated_attempt |= lock.is_isolated;
            held.since_ms = now.mono_ms;
        }
        self.expiry_ms = self.expiry_ms.min(lock.until_ms);
        self.delivered_end = self.delivered_end.max(offsets.end);
        self.ready.remove(offsets.clone());
        self.locks.set(offsets, lock);
    }

    pub(super) fn unlock(&mut self, offsets: Range<i64>) -> Vec<(Range<i64>, Lock)> {
        let parts = self.locks.take(offsets);
        for (range, lock) in &parts {
            if let Some(held) = self.workers.get_mut(&lock.worker) {
                held.records -= length(range);
                held.has_isolated_attempt &= !lock.is_isolated;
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
                    Outcome::Fail(delay_ms, reason) => {
                        self.fail(now, range, lock, *delay_ms, reason)
                    }
                    Outcome::Reject(reason) => self.reject(range, lock.attempt, reason),
                    Outcome::Renew => self.renew(now, range, lock),
                    Outcome::Return => self.give_back(now, range, lock),
                    Outcome::Abandon => self.interrupt(now, range, lock, Interruption::Abandoned),
                    Outcome::Leave => self.interrupt(now, range, lock, Interruption::Closed),
                }
            }
        }
        Ok(())
    }

    fn renew(&mut self, now: Now, range: Range<i64>, lock: Lock) {
        let lock = Lock {
            until_ms: now.mono_ms + u64::from(self.settings.lock_ms.max(lock.duration_ms)),
            is_inherited: false,
            ..lock
        };
        if lock.is_stored {
            self.write_lock(now, range.clone(), lock);
        }
        self.lock(now, range, lock);
    }

    /// Ends an attempt that does not count.
    pub(super) fn give_back(&mut self, now: Now, range: Range<i64>, lock: Lock) {
        match lock.is_stored {
            true => (self.changes).push(range, Change::retry(now, lock.attempt - 1, 0), true),
            false => self.make_available(range, lock.attempt - 1),
        }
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
        self.interrupt_all(now, is_expired, Interruption::Expired);
        let next = self.locks.within(ALL).map(|(_, lock)| lock.until_ms).min();
        self.expiry_ms = next.map_or(u64::MAX, |at| at.max(now.mono_ms + EXPIRY_INTERVAL_MS));
    }

    fn interrupt_all(&mut self, now: Now, selects: impl Fn(&Lock) -> bool, how: Interruption) {
        for (offsets, _) in self.select_locks(selects) {
            for (range, lock) in self.unlock(offsets) {
                self.interrupt(now, range, lock, how);
            }
        }
    }

    /// Ends an attempt without a verdict. A final attempt is repeated unless its record is the only
    /// possible cause. A worker may close for any reason, so that must happen twice.
    fn interrupt(&mut self, now: Now, range: Range<i64>, lock: Lock, how: Interruption) {
        if lock.is_inherited && how == Interruption::Expired {
            return self.give_back(now, range, lock);
        }
        let was_closed = self.suspects.get(range.start) == Some(&true);
        let is_the_cause = lock.is_isolated && (how != Interruption::Closed || was_closed)
            || self.settings.has_bug(Bug::BlameEveryRecord);
        if lock.attempt >= self.settings.delivery_limit && !is_the_cause {
            (self.suspects).set(range.clone(), lock.is_isolated);
            return (self.changes).push(range, Change::retry(now, lock.attempt - 1, 0), true);
        }
        let (delay_ms, cause) = match how {
            Interruption::Closed => (Some(0), "the worker closed"),
            Interruption::Disconnected => (None, "the worker disconnected"),
            Interruption::Abandoned => (None, "the worker abandoned it"),
            Interruption::Expired => (None, "the lock expired"),
        };
        self.fail(now, range, lock, delay_ms, cause);
    }

    /// Ends a failed attempt.
    fn fail(&mut self, now: Now, range: Range<i64>, lock: Lock, delay: Option<u32>, cause: &str) {
        let attempt = lock.attempt;
        if attempt >= self.settings.delivery_limit {
            let reason = format!("attempt {attempt} was the last, and {cause}");
            return self.reject(range, attempt, &truncated(&reason));
        }
        let delay_ms = delay.unwrap_or_else(|| {
            let backoff = self.settings.backoff_after(attempt);
            backoff + (lock.token % (u64::from(backoff) / 10 + 1)) as u32
        });
        self.changes
            .push(range, Change::retry(now, attempt, delay_ms), true);
    }

    fn reject(&mut self, range: Range<i64>, attempt: u16, reason: &Arc<str>) {
        (self.changes).push(range, Change::Dead(attempt, Arc::clone(reason)), true);
    }
}
