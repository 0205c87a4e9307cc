//! Pure functions for leader balancing and for the impact of losing a broker or rack.
//!
//! Current leadership never enters the metadata log. The cluster metadata stores only the
//! *preferred* leader.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use uuid::Uuid;

use super::leader_racks::Ranking;
use super::placement::{Placement, majority};
use super::table::{Broker, Partition, Replica, Table, Topic};

/// Maximum transfers per reconciliation pass.
pub const LEADER_MOVES_MAX: usize = 256;
/// A broker is recovering while more than this many of its replicas, and this share, are out of sync.
const LAGGING_MIN: usize = 2;
const LAGGING_PERCENT: usize = 2;

/// A planned leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderMove {
    pub topic: Uuid,
    pub partition: i32,
    pub from: i32,
    pub to: i32,
}

/// Plans transfers from draining or decommissioning brokers to the least loaded in-sync replica,
/// then back to in-sync preferred leaders, or else to a better leader rack. A partition being
/// reassigned keeps its leader unless that broker is draining.
pub fn leader_moves(
    table: &Table,
    leaders: &HashMap<(Uuid, i32), i32>,
    in_sync: impl Fn(Uuid, i32) -> Vec<i32>,
    live: &BTreeSet<i32>,
) -> Vec<LeaderMove> {
    let may_lead = |broker: i32| {
        let known = table.brokers().get(&broker);
        live.contains(&broker) && known.is_some_and(Broker::is_active)
    };
    let mut leads: BTreeMap<i32, usize> = BTreeMap::new();
    for leader in leaders.values() {
        *leads.entry(*leader).or_default() += 1;
    }
    let mut off = Vec::new();
    let mut back = Vec::new();
    for (topic, number, partition) in table.partitions() {
        let Some(&from) = leaders.get(&(topic.id, number)) else {
            continue;
        };
        let active = table.brokers().get(&from).is_some_and(Broker::is_active);
        let preferred = partition.replicas.first().map(|replica| replica.broker);
        let settled = active && (preferred == Some(from) || partition.reassign.is_some());
        if settled {
            continue;
        }
        let in_sync = in_sync(topic.id, number);
        let can = |replica: &&Replica| {
            let broker = replica.broker;
            broker != from && !replica.lost && may_lead(broker) && in_sync.contains(&broker)
        };
        let candidates = partition.replicas.iter().filter(can).map(|at| at.broker);
        let ranking = Ranking::of_topic(table, &topic.name, &topic.config);
        let to = if active {
            // The replicas may have yet to be reordered.
            let is_preferred = |broker: &i32| {
                Some(*broker) == preferred && ranking.rank(*broker) <= ranking.rank(from)
            };
            (ranking.better_than(from, candidates.clone()))
                .or_else(|| candidates.clone().find(is_preferred))
        } else {
            candidates.min_by_key(|id| (ranking.rank(*id), leads.get(id).copied().unwrap_or(0)))
        };
        let Some(to) = to else {
            continue;
        };
        *leads.entry(from).or_default() -= 1;
        *leads.entry(to).or_default() += 1;
        let planned = LeaderMove {
            topic: topic.id,
            partition: number,
            from,
            to,
        };
        if active { &mut back } else { &mut off }.push(planned);
    }
    if !back.is_empty() {
        let recovering = recovering(table, leaders, in_sync);
        back.retain(|planned: &LeaderMove| !recovering.contains(&planned.to));
    }
    off.append(&mut back);
    off.truncate(LEADER_MOVES_MAX);
    off
}

/// The brokers with many replicas out of sync. Catching up keeps their disks too busy for leading.
fn recovering(
    table: &Table,
    leaders: &HashMap<(Uuid, i32), i32>,
    in_sync: impl Fn(Uuid, i32) -> Vec<i32>,
) -> BTreeSet<i32> {
    let mut counts: BTreeMap<i32, (usize, usize)> = BTreeMap::new();
    for (topic, number, partition) in table.partitions() {
        let in_sync = leaders
            .contains_key(&(topic.id, number))
            .then(|| in_sync(topic.id, number));
        for replica in &partition.replicas {
            let (lagging, all) = counts.entry(replica.broker).or_default();
            *lagging += usize::from(
                in_sync
                    .as_ref()
                    .is_some_and(|ids| !ids.contains(&replica.broker)),
            );
            *all += 1;
        }
    }
    counts.retain(|_, (lagging, all)| *lagging > LAGGING_MIN.max(*all * LAGGING_PERCENT / 100));
    counts.into_keys().collect()
}

