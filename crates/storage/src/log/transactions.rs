//! A partition's transaction markers, last stable offset and aborted transactions.
//!
//! **Invariant.** A reader that stops at the last stable offset and filters out the result of
//! [`Log::aborted`] sees only committed transactions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::append::Draft;
use super::compacted::retry_if_replaced;
use super::{Appended, Log, LogState};
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::index::{Aborted, SparseIndex};
use crate::marker::{Marker, StoredMarker};
use crate::position::LogPosition;
use crate::producers::{ProducerView, Producers, TransactionState};
use crate::segment::Segment;

/// An aborted transaction that overlaps the requested range. It covers the producer's records from
/// `first` to its next marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer ID.
    pub producer_id: i64,
    /// The offset of the transaction's first record in the partition.
    pub first: i64,
}

/// The result of a lookup of aborted transactions.
#[derive(Debug)]
pub enum AbortedOutcome {
    /// The transactions in marker order.
    Known(Vec<AbortedTransaction>),
    /// Segment indexes must be loaded first.
    Cold(ColdLookup),
}

/// A lookup of aborted transactions that requires disk I/O.
#[derive(Debug)]
pub struct ColdLookup {
    log: Arc<Log>,
    from: i64,
    to: i64,
}

impl ColdLookup {
    /// Runs the lookup. Blocking.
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
    let convert = |item: Aborted| AbortedTransaction {
        producer_id: item.producer_id,
        first: item.first,
    };
    aborted.into_iter().map(convert).collect()
}

/// Returns the last stable offset and the offset of the last abort marker, which is -1 if there is
/// none.
pub(super) fn bounds(committed: &Producers, position: &LogPosition) -> (i64, i64) {
    let stable = committed.stable().unwrap_or(position.next_offset);
    (stable, committed.last_abort().unwrap_or(-1))
}

impl Log {
    /// Appends a transaction marker, which takes effect on commit.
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
        let after = state.tail.next_offset + 1;
        let first = producers.open_since(marker.producer_id);
        let written = StoredMarker {
            marker: *marker,
            first: first.filter(|_| !self.shared.has_bug(Bug::ForgetFirst)),
            stable: producers
                .stable_without(marker.producer_id)
                .unwrap_or(after),
        };
        let batch = written.to_batch(now_ms)?;
        self.append_in(&mut state, Draft::of(term, &batch, now_ms))
    }

    /// The producer's transaction state, including uncommitted entries.
    pub fn transaction_of(&self, producer_id: i64) -> TransactionState {
        self.state.lock().producers.transaction_of(producer_id)
    }

    /// The tracked producers as of the commit index.
    pub fn producers(&self) -> Vec<ProducerView> {
        self.state.lock().producers_committed.views()
    }

    /// Whether one more producer may begin a transaction.
    pub fn may_open_transaction(&self) -> bool {
        self.state.lock().producers.may_open()
    }

    /// The last stable offset, below which all transactions have ended. Never exceeds the high
    /// watermark.
    pub fn stable_offset(&self) -> i64 {
        let stable = self.stable.load(Ordering::Acquire);
        stable.max(self.log_start()).min(self.high_watermark())
    }

    /// Whether an aborted transaction may have records at or after `from`.
    pub fn may_have_aborted(&self, from: i64) -> bool {
        self.last_abort.load(Ordering::Acquire) >= from
    }

    /// Returns the aborted transactions with records between `from` and `to`. `to` must not exceed
    /// the last stable offset.
    ///
    /// # Errors
    /// [`Error::Damaged`] if a marker may be missing.
    pub fn aborted(self: &Arc<Self>, from: i64, to: i64) -> Result<AbortedOutcome> {
        let known = self.find_aborted(from, to, |file| Ok(file.index()))?;
        Ok(match known {
            Some(known) => AbortedOutcome::Known(for_readers(known)),
            None => AbortedOutcome::Cold(ColdLookup {
                log: Arc::clone(self),
                from,
                to,
            }),
        })
    }

    /// Like [`Log::aborted`], but loads missing indexes. Blocking.
    pub(crate) fn aborted_blocking(&self, from: i64, to: i64) -> Result<Vec<Aborted>> {
        // Use each index immediately. With a low open-file limit, loading a later index may evict
        // it.
        let index = |file: &Arc<Segment>| match file.index() {
            Some(index) => Ok(Some(index)),
            None => self.load_index(file).map(Some),
        };
        retry_if_replaced(|| self.find_aborted(from, to, index)).map(Option::unwrap_or_default)
    }

    /// Returns `None` if an index is not loaded.
    fn find_aborted(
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
            check_intact_from(&file, from)?;
            let Some(index) = index(&file)? else {
                return Ok(None);
            };
            // A rebuilt index may have skipped a damaged marker.
            check_intact_from(&file, from)?;
            for item in index.aborted().iter().filter(|item| item.marker >= from) {
                if item.first < to {
                    found.push(*item);
                }
                if item.stable >= to {
                    return Ok(Some(found));
                }
            }
        }
        Ok(Some(found))
    }

    /// Publishes the last stable offset. Call after updating the commit position and high
    /// watermark.
    pub(super) fn publish_stable_offset(&self, state: &LogState) {
        let producers = match self.shared.has_bug(Bug::StableUncommitted) {
            true => &state.producers,
            false => &state.producers_committed,
        };
        let (stable, last_abort) = bounds(producers, &state.committed);
        self.last_abort.store(last_abort, Ordering::Release);
        self.stable.store(stable, Ordering::Release);
    }
}

fn check_intact_from(file: &Segment, from: i64) -> Result<()> {
    match file.damage().into_iter().find(|item| item.offsets.1 > from) {
        Some(damage) => Err(Error::Damaged {
            from: damage.offsets.0,
            to: damage.offsets.1,
            what: damage.reason,
        }),
        None => Ok(()),
    }
}
