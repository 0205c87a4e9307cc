//! Loads a share partition from the coordinator, and writes its changes there in order.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use timberline_proto::internal::{self as pb, DeliveryState};

use super::locks::Lock;
use super::{Delivery, Waiting};
use crate::machine::Now;
use crate::offsets::length;
use crate::queues::bugs::Bug;
use crate::queues::settings::QueueSettings;

/// The new state of a range.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Finished(DeliveryState),
    Retry {
        failures: u16,
        delay_ms: u32,
        /// The end of the back-off, in monotonic time and in cluster time.
        until_ms: u64,
        at_ms: i64,
    },
    /// The records stay locked. With the lock's full duration, and the expiry in cluster time.
    Locked {
        failures: u16,
        token: u64,
        duration_ms: u32,
        at_ms: i64,
    },
    /// With the attempts and the reason.
    Dead(u16, Arc<str>),
    /// A finished record is available again. With the hash of its key.
    Reopened(Option<u64>),
    /// The offsets were reused, so their stored state is obsolete.
    Unread,
    /// Applies to no range.
    Forwarding(Box<pb::Forwarding>),
}

impl Change {
    pub(super) fn retry(now: Now, failures: u16, delay_ms: u32) -> Change {
        Change::Retry {
            failures,
            delay_ms,
            until_ms: now.mono_ms + u64::from(delay_ms),
            at_ms: now.wall_ms.saturating_add(delay_ms.into()),
        }
    }
}

#[derive(Debug)]
struct Entry {
    range: Range<i64>,
    change: Change,
    was_locked: bool,
}

/// The uncommitted changes. They are bounded by the limits on locks and unfinished records.
#[derive(Debug, Default)]
pub(super) struct Changes {
    queue: VecDeque<Entry>,
    /// The number of entries in the write that is in flight.
    in_flight: usize,
    /// The number of entries committed so far.
    committed: u64,
    /// The number of formerly locked records in the queue.
    unlocked: i64,
    /// The sequence number and start offset of the latest write.
    sequence: u64,
    start: i64,
}

