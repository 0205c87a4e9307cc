//! The waiting records of one partition of a delay topic, for one term of its leader.
//!
//! Records are delivered in the order of their times and offsets, so a few ranges describe all the
//! delivered ones. The leader stores those ranges in the partition itself.
//!
//! **Invariant.** A batch is sent only after a committed progress record has named its records,
//! producer ID and sequence. Every later leader sends the same, so the target detects a repetition.

mod copies;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;
use timberline_proto::internal::{DeliveryProgress, PendingDelivery, ScheduleRange};

timberline_record::injected_bugs! {
    cfg(feature = "injected-bugs");
    /// The bugs that the simulator must detect.
    ALL = [
        /// A batch is sent before its progress record is committed.
        SendBeforeCommit,
        /// A new leader plans the pending batch again.
        ForgetPending,
        /// Only the latest range counts as delivered.
        KeepOneRange,
        /// A full batch counts all due records as delivered.
        CoverAllDue,
        /// The first offset to keep ignores the pending batch.
        TrimPending,
        /// A new leader delivers before it has indexed the copies of deleted records.
        IgnoreCopiesEnd,
        /// A record is indexed again for its copy.
        IndexCopyTwice,
    ];
}

/// A partition accepts no more waiting records than this.
pub const WAITING_MAX: usize = 1_000_000;
/// A batch ends once it has this size.
pub const BATCH_BYTES: usize = 512 << 10;
/// The index has this many entries at most, also for a topic that got its target later.
const INDEXED_MAX: usize = 1 << 20;
/// With this many ranges, the due records are delivered before more are indexed.
const RANGES_MAX: usize = 32;
/// A producer ID is replaced before its sequence numbers wrap around.
const SEQUENCE_MAX: i32 = 1 << 30;
/// The time of a record that names none, and is therefore due at once.
pub const UNTIMED: i64 = 0;
/// The time of a record that cannot be delivered.
const NEVER: i64 = (1 << 44) - 1;
const SIZE_UNIT: usize = 64;
const SIZE_MASK: usize = (1 << 20) - 1;

/// A waiting record: 44 bits of time, 64 of offset and 20 of size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry(u128);

impl Entry {
    /// With `None`, the record is kept but never delivered.
    pub fn new(time_ms: Option<i64>, offset: i64, bytes: usize) -> Entry {
        let size = bytes.div_ceil(SIZE_UNIT).clamp(1, SIZE_MASK);
        Entry((time_ms.unwrap_or(NEVER) as u128) << 84 | (offset as u128) << 20 | size as u128)
    }

    pub fn time_ms(self) -> Option<i64> {
        Some((self.0 >> 84) as i64).filter(|time| *time != NEVER)
    }

    pub fn offset(self) -> i64 {
        (self.0 >> 20) as i64
    }

    /// An upper bound on the record's size without compression.
    pub fn bytes(self) -> usize {
        (self.0 as usize & SIZE_MASK) * SIZE_UNIT
    }

    fn is_in(self, range: &ScheduleRange) -> bool {
        self.offset() < range.end_offset
            && self
                .time_ms()
                .is_some_and(|time| (time, self.offset()) <= (range.time_ms, range.offset))
    }

    fn is_delivered(self, progress: &DeliveryProgress) -> bool {
        self.offset() < progress.start_offset
            || progress.delivered.iter().any(|range| self.is_in(range))
    }
}

/// What the leader must do next. A step that fails is repeated.
pub enum Step {
    /// Allocate a producer ID for [`Schedule::set_producer`].
    AllocateProducer,
    /// Append this progress in the leader's term, and call [`Schedule::stored`] after the commit.
    Store(DeliveryProgress),
    /// Append the records at these offsets to the target, and call [`Schedule::sent`].
    Send(PendingDelivery, Vec<i64>),
}

#[derive(Default)]
pub struct Schedule {
    progress: DeliveryProgress,
    has_changed: bool,
    /// The next offset to index.
    end: i64,
    waiting: BinaryHeap<Reverse<Entry>>,
    /// The records of the pending batch.
    batch: Vec<Entry>,
    /// The offset of the last copy of each indexed record that has one.
    copies: BTreeMap<i64, i64>,
    /// Whether the last batch has left due records.
    has_backlog: bool,
    /// The highest offset of a record that cannot be delivered.
    last_invalid: Option<i64>,
    /// The target, ID and next sequence of a producer that no other leader has used.
    producer: Option<(Bytes, i64, i32)>,
    bug: Option<Bug>,
}

