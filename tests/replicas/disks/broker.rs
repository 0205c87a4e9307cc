//! A simulated broker: its current and previous disks and, while it runs, its store, the production
//! backend and its replicas.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use timberline_cluster::simulated::{Bug, Follower, ShardRequest, metadata_log};
use timberline_consensus::{Envelope, Timing};
use timberline_replica::{Now, Permit, Replicas, Settings};
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{JOURNAL_BYTES_MIN, LogConfig, RaftLog, ReplicaId, Store, StoreOptions};
use uuid::Uuid;

use super::host::SimHost;
use crate::broker::DIR;
use crate::checker::{Check, ensure};
use crate::lifecycle::{End, settle};

/// A topic ID and partition number.
pub(super) type PartitionKey = (Uuid, i32);

pub(super) struct Running {
    pub(super) store: Store,
    pub(super) log: Arc<RaftLog>,
    pub(super) follower: Follower,
    pub(super) shard: Replicas<SimHost>,
    pub(super) host: SimHost,
    /// The active replicas.
    pub(super) parts: BTreeMap<ReplicaId, PartitionKey>,
}

pub(super) struct Broker {
    pub(super) id: i32,
    pub(super) disk: FaultDisk,
    /// The broker's previous disks.
    pub(super) old_disks: Vec<FaultDisk>,
    pub(super) running: Option<Running>,
    /// The broker is paused until this time, as if stopped by a signal.
    pub(super) hangs_until: u64,
    /// The time at which the broker restarts.
    pub(super) down_until: u64,
    injected_bug: Option<Bug>,
}

impl Broker {
    pub(super) fn new(id: i32, disk: FaultDisk, injected_bug: Option<Bug>) -> Broker {
        Broker {
            id,
            disk,
            old_disks: Vec::new(),
            running: None,
            hangs_until: 0,
            down_until: 0,
            injected_bug,
        }
    }

    pub(super) fn is_awake(&self, now: u64) -> bool {
        self.running.is_some() && self.hangs_until <= now
    }

    /// The ID of the broker's data directory, or `None` while the broker is down.
    pub(super) fn directory(&self) -> Option<Uuid> {
        let running = self.running.as_ref()?;
        Some(running.store.directory_id())
    }

    /// Starts the broker. `directory` is the ID to use if the data directory is created.
    pub(super) fn start(&mut self, directory: Uuid, now: Now) -> Check {
        let disk = Arc::new(self.disk.clone()) as Arc<dyn Disk>;
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            directory_id: Some(directory),
            ..StoreOptions::default()
        };
        let opened = Store::open(disk, Path::new(DIR), options);
        let opened = opened.map_err(|error| format!("b{}: recovery: {error}", self.id))?;
        let damage = &opened.report.damage;
        ensure!(damage.is_empty(), "b{}: damage: {damage:?}", self.id);
        let (mine, others): (Vec<_>, Vec<_>) = opened
            .logs
            .into_iter()
            .partition(|log| log.spec() == &metadata_log());
        let log = match mine.into_iter().next() {
            Some(log) => log,
            None => opened
                .store
                .create_replica(metadata_log(), LogConfig::default())
                .map_err(|error| format!("b{}: {error}", self.id))?,
        };
        let follower = Follower::start(self.id, &opened.store, &log, others, self.injected_bug);
        self.running = Some(Running {
            store: opened.store,
            log,
            follower: follower.map_err(|why| format!("b{} does not start: {why}", self.id))?,
            shard: Replicas::new(Settings::new(self.id, Timing::default()), now),
            host: SimHost::default(),
            parts: BTreeMap::new(),
        });
        Ok(())
    }

    pub(super) fn end(&mut self, end: End) {
        if let Some(running) = self.running.take() {
            // Block further disk operations, because a crashed process performs no cleanup.
            self.disk.crash_after(0);
            drop(running);
        }
        match end {
            End::Kill => self.disk.kill(),
            End::PowerLoss => self.disk.power_loss(),
        }
        self.hangs_until = 0;
    }
}

impl Running {
    /// Handles the backend's requests to the shard, and returns the replicas that became active.
    pub(super) fn serve(&mut self) -> Vec<ReplicaId> {
        let mut activated = Vec::new();
        loop {
            let requests = self.follower.take_requests();
            if requests.is_empty() {
                return activated;
            }
            for requests in requests {
                match requests {
                    ShardRequest::Adopt(replica, group) => {
                        let spec = *group.log().spec();
                        let key = (spec.topic, spec.partition as i32);
                        self.parts.insert(replica, key);
                        self.shard.adopt(*group, replica);
                        activated.push(replica);
                    }
                    ShardRequest::Release(replica, then) => {
                        self.parts.remove(&replica);
                        self.shard.release(replica, &mut self.host);
                        then();
                    }
                }
            }
        }
    }

    /// Runs one iteration of the shard loop: delivers messages, ticks, and then processes each
    /// scheduled replica.
    pub(super) fn burst(&mut self, now: Now, messages: Vec<(i32, Envelope)>) -> Check {
        self.shard.begin(now);
        for (from, envelope) in messages {
            let replica = ReplicaId(envelope.to);
            self.shard.step(replica, from, [envelope], &mut self.host);
        }
        self.shard.tick(now.at, &mut self.host);
        self.run_scheduled()
    }

    /// Syncs appended entries to stable storage.
    pub(super) fn sync(&mut self) -> Check {
        settle(&self.store)?;
        for replica in self.parts.keys() {
            self.shard.touch(*replica);
        }
        self.run_scheduled()
    }

    fn run_scheduled(&mut self) -> Check {
        loop {
            while let Some(replica) = self.shard.next_scheduled() {
                self.shard.run_iteration(replica, &mut self.host);
            }
            if self.host.cold.is_empty() && self.host.permits.is_empty() {
                return Ok(());
            }
            for request in std::mem::take(&mut self.host.permits) {
                self.shard.grant(
                    request.replica,
                    request.node,
                    Permit::new(16 << 10, ()),
                    &mut self.host,
                );
            }
            for (replica, node, cold) in std::mem::take(&mut self.host.cold) {
                cold.run().map_err(|error| error.to_string())?;
                self.shard.cold_done(replica, node, &mut self.host);
            }
        }
    }
}
