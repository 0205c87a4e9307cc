//! A simulated broker: its disk and, while it runs, its store, replicas and pending work.

use std::collections::BTreeMap;

use timberline_consensus::{NodeId, shard_for_replica};
use timberline_replica::{LogGroup, Now, Replicas, Settings};
use timberline_storage::disk::FaultDisk;
use timberline_storage::{
    Checkpoint, CheckpointSync, DirectSync, Error, GroupCommit, Pass, ReplicaId, Store,
    StoreOptions,
};

use crate::host::SimHost;
use crate::transfer::Transfers;

/// The data directory.
pub(crate) const DIR: &str = "/data";

/// The simulator's state for an active replica.
pub(crate) struct Watched {
    pub(crate) of: usize,
    /// A sequence number assigned each time a replica is opened, unique across all replicas.
    pub(crate) opening: u64,
    /// The last commit index reported to the invariant checkers.
    pub(crate) reported_commit: u64,
    pub(crate) led: bool,
    pub(crate) is_stopped: bool,
    pub(crate) is_quiescent: bool,
}

/// The replicas of one shard.
pub(crate) type Shard = Replicas<SimHost>;

/// Number of shards per broker. The simulator drives them on one thread, but their ticks are
/// staggered.
pub(crate) const SHARDS: usize = 2;

/// A running broker process.
pub(crate) struct Running {
    pub(crate) store: Store,
    pub(crate) watched: BTreeMap<NodeId, Watched>,
    pub(crate) shards: Vec<Shard>,
    pub(crate) host: SimHost,
    /// The broker receives no metadata until this time.
    pub(crate) no_metadata_until: u64,
    /// The group commit in flight, and whether it has run.
    pub(crate) group_commit: Option<(GroupCommit, bool)>,
    pub(crate) directs: BTreeMap<u64, (DirectSync, bool)>,
    /// The checkpoint in progress, with the syncs that it needs to complete.
    pub(crate) checkpoint: Option<(Checkpoint, Vec<CheckpointSync>)>,
    /// Snapshot transfers in progress.
    pub(crate) transfers: Transfers,
    pub(crate) passes: BTreeMap<NodeId, Pass>,
    pub(crate) iteration_due: bool,
    /// The shards that have a send capacity check scheduled.
    pub(crate) capacity_check_due: [bool; SHARDS],
    pub(crate) flush_due: bool,
    /// A write or sync failed. Replication has stopped, but reads continue.
    pub(crate) poisoned: bool,
}

impl Running {
    pub(crate) fn new(store: Store, settings: Settings, now: Now) -> Running {
        let shards = (0..SHARDS).map(|_| Replicas::new(settings, now));
        Running {
            store,
            watched: BTreeMap::new(),
            shards: shards.collect(),
            host: SimHost::default(),
            no_metadata_until: 0,
            group_commit: None,
            directs: BTreeMap::new(),
            checkpoint: None,
            transfers: Transfers::default(),
            passes: BTreeMap::new(),
            iteration_due: false,
            capacity_check_due: [false; SHARDS],
            flush_due: false,
            poisoned: false,
        }
    }

    /// Returns a replica's Raft state.
    pub(crate) fn group(&self, node: NodeId) -> Option<&LogGroup> {
        let shard = &self.shards[shard_for_replica(node, SHARDS)];
        shard.get(ReplicaId(node)).map(|replica| replica.group())
    }

    /// The active replicas.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.watched.keys().copied().collect()
    }

    /// Schedules the replica for processing by its shard.
    pub(crate) fn touch(&mut self, node: NodeId) {
        self.shards[shard_for_replica(node, SHARDS)].touch(ReplicaId(node));
    }
}

pub(crate) struct Broker {
    pub(crate) disk: FaultDisk,
    pub(crate) options: StoreOptions,
    /// Number of times the broker has started, used to ignore events for its earlier processes.
    pub(crate) incarnation: u64,
    pub(crate) running: Option<Running>,
    /// The broker is paused until this time, as if stopped by a signal.
    pub(crate) paused_until: u64,
    /// The broker's syncs are slow until this time.
    pub(crate) slow_until: u64,
    /// Whether the disk's capacity is limited.
    pub(crate) full: bool,
    /// Whether the broker is prevented from restarting.
    pub(crate) kept_down: bool,
    pub(crate) skew_ms: i64,
    /// Number of failed writes and syncs before the store was opened.
    pub(crate) failures_before: u64,
}

impl Broker {
    pub(crate) fn new(disk: FaultDisk, options: StoreOptions, skew_ms: i64) -> Broker {
        Broker {
            disk,
            options,
            incarnation: 0,
            running: None,
            paused_until: 0,
            slow_until: 0,
            full: false,
            kept_down: false,
            skew_ms,
            failures_before: 0,
        }
    }

    pub(crate) fn failures(&self) -> u64 {
        let stats = self.disk.stats();
        stats.failed_syncs + stats.write_errors
    }

    /// Whether a write or sync has failed since the store was opened.
    pub(crate) fn write_failed(&self) -> bool {
        self.failures() > self.failures_before
    }

    /// Whether the injected faults explain this error.
    pub(crate) fn may_fail(&self, error: &Error) -> bool {
        self.disk.crashed()
            || match error {
                Error::StorageFull { .. } => self.full || self.write_failed(),
                Error::InUse { .. } => true,
                _ => self.write_failed(),
            }
    }

    /// Whether the broker is running with a healthy disk.
    pub(crate) fn works(&self) -> bool {
        self.running.as_ref().is_some_and(|r| !r.poisoned)
    }
}
