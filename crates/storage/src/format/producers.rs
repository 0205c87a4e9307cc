//! Producer state, used to deduplicate batches of idempotent producers (INV-8) and to track open
//! transactions.
//!
//! The last five batches per producer ID and epoch are retained, as Kafka clients expect. Old
//! segments are deleted, so the state is saved in footers and checkpoints and replayed from there.
//! One copy is as of the commit index and one as of the last entry; a truncation rebuilds the
//! second from the first.
//!
//! An expired producer may resume mid-sequence. Its earlier batches are then never acknowledged as
//! duplicates, because they are not known to be written.
//!
//! A transaction marker clears the producer's batches and retains only the next sequence, so a
//! reused sequence is not treated as a duplicate.

pub(crate) mod delta;
mod encoding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use timberline_record::BatchHeader;

use crate::format::marker;

pub(crate) use self::encoding::has_transactions;

/// The number of recent batches tracked per producer.
pub const BATCHES_TRACKED: usize = 5;
/// Above this number of producers, a partition evicts those that can no longer retry, longest idle
/// first. Also the maximum number of open transactions.
pub const PRODUCERS_MAX: usize = 10_000;
/// How long after a write its producer may retry it: three times the longest default timeout of a
/// Kafka client.
pub const RETRY_WINDOW_MS: i64 = 15 * 60_000;
/// A leader refuses further producers while this many may still retry.
pub const RECENT_PRODUCERS_MAX: usize = 100_000;

/// The result of checking a batch's producer epoch and sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    /// The batch may be appended.
    Accept,
    /// The batch was already appended.
    Duplicate {
        /// Index of the entry that contains the batch.
        index: u64,
        /// The offset of the batch's first record.
        base_offset: i64,
        /// The batch's append time in Unix milliseconds.
        append_time_ms: i64,
    },
    /// The batch was already appended, but is older than the tracked batches.
    TooOld,
    /// Later batches were appended, but this one may not have been.
    Skipped,
    /// An earlier batch is missing.
    OutOfOrder {
        /// The sequence that would be next.
        expected: i32,
    },
    /// A newer epoch of the same producer has written.
    Fenced {
        /// The producer's current epoch.
        current_epoch: i16,
    },
    /// The producer ID is unknown, and the batch does not start at sequence 0.
    Unknown,
}

/// A producer's transaction state in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionState {
    /// The epoch of the open transaction, if any.
    pub open_epoch: Option<i16>,
    /// The number of the last completed transaction, or 0 if none is known.
    pub ended: i32,
    /// The entry index of the last completed transaction's marker.
    pub ended_at: u64,
}

/// A diagnostic view of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerView {
    /// The producer ID.
    pub id: i64,
    /// The newest epoch.
    pub epoch: i16,
    /// The last sequence of the newest tracked batch.
    pub last_sequence: Option<i32>,
    /// The time of the last batch or marker, in Unix milliseconds.
    pub last_ms: i64,
    /// The number of the last completed transaction, or 0 if none is known.
    pub ended: i32,
    /// The first offset of the open transaction.
    pub open_since: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BatchMetadata {
    first_sequence: i32,
    last_sequence: i32,
    base_offset: i64,
    index: u64,
    time_ms: i64,
}

/// The marker that was written last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LastMarker {
    number: i32,
    index: u64,
    time_ms: i64,
}

/// The state of a producer that has used transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Transactions {
    /// The first offset of the open transaction.
    open: Option<i64>,
    ended: LastMarker,
    /// The next expected sequence while no batch is tracked.
    next_sequence: i32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Producer {
    epoch: i16,
    /// Whether this epoch started at sequence 0, so that all earlier batches are known to be
    /// appended.
    started_at_zero: bool,
    /// The producer's recent batches, oldest first. Most producers write a single batch.
    batches: Vec<BatchMetadata>,
    transactions: Option<Box<Transactions>>,
}

/// A producer's key in the ordered sets of [`Producers`].
#[derive(Clone, Copy, PartialEq, Eq)]
struct SortKey {
    last_ms: i64,
    open: Option<i64>,
}

