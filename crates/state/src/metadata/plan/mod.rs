//! Pure functions that turn a request and the cluster metadata into a command or an error. IDs and
//! times are passed as arguments.

mod access;
mod backup;
mod brokers;
mod delays;
mod factor;
mod operations;
mod partitions;
mod queues;
mod recover;
mod registry;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::metadata_command::Command;
use timberline_proto::internal::{self as pb, ReplicaAssignment};
use timberline_proto::v1::{ConfigChange, TopicRef, topic_ref};
use uuid::Uuid;

use super::leader_racks::{self, Ranking};
use super::placement::Placement;
use super::table::{Broker, Table, Topic, id_bytes, settings_to, topic_id};
use crate::topic::config::Explicit;
use crate::topic::schemas::SchemaSettings;
use crate::topic::{config, delivery, name, tiering};

pub use access::{alter_acls, alter_quota, alter_user};
pub use backup::{check_empty, no_point, pin_point, restore_topics, track_restore};
pub use brokers::{
    Registration, begin_decommission, begin_drain, directory_abandoned, known_broker,
    raise_feature_level, register_broker, remove_broker, undrain,
};
pub use delays::{delay_topic_of, delay_topics_of, delivery_target};
pub use factor::{
    NewFactor, check_placement_level, due_removals, remove_replicas, set_replication_factor,
};
pub use operations::{cancel, check_decommission, fail_move, finish_completed, known_operation};
pub use partitions::{
    MovePartition, begin_balance, check_room, discard, finish_reassign, grow, move_partition,
    new_leader, prefer, remove_tombstones, replace, roll_back,
};
pub use registry::{check_registry_level, create_registry, registry_topic, set_registry_role};
pub use timberline_proto::levels::*;

pub use queues::{
    check_queue_operations_enabled, check_queues_enabled, configure_group, dead_letter_topic,
    has_dead_letter_topic, mark_native, provide_dead_letter_topic,
};
#[cfg(test)]
pub use recover::SelectedSurvivor;
pub use recover::{
    RecoverPartition, SurvivingReplica, TERM_STRIDE, compare, next_term, select_survivor,
};

/// Maximum length of a request ID, in bytes.
pub const REQUEST_ID_LEN_MAX: usize = 64;
/// Maximum number of configuration changes per request.
pub const CONFIG_CHANGES_MAX: usize = 256;
/// The size of the largest Raft group.
const REPLICAS_MAX: usize = 64;
/// Number of producer IDs reserved at a time. A restart discards the unused ones.
pub const PRODUCER_IDS_RESERVED: i64 = 1000;
/// Highest epoch that a batch can carry.
const PRODUCER_EPOCH_MAX: i32 = i16::MAX as i32;

/// The limits that a plan must respect.
#[derive(Clone, Debug)]
pub struct Bounds {
    pub topic_partitions_max: usize,
    pub partitions_max: usize,
    /// Those of this broker's file. [`Bounds::effective`] has the cluster's.
    pub defaults: config::Defaults,
    /// Whether this broker has a store for tiered storage.
    pub has_tier: bool,
}

impl Bounds {
    /// The defaults that apply to topics.
    pub fn effective(&self, table: &Table) -> config::Defaults {
        table.topic_defaults().with_file(&self.defaults)
    }
}

/// A topic to create.
pub struct NewTopic<'a> {
    pub name: &'a str,
    pub partitions: i32,
    /// The replication factor. 0 selects the cluster's default: one replica per broker, up to
    /// three.
    pub replication_factor: i32,
    pub config: &'a HashMap<String, String>,
    /// Explicit replica assignments; empty for automatic placement.
    pub assignments: &'a [ReplicaAssignment],
    /// Brokers that are connected.
    pub live: &'a BTreeSet<i32>,
    pub id: Uuid,
    pub now_ms: i64,
}

/// Checks a request ID.
///
/// # Errors
/// `INVALID_ARGUMENT` if it is too long.
pub fn check_request_id(id: &str) -> Result<(), ApiError> {
    if id.len() > REQUEST_ID_LEN_MAX {
        return Err(ApiError::invalid(
            "request_id",
            format!("a request ID must have at most {REQUEST_ID_LEN_MAX} bytes"),
        ));
    }
    Ok(())
}

