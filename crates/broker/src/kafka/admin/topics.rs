//! CreateTopics, CreatePartitions and DeleteTopics.

use std::collections::{HashMap, HashSet};

use timberline_kafka::Code;
use timberline_kafka::messages::{create_partitions, create_topics, delete_topics};
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{
    AddPlacedPartitionsRequest, CreatePlacedTopicRequest, ReplicaAssignment,
};
use timberline_proto::v1::{
    AddPartitionsRequest, ConfigSource, CreateTopicRequest, DeleteTopicRequest,
    DescribeConfigRequest,
};
use timberline_state::topic::config as topic_config;

use crate::kafka::cluster::{by_id, named, uuid};
use crate::kafka::lists::change_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// Like [`error::code_and_message`], with specific codes for invalid partition counts and
/// assignments.
fn topic_error(cause: &ApiError) -> (i16, Option<String>) {
    let (code, message) = error::code_and_message(cause);
    let code = match (cause.reason, cause.field.as_deref()) {
        (Some(Reason::InvalidArgument), Some("partitions" | "total")) => {
            Code::InvalidPartitions.number()
        }
        (Some(Reason::InvalidArgument), Some("assignments")) => {
            Code::InvalidReplicaAssignment.number()
        }
        _ => code,
    };
    (code, message)
}

/// Keeps the first item of each name, and returns the names that had several.
fn remove_duplicates<T>(items: &mut Vec<T>, name: impl Fn(&T) -> &String) -> HashSet<String> {
    let (mut seen, mut twice) = (HashSet::new(), HashSet::new());
    items.retain(|item| {
        let is_first = seen.insert(name(item).clone());
        twice.extend((!is_first).then(|| name(item).clone()));
        is_first
    });
    twice
}

fn duplicate() -> (i16, Option<String>) {
    let cause = "the request names the topic twice";
    (Code::InvalidRequest.number(), Some(cause.to_owned()))
}

pub(in crate::kafka) async fn create(
    client: &Client,
    request: create_topics::Request,
    _: i16,
) -> HandlerResult<create_topics::Response> {
    let mut response = create_topics::Response::default();
    let mut topics = request.topics;
    let twice = &remove_duplicates(&mut topics, |topic| &topic.name);
    let results = change_each(
        topics,
        |topic| topic.name.replace('.', "_"),
        |topic| async move {
            let mut result = create_topics::CreatableTopicResult {
                name: topic.name.clone(),
                // Clients expect an empty list rather than null.
                configs: Some(Vec::new()),
                ..create_topics::CreatableTopicResult::default()
            };
            if twice.contains(&topic.name) {
                (result.error_code, result.error_message) = duplicate();
                return result;
            }
            let name = topic.name.clone();
            match create_one(client, topic, request.validate_only, &mut result).await {
                Ok(()) => {}
                // The name collides with a different topic. Clients must not conclude that their topic
                // exists.
                Err(cause)
                    if cause.reason == Some(Reason::TopicExists)
                        && cause
                            .detail(detail::TOPIC)
                            .is_some_and(|other| other != name) =>
                {
                    result.error_code = Code::InvalidTopicException.number();
                    result.error_message = Some(cause.message);
                }
                Err(cause) => (result.error_code, result.error_message) = topic_error(&cause),
            }
            result
        },
    );
    response.topics = results.await;
    Ok(response)
}

