//! Creates, deletes, expands, trims, configures and describes topics.

use std::sync::Arc;

use timberline_archive::backup::restore;
use timberline_base::api_errors;
use timberline_cluster::controller::Controller;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{
    self, ConfigEntry, ConfigSource, OffsetRange, PartitionState, TopicInfo, TrimPartition,
    TrimResult,
};
use timberline_replication::metadata::frontend::Frontend;
use timberline_replication::partition::{Outcome, TopicHandle};
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::shard::Work;
use timberline_state::metadata::plan::{self, NewTopic, PERSISTED_GENERATIONS_LEVEL};
use timberline_state::metadata::role;
use timberline_state::metadata::table::{Topic, id_bytes};
use timberline_state::topic::config::{
    CLEANUP_POLICY, Defaults, KEYS, Key, inherited, is_compact_policy,
};
use timberline_state::topic::delivery::TARGET;
use timberline_state::topic::name::is_internal;
use timberline_storage::OffsetBounds;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::describe::describe_topic;
use crate::node::Node;
use crate::session::{Operation, Resource, Session};

pub(super) async fn create(
    session: &Session,
    request: v1::CreateTopicRequest,
) -> Result<v1::CreateTopicResponse, ApiError> {
    create_at(session, request, &[]).await
}

/// Like [`create`], with explicit replica assignments.
pub(super) async fn create_placed(
    session: &Session,
    request: pb::CreatePlacedTopicRequest,
) -> Result<v1::CreateTopicResponse, ApiError> {
    let topic = request.topic.unwrap_or_default();
    create_at(session, topic, &request.assignments).await
}

async fn create_at(
    session: &Session,
    mut request: v1::CreateTopicRequest,
    assignments: &[pb::ReplicaAssignment],
) -> Result<v1::CreateTopicResponse, ApiError> {
    let node = &session.node;
    if is_internal(&request.name) {
        return Err(ApiError::new(
            Reason::InvalidTopicName,
            format!("`{}` is reserved for internal topics", request.name),
        )
        .with_field("name"));
    }
    session.allow_delivery(Resource::Topic(&request.name), request.config.get(TARGET))?;
    // A topic with delays or tiering has its own rules for compaction.
    let is_special = |key: &String| key.starts_with("delivery.") || key.starts_with("remote.");
    if let Some(policy) = node.metadata.defaults().values.get(CLEANUP_POLICY)
        && !request.config.keys().any(is_special)
    {
        (request.config.entry(CLEANUP_POLICY.to_owned())).or_insert_with(|| policy.clone());
    }
    let keeps = needs_retention_level(node, request.config.iter());
    let factor = usize::try_from(request.replication_factor)
        .ok()
        .filter(|factor| *factor > 0);
    let (usage, live) = (node.topology.usage(), node.topology.usable_brokers());
    let live = usage.for_new_partitions(&node.metadata.table(), live, factor.unwrap_or(3));
    let new = NewTopic {
        name: &request.name,
        partitions: request.partitions,
        replication_factor: request.replication_factor,
        config: &request.config,
        assignments,
        live: &live,
        id: Uuid::new_v4(),
        now_ms: node.clock.now_ms(),
    };
    let bounds = &node.metadata.bounds;
    let plan = |table: &_| plan::create_topic(table, &new, bounds);
    if request.validate_only {
        node.metadata.check_only(plan)?;
        return Ok(v1::CreateTopicResponse::default());
    }
    if keeps && node.metadata.check_only(plan).is_ok() {
        raise_retention_level(&node.controller).await;
    }
    let change = node.metadata.change(&request.request_id, plan);
    let id = change.await?;
    node.controller.wait_for_leaders(id).await;
    Ok(v1::CreateTopicResponse {
        topic: info_by_id(node, id),
    })
}

pub(super) async fn delete(
    session: &Session,
    request: v1::DeleteTopicRequest,
) -> Result<v1::DeleteTopicResponse, ApiError> {
    let node = &session.node;
    let plan = |table: &_| {
        let topic = plan::resolve(table, request.topic.as_ref())?;
        topic.check_precondition(&request.precondition)?;
        plan::delete_topic(topic)
    };
    if request.validate_only {
        node.metadata.check_only(plan)?;
        return Ok(v1::DeleteTopicResponse::default());
    }
    let id = node.metadata.change(&request.request_id, plan).await?;
    Ok(v1::DeleteTopicResponse {
        topic_id: id_bytes(id),
    })
}

