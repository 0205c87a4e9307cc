//! Cluster health, safe-to-stop checks, and draining, decommissioning and removing brokers.

use std::collections::HashMap;

use timberline_base::api_errors;
use timberline_cluster::space::survey;
use timberline_peer::Peers;
use timberline_proto::error::ApiError;
use timberline_proto::{internal as pb, v1};
use timberline_replication::partition::METADATA;
use timberline_state::metadata::leaders::{self, CriticalDomain};
use timberline_state::metadata::leadership::leaders;
use timberline_state::metadata::table::{OperationKind, Table, id_bytes};
use timberline_state::metadata::{moves, plan};
use uuid::Uuid;

use super::describe::describe_cluster;
use super::operations;
use crate::node::Node;
use crate::session::Session;

/// The metadata group's name in the list of at-risk partitions. It is not a valid topic name.
const METADATA_NAME: &str = "(the cluster's metadata)";
/// Maximum at-risk partitions per response.
const AT_RISK_MAX: usize = 1000;

/// Describes the metadata quorum. Runs on the controller.
pub(super) async fn quorum(
    session: &Session,
    _: pb::QuorumRequest,
) -> Result<pb::QuorumResponse, ApiError> {
    let cluster = &session.node.topology;
    let partition = cluster
        .metadata_partition()
        .ok_or_else(api_errors::task_ended)?;
    let me = pb::QuorumReplica {
        broker_id: cluster.me(),
        voter: true,
        last_index: partition.log.last_index(),
    };
    let progress = partition.progress();
    let followers = progress.into_iter().flat_map(|progress| progress.followers);
    let followers = followers.map(|entry| pb::QuorumReplica {
        broker_id: entry.broker,
        voter: entry.voter,
        last_index: entry.matched,
    });
    Ok(pb::QuorumResponse {
        leader_id: cluster.me(),
        term: partition.leader_state().term,
        commit_index: partition.log.commit_index(),
        replicas: std::iter::once(me).chain(followers).collect(),
    })
}

pub(super) async fn cluster_info(
    session: &Session,
    _: v1::ClusterInfoRequest,
) -> Result<v1::ClusterInfoResponse, ApiError> {
    session.node.controller.try_confirm_metadata().await;
    Ok(cluster_view(session))
}

/// This broker's view of the cluster, with its own state.
pub(in crate::session) fn cluster_view(session: &Session) -> v1::ClusterInfoResponse {
    let (node, status) = (&session.node, session.node.status());
    let table = node.metadata.table();
    let cluster = describe_cluster(session, &table);
    let own = (cluster.brokers.iter()).find(|broker| broker.broker_id == node.config.broker.id);
    let own = own.map(|broker| v1::BrokerStatus {
        broker: Some(broker.clone()),
        ..status
    });
    v1::ClusterInfoResponse {
        brokers: own.into_iter().collect(),
        topics: table.topic_count() as i32,
        partitions: table.partition_count() as i32,
        cluster: Some(cluster),
        ..health(node, &table)
    }
}

pub(super) async fn drain(
    session: &Session,
    request: v1::DrainBrokerRequest,
) -> Result<v1::DrainBrokerResponse, ApiError> {
    let node = &session.node;
    let id = request.broker_id;
    let plan = |table: &Table| {
        let leaders = leaders(table, &*node.topology);
        let leads = leaders.values().filter(|leader| **leader == id).count();
        plan::begin_drain(table, id, leads, Uuid::new_v4(), node.clock.now_ms())
    };
    let operation = node.metadata.change(&request.request_id, plan).await?;
    Ok(v1::DrainBrokerResponse {
        operation: operations::describe_by_id(node, operation),
    })
}

pub(super) async fn undrain(
    session: &Session,
    request: v1::UndrainBrokerRequest,
) -> Result<v1::UndrainBrokerResponse, ApiError> {
    let node = &session.node;
    let id = request.broker_id;
    let plan = |table: &Table| plan::undrain(table, id, node.clock.now_ms());
    node.metadata.change(&request.request_id, plan).await?;
    let cluster = describe_cluster(session, &node.metadata.table());
    let mut brokers = cluster.brokers.into_iter();
    Ok(v1::UndrainBrokerResponse {
        broker: brokers.find(|broker| broker.broker_id == id),
    })
}

pub(super) async fn decommission(
    session: &Session,
    request: v1::DecommissionBrokerRequest,
) -> Result<v1::DecommissionBrokerResponse, ApiError> {
    let node = &session.node;
    let id = request.broker_id;
    let plan =
        |table: &Table| plan::begin_decommission(table, id, Uuid::new_v4(), node.clock.now_ms());
    if request.validate_only {
        node.metadata.check_only(plan)?;
        let usage = survey::complete(&node.replicas).await?;
        let table = node.metadata.table().clone();
        operations::with_soft_state(node, &table, &usage, |soft| {
            plan::check_decommission(&table, id, soft)
        })?;
        return Ok(v1::DecommissionBrokerResponse::default());
    }
    if let operation @ Some(_) = operations::repeated(node, OperationKind::Decommission, Some(id)) {
        return Ok(v1::DecommissionBrokerResponse { operation });
    }
    let operation = node.metadata.change(&request.request_id, plan).await?;
    Ok(v1::DecommissionBrokerResponse {
        operation: operations::describe_by_id(node, operation),
    })
}

