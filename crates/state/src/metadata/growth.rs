//! Plans additional replicas. Internal topics grow to three replicas once there are three brokers,
//! and partitions regain their replication factor after an unclean recovery.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::moves::MOVES_MAX;
use super::placement::Placement;
use super::table::{Broker, Table, Topic};
use crate::topic::name::is_internal;

/// Target replica count for internal topics. Two replicas would not survive a failure.
const REPLICAS: usize = 3;

/// A partition that needs replicas on additional brokers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Growth {
    pub topic: Uuid,
    pub partition: i32,
    pub brokers: Vec<i32>,
}

/// Returns the additions that fit the reassignment limit, for partitions whose replicas are all
/// online.
pub(crate) fn growth(table: &Table, live: &BTreeSet<i32>) -> Vec<Growth> {
    let open = |id, broker: &Broker| broker.is_active() && live.contains(&id);
    let mut placement = Placement::of(table, open);
    let brokers = placement.open_brokers().count();
    let partitions = table.partitions();
    let in_flight = partitions.filter(|(_, _, partition)| partition.reassign.is_some());
    let available = MOVES_MAX.saturating_sub(in_flight.count());
    let small = table.partitions().filter(|(topic, _, partition)| {
        let mut replicas = partition.replicas.iter();
        partition.reassign.is_none()
            && partition.replicas.len() < target_replica_count(topic)
            && target_replica_count(topic) <= brokers
            && replicas.all(|replica| !replica.lost && live.contains(&replica.broker))
    });
    let mut growth = Vec::new();
    for (topic, number, partition) in small.take(available) {
        let mut held: Vec<i32> = partition
            .replicas
            .iter()
            .map(|replica| replica.broker)
            .collect();
        let mut brokers = Vec::new();
        while held.len() < target_replica_count(topic) {
            let Some(broker) = placement.choose(topic.id, &held, |_, _| true) else {
                break;
            };
            held.push(broker);
            brokers.push(broker);
        }
        if held.len() == target_replica_count(topic) {
            placement.add(topic.id, brokers.iter().copied());
            growth.push(Growth {
                topic: topic.id,
                partition: number,
                brokers,
            });
        }
    }
    growth
}

/// The target number of replicas for each partition of the topic.
fn target_replica_count(topic: &Topic) -> usize {
    match is_internal(&topic.name) {
        true => REPLICAS,
        false => usize::try_from(topic.replication_factor).unwrap_or(0),
    }
}
