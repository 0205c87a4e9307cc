//! Keeps the metadata small by removing tombstones of deleted replicas and taking snapshots.
//!
//! A tombstone stays until its broker reports that the files are durably deleted, so a broker that
//! was offline still finds it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_state::metadata::plan::{self, METADATA_TRIM_LEVEL};
use timberline_state::metadata::table::Table;

use super::reassign::no_longer_needed;
use crate::core::Core;

/// Internal RPC by which a broker reports the replicas that it has deleted.
pub(crate) const REMOVE_TOMBSTONES: &str = "internal.Bury";
/// Maximum replicas per request. The next pass reports the rest.
const REPLICAS_PER_REQUEST: usize = 20_000;
/// Retry interval if the controller is too old to support the request.
const UNSUPPORTED_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// State kept between cleanup passes.
#[derive(Default)]
pub(super) struct Cleanup {
    /// The earliest time to retry an unsupported request.
    not_before: Option<Instant>,
}

impl Cleanup {
    /// Runs one cleanup pass. Called on every broker.
    pub(super) async fn run_pass(&mut self, core: &Arc<Core>) {
        let waits = self.not_before.is_some_and(|at| Instant::now() < at);
        if !waits && let Err(error) = report_deleted(core).await {
            tracing::debug!(%error, "could not remove the tombstones of deleted replicas yet");
            let is_unknown = error.reason == Some(Reason::NotSupported);
            self.not_before = is_unknown.then(|| Instant::now() + UNSUPPORTED_RETRY_INTERVAL);
        }
        if core.metadata.is_controller() {
            raise_level(core).await;
            core.metadata.snapshot_if_idle();
        }
    }
}

async fn report_deleted(core: &Arc<Core>) -> Result<(), ApiError> {
    let replica_ids = core
        .metadata
        .deleted_replicas(&core.store, REPLICAS_PER_REQUEST);
    if replica_ids.is_empty() {
        return Ok(());
    }
    let buried = pb::BuryReplicas { replica_ids };
    match core.metadata.is_controller() {
        true => remove_tombstones(core, &buried).await,
        false => {
            let result = core.to_controller(REMOVE_TOMBSTONES, buried.encode_to_vec().into());
            result.await.map(drop)
        }
    }
}

/// Removes replica tombstones. Runs on the controller.
///
/// # Errors
/// The metadata change failed.
pub(crate) async fn remove_tombstones(
    core: &Arc<Core>,
    buried: &pb::BuryReplicas,
) -> Result<(), ApiError> {
    let plan = |table: &Table| {
        plan::remove_tombstones(table, &buried.replica_ids).ok_or_else(no_longer_needed)
    };
    match core.metadata.change("", plan).await {
        // A duplicate report.
        Err(error) if error.reason == no_longer_needed().reason => Ok(()),
        other => other.map(drop),
    }
}

/// Raises the feature level to allow trimming a long metadata log, once all brokers support it.
async fn raise_level(core: &Arc<Core>) {
    let can_rise = {
        let table = core.metadata.table();
        table.feature_level() < METADATA_TRIM_LEVEL
            && plan::raise_feature_level(&table, METADATA_TRIM_LEVEL).is_ok()
    };
    if !can_rise || !core.metadata.is_long() {
        return;
    }
    let raised = core.raise_level(METADATA_TRIM_LEVEL).await;
    tracing::info!(
        level = METADATA_TRIM_LEVEL,
        ?raised,
        "raising the feature level to trim the long metadata log; older brokers can no longer join"
    );
}
