//! Plans a change of a topic's replication factor.

use std::collections::{BTreeMap, BTreeSet};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use uuid::Uuid;

use super::partitions::{command, in_flight, known_partition};
use super::{
    PLACEMENT_LEVEL, REPLICAS_MAX, TOPIC_OPERATIONS_LEVEL, too_few_brokers, unknown_topic,
};
use crate::metadata::control::SoftState;
use crate::metadata::forecast::Change;
use crate::metadata::goals::differing_partitions;
use crate::metadata::growth::growth_to;
use crate::metadata::placement::{Placement, majority};
use crate::metadata::space::{Usage, describe_shortages};
use crate::metadata::table::{
    Operation, OperationKind, OperationResult, Replica, Table, Topic, WHOLE_TOPIC, id_bytes,
    operation_to,
};
use crate::topic::{config, name};

/// # Errors
/// `NOT_SUPPORTED` for `what` below [`PLACEMENT_LEVEL`].
pub fn check_placement_level(table: &Table, what: &str) -> Result<(), ApiError> {
    if table.feature_level() >= PLACEMENT_LEVEL {
        return Ok(());
    }
    let message =
        format!("{what} requires feature level {PLACEMENT_LEVEL}; see `timberline cluster level`");
    Err(ApiError::new(Reason::NotSupported, message))
}

/// A request to change a replication factor.
pub struct NewFactor<'a> {
    pub topic: &'a Topic,
    pub factor: i32,
    pub live: &'a BTreeSet<i32>,
    pub usage: &'a Usage,
    /// The brokers whose replica of a partition is in sync.
    pub in_sync: &'a dyn Fn(i32) -> Vec<i32>,
}

/// Returns the command that stores the factor, and the replicas to add and to remove. The controller
/// adds replicas by itself. It removes them only for an `operation`, which needs [`TOPIC_OPERATIONS_LEVEL`].
///
/// # Errors
/// `NOT_SUPPORTED`, `INVALID_ARGUMENT`, `INVALID_CONFIG`, `INVALID_REPLICATION_FACTOR`,
/// `REASSIGNMENT_IN_PROGRESS`; `NOT_ENOUGH_BROKERS` without room, or without a majority in sync.
pub fn set_replication_factor(
    table: &Table,
    request: &NewFactor<'_>,
    operation: Uuid,
    now_ms: i64,
) -> Result<(Command, Vec<Change>), ApiError> {
    check_placement_level(table, "changing a replication factor")?;
    let topic = request.topic;
    if name::is_internal(&topic.name) {
        super::check_not_internal(topic)?;
    }
    let brokers = table.brokers().iter();
    let brokers = brokers
        .filter(|(id, broker)| broker.is_active() && request.live.contains(id))
        .count();
    let factor = usize::try_from(request.factor).unwrap_or(0);
    if !(1..=brokers.min(REPLICAS_MAX)).contains(&factor) {
        return Err(too_few_brokers(request.factor, brokers));
    }
    for (key, value) in &topic.config {
        config::check_in_sync(key, value, factor)?;
    }
    let wanted = |other: &Topic| if other.id == topic.id { factor } else { 0 };
    let (growth, shortages) = growth_to(table, request.live, request.usage, wanted);
    if let Some(message) = describe_shortages(&shortages) {
        return Err(ApiError::new(Reason::NotEnoughBrokers, message));
    }
    let mut changes = removals(table, request, factor)
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    for grown in growth {
        let partition = (topic.id, grown.partition);
        changes.extend(grown.brokers.iter().map(|to| Change {
            partition,
            from: None,
            to: Some(*to),
        }));
    }
    // The running copies belong to the open operation.
    let is_repeated = topic.replication_factor == request.factor
        && table
            .operations()
            .open()
            .any(|open| open.changes_factor_of(topic.id));
    let total = differing_partitions(topic, request.factor).count();
    let operation = Operation {
        partition: Some((topic.id, WHOLE_TOPIC)),
        ..Operation::new(operation, OperationKind::ReplicationFactor, total, now_ms)
    };
    let alter = pb::AlterTopicConfig {
        topic_id: id_bytes(topic.id),
        replication_factor: request.factor,
        operation: (table.feature_level() >= TOPIC_OPERATIONS_LEVEL && !is_repeated)
            .then(|| operation_to(&operation)),
        ..Default::default()
    };
    Ok((Command::AlterTopicConfig(alter), changes))
}

