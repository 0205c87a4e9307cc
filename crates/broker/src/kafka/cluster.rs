//! Metadata, DescribeCluster, DescribeTopicPartitions and FindCoordinator.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_kafka::Code;
use timberline_kafka::messages::{
    describe_cluster, describe_topic_partitions, find_coordinator, metadata,
};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    CreateTopicRequest, FindCoordinatorRequest, GetMetadataRequest, GetMetadataResponse,
    PartitionInfo, TopicInfo, TopicRef, topic_ref,
};
use timberline_service::{Operation, Resource};
use uuid::Uuid;

use super::listing::Listing;
use super::response::HandlerResult;
use super::{Client, Endpoint, error};

/// Maximum topics auto-created per request.
const CREATED_MAX: usize = 100;
/// How long a response waits for elections, and the pause after each change. The wait blocks the
/// connection's other responses.
const ELECTIONS_WAIT: Duration = Duration::from_millis(300);
const ELECTIONS_PAUSE: Duration = Duration::from_millis(10);
/// Coordinator key types.
const KEY_TYPE_GROUP: i8 = 0;
const KEY_TYPE_TRANSACTION: i8 = 1;
/// The endpoint type that clients request.
const BROKERS: i8 = 1;
/// Timeout for confirming that the metadata is current.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The operations that apply to each resource type.
const CLUSTER_OPERATIONS: [Operation; 7] = [
    Operation::Create,
    Operation::Alter,
    Operation::Describe,
    Operation::ClusterAction,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
    Operation::IdempotentWrite,
];
const TOPIC_OPERATIONS: [Operation; 8] = [
    Operation::Read,
    Operation::Write,
    Operation::Create,
    Operation::Delete,
    Operation::Alter,
    Operation::Describe,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
];
const GROUP_OPERATIONS: [Operation; 5] = [
    Operation::Read,
    Operation::Delete,
    Operation::Describe,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
];
/// Maximum partitions per page of a paginated response.
const PARTITIONS_MAX: usize = 2_000;

pub(super) fn named(name: &str) -> TopicRef {
    TopicRef {
        r#ref: Some(topic_ref::Ref::Name(name.to_owned())),
    }
}

pub(super) fn by_id(id: Uuid) -> TopicRef {
    TopicRef {
        r#ref: Some(topic_ref::Ref::Id(id.as_bytes().to_vec().into())),
    }
}

pub(super) fn uuid(bytes: &[u8]) -> Uuid {
    Uuid::from_slice(bytes).unwrap_or_default()
}

impl Client {
    /// Returns the metadata and whether it is known to be up to date. Falls back to the local copy,
    /// as Kafka does, to avoid blocking later requests on the connection.
    async fn load_metadata(
        &self,
        query: &GetMetadataRequest,
    ) -> Result<(GetMetadataResponse, bool), ApiError> {
        let call = self.session.call(query.clone());
        match tokio::time::timeout(CONFIRM_TIMEOUT, call).await {
            Ok(Ok(known)) => Ok((known, true)),
            Ok(Err(cause)) if cause.reason != Some(Reason::NoLeader) => Err(cause),
            // An error closes the connection, so that the client tries another broker.
            Ok(Err(_)) if !self.session.follows_metadata() => {
                let known = self.session.metadata_of_controller(query, CONFIRM_TIMEOUT);
                let known = known.await?;
                self.close_after_response.store(true, Ordering::Relaxed);
                Ok((known, false))
            }
            Ok(Err(_)) | Err(_) => Ok((self.session.local_metadata(query)?, false)),
        }
    }

    /// The client's authorized operations, as Kafka's bit set.
    pub(super) fn operations(&self, resource: Resource<'_>) -> i32 {
        let all: &[Operation] = match resource {
            Resource::Cluster => &CLUSTER_OPERATIONS,
            Resource::Group(_) => &GROUP_OPERATIONS,
            Resource::TransactionalId(_) => &[],
            _ => &TOPIC_OPERATIONS,
        };
        let may = all
            .iter()
            .filter(|entry| self.session.may(**entry, resource));
        may.fold(0, |bits, entry| bits | 1 << (*entry as i32))
    }

