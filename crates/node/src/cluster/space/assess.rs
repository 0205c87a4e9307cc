//! Finds out which replicas cannot be placed or copied, and why.

use timberline_proto::internal as pb;
use timberline_state::metadata::balance::balance;
use timberline_state::metadata::growth::growth;
use timberline_state::metadata::moves::{self, View};
use timberline_state::metadata::space::describe_shortages;
use timberline_state::metadata::table::{Broker, OperationKind, Partition, Table};
use uuid::Uuid;

use super::progress::{self, Remaining};
use crate::replication::replicas::LocalReplicas;

/// Returns the summary for all brokers, the controller's warning, and what is left to copy, if
/// that is known. Takes long in a large cluster.
pub(super) fn assess(
    replicas: &LocalReplicas,
) -> (pb::SpaceSummary, Option<String>, Option<Remaining>) {
    let (topology, table) = (&replicas.topology, replicas.metadata.table().clone());
    let (live, usage) = (&topology.usable_brokers(), &*topology.usage());
    let (mut summary, mut warnings) = (pb::SpaceSummary::default(), Vec::new());
    for (topic, number, partition) in table.partitions() {
        if let Some(change) = &partition.reassign
            && let Some(cause) = obstacle(replicas, topic.id, number, partition)
        {
            let text = format!("the move of {}/{number} waits, because {cause}", topic.name);
            summary
                .obstacles
                .extend(change.operation.map(|id| (id.to_string(), text.clone())));
            // Nothing else shows the cause for a repair.
            if change.operation.is_none() && warnings.is_empty() {
                warnings.push(text);
            }
        }
    }
    let is_short = |factor: i32, partition: &Partition| (partition.replicas.len() as i32) < factor;
    let short = table
        .partitions()
        .filter(|(topic, _, at)| is_short(topic.replication_factor, at))
        .count();
    warnings.extend((short > 0).then(|| {
        format!("{short} partition(s) have fewer replicas than their replication factor")
    }));
    for drain in table
        .operations()
        .open()
        .filter(|at| at.kind == OperationKind::Drain)
    {
        let text = drain
            .broker
            .and_then(|broker| without_successor(replicas, &table, broker));
        summary
            .obstacles
            .extend(text.map(|text| (drain.id.to_string(), text)));
    }
    let mut remaining = None;
    if usage.awaited.is_empty() {
        // The shortage is reported before the repair is due.
        let gone = &table
            .brokers()
            .keys()
            .copied()
            .filter(|id| !live.contains(id))
            .collect();
        let view = View { live, gone, usage };
        let (repairs, (_, additions)) = (moves::repairs(&table, view), growth(&table, live, usage));
        let all = repairs
            .shortages
            .values()
            .map(|(_, shortage)| shortage)
            .chain(&additions);
        warnings.extend(
            describe_shortages(all)
                .map(|text| format!("{text}; see `timberline explain NoRoomToRepair`")),
        );
        let mut planned = repairs.moves;
        for operation in table.operations().open() {
            let own = repairs
                .shortages
                .values()
                .filter(|(from, _)| operation.broker == Some(*from));
            let text = describe_shortages(own.map(|(_, shortage)| shortage));
            summary
                .obstacles
                .extend(text.map(|text| (operation.id.to_string(), text)));
            if operation.kind == OperationKind::Balance {
                let moves = balance(&table, live, usage);
                summary.balance_remaining = Some(moves.len() as u64);
                planned.extend(moves);
            }
        }
        remaining = Some(progress::remaining(
            &table,
            &topology.space.survey.load(),
            &planned,
        ));
        summary.repair_room = moves::repair_room(&table, view);
    }
    (
        summary,
        (!warnings.is_empty()).then(|| warnings.join("; ")),
        remaining,
    )
}

/// What keeps a reassignment from progressing.
fn obstacle(
    replicas: &LocalReplicas,
    topic: Uuid,
    number: i32,
    partition: &Partition,
) -> Option<String> {
    let topology = &replicas.topology;
    let Some((_, leader)) = topology.leader_of(topic, number) else {
        return Some("the partition has no leader".to_owned());
    };
    partition.adding().find_map(|new| match new.broker {
        id if !topology.is_live(id) => Some(format!("broker {id} is offline")),
        id if topology.has_disk_failed(id) => Some(format!("the disk of broker {id} has failed")),
        id if topology.is_disk_full(id) => Some(format!("the disk of broker {id} is full")),
        _ => replicas.damage.is_reported(topic, number, leader).then(|| {
            "the leader has a damaged segment; see `timberline explain Damaged`".to_owned()
        }),
    })
}

/// Names a partition whose leadership a drained broker cannot pass on.
fn without_successor(replicas: &LocalReplicas, table: &Table, broker: i32) -> Option<String> {
    let topology = &replicas.topology;
    let may_lead = |id: &i32| table.brokers().get(id).is_some_and(Broker::is_active);
    let (topic, number, _) = table.partitions().find(|(topic, number, _)| {
        topology
            .leader_of(topic.id, *number)
            .is_some_and(|(_, id)| id == broker)
            && !topology.in_sync(topic.id, *number).iter().any(may_lead)
    })?;
    Some(format!(
        "{}/{number} has no replica in sync on an active broker; wait for one, or use `timberline partition move` or `timberline topic set-replication-factor`",
        topic.name
    ))
}
