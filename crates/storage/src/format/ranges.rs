//! A set of byte ranges, merged where they touch.

/// Half-open ranges in order, none touching another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ranges {
    ranges: Vec<(u64, u64)>,
}

impl Ranges {
    pub(crate) fn add(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        let first = self.ranges.partition_point(|r| r.1 < from);
        let last = self.ranges.partition_point(|r| r.0 <= to);
        let (mut low, mut high) = (from, to);
        for range in &self.ranges[first..last] {
            low = low.min(range.0);
            high = high.max(range.1);
        }
        self.ranges.splice(first..last, [(low, high)]);
    }

    /// The end of the range that holds `pos`, or `pos` itself.
    pub(crate) fn end_at(&self, pos: u64) -> u64 {
        let after = self.ranges.partition_point(|r| r.0 <= pos);
        match after.checked_sub(1).map(|i| self.ranges[i]) {
            Some((_, end)) if end > pos => end,
            _ => pos,
        }
    }

    pub(crate) fn remove(&mut self, from: u64, to: u64) {
        let first = self.ranges.partition_point(|r| r.1 <= from);
        let last = self.ranges.partition_point(|r| r.0 < to);
        if from < to && first < last {
            let rest = [(self.ranges[first].0, from), (to, self.ranges[last - 1].1)];
            let rest = rest.into_iter().filter(|r| r.0 < r.1);
            self.ranges.splice(first..last, rest);
        }
    }

    /// The first covered position at or after `pos`.
    pub(crate) fn next_from(&self, pos: u64) -> Option<u64> {
        let at = self.ranges.partition_point(|r| r.1 <= pos);
        self.ranges.get(at).map(|r| r.0.max(pos))
    }

    /// Returns the parts of `from..to` that are not covered.
    pub(crate) fn gaps(&self, from: u64, to: u64) -> Vec<std::ops::Range<u64>> {
        let mut gaps = Vec::new();
        let mut at = from;
        for &(low, high) in &self.ranges {
            if low > at && at < to {
                gaps.push(at..low.min(to));
            }
            at = at.max(high);
        }
        if at < to {
            gaps.push(at..to);
        }
        gaps
    }

    /// Removes everything at or after `at`.
    pub(crate) fn truncate(&mut self, at: u64) {
        self.ranges.retain(|r| r.0 < at);
        if let Some(last) = self.ranges.last_mut() {
            last.1 = last.1.min(at);
        }
    }

    /// The end of the last range.
    pub(crate) fn end(&self) -> Option<u64> {
        self.ranges.last().map(|r| r.1)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn ranges_agree_with_a_set_of_positions() {
        let mut rng = SmallRng::seed_from_u64(1);
        let (mut ranges, mut model) = (Ranges::default(), std::collections::BTreeSet::new());
        for _ in 0..2_000 {
            let from = rng.random_range(0..40);
            let to = from + rng.random_range(0..10);
            if rng.random() {
                ranges.add(from, to);
                model.extend(from..to);
            } else {
                ranges.remove(from, to);
                model.retain(|pos| !(from..to).contains(pos));
            }
            for pos in 0..50 {
                assert_eq!(ranges.next_from(pos), model.range(pos..).next().copied());
                let end = (pos..=50).find(|pos| !model.contains(pos));
                assert_eq!(Some(ranges.end_at(pos)), end);
            }
        }
    }
}