/// The command that cancels a change of the factor, and restores that of the unchanged partitions.
pub(super) fn cancel(table: &Table, operation: &Operation, now_ms: i64) -> Option<Command> {
    let topic = table.topic(operation.partition?.0)?;
    let mut counts = topic
        .numbered()
        .map(|(_, partition)| partition.replicas.len() as i32);
    Some(Command::AlterTopicConfig(pb::AlterTopicConfig {
        topic_id: id_bytes(topic.id),
        replication_factor: counts.find(|count| *count != topic.replication_factor)?,
        operation: Some(pb::Operation {
            result: OperationResult::Cancelled.into(),
            ended_at_ms: now_ms,
            ..operation_to(operation)
        }),
        ..Default::default()
    }))
}

/// The removals that open operations need, and that can begin now.
pub fn due_removals(table: &Table, soft: &SoftState<'_>) -> Vec<Change> {
    let open = table.operations().open();
    let lowering = open.filter(|operation| operation.kind == OperationKind::ReplicationFactor);
    let topics = lowering.filter_map(|operation| table.topic(operation.partition?.0));
    let changes = topics.flat_map(|topic| {
        let request = NewFactor {
            topic,
            factor: topic.replication_factor,
            live: soft.view.live,
            usage: soft.view.usage,
            in_sync: &|number| (soft.in_sync)(topic.id, number),
        };
        removals(table, &request, topic.replication_factor as usize)
    });
    changes.flatten().collect()
}

/// Gives up replicas that are not in sync, then those in a partition's most crowded rack, then those
/// on the fullest disks. A partition that cannot change now has an error instead.
fn removals(
    table: &Table,
    request: &NewFactor<'_>,
    factor: usize,
) -> Vec<Result<Change, ApiError>> {
    let (topic, usage) = (request.topic, request.usage);
    if topic
        .numbered()
        .all(|(_, partition)| partition.target().len() <= factor)
    {
        return Vec::new();
    }
    let placement = Placement::of(table, |_, _| true);
    let disks = usage
        .disks
        .iter()
        .map(|(id, disk)| (*id, (disk.free, disk.capacity().max(1))));
    let mut disks = BTreeMap::from_iter(disks);
    let mut counts = BTreeMap::from_iter(
        table
            .brokers()
            .keys()
            .map(|id| (*id, placement.replicas_of(topic.id, *id))),
    );
    let mut changes = Vec::new();
    for (number, partition) in topic
        .numbered()
        .filter(|(_, at)| at.target().len() > factor)
    {
        if partition.reassign.is_some() {
            changes.push(Err(in_flight(topic, number)));
            continue;
        }
        let in_sync = (request.in_sync)(number);
        let is_usable = |one: &Replica| {
            !one.lost && in_sync.contains(&one.broker) && request.live.contains(&one.broker)
        };
        let mut kept = partition.replicas.to_vec();
        if kept.iter().filter(|one| is_usable(one)).count() < majority(kept.len()) {
            let message = format!(
                "partition {number} of `{}` has no majority in sync",
                topic.name
            );
            changes.push(Err(ApiError::new(Reason::NotEnoughBrokers, message)));
            continue;
        }
        for _ in factor..kept.len() {
            let spread = placement.spread(&Vec::from_iter(kept.iter().map(|one| one.broker)));
            let worst = (0..kept.len()).max_by_key(|rank| {
                let (one, id) = (&kept[*rank], kept[*rank].broker);
                let stays = table
                    .brokers()
                    .get(&id)
                    .is_some_and(|broker| broker.stays());
                // In steps of 5 %, so that the counts decide between similar disks.
                let used = disks
                    .get(&id)
                    .map(|(free, capacity)| capacity.saturating_sub(*free) * 20 / capacity);
                (
                    !is_usable(one),
                    !stays,
                    placement.domain(id).map(|domain| spread[domain]),
                    used,
                    counts.get(&id).copied(),
                )
            });
            let from = kept.remove(worst.unwrap_or(0)).broker;
            counts.entry(from).and_modify(|count| *count -= 1);
            disks
                .entry(from)
                .and_modify(|(free, _)| *free += usage.load(topic.id, number).bytes);
            changes.push(Ok(Change {
                partition: (topic.id, number),
                from: Some(from),
                to: None,
            }));
        }
    }
    changes
}

/// The command that removes a partition's replicas from `brokers`.
///
/// # Errors
/// `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`; `REASSIGNMENT_IN_PROGRESS` if the plan is obsolete.
pub fn remove_replicas(
    table: &Table,
    (id, number): (Uuid, i32),
    brokers: &[i32],
) -> Result<Command, ApiError> {
    let topic = table.topic(id).ok_or_else(|| unknown_topic(id))?;
    let partition = known_partition(topic, number)?;
    let mut target = partition.replicas.to_vec();
    target.retain(|replica| !brokers.contains(&replica.broker));
    let is_current = partition.reassign.is_none()
        && usize::try_from(topic.replication_factor) == Ok(target.len());
    match is_current {
        true => Ok(command(id, number, &target, None, None)),
        false => Err(in_flight(topic, number)),
    }
}
