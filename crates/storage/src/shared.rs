//! What the store, its logs and its threads share: the disk, the queue of work, the poison.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::Ages;
use crate::bugs::{self, Bug};
use crate::compaction::threads::Compactors;
use crate::dirs::Dirs;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::failed_writes::FailedWrites;
use crate::handles::Handles;
use crate::ids::{FileId, ReplicaId, ReplicaSpec};
use crate::log::Log;
use crate::log::seal::SealDue;
use crate::options::StoreOptions;
use crate::pool::Pool;
use crate::segment::Segment;
use crate::spare::{Need, Spare};

/// Told of what becomes durable. Called on storage threads: it must not block and must not call back into the log.
pub trait Listener: Send + Sync {
    /// Every entry of the replica up to the index is on stable storage. Also called, with the same index again, when
    /// a hard state became durable: see [`Log::durability`].
    fn durable(&self, updates: &[(ReplicaId, u64)]);
    /// Nothing will become durable any more until a restart.
    fn poisoned(&self, why: &str);
    /// A sync took this long.
    fn synced(&self, kind: SyncKind, took: Duration) {
        let _ = (kind, took);
    }
}

/// What was synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SyncKind {
    /// A cycle of the journal.
    Journal,
    /// One segment, beside the journal.
    Direct,
    /// One segment, for a checkpoint.
    Checkpoint,
    /// The checkpoint table.
    Table,
}

/// Called by the flusher when it comes around.
pub(crate) struct Asked(Box<dyn FnOnce() + Send>);

impl Asked {
    pub(crate) fn answer(self) {
        (self.0)();
    }
}

impl std::fmt::Debug for Asked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Asked")
    }
}

/// Work that waits for the flusher. Its size is bounded by what callers may have unacknowledged.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Logs with something for the next cycle, in the order in which they got it.
    pub(crate) dirty: VecDeque<Arc<Log>>,
    /// Finished direct syncs that no cycle names yet.
    pub(crate) named: Vec<(Arc<Log>, FileId, u64)>,
    /// Replicas whose removal is not in the journal yet.
    pub(crate) removed: Vec<ReplicaId>,
    /// Segments whose last entry is committed.
    pub(crate) seals: VecDeque<SealDue>,
    /// Those that could not be sealed when they were tried.
    pub(crate) refused_seals: Vec<SealDue>,
    /// Sealed segments whose footer should tell how old their records are.
    pub(crate) ages: VecDeque<Arc<Segment>>,
    /// The time by which ages are told, to be saved.
    pub(crate) save: Option<Ages>,
    /// Somebody asked for a checkpoint.
    pub(crate) checkpoint_wanted: bool,
    /// Who asks whether the flusher's loop turns.
    pub(crate) asked: Vec<Asked>,
    /// The threads must end.
    pub(crate) stop: bool,
}

impl Queue {
    /// Whether the next cycle has something to write.
    pub(crate) fn has_work(&self) -> bool {
        !self.dirty.is_empty() || !self.named.is_empty() || !self.removed.is_empty()
    }
}

/// Shared by the store, its logs and its threads.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) options: StoreOptions,
    pub(crate) dirs: Dirs,
    pub(crate) handles: Handles,
    pub(crate) spare: Spare,
    pub(crate) pool: Pool,
    pub(crate) failed_writes: FailedWrites,
    pub(crate) compactors: Compactors,
    /// Held while a checkpoint captures the logs.
    pub(crate) capturing: Mutex<()>,
    /// Counts captures as they begin, and names the last one whose table is durable.
    pub(crate) captures: AtomicU64,
    pub(crate) captured_durably: AtomicU64,
    /// Producers that were forgotten before their time, because others came, and when the last one was, ms.
    pub(crate) producers_dropped: AtomicU64,
    /// Of frames that are not durable yet, of all logs.
    pub(crate) held_bytes: Arc<AtomicU64>,
    pub(crate) producer_dropped_ms: AtomicI64,
    /// A segment's file was not there to be opened, and nobody has looked for the others since.
    pub(crate) missed_a_file: AtomicBool,
    next_file: AtomicU64,
    pub(crate) queue: Mutex<Queue>,
    /// Wakes the flusher.
    pub(crate) wake: Condvar,
    /// Wakes whoever seals and checkpoints.
    pub(crate) wake_upkeep: Condvar,
    poison: OnceLock<String>,
    listener: OnceLock<Told>,
}

/// A listener inside a `Debug` structure.
struct Told(Arc<dyn Listener>);

impl std::fmt::Debug for Told {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Listener")
    }
}

