//! What brokers of the first release can't read, or would not keep to, is written for good at a feature level that keeps them out.
//!
//! That are rounds of classic consumer groups, and topics that keep everything (`cleanup.policy=compact`). The first of them raises the
//! level, whoever is connected then; where there are some already, it rises as soon as all registered brokers can follow.

use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_state::metadata::plan::{self, KEPT_LEVEL};
use timberline_state::metadata::table::{Table, Topic};
use timberline_state::topic::config::keeps_all;

use crate::core::Core;

/// Has the controller raise the level to [`KEPT_LEVEL`].
pub(crate) const RAISE: &str = "internal.RaiseLevel";
/// How long somebody waits for that.
const RAISED_WITHIN: Duration = Duration::from_secs(2);
/// Between two tries while a broker can't follow.
const AGAIN_EVERY: Duration = Duration::from_secs(5);

fn is_kept(topic: &Topic) -> bool {
    let mut config = topic.config.iter();
    config.any(|(name, value)| keeps_all(name, value))
}

/// Whether the table has what a broker of the first release would delete from.
pub(crate) fn outdates_first_release(table: &Table) -> bool {
    table.feature_level() >= KEPT_LEVEL || table.topics().any(|topic| is_kept(topic))
}

/// The level at which a cluster is founded: the wanted one, unless a founder is older, or there are topics because only the founding was lost.
pub(crate) fn at_founding(table: &Table, wanted: u32) -> u32 {
    let is_new = table.topic_count() == 0 && plan::raise_feature_level(table, wanted).is_ok();
    if is_new { wanted } else { 0 }
}

impl Core {
    /// Whether all brokers that there may ever be can read what this module is about.
    pub(crate) fn keeps_for_good(&self) -> bool {
        self.metadata.table().feature_level() >= KEPT_LEVEL
    }

    /// Raises the feature level, unless it is as high. Only where the metadata are led.
    ///
    /// # Errors
    /// `UNSUPPORTED_VERSION` naming a broker that can't follow.
    pub(crate) async fn raise_level(&self, level: u32) -> Result<(), ApiError> {
        let is_raised = || self.metadata.table().feature_level() >= level;
        if is_raised() {
            return Ok(());
        }
        let plan = |table: &Table| plan::raise_feature_level(table, level);
        let raised = match self.metadata.check_only(plan) {
            Ok(_) if self.cluster.knows_kafka() => self.metadata.change("", plan).await.map(drop),
            Ok(_) => {
                let why = "a connected broker is running an older version";
                Err(ApiError::new(Reason::UnsupportedVersion, why))
            }
            Err(error) => Err(error),
        };
        // Another call may have been faster.
        match is_raised() {
            true => Ok(()),
            false => raised,
        }
    }

    /// Has the level raised for a classic group. Where that can't be, its members come again after a change of coordinator.
    pub(crate) async fn keep_groups(&self) {
        if self.keeps_for_good() {
            return;
        }
        // One is enough: the others find it done, or go on without.
        let Ok(mut tried) = self.level_tried.try_lock() else {
            return;
        };
        if tried.is_some_and(|at| at.elapsed() < AGAIN_EVERY) {
            return;
        }
        *tried = Some(tokio::time::Instant::now());
        let raise = async {
            match self.metadata.is_controller() {
                true => self.raise_level(KEPT_LEVEL).await,
                false => self
                    .to_controller(RAISE, bytes::Bytes::new())
                    .await
                    .map(drop),
            }
        };
        if let Ok(Err(error)) = tokio::time::timeout(RAISED_WITHIN, raise).await {
            tracing::debug!(%error, "group generations cannot be persisted yet");
        }
    }

    /// The controller's part for topics that were there before the level could rise.
    pub(crate) async fn keep_topics(&self) {
        let is_due = {
            let table = self.metadata.table();
            table.feature_level() < KEPT_LEVEL
                && outdates_first_release(&table)
                && plan::raise_feature_level(&table, KEPT_LEVEL).is_ok()
        };
        if is_due && let Err(error) = self.raise_level(KEPT_LEVEL).await {
            tracing::debug!(%error, "could not raise the feature level");
        }
    }
}
