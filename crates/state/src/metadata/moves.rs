//! Plans moves for replicas that are lost, on offline or decommissioning brokers, or poorly spread.
//!
//! A move replaces one replica, and a partition has one reassignment at a time. Plans are complete
//! and sorted by urgency. [`admit`] applies the concurrency limits, so planning is stateless.
//! Catch-up and membership changes are the Raft group's job.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use timberline_proto::v1;
use uuid::Uuid;

use super::placement::{Domain, Overfull, Placement, majority};
use super::space::{Limit, NEGLIGIBLE_BYTES, Room, Shortage, Usage};
use super::table::{Broker, BrokerState, OperationResult, Partition, Replica, Table};

/// Maximum concurrent reassignments in the cluster. Repairs count, but may exceed it.
pub const MOVES_MAX: usize = 8;
/// Maximum concurrent incoming replicas per broker.
pub const MOVES_PER_BROKER_MAX: usize = 2;
/// Maximum concurrent repairs per receiving broker. They do not wait for other moves.
pub const REPAIRS_PER_BROKER_MAX: usize = 8;

/// Broker liveness and disk use, as known locally.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// Brokers that are connected.
    pub live: &'a BTreeSet<i32>,
    /// Brokers offline for so long that their replicas must be rebuilt elsewhere.
    pub gone: &'a BTreeSet<i32>,
    pub usage: &'a Usage,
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
    /// The replica's broker has more load than other brokers.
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
        operation.is_some_and(|operation| {
            match operation.ended.as_ref().map(|ended| ended.result) {
                Some(OperationResult::Cancelled | OperationResult::Failed) => true,
                // Reactivating a broker is what cancels its decommissioning.
                Some(OperationResult::Superseded) => {
                    let broker = operation.broker.and_then(|id| table.brokers().get(&id));
                    broker.is_some_and(|broker| broker.state != BrokerState::Decommissioning)
                }
                _ => false,
            }
        })
    };
    let stuck = table.partitions().filter(|(_, _, partition)| {
        let mut adding = partition.adding().peekable();
        adding.peek().is_some() && is_cancelled(partition) || adding.any(bad)
    });
    stuck.map(|(topic, number, _)| (topic.id, number)).collect()
}

/// Returns the reassignments that no longer fit, each with the broker that it would fill.
pub fn overflowing(table: &Table, usage: &Usage) -> Vec<(Uuid, i32, i32)> {
    let room = std::cell::LazyCell::new(|| Room::of(table, usage));
    let found = table.partitions().filter_map(|(topic, number, partition)| {
        let full = partition.adding().find(|new| room.overflows(new.broker))?;
        (usage.load(topic.id, number).bytes >= NEGLIGIBLE_BYTES).then_some((
            topic.id,
            number,
            full.broker,
        ))
    });
    found.collect()
}

/// Returns a stuck replica whose replacement would fit in its place, while all other replicas are in
/// sync. Once it is removed, the partition grows back to its replication factor.
pub fn discardable(
    table: &Table,
    view: View<'_>,
    in_sync: impl Fn(Uuid, i32) -> Vec<i32>,
) -> Option<(Uuid, i32, u64)> {
    let View { live, usage, .. } = view;
    // One at a time, because each counts on the free space.
    if usage.stuck.is_empty() || table.partitions().any(|(.., at)| at.reassign.is_some()) {
        return None;
    }
    let room = Room::of(table, usage);
    table.partitions().find_map(|(topic, number, partition)| {
        let replicas = &partition.replicas;
        let stuck = replicas.iter().find(|one| usage.stuck.contains(&one.id))?;
        let in_sync = in_sync(topic.id, number);
        let is_ready = |one: &Replica| {
            let is_active = table
                .brokers()
                .get(&one.broker)
                .is_some_and(Broker::is_active);
            is_active
                && live.contains(&one.broker)
                && in_sync.contains(&one.broker) == (one.id != stuck.id)
        };
        // The room already accounts for what the replica lacks.
        let stored = usage.disks.get(&stuck.broker)?.replicas.get(&stuck.id)?;
        let surplus = stored.saturating_sub(usage.load(topic.id, number).bytes) as i64;
        let fits = room.available(stuck.broker, Limit::Headroom) + surplus >= 0;
        let regrows = replicas.len() >= 3 && replicas.len() as i32 == topic.replication_factor;
        (fits && regrows && replicas.iter().all(is_ready)).then_some((topic.id, number, stuck.id))
    })
}

/// The IDs of the replicas that would remain after a result of [`discardable`] is removed.
pub fn other_replicas(
    table: &Table,
    (topic, number, replica): (Uuid, i32, u64),
) -> impl Iterator<Item = u64> {
    let partition = table.topic(topic).and_then(|topic| topic.partition(number));
    let replicas = partition
        .into_iter()
        .flat_map(|partition| partition.replicas.iter());
    replicas
        .map(|other| other.id)
        .filter(move |id| *id != replica)
}

