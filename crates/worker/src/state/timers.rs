//! Timers ordered by time. The earliest timers and changed timers are in memory; the rest are in
//! the local store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{LocalStore, Put, TIMER};
use crate::error::Result;

/// The number of timers read from the local store at a time.
const CHUNK: usize = if cfg!(test) { 4 } else { 1_024 };
/// Memory overhead of a changed timer, excluding its two keys.
const OVERHEAD_BYTES: usize = 128;
const KEY_AT: usize = 9;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The timer was set and is known not to be in the local store.
    Added,
    Set,
    Removed,
}

#[derive(Default)]
pub(crate) struct Timers {
    /// The timers set since the last checkpoint, plus the stored timers up to the key `read`.
    queue: BTreeSet<Vec<u8>>,
    /// The last entry that was read from the local store; empty before the first.
    read: Vec<u8>,
    is_all_read: bool,
    changes: BTreeMap<Vec<u8>, Change>,
    changes_bytes: usize,
    /// A lower bound on all timers, which lets most records skip the queue check.
    not_before_ms: Option<i64>,
}

fn entry(time_ms: i64, key: &[u8]) -> Vec<u8> {
    [&[TIMER][..], &(time_ms ^ i64::MIN).to_be_bytes(), key].concat()
}

fn time_of(entry: &[u8]) -> i64 {
    let bytes = entry.get(1..).and_then(<[u8]>::first_chunk);
    i64::from_be_bytes(bytes.copied().unwrap_or_default()) ^ i64::MIN
}

impl Timers {
    pub(crate) fn set(&mut self, time_ms: i64, key: &[u8]) {
        let entry = entry(time_ms, key);
        if !self.queue.insert(entry.clone()) {
            return;
        }
        self.not_before_ms = self.not_before_ms.min(Some(time_ms));
        let is_new = self.is_read(&entry) && !self.changes.contains_key(&entry);
        self.record_change(entry, if is_new { Change::Added } else { Change::Set });
    }

    pub(crate) fn cancel(&mut self, time_ms: i64, key: &[u8]) {
        let entry = entry(time_ms, key);
        if !self.queue.remove(&entry) && self.is_read(&entry) {
            return;
        }
        if self.changes.get(&entry) == Some(&Change::Added) {
            self.changes.remove(&entry);
            self.changes_bytes -= 2 * entry.len() + OVERHEAD_BYTES;
        } else {
            self.record_change(entry, Change::Removed);
        }
    }

    fn is_read(&self, entry: &[u8]) -> bool {
        self.is_all_read || entry <= &self.read[..]
    }

    fn record_change(&mut self, entry: Vec<u8>, change: Change) {
        let bytes = 2 * entry.len() + OVERHEAD_BYTES;
        if self.changes.insert(entry, change).is_none() {
            self.changes_bytes += bytes;
        }
    }

    pub(super) fn earliest(&mut self, local: &LocalStore) -> Result<Option<&[u8]>> {
        while !self.is_all_read && self.queue.first().is_none_or(|first| *first > self.read) {
            let from = match self.read.is_empty() {
                true => Bound::Included(&[TIMER][..]),
                false => Bound::Excluded(&self.read[..]),
            };
            let mut chunk = Vec::new();
            local.scan(from, CHUNK, &mut |entry, _| {
                chunk.push(entry.to_vec());
                Ok(())
            })?;
            self.is_all_read = chunk.len() < CHUNK;
            self.read = chunk.last().cloned().unwrap_or_default();
            chunk.retain(|entry| !self.changes.contains_key(entry));
            self.queue.extend(chunk);
        }
        Ok(self.queue.first().map(Vec::as_slice))
    }

    pub(super) fn pop_due(
        &mut self,
        watermark_ms: i64,
        local: &LocalStore,
    ) -> Result<Option<(i64, Vec<u8>)>> {
        if Some(watermark_ms) < self.not_before_ms {
            return Ok(None);
        }
        let earliest = self.earliest(local)?;
        let time_ms = earliest.map_or(i64::MAX, time_of);
        let due = earliest.filter(|_| time_ms <= watermark_ms);
        let key = due.map(|entry| entry.get(KEY_AT..).unwrap_or_default().to_vec());
        self.not_before_ms = Some(time_ms);
        Ok(key.map(|key| {
            self.cancel(time_ms, &key);
            (time_ms, key)
        }))
    }

    pub(super) fn is_changed(&self) -> bool {
        !self.changes.is_empty()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.changes_bytes
    }

    pub(super) fn changes(&self, put: Put<'_>) -> Result<()> {
        let mut changes = self.changes.iter();
        changes
            .try_for_each(|(entry, change)| put(entry, (*change != Change::Removed).then_some(&[])))
    }

    /// Marks all changes as written to the local store.
    pub(super) fn mark_stored(&mut self) {
        self.changes.clear();
        self.changes_bytes = 0;
        if self.queue.len() > 2 * CHUNK {
            *self = Timers::default();
        }
    }
}
