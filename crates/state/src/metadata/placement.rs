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
    seats: Vec<Seat>,
    /// The rack of each domain; empty for a broker without one.
    racks: Vec<String>,
    /// The number of brokers in each domain that can receive new replicas.
    sizes: Vec<usize>,
    all: Load,
    topics: HashMap<Uuid, Load>,
}

#[derive(Clone, Copy, Debug)]
struct Seat {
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
    fn new(seats: usize, domains: usize) -> Load {
        Load {
            replicas: vec![0; seats],
            domain_replicas: vec![0; domains],
            leaders: vec![0; seats],
            domain_leaders: vec![0; domains],
        }
    }

    fn count(&mut self, seat: usize, domain: Domain, leads: bool, by: isize) {
        let add = |count: &mut usize| *count = count.saturating_add_signed(by);
        add(&mut self.replicas[seat]);
        add(&mut self.domain_replicas[domain]);
        if leads {
            add(&mut self.leaders[seat]);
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
        let mut seats = Vec::with_capacity(brokers.len());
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
            seats.push(Seat {
                broker: id,
                domain,
                open,
            });
        }
        let all = Load::new(seats.len(), racks.len());
        Placement {
            seats,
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

    fn seat(&self, broker: i32) -> Option<usize> {
        let at = self.seats.binary_search_by_key(&broker, |seat| seat.broker);
        at.ok()
    }

    /// The failure domain of a registered broker.
    pub fn domain(&self, broker: i32) -> Option<Domain> {
        Some(self.seats[self.seat(broker)?].domain)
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
        let open = self.seats.iter().filter(|seat| seat.open);
        open.map(|seat| seat.broker)
    }

    /// The number of replicas on a broker, across all topics.
    pub fn replicas(&self, broker: i32) -> usize {
        self.seat(broker).map_or(0, |seat| self.all.replicas[seat])
    }

    /// The number of a topic's replicas on a broker.
    pub fn replicas_of(&self, topic: Uuid, broker: i32) -> usize {
        let load = self.topics.get(&topic);
        load.zip(self.seat(broker))
            .map_or(0, |(load, seat)| load.replicas[seat])
    }

    /// The number of partitions whose preferred leader is the given broker.
    pub fn leaders(&self, broker: i32) -> usize {
        self.seat(broker).map_or(0, |seat| self.all.leaders[seat])
    }

    /// The broker's preferred leader count for one topic.
    pub fn leaders_of(&self, topic: Uuid, broker: i32) -> usize {
        let load = self.topics.get(&topic).zip(self.seat(broker));
        load.map_or(0, |(load, seat)| load.leaders[seat])
    }

    fn count(&mut self, topic: Uuid, broker: i32, leads: bool, by: isize) {
        let Some(seat) = self.seat(broker) else {
            return;
        };
        let domain = self.seats[seat].domain;
        let (seats, domains) = (self.seats.len(), self.racks.len());
        self.all.count(seat, domain, leads, by);
        let load = self.topics.entry(topic);
        let load = load.or_insert_with(|| Load::new(seats, domains));
        load.count(seat, domain, leads, by);
    }

    /// Adds a partition's replicas to the load counts. The first broker is the preferred leader.
    pub fn add(&mut self, topic: Uuid, brokers: impl Iterator<Item = i32>) {
        for (rank, broker) in brokers.enumerate() {
            self.count(topic, broker, rank == 0, 1);
        }
    }

    /// Updates the load counts for a replica that moves to another broker. `leads` is true if the
    /// replica is the preferred leader.
    pub fn shift(&mut self, topic: Uuid, from: i32, to: i32, leads: bool) {
        self.count(topic, from, leads, -1);
        self.count(topic, to, leads, 1);
    }

    /// Updates the load counts for a change of a partition's preferred leader.
    pub fn lead(&mut self, topic: Uuid, from: i32, to: i32) {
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
        let free = |seat: &&Seat| seat.open && !brokers.contains(&seat.broker);
        let free = self.seats.iter().filter(free);
        let fewest = free.map(|seat| spread[seat.domain]).min()?;
        let most = spread.iter().copied().max()?;
        let domain = spread.iter().position(|count| *count == most)?;
        (fewest + 1 < most).then_some(Overfull {
            domain,
            replicas: most,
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
        let none = Load::new(self.seats.len(), self.racks.len());
        let mine = self.topics.get(&topic).unwrap_or(&none);
        let free = self.seats.iter().enumerate().filter(|(_, seat)| {
            seat.open && !held.contains(&seat.broker) && allow(seat.broker, seat.domain)
        });
        let best = free.min_by(|(a, x), (b, y)| {
            let (of_x, of_y) = (self.sizes[x.domain], self.sizes[y.domain]);
            let by_domain = |load: &[usize]| ratio(load[x.domain], of_x, load[y.domain], of_y);
            spread[x.domain]
                .cmp(&spread[y.domain])
                .then_with(|| by_domain(&mine.domain_replicas))
                .then_with(|| by_domain(&self.all.domain_replicas))
                .then_with(|| x.domain.cmp(&y.domain))
                .then_with(|| mine.replicas[*a].cmp(&mine.replicas[*b]))
                .then_with(|| self.all.replicas[*a].cmp(&self.all.replicas[*b]))
                .then_with(|| x.broker.cmp(&y.broker))
        });
        best.map(|(_, seat)| seat.broker)
    }

    /// Places a new partition and updates the load counts. Returns its brokers, starting with the
    /// preferred leader. Returns fewer than `factor` if too few brokers may receive replicas.
    pub fn place(&mut self, topic: Uuid, factor: usize) -> Vec<i32> {
        let mut brokers = Vec::with_capacity(factor.min(self.seats.len()));
        while brokers.len() < factor {
            match self.choose(topic, &brokers, |_, _| true) {
                Some(broker) => brokers.push(broker),
                None => break,
            }
        }
        if let Some(leader) = self.choose_leader(topic, &brokers) {
            let turn = self.leaders(brokers[leader]);
            let leader = brokers.remove(leader);
            // Rotate the leader's successors too.
            brokers.sort_unstable();
            if !brokers.is_empty() {
                let turn = turn % brokers.len();
                brokers.rotate_left(turn);
            }
            brokers.insert(0, leader);
        }
        self.add(topic, brokers.iter().copied());
        brokers
    }

    /// Position of the broker that should be the preferred leader.
    fn choose_leader(&self, topic: Uuid, brokers: &[i32]) -> Option<usize> {
        let none = Load::new(self.seats.len(), self.racks.len());
        let mine = self.topics.get(&topic).unwrap_or(&none);
        let seats = brokers.iter().enumerate();
        let seats = seats.filter_map(|(at, &broker)| Some((at, self.seat(broker)?)));
        let best = seats.min_by(|&(_, a), &(_, b)| {
            let (x, y) = (self.seats[a], self.seats[b]);
            let leaders = &self.all.domain_leaders;
            mine.leaders[a]
                .cmp(&mine.leaders[b])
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