    /// The endpoints of the live brokers.
    fn live(&self, known: &GetMetadataResponse) -> Vec<Endpoint> {
        let brokers = self.session.brokers();
        let reported = known.cluster.iter().flat_map(|cluster| &cluster.brokers);
        let leads = |id| {
            let mut partitions = known.topics.iter().flat_map(|topic| &topic.partitions);
            partitions.any(|partition| partition.leader_id == Some(id))
        };
        // librdkafka keeps reconnecting to a listed broker that has closed its connection. If the
        // address disappears, as a pod's does, the attempt lasts 30 s and outlives the restart.
        let is_leaving = |id| self.session.has_disk_failed(id) || self.session.is_stopping(id);
        let is_useful = |id| !is_leaving(id) || leads(id);
        let live = reported.filter(|entry| {
            entry.live && is_useful(entry.broker_id)
                || entry.broker_id == self.session.local_broker().0
        });
        live.filter_map(|entry| self.endpoint(entry.broker_id, brokers.get(&entry.broker_id)?))
            .collect()
    }

    /// The controller to advertise. Every broker forwards changes, so this broker stands in for an
    /// unreachable controller.
    fn controller(&self, known: &GetMetadataResponse, live: &[Endpoint]) -> i32 {
        let controller = known.cluster.as_ref().and_then(|entry| entry.controller_id);
        let live_controller = controller.filter(|id| live.iter().any(|entry| entry.id == *id));
        live_controller.unwrap_or(self.session.local_broker().0)
    }
}

pub(super) async fn metadata(
    client: &Client,
    request: metadata::Request,
    version: i16,
) -> HandlerResult<metadata::Response> {
    let wants_all = match &request.topics {
        None => true,
        Some(topics) => version == 0 && topics.is_empty(),
    };
    let listing = Listing::of(client, &request, version, wants_all);
    let wanted = request.topics.unwrap_or_default();
    // Some clients send an empty name along with the ID.
    let reference = |topic: &metadata::MetadataRequestTopic| match &topic.name {
        Some(name) if topic.topic_id.is_nil() => named(name),
        _ => by_id(topic.topic_id),
    };
    let query = GetMetadataRequest {
        topics: wanted.iter().map(reference).collect(),
        no_topics: !wants_all && wanted.is_empty(),
        partitions: 0,
    };
    let (mut known, is_confirmed) = client.load_metadata(&query).await?;
    let mut rejected = BTreeMap::new();
    let creates =
        client.session.config().kafka.auto_create_topics && !client.session.may_become_standby();
    let missing = known.unknown.iter();
    let missing = missing.filter(|entry| !known.denied.contains(entry));
    let missing: Vec<TopicRef> = missing.cloned().collect();
    if creates && is_confirmed && request.allow_auto_topic_creation && !missing.is_empty() {
        rejected = create(client, &missing).await;
        known = client.load_metadata(&query).await?.0;
    }
    if is_confirmed && known.topics.iter().any(has_pending_election) {
        known = wait_for_leaders(client, &query, known).await?;
    }
    let mut listed = client.live(&known);
    let controller_id = client.controller(&known, &listed);
    // This broker may be isolated from a healthy cluster. List all brokers: clients drop unlisted
    // ones, and keep using this connection while it is open.
    if client.session.lacks_controller() {
        let all = client.session.brokers();
        let all = all.iter().map(|(id, entry)| client.endpoint(*id, entry));
        listed = all.flatten().collect();
        let mut partitions = known.topics.iter().flat_map(|entry| &entry.partitions);
        if !known.unknown.is_empty() || partitions.any(|entry| entry.leader_id.is_none()) {
            client.close_after_response.store(true, Ordering::Relaxed);
        }
    }
    let mut topics: Vec<_> = known.topics.iter().map(topic).collect();
    listing.apply(client, &mut topics);
    if request.include_topic_authorized_operations {
        for entry in &mut topics {
            let name = entry.name.as_deref().unwrap_or_default();
            entry.topic_authorized_operations = client.operations(Resource::Topic(name));
        }
    }
    for missing in &known.unknown {
        let mut reported = unknown(missing, &rejected);
        if known.denied.contains(missing) {
            reported.error_code = Code::TopicAuthorizationFailed.number();
        } else if !is_confirmed {
            // The topic may exist, so return a retriable error.
            reported.error_code = Code::LeaderNotAvailable.number();
        }
        topics.push(reported);
    }
    Ok(metadata::Response {
        controller_id,
        cluster_authorized_operations: match request.include_cluster_authorized_operations {
            true => client.operations(Resource::Cluster),
            false => i32::MIN,
        },
        cluster_id: known.cluster.map(|cluster| cluster.cluster_id),
        topics,
        brokers: listed
            .into_iter()
            .map(|entry| metadata::MetadataResponseBroker {
                node_id: entry.id,
                host: entry.host,
                port: entry.port,
                rack: entry.rack,
            })
            .collect(),
        ..metadata::Response::default()
    })
}

