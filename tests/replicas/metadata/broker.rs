//! A simulated broker: its disk, its store, the production backend and its active replicas.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use timberline_cluster::simulated::{Bug, Follower, ShardRequest, metadata_config, metadata_log};
use timberline_replica::LogGroup;
use timberline_state::topic::config::{Defaults, TopicConfig};
use timberline_storage::disk::{Disk, FaultDisk};
use timberline_storage::{
    EntryKind, HardState, JOURNAL_BYTES_MIN, LogConfig, RaftLog, ReplicaId, Store, StoreOptions,
};
use uuid::Uuid;

use super::agreed::Agreed;
use crate::broker::DIR;
use crate::checker::{Check, ensure};
use crate::lifecycle::{End, settle};

/// The metadata log's segment size, small enough that segments can be deleted after a snapshot.
const METADATA_SEGMENT_BYTES: u64 = 4 << 10;

pub(super) struct Running {
    pub(super) store: Store,
    pub(super) log: Arc<RaftLog>,
    pub(super) follower: Follower,
    /// The active replicas.
    pub(super) parts: BTreeMap<ReplicaId, Box<LogGroup>>,
    /// Whether the broker had applied all metadata at the last check.
    pub(super) is_followed: bool,
}

pub(super) struct Broker {
    pub(super) id: i32,
    pub(super) disk: FaultDisk,
    pub(super) running: Option<Running>,
    /// Whether the broker's data may be damaged.
    pub(super) damaged: bool,
    /// The index of each replica's last durable entry.
    durable: BTreeMap<ReplicaId, u64>,
    injected_bug: Option<Bug>,
}

fn options(id: i32) -> StoreOptions {
    StoreOptions {
        journal_bytes: JOURNAL_BYTES_MIN,
        directory_id: Some(Uuid::from_u128(1 + id as u128)),
        ..StoreOptions::default()
    }
}

impl Broker {
    pub(super) fn new(id: i32, seed: u64, injected_bug: Option<Bug>) -> Broker {
        Broker {
            id,
            disk: FaultDisk::new(seed.wrapping_mul(37) + id as u64),
            running: None,
            damaged: false,
            durable: BTreeMap::new(),
            injected_bug,
        }
    }

    pub(super) fn start(&mut self, agreed: &Agreed) -> Check {
        let disk = Arc::new(self.disk.clone()) as Arc<dyn Disk>;
        let opened = Store::open(disk, Path::new(DIR), options(self.id));
        let opened = opened.map_err(|error| format!("b{}: recovery: {error}", self.id))?;
        ensure!(
            self.damaged || opened.report.damage.is_empty(),
            "b{}: damage without a fault: {:?}",
            self.id,
            opened.report
        );
        for (replica, durable) in &self.durable {
            if *replica == metadata_log().replica || self.is_wanted(agreed, *replica) {
                let found = opened
                    .logs
                    .iter()
                    .find(|log| log.spec().replica == *replica);
                let last = found.map(|log| log.last_index());
                ensure!(
                    self.damaged || last >= Some(*durable),
                    "b{}: {replica} had {durable} entries and comes back with {last:?}",
                    self.id
                );
            }
        }
        let (mine, others): (Vec<_>, Vec<_>) = opened
            .logs
            .into_iter()
            .partition(|log| log.spec() == &metadata_log());
        let log = match mine.into_iter().next() {
            Some(log) => log,
            None => {
                let made = opened
                    .store
                    .create_replica(metadata_log(), LogConfig::default());
                made.map_err(|error| format!("b{}: {error}", self.id))?
            }
        };
        log.set_config(LogConfig {
            segment_bytes: METADATA_SEGMENT_BYTES,
            ..metadata_config()
        });
        let follower = Follower::start(self.id, &opened.store, &log, others, self.injected_bug);
        self.running = Some(Running {
            store: opened.store,
            log,
            follower: follower.map_err(|why| format!("b{} does not start: {why}", self.id))?,
            parts: BTreeMap::new(),
            is_followed: false,
        });
        self.serve();
        Ok(())
    }

    /// Whether the replica has not been marked for deletion in the committed metadata.
    fn is_wanted(&self, agreed: &Agreed, replica: ReplicaId) -> bool {
        let mut partitions = agreed.table().partitions();
        partitions.any(|(_, _, partition)| partition.all().any(|one| one.id == replica.0))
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
    }

    /// Handles the backend's requests to the shards.
    pub(super) fn serve(&mut self) {
        let Some(running) = &mut self.running else {
            return;
        };
        loop {
            let requests = running.follower.take_requests();
            if requests.is_empty() {
                return;
            }
            for requests in requests {
                match requests {
                    ShardRequest::Adopt(replica, group) => {
                        drop(running.parts.insert(replica, group))
                    }
                    ShardRequest::Release(replica, then) => {
                        running.parts.remove(&replica);
                        then();
                    }
                }
            }
        }
    }

