//! Keeps the metadata small by removing tombstones of deleted replicas and taking snapshots.
//!
//! A tombstone stays until its broker reports that the files are durably deleted, so a broker that
//! was offline still finds it.

use std::sync::Arc;

use timberline_peer::calls;
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::metadata::frontend::Frontend;
use timberline_state::metadata::plan::{self, METADATA_TRIM_LEVEL};
use timberline_state::metadata::table::Table;

use super::reassign::no_longer_needed;
use crate::controller::Controller;

/// Maximum replicas per request. The next pass reports the rest.
const REPLICAS_PER_REQUEST: usize = 20_000;

/// Runs one cleanup pass. Called on every broker.
pub(super) async fn run_pass(controller: &Controller) {
    if let Err(error) = report_deleted(controller).await {
        tracing::debug!(%error, "could not remove the tombstones of deleted replicas yet");
    }
    if controller.metadata.is_controller() {
        raise_level(controller).await;
        controller.metadata.snapshot_if_idle();
    }
}

async fn report_deleted(controller: &Controller) -> Result<(), ApiError> {
    let replica_ids = controller
        .metadata
        .deleted_replicas(&controller.store, REPLICAS_PER_REQUEST);
    if replica_ids.is_empty() {
        return Ok(());
    }
    let deleted = pb::BuryReplicas { replica_ids };
    controller
        .call(&calls::REMOVE_TOMBSTONES, deleted, |deleted| {
            remove_tombstones(&controller.metadata, deleted)
        })
        .await
}

/// Removes replica tombstones. Runs on the controller.
///
/// # Errors
/// The metadata change failed.
pub async fn remove_tombstones(
    metadata: &Arc<Frontend>,
    deleted: pb::BuryReplicas,
) -> Result<(), ApiError> {
    let plan = |table: &Table| {
        plan::remove_tombstones(table, &deleted.replica_ids).ok_or_else(no_longer_needed)
    };
    match metadata.change("", plan).await {
        // A duplicate report.
        Err(error) if error.reason == no_longer_needed().reason => Ok(()),
        other => other.map(drop),
    }
}

/// Raises the feature level to allow trimming a long metadata log, once all brokers support it.
async fn raise_level(controller: &Controller) {
    let can_rise = {
        let table = controller.metadata.table();
        table.feature_level() < METADATA_TRIM_LEVEL
            && plan::raise_feature_level(&table, METADATA_TRIM_LEVEL).is_ok()
    };
    if !can_rise || !controller.metadata.is_long() {
        return;
    }
    let raised = controller.raise_level(METADATA_TRIM_LEVEL).await;
    tracing::info!(
        level = METADATA_TRIM_LEVEL,
        ?raised,
        "raising the feature level to trim the long metadata log"
    );
}
