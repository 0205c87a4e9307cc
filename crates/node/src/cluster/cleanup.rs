//! Keeps the metadata small by removing tombstones of deleted replicas and taking snapshots.
//!
//! A tombstone stays until its broker reports that the files are durably deleted, so a broker that
//! was offline still finds it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_state::metadata::plan::{self, CUT_LEVEL};
use timberline_state::metadata::table::Table;

use super::reassign::idle;
use crate::core::Core;

/// Internal RPC by which a broker reports the replicas that it has deleted.
pub(crate) const BURY: &str = "internal.Bury";
/// Maximum replicas per request. The next pass reports the rest.
const BURIED_AT_ONCE: usize = 20_000;
/// Retry interval if the controller is too old to support the request.
const UNKNOWN_FOR: Duration = Duration::from_secs(60);

/// State kept between cleanup passes.
#[derive(Default)]
pub(super) struct Cleanup {
    /// The earliest time to retry an unsupported request.
    not_before: Option<Instant>,
}

impl Cleanup {
    /// Runs one cleanup pass. Called on every broker.
    pub(super) async fn round(&mut self, core: &Arc<Core>) {
        let waits = self.not_before.is_some_and(|at| Instant::now() < at);
        if !waits && let Err(error) = report_deleted(core).await {
            tracing::debug!(%error, "could not remove the tombstones of deleted replicas yet");
            let is_unknown = error.reason == Some(Reason::NotSupported);
            self.not_before = is_unknown.then(|| Instant::now() + UNKNOWN_FOR);
        }
        if core.metadata.is_controller() {
            raise_level(core).await;
            core.metadata.snapshot_if_idle();
        }
    }
}

async fn report_deleted(core: &Arc<Core>) -> Result<(), ApiError> {
    let replica_ids = core.metadata.deleted_replicas(&core.store, BURIED_AT_ONCE);
    if replica_ids.is_empty() {
        return Ok(());
    }
    let buried = pb::BuryReplicas { replica_ids };
    match core.metadata.is_controller() {
        true => remove_tombstones(core, &buried).await,
        false => {
            let told = core.to_controller(BURY, buried.encode_to_vec().into());
            told.await.map(drop)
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
    let plan = |table: &Table| plan::remove_tombstones(table, &buried.replica_ids).ok_or_else(idle);
    match core.metadata.change("", plan).await {
        // A duplicate report.
        Err(error) if error.reason == idle().reason => Ok(()),
        other => other.map(drop),
    }
}

/// Raises the feature level to allow trimming a long metadata log, once all brokers support it.
async fn raise_level(core: &Arc<Core>) {
    let can_rise = {
        let table = core.metadata.table();
        table.feature_level() < CUT_LEVEL && plan::raise_feature_level(&table, CUT_LEVEL).is_ok()
    };
    if !can_rise || !core.metadata.is_long() {
        return;
    }
    let raised = core.raise_level(CUT_LEVEL).await;
    tracing::info!(
        level = CUT_LEVEL,
        ?raised,
        "raising the feature level to trim the long metadata log; older brokers can no longer join"
    );
}
