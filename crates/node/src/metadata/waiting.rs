//! What of the metadata could not be carried out here: told once, counted, and tried again.
//!
//! A replica that can't be opened costs that replica. Its partition has other ones, and other partitions have nothing to do
//! with it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use timberline_storage::ReplicaId;
use uuid::Uuid;

use crate::Error;

/// Between two tries.
pub(super) const TRY_EVERY: Duration = Duration::from_secs(2);

/// Why what waits does so. One entry for each partition of the table at most.
#[derive(Default)]
pub(crate) struct Waiting {
    replicas: Mutex<BTreeMap<(Uuid, i32), String>>,
    /// The entry of the metadata log that can't be applied.
    metadata: Mutex<Option<String>>,
}

impl Waiting {
    /// A replica can't be opened.
    pub(super) fn replica(&self, topic: Uuid, number: i32, replica: ReplicaId, error: &Error) {
        let why = error.to_string();
        let before = self.replicas.lock().insert((topic, number), why.clone());
        if before.as_ref() != Some(&why) {
            tracing::error!(%replica, %topic, partition = number, why, "a replica cannot be started and will be retried; other replicas are not affected");
        }
    }

    /// It is there, or is not to be any more.
    pub(super) fn opened(&self, topic: Uuid, number: i32) {
        self.replicas.lock().remove(&(topic, number));
    }

    pub(super) fn has(&self, topic: Uuid, number: i32) -> bool {
        self.replicas.lock().contains_key(&(topic, number))
    }

    /// Topics with replicas that can't be opened; each once.
    pub(super) fn topics(&self) -> Vec<Uuid> {
        let replicas = self.replicas.lock();
        // The metadata log's own replica is no topic's.
        let topics = replicas.keys().map(|(id, _)| *id);
        let mut topics: Vec<Uuid> = topics.filter(|id| !id.is_nil()).collect();
        topics.dedup();
        topics
    }

    pub(super) fn forget(&self, topic: Uuid) {
        self.replicas.lock().retain(|(id, _), _| *id != topic);
    }

    /// Replicas that can't be opened now.
    pub(crate) fn count(&self) -> usize {
        self.replicas.lock().len()
    }

    /// Whether it could be when it was tried last.
    pub(super) fn is_followed(&self) -> bool {
        self.metadata.lock().is_none()
    }

    /// Whether the metadata log could be followed to its end.
    pub(super) fn followed(&self, result: &Result<(), Error>) -> bool {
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
