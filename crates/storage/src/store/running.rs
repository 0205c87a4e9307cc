//! The background threads of a data directory: flushers, sync threads, a thread for early
//! write-back and journal prewriting, a maintenance thread (sealing, checkpoints, idle segments),
//! the indexer, the segment pool thread, read-ahead threads and compaction threads.
//!
//! All wait on condition variables or channels. The flusher writes one closing mark shortly after
//! the last group commit. Otherwise idle threads wake only to release [free
//! memory](crate::free_memory).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_runtime::sync::Mutex;
use timberline_runtime::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use timberline_runtime::thread::JoinHandle;

use crate::error::Result;
use crate::files::{Listener, read_ahead};
use crate::free_memory::{self, RELEASE_INTERVAL};
use crate::raft::seal::PendingSeal;
use crate::store::Store;
use crate::store::flusher::Flusher;
use crate::store::group_commit::IN_FLIGHT_MAX;
use crate::store::maintenance::run_segment_pool;
use crate::store::threads::{OptionalTask, Sync, spawn};

/// How often the position of an external journal is synced, if it has changed.
const POSITION_SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// Retry interval for seals that were blocked by a full disk or a reader.
const SEAL_RETRY: Duration = Duration::from_secs(5);

/// A sealed segment is closed after being unused for one to two times this duration.
const CLOSE_IDLE_AFTER: Duration = Duration::from_secs(30);

/// Maximum pause between the syncs of a non-urgent checkpoint.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// A checkpoint writes this many segments back together, so that their syncs share a commit of the
/// file system's journal.
const SYNC_GROUP: usize = 8;

/// The running threads.
#[derive(Debug)]
pub struct Running {
    store: Store,
    threads: Vec<JoinHandle<()>>,
}

impl Store {
    /// Starts the storage threads.
    ///
    /// # Errors
    /// [`crate::Error::Refused`] if the store is already running; [`crate::Error::Io`] if a thread cannot be
    /// spawned.
    pub fn start(&self, listener: Arc<dyn Listener>) -> Result<Running> {
        self.shared().listen(listener)?;
        let (work, queue) = channel();
        let queue = Arc::new(Mutex::new(queue));
        let mut threads = Vec::new();
        for n in 0..self.shared().options.sync_threads.max(1) {
            let (store, queue) = (self.clone(), queue.clone());
            threads.push(spawn(self, format!("sync-{n}"), move || {
                run_pool(&store, &queue)
            })?);
        }
        let (ahead, aheads) = channel();
        let flusher = Arc::new(Flusher::new(self.clone(), work.clone(), ahead));
        for _ in 0..IN_FLIGHT_MAX {
            let flusher = flusher.clone();
            threads.push(spawn(self, "flusher".into(), move || flusher.run())?);
        }
        let store = self.clone();
        threads.push(spawn(self, "ahead".into(), move || {
            run_optional_tasks(&store, &aheads);
        })?);
        let store = self.clone();
        let (indexer, unindexed) = channel();
        threads.push(spawn(self, "indexer".into(), move || {
            run_indexer(&store, &unindexed);
        })?);
        let store = self.clone();
        threads.push(spawn(self, "maintenance".into(), move || {
            run_maintenance(&store, &work, &indexer)
        })?);
        let store = self.clone();
        threads.push(spawn(self, "segment-pool".into(), move || {
            run_segment_pool(&store)
        })?);
        self.shared().read_ahead.start();
        for n in 0..read_ahead::THREADS {
            let store = self.clone();
            threads.push(spawn(self, format!("read-ahead-{n}"), move || {
                store.shared().read_ahead.run();
            })?);
        }
        for n in 0..self.shared().options.compaction_threads.max(1) {
            let store = self.clone();
            threads.push(spawn(self, format!("compact-{n}"), move || {
                store
                    .shared()
                    .budget
                    .run(|| crate::store::compactors::run(&store));
            })?);
        }
        Ok(Running {
            store: self.clone(),
            threads,
        })
    }
}

fn run_pool(store: &Store, queue: &Mutex<Receiver<Sync>>) {
    loop {
        let next = queue.lock().recv();
        match next {
            Ok(Sync::Direct(direct)) => {
                if store
                    .shared()
                    .budget
                    .sync(direct.size_bytes(), || store.run_direct(&direct))
                    .is_ok()
                {
                    store.finish_direct(direct);
                }
            }
            Ok(Sync::Checkpoint(sync, done)) => {
                // The receiver may be gone if the store was poisoned.
                let _ = done.send(store.run_checkpoint_sync(&sync));
            }
            Err(_) => return,
        }
    }
}

