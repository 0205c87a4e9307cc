//! Checks a queue's guarantees against what its workers and its logs show.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use prost::Message;
use timberline_proto::internal::{self as pb, DeliveryState, share_record::Change};
use timberline_proto::v1;
use timberline_state::machine::Now;
use timberline_state::queues::delivery::{Intervention, Outcome, WorkerId};
use timberline_state::queues::settings::QueueSettings;

use super::{LOCK_MS, Slot};
use crate::checker::{Check, ensure};

/// The number of distinct events in [`Checker::coverage`].
pub(super) const EVENTS: usize = 15;

/// Identifies a load. Of two loads that both succeed in one term, either may be the later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Load {
    pub(super) term: u64,
    pub(super) lease: u64,
}

pub(super) struct Acknowledgement {
    load: Load,
    worker: WorkerId,
    offset: i64,
    outcome: Outcome,
    attempt: u16,
    at_ms: u64,
    /// The record's number of redrives when it was acknowledged.
    redrives: u32,
    /// A leader of a later term had already loaded the state.
    is_deposed: bool,
}

impl Acknowledgement {
    pub(super) fn new(load: Load, worker: WorkerId, offset: i64, outcome: Outcome) -> Self {
        Acknowledgement {
            load,
            worker,
            offset,
            outcome,
            attempt: 0,
            at_ms: 0,
            redrives: 0,
            is_deposed: false,
        }
    }
}

/// What a confirmed acknowledgement guarantees for its own load and for later terms.
#[derive(Clone, Copy)]
struct Promise {
    load: Load,
    not_before_ms: u64,
    failures: u16,
}

#[derive(Default)]
struct Record {
    was_accepted: bool,
    /// It was rejected, released for the last time, or alone with its worker in a final attempt.
    may_be_dead: bool,
    was_discarded: bool,
    was_retried: bool,
    promise: Option<Promise>,
    /// The committed outcome.
    outcome: Option<DeliveryState>,
    redrives: u32,
    was_offered_for_redrive: bool,
    copies: u32,
    committed_copies: u32,
}

#[derive(Clone, Copy)]
struct Lock {
    worker: WorkerId,
    attempt: u16,
    until_ms: u64,
    /// The expiry that a handover stores. A later renewal may never be confirmed.
    stored_until_ms: u64,
}

pub(super) struct Checker {
    settings: Arc<QueueSettings>,
    records: BTreeMap<i64, Record>,
    locks: HashMap<(Load, i64), Lock>,
    /// The locks that a planned leader change has promised to keep, with their leader.
    handed_over: HashMap<i64, (Load, Lock)>,
    loaded_term: u64,
    has_clock_jumped: bool,
    /// The first violation that was found outside a fallible call.
    violation: Option<String>,
    pub(super) coverage: BTreeMap<&'static str, u64>,
}

impl Checker {
    pub(super) fn new(settings: Arc<QueueSettings>) -> Checker {
        Checker {
            settings,
            records: BTreeMap::new(),
            locks: HashMap::new(),
            handed_over: HashMap::new(),
            loaded_term: 0,
            has_clock_jumped: false,
            violation: None,
            coverage: BTreeMap::new(),
        }
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.coverage.entry(event).or_default() += 1;
    }

    pub(super) fn clock_jumped(&mut self) {
        self.has_clock_jumped = true;
        self.count("clock jumps");
    }

    pub(super) fn loaded(&mut self, load: Load) {
        self.loaded_term = self.loaded_term.max(load.term);
        self.count("loads");
    }

    pub(super) fn disconnected(&mut self, worker: WorkerId) {
        self.locks.retain(|_, lock| lock.worker != worker);
        (self.handed_over).retain(|_, (_, lock)| lock.worker != worker);
    }

    pub(super) fn begin_handover(&mut self, load: Load) {
        for (_, lock) in self.locks.iter_mut().filter(|((of, _), _)| *of == load) {
            lock.stored_until_ms = lock.until_ms;
        }
    }

    pub(super) fn hand_over(&mut self, load: Load) {
        let own = self.locks.iter().filter(|((of, _), _)| *of == load);
        (self.handed_over).extend(own.map(|((_, offset), lock)| (*offset, (load, *lock))));
        self.count("handovers");
    }

    pub(super) fn intervened(&mut self, offset: i64, intervention: Intervention) {
        let record = self.records.entry(offset).or_default();
        match intervention {
            Intervention::Retry => record.was_retried = true,
            Intervention::Discard => record.was_discarded = true,
            Intervention::DeadLetter => record.may_be_dead = true,
        }
    }

