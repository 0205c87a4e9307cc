//! Builds cluster, broker and topic metadata for clients.

use std::collections::HashMap;

use timberline_proto::error::ApiError;
use timberline_proto::v1::{
    self, BrokerInfo, ClusterInfo, GetMetadataRequest, GetMetadataResponse, PartitionInfo,
    TopicInfo, TopicRef, topic_ref,
};
use timberline_replication::leadership::Topology;
use timberline_replication::partition::Directory;
use timberline_state::metadata::plan;
use timberline_state::metadata::table::{Broker, BrokerState, Replica, Table, Topic, id_bytes};
use timberline_state::topic::name::is_internal;

use crate::session::confirm::is_known;
use crate::session::{Operation, Resource, Session};

/// Maximum topics per request.
const TOPICS_MAX: usize = 100_000;
/// Maximum partitions per response. Clients of larger clusters must list their topics.
const RESPONSE_PARTITIONS_MAX: usize = 250_000;

pub(super) async fn get_metadata(
    session: &Session,
    request: GetMetadataRequest,
) -> Result<GetMetadataResponse, ApiError> {
    let node = &session.node;
    check_count(&request.topics)?;
    match request.no_topics {
        true => node.controller.try_confirm_metadata().await,
        false if request.topics.is_empty() => session.confirm_metadata().await?,
        false if !all_known(&node.directory, &request.topics, request.partitions) => {
            node.controller.await_current_metadata().await?;
        }
        false if node.topology.is_out_of_service() && session.is_from_client() => {
            node.controller.check_follows_metadata()?;
        }
        // A known topic may have gained partitions, but leader discovery must not depend on a
        // controller.
        false if !node.topology.freshness().is_current() => {
            node.controller.try_confirm_metadata().await
        }
        false => {}
    }
    let mut response = metadata(session, &request.topics, request.no_topics)?;
    response.time_ms = node.clock.now_ms();
    Ok(response)
}

/// # Errors
/// `INVALID_ARGUMENT` for too many topics.
pub(in crate::session) fn check_count(topics: &[TopicRef]) -> Result<(), ApiError> {
    if topics.len() > TOPICS_MAX {
        return Err(ApiError::invalid(
            "topics",
            format!("a request can name at most {TOPICS_MAX} topics"),
        ));
    }
    Ok(())
}

/// Whether all topics are in the local metadata with at least this many partitions.
pub(in crate::session) fn all_known(
    directory: &Directory,
    topics: &[TopicRef],
    partitions: u32,
) -> bool {
    let last = partitions
        .checked_sub(1)
        .map(|last| i32::try_from(last).unwrap_or(i32::MAX));
    topics
        .iter()
        .all(|topic| is_known(directory, Some(topic), last))
}

/// Returns metadata for the given topics, or all if none are given, and lists unknown ones.
///
/// # Errors
/// Fails if the response would be too large.
pub(in crate::session) fn metadata(
    session: &Session,
    topics: &[TopicRef],
    no_topics: bool,
) -> Result<GetMetadataResponse, ApiError> {
    let node = &session.node;
    // Access by name is denied whether or not the topic exists.
    let hidden = |topic: &&TopicRef| match &topic.r#ref {
        Some(topic_ref::Ref::Name(name)) => session
            .allow(Operation::Describe, Resource::Topic(name))
            .is_err(),
        _ => false,
    };
    let denied: Vec<TopicRef> = topics.iter().filter(hidden).cloned().collect();
    let table = node.metadata.table();
    let mut response = GetMetadataResponse {
        cluster: Some(describe_cluster(session, &table)),
        ..GetMetadataResponse::default()
    };
    if no_topics {
        return Ok(response);
    }
    let (found, mut unknown) = plan::resolve_all(&table, topics, RESPONSE_PARTITIONS_MAX)?;
    for topic in found {
        if session.may_describe_topic(&topic.name) {
            response.topics.push(describe_topic(&node.topology, topic));
        } else {
            let is_same_topic = |entry: &&TopicRef| {
                plan::resolve(&table, Some(entry)).is_ok_and(|resolved| resolved.id == topic.id)
            };
            unknown.extend(topics.iter().filter(is_same_topic).cloned());
        }
    }
    response.unknown = unknown;
    response.denied = denied;
    Ok(response)
}