/// The topic that a reference names.
///
/// # Errors
/// `UNKNOWN_TOPIC`; `INVALID_ARGUMENT` if it names none.
pub fn resolve<'a>(
    table: &'a Table,
    reference: Option<&TopicRef>,
) -> Result<&'a Arc<Topic>, ApiError> {
    match reference.and_then(|reference| reference.r#ref.as_ref()) {
        Some(topic_ref::Ref::Name(name)) => table
            .topic_named(name)
            .ok_or_else(|| unknown_topic_named(name)),
        Some(topic_ref::Ref::Id(bytes)) => {
            let id = topic_id(bytes)
                .ok_or_else(|| ApiError::invalid("topic.id", "a topic ID must have 16 bytes"))?;
            table.topic(id).ok_or_else(|| unknown_topic(id))
        }
        None => Err(ApiError::invalid("topic", "specify a topic name or ID")),
    }
}

/// Returns the distinct referenced topics in order of first reference, and the references that
/// match no topic. An empty list selects all topics.
///
/// # Errors
/// `INVALID_ARGUMENT` if the topics have more than `partitions_max` partitions in total.
pub fn resolve_all<'a>(
    table: &'a Table,
    references: &[TopicRef],
    partitions_max: usize,
) -> Result<(Vec<&'a Arc<Topic>>, Vec<TopicRef>), ApiError> {
    let mut unknown = Vec::new();
    let topics: Vec<&Arc<Topic>> = if references.is_empty() {
        table.topics().collect()
    } else {
        let mut seen = HashSet::new();
        let mut named = Vec::new();
        for reference in references {
            match resolve(table, Some(reference)) {
                Ok(topic) if seen.insert(topic.id) => named.push(topic),
                Ok(_) => {}
                Err(_) => unknown.push(reference.clone()),
            }
        }
        named
    };
    let partitions: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    if partitions > partitions_max {
        return Err(ApiError::invalid(
            "topics",
            format!(
                "these topics have {partitions} partitions, but a response can have at most {partitions_max}; name fewer topics"
            ),
        ));
    }
    Ok((topics, unknown))
}

/// `UNKNOWN_TOPIC` for an ID.
pub fn unknown_topic(id: Uuid) -> ApiError {
    ApiError::new(Reason::UnknownTopic, format!("no topic with id {id}")).with("topic_id", id)
}

/// `UNKNOWN_TOPIC` for a name.
pub fn unknown_topic_named(name: &str) -> ApiError {
    let truncated: String = name.chars().take(80).flat_map(char::escape_debug).collect();
    ApiError::new(
        Reason::UnknownTopic,
        format!("no topic named `{truncated}`"),
    )
    .with("topic", truncated)
}

fn check_partitions(
    wanted: i32,
    existing: usize,
    table: &Table,
    bounds: &Bounds,
) -> Result<(), ApiError> {
    let wanted = usize::try_from(wanted).unwrap_or(0);
    if wanted == 0 || wanted > bounds.topic_partitions_max {
        return Err(ApiError::invalid(
            "partitions",
            format!(
                "a topic must have 1 to {} partitions",
                bounds.topic_partitions_max
            ),
        ));
    }
    if table.partition_count() + wanted - existing.min(wanted) > bounds.partitions_max {
        return Err(ApiError::invalid(
            "partitions",
            format!(
                "the cluster has {} partitions and allows at most {} (limits.partitions_max)",
                table.partition_count(),
                bounds.partitions_max
            ),
        ));
    }
    Ok(())
}

