//! Log directories, partition reassignments and leader elections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use timberline_kafka::Code;
use timberline_kafka::messages::{
    alter_partition_reassignments, alter_replica_log_dirs, describe_log_dirs, elect_leaders,
    list_partition_reassignments,
};
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    CancelOperationRequest, ClusterInfoRequest, DescribeTopicRequest, ElectPreferredRequest,
    GetMetadataRequest, ListReassignmentsRequest, ListTopicsRequest, MovePartitionRequest,
    PartitionInfo, Reassignment,
};
use timberline_service::{Operation, Resource};

use crate::kafka::cluster::named;
use crate::kafka::lists::{change_each, read_each};
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// The preferred leader election type. The other type, unclean election, would lose records.
const PREFERRED: i8 = 0;
/// Timeout and polling interval for cancelling a reassignment that a new one replaces.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Describes this broker's log directory.
pub(in crate::kafka) async fn log_dirs(
    client: &Client,
    request: describe_log_dirs::Request,
    _: i16,
) -> HandlerResult<describe_log_dirs::Response> {
    let result = directories(client, request).await;
    Ok(result.unwrap_or_else(|cause| describe_log_dirs::Response {
        error_code: error::number(&cause),
        ..describe_log_dirs::Response::default()
    }))
}

async fn directories(
    client: &Client,
    request: describe_log_dirs::Request,
) -> Result<describe_log_dirs::Response, ApiError> {
    client
        .session
        .allow(Operation::Describe, Resource::Cluster)?;
    let query = ListTopicsRequest {
        include_internal: true,
    };
    let known = client.session.call(query).await?.topics.into_iter();
    let known: Vec<String> = known.map(|topic| topic.name).collect();
    let wanted: BTreeMap<String, Option<Vec<i32>>> = match request.topics {
        None => known.into_iter().map(|name| (name, None)).collect(),
        Some(topics) => topics
            .into_iter()
            .map(|entry| (entry.topic, Some(entry.partitions)))
            .collect(),
    };
    let topics = read_each(Vec::from_iter(wanted), |(name, partitions)| async move {
        let query = DescribeTopicRequest {
            topic: Some(named(&name)),
        };
        // Skip topics that are unknown or were deleted meanwhile.
        let found = client.session.call(query).await.ok()?;
        let is_wanted = |number: i32| partitions.as_ref().is_none_or(|all| all.contains(&number));
        let hosted = found.partitions.into_iter();
        let hosted = hosted.filter(|entry| is_wanted(entry.partition));
        let hosted = hosted.map(|entry| describe_log_dirs::DescribeLogDirsPartition {
            partition_index: entry.partition,
            partition_size: entry.size_bytes,
            ..Default::default()
        });
        Some(describe_log_dirs::DescribeLogDirsTopic {
            name,
            partitions: hosted.collect(),
        })
    });
    let mut topics: Vec<_> = topics.await.into_iter().flatten().collect();
    topics.retain(|topic| !topic.partitions.is_empty());
    let me = client.session.local_broker().0;
    let cluster = client.session.call(ClusterInfoRequest {}).await?;
    let brokers = cluster.brokers.into_iter();
    let mut local = brokers.filter(|entry| {
        entry
            .broker
            .as_ref()
            .is_some_and(|entry| entry.broker_id == me)
    });
    let local = local.next().unwrap_or_default();
    let directory = &client.session.config().storage.data_dir;
    Ok(describe_log_dirs::Response {
        results: vec![describe_log_dirs::DescribeLogDirsResult {
            log_dir: directory.to_string_lossy().into_owned(),
            topics,
            total_bytes: local.disk_total_bytes,
            usable_bytes: local.disk_free_bytes,
            ..Default::default()
        }],
        ..describe_log_dirs::Response::default()
    })
}

async fn ongoing(client: &Client) -> Result<Vec<Reassignment>, ApiError> {
    let query = ListReassignmentsRequest::default();
    Ok(client.session.call(query).await?.reassignments)
}

pub(in crate::kafka) async fn list(
    client: &Client,
    request: list_partition_reassignments::Request,
    _: i16,
) -> HandlerResult<list_partition_reassignments::Response> {
    let mut response = list_partition_reassignments::Response::default();
    let all = match ongoing(client).await {
        Ok(all) => all,
        Err(cause) => {
            (response.error_code, response.error_message) = error::code_and_message(&cause);
            return Ok(response);
        }
    };
    let is_wanted = |entry: &Reassignment| match &request.topics {
        None => true,
        Some(topics) => topics.iter().any(|topic| {
            topic.name == entry.topic && topic.partition_indexes.contains(&entry.partition)
        }),
    };
    let mut topics: BTreeMap<String, Vec<_>> = BTreeMap::new();
    for entry in all.into_iter().filter(is_wanted) {
        let partition = list_partition_reassignments::OngoingPartitionReassignment {
            partition_index: entry.partition,
            replicas: [entry.replicas, entry.adding.clone()].concat(),
            adding_replicas: entry.adding,
            removing_replicas: entry.removing,
        };
        topics.entry(entry.topic).or_default().push(partition);
    }
    let topics = topics.into_iter().map(|(name, partitions)| {
        list_partition_reassignments::OngoingTopicReassignment { name, partitions }
    });
    response.topics = topics.collect();
    Ok(response)
}