/// Describes the cluster from the cluster metadata.
pub(super) fn describe_cluster(session: &Session, table: &Table) -> ClusterInfo {
    let node = &session.node;
    let live = node.topology.live_brokers();
    let mut replicas: HashMap<i32, i32> = HashMap::new();
    // Kafka's responses do not have these counts, and its clients ask often.
    let counted = (!session.caller.is_kafka()).then(|| table.partitions());
    for (_, _, partition) in counted.into_iter().flatten() {
        for replica in partition.all() {
            *replicas.entry(replica.broker).or_default() += 1;
        }
    }
    let brokers = table.brokers().iter().map(|(id, broker)| BrokerInfo {
        live: live.contains(id),
        replicas: replicas.get(id).copied().unwrap_or(0),
        ..broker_info(session, *id, broker)
    });
    ClusterInfo {
        cluster_id: table
            .cluster()
            .map(|cluster| cluster.id.clone())
            .unwrap_or_default(),
        controller_id: node.topology.controller(),
        brokers: brokers.collect(),
        feature_level: table.feature_level(),
    }
}

/// Describes a broker from the cluster metadata, or from live values if it is the local broker.
fn broker_info(session: &Session, id: i32, broker: &Broker) -> BrokerInfo {
    let node = &session.node;
    let known = |local: &str, registered: &str| match id == node.config.broker.id {
        true => session.address_for_caller(local),
        false => registered.to_owned(),
    };
    let state = match broker.state {
        BrokerState::Active => v1::BrokerState::Active,
        BrokerState::Draining => v1::BrokerState::Draining,
        BrokerState::Decommissioning => v1::BrokerState::Decommissioning,
    };
    BrokerInfo {
        starts: broker.boot.number,
        broker_id: id,
        rack: broker.rack.clone(),
        address: known(&node.addresses.grpc, &broker.grpc),
        version: known(timberline_base::version::current(), &broker.version),
        http_address: known(&node.addresses.http, &broker.http),
        kafka_address: known(&node.addresses.kafka.main, &broker.kafka.main),
        state: state.into(),
        live: false,
        replicas: 0,
    }
}

/// Describes a topic and its known leaders.
pub(super) fn describe_topic(topology: &Topology, topic: &Topic) -> TopicInfo {
    let live = topology.live_brokers();
    let brokers_of = |replicas: &mut dyn Iterator<Item = &Replica>| -> Vec<i32> {
        replicas.map(|replica| replica.broker).collect()
    };
    let partitions = topic.numbered().map(|(number, partition)| {
        let leader = topology.leader_of(topic.id, number);
        let offline = |entry: &&Replica| entry.lost || !live.contains(&entry.broker);
        let replicas = partition.replicas.iter();
        // The leader's list may predate a broker's stop.
        let mut in_sync = topology.in_sync_of(topic.id, number, partition);
        in_sync.retain(|id| live.contains(id) || leader.is_some_and(|(_, leader)| leader == *id));
        PartitionInfo {
            partition: number,
            leader_id: leader.map(|(_, broker)| broker),
            leader_epoch: leader.map_or(0, |(term, _)| i32::try_from(term).unwrap_or(i32::MAX)),
            in_sync,
            offline: brokers_of(&mut replicas.clone().filter(offline)),
            replicas: brokers_of(&mut replicas.clone()),
            adding: brokers_of(&mut partition.adding()),
            removing: brokers_of(&mut partition.removing()),
        }
    });
    let internal = is_internal(&topic.name);
    // The replication factor of internal topics grows with the cluster.
    let replicas = topic
        .partitions
        .iter()
        .map(|entry| entry.replicas.len() as i32);
    TopicInfo {
        name: topic.name.clone(),
        topic_id: id_bytes(topic.id),
        partitions: partitions.collect(),
        replication_factor: match internal {
            true => replicas.min().unwrap_or(topic.replication_factor),
            false => topic.min_replica_count() as i32,
        },
        internal,
    }
}
