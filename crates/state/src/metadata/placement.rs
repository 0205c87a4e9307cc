//! Deterministic replica placement.
//!
//! - A failure domain is a rack, or a broker without one.
//! - Replicas are spread across domains as evenly as possible, so no domain holds a majority if
//!   three have enough brokers (INV-10).
//! - Ties go to the less loaded domain (per broker) and broker: first for the topic, so that a new
//!   broker does not get all of it, then overall.
//! - The preferred leader is the replica whose broker, then domain, leads the fewest partitions.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};

use uuid::Uuid;

use super::table::{Broker, Table};

/// The zero-based index of a failure domain.
pub type Domain = usize;

/// Brokers and their replica load.
#[derive(Clone, Debug)]
pub struct Placement {
    /// Every registered broker, by ID.
    slots: Vec<BrokerSlot>,
    /// The rack of each domain; empty for a broker without one.
    racks: Vec<String>,
    /// The number of brokers in each domain that can receive new replicas.
    sizes: Vec<usize>,
    all: Load,
    topics: HashMap<Uuid, Load>,
}

#[derive(Clone, Copy, Debug)]
struct BrokerSlot {
    broker: i32,
    domain: Domain,
    /// Whether the broker may receive new replicas.
    open: bool,
}

/// Counts of replicas and preferred leaders, by broker index and by domain.
#[derive(Clone, Debug)]
struct Load {
    replicas: Vec<usize>,
    domain_replicas: Vec<usize>,
    leaders: Vec<usize>,
    domain_leaders: Vec<usize>,
}

impl Load {
    fn new(slots: usize, domains: usize) -> Load {
        Load {
            replicas: vec![0; slots],
            domain_replicas: vec![0; domains],
            leaders: vec![0; slots],
            domain_leaders: vec![0; domains],
        }
    }

    fn count(&mut self, slot: usize, domain: Domain, leads: bool, by: isize) {
        let add = |count: &mut usize| *count = count.saturating_add_signed(by);
        add(&mut self.replicas[slot]);
        add(&mut self.domain_replicas[domain]);
        if leads {
            add(&mut self.leaders[slot]);
            add(&mut self.domain_leaders[domain]);
        }
    }
}

/// Compares `a / of_a` with `b / of_b`.
fn ratio(a: usize, of_a: usize, b: usize, of_b: usize) -> Ordering {
    (a as u128 * of_b as u128).cmp(&(b as u128 * of_a as u128))
}

impl Placement {
    /// Creates an empty placement. `open` selects the brokers that may receive replicas.
    pub fn new(brokers: &BTreeMap<i32, Broker>, open: impl Fn(i32, &Broker) -> bool) -> Placement {
        let mut racks: Vec<String> = Vec::new();
        let mut sizes = Vec::new();
        let mut named: BTreeMap<&str, Domain> = BTreeMap::new();
        let mut slots = Vec::with_capacity(brokers.len());
        for (&id, broker) in brokers {
            let fresh = racks.len();
            let domain = match broker.rack.as_str() {
                "" => fresh,
                rack => *named.entry(rack).or_insert(fresh),
            };
            if domain == fresh {
                racks.push(broker.rack.clone());
                sizes.push(0);
            }
            let open = open(id, broker);
            sizes[domain] += usize::from(open);
            slots.push(BrokerSlot {
                broker: id,
                domain,
                open,
            });
        }
        let all = Load::new(slots.len(), racks.len());
        Placement {
            slots,
            racks,
            sizes,
            all,
            topics: HashMap::new(),
        }
    }

    /// Like [`Placement::new`], but counts all replicas in the cluster metadata as if ongoing
    /// reassignments had completed.
    pub fn of(table: &Table, open: impl Fn(i32, &Broker) -> bool) -> Placement {
        let mut placement = Placement::new(table.brokers(), open);
        for (topic, _, partition) in table.partitions() {
            let brokers = partition.target().iter().map(|replica| replica.broker);
            placement.add(topic.id, brokers);
        }
        placement
    }

