//! The stored delivery state of one share partition.

use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use timberline_proto::internal::{self as pb, DeliveryState};
use timberline_proto::v1;

use crate::machine::Now;
use crate::offsets::{ALL, Offsets, length};

/// A leader's status is ignored once it is this old.
const STATUS_AGE_MS_MAX: u64 = 15_000;
/// Estimated memory for a range, and the additional memory for a reason.
const RANGE_BYTES: usize = 80;
const REASON_BYTES: usize = 320;

/// Offsets in no range are available and were never delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    Finished,
    Retry {
        failures: u16,
        delay_ms: u32,
        at_ms: i64,
        /// The time is the end of a lock with this token, not of a back-off.
        lock: Option<NonZeroU64>,
        is_suspect: bool,
        was_closed: bool,
    },
    /// The reason is behind a thin pointer, which keeps every state small.
    Dead(u16, Arc<String>),
}

#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) header: pb::DeliveryHeader,
    ranges: Offsets<State>,
    /// The number of offsets in [`State::Dead`].
    pub(super) dead: i64,
    /// The leader's latest status, and when it arrived.
    pub(super) status: Option<(u64, pb::LeaderStatus)>,
}

impl Stored {
    pub(super) fn set_header(&mut self, header: &pb::DeliveryHeader) {
        if header.clears {
            *self = Stored::default();
        }
        self.header = pb::DeliveryHeader {
            clears: false,
            ..header.clone()
        };
        self.remove(0..header.start_offset);
    }

    pub(super) fn update(&mut self, update: &pb::DeliveryUpdate) {
        for stored in &update.ranges {
            let range = stored.first.max(0)..stored.first.saturating_add(stored.count.max(0));
            self.count(stored.state(), stored.count);
            self.remove(range.clone());
            let failures = u16::try_from(stored.deliveries).unwrap_or(u16::MAX);
            let lock = stored.lock_token.and_then(NonZeroU64::new);
            let state = match stored.state() {
                DeliveryState::Available
                    if failures == 0 && lock.is_none() && !stored.is_suspect =>
                {
                    continue;
                }
                DeliveryState::Available => State::Retry {
                    failures,
                    delay_ms: stored.delay_ms,
                    at_ms: stored.retry_at_ms,
                    lock,
                    is_suspect: stored.is_suspect,
                    was_closed: stored.was_closed,
                },
                DeliveryState::Dead => {
                    self.dead += length(&range).max(0);
                    State::Dead(failures, Arc::new(stored.reason.clone()))
                }
                _ => State::Finished,
            };
            self.ranges.set(range, state);
        }
        self.remove(0..update.start_offset);
        let header = &mut self.header;
        (header.start_offset, header.sequence) = (update.start_offset, update.sequence);
        header.written_term = update.term;
        if let Some(forwarding) = &update.forwarding {
            header.forwarding = (!forwarding.offsets.is_empty()).then(|| forwarding.clone());
        }
    }

    fn remove(&mut self, bounds: Range<i64>) {
        if self.dead > 0 {
            self.dead -= self.sum(bounds.clone(), |state| matches!(state, State::Dead(..)));
        }
        self.ranges.remove(bounds);
    }

    fn sum(&self, bounds: Range<i64>, selects: impl Fn(&State) -> bool) -> i64 {
        let selected = self
            .ranges
            .within(bounds)
            .filter(|(_, state)| selects(state));
        selected.map(|(range, _)| length(&range)).sum()
    }

    fn count(&mut self, outcome: DeliveryState, count: i64) {
        let totals = self.header.totals.get_or_insert_default();
        let total = match outcome {
            DeliveryState::Available | DeliveryState::Dead | DeliveryState::Finished => return,
            DeliveryState::Accepted => &mut totals.accepted,
            DeliveryState::DeadLettered => &mut totals.dead_lettered,
            DeliveryState::Dropped => &mut totals.dropped,
            DeliveryState::Lost => &mut totals.lost,
            DeliveryState::Skipped => &mut totals.skipped,
            DeliveryState::Discarded => &mut totals.discarded,
        };
        *total = total.saturating_add(count);
    }