pub(super) async fn grow(
    session: &Session,
    request: v1::AddPartitionsRequest,
) -> Result<v1::AddPartitionsResponse, ApiError> {
    grow_at(session, request, &[]).await
}

/// Like [`grow`], with explicit replica assignments.
pub(super) async fn grow_placed(
    session: &Session,
    request: pb::AddPlacedPartitionsRequest,
) -> Result<v1::AddPartitionsResponse, ApiError> {
    let partitions = request.partitions.unwrap_or_default();
    grow_at(session, partitions, &request.assignments).await
}

async fn grow_at(
    session: &Session,
    request: v1::AddPartitionsRequest,
    assignments: &[pb::ReplicaAssignment],
) -> Result<v1::AddPartitionsResponse, ApiError> {
    let node = &session.node;
    let (usage, live) = (node.topology.usage(), node.topology.usable_brokers());
    let plan = |table: &_| {
        let topic = plan::resolve(table, request.topic.as_ref())?;
        let bounds = &node.metadata.bounds;
        let live = usage.for_new_partitions(table, live.clone(), topic.min_replica_count());
        plan::add_partitions(table, topic, request.total, assignments, &live, bounds)
    };
    if request.validate_only {
        node.metadata.check_only(plan)?;
        return Ok(v1::AddPartitionsResponse::default());
    }
    let id = node.metadata.change(&request.request_id, plan).await?;
    node.controller.wait_for_leaders(id).await;
    let topic = info_by_id(node, id);
    if let Some(topic) = &topic {
        Box::pin(super::delays::grow_with_target(session, &topic.name)).await;
        Box::pin(session.warn_of_ordered_queues(&topic.name)).await;
    }
    Ok(v1::AddPartitionsResponse { topic })
}

pub(super) async fn trim(
    session: &Session,
    request: v1::TrimTopicRequest,
) -> Result<v1::TrimTopicResponse, ApiError> {
    plan::check_request_id(&request.request_id)?;
    let topic = session.topic(Operation::Delete, request.topic.as_ref())?;
    role::check_writable(session.node.metadata.table().role())?;
    if request.partitions.len() > topic.partition_count() {
        return Err(ApiError::invalid(
            "partitions",
            "the request lists more partitions than the topic has",
        ));
    }
    let mut waiting = Vec::with_capacity(request.partitions.len());
    for item in &request.partitions {
        waiting.push(start_trim(
            &session.node,
            &topic,
            item,
            request.validate_only,
        ));
    }
    let mut results = Vec::with_capacity(waiting.len());
    for (item, started) in request.partitions.iter().zip(waiting) {
        results.push(finish_trim(&topic, item.partition, started).await);
    }
    Ok(v1::TrimTopicResponse { results })
}

pub(super) async fn list(
    session: &Session,
    request: v1::ListTopicsRequest,
) -> Result<v1::ListTopicsResponse, ApiError> {
    let node = &session.node;
    session.confirm_metadata().await?;
    let table = node.metadata.table();
    let is_listed = |topic: &&Arc<Topic>| {
        (request.include_internal || !is_internal(&topic.name))
            && session.may_describe_topic(&topic.name)
    };
    let topics = table
        .topics()
        .filter(is_listed)
        .map(|topic| describe_topic(&node.topology, topic));
    Ok(v1::ListTopicsResponse {
        topics: topics.collect(),
    })
}

pub(super) async fn describe(
    session: &Session,
    request: v1::DescribeTopicRequest,
) -> Result<v1::DescribeTopicResponse, ApiError> {
    let node = &session.node;
    session.confirm_metadata().await?;
    let topic = plan::resolve(&node.metadata.table(), request.topic.as_ref())?.clone();
    let handle = node
        .directory
        .by_id(topic.id)
        .ok_or_else(|| plan::unknown_topic(topic.id))?;
    Ok(v1::DescribeTopicResponse {
        topic: Some(describe_topic(&node.topology, &topic)),
        partitions: partition_states(&node.replicas, &handle),
        config: match session.may_describe_config(&topic.name) {
            true => config_entries(&node.metadata, &topic),
            false => Vec::new(),
        },
    })
}