pub(in crate::kafka) async fn alter(
    client: &Client,
    request: alter_partition_reassignments::Request,
    _: i16,
) -> HandlerResult<alter_partition_reassignments::Response> {
    let mut response = alter_partition_reassignments::Response {
        allow_replication_factor_change: request.allow_replication_factor_change,
        ..alter_partition_reassignments::Response::default()
    };
    let within = Duration::from_millis(request.timeout_ms.max(0) as u64);
    let until = Instant::now() + within.min(CANCEL_TIMEOUT);
    let results = change_each(
        request.topics,
        |topic| topic.name.clone(),
        |topic| async move {
            let name = &topic.name;
            let partitions = change_each(
                topic.partitions,
                |entry| entry.partition_index,
                |entry| async move {
                    let done = match entry.replicas {
                        Some(brokers) => {
                            let begin = MovePartitionRequest {
                                topic: Some(named(name)),
                                partition: entry.partition_index,
                                brokers,
                                ..MovePartitionRequest::default()
                            };
                            let begun = match request.allow_replication_factor_change {
                                true => Ok(()),
                                false => check_same_factor(client, &begin).await,
                            };
                            let begun = match begun {
                                Ok(()) => reassign(client, begin, until).await,
                                rejection => rejection,
                            };
                            begun.map_err(|cause| error::code_and_message(&cause))
                        }
                        None => cancel(client, name, entry.partition_index).await,
                    };
                    let (error_code, error_message) = done.err().unwrap_or_default();
                    alter_partition_reassignments::ReassignablePartitionResponse {
                        partition_index: entry.partition_index,
                        error_code,
                        error_message,
                    }
                },
            );
            let partitions = partitions.await;
            alter_partition_reassignments::ReassignableTopicResponse {
                name: topic.name,
                partitions,
            }
        },
    );
    response.responses = results.await;
    Ok(response)
}

/// Checks that a reassignment preserves the replication factor.
///
/// # Errors
/// `INVALID_REPLICATION_FACTOR` if it does not.
async fn check_same_factor(
    client: &Client,
    request: &MovePartitionRequest,
) -> Result<(), ApiError> {
    let query = GetMetadataRequest {
        topics: request.topic.iter().cloned().collect(),
        ..GetMetadataRequest::default()
    };
    let known = client.session.call(query).await?.topics;
    let mut partitions = known.iter().flat_map(|topic| &topic.partitions);
    let found = partitions.find(|entry| entry.partition == request.partition);
    match found.map(|entry| entry.replicas.len()) {
        Some(has) if has != request.brokers.len() => {
            let cause = format!(
                "the replication factor would change from {has} to {}, which the request does not allow",
                request.brokers.len()
            );
            Err(ApiError::new(Reason::InvalidReplicationFactor, cause))
        }
        // The reassignment itself rejects an unknown partition.
        _ => Ok(()),
    }
}

/// Starts a reassignment, first cancelling any ongoing one that has a different target.
async fn reassign(
    client: &Client,
    request: MovePartitionRequest,
    until: Instant,
) -> Result<(), ApiError> {
    loop {
        let rejection = match client.session.call(request.clone()).await {
            Ok(_) => return Ok(()),
            // Reassignment plans also list partitions that do not move.
            Err(cause) if cause.has_detail(detail::UNCHANGED) => return Ok(()),
            Err(cause) if cause.reason == Some(Reason::ReassignmentInProgress) => cause,
            Err(cause) => return Err(cause),
        };
        let query = ListReassignmentsRequest {
            topic: request.topic.clone(),
        };
        let all = client.session.call(query).await?.reassignments;
        let found = all
            .into_iter()
            .find(|entry| entry.partition == request.partition);
        match found {
            Some(entry) if entry.target == request.brokers => return Ok(()),
            Some(entry) if !entry.operation_id.is_empty() => {
                let cancel = CancelOperationRequest {
                    operation_id: entry.operation_id,
                    ..CancelOperationRequest::default()
                };
                // The operation may already have completed or been cancelled.
                let _ = client.session.call(cancel).await;
            }
            _ => {}
        }
        if Instant::now() >= until {
            return Err(rejection);
        }
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
}

/// AlterReplicaLogDirs. Moves nothing, because a broker has only one directory.
pub(in crate::kafka) async fn alter_dirs(
    client: &Client,
    request: alter_replica_log_dirs::Request,
    _: i16,
) -> HandlerResult<alter_replica_log_dirs::Response> {
    let allowed = client.session.allow(Operation::Alter, Resource::Cluster);
    let local = client.session.config().storage.data_dir.to_string_lossy();
    let mut results = Vec::new();
    for dir in request.dirs {
        let code = match &allowed {
            Err(cause) => error::number(cause),
            Ok(()) if dir.path == local => 0,
            Ok(()) => Code::LogDirNotFound.number(),
        };
        results.extend(dir.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.into_iter();
            let partitions = partitions.map(|partition_index| {
                alter_replica_log_dirs::AlterReplicaLogDirPartitionResult {
                    partition_index,
                    error_code: code,
                }
            });
            alter_replica_log_dirs::AlterReplicaLogDirTopicResult {
                topic_name: topic.name,
                partitions: partitions.collect(),
            }
        }));
    }
    Ok(alter_replica_log_dirs::Response {
        results,
        ..alter_replica_log_dirs::Response::default()
    })
}

