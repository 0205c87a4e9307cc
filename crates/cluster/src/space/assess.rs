//! Finds out which replicas cannot be placed or copied, and why.

use timberline_proto::internal as pb;
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::balance::balance;
use timberline_state::metadata::growth::growth;
use timberline_state::metadata::moves::{self, View};
use timberline_state::metadata::space::describe_shortages;
use timberline_state::metadata::table::{BrokerState, OperationKind, Partition};
use uuid::Uuid;

use super::progress::{self, Remaining};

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
    let is_waiting = |id: i32| {
        let is_drained = table
            .brokers()
            .get(&id)
            .is_some_and(|broker| broker.state == BrokerState::Draining);
        is_drained && live.contains(&id)
    };
    let mut all = table
        .partitions()
        .flat_map(|(.., partition)| partition.replicas.iter());
    warnings.extend(all.find(|replica| replica.lost && is_waiting(replica.broker)).map(|replica| {
        format!(
            "broker {0} has a new disk, but its replicas are not rebuilt while it is drained; run `timberline broker undrain {0}`",
            replica.broker
        )
    }));
    summary
        .obstacles
        .extend(topology.space.restores.lock().clone());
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
        let (repairs, (grown, additions)) =
            (moves::repairs(&table, view), growth(&table, live, usage));
        let all = repairs
            .shortages
            .values()
            .map(|(_, shortage)| shortage)
            .chain(&additions);
        warnings.extend(
            describe_shortages(all)
                .map(|text| format!("{text}; see `timberline explain NoRoomToRepair`")),
        );
        let in_sync = |topic, number| topology.in_sync(topic, number);
        if let Some(stuck) = moves::discardable(&table, view, in_sync) {
            summary.verify.extend(moves::other_replicas(&table, stuck));
        }
        let mut planned = repairs.moves;
        for operation in table.operations().open() {
            let own = repairs
                .shortages
                .values()
                .filter(|(from, _)| operation.broker == Some(*from));
            let text = match operation.kind {
                OperationKind::ReplicationFactor => describe_shortages(&additions),
                _ => describe_shortages(own.map(|(_, shortage)| shortage)),
            };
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
            &grown,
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
