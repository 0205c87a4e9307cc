//! Sets of partitions, grouped by topic.

use std::collections::BTreeMap;

/// A topic's ID: the 16 bytes of its UUID as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicId(pub u128);

/// A partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tp {
    pub topic: TopicId,
    pub partition: u32,
}

/// A set of partitions. Partition numbers are sorted and take four bytes each. Topics without
/// partitions are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionSet(BTreeMap<TopicId, Vec<u32>>);

impl PartitionSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    pub fn contains(&self, tp: Tp) -> bool {
        let numbers = self.0.get(&tp.topic);
        numbers.is_some_and(|numbers| numbers.binary_search(&tp.partition).is_ok())
    }

    /// Adds a partition and returns whether it was new. Inserting in ascending order is fastest.
    pub fn insert(&mut self, tp: Tp) -> bool {
        let numbers = self.0.entry(tp.topic).or_default();
        if numbers.last().is_none_or(|last| *last < tp.partition) {
            numbers.push(tp.partition);
            return true;
        }
        match numbers.binary_search(&tp.partition) {
            Ok(_) => false,
            Err(at) => {
                numbers.insert(at, tp.partition);
                true
            }
        }
    }

    /// Iterates over the partitions, ordered by topic and partition number.
    pub fn iter(&self) -> impl Iterator<Item = Tp> + '_ {
        self.0.iter().flat_map(|(topic, numbers)| {
            numbers.iter().map(|partition| Tp {
                topic: *topic,
                partition: *partition,
            })
        })
    }

    /// Topics with their partitions, in order.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &[u32])> {
        self.0.iter().map(|(topic, all)| (*topic, all.as_slice()))
    }

    /// The partitions for which `keep` returns true.
    pub fn filter(&self, mut keep: impl FnMut(Tp) -> bool) -> PartitionSet {
        self.iter().filter(|tp| keep(*tp)).collect()
    }

    /// The partitions that are not in `other`.
    pub fn minus(&self, other: &PartitionSet) -> PartitionSet {
        self.filter(|tp| !other.contains(tp))
    }

    /// The partitions that are in both sets.
    pub fn and(&self, other: &PartitionSet) -> PartitionSet {
        self.filter(|tp| other.contains(tp))
    }

    pub fn add(&mut self, other: &PartitionSet) {
        for tp in other.iter() {
            self.insert(tp);
        }
    }

    pub fn subtract(&mut self, other: &PartitionSet) {
        if !other.is_empty() {
            *self = self.minus(other);
        }
    }

    /// Removes all partitions of a topic.
    pub fn remove_topic(&mut self, topic: TopicId) -> bool {
        self.0.remove(&topic).is_some()
    }
}

impl FromIterator<Tp> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = Tp>>(all: I) -> PartitionSet {
        let mut parts = PartitionSet::default();
        for tp in all {
            parts.insert(tp);
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(of: &[(u128, u32)]) -> PartitionSet {
        let tp = |(topic, partition): &(u128, u32)| Tp {
            topic: TopicId(*topic),
            partition: *partition,
        };
        of.iter().map(tp).collect()
    }

    #[test]
    fn sets_are_sets() {
        let a = parts(&[(1, 3), (1, 1), (2, 0), (1, 3)]);
        let b = parts(&[(1, 1), (3, 7)]);
        assert_eq!(a.len(), 3);
        assert_eq!(a.minus(&b), parts(&[(1, 3), (2, 0)]));
        assert_eq!(a.and(&b), parts(&[(1, 1)]));
        let mut both = a.clone();
        both.add(&b);
        assert_eq!(both, parts(&[(1, 1), (1, 3), (2, 0), (3, 7)]));
        both.subtract(&a);
        assert_eq!(both, parts(&[(3, 7)]));
        assert!(both.remove_topic(TopicId(3)) && both.is_empty());
    }
}
