//! The unfinished records of each key, for `share.ordering=key`.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::Log;

/// Keys are 64-bit hashes. A collision only reduces parallelism.
///
/// Each key's records are in the order of insertion, so a reopened record follows the others.
#[derive(Debug, Default)]
pub(super) struct KeyIndex {
    /// Unfinished records below this offset are indexed, unless they have no key.
    pub(super) end: i64,
    /// Likewise for locked records, which are indexed before the others.
    pub(super) locks_end: i64,
    keys: BTreeMap<i64, u64>,
    /// The first record of each key.
    first: HashMap<u64, i64>,
    /// The other records, by their key and a serial number.
    blocked: BTreeMap<(u64, u64), i64>,
    serial: u64,
}

impl KeyIndex {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Adds a record, unless it is indexed.
    pub(super) fn insert(&mut self, offset: i64, key: u64) {
        if self.keys.insert(offset, key).is_none()
            && *self.first.entry(key).or_insert(offset) != offset
        {
            self.serial += 1;
            self.blocked.insert((key, self.serial), offset);
        }
    }

    /// Adds the loaded records that have a key.
    pub(super) fn insert_from(&mut self, log: &impl Log, offsets: Range<i64>) {
        for offset in offsets {
            if let Some(key) = log.key_hash(offset) {
                self.insert(offset, key);
            }
        }
    }

    /// Whether an earlier record with the same key is unfinished.
    pub(super) fn is_blocked(&self, offset: i64) -> bool {
        self.blocker(offset).is_some()
    }

    /// The first record of this record's key, if that is another one.
    pub(super) fn blocker(&self, offset: i64) -> Option<i64> {
        let first = self.first.get(self.keys.get(&offset)?);
        first.copied().filter(|first| *first != offset)
    }

    /// The first record of each key that has blocked records.
    pub(super) fn blockers(&self) -> impl Iterator<Item = i64> {
        let key_from = |key: u64| Some(self.blocked.range((key, 0)..).next()?.0.0);
        let keys = std::iter::successors(key_from(0), move |key| key_from(key.checked_add(1)?));
        keys.filter_map(|key| self.first.get(&key).copied())
    }

    /// Removes the earliest blocked record of a key that `selects` accepts.
    fn take_blocked(&mut self, key: u64, selects: impl Fn(i64) -> bool) -> Option<i64> {
        let mut records = self.blocked.range((key, 0)..=(key, u64::MAX));
        let (&position, _) = records.find(|(_, offset)| selects(**offset))?;
        self.blocked.remove(&position)
    }

    /// Removes finished records, and returns the first remaining record of each of their keys.
    pub(super) fn remove(&mut self, range: Range<i64>) -> Vec<i64> {
        let removed = self.keys.range(range);
        let removed: Vec<_> = removed.map(|(offset, key)| (*offset, *key)).collect();
        for &(offset, key) in &removed {
            if self.is_blocked(offset) {
                self.take_blocked(key, |blocked| blocked == offset);
            } else if let Some(next) = self.take_blocked(key, |_| true) {
                self.first.insert(key, next);
            } else {
                self.first.remove(&key);
            }
            self.keys.remove(&offset);
        }
        if self.first.len() < self.first.capacity() / 8 {
            self.first.shrink_to(2 * self.first.len());
        }
        let keys = removed.iter().map(|(_, key)| key);
        keys.filter_map(|key| self.first.get(key).copied())
            .collect()
    }
}
