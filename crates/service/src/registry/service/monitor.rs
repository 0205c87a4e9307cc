//! Follows the registry's topic in the background, and reports its health, status and metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_base::metrics::catalog::{
    REGISTRY_BYTES, REGISTRY_REJECTED, REGISTRY_SCHEMAS, REGISTRY_SUBJECTS, REGISTRY_UNSUPPORTED,
    REGISTRY_UP,
};
use timberline_base::metrics::text::Text;
use timberline_base::tasks::Task;
use timberline_proto::error::ApiError;
use timberline_proto::v1;
use timberline_state::metadata::table::Topic;
use timberline_state::topic::schemas::{DISABLED, ROLE};

use super::Registry;

/// Also how long a broker may still accept a deleted schema.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const FAILURE_TOLERANCE: Duration = Duration::from_secs(5);

impl Registry {
    /// Runs until the broker stops.
    pub(crate) async fn run(self: Arc<Self>, task: Task) {
        task.tolerates(FAILURE_TOLERANCE);
        let mut summarized = None;
        loop {
            let confirmed_after = self
                .is_unavailable
                .load(Ordering::Relaxed)
                .then(tokio::time::Instant::now);
            let followed = Box::pin(self.follow(confirmed_after)).await;
            if let Ok(Some(partition)) = self.owned_partition()
                && let Ok(_writing) = self.writing.try_lock()
            {
                // The next pass or change tries again.
                let _ = Box::pin(self.reserve_ids(&partition)).await;
            }
            let setup = self.setup();
            let view = self.view.read().await;
            let position = (view.topic.filter(|_| followed.is_ok()))
                .map(|topic| (topic, view.position.clone()));
            if position != summarized {
                *self.summary.lock() = position.is_some().then(|| view.state.summary());
                summarized = position;
            }
            drop(view);
            let unsupported = self
                .summary
                .lock()
                .clone()
                .map(|summary| summary.first_unsupported);
            match (followed, unsupported) {
                _ if setup.is_missed => task.report(setup.usable.err().map(|error| {
                    format!(
                        "topics with schema validation accept no records, because {}",
                        error.message
                    )
                })),
                (Err(error), _) => task.fails(format!(
                    "cannot read the schema registry's topic: {}",
                    error.message
                )),
                (_, Some(problem)) => task.report(problem.map(|problem| {
                    format!("the schema registry's topic has an unsupported record at {problem}")
                })),
                (_, None) => task.waits(),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// # Errors
    /// As [`Registry::catch_up`].
    pub(crate) async fn status(&self) -> Result<v1::RegistryStatus, ApiError> {
        self.catch_up().await?;
        let summary = self
            .compute(&self.api_workers, |view| view.state.summary())
            .await?;
        Ok(v1::RegistryStatus {
            role: self.role().into(),
            topic: self
                .topic()
                .map(|topic| topic.name.clone())
                .unwrap_or_default(),
            subjects: summary.subjects as u64,
            schemas: summary.schemas as u64,
            stored_bytes: summary.stored_bytes as u64,
            unsupported_records: summary.unsupported_records as u64,
            first_unsupported: summary.first_unsupported.unwrap_or_default(),
        })
    }

    /// An upper bound on the IDs that the registry assigns until its role changes. A registry must be
    /// replaceable even if its topic cannot be read.
    pub(crate) async fn id_bound(&self) -> i32 {
        let is_current = self.catch_up().await.is_ok();
        match self.view.read().await.highest_id(self.setup().predecessors) {
            0 if is_current => 0,
            highest => highest + crate::registry::IDS_SKIPPED.min((i32::MAX - highest) / 2),
        }
    }

    /// See [`timberline_registry::State::promotion_problem`].
    pub(crate) async fn promotion_problem(
        &self,
        is_forced: bool,
    ) -> Result<Option<String>, ApiError> {
        self.catch_up().await?;
        let is_other = |topic: &&Arc<Topic>| {
            topic.config.contains_key(DISABLED) && !topic.config.contains_key(ROLE)
        };
        let other = self
            .host
            .replicas
            .metadata
            .table()
            .topics()
            .find(is_other)
            .cloned();
        if let Some(other) = other.filter(|_| !is_forced) {
            return Ok(Some(format!(
                "topic {} has also been a registry's, and records may need its schemas; a forced promotion ignores that",
                other.name
            )));
        }
        self.compute(&self.api_workers, move |view| {
            view.state.promotion_problem(is_forced)
        })
        .await
    }

    pub(crate) fn write_metrics(&self, text: &mut Text) {
        let (summary, rejected) = (
            self.summary.lock().clone(),
            self.rejected_batches.load(Ordering::Relaxed),
        );
        let is_enabled = self.topic_id().is_some();
        if is_enabled || rejected > 0 {
            text.unlabeled(&REGISTRY_REJECTED, rejected);
        }
        if is_enabled {
            text.unlabeled(&REGISTRY_UP, u64::from(summary.is_some()));
        }
        if let Some(summary) = summary {
            text.unlabeled(&REGISTRY_SUBJECTS, summary.subjects);
            text.unlabeled(&REGISTRY_SCHEMAS, summary.schemas);
            text.unlabeled(&REGISTRY_BYTES, summary.stored_bytes);
            text.unlabeled(&REGISTRY_UNSUPPORTED, summary.unsupported_records);
        }
    }
}
