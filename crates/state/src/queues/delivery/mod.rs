//! The delivery state of one share partition, at the partition's leader.
//!
//! ```text
//!  unread ─► blocked ─► ready ─► locked ─┬─ accept ──────────────────────► finished
//!            (by key)     ▲              ├─ release, expiry ─► waiting ─┐     ▲
//!                         │              └─ reject, last attempt ─► dead ─ copy
//!                         └─────────────────────────────────────────────┘
//! ```
//!
//! Finished offsets take no memory, so limits count records and not their distance from the oldest.
//!
//! This module makes records ready. `locks` delivers and acknowledges them, `changes` loads and
//! writes the stored state, `dead_letters` forwards and reopens records, `keys` orders them, and
//! `operator` lists and changes single records.
//!
//! **Invariants.** A record that leaves the locked state is in no other state until that change is
//! committed, so nothing depends on a change that a failover could undo. Every offset finishes with
//! an outcome that is counted. A record runs out of attempts only by a worker's verdict, or by the
//! interruption of an attempt during which the worker had no other record.

mod changes;
mod dead_letters;
mod keys;
mod locks;
mod operator;
mod ready;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use timberline_proto::internal::{self as pb, DeliveryState};

use self::changes::{Change, Changes};
pub use self::dead_letters::{DeadLetter, DeadLetterStep, NotReopened};
use self::keys::KeyIndex;
use self::locks::Lock;
pub use self::locks::{
    Acquired, Acquisition, Fetch, FinalAttempts, Holder, Holdings, NotHeld, Outcome, Parting,
    WorkerId,
};
pub use self::operator::{Intervention, NotAltered, Unfinished};
pub use self::ready::Attempt;
use self::ready::Ready;
use super::settings::QueueSettings;
use crate::machine::Now;
use crate::offsets::{ALL, Offsets};

/// The minimum number of unread records that are made ready ahead of the workers.
const READ_AHEAD_MIN: i64 = 1_000;
/// Estimated memory for an entry of any map, and for a dead letter with its reason.
const ENTRY_BYTES: usize = 64;
const DEAD_ENTRY_BYTES: usize = 384;

/// What the log has at an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// Deliverable records at every offset below this one.
    Records(i64),
    /// No deliverable record below this offset.
    Gap(i64),
    /// The offset must be read first.
    NotLoaded,
}

/// The first ready range, its failed attempts, and what the log has there.
type Front = (Range<i64>, u16, Found);

/// The part of the log that is in memory.
pub trait Log {
    fn find(&self, offset: i64) -> Found;

    /// The hash of a loaded record's key, or `None` for a null key.
    fn key_hash(&self, offset: i64) -> Option<u64>;
}

/// A limit that holds back records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Locks,
    Unfinished,
    Memory,
    KeyOrder,
    LeaderChange,
}

impl Limit {
    /// The name in `QueuePartition.limit`.
    pub fn name(self) -> &'static str {
        match self {
            Limit::Locks => "locks",
            Limit::Unfinished => "unfinished",
            Limit::Memory => "memory",
            Limit::KeyOrder => "key_order",
            Limit::LeaderChange => "leader_change",
        }
    }
}

/// Records in back-off, ordered by its end.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    until_ms: u64,
    start: i64,
    end: i64,
    failures: u16,
}

/// A share partition.
#[derive(Debug)]
pub struct Delivery {
    settings: Arc<QueueSettings>,
    log_start: i64,
    /// The end of the log at the group's isolation level.
    log_end: i64,
    /// Offsets from here on are unread, and in no map.
    end: i64,
    /// Offsets from here on are not known to have been delivered.
    delivered_end: i64,
    /// The unfinished offsets below `end`, in any state.
    unfinished: Offsets<()>,
    ready: Ready,
    /// Unfinished records whose final attempt was interrupted without proof that they were the cause.
    /// The value tells whether a worker has closed during an isolated attempt.
    suspects: Offsets<bool>,
    /// Records with their failed attempts. An earlier record has the same key, or the key is not yet
    /// indexed.
    blocked: Offsets<u16>,
    locks: Offsets<Lock>,
    /// No lock expires before this time.
    expiry_ms: u64,
    waiting: BinaryHeap<Reverse<Waiting>>,
    /// Records to be copied, with their attempts and the reason.
    dead: Offsets<(u16, Arc<str>)>,
    /// The batch that is being copied, and the number of changes that must commit before it.
    forwarding: Option<(pb::Forwarding, u64)>,
    keys: Option<KeyIndex>,
    workers: HashMap<WorkerId, Holdings>,
    changes: Changes,
    /// Whether a memory limit of the broker or the coordinator is reached.
    pub lacks_memory: bool,
    /// Whether no records are delivered, because the leader is about to change.
    pub is_paused: bool,
}