/// Runs one small task at a time, which bounds the delay for journal syncs.
fn run_optional_tasks(store: &Store, work: &Receiver<OptionalTask>) {
    let mut synced_at = Instant::now();
    let timeout = store
        .external_journal()
        .map_or(Duration::MAX, |_| POSITION_SYNC_INTERVAL);
    // The results can be ignored, because any error has already poisoned the directory.
    loop {
        match work.recv_timeout(timeout.saturating_sub(synced_at.elapsed())) {
            Ok(OptionalTask::WriteBack(piece)) => store.run_write_back(&piece),
            Ok(OptionalTask::Prewrite) => drop(store.prewrite()),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if synced_at.elapsed() >= timeout {
            let _ = store.sync_journal_position();
            synced_at = Instant::now();
        }
    }
}

/// Indexes segments and returns them for sealing. On the maintenance thread, reading a whole
/// segment would delay checkpoints until the journal is full.
fn run_indexer(store: &Store, seals: &Receiver<PendingSeal>) {
    let scheduler = store.scheduler();
    let mut waiting = VecDeque::new();
    loop {
        // After a crash, every log has a segment here. Retention must not wait for all of them.
        waiting.extend(seals.try_iter());
        let urgent = waiting.iter().position(PendingSeal::is_awaited);
        let next = waiting
            .remove(urgent.unwrap_or(0))
            .or_else(|| seals.recv().ok());
        let Some(mut seal) = next.filter(|_| !scheduler.queue.lock().stop) else {
            return;
        };
        match seal.is_awaited() {
            true => store.shared().budget.run(|| seal.scan()),
            false => store.shared().budget.run_deferred(|| seal.scan()),
        }
        scheduler.queue.lock().seals.push_back(seal);
        scheduler.wake_maintenance.notify_one();
        free_memory::release_if_due();
    }
}

fn run_maintenance(store: &Store, pool: &Sender<Sync>, indexer: &Sender<PendingSeal>) {
    let shared = store.shared();
    // When to retry deferred seals.
    let mut retry_at = None;
    let mut closed_at = Instant::now();
    loop {
        if closed_at.elapsed() >= CLOSE_IDLE_AFTER {
            shared.handles.close_idle();
            closed_at = Instant::now();
        }
        free_memory::release_if_due();
        match shared.poisoned() {
            None => store.update_cache_list(),
            Some(_) => store.distrust_page_cache(),
        }
        // An error has already poisoned the directory.
        let erase_at = store.erase_journal(Instant::now()).ok().flatten();
        let release_at = Instant::now() + RELEASE_INTERVAL;
        let postponed = store.checkpoint_postponed_until(Instant::now());
        let wake_at = erase_at
            .into_iter()
            .chain(postponed)
            .fold(release_at, Instant::min);
        let checkpoint = {
            let mut queue = store.scheduler().queue.lock();
            if queue.stop {
                return;
            }
            let cache_list_due = queue.cache_list_due.filter(|_| shared.poisoned().is_none());
            let wake_at = cache_list_due.map_or(wake_at, |at| at.min(wake_at));
            let idle = queue.seals.is_empty()
                && queue.ages.is_empty()
                && queue.save.is_none()
                && (!queue.checkpoint_wanted || postponed.is_some());
            if queue.deferred_seals.is_empty() {
                retry_at = None;
            }
            if shared.poisoned().is_some() || idle && queue.deferred_seals.is_empty() {
                store
                    .scheduler()
                    .wake_maintenance
                    .wait_until(&mut queue, wake_at);
                continue;
            }
            if idle {
                let at = *retry_at.get_or_insert_with(|| Instant::now() + SEAL_RETRY);
                store
                    .scheduler()
                    .wake_maintenance
                    .wait_until(&mut queue, at.min(wake_at));
                if Instant::now() >= at {
                    retry_at = None;
                    drop(queue);
                    store.retry_seals();
                }
                continue;
            }
            postponed.is_none() && std::mem::take(&mut queue.checkpoint_wanted)
        };
        let started = Instant::now();
        if checkpoint {
            // The result can be ignored, because a fatal error has already poisoned the directory.
            let _ = run_checkpoint(store, pool, indexer);
        }
        maintain_segments(store, indexer, Instant::now() + started.elapsed());
        store.write_ages();
    }
}

/// Seals segments and loads their ages: one of each, and more until the deadline. Callers allow as
/// much time as a checkpoint has just taken, so that neither kind of work starves the other.
/// A separate thread could write a footer while a checkpoint deletes that segment.
fn maintain_segments(store: &Store, indexer: &Sender<PendingSeal>, deadline: Instant) {
    loop {
        match store.begin_seal() {
            Some(seal) if seal.needs_scan() => drop(indexer.send(seal)),
            // A deferred seal is retried. Other errors concern only the log, or have poisoned the
            // directory.
            Some(seal) => drop(store.run_seal(seal)),
            None => {}
        }
        store.read_next_age();
        let queue = store.scheduler().queue.lock();
        if queue.stop
            || queue.seals.is_empty() && queue.ages.is_empty()
            || Instant::now() >= deadline
        {
            return;
        }
    }
}

fn run_checkpoint(store: &Store, pool: &Sender<Sync>, indexer: &Sender<PendingSeal>) -> Result<()> {
    let Some(mut checkpoint) = store.begin_checkpoint() else {
        return Ok(());
    };
    let mut syncs = checkpoint.take_syncs();
    // Throttle these syncs unless space is low, because they compete with journal syncs for the
    // disk.
    while !syncs.is_empty()
        && !store.is_journal_space_low()
        && !store.is_full()
        && !store.scheduler().queue.lock().stop
    {
        let started = Instant::now();
        let group = syncs.split_off(syncs.len().saturating_sub(SYNC_GROUP));
        group
            .iter()
            .for_each(|sync| store.run_write_back(&sync.write_back()));
        // The last write ends last, so its commit covers the others.
        group
            .iter()
            .rev()
            .try_for_each(|sync| store.run_checkpoint_sync(sync))?;
        if !syncs.is_empty() {
            let resume_at = Instant::now() + started.elapsed().min(PAUSE_MAX);
            maintain_segments(store, indexer, resume_at);
            timberline_runtime::thread::sleep(resume_at.saturating_duration_since(Instant::now()));
        }
    }
    // Acknowledgements wait for direct syncs, which must not queue behind thousands of these.
    let threads = store.shared().options.sync_threads.max(1);
    while !syncs.is_empty() {
        let (done, results) = channel();
        for sync in syncs.drain(syncs.len().saturating_sub(threads)..) {
            let _ = pool.send(Sync::Checkpoint(sync, done.clone()));
        }
        drop(done);
        results.iter().collect::<Result<()>>()?;
    }
    store.finish_checkpoint(checkpoint)
}

impl Running {
    /// Makes all appends durable, stops the threads and writes a clean checkpoint. Blocking.
    ///
    /// # Errors
    /// Errors from the final syncs. The directory is recoverable after any of them.
    pub fn stop(mut self) -> Result<()> {
        self.end_threads();
        self.store.close()
    }

    fn end_threads(&mut self) {
        let store = &self.store;
        let shared = self.store.shared();
        store.scheduler().queue.lock().stop = true;
        store.scheduler().compactors.stop();
        shared.pool.stop();
        shared.read_ahead.stop();
        store.scheduler().wake.notify_all();
        store.scheduler().wake_maintenance.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.end_threads();
    }
}

impl Store {
    /// Flushes pending writes and writes a clean checkpoint. The threads must not be running.
    ///
    /// # Errors
    /// [`crate::Error::Poisoned`], and sync errors.
    pub fn close(&self) -> Result<()> {
        self.shared().check_poison()?;
        loop {
            let work = self.begin_group_commit(false);
            if work.is_empty() && !work.ring_full {
                break;
            }
            for direct in work.direct {
                self.run_direct(&direct)?;
                self.finish_direct(direct);
            }
            if let Some(commit) = work.group_commit {
                self.run_group_commit(&commit)?;
                self.finish_group_commit(commit);
            } else if work.ring_full {
                self.checkpoint_now(false)?;
            }
        }
        self.checkpoint_now(true)?;
        self.write_cache_list(false);
        Ok(())
    }

    /// Runs a checkpoint on the calling thread.
    ///
    /// # Errors
    /// Sync errors.
    pub fn checkpoint_now(&self, clean: bool) -> Result<()> {
        let Some(mut checkpoint) = self.capture(clean) else {
            return Ok(());
        };
        self.run_checkpoint_syncs(&checkpoint.take_syncs())?;
        self.finish_checkpoint(checkpoint)
    }
}

#[cfg(test)]
mod tests;
