//! Plans moves for replicas that are lost, on offline or decommissioning brokers, or poorly spread,
//! and for rebalancing on request.
//!
//! A move replaces one replica, and a partition has one reassignment at a time. Plans are complete
//! and sorted by urgency. [`admit`] applies the concurrency limits, so planning is stateless.
//! Catch-up and membership changes are the Raft group's job.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use uuid::Uuid;

use super::placement::{Domain, Overfull, Placement, majority};
use super::table::{Broker, BrokerState, OperationResult, Partition, Replica, Table, Topic};

/// Maximum concurrent reassignments in the cluster.
pub const MOVES_MAX: usize = 8;
/// Maximum concurrent incoming replicas per broker.
pub const MOVES_PER_BROKER_MAX: usize = 2;
/// Maximum moves per balancing plan.
pub const BALANCE_MOVES_MAX: usize = 1000;
/// Largest difference in replica counts that still counts as balanced.
const BALANCE_TOLERANCE: usize = 1;

/// Broker liveness, as known locally.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// Brokers that are connected.
    pub live: &'a BTreeSet<i32>,
    /// Brokers offline for so long that their replicas must be rebuilt elsewhere.
    pub gone: &'a BTreeSet<i32>,
}

/// Why a replica should move; the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// The broker restarted without the replica's data.
    Lost,
    /// The replica's broker has been offline for too long.
    Gone,
    /// The replica's broker is being decommissioned.
    Decommission,
    /// The failure domain holds more of the partition's replicas than necessary.
    Spread,
    /// The replica's broker hosts more replicas than other brokers.
    Balance,
}

/// One replica to be replaced by a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    pub topic: Uuid,
    pub partition: i32,
    /// The ID of the replica to remove.
    pub replica: u64,
    pub from: i32,
    /// The destination broker. Equal to `from` if only the disk was lost.
    pub to: i32,
    pub reason: MoveReason,
}

/// A partition whose replicas could be spread more evenly across failure domains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub topic: Uuid,
    pub partition: i32,
    /// The rack that holds more replicas than necessary.
    pub rack: String,
    pub replicas: usize,
    /// Whether the rack has a majority of the replicas, so that losing it stops the partition
    /// (INV-10).
    pub majority: bool,
}

/// Partitions that could be spread better across active brokers, including offline ones.
pub fn violations(table: &Table) -> Vec<Violation> {
    let placement = Placement::new(table.brokers(), |_, broker| broker.is_active());
    let all = table.partitions().filter_map(|(topic, number, partition)| {
        let brokers = brokers_of(partition.target());
        let overfull = placement.overfull(&brokers)?;
        Some(Violation {
            topic: topic.id,
            partition: number,
            rack: placement.rack(overfull.domain).to_owned(),
            replicas: overfull.replicas,
            majority: overfull.replicas >= majority(brokers.len()),
        })
    });
    all.collect()
}

fn brokers_of(replicas: &[Replica]) -> Vec<i32> {
    replicas.iter().map(|replica| replica.broker).collect()
}

/// Whether a multi-broker rack is entirely offline. Rebuilding its replicas would only load the
/// remaining brokers.
fn rack_is_gone(table: &Table, view: View<'_>) -> bool {
    let mut racks: BTreeMap<&str, (usize, bool)> = BTreeMap::new();
    for (id, broker) in table.brokers() {
        if !broker.rack.is_empty() && broker.state != BrokerState::Decommissioning {
            let (brokers, lives) = racks.entry(&broker.rack).or_default();
            *brokers += 1;
            *lives |= view.live.contains(id);
        }
    }
    let mut racks = racks.values();
    racks.any(|(brokers, lives)| *brokers > 1 && !lives)
}

/// Returns the reassignments to roll back: those that were cancelled, and those whose target broker
/// is gone, is leaving or has lost the replica.
pub fn stuck(table: &Table, view: View<'_>) -> Vec<(Uuid, i32)> {
    let bad = |replica: &Replica| {
        replica.lost
            || view.gone.contains(&replica.broker) && !view.live.contains(&replica.broker)
            || table
                .brokers()
                .get(&replica.broker)
                .is_none_or(|broker| broker.state == BrokerState::Decommissioning)
    };
    let is_cancelled = |partition: &Partition| {
        let change = partition.reassign.as_ref();
        let operation = change.and_then(|change| table.operations().get(change.operation?));
        let ended = operation.and_then(|operation| operation.ended.as_ref());
        ended.is_some_and(|ended| ended.result == OperationResult::Cancelled)
    };
    let stuck = table.partitions().filter(|(_, _, partition)| {
        let mut adding = partition.adding().peekable();
        adding.peek().is_some() && is_cancelled(partition) || adding.any(bad)
    });
    stuck.map(|(topic, number, _)| (topic.id, number)).collect()
}