impl Producer {
    fn track_batch(&mut self, at: usize, mark: BatchMetadata) {
        self.batches.reserve_exact(1);
        self.batches.insert(at, mark);
        if self.batches.len() > BATCHES_TRACKED {
            self.batches.remove(0);
        }
    }

    fn sort_key(&self) -> SortKey {
        let written = self.batches.last().map(|mark| mark.time_ms);
        let transactions = self.transactions.as_deref();
        let ended = transactions.map(|entry| entry.ended.time_ms);
        SortKey {
            last_ms: written.max(ended).unwrap_or(i64::MIN),
            open: transactions.and_then(|entry| entry.open),
        }
    }

    /// The next expected sequence, or `None` if any is accepted.
    fn next_sequence(&self) -> Option<i32> {
        let newest = self.batches.last();
        let newest = newest.map(|mark| sequence_after(mark.last_sequence, 1));
        newest.or_else(|| Some(self.transactions.as_ref()?.next_sequence))
    }

    /// Whether the last transaction ended at the highest sequence, as restored ones do. The
    /// producer's real sequence is then unknown.
    fn is_restored(&self) -> bool {
        !self.started_at_zero && self.batches.is_empty() && self.next_sequence() == Some(0)
    }

    fn begin_epoch(&mut self, epoch: i16, whole: bool) {
        self.epoch = epoch;
        self.started_at_zero = whole;
        self.batches.clear();
        if let Some(transactions) = &mut self.transactions {
            transactions.next_sequence = 0;
        }
    }

    fn end(&mut self, epoch: i16, ended: LastMarker) {
        let next_sequence = self.next_sequence().unwrap_or(0);
        let transactions = self.transactions.get_or_insert_default();
        **transactions = Transactions {
            open: None,
            ended,
            next_sequence,
        };
        self.batches = Vec::new();
        if epoch > self.epoch {
            self.begin_epoch(epoch, true);
        }
    }

    /// Whether `write` is the producer's most recent write.
    fn is_latest_write(&self, write: &ProducerWrite) -> bool {
        match write.kind {
            Write::Batch { metadata: mark, .. } => {
                self.epoch == write.epoch && self.batches.last() == Some(&mark)
            }
            Write::End { ended, .. } => {
                let known = self.transactions.as_deref();
                self.batches.is_empty()
                    && known.is_some_and(|known| known.ended == ended && known.open.is_none())
            }
        }
    }
}

/// The producer state update from one batch or marker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerWrite {
    pub(crate) id: i64,
    epoch: i16,
    kind: Write,
}

#[derive(Clone, Copy, Debug)]
enum Write {
    Batch {
        metadata: BatchMetadata,
        transactional: bool,
    },
    End {
        ended: LastMarker,
        /// The marker's offset.
        offset: i64,
        /// Whether the marker aborts records in this partition.
        aborts: bool,
    },
}

impl ProducerWrite {
    /// Returns `None` for a batch without a producer ID. `records` is the batch body.
    pub(crate) fn of(
        batch: &BatchHeader,
        records: &[u8],
        (base_offset, index, time_ms): (i64, u64, i64),
    ) -> Option<Self> {
        if batch.producer_id < 0 {
            return None;
        }
        let kind = if batch.is_control() {
            let written = marker::StoredMarker::of(batch, records)?;
            let aborts = !written.marker.commits && written.first.is_some();
            Write::End {
                ended: LastMarker {
                    number: written.marker.number,
                    index,
                    time_ms,
                },
                offset: base_offset,
                aborts,
            }
        } else {
            let mark = BatchMetadata {
                first_sequence: batch.base_sequence,
                last_sequence: sequence_after(batch.base_sequence, batch.record_count - 1),
                base_offset,
                index,
                time_ms,
            };
            let transactional = batch.is_transactional();
            Write::Batch {
                metadata: mark,
                transactional,
            }
        };
        Some(ProducerWrite {
            id: batch.producer_id,
            epoch: batch.producer_epoch,
            kind,
        })
    }
}

/// Advances a sequence number by `steps`, wrapping from `i32::MAX` to 0.
fn sequence_after(sequence: i32, steps: i32) -> i32 {
    (i64::from(sequence) + i64::from(steps)).rem_euclid(1 << 31) as i32
}

