//! Long-running operations and their progress.

use timberline_proto::error::ApiError;
use timberline_proto::health::CopyProgress;
use timberline_proto::v1;
use timberline_state::metadata::leadership::leaders;
use timberline_state::metadata::plan;
use timberline_state::metadata::table::{
    Operation, OperationKind, OperationResult, Table, id_bytes,
};
use uuid::Uuid;

use crate::node::Node;
use crate::replication::leadership::Topology;
use crate::session::Session;

pub(super) async fn get(
    session: &Session,
    request: v1::GetOperationRequest,
) -> Result<v1::GetOperationResponse, ApiError> {
    let node = &session.node;
    session.confirm_metadata().await?;
    let id = parse(&request.operation_id)?;
    let table = node.metadata.table();
    let operation = plan::known_operation(&table, id)?;
    Ok(v1::GetOperationResponse {
        operation: Some(describe_operation(&node.topology, &table, operation)),
    })
}

pub(super) async fn list(
    session: &Session,
    request: v1::ListOperationsRequest,
) -> Result<v1::ListOperationsResponse, ApiError> {
    let node = &session.node;
    session.confirm_metadata().await?;
    let table = node.metadata.table();
    let all = table.operations().iter();
    let selected = all.filter(|operation| request.include_ended || operation.ended.is_none());
    Ok(v1::ListOperationsResponse {
        operations: selected
            .map(|operation| describe_operation(&node.topology, &table, operation))
            .collect(),
    })
}

pub(super) async fn cancel(
    session: &Session,
    request: v1::CancelOperationRequest,
) -> Result<v1::CancelOperationResponse, ApiError> {
    let node = &session.node;
    let id = parse(&request.operation_id)?;
    let plan = |table: &Table| plan::cancel(table, id, node.clock.now_ms());
    node.metadata.change(&request.request_id, plan).await?;
    Ok(v1::CancelOperationResponse {
        operation: describe_by_id(node, id),
    })
}

fn parse(id: &str) -> Result<Uuid, ApiError> {
    Uuid::parse_str(id)
        .map_err(|_| ApiError::invalid("operation_id", "an operation ID must be a UUID"))
}

/// The API representation of the operation with this ID, if it exists.
pub(super) fn describe_by_id(node: &Node, id: Uuid) -> Option<v1::Operation> {
    let table = node.metadata.table();
    let operation = table.operations().get(id)?;
    Some(describe_operation(&node.topology, &table, operation))
}

fn describe_operation(topology: &Topology, table: &Table, operation: &Operation) -> v1::Operation {
    let mut summary = topology.space.summary();
    // A finished operation has no remaining work, regardless of current leadership.
    let left = if operation.ended.is_some() {
        0
    } else {
        let leaders = leaders(table, topology);
        let planned = summary.balance_remaining.unwrap_or(operation.total);
        plan::remaining(table, operation, &leaders, planned as usize) as u64
    };
    let ended = operation.ended.as_ref();
    let total = operation.total;
    let done = match ended.map(|ended| ended.result) {
        None | Some(OperationResult::Done) => total.saturating_sub(left),
        // The progress of an unsuccessful operation is not retained.
        Some(_) => 0,
    };
    v1::Operation {
        operation_id: operation.id.to_string(),
        kind: kind(operation.kind).into(),
        state: state(ended.map(|ended| ended.result)).into(),
        broker_id: operation.broker,
        partition: operation
            .partition
            .map(|(topic, partition)| v1::TopicPartition {
                topic_id: id_bytes(topic),
                partition,
            }),
        started_at_ms: operation.started_at_ms,
        ended_at_ms: ended.map(|ended| ended.at_ms),
        done: i64::try_from(done).unwrap_or(i64::MAX),
        total: i64::try_from(total).unwrap_or(i64::MAX),
        message: ended
            .map(|ended| ended.message.clone())
            .or_else(|| summary.obstacles.remove(&operation.id.to_string()))
            .or_else(|| {
                Some(
                    CopyProgress::from(summary.progress.remove(&operation.id.to_string())?)
                        .to_string(),
                )
            })
            .unwrap_or_default(),
    }
}

pub(super) fn kind(kind: OperationKind) -> v1::OperationKind {
    match kind {
        OperationKind::Unspecified => v1::OperationKind::Unspecified,
        OperationKind::Drain => v1::OperationKind::Drain,
        OperationKind::Decommission => v1::OperationKind::Decommission,
        OperationKind::Move => v1::OperationKind::Move,
        OperationKind::Balance => v1::OperationKind::Balance,
    }
}

pub(super) fn state(result: Option<OperationResult>) -> v1::OperationState {
    match result {
        None | Some(OperationResult::Unspecified) => v1::OperationState::Running,
        Some(OperationResult::Done) => v1::OperationState::Done,
        Some(OperationResult::Cancelled) => v1::OperationState::Cancelled,
        Some(OperationResult::Failed) => v1::OperationState::Failed,
        Some(OperationResult::Superseded) => v1::OperationState::Superseded,
    }
}
