//! The records that can be delivered, by how they must be delivered.

use std::ops::Range;

use crate::offsets::{ALL, Offsets};

/// How a record's next attempt relates to other records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// It is delivered with others.
    Ordinary,
    /// A final attempt, which should be isolated.
    Final,
    /// A final attempt that must be isolated, because an earlier one was interrupted.
    Suspect,
}

impl Attempt {
    pub(super) const ALL: [Attempt; 3] = [Attempt::Ordinary, Attempt::Final, Attempt::Suspect];
}

/// Ready records, with their failed attempts.
#[derive(Debug, Default)]
pub(super) struct Ready {
    maps: [Offsets<u16>; 3],
    /// Records below this offset cannot be read now, so later ones go first.
    pub(super) floor: i64,
}

impl Ready {
    pub(super) fn set(&mut self, range: Range<i64>, failures: u16, attempt: Attempt) {
        self.maps[attempt as usize].set(range, failures);
    }

    pub(super) fn remove(&mut self, range: Range<i64>) {
        (self.maps.iter_mut()).for_each(|map| map.remove(range.clone()));
    }

    pub(super) fn take(&mut self, range: Range<i64>) -> Vec<(Range<i64>, u16)> {
        let maps = self.maps.iter_mut();
        let mut parts: Vec<_> = maps.flat_map(|map| map.take(range.clone())).collect();
        parts.sort_by_key(|(part, _)| part.start);
        parts
    }

    pub(super) fn count(&self) -> i64 {
        self.maps.iter().map(Offsets::count).sum()
    }

    /// The number of ordinary records that are not below the floor.
    pub(super) fn ordinary(&self) -> i64 {
        let map = &self.maps[Attempt::Ordinary as usize];
        map.count() - map.count_within(0..self.floor)
    }

    pub(super) fn ranges(&self) -> usize {
        self.maps.iter().map(Offsets::ranges).sum()
    }

    pub(super) fn maps(&self) -> &[Offsets<u16>] {
        &self.maps
    }

    /// The first range of a kind that is not below the floor.
    pub(super) fn first(&self, attempt: Attempt) -> Option<(Range<i64>, u16)> {
        let mut ranges = self.maps[attempt as usize].within(self.floor..ALL.end);
        ranges.next().map(|(range, failures)| (range, *failures))
    }

    /// The first record of any kind within the bounds.
    pub(super) fn next(&self, bounds: Range<i64>) -> Option<i64> {
        let firsts = (self.maps.iter()).filter_map(|map| map.within(bounds.clone()).next());
        firsts.map(|(range, _)| range.start).min()
    }
}
