//! What keeps the metadata small: deleted replicas are forgotten once their broker has deleted them, and images are made in time.
//!
//! A tombstone stays until the broker that had the replica says that its files are gone for good: one that was away finds it, and
//! deletes what it has.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_state::metadata::plan::{self, CUT_LEVEL};
use timberline_state::metadata::table::Table;

use super::reassign::idle;
use crate::core::Core;

/// A broker tells which replicas it has deleted.
pub(crate) const BURY: &str = "internal.Bury";
/// Replicas of one call; the next round tells more.
const BURIED_AT_ONCE: usize = 20_000;
/// A controller of an older version does not know the call: it is asked again after so long.
const UNKNOWN_FOR: Duration = Duration::from_secs(60);

/// What is remembered between rounds.
#[derive(Default)]
pub(super) struct Tidy {
    /// The controller knows nothing of this until then.
    not_before: Option<Instant>,
}

impl Tidy {
    /// One round, on every broker.
    pub(super) async fn round(&mut self, core: &Arc<Core>) {
        let waits = self.not_before.is_some_and(|at| Instant::now() < at);
        if !waits && let Err(error) = tell_buried(core).await {
            tracing::debug!(%error, "could not remove the tombstones of deleted replicas yet");
            let is_unknown = error.reason == Some(Reason::NotSupported);
            self.not_before = is_unknown.then(|| Instant::now() + UNKNOWN_FOR);
        }
        if core.metadata.is_controller() {
            raise_level(core).await;
            core.metadata.tidy();
        }
    }
}

async fn tell_buried(core: &Arc<Core>) -> Result<(), ApiError> {
    let replica_ids = core.metadata.buried(&core.store, BURIED_AT_ONCE);
    if replica_ids.is_empty() {
        return Ok(());
    }
    let buried = pb::BuryReplicas { replica_ids };
    match core.metadata.is_controller() {
        true => bury(core, &buried).await,
        false => {
            let told = core.to_controller(BURY, buried.encode_to_vec().into());
            told.await.map(drop)
        }
    }
}

/// Has the metadata forget replicas. Only where they are led.
///
/// # Errors
/// Those of the change.
pub(crate) async fn bury(core: &Arc<Core>, buried: &pb::BuryReplicas) -> Result<(), ApiError> {
    let plan = |table: &Table| plan::bury(table, &buried.replica_ids).ok_or_else(idle);
    match core.metadata.change("", plan).await {
        // Told twice.
        Err(error) if error.reason == idle().reason => Ok(()),
        other => other.map(drop),
    }
}

/// A long metadata log is cut from this level on, which the cluster gets when all of its brokers know it.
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