/// Whether any partition is leaderless but has a majority to elect a leader.
fn has_pending_election(topic: &TopicInfo) -> bool {
    let mut partitions = topic.partitions.iter();
    partitions
        .any(|entry| entry.leader_id.is_none() && entry.offline.len() * 2 < entry.replicas.len())
}

/// Returns the metadata after elections finish or time out. Clients that see no leader wait a
/// second before retrying.
async fn wait_for_leaders(
    client: &Client,
    query: &GetMetadataRequest,
    mut known: GetMetadataResponse,
) -> Result<GetMetadataResponse, ApiError> {
    let mut changes = client.session.changes();
    let until = Instant::now() + ELECTIONS_WAIT;
    while known.topics.iter().any(has_pending_election) {
        let changed = tokio::time::timeout_at(until.into(), changes.changed());
        if !matches!(changed.await, Ok(Ok(()))) {
            break;
        }
        // Elections tend to finish together.
        tokio::time::sleep(ELECTIONS_PAUSE).await;
        changes.mark_unchanged();
        known = client.session.call(query.clone()).await?;
    }
    Ok(known)
}

/// Auto-creates topics requested by name, and returns an error code for each topic that could not
/// be created.
async fn create(client: &Client, unknown: &[TopicRef]) -> BTreeMap<String, Code> {
    let mut rejected = BTreeMap::new();
    for reference in unknown.iter().take(CREATED_MAX) {
        let Some(topic_ref::Ref::Name(name)) = &reference.r#ref else {
            continue;
        };
        let new = CreateTopicRequest {
            name: name.clone(),
            partitions: client.session.config().kafka.partitions,
            ..CreateTopicRequest::default()
        };
        match client.session.call(new).await {
            Ok(_) => tracing::info!(topic = name, "auto-created a topic"),
            // Another client created the topic first.
            Err(cause) if cause.reason == Some(Reason::TopicExists) => {}
            Err(cause) => {
                rejected.insert(
                    name.clone(),
                    error::code_or(&cause, Code::LeaderNotAvailable),
                );
            }
        }
    }
    rejected
}

fn unknown(
    reference: &TopicRef,
    rejected: &BTreeMap<String, Code>,
) -> metadata::MetadataResponseTopic {
    let mut topic = metadata::MetadataResponseTopic::default();
    let code = match &reference.r#ref {
        Some(topic_ref::Ref::Name(name)) => {
            topic.name = Some(name.clone());
            let cause = timberline_state::topic::name::check(name).err();
            let cause = cause.map(|cause| error::code(&cause));
            cause
                .or(rejected.get(name).copied())
                .unwrap_or(Code::UnknownTopicOrPartition)
        }
        Some(topic_ref::Ref::Id(id)) => {
            topic.topic_id = uuid(id);
            Code::UnknownTopicId
        }
        None => Code::InvalidRequest,
    };
    topic.error_code = code.number();
    topic
}

fn topic(info: &TopicInfo) -> metadata::MetadataResponseTopic {
    let partitions = info
        .partitions
        .iter()
        .map(|entry| metadata::MetadataResponsePartition {
            error_code: leaderless(entry),
            partition_index: entry.partition,
            leader_id: entry.leader_id.unwrap_or(-1),
            leader_epoch: entry.leader_epoch,
            replica_nodes: replicas(entry),
            isr_nodes: entry.in_sync.clone(),
            offline_replicas: entry.offline.clone(),
        });
    metadata::MetadataResponseTopic {
        name: Some(info.name.clone()),
        topic_id: uuid(&info.topic_id),
        is_internal: info.internal,
        partitions: partitions.collect(),
        ..metadata::MetadataResponseTopic::default()
    }
}

