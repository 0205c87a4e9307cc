//! Calls that leave the choice of brokers to the planner: balancing, and replication factors.

use timberline_cluster::space::survey;
use timberline_proto::error::ApiError;
use timberline_proto::internal::metadata_command::Command;
use timberline_proto::v1;
use timberline_state::metadata::forecast::{Change, estimate};
use timberline_state::metadata::leader_racks;
use timberline_state::metadata::table::{OperationKind, Table, id_bytes};
use timberline_state::metadata::{balance, goals, leaders, plan};
use uuid::Uuid;

use super::brokers::name_of;
use super::operations;
use crate::session::Session;

/// The number of partitions whose replicas are removed with one sync.
const CONCURRENT_REMOVALS: usize = 32;

fn transfer_rate(session: &Session) -> u64 {
    session
        .throttled_transfer_rate()
        .unwrap_or(session.node.config.cluster.transfer_rate.0)
}

pub(super) async fn balance(
    session: &Session,
    request: v1::BalanceRequest,
) -> Result<v1::BalanceResponse, ApiError> {
    let node = &session.node;
    let usage = survey::complete(&node.replicas).await?;
    let (live, table) = (
        node.topology.usable_brokers(),
        node.metadata.table().clone(),
    );
    let planned = balance::balance(&table, &live, &usage);
    let moves = Vec::from_iter(planned.iter().map(|entry| v1::ReplicaMove {
        topic_id: id_bytes(entry.topic),
        topic: name_of(&table, entry.topic),
        partition: entry.partition,
        from: entry.from,
        to: entry.to,
    }));
    let changes = Vec::from_iter(planned.iter().map(Change::from));
    let total = moves.len() + leaders::balance_preferred(&table).len();
    let mut response = v1::BalanceResponse {
        operation: None,
        moves,
        estimate: estimate(&table, &live, &usage, &changes, transfer_rate(session)),
        continuous: table.balances_continuously(),
        obstacle: goals::balance_obstacle(&table, &live).unwrap_or_default(),
    };
    if request.validate_only {
        return Ok(response);
    }
    response.operation = operations::repeated(node, OperationKind::Balance, None);
    if response.operation.is_none() && (total > 0 || !response.obstacle.is_empty()) {
        let plan = |_: &Table| {
            Ok(plan::begin_balance(
                total,
                Uuid::new_v4(),
                node.clock.now_ms(),
            ))
        };
        let operation = node.metadata.change(&request.request_id, plan).await?;
        response.operation = operations::describe_by_id(node, operation);
    }
    Ok(response)
}

pub(super) async fn set_continuous_balancing(
    session: &Session,
    request: v1::SetContinuousBalancingRequest,
) -> Result<v1::SetContinuousBalancingResponse, ApiError> {
    let plan = |table: &Table| {
        plan::check_placement_level(table, "continuous balancing")?;
        Ok(Command::SetContinuousBalancing(request.enabled))
    };
    session
        .node
        .metadata
        .change(&request.request_id, plan)
        .await?;
    Ok(v1::SetContinuousBalancingResponse {})
}

pub(super) async fn set_leader_racks(
    session: &Session,
    request: v1::SetLeaderRacksRequest,
) -> Result<v1::SetLeaderRacksResponse, ApiError> {
    let plan = |table: &Table| leader_racks::set(table, &request.racks);
    let metadata = &session.node.metadata;
    metadata.change(&request.request_id, plan).await?;
    Ok(v1::SetLeaderRacksResponse {})
}

/// Below [`plan::TOPIC_OPERATIONS_LEVEL`], this call removes replicas itself, and a retry begins the
/// removals that an interrupted call has left.
pub(super) async fn set_replication_factor(
    session: &Session,
    request: v1::SetReplicationFactorRequest,
) -> Result<v1::SetReplicationFactorResponse, ApiError> {
    let node = &session.node;
    let (usage, live) = (
        survey::complete(&node.replicas).await?,
        node.topology.usable_brokers(),
    );
    let plan = |table: &Table| {
        let topic = plan::resolve(table, request.topic.as_ref())?;
        let in_sync = |number| {
            let mut brokers = node.topology.in_sync(topic.id, number);
            brokers.retain(|id| !node.replicas.damage.is_reported(topic.id, number, *id));
            brokers
        };
        let new = plan::NewFactor {
            topic,
            factor: request.replication_factor,
            live: &live,
            usage: &usage,
            in_sync: &in_sync,
        };
        plan::set_replication_factor(table, &new, Uuid::new_v4(), node.clock.now_ms())
    };
    let (_, mut changes) = plan(&node.metadata.table())?;
    let estimate = estimate(
        &node.metadata.table(),
        &live,
        &usage,
        &changes,
        transfer_rate(session),
    );
    if !request.validate_only {
        let has_operation = node.metadata.table().feature_level() >= plan::TOPIC_OPERATIONS_LEVEL;
        node.metadata
            .change(&request.request_id, |table| Ok(plan(table)?.0))
            .await?;
        changes.retain(|change| change.from.is_some() && !has_operation);
        let partitions = Vec::from_iter(changes.chunk_by(|a, b| a.partition == b.partition));
        for chunk in partitions.chunks(CONCURRENT_REMOVALS) {
            let removals = Vec::from_iter(chunk.iter().map(|changes| remove(session, changes)));
            futures::future::join_all(removals)
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;
        }
    }
    Ok(v1::SetReplicationFactorResponse { estimate })
}

/// Begins the removals of one partition.
async fn remove(session: &Session, changes: &[Change]) -> Result<(), ApiError> {
    let brokers = Vec::from_iter(changes.iter().filter_map(|change| change.from));
    let plan = |table: &Table| plan::remove_replicas(table, changes[0].partition, &brokers);
    session.node.metadata.change("", plan).await.map(drop)
}