async fn cancel(client: &Client, topic: &str, number: i32) -> Result<(), (i16, Option<String>)> {
    let all = ongoing(client)
        .await
        .map_err(|cause| error::code_and_message(&cause))?;
    let found = all
        .into_iter()
        .find(|entry| entry.topic == topic && entry.partition == number);
    let Some(found) = found.filter(|entry| !entry.operation_id.is_empty()) else {
        return Err((Code::NoReassignmentInProgress.number(), None));
    };
    let cancel = CancelOperationRequest {
        operation_id: found.operation_id,
        ..CancelOperationRequest::default()
    };
    let cancelled = client.session.call(cancel).await;
    cancelled
        .map(drop)
        .map_err(|cause| error::code_and_message(&cause))
}

pub(in crate::kafka) async fn elect(
    client: &Client,
    request: elect_leaders::Request,
    _: i16,
) -> HandlerResult<elect_leaders::Response> {
    let mut response = elect_leaders::Response::default();
    if request.election_type != PREFERRED {
        response.error_code = Code::UnsupportedVersion.number();
        return Ok(response);
    }
    let wanted: Vec<(Option<String>, Vec<i32>)> = match request.topic_partitions {
        None => vec![(None, Vec::new())],
        Some(topics) => topics
            .into_iter()
            .filter(|entry| !entry.partitions.is_empty())
            .map(|entry| (Some(entry.topic), entry.partitions))
            .collect(),
    };
    let mut results: BTreeMap<String, Vec<elect_leaders::PartitionResult>> = BTreeMap::new();
    for (topic, partitions) in wanted {
        let elect = ElectPreferredRequest {
            topic: topic.as_deref().map(named),
            partitions: partitions.clone(),
            ..ElectPreferredRequest::default()
        };
        let moves = match client.session.call(elect).await {
            Ok(done) => done.moves,
            Err(cause) => {
                let (error_code, error_message) = error::code_and_message(&cause);
                let rejection = partitions.iter().map(|id| elect_leaders::PartitionResult {
                    partition_id: *id,
                    error_code,
                    error_message: error_message.clone(),
                });
                results
                    .entry(topic.unwrap_or_default())
                    .or_default()
                    .extend(rejection);
                continue;
            }
        };
        let query = GetMetadataRequest {
            topics: topic.as_deref().map(named).into_iter().collect(),
            no_topics: topic.is_none(),
            partitions: 0,
        };
        let known = client.session.local_metadata(&query)?.topics.pop();
        let known = known.unwrap_or_default().partitions;
        for id in &partitions {
            if moves.iter().all(|entry| entry.partition != *id) {
                let name = topic.clone().unwrap_or_default();
                results
                    .entry(name)
                    .or_default()
                    .push(elect_leaders::PartitionResult {
                        partition_id: *id,
                        error_code: why_not_elected(&known, *id).number(),
                        error_message: None,
                    });
            }
        }
        for entry in moves {
            let cause = entry.error.as_ref().map(ApiError::from_item);
            let (error_code, error_message) =
                cause.map_or((0, None), |cause| error::code_and_message(&cause));
            results
                .entry(entry.topic)
                .or_default()
                .push(elect_leaders::PartitionResult {
                    partition_id: entry.partition,
                    error_code,
                    error_message,
                });
        }
    }
    let results = results.into_iter();
    let results = results.map(
        |(topic, partition_result)| elect_leaders::ReplicaElectionResult {
            topic,
            partition_result,
        },
    );
    response.replica_election_results = results.collect();
    Ok(response)
}

/// The result for a requested partition whose leader did not move.
fn why_not_elected(partitions: &[PartitionInfo], number: i32) -> Code {
    match partitions.iter().find(|entry| entry.partition == number) {
        None => Code::UnknownTopicOrPartition,
        Some(entry) if entry.leader_id.as_ref() == entry.replicas.first() => {
            Code::ElectionNotNeeded
        }
        Some(_) => Code::PreferredLeaderNotAvailable,
    }
}