impl Schedule {
    /// Continues from the partition's last progress record.
    pub fn resume(mut progress: DeliveryProgress, bug: Option<Bug>) -> Schedule {
        progress
            .pending
            .take_if(|_| Bug::ForgetPending.is_injected(bug));
        Schedule {
            end: progress.start_offset,
            progress,
            bug,
            ..Schedule::default()
        }
    }

    /// The next offset to index.
    pub fn end(&self) -> i64 {
        self.end
    }

    /// The number of indexed records that are not known to be delivered.
    pub fn count(&self) -> usize {
        self.waiting.len() + self.batch.len()
    }

    /// Whether no more records are indexed until some are delivered.
    pub fn is_full(&self) -> bool {
        self.count() >= INDEXED_MAX
    }

    pub fn last_invalid(&self) -> Option<i64> {
        self.last_invalid
    }

    /// Indexes the next committed record. Returns false if others must be delivered first.
    pub fn index(&mut self, entry: Entry) -> bool {
        let pending = self
            .progress
            .pending
            .as_ref()
            .and_then(|pending| pending.range);
        if entry.offset() >= self.end && !entry.is_delivered(&self.progress) {
            if pending.is_some_and(|range| entry.is_in(&range)) {
                self.batch.push(entry);
            } else if self.is_full() && self.has_all_copies()
                || self.has_backlog && self.progress.delivered.len() >= RANGES_MAX
            {
                return false;
            } else {
                self.waiting.push(Reverse(entry));
            }
            if entry.time_ms().is_none() {
                self.last_invalid = Some(entry.offset());
            }
        }
        self.skip_to(entry.offset() + 1);
        true
    }

    /// Notes that there are no more records to index below an offset.
    pub fn skip_to(&mut self, offset: i64) {
        self.end = self.end.max(offset);
    }

    /// Forgets the records that were deleted.
    pub fn trim(&mut self, log_start: i64) {
        if log_start > self.progress.start_offset.max(self.progress.copied_below) {
            // A mirror does not copy trims, so the progress must say that copies are cancelled.
            self.has_changed |= self.copies.range(..log_start).next().is_some();
            self.follow(DeliveryProgress {
                start_offset: log_start,
                ..self.progress.clone()
            });
        }
        self.skip_to(log_start);
    }

    /// Adopts the progress of the topic that this one is a paused copy of.
    pub fn follow(&mut self, progress: DeliveryProgress) {
        let mut waits = |entry: &Entry| {
            let is_delivered = entry.is_delivered(&progress);
            if is_delivered {
                self.copies.remove(&entry.offset());
            }
            !is_delivered
        };
        self.waiting.retain(|Reverse(entry)| waits(entry));
        self.batch.retain(waits);
        self.last_invalid
            .take_if(|offset| *offset < progress.start_offset);
        self.skip_to(progress.start_offset);
        self.progress = progress;
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        let batch = self
            .batch
            .iter()
            .filter(|_| !Bug::TrimPending.is_injected(self.bug));
        self.waiting
            .iter()
            .map(|Reverse(entry)| entry)
            .chain(batch)
            .copied()
    }

    /// The first offset that is still needed. Examines every entry.
    pub fn start(&self) -> i64 {
        self.entries()
            .map(|entry| self.location(entry))
            .min()
            .unwrap_or(self.end)
    }

    /// Notes the original offset of the oldest waiting record, and frees unused memory.
    fn update_start(&mut self) {
        let start = self.entries().map(Entry::offset).min().unwrap_or(self.end);
        self.waiting
            .shrink_to((2 * self.waiting.len()).next_power_of_two());
        self.progress
            .delivered
            .retain(|range| range.end_offset > start);
        self.progress.start_offset = start;
        if start >= self.progress.copied_below {
            (self.progress.copied_below, self.progress.copies_end) = (0, 0);
        }
    }

    /// The records that are due first.
    pub fn first(&mut self, count: usize) -> Vec<Entry> {
        let mut first = Vec::from_iter((0..count).map_while(|_| Some(self.waiting.pop()?.0)));
        self.waiting.extend(first.iter().copied().map(Reverse));
        first.extend(&self.batch);
        first.sort_unstable();
        first.truncate(count);
        first
    }

    fn next(&self) -> Option<Entry> {
        let next = self.waiting.peek().map(|Reverse(entry)| entry);
        self.batch.iter().chain(next).min().copied()
    }