    /// Checks that each offset that the coordinator calls finished has been counted, once more for
    /// every redrive.
    pub(super) fn check_totals(&self, queue: &v1::QueuePartition) -> Check {
        let totals = queue.totals.unwrap_or_default();
        let counted = totals.accepted
            + totals.dead_lettered
            + totals.dropped
            + totals.discarded
            + totals.lost
            + totals.skipped;
        let redrives: u32 = self.records.values().map(|record| record.redrives).sum();
        ensure!(
            counted == queue.start_offset + queue.finished_ahead + i64::from(redrives),
            "after {redrives} redrives, the totals do not match the finished offsets: {queue:?}"
        );
        Ok(())
    }

    pub(super) fn copied(&mut self, offsets: &[i64]) {
        for offset in offsets {
            self.records.entry(*offset).or_default().copies += 1;
        }
    }

    /// Returns a dead-lettered record, each one only once.
    pub(super) fn take_redrivable(&mut self) -> Option<i64> {
        let (offset, record) = self.records.iter_mut().find(|(_, record)| {
            record.outcome == Some(DeliveryState::DeadLettered) && !record.was_offered_for_redrive
        })?;
        record.was_offered_for_redrive = true;
        Some(*offset)
    }

    pub(super) fn delivered(
        &mut self,
        now: Now,
        load: Load,
        worker: WorkerId,
        (offset, attempt): (i64, u16),
        log: (&[Slot], i64),
    ) -> Check {
        ensure!(
            attempt <= self.settings.delivery_limit,
            "offset {offset} is delivered for attempt {attempt}"
        );
        let lock = Lock {
            worker,
            attempt,
            until_ms: now.mono_ms + LOCK_MS,
            stored_until_ms: now.mono_ms + LOCK_MS,
        };
        let earlier = self.locks.insert((load, offset), lock);
        ensure!(
            earlier.is_none_or(|lock| lock.until_ms <= now.mono_ms),
            "offset {offset} is locked twice"
        );
        if let Some((from, kept)) = self.handed_over.get(&offset) {
            ensure!(
                load.term <= from.term
                    || kept.stored_until_ms <= now.mono_ms
                    || self.has_clock_jumped,
                "offset {offset} is delivered although its lock was handed over"
            );
        }
        let mut others = self.locks.iter().filter(|((_, other), _)| *other != offset);
        let is_alone =
            !others.any(|(_, lock)| lock.worker == worker && lock.until_ms > now.mono_ms);
        let record = self.records.entry(offset).or_default();
        record.may_be_dead |= is_alone && attempt == self.settings.delivery_limit;
        let binds = |promise: &Promise| promise.load == load || promise.load.term < load.term;
        if let Some(promise) = record.promise.filter(binds) {
            ensure!(
                promise.not_before_ms < u64::MAX,
                "offset {offset} returns after its end was confirmed"
            );
            ensure!(
                attempt > promise.failures,
                "offset {offset} repeats attempt {attempt}"
            );
            ensure!(
                now.mono_ms >= promise.not_before_ms
                    || record.was_retried
                    || self.has_clock_jumped && promise.load != load,
                "offset {offset} is delivered during its back-off"
            );
        }
        if self.settings.is_ordered {
            self.check_key_order(now, load, offset, log)?;
        }
        self.count(match load.term < self.loaded_term {
            true => "deliveries by deposed leaders",
            false => "deliveries",
        });
        Ok(())
    }

    /// Redriven records arrive late, but are not processed concurrently with others of their key.
    fn check_key_order(
        &self,
        now: Now,
        load: Load,
        offset: i64,
        (log, log_start): (&[Slot], i64),
    ) -> Check {
        let slot @ Slot::Record(Some(_)) = log[offset as usize] else {
            return Ok(());
        };
        let is_redriven = |offset| {
            self.records
                .get(&offset)
                .is_some_and(|record| record.redrives > 0)
        };
        let retained = log_start..log.len() as i64;
        for other in retained.filter(|other| *other != offset && log[*other as usize] == slot) {
            let lock = self.locks.get(&(load, other));
            ensure!(
                lock.is_none_or(|lock| lock.until_ms <= now.mono_ms),
                "offsets {offset} and {other} have the same key, and are both locked"
            );
            let has_ended = |record: &Record| record.outcome.is_some() || record.copies > 0;
            ensure!(
                other > offset
                    || is_redriven(offset)
                    || self.records.get(&other).is_some_and(has_ended),
                "offset {offset} overtakes offset {other}, which has the same key"
            );
        }
        Ok(())
    }

