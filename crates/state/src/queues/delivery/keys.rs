//! The unfinished records of each key, for `share.ordering=key`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Keys are 64-bit hashes. A collision only reduces parallelism.
#[derive(Debug, Default)]
pub(super) struct KeyIndex {
    /// Unfinished records below this offset are indexed, unless they have no key or were reopened.
    pub(super) end: i64,
    by_offset: BTreeMap<i64, u64>,
    by_key: BTreeSet<(u64, i64)>,
}

impl KeyIndex {
    pub(super) fn len(&self) -> usize {
        self.by_offset.len()
    }

    pub(super) fn insert(&mut self, offset: i64, key: u64) {
        self.by_offset.insert(offset, key);
        self.by_key.insert((key, offset));
    }

    fn oldest(&self, key: u64) -> Option<i64> {
        let (_, offset) = self.by_key.range((key, 0)..=(key, i64::MAX)).next()?;
        Some(*offset)
    }

    /// Whether an earlier record with the same key is unfinished.
    pub(super) fn is_blocked(&self, offset: i64) -> bool {
        let key = self.by_offset.get(&offset);
        key.is_some_and(|key| self.oldest(*key) != Some(offset))
    }

    /// Removes finished records, and returns the oldest remaining record of each of their keys.
    pub(super) fn remove(&mut self, range: Range<i64>) -> Vec<i64> {
        let removed = self.by_offset.range(range);
        let removed: Vec<_> = removed.map(|(offset, key)| (*key, *offset)).collect();
        for entry in &removed {
            self.by_offset.remove(&entry.1);
            self.by_key.remove(entry);
        }
        let keys = removed.into_iter();
        keys.filter_map(|(key, _)| self.oldest(key)).collect()
    }
}
