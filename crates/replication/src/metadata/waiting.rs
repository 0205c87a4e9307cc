//! Metadata changes that failed locally. Each is logged once, counted and retried.
//!
//! A replica that cannot be opened does not affect other replicas or partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use timberline_base::error::Error;
use timberline_runtime::sync::Mutex;
use timberline_storage::ReplicaId;
use uuid::Uuid;

/// Retry interval.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The errors of metadata changes that are waiting to be retried, with at most one entry per
/// partition.
#[derive(Default)]
pub struct PendingRetries {
    replicas: Mutex<BTreeMap<(Uuid, i32), String>>,
    /// The error for the metadata log entry that cannot be applied, if any.
    metadata: Mutex<Option<String>>,
}

impl PendingRetries {
    /// Records that a replica cannot be opened.
    pub(super) fn record_open_failure(
        &self,
        topic: Uuid,
        number: i32,
        replica: ReplicaId,
        error: &Error,
    ) {
        let why = error.to_string();
        let before = self.replicas.lock().insert((topic, number), why.clone());
        if before.as_ref() != Some(&why) {
            tracing::error!(%replica, %topic, partition = number, why, "a replica cannot be started and will be retried; other replicas are not affected");
        }
    }

    /// Records that the replica is open or no longer needed.
    pub(super) fn opened(&self, topic: Uuid, number: i32) {
        self.replicas.lock().remove(&(topic, number));
    }

    pub(super) fn has(&self, topic: Uuid, number: i32) -> bool {
        self.replicas.lock().contains_key(&(topic, number))
    }

    /// The distinct topics with replicas that cannot be opened.
    pub(super) fn topics(&self) -> Vec<Uuid> {
        let replicas = self.replicas.lock();
        // The metadata replica does not belong to a topic.
        let topics = replicas.keys().map(|(id, _)| *id);
        let mut topics: Vec<Uuid> = topics.filter(|id| !id.is_nil()).collect();
        topics.dedup();
        topics
    }

    pub(super) fn remove_topic(&self, topic: Uuid) {
        self.replicas.lock().retain(|(id, _), _| *id != topic);
    }

    /// Number of replicas that currently cannot be opened.
    pub(crate) fn count(&self) -> usize {
        self.replicas.lock().len()
    }

    /// Whether the last replay succeeded.
    pub(super) fn is_replay_ok(&self) -> bool {
        self.metadata.lock().is_none()
    }

    /// Records and returns whether the metadata log was applied to its end.
    pub(super) fn record_replay(&self, result: &Result<(), Error>) -> bool {
        let why = result.as_ref().err().map(ToString::to_string);
        let mut known = self.metadata.lock();
        if let Some(why) = why.as_ref().filter(|_| *known != why) {
            tracing::error!(
                why,
                "cannot apply the metadata log; serving the known metadata and retrying"
            );
        }
        *known = why;
        result.is_ok()
    }
}