/// Returns replica orders that balance preferred leaders across active brokers, per topic first.
/// Only the order changes, and only among racks of the same rank.
pub fn balance_preferred(table: &Table) -> Vec<(Uuid, i32, Vec<Replica>)> {
    let mut placement = Placement::of(table, |_, broker| broker.is_active());
    let active: BTreeSet<i32> = placement.open_brokers().collect();
    let mut orders: BTreeMap<(Uuid, i32), Vec<Replica>> = BTreeMap::new();
    for within_topic in [true, false] {
        for (topic, number, partition) in table.partitions() {
            let key = (topic.id, number);
            let replicas = orders.get(&key).map_or(&*partition.replicas, |all| all);
            let Some(first) = replicas.first().copied() else {
                continue;
            };
            if partition.reassign.is_some() || !active.contains(&first.broker) {
                continue;
            }
            let leads = |broker| {
                let of_topic = placement.leaders_of(topic.id, broker);
                let all = placement.leaders(broker);
                match within_topic {
                    true => (of_topic, all),
                    false => (all, of_topic),
                }
            };
            let ranking = Ranking::of_topic(table, &topic.name, &topic.config);
            let rest = replicas.iter().enumerate().skip(1);
            let rest = rest.filter(|(_, replica)| {
                let fits = !replica.lost
                    && active.contains(&replica.broker)
                    && ranking.rank(replica.broker) == ranking.rank(first.broker);
                // Cluster-wide balancing must not unbalance the topic.
                let of_topic = placement.leaders_of(topic.id, replica.broker);
                fits && of_topic < placement.leaders_of(topic.id, first.broker)
            });
            let least = rest.min_by_key(|(_, replica)| leads(replica.broker));
            let Some((rank, to)) = least else { continue };
            if leads(to.broker).0 + 1 < leads(first.broker).0 {
                let mut replicas = replicas.to_vec();
                let to = to.broker;
                replicas.swap(0, rank);
                placement.move_leader(topic.id, first.broker, to);
                orders.insert(key, replicas);
            }
        }
    }
    let is_new = |topic: &Topic, number: i32, partition: &Partition| {
        let replicas = orders.get(&(topic.id, number))?;
        let moved = replicas.first() != partition.replicas.first();
        moved.then(|| (topic.id, number, replicas.clone()))
    };
    let all = table.partitions();
    all.filter_map(|(topic, number, partition)| is_new(topic, number, partition))
        .collect()
}

/// A partition that would lose its majority if a broker stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtRisk {
    pub topic: Uuid,
    pub partition: i32,
    /// The number of in-sync voters that would remain.
    pub remaining: usize,
    /// The number of voters required for a majority.
    pub needed: usize,
}

/// Returns the partitions with a replica on the broker that would have no in-sync majority if the
/// broker stopped now. An empty result means that the broker can stop safely.
pub fn can_stop(
    table: &Table,
    in_sync: impl Fn(Uuid, i32) -> Vec<i32>,
    broker: i32,
) -> Vec<AtRisk> {
    let hosted = table
        .partitions()
        .filter(|(_, _, partition)| partition.hosted_on(broker).next().is_some());
    let at_risk = hosted.filter_map(|(topic, number, partition)| {
        let in_sync = in_sync(topic.id, number);
        let (left, needed) = remaining_without(partition, &in_sync, |one| one == broker)?;
        Some(AtRisk {
            topic: topic.id,
            partition: number,
            remaining: left,
            needed,
        })
    });
    at_risk.collect()
}

/// The replicas that must catch up before another broker may stop.
#[derive(Debug, Default)]
pub struct CatchingUp {
    /// The number of replicas that are lost or not in sync, by live broker.
    pub lagging: BTreeMap<i32, usize>,
    /// The live brokers of partitions that could elect a leader, but have no known one.
    pub unknown: BTreeSet<i32>,
}

