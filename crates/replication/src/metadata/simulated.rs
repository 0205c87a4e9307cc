//! The metadata backend without its thread. A simulator drives the backend and handles its requests
//! to the shards.

use std::sync::Arc;

use timberline_consensus::Timing;
use timberline_runtime::sync::Mutex;
use timberline_state::metadata::table::Table;
use timberline_state::topic::config::Defaults;
use timberline_storage::{LogConfig, RaftLog, ReplicaId, ReplicaSpec, Store};
use uuid::Uuid;

use super::backend::{Backend, ReplicaHost};
use super::committed::Committed;
use super::group::{metadata_log_config, metadata_spec};
use crate::leadership::Topology;
use crate::partition::{Directory, Partition};
use crate::shard::{LogGroup, OnCommit};

pub use super::backend::injected::Bug;

/// Settings of the metadata log.
pub fn metadata_config() -> LogConfig {
    metadata_log_config()
}

/// The replica spec of the metadata log, which is the same on every broker.
pub fn metadata_log() -> ReplicaSpec {
    metadata_spec()
}

/// A request from the backend to the shards.
pub enum ShardRequest {
    /// Start this replica.
    Adopt(ReplicaId, Box<LogGroup>),
    /// Stop this replica, then run the callback.
    Release(ReplicaId, Box<dyn FnOnce() + Send>),
}

#[derive(Default)]
struct Shards(Mutex<Vec<ShardRequest>>);

impl ReplicaHost for Shards {
    fn adopt(&self, group: LogGroup, partition: &Arc<Partition>, _: Option<OnCommit>) {
        let request = ShardRequest::Adopt(partition.replica, Box::new(group));
        self.0.lock().push(request);
    }

    fn release(&self, replica: ReplicaId, then: Box<dyn FnOnce() + Send>) {
        self.0.lock().push(ShardRequest::Release(replica, then));
    }
}

/// One simulated broker's metadata backend.
pub struct Follower {
    backend: Backend,
    shards: Arc<Shards>,
}

impl Follower {
    /// Replays the metadata log of a broker that has peers. `others` lists the other logs found at
    /// startup.
    ///
    /// # Errors
    /// Any error that would prevent the broker from starting.
    pub fn start(
        broker: i32,
        store: &Store,
        log: &Arc<RaftLog>,
        others: Vec<Arc<RaftLog>>,
        injected_bug: Option<Bug>,
    ) -> Result<Follower, String> {
        let directory = Arc::new(Directory::default());
        let shards = Arc::new(Shards::default());
        let mut backend = Backend {
            broker_id: broker,
            log: Arc::clone(log),
            store: store.clone(),
            committed: Committed::new(),
            topology: Topology::new(broker, None, Arc::clone(&directory)),
            directory,
            shards: Arc::clone(&shards) as Arc<dyn ReplicaHost>,
            has_peers: true,
            timing: Timing::default(),
            defaults: Defaults::default(),
            producer_expiry_ms: u64::MAX,
            next_index: 1,
            skipped_entries: false,
            joining: None,
            is_admitted: false,
            possible_loss: None,
            injected_bug,
        };
        let recovered = backend.recover(others);
        recovered.map_err(|error| error.to_string())?;
        Ok(Follower { backend, shards })
    }

    /// Applies committed entries and returns whether all succeeded.
    pub fn apply_committed(&mut self) -> bool {
        let is_followed = self.backend.apply_committed();
        self.backend.publish();
        is_followed
    }

    /// Retries work that failed earlier.
    pub fn retry_pending(&mut self) {
        self.backend.retry_pending();
    }

    /// Called when the local metadata is verified to be current. Creates missing replicas if this
    /// data directory is registered for the broker, and deletes tombstoned replicas found at
    /// startup.
    pub fn confirm(&mut self) {
        if self.backend.is_registered() {
            self.backend.committed.admit();
            self.backend.create_missing();
        }
        self.backend.committed.delete_obsolete(&self.backend.store);
    }

    /// Trims the metadata log regardless of its size.
    pub fn trim(&self) {
        self.backend.trim();
    }

    /// This broker's tombstones that can be removed from the cluster metadata.
    pub fn deleted_replicas(&self) -> Vec<u64> {
        let backend = &self.backend;
        let committed = &backend.committed;
        committed.deleted_replicas(backend.broker_id, &backend.store, usize::MAX)
    }

    /// Takes the pending requests to the shards.
    pub fn take_requests(&self) -> Vec<ShardRequest> {
        std::mem::take(&mut self.shards.0.lock())
    }

    /// Index of the last entry applied.
    pub fn applied(&self) -> u64 {
        *self.backend.committed.applied.borrow()
    }

    /// The cluster metadata as of the last applied entry.
    pub fn table(&self) -> Table {
        self.backend.committed.table.read().clone()
    }

    /// The local replica that serves requests for a partition, if any.
    pub fn hosted(&self, topic: Uuid, number: i32) -> Option<ReplicaId> {
        let hosted = self
            .backend
            .directory
            .by_id(topic)?
            .local_partition(number)?;
        Some(hosted.replica)
    }

    /// Number of replicas assigned to this broker that currently cannot participate in replication.
    pub fn waiting(&self) -> usize {
        self.backend.committed.waiting.count()
    }
}
