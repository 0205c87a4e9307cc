//! Plans moves that even out disk use, then write traffic, then replica counts.
//!
//! Each measure has a convex cost that is linear within bands of one tolerance. A move lowers the cost
//! of one measure and raises that of no more important one, so repeated planning ends. Within a band,
//! the less important measures are free to move replicas.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use uuid::Uuid;

use super::moves::{Move, MoveReason};
use super::placement::{Domain, Placement};
use super::space::{Limit, NEGLIGIBLE_BYTES, Room, Usage};
use super::table::{Broker, Table};

/// Maximum moves per plan. A balancing operation plans again until nothing is left.
pub const BALANCE_MOVES_MAX: usize = 1000;
/// The difference in the used share of two disks that counts as balanced.
const DISK_TOLERANCE: f64 = 0.05;
/// The same for traffic, relative to the mean, and its minimum in bytes per second.
const TRAFFIC_TOLERANCE: f64 = 0.25;
const TRAFFIC_TOLERANCE_MIN: f64 = 1_048_576.0;
/// A replica with less than this share of its broker's mean replica is not worth moving for a measure.
const SIGNIFICANT_SHARE: f64 = 0.25;
/// A smaller change of cost is a rounding error.
const EPSILON: f64 = 0.5;

const BYTES: usize = 0;
const TRAFFIC: usize = 1;
const COUNT: usize = 2;
type Amounts = [f64; 3];

/// A broker that may give and receive replicas.
struct Host {
    id: i32,
    domain: Domain,
    load: Amounts,
    capacity: Amounts,
    /// The replicas that this plan has not moved yet.
    movable: Vec<Movable>,
}

impl Host {
    fn level(&self, measure: usize) -> f64 {
        self.load[measure] / self.capacity[measure]
    }
}

#[derive(Clone, Copy)]
struct Movable {
    /// Index into `Planner::partitions`.
    partition: usize,
    rank: usize,
    replica: u64,
    size: Amounts,
}

struct Assignment {
    topic: Uuid,
    number: i32,
    brokers: Vec<(i32, Domain)>,
}

struct Planner {
    placement: Placement,
    room: Room,
    hosts: Vec<Host>,
    partitions: Vec<Assignment>,
    mean: Amounts,
    tolerance: Amounts,
    moves: Vec<Move>,
}

/// Plans moves among the active, live brokers that neither worsen a partition's spread over racks nor
/// use a disk's headroom. Skips partitions that are being reassigned or lack a replica. Moves of the
/// same partition must run in order.
pub fn balance(table: &Table, live: &BTreeSet<i32>, usage: &Usage) -> Vec<Move> {
    if !usage.awaited.is_disjoint(live) {
        return Vec::new();
    }
    let mut planner = Planner::new(table, live, usage);
    loop {
        let before = planner.moves.len();
        for measure in [BYTES, TRAFFIC, COUNT] {
            planner.even_out(measure);
        }
        if planner.moves.len() == before {
            return planner.moves;
        }
    }
}

impl Planner {
    fn new(table: &Table, live: &BTreeSet<i32>, usage: &Usage) -> Planner {
        let open = |id, broker: &Broker| broker.is_active() && live.contains(&id);
        let placement = Placement::of(table, open);
        let domain = |id| placement.domain(id).unwrap_or_default();
        let mut hosts = Vec::from_iter(placement.open_brokers().map(|id| {
            let capacity = usage
                .disks
                .get(&id)
                .map_or(1, |disk| disk.capacity().max(1));
            Host {
                id,
                domain: domain(id),
                load: [0.0; 3],
                capacity: [capacity as f64, 1.0, 1.0],
                movable: Vec::new(),
            }
        }));
        let mut partitions = Vec::new();
        for (topic, number, partition) in table.partitions() {
            let load = usage.load(topic.id, number);
            let bytes = if load.bytes < NEGLIGIBLE_BYTES {
                0
            } else {
                load.bytes
            };
            let size = [bytes as f64, load.rate as f64, 1.0];
            let replicas = partition.target();
            let may_move = partition.reassign.is_none()
                && replicas
                    .iter()
                    .all(|one| !one.lost && live.contains(&one.broker));
            for (rank, replica) in replicas.iter().enumerate() {
                let Ok(at) = hosts.binary_search_by_key(&replica.broker, |host| host.id) else {
                    continue;
                };
                add(&mut hosts[at].load, size, 1.0);
                let movable = Movable {
                    partition: partitions.len(),
                    rank,
                    replica: replica.id,
                    size,
                };
                hosts[at].movable.extend(may_move.then_some(movable));
            }
            let brokers = replicas
                .iter()
                .map(|one| (one.broker, domain(one.broker)))
                .collect();
            partitions.push(Assignment {
                topic: topic.id,
                number,
                brokers,
            });
        }
        let mean = [BYTES, TRAFFIC, COUNT].map(|measure| {
            let load: f64 = hosts.iter().map(|host| host.load[measure]).sum();
            load / hosts.iter().map(|host| host.capacity[measure]).sum::<f64>()
        });
        let traffic = (mean[TRAFFIC] * TRAFFIC_TOLERANCE).max(TRAFFIC_TOLERANCE_MIN);
        // While a broker reports nothing, only the counts can be compared.
        let tolerance = match usage.covers(&placement.open_brokers().collect()) {
            true => [DISK_TOLERANCE, traffic, 1.0],
            false => [f64::INFINITY, f64::INFINITY, 1.0],
        };
        Planner {
            placement,
            room: Room::of(table, usage),
            hosts,
            partitions,
            mean,
            tolerance,
            moves: Vec::new(),
        }
    }