/// The requested replica assignments, in partition order.
///
/// # Errors
/// Fails if partitions are not numbered consecutively from 0, or a partition count or replication
/// factor is also given.
fn requested_assignments(
    topic: &create_topics::CreatableTopic,
) -> Result<Vec<ReplicaAssignment>, ApiError> {
    let mut wanted: Vec<_> = topic.assignments.iter().collect();
    wanted.sort_by_key(|entry| entry.partition_index);
    let is_dense = (0..)
        .zip(&wanted)
        .all(|(number, entry)| number == entry.partition_index);
    if !is_dense {
        let cause = "replica assignments must list each partition once, starting at 0";
        return Err(ApiError::invalid("assignments", cause));
    }
    if !wanted.is_empty() && (topic.num_partitions != -1 || topic.replication_factor != -1) {
        let cause =
            "with replica assignments, the partition count and replication factor must be -1";
        return Err(ApiError::invalid("request", cause));
    }
    let placements = wanted.into_iter().map(|entry| ReplicaAssignment {
        brokers: entry.broker_ids.clone(),
    });
    Ok(placements.collect())
}

async fn create_one(
    client: &Client,
    topic: create_topics::CreatableTopic,
    validate_only: bool,
    result: &mut create_topics::CreatableTopicResult,
) -> Result<(), ApiError> {
    let assignments = requested_assignments(&topic)?;
    let config = topic.configs.into_iter();
    let config = config.map(|entry| match entry.value {
        Some(value) => {
            let value = super::keys::normalized(&entry.name, &value);
            Ok((entry.name, value))
        }
        None => {
            let cause = format!("`{}` cannot be set to null", entry.name);
            Err(ApiError::new(Reason::InvalidConfig, cause))
        }
    });
    let config: HashMap<String, String> = config.collect::<Result<_, _>>()?;
    let requested = validate_only.then(|| config.clone());
    let defaults = &client.session.config().kafka;
    let partitions = match topic.num_partitions {
        -1 => defaults.partitions,
        partitions => partitions,
    };
    let new = CreateTopicRequest {
        name: topic.name.clone(),
        partitions,
        replication_factor: match topic.replication_factor {
            -1 => 0,
            // 0 is invalid in Kafka, but would select the default in the gRPC API.
            0 => i32::MAX,
            factor => factor.into(),
        },
        config,
        validate_only,
        ..CreateTopicRequest::default()
    };
    let created = match assignments.is_empty() {
        true => client.session.call(new).await?,
        false => {
            let placed = CreatePlacedTopicRequest {
                topic: Some(new),
                assignments,
            };
            client.session.call(placed).await?
        }
    };
    result.num_partitions = match topic.assignments.len() {
        0 => partitions,
        assigned => assigned as i32,
    };
    result.replication_factor = match topic.assignments.first() {
        None if topic.replication_factor == -1 => super::configs::default_replicas(client) as i16,
        None => topic.replication_factor,
        Some(first) => first.broker_ids.len() as i16,
    };
    if let Some(requested) = requested {
        let replicas = usize::try_from(result.replication_factor).unwrap_or(1);
        let entry = |(name, value): (String, String)| create_topics::CreatableTopicConfigs {
            value: Some(match topic_config::key(&name) {
                Ok(key) => key.reported(&value, replicas),
                Err(_) => value,
            }),
            name,
            config_source: super::keys::source(ConfigSource::Topic),
            ..create_topics::CreatableTopicConfigs::default()
        };
        result.configs = Some(requested.into_iter().map(entry).collect());
    }
    if let Some(info) = created.topic {
        result.topic_id = uuid(&info.topic_id);
        result.num_partitions = info.partitions.len() as i32;
        result.replication_factor = info.replication_factor as i16;
        if !client.session.may_describe_config(&topic.name) {
            result.topic_config_error_code = Code::TopicAuthorizationFailed.number();
            return Ok(());
        }
        let query = DescribeConfigRequest {
            topic: Some(named(&topic.name)),
        };
        let entries = client.session.call(query).await.unwrap_or_default().entries;
        let configs = entries
            .into_iter()
            .map(|entry| create_topics::CreatableTopicConfigs {
                config_source: super::keys::source(entry.source()),
                read_only: false,
                is_sensitive: false,
                name: entry.key,
                value: Some(entry.value),
            });
        result.configs = Some(configs.collect());
    }
    Ok(())
}

