//! Reassignments, leadership transfers, and unclean recovery of a partition that has lost its
//! majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use timberline_cluster::space::survey;
use timberline_cluster::survivor;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;
use timberline_state::metadata::leaders::{self, LeaderMove};
use timberline_state::metadata::leadership::leaders;
use timberline_state::metadata::plan;
use timberline_state::metadata::table::{Partition, Replica, Table, Topic, id_bytes};
use uuid::Uuid;

use super::brokers::name_of;
use super::operations;
use crate::session::Session;

/// How long to wait for the recovered partition to elect a leader.
const RECOVERY_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn move_partition(
    session: &Session,
    request: v1::MovePartitionRequest,
) -> Result<v1::MovePartitionResponse, ApiError> {
    let node = &session.node;
    let usage = survey::recent(&node.replicas).await;
    let plan = |table: &Table| {
        let topic = plan::resolve(table, request.topic.as_ref())?;
        let change = plan::MovePartition {
            topic,
            partition: request.partition,
            brokers: &request.brokers,
            operation: Uuid::new_v4(),
            now_ms: node.clock.now_ms(),
        };
        let command = plan::move_partition(table, &change)?;
        plan::check_room(table, &usage, &change).map(|()| command)
    };
    if request.validate_only {
        node.metadata.check_only(plan)?;
        return Ok(v1::MovePartitionResponse::default());
    }
    let operation = node.metadata.change(&request.request_id, plan).await?;
    Ok(v1::MovePartitionResponse {
        operation: operations::describe_by_id(node, operation),
    })
}

pub(super) async fn list_reassignments(
    session: &Session,
    request: v1::ListReassignmentsRequest,
) -> Result<v1::ListReassignmentsResponse, ApiError> {
    let node = &session.node;
    session.confirm_metadata().await?;
    let table = node.metadata.table();
    let only = match &request.topic {
        Some(_) => Some(plan::resolve(&table, request.topic.as_ref())?.id),
        None => None,
    };
    let all = table.partitions();
    let selected = all.filter(|(topic, _, _)| only.is_none_or(|only| only == topic.id));
    let reassignments =
        selected.filter_map(|(topic, number, partition)| reassignment(topic, number, partition));
    Ok(v1::ListReassignmentsResponse {
        reassignments: reassignments.collect(),
    })
}

fn reassignment(topic: &Topic, number: i32, partition: &Partition) -> Option<v1::Reassignment> {
    let change = partition.reassign.as_ref()?;
    let broker = |replica: &Replica| replica.broker;
    Some(v1::Reassignment {
        topic_id: id_bytes(topic.id),
        topic: topic.name.clone(),
        partition: number,
        replicas: partition.replicas.iter().map(broker).collect(),
        target: change.target.iter().map(broker).collect(),
        adding: partition.adding().map(broker).collect(),
        removing: partition.removing().map(broker).collect(),
        operation_id: change
            .operation
            .map(|id| id.to_string())
            .unwrap_or_default(),
    })
}

pub(super) async fn transfer_leader(
    session: &Session,
    request: v1::TransferLeaderRequest,
) -> Result<v1::TransferLeaderResponse, ApiError> {
    let node = &session.node;
    plan::check_request_id(&request.request_id)?;
    let (topic, to) = {
        let table = node.metadata.table();
        let topic = plan::resolve(&table, request.topic.as_ref())?;
        let to = plan::new_leader(&table, topic, request.partition, request.broker_id)?;
        (topic.id, to)
    };
    let number = request.partition;
    let led = node.topology.leader_of(topic, number);
    // Idempotent: a retry finds that the target already leads.
    if led.is_none_or(|(_, leader)| leader != to) {
        if !node.topology.in_sync(topic, number).contains(&to) {
            let message = format!("the replica on broker {to} is not in sync");
            return Err(ApiError::new(Reason::NotInSync, message).with("broker_id", to));
        }
        node.replicas.transfer(topic, number, to).await?;
    }
    Ok(v1::TransferLeaderResponse { leader_id: to })
}