impl Delivery {
    /// A share partition in which every offset from `start` on is unread.
    pub fn new(settings: Arc<QueueSettings>, start: i64) -> Delivery {
        Delivery {
            keys: settings.is_ordered.then(KeyIndex::default),
            settings,
            log_start: 0,
            log_end: start,
            end: start,
            delivered_end: start,
            unfinished: Offsets::default(),
            ready: Ready::default(),
            suspects: Offsets::default(),
            blocked: Offsets::default(),
            locks: Offsets::default(),
            expiry_ms: u64::MAX,
            waiting: BinaryHeap::new(),
            dead: Offsets::default(),
            forwarding: None,
            workers: HashMap::new(),
            changes: Changes::new(start),
            lacks_memory: false,
            is_paused: false,
        }
    }

    pub fn settings(&self) -> &Arc<QueueSettings> {
        &self.settings
    }

    /// Applies new settings. Locks and back-off that have begun are unaffected.
    pub fn configure(&mut self, settings: Arc<QueueSettings>) {
        let is_reordered = settings.is_ordered != self.settings.is_ordered;
        let has_new_limit = settings.delivery_limit != self.settings.delivery_limit;
        self.settings = settings;
        if is_reordered {
            self.keys = self.settings.is_ordered.then(KeyIndex::default);
        }
        if is_reordered || has_new_limit {
            for (range, failures) in [self.ready.take(ALL), self.blocked.take(ALL)].concat() {
                self.make_available(range, failures);
            }
        }
    }

    /// The first unfinished offset.
    pub fn start(&self) -> i64 {
        let first = self.unfinished.first();
        first.map_or(self.end, |(range, ())| range.start)
    }

    /// The first unread offset.
    pub fn end(&self) -> i64 {
        self.end
    }

    /// Whether any offset in the range is unfinished.
    pub fn has_unfinished(&self, range: Range<i64>) -> bool {
        range.end > self.end || self.unfinished.within(range).next().is_some()
    }

    /// The number of unfinished offsets in the range, including unread ones.
    pub fn count_unfinished(&self, range: Range<i64>) -> i64 {
        let unread = (range.end - range.start.max(self.end)).max(0);
        let runs = self.unfinished.within(range);
        unread + runs.map(|(run, _)| run.end - run.start).sum::<i64>()
    }

    /// Whether a worker has a record in the range.
    pub fn has_locked(&self, range: Range<i64>) -> bool {
        self.locks.within(range).next().is_some()
    }

    /// The first record at or after `from` that can be delivered.
    pub fn next_ready(&self, from: i64) -> Option<i64> {
        self.ready.next(from.max(self.ready.floor)..ALL.end)
    }

    /// The next record of each kind of attempt.
    pub fn fronts(&self) -> impl Iterator<Item = (Attempt, i64)> {
        let first = |attempt| Some((attempt, self.ready.first(attempt)?.0.start));
        Attempt::ALL.into_iter().filter_map(first)
    }

    /// Lets later records overtake those below `floor`, which cannot be read now. 0 ends that.
    pub fn postpone_below(&mut self, floor: i64) {
        self.ready.floor = floor;
    }

    /// The first ready record that is postponed.
    pub fn first_postponed(&self) -> Option<i64> {
        self.ready.next(0..self.ready.floor)
    }

    /// Applies the time and the log's bounds, and prepares records for delivery. Returns an offset
    /// that must be loaded before the next record can be delivered or indexed.
    pub fn advance(&mut self, now: Now, bounds: Range<i64>, log: &impl Log) -> Option<i64> {
        self.log_end = bounds.end;
        if bounds.start > self.log_start {
            self.log_start = bounds.start;
            self.finish_trimmed();
        }
        self.expire_locks(now);
        while let Some(Reverse(due)) = self.waiting.peek()
            && due.until_ms <= now.mono_ms
        {
            let (range, failures) = (due.start..due.end, due.failures);
            self.waiting.pop();
            self.make_available(range, failures);
        }
        loop {
            let end = self.end;
            self.read_ahead();
            let unindexed = self.index_keys(log);
            let unloaded = Attempt::ALL.map(|attempt| match self.skip_gaps(log, attempt) {
                Some((range, _, Found::NotLoaded)) => Some(range.start),
                _ => None,
            });
            let unloaded = unloaded.into_iter().flatten().min().or(unindexed);
            if unloaded.is_some() || self.end == end {
                return unloaded;
            }
        }
    }

    /// The oldest record in back-off. Examines all of them.
    pub fn first_in_backoff(&self) -> Option<i64> {
        self.waiting.iter().map(|Reverse(due)| due.start).min()
    }

