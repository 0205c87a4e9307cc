//! `sticky`: members keep their partitions, free ones go to the least loaded member, and partitions
//! then move from the most to the least loaded until balanced.
//!
//! With equal subscriptions, counts differ by at most one and moves are minimal. Otherwise no
//! single move improves the balance; chains of moves are not considered.
//!
//! The cost is O(n log n) in partitions and members. Topics with the same subscribers share a
//! lazily updated heap.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};

use super::{AssignorInput, NONE};

/// Preferred owners of partitions.
pub(super) struct Preference<'a> {
    /// The preferred member for each partition, or [`NONE`].
    pub(super) wanted: &'a [u32],
}

pub(super) fn assign(demand: &AssignorInput<'_>) -> Vec<u32> {
    from(demand, &demand.held, None)
}

/// Like [`assign`], starting from `owners` and applying preferences first.
pub(super) fn from(
    demand: &AssignorInput<'_>,
    owners: &[u32],
    preference: Option<Preference<'_>>,
) -> Vec<u32> {
    let mut state = Balance::new(demand);
    state.keep(owners);
    if let Some(preference) = preference {
        state.grant(preference.wanted);
    }
    state.assign_unowned();
    state.rebalance();
    state.owners
}

struct Balance<'a> {
    input: &'a AssignorInput<'a>,
    topic_of: Vec<u32>,
    /// The class of each topic. Topics with the same subscribers share a class.
    class_of: Vec<u32>,
    /// For each member, the classes of its topics.
    classes: Vec<Vec<u32>>,
    /// A min-heap of members per class. An entry is valid while its count matches the member's.
    least_loaded: Vec<BinaryHeap<Reverse<(u32, u32)>>>,
    counts: Vec<u32>,
    owners: Vec<u32>,
}

