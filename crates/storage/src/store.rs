//! A data directory: its logs, its journal, its checkpoints.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{Mutex, RwLock};
use uuid::Uuid;

use crate::checkpoint::Checkpoints;
use crate::cycles::{Journal, JournalFigures};
use crate::disk::{DirLock, Disk, OpenMode};
use crate::error::{Error, Result};
use crate::ids::{ReplicaId, ReplicaSpec};
use crate::log::{Log, LogParts};
use crate::options::{LogConfig, StoreOptions};
use crate::recovery::format::JOURNAL;
use crate::recovery::{self, RecoveryReport};
use crate::shared::{Queue, Shared};
use crate::spare::{Need, is_full};

/// Of the space that is kept back, bytes at a time.
const GIVEN_TO_RECOVERY: u64 = 1 << 20;
/// A disk with less than this free is full, bytes.
const FULL_BELOW: u64 = 1 << 20;

/// A data directory, open. Clones are handles of the same one.
#[derive(Clone, Debug)]
pub struct Store {
    pub(crate) inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) shared: Arc<Shared>,
    pub(crate) logs: RwLock<BTreeMap<ReplicaId, Arc<Log>>>,
    pub(crate) journal: Mutex<Journal>,
    pub(crate) checkpoints: Mutex<Checkpoints>,
    pub(crate) directory: Uuid,
    pub(crate) boot: u64,
    pub(crate) recovered_cycle: u64,
    pub(crate) figures: JournalFigures,
    /// Held as long as anything of the store lives.
    pub(crate) lock: DirLock,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // What waits holds logs, which hold the queue.
        *self.shared.queue.lock() = Queue::default();
    }
}

/// What [`Store::open`] gives back.
#[derive(Debug)]
pub struct Opened {
    /// The directory.
    pub store: Store,
    /// The logs found, by replica id.
    pub logs: Vec<Arc<Log>>,
    /// What recovery met.
    pub report: RecoveryReport,
}

/// Figures of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes in segments.
    pub log_bytes: u64,
    /// Segment files.
    pub segments: usize,
    /// Segments mapped now.
    pub mapped_segments: usize,
    /// Bytes of deleted segments in the pool.
    pub pool_bytes: u64,
    /// Segments that were made of deleted ones since the start.
    pub reused_segments: u64,
    /// Bytes appended that no cycle took yet.
    pub pending_bytes: u64,
    /// Cycles written since the start.
    pub journal_cycles: u64,
    /// Bytes written to the journal since the directory was made; over the ring's length, its laps.
    pub journal_position: u64,
    /// Files synced beside the journal since the start.
    pub direct_syncs: u64,
    /// Checkpoints since the start.
    pub checkpoints: u64,
    /// Bytes that compaction has read and written since the start.
    pub compaction_bytes: u64,
    /// Passes that it has completed.
    pub compaction_passes: u64,
    /// Passes that failed.
    pub compaction_failures: u64,
    /// Producers that leaders forgot before their time, because a partition had too many, since the start. Their repeated batches would
    /// be written again.
    pub producers_dropped: u64,
    /// When the last of them was, ms since the epoch; `None`: there is none.
    pub producer_dropped_ms: Option<i64>,
    /// Bytes free on the file system, or on that of the segments if it has fewer; `None` when it can't be asked.
    pub disk_free_bytes: Option<u64>,
    /// Size of the file system, bytes.
    pub disk_total_bytes: Option<u64>,
}

impl Store {
    /// Bytes in memory that wait for the disk, of all logs.
    pub fn held_bytes(&self) -> u64 {
        self.shared().held_bytes.load(Ordering::Relaxed)
    }