/// The state of all producers of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Producers {
    // The producers by ID. The map is ordered so that its encoding is deterministic.
    map: BTreeMap<i64, Arc<Producer>>,
    /// Producers without an open transaction, longest idle first.
    idle: BTreeSet<(i64, i64)>,
    /// Producers with an open transaction, ordered by its first offset. These are never evicted.
    open: BTreeSet<(i64, i64)>,
    /// Offset of the last marker that aborted records.
    last_abort: Option<i64>,
}

impl Producers {
    /// Applies a repaired write, which may precede writes that are already tracked.
    pub(crate) fn restore(&mut self, write: &ProducerWrite) {
        // No tracked write follows one of a newer epoch.
        let known = self.map.get_mut(&write.id);
        let Some(producer) = known.filter(|producer| producer.epoch >= write.epoch) else {
            self.apply(write);
            return;
        };
        let before = producer.sort_key();
        match write.kind {
            Write::Batch {
                metadata: mark,
                transactional,
            } => {
                let known = |entry: &BatchMetadata| entry.index == mark.index;
                let ended = producer.transactions.as_ref();
                let is_over = ended.is_some_and(|entry| entry.ended.index > mark.index);
                if producer.epoch != write.epoch || is_over || producer.batches.iter().any(known) {
                    return;
                }
                let producer = Arc::make_mut(producer);
                producer.started_at_zero |= mark.first_sequence == 0;
                let at = producer
                    .batches
                    .partition_point(|entry| entry.index < mark.index);
                producer.track_batch(at, mark);
                if transactional {
                    let open = &mut producer.transactions.get_or_insert_default().open;
                    *open = Some(open.unwrap_or(mark.base_offset).min(mark.base_offset));
                }
            }
            Write::End { ended, offset, .. } => {
                self.last_abort = self.last_abort.max(write.aborted_at());
                let producer = Arc::make_mut(producer);
                let known = producer.transactions.get_or_insert_default();
                if ended.number <= known.ended.number {
                    return;
                }
                known.ended = ended;
                // An open transaction must have begun after this marker.
                known.open = known.open.map(|first| first.max(offset + 1));
                if producer.batches.iter().all(|mark| mark.index < ended.index) {
                    producer.end(write.epoch, ended);
                }
            }
        }
        let after = producer.sort_key();
        self.reindex(write.id, before, after);
    }

    fn reindex(&mut self, id: i64, before: SortKey, after: SortKey) {
        if before != after {
            match before.open {
                Some(first) => self.open.remove(&(first, id)),
                None => self.idle.remove(&(before.last_ms, id)),
            };
        }
        match after.open {
            Some(first) => self.open.insert((first, id)),
            None => self.idle.insert((after.last_ms, id)),
        };
    }

    pub(crate) fn check(&self, batch: &BatchHeader) -> SequenceCheck {
        if batch.producer_id < 0 {
            return SequenceCheck::Accept;
        }
        let first = batch.base_sequence;
        let Some(producer) = self.map.get(&batch.producer_id) else {
            return if first == 0 {
                SequenceCheck::Accept
            } else {
                SequenceCheck::Unknown
            };
        };
        if batch.producer_epoch < producer.epoch {
            return SequenceCheck::Fenced {
                current_epoch: producer.epoch,
            };
        }
        if first != 0 && producer.is_restored() {
            return SequenceCheck::Unknown;
        }
        if batch.producer_epoch > producer.epoch {
            return if first == 0 {
                SequenceCheck::Accept
            } else {
                SequenceCheck::OutOfOrder { expected: 0 }
            };
        }
        let last = sequence_after(first, batch.record_count - 1);
        for mark in &producer.batches {
            if (mark.first_sequence, mark.last_sequence) == (first, last) {
                return SequenceCheck::Duplicate {
                    index: mark.index,
                    base_offset: mark.base_offset,
                    append_time_ms: mark.time_ms,
                };
            }
        }
        let Some(expected) = producer.next_sequence() else {
            return SequenceCheck::Accept;
        };
        // Sequences wrap, so half of the range counts as earlier.
        let ahead = (i64::from(first) - i64::from(expected)).rem_euclid(1 << 31);
        match ahead {
            0 => SequenceCheck::Accept,
            n if n < 1 << 30 => SequenceCheck::OutOfOrder { expected },
            _ if producer.started_at_zero => SequenceCheck::TooOld,
            _ => SequenceCheck::Skipped,
        }
    }