    /// Appends up to `count` entries to the metadata log and commits them.
    pub(super) fn receive_metadata(&mut self, agreed: &Agreed, count: u64) -> Check {
        let Some(running) = &self.running else {
            return Ok(());
        };
        let log = &running.log;
        if log.unverified().is_some() || log.broken().is_some() {
            return Ok(());
        }
        let until = agreed.last().min(log.last_index() + count);
        while log.last_index() < until {
            let at = log.last_index() as usize;
            let (kind, payload) = agreed.entries[at].clone();
            let appended = log.append(1, kind, payload, at as i64 + 1);
            appended.map_err(|error| format!("b{}: the metadata log: {error}", self.id))?;
        }
        commit(log);
        Ok(())
    }

    /// Trims the metadata log up to a snapshot. Returns whether segments were deleted.
    pub(super) fn trim_metadata(&self) -> Check<bool> {
        let Some(running) = &self.running else {
            return Ok(false);
        };
        let first = running.log.first_stored_index();
        running.follower.trim();
        for _ in 0..2 {
            let done = running.store.checkpoint_now(false);
            done.map_err(|error| format!("b{}: a checkpoint: {error}", self.id))?;
        }
        Ok(running.log.first_stored_index() > first)
    }

    /// Replicates records to the active replicas.
    pub(super) fn replicate(&mut self, agreed: &Agreed) -> Check {
        let Some(running) = &self.running else {
            return Ok(());
        };
        for group in running.parts.values() {
            let log = group.log();
            if log.unverified().is_some() || log.broken().is_some() {
                continue;
            }
            let key = (log.spec().topic, log.spec().partition as i32);
            let records = agreed.records.get(&key);
            // A deleted partition has no leader.
            let Some(records) = records.filter(|_| self.is_wanted(agreed, log.spec().replica))
            else {
                continue;
            };
            let failed = |error| format!("b{}: {}: {error}", self.id, log.spec().replica);
            if log.last_index() == 0 {
                let (bootstrap, at) = records.bootstrap_entry.clone();
                log.append(1, EntryKind::Config, bootstrap, at)
                    .map_err(failed)?;
            }
            while let Some(batch) = records.batches.get(log.last_index() as usize - 1) {
                let at = log.last_index() as i64 + 1;
                log.append_batch(1, batch, at).map_err(failed)?;
            }
            commit(log);
        }
        Ok(())
    }

    /// Makes all of the broker's pending writes durable.
    pub(super) fn sync(&mut self) -> Check {
        let Some(running) = &self.running else {
            return Ok(());
        };
        settle(&running.store)?;
        for log in running.store.logs() {
            self.durable.insert(log.spec().replica, log.durable_index());
        }
        Ok(())
    }

    /// Whether a log may need repair. Repaired data becomes unverified again if the broker restarts
    /// before a checkpoint.
    pub(super) fn may_need_repair(&self) -> bool {
        let logs = self.running.iter().flat_map(|running| running.store.logs());
        self.damaged || logs.into_iter().any(|log| log.unverified().is_some())
    }

    /// Checks the invariants.
    pub(super) fn check(&self, agreed: &Agreed) -> Check {
        let Some(running) = &self.running else {
            return Ok(());
        };
        let applied = running.follower.applied();
        let table = running.follower.table();
        ensure!(
            table == *agreed.tables[applied as usize],
            "b{}: the table is another one than was agreed on with entry {applied}",
            self.id
        );
        for (topic, number, partition) in table.partitions() {
            for replica in partition.hosted_on(self.id) {
                let Some(group) = running.parts.get(&ReplicaId(replica.id)) else {
                    continue;
                };
                let wanted = TopicConfig::resolve(&topic.config, &Defaults::default());
                let config = group.log().config();
                ensure!(
                    config.retention_bytes == wanted.retention_bytes,
                    "b{}: partition {number} of {} keeps {:?} bytes instead of {:?}",
                    self.id,
                    topic.id,
                    config.retention_bytes,
                    wanted.retention_bytes
                );
            }
        }
        Ok(())
    }

    /// Describes how the broker differs from the committed state.
    pub(super) fn unconverged(&self, agreed: &Agreed) -> Option<String> {
        let running = self.running.as_ref()?;
        if running.follower.applied() < agreed.last() {
            let log = &running.log;
            return Some(format!(
                "is at entry {} of {}, its log at {} with {} committed, unproven {:?}, broken {:?}, damaged {:?}",
                running.follower.applied(),
                agreed.last(),
                log.last_index(),
                log.commit_index(),
                log.unverified(),
                log.broken(),
                log.segments().quarantined()
            ));
        }
        let mut wanted = vec![metadata_log().replica];
        for (topic, number, partition) in agreed.table().partitions() {
            for replica in partition.hosted_on(self.id) {
                let id = ReplicaId(replica.id);
                wanted.push(id);
                let last = running.parts.get(&id).map(|group| group.log().last_index());
                let all = agreed.records[&(topic.id, number)].batches.len() as u64 + 1;
                if last != Some(all) {
                    return Some(format!("has {last:?} of {all} entries of {id}"));
                }
            }
        }
        let logs = running.store.logs();
        let other = logs
            .iter()
            .find(|log| !wanted.contains(&log.spec().replica));
        other.map(|log| format!("keeps {}, which is nobody's", log.spec().replica))
    }
}

fn commit(log: &Arc<RaftLog>) {
    let last = log.last_index();
    log.set_hard_state(HardState {
        term: 1,
        vote: 0,
        commit: last,
    });
    log.commit_to(last);
}
