//! Raises the feature level on the first use of a feature of level 2.
//!
//! This applies to generations of classic consumer groups and to topics with
//! `cleanup.policy=compact`. If such a topic already exists, the level rises as soon as all
//! registered brokers support it.

use std::time::Duration;

use timberline_peer::calls;
use timberline_proto::error::ApiError;
use timberline_state::metadata::plan::{self, PERSISTED_GENERATIONS_LEVEL};
use timberline_state::metadata::table::{Table, Topic};
use timberline_state::topic::config::is_compact_policy;

use crate::controller::Controller;

/// Timeout for raising the feature level.
const RAISE_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry interval while some broker does not support the feature level.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

fn is_compact_only(topic: &Topic) -> bool {
    let mut config = topic.config.iter();
    config.any(|(name, value)| is_compact_policy(name, value))
}

/// Returns the feature level of a new cluster. This is `wanted`, except if an initial broker does
/// not support it or if topics already exist. Topics exist when only the bootstrap command was lost.
pub(crate) fn at_bootstrap(table: &Table, wanted: u32) -> u32 {
    let is_new = table.topic_count() == 0 && plan::raise_feature_level(table, wanted).is_ok();
    if is_new { wanted } else { 0 }
}

impl Controller {
    /// Whether the feature level permits storing the generations of classic groups.
    pub fn persists_generations(&self) -> bool {
        self.metadata.table().feature_level() >= PERSISTED_GENERATIONS_LEVEL
    }

    /// Raises the feature level to `level` if it is lower. Must run on the controller.
    ///
    /// # Errors
    /// `UNSUPPORTED_VERSION`, naming a broker that does not support the level.
    pub async fn raise_level(&self, level: u32) -> Result<(), ApiError> {
        let is_raised = || self.metadata.table().feature_level() >= level;
        if is_raised() {
            return Ok(());
        }
        let plan = |table: &Table| plan::raise_feature_level(table, level);
        let raised = match self.metadata.check_only(plan) {
            Ok(_) => self.metadata.change("", plan).await.map(drop),
            Err(error) => Err(error),
        };
        // A concurrent call may have raised the level already.
        match is_raised() {
            true => Ok(()),
            false => raised,
        }
    }

    /// Raises the feature level for a classic consumer group. If that fails, members must rejoin
    /// after a coordinator change.
    pub async fn raise_level_for_groups(&self) {
        if self.persists_generations() {
            return;
        }
        // One attempt at a time is enough. Other callers do not wait for it.
        let Ok(mut tried) = self.level_attempted_at.try_lock() else {
            return;
        };
        if tried.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return;
        }
        *tried = Some(tokio::time::Instant::now());
        let raise = self.call(&calls::RAISE, (), |()| {
            self.raise_level(PERSISTED_GENERATIONS_LEVEL)
        });
        if let Ok(Err(error)) = tokio::time::timeout(RAISE_TIMEOUT, raise).await {
            tracing::debug!(%error, "group generations cannot be persisted yet");
        }
    }

    /// Raises the feature level for compacted topics that were created before the level could be
    /// raised. Runs on the controller.
    pub(crate) async fn raise_level_for_topics(&self) {
        let is_due = {
            let table = self.metadata.table();
            table.feature_level() < PERSISTED_GENERATIONS_LEVEL
                && table.topics().any(|topic| is_compact_only(topic))
                && plan::raise_feature_level(&table, PERSISTED_GENERATIONS_LEVEL).is_ok()
        };
        if is_due && let Err(error) = self.raise_level(PERSISTED_GENERATIONS_LEVEL).await {
            tracing::debug!(%error, "could not raise the feature level");
        }
    }
}