impl<'a> Balance<'a> {
    fn new(demand: &'a AssignorInput<'a>) -> Balance<'a> {
        let members = demand.members.len();
        let mut by_subscribers: HashMap<Vec<u32>, u32> = HashMap::new();
        let mut class_of = Vec::with_capacity(demand.topics.len());
        for subscribers in demand.subscribers() {
            let next = by_subscribers.len() as u32;
            class_of.push(*by_subscribers.entry(subscribers).or_insert(next));
        }
        let mut least = vec![BinaryHeap::new(); by_subscribers.len()];
        let mut classes = vec![Vec::new(); members];
        for (subscribers, class) in by_subscribers {
            for member in &subscribers {
                classes[*member as usize].push(class);
            }
            let entries = subscribers.into_iter().map(|member| Reverse((0, member)));
            least[class as usize] = entries.collect();
        }
        Balance {
            topic_of: demand.topic_of(),
            class_of,
            classes,
            least_loaded: least,
            counts: vec![0; members],
            owners: vec![NONE; demand.held.len()],
            input: demand,
        }
    }

    fn is_subscribed(&self, member: u32, partition: u32) -> bool {
        let topic = self.topic_of[partition as usize];
        let spec = self.input.members.get(member as usize);
        spec.is_some_and(|spec| spec.topics.binary_search(&topic).is_ok())
    }

    fn keep(&mut self, owners: &[u32]) {
        for (partition, member) in (0..).zip(owners.iter().copied()) {
            if member != NONE && self.is_subscribed(member, partition) {
                self.take(partition, member);
            }
        }
    }

    fn take(&mut self, partition: u32, member: u32) {
        self.owners[partition as usize] = member;
        self.counts[member as usize] += 1;
    }

    /// Moves partitions to their preferred owners; balancing follows.
    fn grant(&mut self, wanted: &[u32]) {
        for (partition, member) in wanted.iter().enumerate() {
            let before = self.owners[partition];
            if *member == NONE || *member == before {
                continue;
            }
            if before != NONE {
                self.counts[before as usize] -= 1;
            }
            self.take(partition as u32, *member);
        }
    }

    /// The least loaded subscriber of a class.
    fn least_loaded_of(&mut self, class: u32) -> Option<u32> {
        let heap = &mut self.least_loaded[class as usize];
        loop {
            let Reverse((count, member)) = heap.peek().copied()?;
            let now = self.counts[member as usize];
            if count == now {
                return Some(member);
            }
            heap.pop();
            // A member whose partition count dropped has a separate heap entry.
            if count < now {
                heap.push(Reverse((now, member)));
            }
        }
    }

    fn assign_unowned(&mut self) {
        for partition in 0..self.owners.len() as u32 {
            if self.owners[partition as usize] == NONE {
                let class = self.class_of[self.topic_of[partition as usize] as usize];
                if let Some(member) = self.least_loaded_of(class) {
                    self.take(partition, member);
                }
            }
        }
    }

    fn rebalance(&mut self) {
        // Each member's partitions by topic. Partitions of one topic are interchangeable.
        let mut has: Vec<HashMap<u32, Vec<u32>>> = vec![HashMap::new(); self.counts.len()];
        for (partition, owner) in self.owners.iter().enumerate() {
            if *owner != NONE {
                let topic = self.topic_of[partition];
                let topics = &mut has[*owner as usize];
                topics.entry(topic).or_default().push(partition as u32);
            }
        }
        let counts = self.counts.iter().enumerate();
        let mut by_load: BTreeSet<(u32, u32)> = counts.map(|(at, n)| (*n, at as u32)).collect();
        // Each step either narrows a difference of at least two partitions between members, or sets
        // a member aside until it receives a partition.
        while let Some((count, giver)) = by_load.pop_last() {
            if count < 2 {
                break;
            }
            let Some((topic, taker)) = self.best_move(&has[giver as usize], count) else {
                continue;
            };
            let Some(partition) = self.choose(&mut has[giver as usize], topic, giver, taker) else {
                continue;
            };
            has[taker as usize]
                .entry(topic)
                .or_default()
                .push(partition);
            self.owners[partition as usize] = taker;
            let taken = self.counts[taker as usize];
            self.counts[taker as usize] = taken + 1;
            self.counts[giver as usize] = count - 1;
            for class in &self.classes[giver as usize] {
                self.least_loaded[*class as usize].push(Reverse((count - 1, giver)));
            }
            by_load.insert((count - 1, giver));
            by_load.remove(&(taken, taker));
            by_load.insert((taken + 1, taker));
        }
    }

    /// Finds the member's topic with the least loaded subscriber, if a move improves balance.
    fn best_move(&mut self, has: &HashMap<u32, Vec<u32>>, count: u32) -> Option<(u32, u32)> {
        let mut best: Option<(u32, u32, u32)> = None;
        let mut seen = Vec::new();
        let mut topics: Vec<u32> = has
            .iter()
            .filter(|(_, partitions)| !partitions.is_empty())
            .map(|(topic, _)| *topic)
            .collect();
        topics.sort_unstable();
        for topic in topics {
            let class = self.class_of[topic as usize];
            // Topics with the same subscribers share their least loaded member.
            if seen.contains(&class) {
                continue;
            }
            seen.push(class);
            if let Some(taker) = self.least_loaded_of(class) {
                let has = self.counts[taker as usize];
                if has + 2 <= count && best.is_none_or(|(least, _, _)| has < least) {
                    best = Some((has, topic, taker));
                }
            }
        }
        best.map(|(_, topic, taker)| (topic, taker))
    }

    /// Chooses the partition to move. Prefers one that the member does not own yet, then the one
    /// that gains the most locality, then the last one.
    fn choose(
        &self,
        has: &mut HashMap<u32, Vec<u32>>,
        topic: u32,
        giver: u32,
        taker: u32,
    ) -> Option<u32> {
        let partitions = has.get_mut(&topic)?;
        let racks = self.input.members[giver as usize].rack.is_some()
            || self.input.members[taker as usize].rack.is_some();
        let value = |partition: u32| {
            let gain = if racks {
                i16::from(self.input.locality(topic, partition, taker))
                    - i16::from(self.input.locality(topic, partition, giver))
            } else {
                0
            };
            let free = self.input.held[partition as usize] != giver;
            (free, gain)
        };
        // Without racks, take the last partition, which favors those that were just assigned.
        let at = match racks {
            false => partitions.len().checked_sub(1)?,
            true => (0..partitions.len()).max_by_key(|at| value(partitions[*at]))?,
        };
        Some(partitions.swap_remove(at))
    }
}
