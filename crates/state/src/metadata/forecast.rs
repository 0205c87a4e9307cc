//! Predicts what a plan would do to the disks.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use timberline_proto::v1;
use uuid::Uuid;

use super::moves::{MOVES_MAX, MOVES_PER_BROKER_MAX, Move};
use super::space::Usage;
use super::table::Table;

/// The time that the membership changes of one reassignment take, in ms.
const REASSIGNMENT_MS: u64 = 1000;

/// A replica that a plan adds, removes or both.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    pub partition: (Uuid, i32),
    pub from: Option<i32>,
    pub to: Option<i32>,
}

impl From<&Move> for Change {
    fn from(planned: &Move) -> Change {
        Change {
            partition: (planned.topic, planned.partition),
            from: Some(planned.from),
            to: Some(planned.to),
        }
    }
}

/// The disks before and after the changes. Leaders send `rate` bytes per second each.
pub fn estimate(
    table: &Table,
    live: &BTreeSet<i32>,
    usage: &Usage,
    changes: &[Change],
    rate: u64,
) -> Option<v1::CopyEstimate> {
    let mut disks = BTreeMap::new();
    for (id, broker) in table.brokers().iter().filter(|(id, _)| live.contains(id)) {
        let disk = usage.disks.get(id)?;
        let used = disk.total.saturating_sub(disk.free) as i64;
        disks.insert(
            *id,
            v1::DiskEstimate {
                broker_id: *id,
                rack: broker.rack.clone(),
                total_bytes: disk.total as i64,
                used_bytes_before: used,
                used_bytes_after: used,
                ..v1::DiskEstimate::default()
            },
        );
    }
    for (topic, number, partition) in table.partitions() {
        let load = usage.load(topic.id, number);
        for replica in partition.target() {
            if let Some(disk) = disks.get_mut(&replica.broker) {
                disk.write_rate_before += load.rate as i64;
                disk.write_rate_after += load.rate as i64;
            }
        }
    }
    let (mut sending_ms, mut receiving_ms, mut bytes) = (HashMap::new(), HashMap::new(), 0);
    for change in changes {
        let (topic, number) = change.partition;
        let load = usage.load(topic, number);
        for (broker, sign) in [(change.from, -1), (change.to, 1)] {
            if let Some(disk) = broker.and_then(|id| disks.get_mut(&id)) {
                disk.used_bytes_after += sign * load.bytes as i64;
                disk.write_rate_after += sign * load.rate as i64;
            }
        }
        if let Some(to) = change.to {
            let leader = table
                .topic(topic)?
                .partition(number)?
                .replicas
                .first()?
                .broker;
            let ms = load.bytes.saturating_mul(1000) / rate.max(1);
            *sending_ms.entry(leader).or_insert(0) += ms;
            *receiving_ms.entry(to).or_insert(0) += ms + REASSIGNMENT_MS;
            bytes += load.bytes;
        }
    }
    let slowest = (sending_ms.values().map(|ms| ms + REASSIGNMENT_MS))
        .chain(
            receiving_ms
                .values()
                .map(|ms| ms / MOVES_PER_BROKER_MAX as u64),
        )
        .fold(
            receiving_ms.values().sum::<u64>() / MOVES_MAX as u64,
            u64::max,
        );
    Some(v1::CopyEstimate {
        disks: disks.into_values().collect(),
        bytes: bytes as i64,
        duration_ms: slowest as i64,
    })
}