    /// The entry index of the producer's last write in this epoch.
    pub(crate) fn last_entry(&self, id: i64, epoch: i16) -> Option<u64> {
        let producer = self.map.get(&id)?;
        let newest = producer.batches.last().map(|mark| mark.index);
        let ended = || Some(producer.transactions.as_ref()?.ended.index);
        newest.or_else(ended).filter(|_| producer.epoch == epoch)
    }

    /// The producer's transaction state.
    pub(crate) fn transaction_of(&self, id: i64) -> TransactionState {
        let producer = self.map.get(&id);
        let known = producer.and_then(|entry| Some((entry.epoch, entry.transactions.as_deref()?)));
        known.map_or_else(TransactionState::default, |(epoch, known)| {
            TransactionState {
                open_epoch: known.open.map(|_| epoch),
                ended: known.ended.number,
                ended_at: known.ended.index,
            }
        })
    }

    /// All tracked producers, ordered by ID.
    pub(crate) fn views(&self) -> Vec<ProducerView> {
        let view = |(id, entry): (&i64, &Arc<Producer>)| {
            let key = entry.sort_key();
            let transactions = entry.transactions.as_deref();
            ProducerView {
                id: *id,
                epoch: entry.epoch,
                last_sequence: entry.batches.last().map(|mark| mark.last_sequence),
                last_ms: key.last_ms,
                ended: transactions.map_or(0, |known| known.ended.number),
                open_since: key.open,
            }
        };
        self.map.iter().map(view).collect()
    }

    /// The first offset of the producer's open transaction.
    pub(crate) fn open_since(&self, id: i64) -> Option<i64> {
        self.map.get(&id)?.sort_key().open
    }

    /// Whether one more producer may begin a transaction.
    pub(crate) fn may_open(&self) -> bool {
        self.open.len() < PRODUCERS_MAX
    }

    /// The first offset of the oldest open transaction of any other producer.
    pub(crate) fn stable_without(&self, id: i64) -> Option<i64> {
        let mut others = self.open.iter().filter(|(_, entry)| *entry != id);
        others.next().map(|(first, _)| *first)
    }

    /// The first offset of the oldest open transaction.
    pub(crate) fn stable(&self) -> Option<i64> {
        self.open.first().map(|(first, _)| *first)
    }

    /// The offset of the last marker that aborted records, if any.
    pub(crate) fn last_abort(&self) -> Option<i64> {
        self.last_abort
    }

    /// Applies an appended batch or marker. If this evicts a producer, returns that producer's idle
    /// time in ms.
    pub(crate) fn apply(&mut self, write: &ProducerWrite) -> Option<i64> {
        let known = self.map.entry(write.id).or_insert_with(|| {
            Arc::new(Producer {
                epoch: write.epoch,
                started_at_zero: write.starts_at_zero(),
                batches: Vec::new(),
                transactions: None,
            })
        });
        let before = known.sort_key();
        let producer = Arc::make_mut(known);
        match write.kind {
            Write::Batch {
                metadata: mark,
                transactional,
            } => {
                if write.epoch != producer.epoch {
                    producer.begin_epoch(write.epoch, write.starts_at_zero());
                }
                producer.track_batch(producer.batches.len(), mark);
                if transactional {
                    let known = producer.transactions.get_or_insert_default();
                    known.open.get_or_insert(mark.base_offset);
                }
            }
            Write::End { ended, .. } => {
                producer.end(write.epoch, ended);
                self.last_abort = self.last_abort.max(write.aborted_at());
            }
        }
        let after = producer.sort_key();
        self.reindex(write.id, before, after);
        let idle_since_ms = self.evict_if_full(after.last_ms)?;
        Some(after.last_ms.saturating_sub(idle_since_ms))
    }

