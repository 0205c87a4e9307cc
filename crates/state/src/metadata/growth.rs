//! Plans additional replicas. Internal topics grow to three replicas once there are three brokers,
//! and partitions reach their replication factor after it was raised, or after an unclean recovery.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::placement::Placement;
use super::space::{Room, Shortage, Usage};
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

/// The additions that are due, and the replicas that fit nowhere.
pub fn growth(table: &Table, live: &BTreeSet<i32>, usage: &Usage) -> (Vec<Growth>, Vec<Shortage>) {
    growth_to(table, live, usage, target_replica_count)
}

/// Plans `wanted` replicas for the partitions whose replicas are all online.
pub(super) fn growth_to(
    table: &Table,
    live: &BTreeSet<i32>,
    usage: &Usage,
    wanted: impl Fn(&Topic) -> usize,
) -> (Vec<Growth>, Vec<Shortage>) {
    let open = |id, broker: &Broker| broker.is_active() && live.contains(&id);
    let brokers = Placement::new(table.brokers(), open).open_brokers().count();
    let small = table.partitions().filter(|(topic, _, partition)| {
        let mut replicas = partition.replicas.iter();
        partition.reassign.is_none()
            && (partition.replicas.len() + 1..=brokers).contains(&wanted(topic))
            && replicas.all(|replica| !replica.lost && live.contains(&replica.broker))
    });
    let (mut growth, mut shortages, mut state) = (Vec::new(), Vec::new(), None);
    for (topic, number, partition) in small {
        let (placement, room) =
            state.get_or_insert_with(|| (Placement::of(table, open), Room::of(table, usage)));
        let bytes = usage.load(topic.id, number).bytes;
        let mut held = Vec::from_iter(partition.replicas.iter().map(|replica| replica.broker));
        for _ in held.len()..wanted(topic) {
            match room.choose(placement, (topic.id, bytes), &held, |_, _| true) {
                Some(Ok(broker)) => held.push(broker),
                Some(Err(shortage)) => shortages.push(shortage),
                None => break,
            }
        }
        if held.len() == wanted(topic) {
            let brokers = held.split_off(partition.replicas.len());
            brokers.iter().for_each(|broker| room.take(*broker, bytes));
            placement.add(topic.id, brokers.iter().copied());
            growth.push(Growth {
                topic: topic.id,
                partition: number,
                brokers,
            });
        }
    }
    (growth, shortages)
}

/// The target number of replicas for each partition of the topic.
fn target_replica_count(topic: &Topic) -> usize {
    match is_internal(&topic.name) {
        true => REPLICAS,
        false => usize::try_from(topic.replication_factor).unwrap_or(0),
    }
}