/// As in Kafka, the list includes the replicas that a move is adding.
fn replicas(partition: &PartitionInfo) -> Vec<i32> {
    let added = partition
        .adding
        .iter()
        .filter(|id| !partition.replicas.contains(id));
    partition.replicas.iter().chain(added).copied().collect()
}

fn leaderless(partition: &PartitionInfo) -> i16 {
    match partition.leader_id {
        Some(_) => 0,
        None => Code::LeaderNotAvailable.number(),
    }
}

pub(super) async fn describe(
    client: &Client,
    request: describe_cluster::Request,
    _: i16,
) -> HandlerResult<describe_cluster::Response> {
    let mut response = describe_cluster::Response::default();
    if request.endpoint_type != BROKERS {
        response.error_code = Code::MismatchedEndpointType.number();
        response.error_message = Some("controllers have no listener of their own".to_owned());
        return Ok(response);
    }
    let query = GetMetadataRequest {
        no_topics: true,
        ..GetMetadataRequest::default()
    };
    let known = match client.load_metadata(&query).await {
        Ok((known, _)) => known,
        Err(cause) => {
            (response.error_code, response.error_message) = error::code_and_message(&cause);
            return Ok(response);
        }
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = client.operations(Resource::Cluster);
    }
    let live = client.live(&known);
    response.controller_id = client.controller(&known, &live);
    response.cluster_id = known.cluster.unwrap_or_default().cluster_id;
    let mut listed: Vec<_> = live.into_iter().map(|entry| (entry, false)).collect();
    if request.include_fenced_brokers {
        for (id, addresses) in client.session.brokers().iter() {
            if listed.iter().all(|(entry, _)| entry.id != *id) {
                listed.extend(client.endpoint(*id, addresses).map(|entry| (entry, true)));
            }
        }
    }
    let brokers =
        listed.into_iter().map(
            |(entry, is_fenced)| describe_cluster::DescribeClusterBroker {
                broker_id: entry.id,
                host: entry.host,
                port: entry.port,
                rack: entry.rack,
                is_fenced,
            },
        );
    response.brokers = brokers.collect();
    Ok(response)
}

/// Describes topics in name order, paginated by the client's partition limit.
pub(super) async fn topic_partitions(
    client: &Client,
    request: describe_topic_partitions::Request,
    _: i16,
) -> HandlerResult<describe_topic_partitions::Response> {
    let query = GetMetadataRequest {
        topics: request
            .topics
            .iter()
            .map(|entry| named(&entry.name))
            .collect(),
        ..GetMetadataRequest::default()
    };
    let (mut known, is_confirmed) = client.load_metadata(&query).await?;
    known.topics.sort_by(|a, b| a.name.cmp(&b.name));
    let limit = usize::try_from(request.response_partition_limit).unwrap_or(0);
    let mut remaining = limit.clamp(1, PARTITIONS_MAX);
    let (from, first) = match &request.cursor {
        Some(cursor) => (cursor.topic_name.as_str(), cursor.partition_index),
        None => ("", 0),
    };
    let mut response = describe_topic_partitions::Response::default();
    for info in known.topics.iter().filter(|info| *info.name >= *from) {
        let skipped = if info.name == from { first } else { 0 };
        let rest = info
            .partitions
            .iter()
            .filter(|entry| entry.partition >= skipped);
        let rest: Vec<_> = rest.collect();
        if remaining == 0 {
            response.next_cursor = Some(describe_topic_partitions::Cursor {
                topic_name: info.name.clone(),
                partition_index: skipped,
            });
            break;
        }
        let reported = &rest[..rest.len().min(remaining)];
        remaining -= reported.len();
        let partitions = reported.iter().map(|entry| {
            describe_topic_partitions::DescribeTopicPartitionsResponsePartition {
                error_code: leaderless(entry),
                partition_index: entry.partition,
                leader_id: entry.leader_id.unwrap_or(-1),
                leader_epoch: entry.leader_epoch,
                replica_nodes: replicas(entry),
                isr_nodes: entry.in_sync.clone(),
                offline_replicas: entry.offline.clone(),
                // Only in-sync replicas can lead, so there is no separate list of eligible leaders.
                eligible_leader_replicas: Some(Vec::new()),
                last_known_elr: Some(Vec::new()),
            }
        });
        response.topics.push(
            describe_topic_partitions::DescribeTopicPartitionsResponseTopic {
                name: Some(info.name.clone()),
                topic_id: uuid(&info.topic_id),
                is_internal: info.internal,
                partitions: partitions.collect(),
                topic_authorized_operations: client.operations(Resource::Topic(&info.name)),
                ..Default::default()
            },
        );
        if let Some(next) = rest.get(reported.len()) {
            response.next_cursor = Some(describe_topic_partitions::Cursor {
                topic_name: info.name.clone(),
                partition_index: next.partition,
            });
            break;
        }
    }
    if request.cursor.is_none() {
        for missing in &known.unknown {
            let Some(topic_ref::Ref::Name(name)) = &missing.r#ref else {
                continue;
            };
            response.topics.push(
                describe_topic_partitions::DescribeTopicPartitionsResponseTopic {
                    error_code: match known.denied.contains(missing) {
                        true => Code::TopicAuthorizationFailed.number(),
                        false if is_confirmed => Code::UnknownTopicOrPartition.number(),
                        false => Code::LeaderNotAvailable.number(),
                    },
                    name: Some(name.clone()),
                    ..Default::default()
                },
            );
        }
    }
    Ok(response)
}