pub(super) async fn remove(
    session: &Session,
    request: v1::RemoveBrokerRequest,
) -> Result<v1::RemoveBrokerResponse, ApiError> {
    let node = &session.node;
    let plan = |table: &Table| plan::remove_broker(table, request.broker_id, node.clock.now_ms());
    node.metadata.change(&request.request_id, plan).await?;
    Ok(v1::RemoveBrokerResponse {})
}

pub(super) async fn set_feature_level(
    session: &Session,
    request: v1::SetFeatureLevelRequest,
) -> Result<v1::SetFeatureLevelResponse, ApiError> {
    let node = &session.node;
    let plan = |table: &Table| plan::raise_feature_level(table, request.level);
    node.metadata.change(&request.request_id, plan).await?;
    let level = node.metadata.table().feature_level();
    Ok(v1::SetFeatureLevelResponse { level })
}

pub(super) async fn can_stop(
    session: &Session,
    request: v1::CanStopRequest,
) -> Result<v1::CanStopResponse, ApiError> {
    let node = &session.node;
    node.controller.try_confirm_metadata().await;
    let table = node.metadata.table();
    plan::known_broker(&table, request.broker_id)?;
    // The leader may not have noticed yet that a broker is offline.
    let live = node.topology.usable_brokers();
    let in_sync = |topic, number| -> Vec<i32> {
        let known = node.topology.in_sync(topic, number).into_iter();
        known.filter(|id| live.contains(id)).collect()
    };
    let writable = |topic, number| node.topology.with_room(in_sync(topic, number));
    let at_risk = leaders::can_stop(&table, writable, request.broker_id);
    let in_sync = in_sync(METADATA.0, METADATA.1);
    // In a single-broker cluster, no other broker depends on the metadata quorum.
    let voters = match table.brokers().len() {
        1 => Vec::new(),
        _ => node.metadata.voters(),
    };
    let metadata = leaders::group_at_risk(&voters, &in_sync, request.broker_id);
    let metadata = metadata.map(|(left, needed)| v1::PartitionAtRisk {
        topic_id: id_bytes(METADATA.0),
        topic: METADATA_NAME.to_owned(),
        partition: METADATA.1,
        left: left as i32,
        needed: needed as i32,
    });
    let reported = at_risk.iter().map(|entry| v1::PartitionAtRisk {
        topic_id: id_bytes(entry.topic),
        topic: name_of(&table, entry.topic),
        partition: entry.partition,
        left: entry.remaining as i32,
        needed: entry.needed as i32,
    });
    let count = at_risk.len() + usize::from(metadata.is_some());
    Ok(v1::CanStopResponse {
        can_stop: count == 0,
        at_risk: metadata
            .into_iter()
            .chain(reported)
            .take(AT_RISK_MAX)
            .collect(),
        at_risk_count: count as i32,
    })
}

/// A topic's name, for display.
pub(super) fn name_of(table: &Table, topic: Uuid) -> String {
    let known = table.topic(topic);
    known.map(|topic| topic.name.clone()).unwrap_or_default()
}

/// Computes cluster health from the cluster metadata and leadership state.
fn health(node: &Node, table: &Table) -> v1::ClusterInfoResponse {
    let mut leaderless = 0;
    let mut under_replicated = 0;
    let mut in_sync = HashMap::new();
    let live = node.topology.working_brokers();
    for (topic, number, partition) in table.partitions() {
        // An offline leader counts as no leader.
        let leader = node.topology.leader_of(topic.id, number);
        let led = leader.is_some_and(|(_, id)| id == node.topology.me() || live.contains(&id));
        leaderless += i32::from(!led);
        let mut brokers = node.topology.in_sync(topic.id, number);
        // Without a leader, the in-sync list may still contain offline brokers.
        brokers.retain(|id| live.contains(id));
        let mut replicas = partition.replicas.iter();
        let whole = replicas.all(|entry| !entry.lost && brokers.contains(&entry.broker));
        under_replicated += i32::from(!whole);
        in_sync.insert((topic.id, number), brokers);
    }
    let view = |topic, number| in_sync.get(&(topic, number)).cloned().unwrap_or_default();
    let fragile = leaders::rack_loss_survivable(table, view);
    let reported = |entry: CriticalDomain| v1::FragileRack {
        rack: entry.rack,
        broker_id: entry.broker,
        partitions: entry.partitions as i32,
    };
    let versions = node.topology.peers().map(Peers::versions);
    let cut = node.topology.disconnected_pairs().into_iter();
    let unconnected = |(broker_id, other_broker_id)| v1::UnconnectedBrokers {
        broker_id,
        other_broker_id,
    };
    v1::ClusterInfoResponse {
        leader_racks: table.leader_racks().to_vec(),
        leaderless,
        under_replicated,
        rack_violations: moves::violations(table).len() as i32,
        rack_loss_survivable: fragile.is_empty(),
        fragile: fragile.into_iter().map(reported).collect(),
        unconnected: cut.map(unconnected).collect(),
        repair_room: node.topology.space.summary().repair_room,
        copy_progress: node.topology.space.summary().progress.remove(""),
        clocks_off: node.clock.skewed_brokers(node.topology.me()),
        protocol: versions.map_or(0, |versions| versions.common),
        protocol_newest: versions.map_or(0, |versions| versions.newest),
        ..v1::ClusterInfoResponse::default()
    }
}
