//! A partition's aborted transactions.
//!
//! **Invariant.** A reader that stops at the last stable offset and filters out the result of
//! [`Records::aborted`] sees only committed transactions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::{Error, Result};
use crate::files::segment::Segment;
use crate::format::index::{Aborted, SparseIndex};
use crate::records::Records;
use crate::segments::retry_if_replaced;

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
    records: Arc<Records>,
    from: i64,
    to: i64,
}

impl ColdLookup {
    /// Runs the lookup. Blocking.
    ///
    /// # Errors
    /// As [`Records::aborted`], I/O errors.
    pub fn run(self) -> Result<Vec<AbortedTransaction>> {
        self.records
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

impl Records {
    /// Whether an aborted transaction may have records at or after `from`.
    pub fn may_have_aborted(&self, from: i64) -> bool {
        self.last_abort.load(Ordering::Acquire) >= from
    }

    /// Returns the aborted transactions with records between `from` and `to`. `to` must not exceed
    /// the last stable offset.
    ///
    /// # Errors
    /// [`Error::Damaged`] if a marker may be missing, [`Error::Evicted`].
    pub fn aborted(self: &Arc<Self>, from: i64, to: i64) -> Result<AbortedOutcome> {
        let known = self.find_aborted(from, to, |file| Ok(file.index()))?;
        Ok(match known {
            Some(known) => AbortedOutcome::Known(for_readers(known)),
            None => AbortedOutcome::Cold(ColdLookup {
                records: Arc::clone(self),
                from,
                to,
            }),
        })
    }

    /// Like [`Records::aborted`], but loads missing indexes. Blocking.
    pub(crate) fn aborted_blocking(&self, from: i64, to: i64) -> Result<Vec<Aborted>> {
        // Use each index immediately. With a low open-file limit, loading a later index may evict
        // it.
        let index = |file: &Arc<Segment>| match file.index() {
            Some(index) => Ok(Some(index)),
            None => self.segments.load_index(file).map(Some),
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
            let files = self.segments.read();
            if from < self.segments.evicted_below(&files) {
                return Err(Error::Evicted { offset: from });
            }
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
}

fn check_intact_from(file: &Segment, from: i64) -> Result<()> {
    match file.damage().into_iter().find(|item| item.offsets.1 > from) {
        Some(damage) => Err(Error::Damaged {
            // The earlier records cannot be served either, because a marker may be among the damage.
            from: damage.offsets.0.min(from),
            to: damage.offsets.1,
            what: damage.reason,
        }),
        None => Ok(()),
    }
}
