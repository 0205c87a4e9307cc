//! Skips trimmed or unreadable metadata entries by applying a later snapshot.
//!
//! A broker that was offline receives the leader's segments instead of trimmed entries. All local
//! replicas are then reconciled with the new cluster metadata. Each broker trims its own log.

use std::collections::HashMap;
use std::sync::Arc;

use timberline_base::error::Error;
use timberline_state::metadata::plan::METADATA_TRIM_LEVEL;
use timberline_state::metadata::table::Topic;
use timberline_storage::{Error as StorageError, ReplicaId};
use uuid::Uuid;

use super::Backend;
use crate::metadata::snapshots::{self, is_long};

/// Whether the error means missing entries that a peer or snapshot can replace.
pub(super) fn is_missing(error: &Error) -> bool {
    let Error::Storage(error) = error else {
        return false;
    };
    matches!(
        error,
        StorageError::Damaged { .. } | StorageError::IndexOutOfRange { .. }
    )
}

impl Backend {
    /// Replays the log, skipping to a later snapshot if the next entry is missing.
    pub(super) fn replay_or_jump(&mut self) -> Result<(), Error> {
        let replayed = self.replay(true);
        if !matches!(&replayed, Err(error) if is_missing(error)) {
            return replayed;
        }
        let image = snapshots::replay_start(&self.log)?;
        if image <= self.next_index {
            return replayed;
        }
        tracing::info!(
            from = self.next_index,
            image,
            "resuming the metadata from a snapshot because earlier entries are missing"
        );
        self.skipped_entries = true;
        let replayed = self.replay_from(image, true);
        self.skipped_entries = false;
        replayed
    }

    /// Replays the log starting at a snapshot.
    pub(super) fn replay_from(&mut self, snapshot: u64, reconcile: bool) -> Result<(), Error> {
        let before = std::mem::replace(&mut self.next_index, snapshot);
        let replayed = self.replay(reconcile);
        if self.next_index == snapshot {
            // The snapshot itself was not applied.
            self.next_index = before;
        }
        replayed
    }

    /// Reconciles local replicas with the cluster metadata, regardless of any skipped changes.
    pub(super) fn reconcile_all_replicas(&self) {
        let topics: HashMap<Uuid, Arc<Topic>> = {
            let table = self.committed.table.read();
            table.topics().map(|one| (one.id, one.clone())).collect()
        };
        for handle in self.directory.topics() {
            let Some(topic) = topics
                .get(&handle.id)
                .filter(|topic| topic.objects_id() == handle.objects_id)
            else {
                // Remove the topic first, because another topic may have reused its name.
                self.directory.remove(handle.id);
                self.topology.remove_topic(handle.id);
                self.committed.waiting.remove_topic(handle.id);
                for hosted in handle.hosted() {
                    self.delete_unlisted_replica(handle.id, hosted.number, hosted.replica);
                }
                continue;
            };
            for hosted in handle.hosted() {
                let partition = topic.partition(hosted.number);
                let is_known = partition.is_some_and(|partition| {
                    let mut all = partition.all();
                    all.any(|one| one.id == hosted.replica.0)
                });
                if !is_known {
                    handle.set(hosted.number, None);
                    self.delete_unlisted_replica(handle.id, hosted.number, hosted.replica);
                }
            }
        }
        for topic in topics.values() {
            self.host(topic, &mut HashMap::new());
            self.configure(topic);
        }
    }

    /// Deletes a replica that is no longer in the cluster metadata. A retired replica, which has
    /// records but no tombstone, is kept.
    fn delete_unlisted_replica(&self, topic: Uuid, number: i32, replica: ReplicaId) {
        match self.committed.may_delete(&self.store, replica) {
            true => self.delete_when_released(replica),
            false => self.retire_replica(topic, number, replica),
        }
    }

    /// Trims the metadata log if it is too long or damaged.
    pub(super) fn trim_if_needed(&self) {
        if is_long(&self.log) || !self.log.segments().quarantined().is_empty() {
            self.trim();
        }
    }

    /// Deletes segments that a snapshot covers, once all brokers support that. A removed broker
    /// keeps the entries that record its removal.
    pub(in crate::metadata) fn trim(&self) {
        let Some(index) = self.committed.snapshots.lock().trim_index() else {
            return;
        };
        let may_cut = {
            let table = self.committed.table.read();
            table.feature_level() >= METADATA_TRIM_LEVEL
                && table.brokers().contains_key(&self.broker_id)
        };
        if may_cut {
            self.log.discard_before(index);
        }
    }
}
