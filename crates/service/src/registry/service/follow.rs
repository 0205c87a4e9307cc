//! Brings this broker's view up to date with the leader of the registry's topic.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_base::api_errors;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_record::Batch;
use timberline_state::metadata::table::id_bytes;
use tokio::time::Instant;
use uuid::Uuid;

use super::{Registry, View};
use crate::registry::topic;

/// Longer than an election takes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// A larger batch is not applied on a network thread.
const OWN_BATCH_BYTES_MAX: usize = 16 << 10;

impl Registry {
    /// Applies every change that was acknowledged before this call.
    ///
    /// # Errors
    /// `NO_LEADER`, whatever the cause.
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        let (since, mut cause) = (
            Instant::now(),
            "its topic could not be read in time".to_owned(),
        );
        let attempts = async {
            while let Err(error) = Box::pin(self.follow(Some(since))).await {
                cause = error.message;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let done = tokio::time::timeout(CATCH_UP_TIMEOUT, attempts).await;
        self.is_unavailable.store(done.is_err(), Ordering::Relaxed);
        done.map_err(|_| {
            ApiError::new(
                Reason::NoLeader,
                format!("the schema registry is unavailable: {cause}"),
            )
        })
    }

    /// Reads to the end of the log. With a time, the leader must have been confirmed after it.
    pub(super) async fn follow(&self, confirmed_after: Option<Instant>) -> Result<(), ApiError> {
        let mut last_confirmed = self.following.lock().await;
        let (began, confirm) = (Instant::now(), confirmed_after.is_some());
        // Callers that waited together share one read.
        if confirm && *last_confirmed > confirmed_after {
            return Ok(());
        }
        if confirm && self.topic_id().is_none() {
            self.host.controller.await_current_metadata().await?;
        }
        let topic = self.topic_id();
        if self.view.read().await.topic != topic {
            *self.view.write().await = View::empty(topic);
        }
        if let Some(topic) = topic {
            while !self.advance(topic, confirm).await? {}
        }
        if confirm {
            *last_confirmed = Some(began);
            self.is_unavailable.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Applies a batch that this broker has committed, so that the next change need not read it
    /// back. If the view is in use, a later read applies it.
    pub(super) fn apply_own(&self, topic: Uuid, batch: &Batch) {
        if batch.bytes().len() <= OWN_BATCH_BYTES_MAX
            && let Ok(_following) = self.following.try_lock()
            && let Ok(mut view) = self.view.try_write()
            && view.check_complete(Some(topic)).is_ok()
            && view.position.next_offset == batch.header().base_offset
            && view.extend(batch).is_err()
        {
            *view = View::empty(Some(topic));
        }
    }

    /// Reads and applies some batches. Returns whether they were the last.
    async fn advance(&self, topic: Uuid, confirm: bool) -> Result<bool, ApiError> {
        let (replicas, position) = (
            &*self.host.replicas,
            self.view.read().await.position.clone(),
        );
        let request = pb::ReadSchemasRequest {
            topic_id: id_bytes(topic),
            offset: position.next_offset,
            confirm,
        };
        let topology = &replicas.topology;
        let other = topology
            .leader_of(topic, 0)
            .filter(|(_, leader)| *leader != topology.me());
        let read = match topology.peers().zip(other) {
            Some((peers, (_, leader))) => {
                peers
                    .call(leader, &calls::READ_SCHEMAS, &request, READ_TIMEOUT)
                    .await?
            }
            None => topic::read(replicas, request).await?,
        };
        if read == position && !self.view.read().await.is_loading {
            return Ok(true);
        }
        if read.term < position.term && !confirm {
            return Err(ApiError::new(
                Reason::NoLeader,
                "the topic's leader has changed",
            ));
        }
        let mut view = Arc::clone(&self.view).write_owned().await;
        let applied = timberline_runtime::spawn_blocking(move || view.apply(read)).await;
        applied
            .map_err(|_| api_errors::task_ended())?
            .map_err(|error| api_errors::from_record(&error))
    }
}
