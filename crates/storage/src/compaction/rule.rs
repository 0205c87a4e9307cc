//! Selects the records that compaction retains. Performs no I/O.
//!
//! Aborted and superseded records are removed below [`Goal::compact_below`]. Tombstones and markers
//! are removed below [`Goal::purge_below`]. Records without a key are retained. Empty batches are
//! removed, except the last one, which advances readers to the end of the compacted range.

use std::collections::BTreeMap;

use timberline_record::{Batch, BatchHeader, RecordRef, Result, Retained, Unpacked};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::keys::{Hashed, KeyMap};
use crate::bugs::Bug;
use crate::format::decision::Goal;
use crate::format::index::Aborted;
use crate::options::StoreOptions;

/// The first offset of each aborted transaction, keyed by producer ID and marker offset.
#[derive(Default)]
pub(super) struct AbortedRanges(BTreeMap<(i64, i64), i64>);

impl AbortedRanges {
    pub(super) fn of(aborted: &[Aborted]) -> AbortedRanges {
        AbortedRanges(
            aborted
                .iter()
                .map(|transaction| {
                    (
                        (transaction.producer_id, transaction.marker),
                        transaction.first,
                    )
                })
                .collect(),
        )
    }

    fn has(&self, batch: &BatchHeader) -> bool {
        let (producer, offset) = (batch.producer_id, batch.base_offset);
        let next = self
            .0
            .range((producer, offset)..=(producer, i64::MAX))
            .next();
        batch.is_transactional()
            && !batch.is_control()
            && next.is_some_and(|(_, first)| *first <= offset)
    }
}

/// A summary of the retained records.
#[derive(Clone, Copy)]
pub(super) struct RetainedSummary {
    /// A sum of hashes, which makes the digest independent of segment boundaries.
    pub(super) digest: u128,
    pub(super) first_tombstone: i64,
}

/// Decides which records a compaction pass retains.
pub(super) struct Rule {
    /// The decision's goal, reduced if the keys do not fit in memory.
    pub(super) goal: Goal,
    /// The aborted transactions of the current segment.
    pub(super) aborted: AbortedRanges,
    pub(super) tally: RetainedSummary,
    /// Earlier passes have processed the keys below this offset.
    from: i64,
    keys: KeyMap,
}

impl Rule {
    pub(super) fn new(from: i64, goal: Goal, memory_bytes: u64, seed: u64) -> Rule {
        Rule {
            goal,
            aborted: AbortedRanges::default(),
            tally: RetainedSummary {
                digest: 0,
                first_tombstone: i64::MAX,
            },
            from,
            keys: KeyMap::new(
                (goal.compact_below - from).max(0) as u64,
                memory_bytes,
                seed,
            ),
        }
    }

    /// Adds a batch's keys to the map. Calls `pause` every few records.
    pub(super) fn collect_keys(
        &mut self,
        batch: &[u8],
        options: &StoreOptions,
        pause: &mut dyn FnMut(),
    ) -> Result<()> {
        let header = BatchHeader::decode(batch)?;
        let is_outside =
            header.next_offset() <= self.from || header.base_offset >= self.goal.compact_below;
        let is_marker = header.is_control() && !Bug::MarkerIsKey.is_injected(options.bug);
        let is_aborted = self.aborted.has(&header) && !Bug::SeeAborted.is_injected(options.bug);
        if is_outside || is_marker || is_aborted {
            return Ok(());
        }
        let mut keys = Vec::new();
        Unpacked::of(batch)?.for_each_chunk(|records| {
            pause();
            self.keys.hash_all(records, &mut keys);
            for (record, key) in records.iter().zip(&keys) {
                if let Some(key) = *key
                    && (self.from..self.goal.compact_below).contains(&record.offset)
                    && !self.keys.insert(key, record.offset)
                    && !Bug::TrustMappedResult.is_injected(options.bug)
                {
                    self.goal.compact_below = record.offset;
                    self.goal.purge_below = self.goal.purge_below.min(record.offset);
                }
            }
        })
    }

    /// Filters a batch after all keys are collected. Calls `pause` every few records.
    pub(super) fn apply(
        &mut self,
        batch: &[u8],
        options: &StoreOptions,
        pause: &mut dyn FnMut(),
    ) -> Result<Retained> {
        let header = BatchHeader::decode(batch)?;
        if header.base_offset >= self.goal.compact_below {
            return Ok(Retained::All);
        }
        let left = match self.aborted.has(&header) && !Bug::KeepAborted.is_injected(options.bug) {
            true => Retained::Nothing,
            false => {
                let mut keys = Vec::new();
                Unpacked::of(batch)?.retain(|records, stay| {
                    pause();
                    self.keys.hash_all(records, &mut keys);
                    for ((record, key), stays) in records.iter().zip(&keys).zip(stay) {
                        *stays = self.retains(&header, record, *key, options);
                    }
                })?
            }
        };
        let is_last = header.next_offset() >= self.goal.compact_below
            && !Bug::DropLastBatch.is_injected(options.bug);
        Ok(match left {
            Retained::Nothing if is_last && header.record_count == 0 => Retained::All,
            Retained::Nothing if is_last => Retained::Some(Batch::empty(
                header.base_offset,
                header.last_offset_delta,
                header.leader_epoch,
            )),
            left => left,
        })
    }

    fn retains(
        &mut self,
        batch: &BatchHeader,
        record: &RecordRef<'_>,
        key: Option<Hashed>,
        options: &StoreOptions,
    ) -> bool {
        if record.offset >= self.goal.compact_below {
            return true;
        }
        let key = key.filter(|_| !batch.is_control());
        let newest = key.and_then(|key| self.keys.newest(key));
        if newest.is_some_and(|newest| {
            newest > record.offset || Bug::DropNewest.is_injected(options.bug)
        }) {
            return false;
        }
        if batch.is_control() || key.is_some() && !record.has_value {
            if record.offset < self.goal.purge_below {
                return false;
            }
            self.tally.first_tombstone = self.tally.first_tombstone.min(record.offset);
        }
        if record.offset >= self.goal.start {
            let seed = record.offset ^ batch.base_timestamp.rotate_left(32);
            let hash = xxh3_128_with_seed(record.bytes, seed as u64);
            self.tally.digest = self.tally.digest.wrapping_add(hash);
        }
        true
    }
}