/// Repair moves by urgency, at most one per partition. Skips partitions being reassigned or without
/// a majority.
pub fn repair_moves(table: &Table, view: View<'_>) -> Vec<Move> {
    let open = |id, broker: &Broker| broker.is_active() && view.live.contains(&id);
    let mut healing = RepairPlanner {
        table,
        view,
        placement: Placement::of(table, open),
        paused: rack_is_gone(table, view),
        domains: domains(table),
        moves: Vec::new(),
    };
    for reason in [
        MoveReason::Lost,
        MoveReason::Gone,
        MoveReason::Decommission,
        MoveReason::Spread,
    ] {
        healing.pass(reason);
    }
    healing.moves
}

/// Counts the failure domains of the brokers that are not leaving the cluster.
fn domains(table: &Table) -> usize {
    let stays = |_, broker: &Broker| broker.state != BrokerState::Decommissioning;
    Placement::new(table.brokers(), stays).open_domains()
}

struct RepairPlanner<'a> {
    table: &'a Table,
    view: View<'a>,
    placement: Placement,
    /// Whether rebuilding replicas on other brokers is paused because a whole rack is offline.
    paused: bool,
    /// The number of failure domains, including offline ones.
    domains: usize,
    moves: Vec<Move>,
}

impl RepairPlanner<'_> {
    fn pass(&mut self, reason: MoveReason) {
        let planned: HashSet<(Uuid, i32)> = self.moves.iter().map(Move::key).collect();
        for (topic, number, partition) in self.table.partitions() {
            if partition.reassign.is_some()
                || planned.contains(&(topic.id, number))
                || !self.can_change(partition)
            {
                continue;
            }
            let replicas = &partition.replicas;
            let found = match reason {
                MoveReason::Lost => self.lost(replicas),
                MoveReason::Gone => self.gone(topic, replicas),
                MoveReason::Decommission => self.leaving(topic, replicas),
                MoveReason::Spread | MoveReason::Balance => self.spread(topic, replicas),
            };
            let Some((rank, to)) = found else { continue };
            let replica = replicas[rank];
            self.placement
                .move_replica(topic.id, replica.broker, to, rank == 0);
            self.moves.push(Move {
                topic: topic.id,
                partition: number,
                replica: replica.id,
                from: replica.broker,
                to,
                reason,
            });
        }
    }

    fn is_live(&self, broker: i32) -> bool {
        self.view.live.contains(&broker)
    }

    /// Whether a majority is online to commit a change.
    fn can_change(&self, partition: &Partition) -> bool {
        let replicas = partition.replicas.iter();
        let usable = replicas.filter(|replica| !replica.lost && self.is_live(replica.broker));
        usable.count() >= majority(partition.replicas.len())
    }

    /// Recreates a lost replica on the same broker, once that broker is active.
    fn lost(&self, replicas: &[Replica]) -> Option<(usize, i32)> {
        let may = |replica: &Replica| {
            let broker = self.table.brokers().get(&replica.broker);
            self.is_live(replica.broker) && broker.is_some_and(Broker::is_active)
        };
        let rank = replicas.iter().position(|one| one.lost && may(one))?;
        Some((rank, replicas[rank].broker))
    }

    /// Moves a replica off a dead broker. With three or more racks, no rack may gain a majority.
    fn gone(&self, topic: &Topic, replicas: &[Replica]) -> Option<(usize, i32)> {
        if self.paused {
            return None;
        }
        let is_gone = |one: &Replica| self.view.gone.contains(&one.broker);
        let mut ranks = replicas.iter();
        let rank = ranks.position(|one| is_gone(one) && !self.is_live(one.broker))?;
        let spread = self.placement.spread(&others(replicas, rank));
        let most = majority(replicas.len());
        let three = self.domains >= 3;
        self.choose(topic, replicas, rank, |domain| {
            !three || spread[domain] + 1 < most
        })
    }

    fn leaving(&self, topic: &Topic, replicas: &[Replica]) -> Option<(usize, i32)> {
        let leaves = |one: &Replica| {
            let broker = self.table.brokers().get(&one.broker);
            broker.is_none_or(|broker| broker.state == BrokerState::Decommissioning)
        };
        let rank = replicas.iter().position(leaves)?;
        self.choose(topic, replicas, rank, |_| true)
    }

    /// Picks a replica to move out of the fullest domain, choosing the preferred leader last.
    fn spread(&self, topic: &Topic, replicas: &[Replica]) -> Option<(usize, i32)> {
        let brokers = brokers_of(replicas);
        let Overfull {
            domain,
            replicas: most,
            ..
        } = self.placement.overfull(&brokers)?;
        let rank = brokers
            .iter()
            .rposition(|&broker| self.placement.domain(broker) == Some(domain))?;
        let spread = self.placement.spread(&brokers);
        self.choose(topic, replicas, rank, |to| spread[to] + 1 < most)
    }

    /// Chooses a new broker for the replica at `rank`.
    fn choose(
        &self,
        topic: &Topic,
        replicas: &[Replica],
        rank: usize,
        allow: impl Fn(Domain) -> bool,
    ) -> Option<(usize, i32)> {
        let others = others(replicas, rank);
        let from = replicas[rank].broker;
        let allow = |broker, domain| broker != from && allow(domain);
        let to = self.placement.choose(topic.id, &others, allow)?;
        Some((rank, to))
    }
}

