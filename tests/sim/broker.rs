//! One broker: its disk, and while it runs its store, its replicas, and the work that is under way.

use std::collections::BTreeMap;

use timberline_consensus::{NodeId, place};
use timberline_replica::{LogGroup, Now, Replicas, Settings};
use timberline_storage::disk::FaultDisk;
use timberline_storage::{
    Checkpoint, CheckpointSync, Cycle, DirectSync, Error, Pass, ReplicaId, Store, StoreOptions,
};

use crate::outside::Surroundings;
use crate::transfer::Transfers;

/// The data directory.
pub(crate) const DIR: &str = "/data";

/// What the simulator knows of a replica that takes part.
pub(crate) struct Watched {
    pub(crate) of: usize,
    /// Counts openings, of all replicas together.
    pub(crate) opening: u64,
    /// Commit index that was shown to the checkers.
    pub(crate) shown: u64,
    pub(crate) led: bool,
    pub(crate) is_stopped: bool,
    pub(crate) is_quiet: bool,
}

/// The replicas of one shard.
pub(crate) type Shard = Replicas<Surroundings>;

/// Shards of a broker. One thread drives them here, but each ticks in its own phase.
pub(crate) const SHARDS: usize = 2;

/// A process.
pub(crate) struct Running {
    pub(crate) store: Store,
    pub(crate) watched: BTreeMap<NodeId, Watched>,
    pub(crate) shards: Vec<Shard>,
    pub(crate) outside: Surroundings,
    /// It learns nothing of the metadata until then.
    pub(crate) deaf_until: u64,
    /// The cycle in flight, and whether it was run.
    pub(crate) cycle: Option<(Cycle, bool)>,
    pub(crate) directs: BTreeMap<u64, (DirectSync, bool)>,
    /// With what is to be synced before it ends.
    pub(crate) checkpoint: Option<(Checkpoint, Vec<CheckpointSync>)>,
    /// Snapshots on their way.
    pub(crate) transfers: Transfers,
    pub(crate) passes: BTreeMap<NodeId, Pass>,
    pub(crate) turn_due: bool,
    /// Shards that look soon whether there is room for more entries.
    pub(crate) room_due: [bool; SHARDS],
    pub(crate) flush_due: bool,
    /// A write or a sync failed: nothing takes part any more, reads go on.
    pub(crate) poisoned: bool,
}

impl Running {
    pub(crate) fn new(store: Store, settings: Settings, now: Now) -> Running {
        let shards = (0..SHARDS).map(|_| Replicas::new(settings, now));
        Running {
            store,
            watched: BTreeMap::new(),
            shards: shards.collect(),
            outside: Surroundings::default(),
            deaf_until: 0,
            cycle: None,
            directs: BTreeMap::new(),
            checkpoint: None,
            transfers: Transfers::default(),
            passes: BTreeMap::new(),
            turn_due: false,
            room_due: [false; SHARDS],
            flush_due: false,
            poisoned: false,
        }
    }

    /// A replica's part in its group.
    pub(crate) fn group(&self, node: NodeId) -> Option<&LogGroup> {
        let shard = &self.shards[place(node, SHARDS)];
        shard.get(ReplicaId(node)).map(|replica| replica.group())
    }

    /// Replicas that take part.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.watched.keys().copied().collect()
    }

    /// The replica has something to work off.
    pub(crate) fn touch(&mut self, node: NodeId) {
        self.shards[place(node, SHARDS)].touch(ReplicaId(node));
    }
}

pub(crate) struct Broker {
    pub(crate) disk: FaultDisk,
    pub(crate) options: StoreOptions,
    /// Counts starts; events of an earlier life mean nothing.
    pub(crate) life: u64,
    pub(crate) running: Option<Running>,
    /// It does nothing until then, as if stopped by a signal.
    pub(crate) paused_until: u64,
    /// Its syncs take long until then.
    pub(crate) slow_until: u64,
    /// The disk has a limit.
    pub(crate) full: bool,
    /// It is kept down.
    pub(crate) kept_down: bool,
    pub(crate) skew_ms: i64,
    /// Writes and syncs that had failed when the store was opened.
    pub(crate) failures_before: u64,
}

impl Broker {
    pub(crate) fn new(disk: FaultDisk, options: StoreOptions, skew_ms: i64) -> Broker {
        Broker {
            disk,
            options,
            life: 0,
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

    /// A write or a sync failed since the store was opened.
    pub(crate) fn write_failed(&self) -> bool {
        self.failures() > self.failures_before
    }

    /// Whether an error may be, as things stand.
    pub(crate) fn may_fail(&self, error: &Error) -> bool {
        self.disk.crashed()
            || match error {
                Error::StorageFull { .. } => self.full || self.write_failed(),
                Error::InUse { .. } => true,
                _ => self.write_failed(),
            }
    }

    /// Takes part: up, and its disk in order.
    pub(crate) fn works(&self) -> bool {
        self.running.as_ref().is_some_and(|r| !r.poisoned)
    }
}