    /// Like [`Placement::of`], but much cheaper, because it knows only one topic's own counts.
    pub fn for_topic(table: &Table, id: Uuid, open: impl Fn(i32, &Broker) -> bool) -> Placement {
        let mut placement = Placement::new(table.brokers(), open);
        for topic in table.topics_in_any_order() {
            for partition in &topic.partitions {
                for (rank, replica) in partition.target().iter().enumerate() {
                    if topic.id == id {
                        placement.count(id, replica.broker, rank == 0, 1);
                    } else if let Some(slot) = placement.slot(replica.broker) {
                        placement
                            .all
                            .count(slot, placement.slots[slot].domain, rank == 0, 1);
                    }
                }
            }
        }
        placement
    }

    fn slot(&self, broker: i32) -> Option<usize> {
        let at = self.slots.binary_search_by_key(&broker, |seat| seat.broker);
        at.ok()
    }

    /// The failure domain of a registered broker.
    pub fn domain(&self, broker: i32) -> Option<Domain> {
        Some(self.slots[self.slot(broker)?].domain)
    }

    /// The rack of a domain; empty for a broker without one.
    pub fn rack(&self, domain: Domain) -> &str {
        self.racks.get(domain).map_or("", String::as_str)
    }

    /// The number of failure domains with a broker that may receive new replicas.
    pub fn open_domains(&self) -> usize {
        self.sizes.iter().filter(|size| **size > 0).count()
    }