pub(in crate::kafka) async fn delete(
    client: &Client,
    request: delete_topics::Request,
    _: i16,
) -> HandlerResult<delete_topics::Response> {
    let by_name = request
        .topic_names
        .into_iter()
        .map(|name| delete_topics::DeleteTopicState {
            name: Some(name),
            ..delete_topics::DeleteTopicState::default()
        });
    let mut response = delete_topics::Response::default();
    let topics = request.topics.into_iter().chain(by_name).collect();
    let target = |topic: &delete_topics::DeleteTopicState| {
        topic
            .name
            .clone()
            .or_else(|| client.session.topic_name(topic.topic_id))
    };
    let results = change_each(topics, target, |topic| async move {
        let reference = match &topic.name {
            Some(name) => named(name),
            None => by_id(topic.topic_id),
        };
        // Do not reveal the name or ID of a topic that the caller may not describe.
        let may_describe = |name: &String| client.session.may_describe_topic(name);
        let (name, id) = match &topic.name {
            Some(name) => {
                let seen = Some(name).filter(|name| may_describe(name));
                (
                    Some(name.clone()),
                    seen.and_then(|name| client.session.topic_id(name)),
                )
            }
            None => (
                client
                    .session
                    .topic_name(topic.topic_id)
                    .filter(may_describe),
                Some(topic.topic_id),
            ),
        };
        let delete = DeleteTopicRequest {
            topic: Some(reference),
            ..DeleteTopicRequest::default()
        };
        let deleted = client.session.call(delete).await;
        let (mut error_code, error_message) = match &deleted {
            Ok(_) => (0, None),
            Err(cause) => topic_error(cause),
        };
        if topic.name.is_none() && error_code == Code::UnknownTopicOrPartition.number() {
            error_code = Code::UnknownTopicId.number();
        }
        delete_topics::DeletableTopicResult {
            name,
            topic_id: id.unwrap_or_default(),
            error_code,
            error_message,
        }
    });
    response.responses = results.await;
    Ok(response)
}

pub(in crate::kafka) async fn increase_partitions(
    client: &Client,
    request: create_partitions::Request,
    _: i16,
) -> HandlerResult<create_partitions::Response> {
    let mut response = create_partitions::Response::default();
    let mut topics = request.topics;
    let twice = &remove_duplicates(&mut topics, |topic| &topic.name);
    let results = change_each(
        topics,
        |topic| topic.name.clone(),
        |topic| async move {
            if twice.contains(&topic.name) {
                let (error_code, error_message) = duplicate();
                return create_partitions::CreatePartitionsTopicResult {
                    name: topic.name,
                    error_code,
                    error_message,
                };
            }
            let placements = topic.assignments.map(|placements| {
                let placements = placements.into_iter().map(|entry| ReplicaAssignment {
                    brokers: entry.broker_ids,
                });
                placements.collect::<Vec<_>>()
            });
            let grown = match placements {
                Some(placements) if placements.is_empty() => {
                    let cause = "the list of replica assignments for the new partitions is empty";
                    Err(ApiError::invalid("assignments", cause))
                }
                placements => {
                    let grow = AddPartitionsRequest {
                        topic: Some(named(&topic.name)),
                        total: topic.count,
                        validate_only: request.validate_only,
                        ..AddPartitionsRequest::default()
                    };
                    match placements {
                        None => client.session.call(grow).await.map(drop),
                        Some(assignments) => {
                            let placed = AddPlacedPartitionsRequest {
                                partitions: Some(grow),
                                assignments,
                            };
                            client.session.call(placed).await.map(drop)
                        }
                    }
                }
            };
            let (error_code, error_message) = match grown {
                Ok(()) => (0, None),
                Err(cause) => topic_error(&cause),
            };
            create_partitions::CreatePartitionsTopicResult {
                name: topic.name,
                error_code,
                error_message,
            }
        },
    );
    response.results = results.await;
    Ok(response)
}