    /// Makes the records in back-off below an offset available.
    pub fn end_backoff_below(&mut self, offset: i64) {
        for Reverse(mut due) in std::mem::take(&mut self.waiting) {
            if due.start < offset {
                self.make_available(due.start..due.end.min(offset), due.failures);
                due.start = offset;
            }
            if due.start < due.end {
                self.waiting.push(Reverse(due));
            }
        }
    }

    /// When [`Delivery::advance`] has something to do next, if nothing else happens.
    pub fn deadline_ms(&self) -> u64 {
        let retry = self.waiting.peek().map(|Reverse(due)| due.until_ms);
        self.expiry_ms.min(retry.unwrap_or(u64::MAX))
    }

    /// How many more records may become unfinished. Under memory pressure, a share partition that
    /// holds little may continue.
    fn room(&self) -> i64 {
        let mut limit = self.settings.unfinished_max;
        if self.lacks_memory {
            limit = limit.min(READ_AHEAD_MIN);
        }
        limit - self.unfinished.count()
    }

    /// Makes unread records available, a little ahead of the workers.
    fn read_ahead(&mut self) {
        let unindexed = match &self.keys {
            Some(keys) => (self.end - keys.end.max(self.start())).max(0),
            None => 0,
        };
        let wanted =
            self.settings.locks_max.max(READ_AHEAD_MIN) - self.ready.ordinary() - unindexed;
        let count = wanted.min(self.room()).min(self.log_end - self.end);
        if count > 0 {
            self.read_up_to(self.end + count);
        }
    }

    fn read_up_to(&mut self, end: i64) {
        let range = self.end..end;
        self.end = end;
        self.unfinished.set(range.clone(), ());
        self.make_available(range, 0);
    }

    /// Makes unfinished records ready or blocked, unless they are no longer in the log.
    fn make_available(&mut self, range: Range<i64>, failures: u16) {
        debug_assert_eq!(
            self.locks.count_within(range.clone()),
            0,
            "a locked record is not available"
        );
        let kept = self.log_start.clamp(range.start, range.end);
        self.finish(range.start..kept, DeliveryState::Lost, false);
        let Some(keys) = &self.keys else {
            return self.make_ready(kept..range.end, failures);
        };
        let indexed = keys.end.clamp(kept, range.end);
        self.blocked.set(indexed..range.end, failures);
        for offset in kept..indexed {
            match self
                .keys
                .as_ref()
                .is_some_and(|keys| keys.is_blocked(offset))
            {
                true => self.blocked.set(offset..offset + 1, failures),
                false => self.make_ready(offset..offset + 1, failures),
            }
        }
    }

    fn make_ready(&mut self, range: Range<i64>, failures: u16) {
        if failures.saturating_add(1) < self.settings.delivery_limit {
            return self.ready.set(range, failures, Attempt::Ordinary);
        }
        // First attempts are delivered in batches, even if they are also the last.
        let attempt = match failures {
            0 => Attempt::Ordinary,
            _ => Attempt::Final,
        };
        self.ready.set(range.clone(), failures, attempt);
        for (part, _) in self.suspects.within(range) {
            self.ready.remove(part.clone());
            self.ready.set(part, failures, Attempt::Suspect);
        }
    }

    fn unblock(&mut self, offset: i64) {
        for (range, failures) in self.blocked.take(offset..offset + 1) {
            self.make_ready(range, failures);
        }
    }

    /// Indexes the records that were locked before the index existed. They must be the first of
    /// their keys, although a redrive may have reopened an earlier offset.
    fn index_locked_keys(&mut self, log: &impl Log) -> Option<i64> {
        let keys = self.keys.as_mut()?;
        loop {
            let from = keys.locks_end.max(self.log_start);
            let Some((range, _)) = self.locks.within(from..ALL.end).next() else {
                keys.locks_end = ALL.end;
                return None;
            };
            match log.find(range.start) {
                Found::NotLoaded => return Some(range.start),
                Found::Gap(end) => keys.locks_end = end,
                Found::Records(end) => {
                    keys.locks_end = end.min(range.end);
                    keys.insert_from(log, range.start..keys.locks_end);
                }
            }
        }
    }

    /// The offset at which indexing must pause. A record that was finished before it was indexed
    /// cannot block its key, but returns if the leader fails before that is committed.
    fn indexable_end(&self, from: i64) -> i64 {
        if from >= self.end {
            return self.end;
        }
        let finished = self.changes.pending().filter(|(range, change)| {
            use DeliveryState::{Accepted, Discarded};
            range.end > from && matches!(change, Change::Finished(Accepted | Discarded))
        });
        (finished.map(|(range, _)| range.start)).fold(self.end, i64::min)
    }