    /// Brokers that may get new replicas, in the order of their IDs.
    pub fn open_brokers(&self) -> impl Iterator<Item = i32> + '_ {
        let open = self.slots.iter().filter(|slot| slot.open);
        open.map(|slot| slot.broker)
    }

    /// The number of replicas on a broker, across all topics.
    pub fn replicas(&self, broker: i32) -> usize {
        self.slot(broker).map_or(0, |slot| self.all.replicas[slot])
    }

    /// The number of a topic's replicas on a broker.
    pub fn replicas_of(&self, topic: Uuid, broker: i32) -> usize {
        let load = self.topics.get(&topic);
        load.zip(self.slot(broker))
            .map_or(0, |(load, slot)| load.replicas[slot])
    }

    /// The number of partitions whose preferred leader is the given broker.
    pub fn leaders(&self, broker: i32) -> usize {
        self.slot(broker).map_or(0, |slot| self.all.leaders[slot])
    }

    /// The broker's preferred leader count for one topic.
    pub fn leaders_of(&self, topic: Uuid, broker: i32) -> usize {
        let load = self.topics.get(&topic).zip(self.slot(broker));
        load.map_or(0, |(load, slot)| load.leaders[slot])
    }

    fn count(&mut self, topic: Uuid, broker: i32, leads: bool, by: isize) {
        let Some(slot) = self.slot(broker) else {
            return;
        };
        let domain = self.slots[slot].domain;
        let (slots, domains) = (self.slots.len(), self.racks.len());
        self.all.count(slot, domain, leads, by);
        let load = self.topics.entry(topic);
        let load = load.or_insert_with(|| Load::new(slots, domains));
        load.count(slot, domain, leads, by);
    }

    /// Adds a partition's replicas to the load counts. The first broker is the preferred leader.
    pub fn add(&mut self, topic: Uuid, brokers: impl Iterator<Item = i32>) {
        for (rank, broker) in brokers.enumerate() {
            self.count(topic, broker, rank == 0, 1);
        }
    }

    /// Updates the load counts for a replica that moves to another broker. `leads` is true if the
    /// replica is the preferred leader.
    pub fn move_replica(&mut self, topic: Uuid, from: i32, to: i32, leads: bool) {
        self.count(topic, from, leads, -1);
        self.count(topic, to, leads, 1);
    }

    /// Updates the load counts for a change of a partition's preferred leader.
    pub fn move_leader(&mut self, topic: Uuid, from: i32, to: i32) {
        for (broker, leads, by) in [
            (from, true, -1),
            (from, false, 1),
            (to, false, -1),
            (to, true, 1),
        ] {
            self.count(topic, broker, leads, by);
        }
    }

    /// Counts how many of the given brokers are in each failure domain.
    pub fn spread(&self, brokers: &[i32]) -> Vec<usize> {
        let mut spread = vec![0; self.racks.len()];
        for domain in brokers.iter().filter_map(|&broker| self.domain(broker)) {
            spread[domain] += 1;
        }
        spread
    }

    /// The domain that holds more of the replicas than necessary, if any.
    pub fn overfull(&self, brokers: &[i32]) -> Option<Overfull> {
        let spread = self.spread(brokers);
        let free = |slot: &&BrokerSlot| slot.open && !brokers.contains(&slot.broker);
        let free = self.slots.iter().filter(free);
        let fewest = free.map(|slot| spread[slot.domain]).min()?;
        let max = spread.iter().copied().max()?;
        let domain = spread.iter().position(|count| *count == max)?;
        (fewest + 1 < max).then_some(Overfull {
            domain,
            replicas: max,
            fewest,
        })
    }

    /// Chooses the best broker for an additional replica of a partition. Excludes the brokers in
    /// `held`, which already have a replica, and those that `allow` rejects.
    pub fn choose(
        &self,
        topic: Uuid,
        held: &[i32],
        allow: impl Fn(i32, Domain) -> bool,
    ) -> Option<i32> {
        let spread = self.spread(held);
        let none = Load::new(self.slots.len(), self.racks.len());
        let topic_load = self.topics.get(&topic).unwrap_or(&none);
        let free = self.slots.iter().enumerate().filter(|(_, slot)| {
            slot.open && !held.contains(&slot.broker) && allow(slot.broker, slot.domain)
        });
        let best = free.min_by(|(a, x), (b, y)| {
            let (of_x, of_y) = (self.sizes[x.domain], self.sizes[y.domain]);
            let by_domain = |load: &[usize]| ratio(load[x.domain], of_x, load[y.domain], of_y);
            spread[x.domain]
                .cmp(&spread[y.domain])
                .then_with(|| by_domain(&topic_load.domain_replicas))
                .then_with(|| by_domain(&self.all.domain_replicas))
                .then_with(|| x.domain.cmp(&y.domain))
                .then_with(|| topic_load.replicas[*a].cmp(&topic_load.replicas[*b]))
                .then_with(|| self.all.replicas[*a].cmp(&self.all.replicas[*b]))
                .then_with(|| x.broker.cmp(&y.broker))
        });
        best.map(|(_, slot)| slot.broker)
    }

    /// Places a new partition and updates the load counts. Returns its brokers, starting with the
    /// preferred leader. Returns fewer than `factor` if too few brokers may receive replicas.
    pub fn place(&mut self, topic: Uuid, factor: usize) -> Vec<i32> {
        let mut brokers = Vec::with_capacity(factor.min(self.slots.len()));
        while brokers.len() < factor {
            match self.choose(topic, &brokers, |_, _| true) {
                Some(broker) => brokers.push(broker),
                None => break,
            }
        }
        if let Some(leader) = self.choose_leader(topic, &brokers) {
            let rotation = self.leaders(brokers[leader]);
            let leader = brokers.remove(leader);
            // Rotate the leader's successors too.
            brokers.sort_unstable();
            if !brokers.is_empty() {
                let rotation = rotation % brokers.len();
                brokers.rotate_left(rotation);
            }
            brokers.insert(0, leader);
        }
        self.add(topic, brokers.iter().copied());
        brokers
    }

    /// Position of the broker that should be the preferred leader.
    fn choose_leader(&self, topic: Uuid, brokers: &[i32]) -> Option<usize> {
        let none = Load::new(self.slots.len(), self.racks.len());
        let topic_load = self.topics.get(&topic).unwrap_or(&none);
        let slots = brokers.iter().enumerate();
        let slots = slots.filter_map(|(at, &broker)| Some((at, self.slot(broker)?)));
        let best = slots.min_by(|&(_, a), &(_, b)| {
            let (x, y) = (self.slots[a], self.slots[b]);
            let leaders = &self.all.domain_leaders;
            topic_load.leaders[a]
                .cmp(&topic_load.leaders[b])
                .then_with(|| self.all.leaders[a].cmp(&self.all.leaders[b]))
                .then_with(|| {
                    let (of_x, of_y) = (self.sizes[x.domain], self.sizes[y.domain]);
                    ratio(leaders[x.domain], of_x, leaders[y.domain], of_y)
                })
                .then_with(|| x.broker.cmp(&y.broker))
        });
        best.map(|(at, _)| at)
    }
}

/// A domain with more of a partition's replicas than necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overfull {
    pub domain: Domain,
    pub replicas: usize,
    /// The replica count of the emptiest domain that has a free broker.
    pub fewest: usize,
}

/// The number of votes that form a majority of `voters`.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