    /// Lost log records may have reset or reopened offsets, so the finished ranges are no longer
    /// trusted. Their records are delivered again.
    pub(super) fn distrust(&mut self) {
        let all = self.ranges.take(ALL).into_iter();
        for (range, state) in all.filter(|(_, state)| *state != State::Finished) {
            self.ranges.set(range, state);
        }
        self.header.lease = 0;
    }

    /// The state was restored. Its locks end, because their workers belong to another cluster.
    pub(super) fn restore(&mut self) {
        // Term 0 would mean that the queue has found the topic only after its restore.
        self.header.written_term = self.header.written_term.max(1);
        for (range, mut state) in self.ranges.take(ALL) {
            if let State::Retry { at_ms, lock, .. } = &mut state
                && lock.take().is_some()
            {
                *at_ms = 0;
            }
            self.ranges.set(range, state);
        }
    }

    /// The ranges from an offset on.
    pub(super) fn ranges(&self, from: i64) -> impl Iterator<Item = pb::DeliveryRange> {
        self.ranges.within(from..i64::MAX).map(|(range, state)| {
            let mut stored = pb::DeliveryRange {
                first: range.start,
                count: length(&range),
                ..pb::DeliveryRange::default()
            };
            match state {
                State::Finished => stored.set_state(DeliveryState::Finished),
                State::Retry {
                    failures,
                    delay_ms,
                    at_ms,
                    lock,
                    is_suspect,
                    was_closed,
                } => {
                    stored.was_closed = *was_closed;
                    (stored.lock_token, stored.is_suspect) = (lock.map(u64::from), *is_suspect);
                    stored.deliveries = (*failures).into();
                    (stored.delay_ms, stored.retry_at_ms) = (*delay_ms, *at_ms);
                }
                State::Dead(attempts, reason) => {
                    stored.set_state(DeliveryState::Dead);
                    (stored.deliveries, stored.reason) = ((*attempts).into(), reason.to_string());
                }
            }
            stored
        })
    }

    /// An estimate of the memory in use.
    pub(super) fn memory_bytes(&self) -> usize {
        let ranges = self.ranges.ranges();
        ranges * RANGE_BYTES + ranges.min(self.dead as usize) * REASON_BYTES
    }

    pub(super) fn status(&self, now: Now) -> Option<&pb::LeaderStatus> {
        let (at_ms, status) = self.status.as_ref()?;
        (now.mono_ms < at_ms + STATUS_AGE_MS_MAX).then_some(status)
    }

    /// The number of locked records. A stored lock is valid even if no leader has loaded it.
    pub(super) fn locked(&self, now: Now) -> i64 {
        let is_locked = |state: &State| matches!(state, State::Retry { at_ms, lock: Some(_), .. } if *at_ms > now.wall_ms);
        let reported = self.status(now).map_or(0, |status| status.locked);
        reported.max(self.sum(ALL, is_locked))
    }

    pub(super) fn describe(&self, now: Now) -> v1::QueuePartition {
        let status = self.status(now).cloned().unwrap_or_default();
        let is_retrying = |state: &State| matches!(state, State::Retry { at_ms, lock: None, .. } if *at_ms > now.wall_ms);
        v1::QueuePartition {
            topic_id: self.header.topic_id.clone(),
            partition: self.header.partition,
            start_offset: self.header.start_offset,
            finished_ahead: self.sum(ALL, |state| *state == State::Finished),
            locked: self.locked(now),
            retrying: self.sum(ALL, is_retrying),
            dead_letters_pending: self.dead,
            totals: Some(self.header.totals.unwrap_or_default()),
            workers: status.workers,
            limit: status.limit,
            problem: status.problem,
            copy_failed: status.copy_failed,
            blocking_offset: status.blocking_offset,
            term: self.header.term.max(self.header.written_term),
            ..v1::QueuePartition::default()
        }
    }
}