    /// Indexes unfinished records in order. Returns the offset that must be loaded to continue.
    fn index_keys(&mut self, log: &impl Log) -> Option<i64> {
        if let Some(unloaded) = self.index_locked_keys(log) {
            return Some(unloaded);
        }
        let limit = self.indexable_end(self.keys.as_ref()?.end.max(self.log_start));
        loop {
            let keys = self.keys.as_mut()?;
            // Locked and dead records may have left the log.
            let from = keys.end.max(self.log_start);
            let Some((range, ())) = self.unfinished.within(from.min(limit)..limit).next() else {
                keys.end = keys.end.max(limit);
                return None;
            };
            match log.find(range.start) {
                Found::NotLoaded => return Some(range.start),
                Found::Gap(end) => {
                    keys.end = end;
                    self.skip(range.start..end);
                }
                Found::Records(end) => {
                    keys.end = end.min(range.end);
                    let indexed = range.start..keys.end;
                    keys.insert_from(log, indexed.clone());
                    let oldest = Vec::from_iter(indexed.filter(|offset| !keys.is_blocked(*offset)));
                    oldest.into_iter().for_each(|offset| self.unblock(offset));
                }
            }
        }
    }

    /// Finishes ready offsets without a record, and returns the first range that remains.
    fn skip_gaps(&mut self, log: &impl Log, attempt: Attempt) -> Option<Front> {
        loop {
            let (range, failures) = self.ready.first(attempt)?;
            match log.find(range.start) {
                Found::Gap(end) => self.skip(range.start..end),
                found => return Some((range, failures, found)),
            }
        }
    }

    /// Finishes offsets that have no record. They must start at or before [`Delivery::end`].
    pub fn skip(&mut self, gap: Range<i64>) {
        self.finish_available(gap, DeliveryState::Skipped);
    }

    /// Finishes the ready, blocked and unread offsets of a range that starts at or before `end`.
    fn finish_available(&mut self, range: Range<i64>, outcome: DeliveryState) {
        let (ready, blocked) = (
            self.ready.take(range.clone()),
            self.blocked.take(range.clone()),
        );
        for (part, _) in ready.into_iter().chain(blocked) {
            self.finish(part, outcome, false);
        }
        let unread = self.end..range.end;
        self.end = self.end.max(range.end);
        self.finish(unread, outcome, false);
    }

    /// Counts the records below the log start as lost. A worker may still accept those it holds,
    /// and dead letters are still reported.
    fn finish_trimmed(&mut self) {
        let log_start = self.log_start;
        if self.start() >= log_start {
            return;
        }
        let waiting = std::mem::take(&mut self.waiting).into_vec();
        for Reverse(mut entry) in waiting {
            let kept = log_start.clamp(entry.start, entry.end);
            self.finish(entry.start..kept, DeliveryState::Lost, false);
            if kept < entry.end {
                entry.start = kept;
                self.waiting.push(Reverse(entry));
            }
        }
        self.finish_available(0..log_start, DeliveryState::Lost);
    }

    /// The limit that keeps records from workers, if any.
    pub fn limit(&self) -> Option<Limit> {
        if self.is_paused {
            return Some(Limit::LeaderChange);
        }
        if self.ready.count() > 0 {
            return (self.free_locks() <= 0).then_some(Limit::Locks);
        }
        if self.end < self.log_end && self.room() <= 0 {
            let is_own_limit = self.unfinished.count() >= self.settings.unfinished_max;
            return Some(if is_own_limit {
                Limit::Unfinished
            } else {
                Limit::Memory
            });
        }
        // Whether a record is blocked is unknown until its key has been read.
        let (first, _) = self.blocked.first()?;
        (first.start < self.keys.as_ref()?.end).then_some(Limit::KeyOrder)
    }

    /// Whether dropping this state would lose nothing that a load does not restore, and no work is
    /// pending.
    pub fn is_idle(&self) -> bool {
        self.workers.is_empty()
            && self.locks.count() == 0
            && self.dead.count() == 0
            && self.changes.is_empty()
    }

    /// An estimate of the memory in use.
    pub fn memory_bytes(&self) -> usize {
        let entries = self.ready.ranges()
            + self.blocked.ranges()
            + self.suspects.ranges()
            + self.unfinished.ranges()
            + self.locks.ranges()
            + self.waiting.len()
            + self.changes.len()
            + self.keys.as_ref().map_or(0, KeyIndex::len);
        entries * ENTRY_BYTES + self.dead.ranges() * DEAD_ENTRY_BYTES
    }
}