    /// Applies a committed write. Shares the producer's state with `latest` if both are identical.
    pub(crate) fn commit(&mut self, write: &ProducerWrite, latest: &Producers) {
        let newest = latest.map.get(&write.id);
        let Some(producer) = newest.filter(|producer| producer.is_latest_write(write)) else {
            self.apply(write);
            return;
        };
        self.last_abort = self.last_abort.max(write.aborted_at());
        let after = producer.sort_key();
        let before = self.map.insert(write.id, Arc::clone(producer));
        let before = before.map_or(after, |before| before.sort_key());
        self.reindex(write.id, before, after);
        self.evict_if_full(after.last_ms);
    }

    /// Evicts one producer if the limit is exceeded, and returns its last write time in ms.
    fn evict_if_full(&mut self, now_ms: i64) -> Option<i64> {
        if self.map.len() <= PRODUCERS_MAX || !self.can_evict(now_ms) {
            return None;
        }
        let (last_ms, id) = self.idle.pop_first()?;
        self.map.remove(&id).map(|_| last_ms)
    }

    fn can_evict(&self, now_ms: i64) -> bool {
        let oldest = self.idle.first();
        oldest.is_some_and(|(last_ms, _)| now_ms.saturating_sub(*last_ms) > RETRY_WINDOW_MS)
    }

    /// Whether a write of this producer keeps the state within its bound.
    pub(crate) fn has_room_for(&self, id: i64, now_ms: i64) -> bool {
        self.map.len() < RECENT_PRODUCERS_MAX
            || id < 0
            || self.map.contains_key(&id)
            || self.can_evict(now_ms)
    }

    /// Expires producers that have no open transaction and last wrote before `before_ms`. Returns
    /// whether any expired.
    pub(crate) fn expire(&mut self, before_ms: i64) -> bool {
        let count = self.map.len();
        while let Some(&(last_ms, id)) = self.idle.first()
            && last_ms < before_ms
        {
            self.idle.pop_first();
            self.map.remove(&id);
        }
        self.map.len() < count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// A copy of the producers that have no open transaction and last wrote after `after_ms`.
    pub(crate) fn idle_after(&self, after_ms: i64) -> Producers {
        let idle: BTreeSet<_> = self.idle.range((after_ms, i64::MAX)..).copied().collect();
        let copy = |(_, id): &(i64, i64)| Some((*id, Arc::clone(self.map.get(id)?)));
        Producers {
            map: idle.iter().filter_map(copy).collect(),
            idle,
            ..Producers::default()
        }
    }

    /// Expires the idle producers of an `earlier` copy that have not written since. Returns whether
    /// any expired.
    pub(crate) fn expire_unchanged(&mut self, earlier: &Producers) -> bool {
        let count = self.map.len();
        for key @ (_, id) in &earlier.idle {
            if self.map.get(id) == earlier.map.get(id) {
                self.idle.remove(key);
                self.map.remove(id);
            }
        }
        self.map.len() < count
    }
}

impl ProducerWrite {
    /// The marker's offset, if it aborts records in this partition.
    fn aborted_at(&self) -> Option<i64> {
        match self.kind {
            Write::End {
                offset,
                aborts: true,
                ..
            } => Some(offset),
            _ => None,
        }
    }