pub(super) async fn elect_preferred(
    session: &Session,
    request: v1::ElectPreferredRequest,
) -> Result<v1::ElectPreferredResponse, ApiError> {
    let node = &session.node;
    plan::check_request_id(&request.request_id)?;
    let planned = {
        let table = node.metadata.table();
        let mut leaders = leaders(&table, &*node.topology);
        if request.topic.is_some() {
            let only = plan::resolve(&table, request.topic.as_ref())?.id;
            leaders.retain(|(topic, _), _| *topic == only);
        }
        if !request.partitions.is_empty() {
            let named: BTreeSet<_> = request.partitions.iter().collect();
            leaders.retain(|(_, number), _| named.contains(number));
        }
        let in_sync = |topic, number| node.topology.in_sync(topic, number);
        let live = node.topology.usable_brokers();
        let planned = leaders::leader_moves(&table, &leaders, in_sync, &live);
        let named = planned
            .iter()
            .map(|entry| (*entry, name_of(&table, entry.topic)));
        named.collect::<Vec<(LeaderMove, String)>>()
    };
    let mut moves = Vec::with_capacity(planned.len());
    for (entry, topic) in planned {
        let result = if request.validate_only {
            Ok(())
        } else {
            let transfer = node
                .replicas
                .transfer(entry.topic, entry.partition, entry.to);
            transfer.await
        };
        moves.push(v1::LeaderMove {
            topic_id: id_bytes(entry.topic),
            topic,
            partition: entry.partition,
            from: entry.from,
            to: entry.to,
            error: result.err().map(|error| error.to_item()),
        });
    }
    Ok(v1::ElectPreferredResponse { moves })
}

pub(super) async fn force_recover(
    session: &Session,
    request: v1::ForceRecoverPartitionRequest,
) -> Result<v1::ForceRecoverPartitionResponse, ApiError> {
    let node = &session.node;
    plan::check_request_id(&request.request_id)?;
    let number = request.partition;
    let topic = {
        let table = node.metadata.table();
        Arc::clone(plan::resolve(&table, request.topic.as_ref())?)
    };
    let id = topic.id;
    if node
        .metadata
        .table()
        .applied_request(&request.request_id)
        .is_some()
    {
        // A retry of a completed recovery. The surviving replicas' earlier state is no longer
        // known.
        return Ok(v1::ForceRecoverPartitionResponse::default());
    }
    let left = match topic.partition(number) {
        Some(partition) => {
            survivor::gather(&node.replicas.store, &node.topology, id, number, partition).await?
        }
        None => Vec::new(),
    };
    let (claimed_term, in_sync) = node.topology.last_claim(id, number);
    let lost: BTreeSet<i32> = request.lost.iter().copied().collect();
    let change = plan::RecoverPartition {
        topic: &topic,
        partition: number,
        lost: &lost,
        selected_broker: request.take,
        survivors: &left,
        claimed_term,
        now_ms: node.clock.now_ms(),
    };
    let taken = plan::select_survivor(&node.metadata.table(), &change)?;
    if request.take.is_none() {
        let indexes = left.iter().map(|left| left.report.commit_index).collect();
        let of = (taken.broker, taken.survivor);
        let chains = survivor::chains(
            &node.replicas.store,
            &node.topology,
            (id, number),
            of,
            indexes,
        )
        .await?;
        plan::compare(&taken, &left, &chains)?;
    }
    if !request.validate_only {
        let plan = |table: &Table| taken.command(table, &change);
        node.metadata.change(&request.request_id, plan).await?;
        let mut changes = node.topology.changes();
        let led = changes.wait_for(|_| {
            let leader = node.topology.leader_of(id, number);
            leader.is_some_and(|(term, _)| term >= taken.term)
        });
        // The recovery is committed even if no leader is elected in time.
        let _ = tokio::time::timeout(RECOVERY_ELECTION_TIMEOUT, led).await;
    }
    let committed = left.iter().map(|left| left.report.high_watermark).max();
    let survivor = left.iter().find(|left| left.broker == taken.broker);
    Ok(v1::ForceRecoverPartitionResponse {
        survivors: left.iter().map(surviving).collect(),
        taken_broker_id: taken.broker,
        leader_epoch: timberline_storage::leader_epoch(taken.term),
        lost: taken.lost.clone(),
        known_committed: committed.unwrap_or(0),
        end_offset: survivor.map_or(0, |left| left.report.end_offset),
        was_in_sync: in_sync.contains(&taken.broker)
            && survivor.is_some_and(|left| {
                left.report.unproven.is_empty() && left.report.damaged_ranges == 0
            }),
    })
}

fn surviving(left: &plan::SurvivingReplica) -> v1::SurvivingReplica {
    let report = &left.report;
    v1::SurvivingReplica {
        broker_id: left.broker,
        replica_id: report.replica_id,
        last_index: report.last_index,
        last_term: report.last_term,
        commit_index: report.commit_index,
        log_start: report.log_start,
        high_watermark: report.high_watermark,
        end_offset: report.end_offset,
        bytes: report.bytes as i64,
        chain: report.chain,
        unproven: report.unproven.clone(),
        damaged_ranges: report.damaged_ranges as i32,
        checked_index: report.checked_index,
    }
}