impl Shared {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf, options: StoreOptions) -> Shared {
        Shared {
            disk,
            dir,
            dirs: Dirs::default(),
            handles: Handles::new(options.open_files_max),
            spare: Spare::new(options.spare_bytes),
            pool: Pool::default(),
            failed_writes: FailedWrites::default(),
            compactors: Compactors::default(),
            missed_a_file: AtomicBool::new(false),
            capturing: Mutex::default(),
            captures: AtomicU64::new(0),
            captured_durably: AtomicU64::new(0),
            producers_dropped: AtomicU64::new(0),
            held_bytes: Arc::default(),
            producer_dropped_ms: AtomicI64::new(i64::MIN),
            options,
            next_file: AtomicU64::new(1),
            queue: Mutex::default(),
            wake: Condvar::new(),
            wake_upkeep: Condvar::new(),
            poison: OnceLock::new(),
            listener: OnceLock::new(),
        }
    }

    /// Free bytes of the data directory's file system, or of that of the segments if they are mounted from a fuller one; and which
    /// directory that is.
    pub(crate) fn least_free(&self) -> Option<(u64, PathBuf)> {
        let free = |dir: PathBuf| Some((self.disk.free_bytes(&dir).ok()?, dir));
        let dirs = [self.dir.clone(), self.logs_dir()];
        dirs.into_iter().filter_map(free).min()
    }

    /// Where segments lie: a directory for each topic.
    pub(crate) fn logs_dir(&self) -> PathBuf {
        self.dir.join("logs")
    }

    /// A segment's path: `logs/TOPIC-ID/PARTITION-FILE.seg`.
    pub(crate) fn segment_path(&self, spec: &ReplicaSpec, file: FileId) -> PathBuf {
        self.logs_dir()
            .join(spec.topic.simple().to_string())
            .join(format!("{:05}-{:016x}.seg", spec.partition, file.0))
    }

    /// The path of the row that an install makes live, beside the segments.
    pub(crate) fn install_path(&self, spec: &ReplicaSpec, file: FileId) -> PathBuf {
        self.segment_path(spec, file).with_extension("ins")
    }

    pub(crate) fn create_topic_dir(&self, dir: &Path) -> Result<()> {
        self.disk.create_dir(dir).map_err(|e| {
            crate::segment::full_or(e, 4096, Error::io(format!("creating {}", dir.display())))
        })?;
        self.dirs.changed(&self.logs_dir());
        Ok(())
    }

    /// Fills what is kept back, as far as there is space.
    pub(crate) fn keep_spare(&self) {
        if let Err(error) = self.spare.fill(&*self.disk, &self.dir) {
            tracing::debug!(%error, "could not reserve spare disk space");
        }
    }

    /// Tries again what found no space, for as long as the pool gives some, and then what was kept back.
    pub(crate) fn with_spare<T>(
        &self,
        need: Need,
        mut work: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        loop {
            match work() {
                Err(Error::StorageFull { wanted })
                    if self.give_from_pool()
                        || self.spare.give(&*self.disk, &self.dir, wanted, need) => {}
                other => return other,
            }
        }
    }

    /// The next file's id. The caller holds its log's state until the file is part of it: a checkpoint that reads
    /// the counter and then the logs misses no file.
    pub(crate) fn allocate_file(&self) -> FileId {
        FileId(self.next_file.fetch_add(1, Ordering::AcqRel))
    }

    pub(crate) fn next_file(&self) -> u64 {
        self.next_file.load(Ordering::Acquire)
    }

    pub(crate) fn files_begin_at(&self, next: u64) {
        self.next_file.store(next, Ordering::Release);
    }

    pub(crate) fn poisoned(&self) -> Option<&str> {
        self.poison.get().map(String::as_str)
    }

    /// Refuses once something failed for good.
    pub(crate) fn check_poison(&self) -> Result<()> {
        match self.poisoned() {
            None => Ok(()),
            Some(why) => Err(Error::Poisoned {
                why: why.to_owned(),
            }),
        }
    }

    /// The directory is read-only from here on: a failed sync can't be repeated, the page cache may show bytes that
    /// the disk does not have.
    pub(crate) fn poison(&self, why: String) {
        if self.poison.set(why.clone()).is_ok() {
            tracing::error!(dir = %self.dir.display(), %why, "writing stops until a restart");
            if let Some(listener) = self.listener.get() {
                listener.0.poisoned(&why);
            }
        }
        self.wake.notify_all();
        self.wake_upkeep.notify_all();
    }

    /// Somebody has deleted a file that is written to.
    pub(crate) fn poison_for_deletion(&self, path: &Path) {
        let path = path.display();
        self.poison(format!("{path} was deleted while the broker was running"));
    }

    /// Poisons on an error and hands it on.
    pub(crate) fn fatal<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.poison(error.to_string());
        }
        result
    }

    pub(crate) fn has_bug(&self, bug: Bug) -> bool {
        bugs::planted(&self.options, bug)
    }

    pub(crate) fn mark_dirty(&self, log: &Arc<Log>) {
        self.queue.lock().dirty.push_back(log.clone());
        self.wake.notify_one();
    }

    /// Has the flusher call this when it comes around next; let go when it is to end.
    pub(crate) fn ask_flusher(&self, turned: Box<dyn FnOnce() + Send>) {
        {
            let mut queue = self.queue.lock();
            if queue.stop {
                return;
            }
            queue.asked.push(Asked(turned));
        }
        self.wake.notify_one();
    }

    /// Has the upkeep thread read how old a sealed file's records are.
    pub(crate) fn read_age(&self, segment: &Arc<Segment>) {
        self.queue.lock().ages.push_back(Arc::clone(segment));
        self.wake_upkeep.notify_one();
    }

    pub(crate) fn want_checkpoint(&self) {
        self.queue.lock().checkpoint_wanted = true;
        self.wake_upkeep.notify_one();
    }

    /// Sets who is told, once.
    pub(crate) fn listen(&self, listener: Arc<dyn Listener>) -> Result<()> {
        self.listener
            .set(Told(listener))
            .map_err(|_| Error::Refused("the store is already running".into()))
    }

    pub(crate) fn report_durable(&self, updates: &[(ReplicaId, u64)]) {
        if let Some(listener) = self.listener.get().filter(|_| !updates.is_empty()) {
            listener.0.durable(updates);
        }
    }

    pub(crate) fn report_sync(&self, kind: SyncKind, took: Duration) {
        if let Some(listener) = self.listener.get() {
            listener.0.synced(kind, took);
        }
    }
}