fn others(replicas: &[Replica], rank: usize) -> Vec<i32> {
    let others = replicas.iter().enumerate().filter(|(at, _)| *at != rank);
    others.map(|(_, replica)| replica.broker).collect()
}

impl Move {
    fn key(&self) -> (Uuid, i32) {
        (self.topic, self.partition)
    }
}

/// Returns the moves that fit the concurrency limits.
pub fn admit(table: &Table, plan: &[Move]) -> Vec<Move> {
    let mut in_flight = 0;
    let mut receiving: BTreeMap<i32, usize> = BTreeMap::new();
    for (_, _, partition) in table.partitions() {
        in_flight += usize::from(partition.reassign.is_some());
        for replica in partition.adding() {
            *receiving.entry(replica.broker).or_default() += 1;
        }
    }
    let mut admitted = Vec::new();
    for one in plan {
        if in_flight >= MOVES_MAX {
            break;
        }
        let receives = receiving.entry(one.to).or_default();
        if *receives < MOVES_PER_BROKER_MAX {
            *receives += 1;
            in_flight += 1;
            admitted.push(*one);
        }
    }
    admitted
}

/// Plans up to [`BALANCE_MOVES_MAX`] moves that balance active, live brokers without worsening rack
/// spread. Skips partitions being reassigned or with an offline replica.
pub fn balance(table: &Table, live: &BTreeSet<i32>) -> Vec<Move> {
    let open = |id, broker: &Broker| broker.is_active() && live.contains(&id);
    let mut balance = Balance {
        placement: Placement::of(table, open),
        movable: BTreeMap::new(),
    };
    for (topic, number, partition) in table.partitions() {
        let whole = partition.replicas.iter();
        if partition.reassign.is_some() || !whole.clone().all(|one| live.contains(&one.broker)) {
            continue;
        }
        for (rank, replica) in whole.enumerate() {
            let movable = Movable {
                topic: topic.id,
                number,
                rank,
                replica: *replica,
                partition,
            };
            let of = balance.movable.entry(replica.broker).or_default();
            of.push(movable);
        }
    }
    let mut moves = Vec::new();
    while moves.len() < BALANCE_MOVES_MAX {
        match balance.next() {
            Some(one) => moves.push(one),
            None => break,
        }
    }
    moves
}

struct Balance<'a> {
    placement: Placement,
    /// Replicas of partitions that are not moved yet, by broker.
    movable: BTreeMap<i32, Vec<Movable<'a>>>,
}

#[derive(Clone, Copy)]
struct Movable<'a> {
    topic: Uuid,
    number: i32,
    rank: usize,
    replica: Replica,
    partition: &'a Partition,
}

impl<'a> Balance<'a> {
    /// The next move, from a broker with many replicas to a broker with few.
    fn next(&mut self) -> Option<Move> {
        let mut brokers: Vec<i32> = self.placement.open_brokers().collect();
        brokers.sort_by_key(|&broker| (self.placement.replicas(broker), broker));
        for &from in brokers.iter().rev() {
            for &to in &brokers {
                if self.placement.replicas(from) <= self.placement.replicas(to) + BALANCE_TOLERANCE
                {
                    break;
                }
                if let Some(found) = self.best(from, to) {
                    return Some(self.take(found, to));
                }
            }
        }
        None
    }

    /// The replica whose move best balances its topic, avoiding preferred leaders on ties.
    fn best(&self, from: i32, to: i32) -> Option<Movable<'a>> {
        let movable = self.movable.get(&from)?.iter();
        let fits = movable.filter(|one| self.fits(one, to));
        let gain = |one: &Movable<'_>| {
            let on = |broker| self.placement.replicas_of(one.topic, broker);
            on(from) as i64 - on(to) as i64
        };
        fits.copied().max_by_key(|one| {
            let first = std::cmp::Reverse((one.replica.id, one.number));
            (gain(one), one.rank > 0, first)
        })
    }

    fn fits(&self, one: &Movable<'_>, to: i32) -> bool {
        let brokers = brokers_of(&one.partition.replicas);
        let domain = |broker| self.placement.domain(broker);
        let (Some(source), Some(destination)) = (domain(one.replica.broker), domain(to)) else {
            return false;
        };
        let spread = self.placement.spread(&brokers);
        !brokers.contains(&to) && (source == destination || spread[destination] < spread[source])
    }

    fn take(&mut self, one: Movable<'_>, to: i32) -> Move {
        let planned = Move {
            topic: one.topic,
            partition: one.number,
            replica: one.replica.id,
            from: one.replica.broker,
            to,
            reason: MoveReason::Balance,
        };
        let leads = one.rank == 0;
        self.placement
            .move_replica(planned.topic, planned.from, to, leads);
        for movable in self.movable.values_mut() {
            movable.retain(|other| (other.topic, other.number) != planned.key());
        }
        planned
    }
}