/// The repairs that are due.
#[derive(Debug, Default)]
pub struct Repairs {
    /// By urgency, at most one per partition.
    pub moves: Vec<Move>,
    /// The replicas that fit nowhere, by partition, each with its current broker.
    pub shortages: BTreeMap<(Uuid, i32), (i32, Shortage)>,
}

/// Plans the repair of each live broker's loss in turn. `None` unless all have reported their disks.
pub fn repair_room(table: &Table, view: View<'_>) -> Option<v1::RepairRoom> {
    if !view.usage.covers(view.live) {
        return None;
    }
    let mut hosted: BTreeMap<i32, Vec<_>> = BTreeMap::new();
    // With fewer than three replicas, no majority would be left to repair the partition.
    for (topic, number, partition) in table.partitions().filter(|(.., at)| at.target().len() >= 3) {
        for (rank, replica) in partition.target().iter().enumerate() {
            hosted.entry(replica.broker).or_default().push((
                topic,
                number,
                partition.target(),
                rank,
            ));
        }
    }
    let (mut planner, mut result) = (RepairPlanner::new(table, view), v1::RepairRoom::default());
    let room = planner.room.clone();
    for (broker, replicas) in hosted {
        let mut moved = Vec::new();
        for (topic, number, replicas, rank) in replicas {
            let bytes = view.usage.load(topic.id, number).bytes;
            match planner.elsewhere((topic.id, bytes), replicas, rank) {
                Some((_, Ok(to))) => {
                    planner.room.take(to, bytes);
                    planner.placement.move_replica(topic.id, broker, to, false);
                    moved.push((topic.id, to));
                }
                Some((_, Err(_))) => {
                    *result.missing_bytes.entry(broker).or_default() += bytes.max(1) as i64
                }
                None => result.without_spare.push(broker),
            }
        }
        planner.room.clone_from(&room);
        for (topic, to) in moved {
            planner.placement.move_replica(topic, to, broker, false);
        }
    }
    if table.brokers().len() <= 3 {
        result.without_spare = table.brokers().keys().copied().collect();
    }
    result.without_spare.dedup();
    Some(result)
}

/// Plans repairs. Skips partitions being reassigned or without a majority.
pub fn repairs(table: &Table, view: View<'_>) -> Repairs {
    let mut healing = RepairPlanner::new(table, view);
    for reason in [
        MoveReason::Lost,
        MoveReason::Gone,
        MoveReason::Decommission,
        MoveReason::Spread,
    ] {
        healing.pass(reason);
    }
    healing.repairs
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
    room: Room,
    repairs: Repairs,
}

/// A partition's topic and size in bytes.
type Subject = (Uuid, u64);
/// The rank of a replica to replace, and its destination.
type Choice = Option<(usize, Result<i32, Shortage>)>;

impl<'a> RepairPlanner<'a> {
    fn new(table: &'a Table, view: View<'a>) -> Self {
        let open = |id, broker: &Broker| broker.is_active() && view.live.contains(&id);
        RepairPlanner {
            table,
            view,
            placement: Placement::of(table, open),
            paused: rack_is_gone(table, view),
            domains: domains(table),
            room: Room::of(table, view.usage),
            repairs: Repairs::default(),
        }
    }

