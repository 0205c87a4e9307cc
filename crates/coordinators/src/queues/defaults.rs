//! The changes of the metadata that give a queue its defaults. A broker makes them on its own behalf,
//! so that a worker needs no further permission.

use timberline_cluster::controller::Controller;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::procedures::unless;
use timberline_state::metadata::plan;
use uuid::Uuid;

/// Records whether a queue has Timberline's default back-off instead of Kafka's.
///
/// # Errors
/// The controller is unavailable.
pub async fn set_native(
    controller: &Controller,
    group: &str,
    is_native: bool,
) -> Result<(), ApiError> {
    if controller.metadata.table().group_config(group).is_native() == is_native {
        return Ok(());
    }
    let request = pb::MarkNativeQueue {
        group_id: group.to_owned(),
        is_native,
    };
    let marked = controller.call(&calls::MARK_NATIVE_QUEUE, request, |request| {
        mark_native(controller, request)
    });
    // During an upgrade, a later worker finds a controller that has the call.
    unless(Reason::NotSupported, Box::pin(marked).await).map(drop)
}

/// Runs on the controller.
pub async fn mark_native(
    controller: &Controller,
    request: pb::MarkNativeQueue,
) -> Result<(), ApiError> {
    let plan = |table: &_| Ok(plan::mark_native(table, &request));
    controller.metadata.change("", plan).await.map(drop)
}

/// Makes a queue's default dead-letter topic ready for the records of `source`.
///
/// # Errors
/// The controller is unavailable, or cannot create the topic.
pub(super) async fn ensure_dead_letter_topic(
    controller: &Controller,
    group: &str,
    source: &str,
) -> Result<(), ApiError> {
    let request = pb::ProvideDeadLetterTopic {
        group_id: group.to_owned(),
        source: source.to_owned(),
    };
    let provided = controller.call(&calls::PROVIDE_DEAD_LETTER_TOPIC, request, |request| {
        provide_dead_letter_topic(controller, request)
    });
    Box::pin(provided).await
}

/// Runs on the controller.
pub async fn provide_dead_letter_topic(
    controller: &Controller,
    request: pb::ProvideDeadLetterTopic,
) -> Result<(), ApiError> {
    let (metadata, live) = (&controller.metadata, controller.topology.usable_brokers());
    let new = (&live, Uuid::new_v4(), controller.clock.now_ms());
    let plan = |table: &_| plan::provide_dead_letter_topic(table, &request, new, &metadata.bounds);
    let id = metadata.change("", plan).await?;
    controller.wait_for_leaders(id).await;
    Ok(())
}