    /// Checks the leader's decision, and returns the acknowledgement if it awaits confirmation.
    pub(super) fn acknowledged(
        &mut self,
        now: Now,
        sent: Acknowledgement,
        is_applied: bool,
    ) -> Result<Option<Acknowledgement>, String> {
        let (key, offset) = ((sent.load, sent.offset), sent.offset);
        let lock = self.locks.get_mut(&key);
        let lock = lock.filter(|lock| lock.worker == sent.worker);
        if !is_applied {
            ensure!(
                lock.is_none_or(|lock| lock.until_ms <= now.mono_ms),
                "the holder of offset {offset} cannot acknowledge it"
            );
            self.count("rejected acknowledgements");
            return Ok(None);
        }
        let lock = lock.ok_or(format!("offset {offset} is acknowledged without a lock"))?;
        if sent.outcome == Outcome::Renew {
            lock.until_ms = now.mono_ms + LOCK_MS;
            return Ok(None);
        }
        let attempt = lock.attempt;
        self.locks.remove(&key);
        self.handed_over.remove(&offset);
        let record = self.records.entry(offset).or_default();
        record.was_accepted |= sent.outcome == Outcome::Accept;
        record.may_be_dead |= match sent.outcome {
            Outcome::Reject(_) => true,
            Outcome::Release(_) => attempt == self.settings.delivery_limit,
            _ => false,
        };
        Ok(Some(Acknowledgement {
            attempt,
            at_ms: now.mono_ms,
            redrives: record.redrives,
            is_deposed: sent.load.term < self.loaded_term,
            ..sent
        }))
    }

    pub(super) fn confirmed(&mut self, confirmed: &Acknowledgement) {
        let (offset, attempt) = (confirmed.offset, confirmed.attempt);
        if confirmed.is_deposed {
            let violation = format!("a deposed leader confirms offset {offset}");
            self.violation.get_or_insert(violation);
        }
        let not_before_ms = match confirmed.outcome {
            Outcome::Release(delay_ms) if attempt < self.settings.delivery_limit => {
                let delay_ms = delay_ms.unwrap_or(self.settings.backoff_after(attempt));
                confirmed.at_ms + u64::from(delay_ms)
            }
            _ => u64::MAX,
        };
        let record = self.records.entry(offset).or_default();
        // A delayed confirmation must not replace that of a later attempt.
        if record.redrives == confirmed.redrives
            && record.promise.is_none_or(|known| known.failures < attempt)
        {
            record.promise = Some(Promise {
                load: confirmed.load,
                not_before_ms,
                failures: attempt,
            });
        }
        self.count("confirmations");
    }

    /// Applies a committed record of the coordinator.
    pub(super) fn committed(&mut self, bytes: &[u8]) -> Check {
        self.violation.take().map_or(Ok(()), Err)?;
        let record = pb::ShareRecord::decode(bytes).map_err(|error| error.to_string())?;
        let Some(Change::Update(update)) = record.change else {
            return Ok(());
        };
        for range in update.ranges {
            for offset in range.first..range.first + range.count {
                self.apply(offset, &range)?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, offset: i64, range: &pb::DeliveryRange) -> Check {
        let (record, state) = (self.records.entry(offset).or_default(), range.state());
        let (event, is_justified) = match state {
            DeliveryState::Available if range.deliveries == 0 && record.outcome.is_some() => {
                (record.outcome, record.promise) = (None, None);
                record.redrives += 1;
                self.count("redrives");
                return Ok(());
            }
            DeliveryState::Available | DeliveryState::Dead | DeliveryState::Finished => {
                return Ok(());
            }
            DeliveryState::Accepted => ("accepted", record.was_accepted),
            DeliveryState::DeadLettered => {
                record.committed_copies += 1;
                let is_copied = record.copies >= record.committed_copies;
                ("dead-lettered", record.may_be_dead && is_copied)
            }
            DeliveryState::Dropped => ("dropped", false),
            DeliveryState::Discarded => ("discarded", record.was_discarded),
            // These two are checked against the log at the end.
            DeliveryState::Lost => ("lost", true),
            DeliveryState::Skipped => ("skipped", true),
        };
        ensure!(is_justified, "offset {offset} is wrongly {event}");
        let before = record.outcome.replace(state);
        ensure!(before.is_none(), "offset {offset} finishes twice");
        self.count(event);
        Ok(())
    }

    /// Checks that every offset has finished, and is counted once.
    pub(super) fn finish(&self, log: &[Slot], log_start: i64, queue: &v1::QueuePartition) -> Check {
        self.violation.clone().map_or(Ok(()), Err)?;
        let unseen = Record::default();
        for (offset, slot) in (0..).zip(log) {
            let record = self.records.get(&offset).unwrap_or(&unseen);
            let is_justified = match record.outcome {
                None => false,
                Some(DeliveryState::Lost) => offset < log_start,
                Some(DeliveryState::Skipped) => *slot == Slot::Gap,
                Some(_) => true,
            };
            ensure!(is_justified, "offset {offset} ends as {:?}", record.outcome);
            ensure!(
                record.copies == record.committed_copies,
                "offset {offset} has {} dead letters instead of {}",
                record.copies,
                record.committed_copies
            );
        }
        ensure!(
            queue.start_offset == log.len() as i64,
            "{} offsets are described as {queue:?}",
            log.len()
        );
        self.check_totals(queue)
    }
}
