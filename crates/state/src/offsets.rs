//! A map from offset ranges to values, which counts its offsets.

use std::ops::Range;

use rangemap::RangeMap;

/// Adjacent ranges with equal values merge. Empty ranges are ignored.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Offsets<T: Clone + Eq> {
    map: RangeMap<i64, T>,
    count: i64,
}

impl<T: Clone + Eq> Default for Offsets<T> {
    fn default() -> Offsets<T> {
        Offsets {
            map: RangeMap::new(),
            count: 0,
        }
    }
}

/// Every offset.
pub(crate) const ALL: Range<i64> = 0..i64::MAX;

pub(crate) fn length(range: &Range<i64>) -> i64 {
    range.end - range.start
}

impl<T: Clone + Eq> Offsets<T> {
    /// The number of offsets.
    pub(crate) fn count(&self) -> i64 {
        self.count
    }

    /// The number of ranges.
    pub(crate) fn ranges(&self) -> usize {
        self.map.len()
    }

    pub(crate) fn get(&self, offset: i64) -> Option<&T> {
        self.map.get(&offset)
    }

    pub(crate) fn first(&self) -> Option<(Range<i64>, &T)> {
        let (range, value) = self.map.first_range_value()?;
        Some((range.clone(), value))
    }

    /// The parts of the ranges that lie within `bounds`, in order.
    pub(crate) fn within(&self, bounds: Range<i64>) -> impl Iterator<Item = (Range<i64>, &T)> {
        let (from, to) = (bounds.start, bounds.end);
        let found = (from < to).then(|| self.map.overlapping(bounds));
        let found = found.into_iter().flatten();
        found.map(move |(range, value)| (range.start.max(from)..range.end.min(to), value))
    }

    /// Replaces the values in `range`.
    pub(crate) fn set(&mut self, range: Range<i64>, value: T) {
        if !range.is_empty() {
            self.count += length(&range) - self.count_within(range.clone());
            self.map.insert(range, value);
        }
    }

    pub(crate) fn remove(&mut self, range: Range<i64>) {
        let removed = self.count_within(range.clone());
        if removed > 0 {
            self.count -= removed;
            self.map.remove(range);
        }
    }

    /// Removes and returns the parts within `bounds`.
    pub(crate) fn take(&mut self, bounds: Range<i64>) -> Vec<(Range<i64>, T)> {
        let parts = self.within(bounds.clone());
        let parts: Vec<_> = parts.map(|(range, value)| (range, value.clone())).collect();
        if !parts.is_empty() {
            self.count -= parts.iter().map(|(range, _)| length(range)).sum::<i64>();
            self.map.remove(bounds);
        }
        parts
    }

    pub(crate) fn count_within(&self, bounds: Range<i64>) -> i64 {
        self.within(bounds).map(|(range, _)| length(&range)).sum()
    }
}
