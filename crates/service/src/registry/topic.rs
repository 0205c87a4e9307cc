//! Creates the registry's topic on the controller, and reads it on its leader.

use std::sync::Arc;

use timberline_base::api_errors;
use timberline_cluster::controller::Controller;
use timberline_proto::causes::Cause;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::terms::confirm_leadership;
use timberline_state::metadata::plan;
use timberline_state::metadata::table::Table;
use timberline_state::topic::schemas::DISABLED;
use timberline_storage::remove_aborted;
use uuid::Uuid;

const READ_BYTES: usize = 1 << 20;

pub(crate) fn not_enabled() -> ApiError {
    ApiError::new(
        Reason::NotSupported,
        "the schema registry is not enabled; see `timberline registry enable`",
    )
    .with_cause(Cause::RegistryDisabled)
}

/// # Errors
/// A topic has this name or was the registry's, so a new topic might assign its IDs again.
pub(super) fn check_no_earlier(table: &Table, name: &str) -> Result<(), ApiError> {
    let earlier = table
        .topics()
        .filter(|topic| topic.name == name || topic.config.contains_key(DISABLED));
    let message = match &Vec::from_iter(earlier.map(|topic| topic.name.as_str()))[..] {
        [] => return Ok(()),
        [only] => format!(
            "the schema registry is not enabled; run `timberline registry enable --topic {only}`, or delete that topic if no record needs its schemas"
        ),
        all => format!(
            "the schema registry is not enabled; run `timberline registry enable --topic TOPIC` with the one of {} that it used last, because the others may lack schemas",
            all.join(", ")
        ),
    };
    Err(ApiError::new(Reason::NotSupported, message).with_cause(Cause::RegistryDisabled))
}

/// Creates the topic, with the cluster as its owner.
///
/// # Errors
/// As [`plan::create_registry`].
pub(crate) async fn create(controller: &Controller, name: &str) -> Result<(), ApiError> {
    let (metadata, live) = (&controller.metadata, controller.topology.usable_brokers());
    let now_ms = controller.clock.now_ms();
    let plan = |table: &_| {
        if plan::registry_topic(table).is_none() {
            check_no_earlier(table, name)?;
        }
        plan::create_registry(
            table,
            (name, Uuid::new_v4()),
            &live,
            now_ms,
            &metadata.bounds,
        )
    };
    let id = metadata.change("", plan).await?;
    controller.wait_for_leaders(id).await;
    Ok(())
}

/// Reads the next batches for a broker that follows the topic.
///
/// # Errors
/// `NOT_LEADER`, `NO_LEADER`, or an error of the read.
pub(crate) async fn read(
    replicas: &LocalReplicas,
    request: pb::ReadSchemasRequest,
) -> Result<pb::ReadSchemasResponse, ApiError> {
    let topic = replicas.directory.by_id_bytes(&request.topic_id)?;
    let partition = replicas.readable(&topic, 0)?;
    let (state, ends) = (partition.leader_state(), partition.authoritative_ends()?);
    let may_be_deposed = request.confirm && replicas.replica_count(topic.id, 0) > 1;
    if may_be_deposed {
        let confirmed = confirm_leadership(&replicas.topology, &[Arc::clone(&partition)]).await;
        if confirmed != [true] || partition.leader_state().term != state.term {
            return Err(ApiError::new(
                Reason::NoLeader,
                "the leader cannot reach a majority",
            ));
        }
    }
    // The transaction may hide acknowledged schemas.
    if (request.confirm || request.offset >= ends.stable) && ends.stable < ends.high_watermark {
        return Err(ApiError::new(
            Reason::NoLeader,
            "its topic has an open transaction",
        ));
    }
    let (mut batches, mut next_offset) = (Vec::new(), request.offset.max(ends.log_start));
    if next_offset < ends.stable {
        let (history, mut cursor) = (
            replicas.tier.lookups().history(&partition),
            partition.log.records().cursor(next_offset),
        );
        let read = timberline_runtime::spawn_blocking(move || {
            (history.read(&mut cursor, READ_BYTES), cursor.offset())
        });
        let (read, offset) = read.await.map_err(|_| api_errors::task_ended())?;
        let (all, aborted) = read.map_err(|error| api_errors::from_tier(&error))?;
        // Compaction may have removed the last records.
        next_offset = if all.is_empty() && offset == next_offset {
            ends.stable
        } else {
            offset.min(ends.stable)
        };
        batches = all;
        remove_aborted(aborted, &mut batches);
    }
    Ok(pb::ReadSchemasResponse {
        batches,
        next_offset,
        log_start: ends.log_start,
        end_offset: ends.stable,
        compacted_below: partition.log.compaction().reached.goal.compact_below,
        term: state.term,
    })
}