pub(super) async fn find_coordinator(
    client: &Client,
    request: find_coordinator::Request,
    version: i16,
) -> HandlerResult<find_coordinator::Response> {
    if version >= 4 {
        let mut coordinators = Vec::with_capacity(request.coordinator_keys.len());
        for key in request.coordinator_keys {
            coordinators.push(coordinator(client, key, request.key_type).await);
        }
        return Ok(find_coordinator::Response {
            coordinators,
            ..find_coordinator::Response::default()
        });
    }
    let found = coordinator(client, request.key, request.key_type).await;
    Ok(find_coordinator::Response {
        error_code: found.error_code,
        error_message: found.error_message,
        node_id: found.node_id,
        host: found.host,
        port: found.port,
        ..find_coordinator::Response::default()
    })
}

impl Client {
    /// Closes the connection after an error if this broker no longer follows the metadata.
    /// Otherwise the client would keep asking this broker.
    pub(super) fn close_if_outdated(&self) {
        if !self.session.follows_metadata() {
            self.close_after_response.store(true, Ordering::Relaxed);
        }
    }
}

async fn coordinator(client: &Client, key: String, kind: i8) -> find_coordinator::Coordinator {
    let mut found = find_coordinator::Coordinator {
        key: key.clone(),
        node_id: -1,
        port: -1,
        ..find_coordinator::Coordinator::default()
    };
    let coordinator = match kind {
        KEY_TYPE_GROUP => {
            let query = FindCoordinatorRequest { group_id: key };
            let result = client.session.call(query).await;
            result.map(|coordinator| coordinator.broker_id)
        }
        KEY_TYPE_TRANSACTION => client.session.transaction_coordinator(&key).await,
        _ => Err(ApiError::invalid(
            "key_type",
            "there is no such coordinator",
        )),
    };
    let coordinator = match coordinator {
        Ok(coordinator) => coordinator,
        Err(cause) => {
            client.close_if_outdated();
            let code = match cause.reason {
                Some(Reason::InvalidArgument) if kind == KEY_TYPE_GROUP => Code::InvalidGroupId,
                // The internal topic cannot be created yet.
                Some(Reason::NotEnoughBrokers | Reason::InvalidReplicationFactor) => {
                    Code::CoordinatorNotAvailable
                }
                // Clients give up after UNKNOWN_SERVER_ERROR, although another broker could answer.
                _ if error::code(&cause) == Code::UnknownServerError => {
                    Code::CoordinatorNotAvailable
                }
                _ => error::code_or(&cause, Code::CoordinatorNotAvailable),
            };
            (found.error_code, found.error_message) = (code.number(), Some(cause.message));
            return found;
        }
    };
    match client.endpoint_of(coordinator) {
        Some(endpoint) => {
            found.node_id = endpoint.id;
            found.host = endpoint.host;
            found.port = endpoint.port;
        }
        None => found.error_code = Code::CoordinatorNotAvailable.number(),
    }
    found
}