    /// The earliest delivery time, which may be [`UNTIMED`].
    pub fn next_ms(&self) -> Option<i64> {
        self.next()?.time_ms()
    }

    /// Like [`Schedule::next_ms`], without the pending batch.
    pub(super) fn next_unplanned_ms(&self) -> Option<i64> {
        self.waiting.peek()?.0.time_ms()
    }

    /// The earliest time that a record names. Examines every entry while one names none.
    pub(super) fn next_timed_ms(&self) -> Option<i64> {
        if self.first_untimed().is_none() {
            return self.next_ms();
        }
        let entries = self.waiting.iter().map(|Reverse(entry)| entry);
        let times = entries
            .chain(&self.batch)
            .filter_map(|entry| entry.time_ms());
        times.filter(|time| *time != UNTIMED).min()
    }

    /// The lowest offset of a record that names no time.
    pub(super) fn first_untimed(&self) -> Option<i64> {
        let next = self.next().filter(|entry| entry.time_ms() == Some(UNTIMED));
        next.map(Entry::offset)
    }

    /// The next step. Without a time, only a delivery that has begun is completed.
    pub fn step(&mut self, now_ms: Option<i64>) -> Option<Step> {
        if !self.has_all_copies() {
            return None;
        }
        if self.progress.pending.is_none() {
            self.has_backlog = false;
            if let Some(now_ms) =
                now_ms.filter(|now| self.next_ms().is_some_and(|time| time <= *now))
            {
                let Some(producer) = self.producer.take() else {
                    return Some(Step::AllocateProducer);
                };
                self.plan(now_ms, producer);
            }
        }
        if self.has_changed {
            return Some(Step::Store(self.progress.clone()));
        }
        let pending = self.progress.pending.clone()?;
        self.batch.sort_unstable();
        let is_indexed = pending
            .range
            .is_none_or(|range| range.end_offset <= self.end);
        is_indexed.then(|| {
            Step::Send(
                pending,
                self.batch
                    .iter()
                    .map(|entry| self.location(*entry))
                    .collect(),
            )
        })
    }

    fn plan(&mut self, now_ms: i64, (target_id, producer_id, sequence): (Bytes, i64, i32)) {
        let mut range = ScheduleRange {
            end_offset: self.end,
            time_ms: now_ms,
            offset: i64::MAX,
        };
        let mut bytes = 0;
        while let Some(&Reverse(entry)) = self.waiting.peek().filter(|next| next.0.is_in(&range)) {
            bytes += entry.bytes();
            if let Some(last) = self.batch.last().filter(|_| bytes > BATCH_BYTES) {
                if !Bug::CoverAllDue.is_injected(self.bug) {
                    (range.time_ms, range.offset) = (last.time_ms().unwrap_or(0), last.offset());
                }
                self.has_backlog = true;
                break;
            }
            self.batch.push(entry);
            self.waiting.pop();
        }
        let next = sequence + self.batch.len() as i32;
        self.producer = (next < SEQUENCE_MAX).then(|| (target_id.clone(), producer_id, next));
        self.progress.pending = Some(PendingDelivery {
            range: Some(range),
            target_id,
            producer_id,
            sequence,
        });
        self.has_changed = !Bug::SendBeforeCommit.is_injected(self.bug);
    }

    /// Whether the last batch was full.
    pub fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    pub fn set_producer(&mut self, target_id: Bytes, producer_id: i64) {
        self.producer = Some((target_id, producer_id, 0));
    }

    pub fn stored(&mut self) {
        self.has_changed = false;
    }

    /// Ends the pending batch. Unless it `is_delivered`, the target will never accept it.
    pub fn sent(&mut self, is_delivered: bool) {
        let (batch, pending) = (
            std::mem::take(&mut self.batch),
            self.progress.pending.take(),
        );
        self.has_changed = true;
        let Some(new) = pending
            .and_then(|pending| pending.range)
            .filter(|_| is_delivered)
        else {
            self.producer = None;
            return self.waiting.extend(batch.into_iter().map(Reverse));
        };
        for entry in batch {
            self.copies.remove(&entry.offset());
        }
        let adds_records = |old: &ScheduleRange| {
            old.end_offset > new.end_offset || (old.time_ms, old.offset) > (new.time_ms, new.offset)
        };
        self.progress
            .delivered
            .retain(|old| adds_records(old) && !Bug::KeepOneRange.is_injected(self.bug));
        self.progress.delivered.push(new);
    }
}