    fn pass(&mut self, reason: MoveReason) {
        let planned: HashSet<(Uuid, i32)> = self.repairs.moves.iter().map(Move::key).collect();
        for (topic, number, partition) in self.table.partitions() {
            if partition.reassign.is_some()
                || planned.contains(&(topic.id, number))
                || !self.can_change(partition)
            {
                continue;
            }
            let replicas = &partition.replicas;
            let bytes = self.view.usage.load(topic.id, number).bytes;
            let subject = (topic.id, bytes);
            let found = match reason {
                MoveReason::Lost => self.lost(subject, replicas),
                MoveReason::Gone => self.gone(subject, replicas),
                MoveReason::Decommission => self.leaving(subject, replicas),
                MoveReason::Spread | MoveReason::Balance => self.spread(subject, replicas),
            };
            let Some((rank, to)) = found else { continue };
            let replica = replicas[rank];
            let to = match to {
                Ok(to) => to,
                Err(shortage) => {
                    let entry = self.repairs.shortages.entry((topic.id, number));
                    entry.or_insert((replica.broker, shortage));
                    continue;
                }
            };
            self.room.take(to, bytes);
            self.placement
                .move_replica(topic.id, replica.broker, to, rank == 0);
            self.repairs.moves.push(Move {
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

    /// Recreates a lost replica once its broker is active: there, unless the new disk is too small.
    fn lost(&self, subject: Subject, replicas: &[Replica]) -> Choice {
        let may = |replica: &Replica| {
            let broker = self.table.brokers().get(&replica.broker);
            self.is_live(replica.broker) && broker.is_some_and(Broker::is_active)
        };
        let rank = replicas.iter().position(|one| one.lost && may(one))?;
        let (broker, bytes) = (replicas[rank].broker, subject.1);
        if self.room.fits(broker, bytes, Limit::Margin) {
            return Some((rank, Ok(broker)));
        }
        if self.view.usage.awaited.contains(&broker) {
            return None;
        }
        let rack = self.table.brokers().get(&broker)?.rack.clone();
        self.elsewhere(subject, replicas, rank)
            .or(Some((rank, Err(Shortage { rack, bytes }))))
    }

    /// Moves a replica off a dead broker. A drained broker is expected to return.
    fn gone(&self, subject: Subject, replicas: &[Replica]) -> Choice {
        if self.paused {
            return None;
        }
        let is_gone = |one: &Replica| {
            let broker = self.table.brokers().get(&one.broker);
            self.view.gone.contains(&one.broker)
                && broker.is_none_or(|broker| broker.state != BrokerState::Draining)
        };
        let mut ranks = replicas.iter();
        let rank = ranks.position(|one| is_gone(one) && !self.is_live(one.broker))?;
        self.elsewhere(subject, replicas, rank)
    }

    /// With three or more racks, no rack may gain a majority.
    fn elsewhere(&self, subject: Subject, replicas: &[Replica], rank: usize) -> Choice {
        let spread = self.placement.spread(&others(replicas, rank));
        let most = majority(replicas.len());
        let three = self.domains >= 3;
        self.choose(subject, replicas, rank, |domain| {
            !three || spread[domain] + 1 < most
        })
    }

    fn leaving(&self, subject: Subject, replicas: &[Replica]) -> Choice {
        let leaves = |one: &Replica| {
            let broker = self.table.brokers().get(&one.broker);
            broker.is_none_or(|broker| broker.state == BrokerState::Decommissioning)
        };
        let rank = replicas.iter().position(leaves)?;
        self.choose(subject, replicas, rank, |_| true)
    }

    /// Picks a replica to move out of the fullest domain, choosing the preferred leader last.
    fn spread(&self, subject: Subject, replicas: &[Replica]) -> Choice {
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
        self.choose(subject, replicas, rank, |to| spread[to] + 1 < most)
    }

    /// Chooses a new broker for the replica at `rank`.
    fn choose(
        &self,
        subject: Subject,
        replicas: &[Replica],
        rank: usize,
        allow: impl Fn(Domain) -> bool,
    ) -> Choice {
        let others = others(replicas, rank);
        let from = replicas[rank].broker;
        let allow = |broker, domain| broker != from && allow(domain);
        let to = self.room.choose(&self.placement, subject, &others, allow)?;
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

/// Whether a reassignment of this partition restores its redundancy.
pub fn is_repair(partition: &Partition, live: &BTreeSet<i32>) -> bool {
    let mut replicas = partition.replicas.iter();
    replicas.any(|replica| replica.lost || !live.contains(&replica.broker))
}

/// Returns the moves that fit the concurrency limits. Only the first move of a partition may begin.
pub fn admit(table: &Table, live: &BTreeSet<i32>, plan: &[Move]) -> Vec<Move> {
    let mut in_flight = 0;
    // All replicas that each broker receives, and the repairs among them.
    let mut receiving: BTreeMap<i32, (usize, usize)> = BTreeMap::new();
    for (_, _, partition) in table.partitions() {
        in_flight += usize::from(partition.reassign.is_some());
        for replica in partition.adding() {
            let (receives, repairs) = receiving.entry(replica.broker).or_default();
            *receives += 1;
            *repairs += usize::from(is_repair(partition, live));
        }
    }
    let mut admitted = Vec::new();
    let (mut seen, mut deferred) = (HashSet::new(), HashSet::new());
    for one in plan {
        let (receives, repairs) = receiving.entry(one.to).or_default();
        let is_urgent = one.reason <= MoveReason::Gone;
        let fits = match is_urgent {
            true => *repairs < REPAIRS_PER_BROKER_MAX,
            false => in_flight < MOVES_MAX && *receives < MOVES_PER_BROKER_MAX,
        };
        // A balancing move is an improvement only after the earlier moves of its brokers.
        let is_early = one.reason == MoveReason::Balance
            && (deferred.contains(&one.from) || deferred.contains(&one.to));
        if seen.insert(one.key()) && !is_early && fits {
            *repairs += usize::from(is_urgent);
            *receives += 1;
            in_flight += 1;
            admitted.push(*one);
        } else {
            deferred.extend([one.from, one.to]);
        }
    }
    admitted
}
