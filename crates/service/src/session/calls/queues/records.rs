//! Lists and changes single records of a queue, at their partition's leader.

use std::sync::Arc;

use timberline_coordinators::queues::leader::{RECORDS_MAX, SharePartition};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::queue_command::Kind;
use timberline_proto::v1::{self, QueueRecordAction};
use timberline_state::metadata::plan;
use timberline_state::metadata::table::id_bytes;
use timberline_state::queues::delivery::Intervention;

use super::named;
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};
use crate::session::{Call, MetadataRetry, Operation, Session};

/// Opens a share partition that has state.
async fn open(
    session: &Session,
    group: &str,
    topic: &str,
    number: i32,
) -> Result<Arc<SharePartition>, ApiError> {
    let resolve = || session.topic(Operation::Read, Some(&named(topic)));
    let topic = MetadataRetry::default().run(session, resolve).await?;
    session.node.replicas.led_partition(&topic, number)?;
    let reply = session
        .queue_command(group, Some(Kind::Describe(false)))
        .await?;
    let partitions = reply.description.unwrap_or_default().partitions;
    let id = id_bytes(topic.id);
    if !(partitions.iter()).any(|at| at.topic_id == id && at.partition == number) {
        let message = format!(
            "the queue has not begun to read partition {number} of `{}`",
            topic.name
        );
        return Err(ApiError::new(Reason::UnknownPartition, message));
    }
    session.node.queues.led.open(&group.into(), &topic, number)
}

/// Forwards a request if `error` names another leader.
async fn forward<C: Call>(
    session: &Session,
    request: &C,
    error: ApiError,
) -> Result<C::Response, ApiError> {
    match leader_in(&error).filter(|_| !session.is_from_peer()) {
        Some(leader) => {
            session
                .forward_to_leader((leader, &error), request, LEADER_RESPONSE_TIMEOUT)
                .await
        }
        None => Err(error),
    }
}

pub(in crate::session::calls) async fn list(
    session: &Session,
    request: v1::ListQueueRecordsRequest,
) -> Result<v1::ListQueueRecordsResponse, ApiError> {
    match open(
        session,
        &request.group_id,
        &request.topic,
        request.partition,
    )
    .await
    {
        Ok(share) => share.list(request).await,
        Err(error) => forward(session, &request, error).await,
    }
}

pub(in crate::session::calls) async fn alter(
    session: &Session,
    request: v1::AlterQueueRecordsRequest,
) -> Result<v1::AlterQueueRecordsResponse, ApiError> {
    if request.offsets.len() > RECORDS_MAX {
        let message = format!("a request can have at most {RECORDS_MAX} offsets");
        return Err(ApiError::invalid("offsets", message));
    }
    let share = match open(
        session,
        &request.group_id,
        &request.topic,
        request.partition,
    )
    .await
    {
        Ok(share) => share,
        Err(error) => return forward(session, &request, error).await,
    };
    session.node.controller.try_confirm_metadata().await;
    let intervention = match request.action() {
        QueueRecordAction::Unspecified => {
            return Err(ApiError::invalid("action", "the request has no action"));
        }
        QueueRecordAction::Retry => Intervention::Retry,
        QueueRecordAction::Discard => {
            plan::check_queue_operations_enabled(
                &session.node.metadata.table(),
                "discarding records",
            )?;
            Intervention::Discard
        }
        QueueRecordAction::DeadLetter => Intervention::DeadLetter,
    };
    let results = share
        .alter(request.offsets, intervention, request.force)
        .await?;
    let results = results.into_iter().map(|result| v1::AcknowledgeResult {
        error: result.err().map(|error| error.to_item()),
        is_dropped: None,
    });
    Ok(v1::AlterQueueRecordsResponse {
        results: results.collect(),
    })
}