/// `in_sync` is `None` for a partition without a known leader.
///
/// Partitions that waiting cannot help are omitted: those with fewer than three replicas, and those
/// that have permanently lost a majority.
pub fn catching_up(
    table: &Table,
    in_sync: impl Fn(Uuid, i32) -> Option<Vec<i32>>,
    live: &BTreeSet<i32>,
) -> CatchingUp {
    let mut found = CatchingUp::default();
    for (topic, number, partition) in table.partitions() {
        let needed = majority(partition.replicas.len());
        let intact = || partition.replicas.iter().filter(|replica| !replica.lost);
        if needed == partition.replicas.len() || intact().count() < needed {
            continue;
        }
        let is_live = |replica: &&Replica| live.contains(&replica.broker);
        let in_sync = in_sync(topic.id, number);
        let may_elect = in_sync.is_none() && intact().filter(is_live).count() >= needed;
        for replica in partition.replicas.iter().filter(is_live) {
            if replica.lost || (in_sync.as_ref()).is_some_and(|ids| !ids.contains(&replica.broker))
            {
                *found.lagging.entry(replica.broker).or_default() += 1;
            }
            found.unknown.extend(may_elect.then_some(replica.broker));
        }
    }
    found
}

/// Checks whether stopping the broker would leave a non-topic Raft group, such as the metadata
/// group, without an in-sync majority. There are two voter sets during a membership change. Returns
/// `None` if the broker can stop.
pub fn group_at_risk(voters: &[Vec<i32>], in_sync: &[i32], broker: i32) -> Option<(usize, usize)> {
    let affected = voters.iter().filter(|group| group.contains(&broker));
    let mut at_risk = affected.filter_map(|group| {
        let left = group
            .iter()
            .filter(|one| **one != broker && in_sync.contains(one))
            .count();
        let needed = majority(group.len());
        (left < needed).then_some((left, needed))
    });
    at_risk.next()
}

/// Returns the remaining and required in-sync voters if losing these brokers would break the
/// majority. Once new replicas are in sync, the group may be in a joint configuration, so the
/// target is checked too.
fn remaining_without(
    partition: &Partition,
    in_sync: &[i32],
    without: impl Fn(i32) -> bool,
) -> Option<(usize, usize)> {
    let check = |voters: &[Replica]| {
        let stays =
            |one: &&Replica| !one.lost && in_sync.contains(&one.broker) && !without(one.broker);
        let left = voters.iter().filter(stays).count();
        let needed = majority(voters.len());
        (left < needed).then_some((left, needed))
    };
    let mut adding = partition.adding();
    let may_be_joint =
        partition.reassign.is_some() && adding.all(|new| in_sync.contains(&new.broker));
    check(&partition.replicas).or_else(|| {
        let target = may_be_joint.then(|| partition.target());
        target.and_then(check)
    })
}

/// A failure domain whose loss would stop partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CriticalDomain {
    /// The rack; empty for a broker without one.
    pub rack: String,
    /// One broker in the domain.
    pub broker: i32,
    /// The number of partitions that would lose their majority.
    pub partitions: usize,
}

/// Returns the racks whose loss would leave a partition without a majority. A broker without a rack
/// counts as a separate rack.
pub fn rack_loss_survivable(
    table: &Table,
    in_sync: impl Fn(Uuid, i32) -> Vec<i32>,
) -> Vec<CriticalDomain> {
    let placement = Placement::new(table.brokers(), |_, _| true);
    let mut fragile: BTreeMap<usize, CriticalDomain> = BTreeMap::new();
    for (topic, number, partition) in table.partitions() {
        let in_sync = in_sync(topic.id, number);
        let voters = partition.all().map(|replica| replica.broker);
        let of: BTreeMap<usize, i32> = voters
            .filter_map(|broker| Some((placement.domain(broker)?, broker)))
            .collect();
        for (domain, broker) in of {
            let inside = |one| placement.domain(one) == Some(domain);
            if remaining_without(partition, &in_sync, inside).is_some() {
                let entry = fragile.entry(domain).or_insert_with(|| CriticalDomain {
                    rack: placement.rack(domain).to_owned(),
                    broker,
                    partitions: 0,
                });
                entry.partitions += 1;
            }
        }
    }
    fragile.into_values().collect()
}