/// Places `count` partitions, numbered from `first`, on live, active brokers. If there are too few,
/// drained or offline brokers are used, which may delay the first election. Brokers that an unclean
/// recovery has abandoned are never used; the partitions grow when those are replaced.
fn place(
    table: &Table,
    live: &BTreeSet<i32>,
    (topic, ranking): (Uuid, &Ranking<'_>),
    first: usize,
    count: usize,
    factor: usize,
) -> Vec<pb::Partition> {
    type Fits = fn(&Broker, bool) -> bool;
    let choices: [Fits; 4] = [
        |broker, lives| lives && broker.is_active(),
        |broker, lives| lives && broker.stays(),
        |broker, _| broker.is_active(),
        |broker, _| broker.stays(),
    ];
    let exists = |broker: &Broker| !table.generation().is_abandoned(broker.directory);
    let fits = choices.into_iter().find(|fits| {
        let brokers = table.brokers().iter();
        let fitting =
            brokers.filter(|(id, broker)| exists(broker) && fits(broker, live.contains(id)));
        fitting.count() >= factor
    });
    let fits = fits.unwrap_or(|broker, _| broker.stays());
    let mut placement = Placement::for_topic(table, topic, |id, broker| {
        exists(broker) && fits(broker, live.contains(&id))
    });
    let leads = |id: &i32| table.brokers().get(id).is_some_and(Broker::is_active);
    let mut next_replica = table.next_replica_id();
    (first..first + count)
        .map(|number| {
            let mut brokers = placement.place(topic, factor);
            // Put an active broker first, as the preferred leader.
            brokers.sort_by_key(|id| (!leads(id), ranking.rank(*id)));
            let replicas = brokers.into_iter().zip(next_replica..);
            let replicas: Vec<pb::Replica> = replicas
                .map(|(broker_id, replica_id)| pb::Replica {
                    replica_id,
                    broker_id,
                    lost: false,
                })
                .collect();
            next_replica += replicas.len() as u64;
            pb::Partition {
                partition: number as i32,
                replicas,
                ..pb::Partition::default()
            }
        })
        .collect()
}

/// Applies explicit replica assignments to new partitions.
///
/// # Errors
/// `INVALID_ARGUMENT` for a duplicate broker or wrong replica count; `UNKNOWN_BROKER`;
/// `BROKER_STATE` for a decommissioning broker.
fn assign(
    table: &Table,
    first: usize,
    wanted: &[ReplicaAssignment],
    factor: usize,
) -> Result<Vec<pb::Partition>, ApiError> {
    let mut next_replica = table.next_replica_id();
    let mut partitions = Vec::with_capacity(wanted.len());
    for (number, assignment) in (first..).zip(wanted) {
        let distinct: HashSet<&i32> = assignment.brokers.iter().collect();
        if factor == 0 || assignment.brokers.len() != factor || distinct.len() != factor {
            let message = format!(
                "partition {number} needs {} different brokers",
                factor.max(1)
            );
            return Err(ApiError::invalid("assignments", message));
        }
        for id in &assignment.brokers {
            let broker = known_broker(table, *id)?;
            if table.generation().is_abandoned(broker.directory) {
                let message = format!("broker {id} is lost and has not been replaced");
                return Err(ApiError::new(Reason::BrokerState, message).with("broker_id", id));
            }
            if !broker.stays() {
                let message =
                    format!("broker {id} is being decommissioned and cannot receive new replicas");
                return Err(ApiError::new(Reason::BrokerState, message).with("broker_id", id));
            }
        }
        let replicas = assignment.brokers.iter().zip(next_replica..);
        let replicas = replicas.map(|(broker_id, replica_id)| pb::Replica {
            replica_id,
            broker_id: *broker_id,
            lost: false,
        });
        next_replica += factor as u64;
        partitions.push(pb::Partition {
            partition: number as i32,
            replicas: replicas.collect(),
            ..pb::Partition::default()
        });
    }
    Ok(partitions)
}

/// Counts brokers eligible for a new topic, including drained ones. Zero if none is active.
fn eligible_brokers(table: &Table) -> usize {
    let brokers = table.brokers().values();
    match active_brokers(table) {
        0 => 0,
        _ => brokers.filter(|broker| broker.stays()).count(),
    }
}

/// The number of brokers that may receive new replicas.
pub fn active_brokers(table: &Table) -> usize {
    let brokers = table.brokers().values();
    brokers.filter(|broker| broker.is_active()).count()
}

/// Builds the `INVALID_REPLICATION_FACTOR` error for a cluster with too few brokers.
fn too_few_brokers(factor: i32, brokers: usize) -> ApiError {
    ApiError::new(
        Reason::InvalidReplicationFactor,
        format!("replication factor {factor} with {brokers} broker(s)"),
    )
    .with("brokers", brokers)
    .with_field("replication_factor")
}

/// The command that creates a topic.
///
/// # Errors
/// `INVALID_TOPIC_NAME`, `TOPIC_EXISTS`, `INVALID_ARGUMENT`, `INVALID_REPLICATION_FACTOR`,
/// `INVALID_CONFIG`.
pub fn create_topic(
    table: &Table,
    new: &NewTopic<'_>,
    bounds: &Bounds,
) -> Result<Command, ApiError> {
    name::check(new.name)?;
    if let Some(other) = table.colliding(new.name) {
        let how = if other.name == new.name {
            format!("topic `{}` exists", new.name)
        } else {
            format!(
                "topic `{}` exists, and `{}` differs from it only by '.' and '_'",
                other.name, new.name
            )
        };
        let rejected = ApiError::new(Reason::TopicExists, how);
        return Err(rejected
            .with("topic_id", other.id)
            .with_detail(detail::TOPIC, other.name.clone())
            .with_field("name"));
    }
    let assigned = new.assignments.first().map(|first| first.brokers.len());
    let partitions = match assigned {
        None => new.partitions,
        Some(_) => i32::try_from(new.assignments.len()).unwrap_or(i32::MAX),
    };
    check_partitions(partitions, 0, table, bounds)?;
    let brokers = eligible_brokers(table);
    let factor = match (assigned, usize::try_from(new.replication_factor)) {
        (Some(assigned), _) => assigned,
        (None, Ok(0)) if brokers > 0 => brokers.min(3),
        (None, Ok(factor @ 1..)) if factor <= brokers => factor,
        _ => return Err(too_few_brokers(new.replication_factor, brokers)),
    };
    if factor > REPLICAS_MAX {
        let message = format!("a partition can have at most {REPLICAS_MAX} replicas");
        return Err(ApiError::invalid("replication_factor", message));
    }
    if new.config.len() > CONFIG_CHANGES_MAX {
        return Err(ApiError::invalid("config", "too many configuration keys"));
    }
    for (key, value) in new.config {
        config::check(key, value, &bounds.defaults)?;
        config::check_in_sync(key, value, factor)?;
    }
    let explicit = new.config.clone().into_iter().collect();
    check_tiering(table, &Explicit::new(), &explicit, bounds)?;
    check_write_caching(table, &explicit)?;
    leader_racks::check_topic(table, &Explicit::new(), &explicit)?;
    let ranked = (new.id, &Ranking::of_topic(table, new.name, &explicit));
    registry::check_topic(table, &explicit, partitions as usize)?;
    delays::check_topic(table, new.name, &explicit, partitions as usize)?;
    Ok(Command::CreateTopic(pb::CreateTopic {
        name: new.name.to_owned(),
        topic_id: id_bytes(new.id),
        partitions: match assigned {
            None => place(table, new.live, ranked, 0, partitions as usize, factor),
            Some(_) => assign(table, 0, new.assignments, factor)?,
        },
        replication_factor: factor as i32,
        config: new.config.clone(),
        created_at_ms: new.now_ms,
        restore: None,
    }))
}

fn check_tiering(
    table: &Table,
    before: &Explicit,
    after: &Explicit,
    bounds: &Bounds,
) -> Result<(), ApiError> {
    let too_low = format!(
        "tiered storage requires feature level {TIER_LEVEL}; see `timberline cluster level`"
    );
    let unavailable = match (bounds.has_tier, table.feature_level() >= TIER_LEVEL) {
        (false, _) => Some("tiered storage is not configured; set tier.url on all brokers"),
        (true, false) => Some(too_low.as_str()),
        (true, true) => None,
    };
    tiering::check(before, after, &bounds.effective(table), unavailable)
}

/// Builds the command that grants the epoch after `epoch` to a producer ID. Returns `None` if no
/// further epoch is available and the producer needs a new ID.
///
/// # Errors
/// `UNKNOWN_PRODUCER` for an ID that was never allocated, `INVALID_ARGUMENT` for an invalid epoch,
/// `PRODUCER_FENCED` if a higher epoch was granted.
pub fn raise_epoch(table: &Table, id: i64, epoch: i32) -> Result<Option<Command>, ApiError> {
    if id < 0 || id >= table.next_producer_id() {
        return Err(ApiError::new(
            Reason::UnknownProducer,
            format!("producer ID {id} was never issued"),
        ));
    }
    if !(0..=PRODUCER_EPOCH_MAX).contains(&epoch) {
        return Err(ApiError::invalid(
            "producer_epoch",
            format!("the epoch must be from 0 to {PRODUCER_EPOCH_MAX}"),
        ));
    }
    let Some(highest) = table.epochs().highest(id) else {
        return Ok(None);
    };
    if epoch < highest {
        return Err(ApiError::new(
            Reason::ProducerFenced,
            format!("producer {id} was granted epoch {highest}, but the request has epoch {epoch}"),
        )
        .with("producer_id", id)
        .with("current_epoch", highest));
    }
    // The highest epoch is never granted; the producer needs a new ID.
    let grant = pb::GrantEpoch {
        producer_id: id,
        epoch: epoch + 1,
    };
    Ok((grant.epoch < PRODUCER_EPOCH_MAX).then_some(Command::GrantEpoch(grant)))
}

fn check_write_caching(table: &Table, explicit: &Explicit) -> Result<(), ApiError> {
    let is_on = explicit
        .get(config::WRITE_CACHING)
        .is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if !is_on || table.feature_level() >= WRITE_CACHING_LEVEL {
        return Ok(());
    }
    let message = format!(
        "write caching requires feature level {WRITE_CACHING_LEVEL}; see `timberline cluster level`"
    );
    Err(ApiError::new(Reason::InvalidConfig, message)
        .with("key", config::WRITE_CACHING)
        .with_field("config"))
}

fn check_not_internal(topic: &Topic) -> Result<(), ApiError> {
    match name::is_internal(&topic.name) {
        true => Err(ApiError::invalid(
            "topic",
            format!("`{}` is internal and managed by the broker", topic.name),
        )),
        false => SchemaSettings::of(&topic.config).check_not_owned(&topic.name),
    }
}

/// Builds the command that deletes a topic.
///
/// # Errors
/// `INVALID_ARGUMENT` for an internal topic.
pub fn delete_topic(topic: &Topic) -> Result<Command, ApiError> {
    registry::check_deletable(topic)?;
    check_not_internal(topic)?;
    Ok(Command::DeleteTopic(pb::DeleteTopic {
        topic_id: id_bytes(topic.id),
    }))
}

/// Builds the command that raises a topic's partition count to `total`.
///
/// # Errors
/// `INVALID_ARGUMENT` if the topic is internal, or if `total` is not an increase or exceeds the
/// limits; `INVALID_REPLICATION_FACTOR` if the topic's replication factor exceeds the number of
/// brokers.
pub fn add_partitions(
    table: &Table,
    topic: &Topic,
    total: i32,
    assignments: &[ReplicaAssignment],
    live: &BTreeSet<i32>,
    bounds: &Bounds,
) -> Result<Command, ApiError> {
    check_not_internal(topic)?;
    let grown = more_partitions(table, topic, total, live, bounds)?;
    let Command::AddPartitions(mut grown) = grown else {
        return Ok(grown);
    };
    if !assignments.is_empty() {
        let new = grown.partitions.len();
        if assignments.len() != new {
            let message = format!(
                "there are {new} new partitions, but {} assignments",
                assignments.len()
            );
            return Err(ApiError::invalid("assignments", message));
        }
        let factor = topic.min_replica_count().max(1);
        grown.partitions = assign(table, topic.partitions.len(), assignments, factor)?;
    }
    Ok(Command::AddPartitions(grown))
}

/// Like [`add_partitions`], but also accepts internal topics.
///
/// # Errors
/// The other errors of that function.
pub fn more_partitions(
    table: &Table,
    topic: &Topic,
    total: i32,
    live: &BTreeSet<i32>,
    bounds: &Bounds,
) -> Result<Command, ApiError> {
    let existing = topic.partitions.len();
    check_partitions(total, existing, table, bounds)?;
    let total = total as usize;
    if total <= existing {
        return Err(ApiError::invalid(
            "total",
            format!("the topic has {existing} partitions; partitions only grow"),
        ));
    }
    registry::check_topic(table, &topic.config, total)?;
    delays::check_topic(table, &topic.name, &topic.config, total)?;
    let factor = topic.min_replica_count().max(1);
    let brokers = eligible_brokers(table);
    if factor > brokers {
        return Err(too_few_brokers(factor as i32, brokers));
    }
    let ranked = (
        topic.id,
        &Ranking::of_topic(table, &topic.name, &topic.config),
    );
    Ok(Command::AddPartitions(pb::AddPartitions {
        topic_id: id_bytes(topic.id),
        partitions: place(table, live, ranked, existing, total - existing, factor),
    }))
}

fn check_change_count(changes: &[ConfigChange]) -> Result<(), ApiError> {
    let message = || format!("a request must have 1 to {CONFIG_CHANGES_MAX} changes");
    let is_valid = (1..=CONFIG_CHANGES_MAX).contains(&changes.len());
    is_valid.ok_or_else(|| ApiError::invalid("changes", message()))
}

/// The command that changes the cluster's defaults for topics.
///
/// # Errors
/// `NOT_SUPPORTED` below [`TOPIC_DEFAULTS_LEVEL`], `INVALID_CONFIG`, `INVALID_ARGUMENT`.
pub fn alter_topic_defaults(
    table: &Table,
    changes: &[ConfigChange],
    bounds: &Bounds,
) -> Result<Command, ApiError> {
    check_change_count(changes)?;
    let after = table.topic_defaults().changed(changes, &bounds.defaults)?;
    if table.feature_level() < TOPIC_DEFAULTS_LEVEL {
        let message = format!(
            "changing the defaults for topics requires feature level {TOPIC_DEFAULTS_LEVEL}; see `timberline cluster level`"
        );
        return Err(ApiError::new(Reason::NotSupported, message));
    }
    let values = settings_to(&after.set);
    Ok(Command::SetTopicDefaults(pb::TopicDefaults { values }))
}

/// The command that changes a topic's configuration.
///
/// # Errors
/// `INVALID_CONFIG`, `INVALID_ARGUMENT`.
pub fn alter_config(
    table: &Table,
    topic: &Topic,
    changes: &[ConfigChange],
    bounds: &Bounds,
) -> Result<Command, ApiError> {
    check_not_internal(topic)?;
    check_change_count(changes)?;
    let mut set = HashMap::new();
    let mut unset = Vec::new();
    for change in changes {
        match &change.value {
            Some(value) => {
                config::check(&change.key, value, &bounds.defaults)?;
                let replicas = topic.min_replica_count().max(1);
                config::check_in_sync(&change.key, value, replicas)?;
                set.insert(change.key.clone(), value.clone());
            }
            None => {
                config::key(&change.key)?;
                unset.push(change.key.clone());
            }
        }
    }
    if let Some(twice) = unset.iter().find(|key| set.contains_key(*key)) {
        return Err(ApiError::invalid(
            "changes",
            format!("`{twice}` is both set and unset"),
        ));
    }
    let mut after = topic.config.clone();
    after.retain(|key, _| !unset.contains(key));
    after.extend(set.clone());
    check_tiering(table, &topic.config, &after, bounds)?;
    check_write_caching(table, &after)?;
    leader_racks::check_topic(table, &topic.config, &after)?;
    registry::check_topic(table, &after, topic.partitions.len())?;
    delays::check_topic(table, &topic.name, &after, topic.partitions.len())?;
    delays::check_reduction(&topic.config, &after, &bounds.effective(table))?;
    if after.contains_key(delivery::RESTORED) && !delivery::is_paused(&after) {
        unset.push(delivery::RESTORED.to_owned());
    }
    queues::check_dead_letters_kept(table, topic, &after)?;
    Ok(Command::AlterTopicConfig(pb::AlterTopicConfig {
        topic_id: id_bytes(topic.id),
        set,
        unset,
        ..Default::default()
    }))
}
