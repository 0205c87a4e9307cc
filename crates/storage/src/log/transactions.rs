//! Transactions in a partition: how they end, what is stable, and which records were aborted.
//!
//! **Invariant.** A reader that goes no further than the stable offset, and leaves out what [`Log::aborted`] names, reads committed
//! transactions only.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::append::Draft;
use super::kept::past_exchanges;
use super::{Appended, Log, LogState};
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::index::{Aborted, SparseIndex};
use crate::marker::{Marker, Written};
use crate::position::LogPosition;
use crate::producers::{ProducerView, Producers, TransactionState};
use crate::segment::Segment;

/// An aborted transaction with records among those that were asked for: all of this producer from `first` on, up to its next marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// Whose it was.
    pub producer_id: i64,
    /// Offset of its first record in the partition.
    pub first: i64,
}

/// The answer to a question for aborted transactions.
#[derive(Debug)]
pub enum AbortedOutcome {
    /// In order of their ends.
    Known(Vec<AbortedTransaction>),
    /// Indexes of files must be read first.
    Cold(ColdLookup),
}

/// A question for aborted transactions that reads from the disk.
#[derive(Debug)]
pub struct ColdLookup {
    log: Arc<Log>,
    from: i64,
    to: i64,
}

impl ColdLookup {
    /// Answers it. Blocking.
    ///
    /// # Errors
    /// As [`Log::aborted`], I/O errors.
    pub fn run(self) -> Result<Vec<AbortedTransaction>> {
        self.log
            .aborted_blocking(self.from, self.to)
            .map(for_readers)
    }
}

fn for_readers(aborted: Vec<Aborted>) -> Vec<AbortedTransaction> {
    let told = |one: Aborted| AbortedTransaction {
        producer_id: one.producer_id,
        first: one.first,
    };
    aborted.into_iter().map(told).collect()
}

/// The stable offset, and that of the last abort, or -1.
pub(super) fn bounds(committed: &Producers, place: &LogPosition) -> (i64, i64) {
    let stable = committed.stable().unwrap_or(place.next_offset);
    (stable, committed.last_abort().unwrap_or(-1))
}

impl Log {
    /// Appends the end of a transaction. It counts once it is committed.
    ///
    /// # Errors
    /// As [`Log::append_batch`].
    pub fn append_marker(
        self: &Arc<Self>,
        term: u64,
        marker: &Marker,
        now_ms: i64,
    ) -> Result<Appended> {
        let mut state = self.state.lock();
        let producers = &state.producers;
        let behind = state.tail.next_offset + 1;
        let first = producers.open_since(marker.producer_id);
        let written = Written {
            marker: *marker,
            first: first.filter(|_| !self.shared.has_bug(Bug::ForgetFirst)),
            stable: producers
                .stable_without(marker.producer_id)
                .unwrap_or(behind),
        };
        let batch = written.to_batch(now_ms)?;
        self.append_in(&mut state, Draft::of(term, &batch, now_ms))
    }

    /// What is known here of a producer's transactions, committed or not.
    pub fn transaction_of(&self, producer_id: i64) -> TransactionState {
        self.state.lock().producers.transaction_of(producer_id)
    }

    /// Producers that are known here, as far as what they wrote is committed.
    pub fn producers(&self) -> Vec<ProducerView> {
        self.state.lock().producers_committed.views()
    }

    /// Whether one more producer may begin a transaction.
    pub fn may_open_transaction(&self) -> bool {
        self.state.lock().producers.may_open()
    }

    /// Up to here all transactions have ended: the end for readers of committed ones. No further than the high watermark.
    pub fn stable_offset(&self) -> i64 {
        let stable = self.stable.load(Ordering::Acquire);
        stable.max(self.log_start()).min(self.high_watermark())
    }

    /// Whether an aborted transaction may have records at `from` or behind it.
    pub fn may_have_aborted(&self, from: i64) -> bool {
        self.last_abort.load(Ordering::Acquire) >= from
    }

    /// Aborted transactions with records from `from` on, up to `to`, which is no further than the stable offset.
    ///
    /// # Errors
    /// [`Error::Damaged`] where a marker may be missing.
    pub fn aborted(self: &Arc<Self>, from: i64, to: i64) -> Result<AbortedOutcome> {
        let known = self.look_for_aborted(from, to, |file| Ok(file.index()))?;
        Ok(match known {
            Some(known) => AbortedOutcome::Known(for_readers(known)),
            None => AbortedOutcome::Cold(ColdLookup {
                log: Arc::clone(self),
                from,
                to,
            }),
        })
    }

    /// As [`Log::aborted`], and reads what it must.
    pub(crate) fn aborted_blocking(&self, from: i64, to: i64) -> Result<Vec<Aborted>> {
        // Each index is used as it comes: with few files open the first may be put away before the last is read.
        let index = |file: &Arc<Segment>| match file.index() {
            Some(index) => Ok(Some(index)),
            None => self.load_index(file).map(Some),
        };
        past_exchanges(|| self.look_for_aborted(from, to, index)).map(Option::unwrap_or_default)
    }

    /// `None`: an index is missing.
    fn look_for_aborted(
        &self,
        from: i64,
        to: i64,
        index: impl Fn(&Arc<Segment>) -> Result<Option<Arc<SparseIndex>>>,
    ) -> Result<Option<Vec<Aborted>>> {
        let last = self.last_abort.load(Ordering::Acquire);
        let files = {
            let files = self.files.read();
            let after = files.partition_point(|f| f.first.next_offset <= from);
            files[after.saturating_sub(1)..].to_vec()
        };
        let mut found = Vec::new();
        for file in files {
            if file.first.next_offset > last {
                break;
            }
            check_whole_from(&file, from)?;
            let Some(index) = index(&file)? else {
                return Ok(None);
            };
            // An index that was made just now may have gone around a marker.
            check_whole_from(&file, from)?;
            for one in index.aborted().iter().filter(|one| one.marker >= from) {
                if one.first < to {
                    found.push(*one);
                }
                if one.stable >= to {
                    return Ok(Some(found));
                }
            }
        }
        Ok(Some(found))
    }

    /// After a change of what is committed, and of the high watermark.
    pub(super) fn tell_stable(&self, state: &LogState) {
        let producers = match self.shared.has_bug(Bug::StableUncommitted) {
            true => &state.producers,
            false => &state.producers_committed,
        };
        let (stable, last_abort) = bounds(producers, &state.committed);
        self.last_abort.store(last_abort, Ordering::Release);
        self.stable.store(stable, Ordering::Release);
    }
}

fn check_whole_from(file: &Segment, from: i64) -> Result<()> {
    match file.damage().into_iter().find(|one| one.offsets.1 > from) {
        Some(damage) => Err(Error::Damaged {
            from: damage.offsets.0,
            to: damage.offsets.1,
            what: damage.what,
        }),
        None => Ok(()),
    }
}
