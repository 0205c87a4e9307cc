//! Progress, completion and cancellation of operations.

use std::collections::{BTreeSet, HashMap};

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use uuid::Uuid;

use crate::metadata::leaders;
use crate::metadata::table::{Operation, OperationKind, OperationResult, Table, id_bytes};

/// The operation with this ID.
///
/// # Errors
/// `UNKNOWN_OPERATION`.
pub fn known_operation(table: &Table, id: Uuid) -> Result<&Operation, ApiError> {
    table.operations().get(id).ok_or_else(|| {
        ApiError::new(
            Reason::UnknownOperation,
            format!("no operation {id}, or it ended long ago"),
        )
        .with("operation_id", id)
    })
}

/// The remaining units of work of an open operation. Balancing has `planned_moves` yet to begin.
pub fn remaining(
    table: &Table,
    operation: &Operation,
    led: &HashMap<(Uuid, i32), i32>,
    planned_moves: usize,
) -> usize {
    if operation.ended.is_some() {
        return 0;
    }
    let broker = operation.broker.unwrap_or_default();
    match operation.kind {
        OperationKind::Drain => led.values().filter(|leader| **leader == broker).count(),
        OperationKind::Decommission => table.replicas_on(broker),
        OperationKind::Balance => {
            table.changes_of(operation.id) + planned_moves + leaders::balance_preferred(table).len()
        }
        OperationKind::Move | OperationKind::Unspecified => table.changes_of(operation.id),
    }
}

/// The commands that end completed operations. A decommission also waits until the broker has left
/// the metadata `voters`; `remove_broker` removes it separately.
pub fn finish_completed(
    table: &Table,
    led: &HashMap<(Uuid, i32), i32>,
    is_balanced: bool,
    voters: &BTreeSet<i32>,
    now_ms: i64,
) -> Vec<Command> {
    let open = table.operations().open();
    let votes = |operation: &Operation| {
        operation.kind == OperationKind::Decommission
            && operation.broker.is_some_and(|id| voters.contains(&id))
    };
    let done = open.filter(|operation| {
        remaining(table, operation, led, usize::from(!is_balanced)) == 0 && !votes(operation)
    });
    let ends = done.map(|operation| {
        // A move normally ends with its reassignment, unless the topic was deleted.
        let topic_deleted =
            operation.kind == OperationKind::Move && topic_is_deleted(table, operation);
        let (result, message) = if topic_deleted {
            (OperationResult::Failed, "the topic was deleted")
        } else {
            (OperationResult::Done, "")
        };
        finish(operation.id, result, message, now_ms)
    });
    ends.collect()
}

/// The command that fails an operator's move of this partition, if there is one.
pub fn fail_move(
    table: &Table,
    partition: (Uuid, i32),
    message: &str,
    now_ms: i64,
) -> Option<Command> {
    let operation = table
        .operations()
        .open()
        .find(|one| one.partition == Some(partition))?;
    Some(finish(
        operation.id,
        OperationResult::Failed,
        message,
        now_ms,
    ))
}

fn topic_is_deleted(table: &Table, operation: &Operation) -> bool {
    let topic = operation.partition.map(|(topic, _)| topic);
    topic.is_some_and(|topic| table.topic(topic).is_none())
}

fn finish(id: Uuid, result: OperationResult, message: &str, now_ms: i64) -> Command {
    Command::FinishOperation(pb::FinishOperation {
        operation_id: id_bytes(id),
        result: result.into(),
        at_ms: now_ms,
        message: message.to_owned(),
    })
}

/// The command that cancels an operation. A drained or decommissioning broker becomes active, and a
/// move rolls back. Balancing stops, and its moves roll back in the next reconciliation pass.
///
/// # Errors
/// `UNKNOWN_OPERATION`, also if the operation has ended.
pub fn cancel(table: &Table, id: Uuid, now_ms: i64) -> Result<Command, ApiError> {
    let operation = known_operation(table, id)?;
    if operation.ended.is_some() {
        let reason = format!("operation {id} has ended");
        return Err(ApiError::new(Reason::UnknownOperation, reason).with("operation_id", id));
    }
    let turned = match (operation.broker, operation.partition) {
        (Some(broker), _) => Some(super::undrain(table, broker, now_ms)?),
        (_, Some((topic, partition))) => super::roll_back(table, topic, partition, now_ms),
        _ => None,
    };
    Ok(turned.unwrap_or_else(|| finish(id, OperationResult::Cancelled, "", now_ms)))
}