    /// Whether an epoch that starts with this write has no earlier batches.
    fn starts_at_zero(&self) -> bool {
        match self.kind {
            Write::Batch { metadata: mark, .. } => mark.first_sequence == 0,
            Write::End { .. } => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::codec::Reader;

    fn write(id: i64, sequence: i32, index: u64, time_ms: i64) -> ProducerWrite {
        ProducerWrite {
            id,
            epoch: 0,
            kind: Write::Batch {
                metadata: BatchMetadata {
                    first_sequence: sequence,
                    last_sequence: sequence,
                    base_offset: index as i64,
                    index,
                    time_ms,
                },
                transactional: false,
            },
        }
    }

    #[test]
    fn a_repaired_batch_of_a_newer_epoch_opens_its_transaction() {
        let (mut producers, mut repaired) = (Producers::default(), write(1, 0, 9, 0));
        producers.apply(&write(1, 0, 5, 0));
        repaired.epoch = 1;
        if let Write::Batch { transactional, .. } = &mut repaired.kind {
            *transactional = true;
        }
        producers.restore(&repaired);
        assert_eq!(producers.open_since(1), Some(9));
    }

    #[test]
    fn longest_idle_producer_is_evicted_first() {
        let mut all = Producers::default();
        for id in 0..PRODUCERS_MAX as i64 {
            assert_eq!(all.apply(&write(id, 0, 1 + id as u64, id)), None);
        }
        // The first producer writes again, so the second is evicted.
        let later = RETRY_WINDOW_MS + 20_000;
        assert_eq!(all.apply(&write(0, 1, 20_000, later)), None);
        assert_eq!(all.apply(&write(-5, 0, 20_001, later + 1)), Some(later));
        assert!(all.map.contains_key(&0) && !all.map.contains_key(&1));
        assert!(all.expire(later) && !all.expire(later));
        assert_eq!(all.map.keys().copied().collect::<Vec<_>>(), [-5, 0]);
        assert_eq!(all.idle.len(), 2);
    }

    #[test]
    fn a_producer_that_may_retry_is_kept_and_further_ones_are_refused() {
        let (mut all, count) = (Producers::default(), RECENT_PRODUCERS_MAX as i64);
        for id in 0..count {
            assert!(all.has_room_for(id, 0));
            assert_eq!(all.apply(&write(id, 0, 1 + id as u64, 0)), None);
        }
        assert!(!all.has_room_for(count, RETRY_WINDOW_MS));
        assert!(all.has_room_for(0, 0) && all.has_room_for(-1, 0));
        assert!(all.has_room_for(count, RETRY_WINDOW_MS + 1));
        all.apply(&write(count, 0, 200_000, RETRY_WINDOW_MS + 1));
        assert_eq!(all.map.len(), RECENT_PRODUCERS_MAX);
    }

    #[test]
    fn committed_state_is_shared_with_latest_state() {
        let (mut latest, mut committed) = (Producers::default(), Producers::default());
        let writes: Vec<_> = (0..7)
            .map(|n| write(7, n, 1 + n as u64, n.into()))
            .collect();
        for entry in &writes {
            latest.apply(entry);
        }
        let mut expected = Producers::default();
        for entry in &writes {
            expected.apply(entry);
            committed.commit(entry, &latest);
            assert_eq!(committed, expected);
        }
        assert!(Arc::ptr_eq(&committed.map[&7], &latest.map[&7]));
        let mut bytes = Vec::new();
        committed.encode(&mut bytes);
        let read = Producers::decode(&mut Reader::new(&bytes)).unwrap();
        assert_eq!(read, committed);
    }

    fn in_transaction(mut write: ProducerWrite) -> ProducerWrite {
        if let Write::Batch { transactional, .. } = &mut write.kind {
            *transactional = true;
        }
        write
    }

    fn end(id: i64, epoch: i16, number: i32, index: u64, aborts: bool) -> ProducerWrite {
        let time_ms = index as i64;
        ProducerWrite {
            id,
            epoch,
            kind: Write::End {
                ended: LastMarker {
                    number,
                    index,
                    time_ms,
                },
                offset: index as i64,
                aborts,
            },
        }
    }

    fn batch(id: i64, epoch: i16, sequence: i32) -> BatchHeader {
        let mut builder = timberline_record::BatchBuilder::new(
            timberline_record::Codec::None,
            timberline_record::TimestampType::CreateTime,
        );
        builder.append(1, None, Some(b"x"), &[]).unwrap();
        let stamp = timberline_record::ProducerStamp {
            id,
            epoch,
            base_sequence: sequence,
        };
        *builder.build(Some(stamp)).unwrap().header()
    }

    #[test]
    fn the_sequence_of_a_restored_producer_is_unknown() {
        let mut all = Producers::default();
        all.apply(&in_transaction(write(1, i32::MAX, 10, 10)));
        all.apply(&end(1, 0, 1, 11, false));
        for epoch in [0, 1] {
            assert_eq!(all.check(&batch(1, epoch, 0)), SequenceCheck::Accept);
            assert_eq!(all.check(&batch(1, epoch, 3)), SequenceCheck::Unknown);
        }
    }

    #[test]
    fn oldest_open_transaction_bounds_the_last_stable_offset() {
        let mut all = Producers::default();
        all.apply(&in_transaction(write(1, 0, 10, 10)));
        all.apply(&in_transaction(write(2, 0, 11, 11)));
        all.apply(&in_transaction(write(1, 1, 12, 12)));
        assert_eq!((all.stable(), all.stable_without(1)), (Some(10), Some(11)));
        assert!(!all.expire(i64::MAX), "what is open is not forgotten");
        all.apply(&end(1, 1, 1, 13, true));
        assert_eq!((all.stable(), all.last_abort()), (Some(11), Some(13)));
        let known = all.transaction_of(1);
        assert_eq!(
            (known.open_epoch, known.ended, known.ended_at),
            (None, 1, 13)
        );
        all.apply(&end(2, 0, 1, 14, false));
        assert_eq!((all.stable(), all.last_abort()), (None, Some(13)));
        assert!(all.expire(i64::MAX));
        assert_eq!(all.last_abort(), Some(13));
    }

    #[test]
    fn sequence_reused_after_abort_is_not_a_duplicate() {
        let mut all = Producers::default();
        all.apply(&in_transaction(write(1, 0, 10, 10)));
        all.apply(&in_transaction(write(1, 1, 11, 11)));
        assert!(matches!(
            all.check(&batch(1, 0, 1)),
            SequenceCheck::Duplicate { .. }
        ));
        // Older clients keep the epoch and continue the sequence.
        let mut old = all.clone();
        old.apply(&end(1, 0, 1, 12, true));
        assert_eq!(old.check(&batch(1, 0, 1)), SequenceCheck::TooOld);
        assert_eq!(old.check(&batch(1, 0, 2)), SequenceCheck::Accept);
        // A newer epoch restarts the sequence and fences the older epoch.
        all.apply(&end(1, 1, 1, 12, true));
        assert_eq!(all.check(&batch(1, 1, 0)), SequenceCheck::Accept);
        assert_eq!(
            all.check(&batch(1, 1, 2)),
            SequenceCheck::OutOfOrder { expected: 0 }
        );
        assert_eq!(
            all.check(&batch(1, 0, 2)),
            SequenceCheck::Fenced { current_epoch: 1 }
        );
    }

    #[test]
    fn transactions_are_saved_and_committed_as_they_are() {
        let (mut latest, mut committed) = (Producers::default(), Producers::default());
        let writes = [
            in_transaction(write(1, 0, 1, 1)),
            in_transaction(write(2, 0, 2, 2)),
            end(1, 0, 1, 3, true),
            write(3, 0, 4, 4),
            in_transaction(write(1, 1, 5, 5)),
            end(2, 1, 1, 6, false),
        ];
        for entry in &writes {
            latest.apply(entry);
        }
        let mut expected = Producers::default();
        for entry in &writes {
            expected.apply(entry);
            committed.commit(entry, &latest);
            assert_eq!(committed, expected);
            let mut bytes = Vec::new();
            committed.encode(&mut bytes);
            assert!(encoding::has_transactions(&bytes));
            let read = Producers::decode(&mut Reader::new(&bytes)).unwrap();
            assert_eq!(read, committed);
        }
    }

    #[test]
    fn every_tracked_producer_may_open_a_transaction() {
        let mut all = Producers::default();
        for id in 0..PRODUCERS_MAX as i64 {
            assert!(all.may_open());
            all.apply(&in_transaction(write(id, 0, 1 + id as u64, id)));
        }
        assert!(!all.may_open());
        // Open transactions are never evicted.
        all.apply(&write(-5, 0, 20_001, 2 * RETRY_WINDOW_MS));
        assert_eq!(
            (all.map.len(), all.open.len()),
            (PRODUCERS_MAX + 1, PRODUCERS_MAX)
        );
    }
}