pub(super) async fn config(
    session: &Session,
    request: v1::DescribeConfigRequest,
) -> Result<v1::DescribeConfigResponse, ApiError> {
    let node = &session.node;
    session.confirm_metadata().await?;
    let topic = plan::resolve(&node.metadata.table(), request.topic.as_ref())?.clone();
    Ok(v1::DescribeConfigResponse {
        entries: config_entries(&node.metadata, &topic),
    })
}

pub(super) async fn configure(
    session: &Session,
    request: v1::AlterConfigRequest,
) -> Result<v1::AlterConfigResponse, ApiError> {
    let node = &session.node;
    let set = request.changes.iter();
    let set = set.filter_map(|entry| Some((&entry.key, entry.value.as_ref()?)));
    for (_, target) in set.clone().filter(|(key, _)| *key == TARGET) {
        session.allow_delivery(Resource::Named(request.topic.as_ref()), Some(target))?;
    }
    let keeps = needs_retention_level(node, set);
    let plan = |table: &_| {
        let topic = plan::resolve(table, request.topic.as_ref())?;
        topic.check_precondition(&request.precondition)?;
        plan::alter_config(table, topic, &request.changes, &node.metadata.bounds)
    };
    let topic = plan::resolve(&node.metadata.table(), request.topic.as_ref()).cloned();
    if let (true, Ok(topic)) = (only_compacts(&request.changes), topic) {
        restore::check_compactable(&node.backup.replicas, &topic).await?;
    }
    if request.validate_only {
        node.metadata.check_only(plan)?;
        return Ok(v1::AlterConfigResponse::default());
    }
    if keeps && node.metadata.check_only(plan).is_ok() {
        raise_retention_level(&node.controller).await;
    }
    let id = node.metadata.change(&request.request_id, plan).await?;
    let topic = node.metadata.table().topic(id).cloned();
    let entries = topic
        .map(|topic| config_entries(&node.metadata, &topic))
        .unwrap_or_default();
    Ok(v1::AlterConfigResponse { entries })
}

/// Whether the changes leave compaction as the only way in which records are removed.
fn only_compacts(changes: &[v1::ConfigChange]) -> bool {
    changes.iter().any(|change| {
        let value = change.value.as_deref().unwrap_or_default();
        is_compact_policy(&change.key, value) && !value.contains("delete")
    })
}

/// Whether the configuration makes a topic compacted, for which the feature level must be raised.
fn needs_retention_level<'a>(
    node: &Node,
    mut config: impl Iterator<Item = (&'a String, &'a String)>,
) -> bool {
    !node.controller.persists_generations()
        && config.any(|(name, value)| is_compact_policy(name, value))
}

/// If an offline broker's registration prevents the change, the controller repeats it later.
async fn raise_retention_level(controller: &Controller) {
    if let Err(error) = controller.raise_level(PERSISTED_GENERATIONS_LEVEL).await {
        tracing::warn!(%error, "could not raise the feature level for a compacted topic");
    }
}

fn info_by_id(node: &Node, id: Uuid) -> Option<TopicInfo> {
    let topic = node.metadata.table().topic(id).cloned()?;
    Some(describe_topic(&node.topology, &topic))
}

struct ProposedTrim {
    outcome: oneshot::Receiver<Outcome>,
    /// Whether acknowledged records may remain, so that the client must repeat the request.
    is_partial: bool,
}

type Trim = Result<Option<ProposedTrim>, ApiError>;

/// The same reason as during the election, so that clients keep retrying.
fn trim_end_unknown() -> ApiError {
    ApiError::new(Reason::NoLeader, api_errors::end_unknown().message)
}