impl Changes {
    pub(super) fn new(start: i64) -> Changes {
        Changes {
            start,
            ..Changes::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn unlocked(&self) -> i64 {
        self.unlocked
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = (&Range<i64>, &Change)> {
        self.queue.iter().map(|entry| (&entry.range, &entry.change))
    }

    pub(super) fn made(&self) -> u64 {
        self.committed + self.queue.len() as u64
    }

    pub(super) fn push(&mut self, range: Range<i64>, change: Change, was_locked: bool) {
        if was_locked {
            self.unlocked += length(&range);
        }
        let is_unsent = self.queue.len() > self.in_flight;
        match self.queue.back_mut().filter(|_| is_unsent) {
            Some(last)
                if last.range.end == range.start
                    && !range.is_empty()
                    && (&last.change, last.was_locked) == (&change, was_locked) =>
            {
                last.range.end = range.end;
            }
            _ => self.queue.push_back(Entry {
                range,
                change,
                was_locked,
            }),
        }
    }
}

impl Delivery {
    /// Restores stored state. `valid_end` is the offset up to which the log is the one that the
    /// state describes; unclean recovery may have replaced later records.
    pub fn load(
        settings: Arc<QueueSettings>,
        now: Now,
        header: &pb::DeliveryHeader,
        ranges: impl IntoIterator<Item = pb::DeliveryRange>,
        valid_end: i64,
    ) -> Delivery {
        let mut delivery = Delivery::new(settings, header.start_offset.min(valid_end));
        let mut stored_end = header.start_offset;
        for stored in ranges {
            stored_end = stored.first.saturating_add(stored.count);
            let range = stored.first.max(delivery.end)..stored_end.min(valid_end);
            if !range.is_empty() {
                delivery.load_range(now, range, &stored);
            }
        }
        if stored_end > valid_end {
            (delivery.changes).push(valid_end..stored_end, Change::Unread, false);
        }
        if let Some(forwarding) = &header.forwarding {
            delivery.forwarding = Some((forwarding.clone(), 0));
            if forwarding.offsets.iter().any(|offset| *offset >= valid_end) {
                delivery.end_forwarding(false);
            }
        }
        delivery
    }

    fn load_range(&mut self, now: Now, range: Range<i64>, stored: &pb::DeliveryRange) {
        let unlisted = self.end..range.start;
        (self.end, self.delivered_end) = (range.end, range.end);
        self.unfinished.set(unlisted.clone(), ());
        self.make_available(unlisted, 0);
        let failures = u16::try_from(stored.deliveries).unwrap_or(u16::MAX);
        if stored.is_suspect {
            self.suspects.set(range.clone(), stored.was_closed);
        }
        // A clock that was set back must not lengthen the delay.
        let left_ms = stored.retry_at_ms.saturating_sub(now.wall_ms);
        let left_ms = left_ms.clamp(0, stored.delay_ms.into()) as u32;
        let token = (stored.lock_token).filter(|_| !self.settings.has_bug(Bug::ForgetStoredLocks));
        if let Some(token) = token.filter(|_| left_ms > 0) {
            self.unfinished.set(range.clone(), ());
            let until_ms = now.mono_ms + u64::from(left_ms);
            let lock =
                Lock::inherited(token, failures.saturating_add(1), until_ms, stored.delay_ms);
            return self.lock(now, range, lock);
        }
        let change = match stored.state() {
            DeliveryState::Available if self.settings.has_bug(Bug::ForgetRetryTimes) => {
                Change::retry(now, failures, 0)
            }
            DeliveryState::Available => Change::retry(now, failures, left_ms),
            DeliveryState::Dead => Change::Dead(failures, stored.reason.as_str().into()),
            _ => return,
        };
        self.unfinished.set(range.clone(), ());
        self.apply(now, range, change);
    }

    /// Finishes offsets that are in no state's map.
    pub(super) fn finish(&mut self, range: Range<i64>, outcome: DeliveryState, was_locked: bool) {
        if range.is_empty() {
            return;
        }
        debug_assert_eq!(
            self.locks.count_within(range.clone()),
            0,
            "a finished record has no lock"
        );
        if self.settings.has_bug(Bug::UnblockBeforeCommit) {
            self.unblock_successors(range.clone());
        }
        self.unfinished.remove(range.clone());
        self.suspects.remove(range.clone());
        (self.changes).push(range, Change::Finished(outcome), was_locked);
    }

    fn unblock_successors(&mut self, finished: Range<i64>) {
        let successors = self.keys.as_mut().map(|keys| keys.remove(finished));
        for offset in successors.into_iter().flatten() {
            self.unblock(offset);
        }
    }

    /// The value that [`Delivery::committed`] reaches when all changes so far are committed.
    pub fn barrier(&self) -> u64 {
        match self.settings.has_bug(Bug::ConfirmBeforeCommit) {
            true => self.changes.committed,
            false => self.changes.made(),
        }
    }

    pub fn committed(&self) -> u64 {
        self.changes.committed
    }

    /// Whether [`Delivery::next_write`] returns a write.
    pub fn has_write(&self) -> bool {
        self.changes.in_flight == 0 && !self.changes.is_empty()
    }

    /// The next write, with at most `changes_max` changes, unless one is in flight. The caller adds
    /// the partition and the term, and repeats the write until it commits.
    pub fn next_write(&mut self, changes_max: usize) -> Option<pb::DeliveryUpdate> {
        if !self.has_write() {
            return None;
        }
        let (start, is_buggy) = (
            self.start(),
            self.settings.has_bug(Bug::StartAheadOfChanges),
        );
        let changes = &mut self.changes;
        changes.in_flight = changes.queue.len().min(changes_max);
        changes.sequence += 1;
        let mut update = pb::DeliveryUpdate {
            sequence: changes.sequence,
            ..pb::DeliveryUpdate::default()
        };
        for entry in changes.queue.iter().take(changes.in_flight) {
            let mut stored = pb::DeliveryRange {
                first: entry.range.start,
                count: length(&entry.range),
                ..pb::DeliveryRange::default()
            };
            match &entry.change {
                Change::Forwarding(forwarding) => {
                    update.forwarding = Some((**forwarding).clone());
                    continue;
                }
                Change::Finished(outcome) => stored.set_state(*outcome),
                Change::Retry {
                    failures,
                    delay_ms,
                    at_ms,
                    ..
                } => {
                    (stored.deliveries, stored.delay_ms) = ((*failures).into(), *delay_ms);
                    stored.retry_at_ms = if *delay_ms > 0 { *at_ms } else { 0 };
                }
                Change::Locked {
                    failures,
                    token,
                    duration_ms,
                    at_ms,
                } => {
                    (stored.deliveries, stored.lock_token) = ((*failures).into(), Some(*token));
                    (stored.delay_ms, stored.retry_at_ms) = (*duration_ms, *at_ms);
                }
                Change::Dead(attempts, reason) => {
                    stored.set_state(DeliveryState::Dead);
                    (stored.deliveries, stored.reason) = ((*attempts).into(), reason.to_string());
                }
                Change::Reopened(_) | Change::Unread => {}
            }
            let marks = self.suspects.within(entry.range.clone());
            let was_closed = marks.map(|(_, was_closed)| *was_closed).min();
            (stored.is_suspect, stored.was_closed) =
                (was_closed.is_some(), was_closed == Some(true));
            changes.start = changes.start.min(stored.first);
            update.ranges.push(stored);
        }
        // The current start offset may depend on changes that are not in this write.
        if changes.in_flight == changes.queue.len() || is_buggy {
            changes.start = start;
        }
        update.start_offset = changes.start;
        Some(update)
    }

    /// Applies the changes of the write that was in flight.
    pub fn write_committed(&mut self, now: Now) {
        // Applying an entry may add changes, which must not merge into entries of this write.
        while self.changes.in_flight > 0
            && let Some(entry) = self.changes.queue.pop_front()
        {
            self.changes.in_flight -= 1;
            self.changes.committed += 1;
            if entry.was_locked {
                self.changes.unlocked -= length(&entry.range);
            }
            self.apply(now, entry.range, entry.change);
        }
    }

    fn apply(&mut self, now: Now, range: Range<i64>, change: Change) {
        match change {
            Change::Finished(DeliveryState::Finished)
            | Change::Locked { .. }
            | Change::Unread
            | Change::Forwarding(_) => {}
            Change::Finished(_) => self.unblock_successors(range),
            Change::Retry {
                failures, until_ms, ..
            } => {
                if until_ms <= now.mono_ms || range.end <= self.log_start {
                    return self.make_available(range, failures);
                }
                self.waiting.push(Reverse(Waiting {
                    until_ms,
                    start: range.start,
                    end: range.end,
                    failures,
                }));
            }
            Change::Reopened(key) => {
                if let Some((keys, key)) = self.keys.as_mut().zip(key) {
                    let indexed = range.start..range.end.min(keys.end);
                    indexed.for_each(|offset| keys.insert(offset, key));
                }
                self.make_available(range, 0);
            }
            Change::Dead(attempts, reason) => self.dead.set(range, (attempts, reason)),
        }
    }
}
