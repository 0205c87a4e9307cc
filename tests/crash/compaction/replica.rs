//! A store with one log and its operations in progress.

use std::path::Path;
use std::sync::Arc;

use timberline_storage::disk::FaultDisk;
use timberline_storage::{
    Checkpoint, Install, LogConfig, Pass, RaftLog, Repair, ReplicaId, ReplicaSpec, Result,
    Snapshot, Store, StoreOptions, check_file,
};
use uuid::Uuid;

pub(super) const DIR: &str = "/data";
const SPEC: ReplicaSpec = ReplicaSpec {
    replica: ReplicaId(1),
    topic: Uuid::from_u128(31),
    partition: 0,
};

pub(super) struct Replica {
    pub(super) disk: FaultDisk,
    pub(super) options: StoreOptions,
    pub(super) store: Store,
    pub(super) log: Arc<RaftLog>,
    pub(super) pass: Option<Pass>,
    pub(super) repair: Option<Repair>,
    /// A snapshot held for another replica to install.
    pub(super) snapshot: Option<Snapshot>,
    pub(super) is_full: bool,
    checkpoint: Option<Checkpoint>,
}

impl Replica {
    pub(super) fn open(
        disk: FaultDisk,
        options: StoreOptions,
        config: LogConfig,
    ) -> Result<Replica> {
        disk.set_capacity(None);
        let store = Store::open(Arc::new(disk.clone()), Path::new(DIR), options.clone())?.store;
        let log = store
            .log(SPEC.replica)
            .map_or_else(|| store.create_replica(SPEC, config.clone()), Ok)?;
        log.set_config(config);
        // Any lost entries will be sent again.
        log.finish_refill();
        Ok(Replica {
            disk,
            options,
            store,
            log,
            pass: None,
            repair: None,
            snapshot: None,
            is_full: false,
            checkpoint: None,
        })
    }

    /// Runs one group commit.
    pub(super) fn flush(&mut self) -> Result<()> {
        let work = self.store.begin_group_commit(false);
        for direct in work.direct {
            self.store.run_direct(&direct)?;
            self.store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            self.store.run_group_commit(&group_commit)?;
            self.store.finish_group_commit(group_commit);
        }
        Ok(())
    }

    pub(super) fn seal(&mut self) -> Result<()> {
        self.store.step_pool();
        self.store.retry_seals();
        std::iter::from_fn(|| self.store.begin_seal())
            .try_for_each(|seal| self.store.run_seal(seal))
    }

    /// Begins a checkpoint or finishes the checkpoint in progress.
    pub(super) fn step_checkpoint(&mut self) -> Result<()> {
        let Some(mut checkpoint) = self.checkpoint.take() else {
            self.checkpoint = self.store.begin_checkpoint();
            return Ok(());
        };
        checkpoint
            .take_syncs()
            .iter()
            .try_for_each(|sync| self.store.run_checkpoint_sync(sync))?;
        self.store.finish_checkpoint(checkpoint)
    }

    /// Runs up to `steps` compaction steps and returns whether a pass finished.
    pub(super) fn compact(&mut self, steps: u64) -> Result<bool> {
        let mut has_ended = false;
        for _ in 0..steps {
            let Some(mut pass) = self.pass.take().or_else(|| Pass::begin(&self.log)) else {
                break;
            };
            self.pass = pass.step()?.map(|_| pass);
            has_ended |= self.pass.is_none();
        }
        Ok(has_ended)
    }

    /// Scans all segments and returns whether any is damaged.
    pub(super) fn is_damaged(&self) -> Result<bool> {
        for file in self.log.segments().file_ids() {
            check_file(&self.log, file, |_| {})?;
        }
        Ok(!self.log.segments().quarantined().is_empty())
    }

    pub(super) fn install(&mut self, snapshot: &Snapshot) -> Result<()> {
        let mut install = Install::begin(&self.log, snapshot.manifest().clone())?;
        for missing in install.missing() {
            for range in missing.ranges {
                let bytes = snapshot.read(
                    missing.segment,
                    range.start,
                    (range.end - range.start) as usize,
                )?;
                install.write(missing.segment, range.start, &bytes)?;
            }
        }
        install.finish()?;
        self.snapshot = None;
        Install::apply(&self.log, install)
    }
}