/// Proposes a trim, unless only validating. A new leader may not know which of its records are
/// acknowledged. It still trims those that it knows of, because a full cluster cannot commit otherwise.
fn start_trim(node: &Node, topic: &TopicHandle, item: &TrimPartition, check_only: bool) -> Trim {
    let (replicas, backup) = (&node.replicas, &node.backup);
    let partition = replicas.led_partition(topic, item.partition)?;
    let is_new_leader = !partition.leader_state().committed_in_term;
    let OffsetBounds {
        log_start,
        high_watermark,
        ..
    } = partition.ends();
    let end = partition.log.segments().end_offset();
    let is_partial =
        is_new_leader && (high_watermark + 1..=end).contains(&item.before_offset.unwrap_or(end));
    if is_partial && item.before_offset.is_some() {
        return Err(trim_end_unknown());
    }
    if item
        .before_offset
        .is_some_and(|before| before < 0 || before > high_watermark)
    {
        return Err(ApiError::new(
            Reason::OffsetOutOfRange,
            format!("before_offset is not in {log_start}..={high_watermark}"),
        )
        .with("log_start", log_start)
        .with("high_watermark", high_watermark));
    }
    if check_only {
        return Ok(None);
    }
    if backup.is_saving() {
        backup.trimmed.lock().insert(partition.replica);
    }
    let (reply, outcome) = oneshot::channel();
    replicas.shards.submit(
        partition.replica,
        Work::Trim {
            replica: partition.replica,
            before: item.before_offset,
            reply,
        },
    );
    Ok(Some(ProposedTrim {
        outcome,
        is_partial,
    }))
}

async fn finish_trim(topic: &TopicHandle, number: i32, started: Trim) -> TrimResult {
    let outcome = match started {
        Ok(Some(trim)) => match trim.outcome.await {
            Ok(Ok(_)) if trim.is_partial => Err(trim_end_unknown()),
            Ok(outcome) => outcome.map(drop).map_err(|error| *error),
            Err(_) => Err(api_errors::task_ended()),
        },
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    TrimResult {
        partition: number,
        log_start_offset: topic
            .local_partition(number)
            .map_or(0, |partition| partition.log.segments().log_start()),
        error: outcome.err().map(|error| error.to_item()),
    }
}

fn partition_states(replicas: &LocalReplicas, handle: &TopicHandle) -> Vec<PartitionState> {
    let states = handle.hosted().into_iter().map(|partition| {
        let log = &partition.log;
        let quarantined = log
            .segments()
            .quarantined()
            .into_iter()
            .map(|range| OffsetRange {
                from: range.start,
                to: range.end,
            });
        PartitionState {
            partition: partition.number,
            log_start_offset: log.segments().log_start(),
            high_watermark: log.records().high_watermark(),
            size_bytes: log.segments().size_bytes() as i64,
            segments: log.segments().count() as i32,
            leader_epoch: partition.leader_epoch(),
            quarantined: quarantined.collect(),
            compaction: replicas.compaction_status(handle, &partition),
            tier: replicas.tier.status(handle, &partition),
        }
    });
    states.collect()
}

fn config_entries(metadata: &Frontend, topic: &Topic) -> Vec<ConfigEntry> {
    let value_of = |key: &Key| (topic.config.get(key.name)).or(inherited(key.name, &topic.config));
    let mut defaults = Defaults::clone(&metadata.defaults());
    defaults.values.remove(CLEANUP_POLICY);
    let is_listed = |key: &&Key| {
        key.shows_default() || value_of(key).is_some() || defaults.values.contains_key(key.name)
    };
    // During a move, writes need a majority of the old replicas, and later of the new ones.
    let counts = (topic.partitions.iter())
        .map(|partition| partition.target().len().max(partition.replicas.len()));
    let replicas = counts.max().unwrap_or(1);
    let entries = KEYS.iter().filter(is_listed).map(|key| {
        let default_value = key.reported(&key.default_value(&defaults), replicas);
        let source = if topic.config.contains_key(key.name) {
            ConfigSource::Topic
        } else {
            ConfigSource::Default
        };
        ConfigEntry {
            key: key.name.to_owned(),
            value: key.reported(value_of(key).unwrap_or(&default_value), replicas),
            source: source.into(),
            default_value,
            documentation: key.documentation.to_owned(),
        }
    });
    entries.collect()
}