    /// Moves replicas from the highest brokers to the lowest ones that can take them.
    fn even_out(&mut self, measure: usize) {
        let count = self.hosts.len();
        let mut is_exhausted = vec![false; count * count];
        'moves: while self.moves.len() < BALANCE_MOVES_MAX {
            let levels = Vec::from_iter(self.hosts.iter().map(|host| host.level(measure)));
            let mut order = Vec::from_iter(0..count);
            order.sort_by(|a, b| levels[*a].total_cmp(&levels[*b]));
            for &from in order.iter().rev() {
                for &to in &order {
                    if levels[from] - levels[to] <= self.tolerance[measure] {
                        break;
                    }
                    if is_exhausted[from * count + to] {
                        continue;
                    }
                    if let Some(at) = self.best(measure, &self.hosts[from], &self.hosts[to]) {
                        self.apply(from, at, to);
                        continue 'moves;
                    }
                    is_exhausted[from * count + to] = true;
                }
            }
            return;
        }
    }

    /// The position of the replica that is best moved between two brokers.
    fn best(&self, measure: usize, from: &Host, to: &Host) -> Option<usize> {
        // The amount that would make the two brokers equal.
        let gap = from.level(measure) - to.level(measure);
        let ideal = gap / (from.capacity[measure].recip() + to.capacity[measure].recip());
        // A larger replica would mostly swap their levels, and noise would then move it back.
        let most = ideal * (2.0 - self.tolerance[measure] / gap);
        let least = SIGNIFICANT_SHARE * from.load[measure] / from.load[COUNT];
        let change = |measure, one: &Movable| {
            self.cost_change(measure, from, -one.size[measure])
                + self.cost_change(measure, to, one.size[measure])
        };
        let candidates = from.movable.iter().enumerate().filter(|(_, one)| {
            (least..=most).contains(&one.size[measure])
                && self.keeps_spread(one, from, to)
                && (measure == COUNT || change(measure, one) < -EPSILON)
                && (0..measure).all(|prior| change(prior, one) <= EPSILON)
                && self
                    .room
                    .fits(to.id, one.size[BYTES] as u64, Limit::Headroom)
        });
        let best = match measure {
            // Few large moves disturb the counts least.
            BYTES => candidates.min_by_key(|(_, one)| {
                let excess = one.size[BYTES] - ideal;
                (excess > 0.0, excess.abs() as u64, one.rank == 0)
            }),
            TRAFFIC => candidates.min_by_key(|(_, one)| {
                let rate = one.size[TRAFFIC];
                (
                    rate > ideal,
                    (one.size[BYTES] / rate) as u64,
                    Reverse(rate as u64),
                )
            }),
            // The smallest replica, then the one that best balances its topic.
            _ => candidates.min_by_key(|(_, one)| {
                let topic = self.partitions[one.partition].topic;
                let on = |host: &Host| self.placement.replicas_of(topic, host.id) as i64;
                let magnitude = (one.size[BYTES] / (from.capacity[BYTES] / 10_000.0)) as u64;
                (
                    magnitude.checked_ilog2(),
                    on(to) - on(from),
                    one.rank == 0,
                    one.replica,
                )
            }),
        };
        best.map(|(at, _)| at)
    }

    /// How the cost of a broker changes if it gains `amount`.
    fn cost_change(&self, measure: usize, host: &Host, amount: f64) -> f64 {
        let (capacity, tolerance) = (host.capacity[measure], self.tolerance[measure]);
        if tolerance.is_infinite() {
            return 0.0;
        }
        let cost = |load: f64| {
            // Band 0 is centred on the mean, and band N has the slope N.
            let position = (load / capacity - self.mean[measure]) / tolerance + 0.5;
            let band = position.floor();
            band * (position - (band + 1.0) / 2.0) * tolerance * capacity
        };
        cost(host.load[measure] + amount) - cost(host.load[measure])
    }

    fn keeps_spread(&self, one: &Movable, from: &Host, to: &Host) -> bool {
        let brokers = &self.partitions[one.partition].brokers;
        let within = |host: &Host| {
            brokers
                .iter()
                .filter(|(_, domain)| *domain == host.domain)
                .count()
        };
        brokers.iter().all(|(id, _)| *id != to.id)
            && (from.domain == to.domain || within(to) < within(from))
    }

    fn apply(&mut self, from: usize, at: usize, to: usize) {
        let one = self.hosts[from].movable.remove(at);
        add(&mut self.hosts[from].load, one.size, -1.0);
        add(&mut self.hosts[to].load, one.size, 1.0);
        let (from, to) = (&self.hosts[from], &self.hosts[to]);
        let partition = &mut self.partitions[one.partition];
        partition.brokers[one.rank] = (to.id, to.domain);
        self.room.take(to.id, one.size[BYTES] as u64);
        self.placement
            .move_replica(partition.topic, from.id, to.id, one.rank == 0);
        self.moves.push(Move {
            topic: partition.topic,
            partition: partition.number,
            replica: one.replica,
            from: from.id,
            to: to.id,
            reason: MoveReason::Balance,
        });
    }
}

fn add(load: &mut Amounts, size: Amounts, factor: f64) {
    for (load, size) in load.iter_mut().zip(size) {
        *load += size * factor;
    }
}