    /// Opens a data directory, makes one when it is empty or missing, and recovers what is in it. Blocking. Nothing
    /// runs yet: see [`Store::start`].
    ///
    /// # Errors
    /// [`Error::Locked`], [`Error::NewerFormat`], [`Error::Corrupt`] (the directory is left as it was), I/O errors.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: StoreOptions) -> Result<Opened> {
        create_all(&*disk, dir)?;
        loop {
            let lock = disk.lock(dir).map_err(|e| match e.kind() {
                std::io::ErrorKind::WouldBlock => Error::Locked {
                    dir: dir.to_owned(),
                },
                _ => Error::io(format!("locking {}", dir.display()))(e),
            })?;
            let shared = Shared::new(disk.clone(), dir.to_owned(), options.clone());
            let shared = Arc::new(shared);
            shared.list_pool();
            match recovery::open(shared.clone(), lock) {
                // What it has done so far it finds again.
                Err(error) if is_full(&error) && shared.give_from_pool() => {}
                Err(error)
                    if is_full(&error)
                        && shared.spare.give(&*disk, dir, GIVEN_TO_RECOVERY, Need::All) => {}
                Err(error) => return Err(error),
                Ok(opened) => {
                    shared.keep_spare();
                    return Ok(opened);
                }
            }
        }
    }

    /// Takes back the space that is kept for what makes space, if there is enough again. Blocking.
    pub fn keep_spare(&self) {
        self.shared().keep_spare();
    }

    /// Whether new records find no space, or hardly any: asks the file system.
    pub fn is_full(&self) -> bool {
        let free = self.shared().least_free();
        free.is_some_and(|(free, _)| free < FULL_BELOW)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    /// The directory's id, made with it; a copy of the directory has the same.
    pub fn directory_id(&self) -> Uuid {
        self.inner.directory
    }

    /// Counts the starts on this directory, from 1.
    pub fn boot(&self) -> u64 {
        self.inner.boot
    }

    /// Where it lies.
    pub fn dir(&self) -> PathBuf {
        self.shared().dir.clone()
    }

    /// All logs, by replica id.
    pub fn logs(&self) -> Vec<Arc<Log>> {
        self.inner.logs.read().values().cloned().collect()
    }

    /// One log.
    pub fn log(&self, replica: ReplicaId) -> Option<Arc<Log>> {
        self.inner.logs.read().get(&replica).cloned()
    }

    /// Makes a replica. It is durable with the next cycle, and costs no file until its first entry.
    ///
    /// # Errors
    /// [`Error::Refused`] for an id that exists, [`Error::Poisoned`].
    pub fn create_replica(&self, spec: ReplicaSpec, config: LogConfig) -> Result<Arc<Log>> {
        self.shared().check_poison()?;
        let log = Arc::new(Log::new(
            self.shared().clone(),
            spec,
            config,
            LogParts::empty(&spec),
        ));
        {
            let mut logs = self.inner.logs.write();
            if logs.contains_key(&spec.replica) {
                return Err(Error::Refused(format!("replica {} exists", spec.replica)));
            }
            logs.insert(spec.replica, log.clone());
        }
        log.with_state(|state, _| log.enqueue(state));
        Ok(log)
    }

    /// Takes a replica out of service; its files are deleted after the next checkpoint.
    ///
    /// # Errors
    /// [`Error::Refused`] for an unknown id.
    pub fn remove_replica(&self, replica: ReplicaId) -> Result<()> {
        // Held until it is in the queue: of one that is not here it is known whether that is durable.
        let mut logs = self.inner.logs.write();
        let log = logs.remove(&replica);
        let log = log.ok_or_else(|| Error::Refused(format!("there is no replica {replica}")))?;
        let files = log.retire();
        self.inner.checkpoints.lock().graveyard.extend(files);
        let mut queue = self.shared().queue.lock();
        queue.removed.push(replica);
        queue.checkpoint_wanted = true;
        drop((queue, logs));
        self.shared().wake.notify_one();
        self.shared().wake_upkeep.notify_one();
        Ok(())
    }

    /// The number of the last cycle that this start found in the journal.
    pub fn recovered_cycle(&self) -> u64 {
        self.inner.recovered_cycle
    }

    /// The number of the last cycle that is synced: the next start finds it, or a later one. Never blocks.
    pub fn synced_cycle(&self) -> u64 {
        self.inner.figures.synced_seq.load(Ordering::Relaxed)
    }

    /// Whether all replicas that are removed by now stay so, whatever happens. Does not wait for the disk: false while the journal is
    /// being written.
    pub fn are_removals_durable(&self) -> bool {
        self.inner.journal.try_lock().is_some_and(|journal| {
            journal.removal_seq <= journal.synced_seq
                && self.shared().queue.lock().removed.is_empty()
        })
    }

    /// Looks whether somebody has deleted the directory or its journal. Then the store is read-only: what is written to deleted files is
    /// gone with the process, and only a start finds out what is left. After a reader has missed a segment it looks for all of them.
    pub fn look_for_directory(&self) {
        let shared = self.shared();
        if !self.inner.lock.is_there() {
            let why = "the data directory was deleted or replaced while the broker was running";
            return shared.poison(why.to_owned());
        }
        let journal = shared.dir.join(JOURNAL);
        let opened = shared.disk.open(&journal, OpenMode::ReadOnly);
        if opened.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
            return shared.poison_for_deletion(&journal);
        }
        if shared.missed_a_file.swap(false, Ordering::AcqRel) {
            for log in self.logs() {
                log.find_missing_files();
            }
        }
    }

    /// Why nothing is written any more, if so.
    pub fn poisoned(&self) -> Option<String> {
        self.shared().poisoned().map(str::to_owned)
    }

    /// Has the flusher call `turned` when it comes around next: its loop turns then. It must not block. Dropped uncalled
    /// when the threads are to end; a caller keeps no more than one under way.
    pub fn ask_flusher(&self, turned: impl FnOnce() + Send + 'static) {
        self.shared().ask_flusher(Box::new(turned));
    }

    /// Figures of now. Walks all logs: for a scrape, not for a loop. Waits for nobody who writes.
    pub fn stats(&self) -> StoreStats {
        let shared = self.shared();
        let (mut log_bytes, mut segments, mut pending_bytes) = (0, 0, 0);
        for log in self.logs() {
            log_bytes += log.size_bytes();
            segments += log.segments();
            pending_bytes += log.pending_bytes();
        }
        let journal = &self.inner.figures;
        let (disk_free_bytes, fullest) = shared.least_free().unzip();
        StoreStats {
            log_bytes,
            segments,
            mapped_segments: shared.handles.mapped(),
            pool_bytes: shared.pool.bytes.load(Ordering::Relaxed),
            reused_segments: shared.pool.reused.load(Ordering::Relaxed),
            pending_bytes,
            journal_cycles: journal.cycles.load(Ordering::Relaxed),
            journal_position: journal.head.load(Ordering::Relaxed),
            direct_syncs: journal.direct_syncs.load(Ordering::Relaxed),
            checkpoints: self.inner.checkpoints.lock().done,
            compaction_bytes: shared.compactors.bytes.load(Ordering::Relaxed),
            compaction_passes: shared.compactors.passes.load(Ordering::Relaxed),
            compaction_failures: shared.compactors.failures.load(Ordering::Relaxed),
            producers_dropped: shared.producers_dropped.load(Ordering::Relaxed),
            producer_dropped_ms: Some(shared.producer_dropped_ms.load(Ordering::Relaxed))
                .filter(|at| *at > i64::MIN),
            disk_free_bytes,
            disk_total_bytes: fullest.and_then(|dir| shared.disk.total_bytes(&dir).ok()),
        }
    }
}

/// Creates a directory and those above it, durably.
fn create_all(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let mut missing = Vec::new();
    let mut at = Some(dir);
    while let Some(path) = at.filter(|p| !p.as_os_str().is_empty()) {
        if disk.list(path).is_ok() {
            break;
        }
        missing.push(path);
        at = path.parent();
    }
    for path in missing.into_iter().rev() {
        disk.create_dir(path)
            .map_err(Error::io(format!("creating {}", path.display())))?;
        let parent = path
            .parent()
            .filter(|p| !p.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        disk.sync_dir(parent)
            .map_err(Error::io(format!("syncing {}", parent.display())))?;
    }
    Ok(())
}
