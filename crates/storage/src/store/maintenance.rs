//! The work of the maintenance and pool threads, in steps that tests can also run.

use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::error::{Error, Result};
use crate::files::pool::{PAUSE_FACTOR, PAUSE_MAX, POLL_INTERVAL, READY_AGE_MAX};
use crate::raft::seal::{PendingSeal, is_retriable};
use crate::store::Store;

impl Store {
    /// Takes the next segment to seal. Deferred seals are skipped until [`Store::retry_seals`].
    pub fn begin_seal(&self) -> Option<PendingSeal> {
        self.scheduler().queue.lock().seals.pop_front()
    }

    /// Moves deferred seals to the back of the queue.
    pub fn retry_seals(&self) {
        let mut queue = self.scheduler().queue.lock();
        let rejected = std::mem::take(&mut queue.deferred_seals);
        queue.seals.extend(rejected);
    }

    /// Seals a segment. Blocking.
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::InUse`] defer the seal. [`Error::Damaged`] leaves the
    /// segment unsealed. Other errors poison the directory.
    pub fn run_seal(&self, seal: PendingSeal) -> Result<()> {
        let result = seal.run();
        if result.as_ref().is_err_and(is_retriable) {
            self.scheduler().queue.lock().deferred_seals.push(seal);
        }
        result
    }

    /// Loads the times of one segment queued by retention. Blocking; runs on the
    /// maintenance thread.
    pub fn read_next_age(&self) {
        let shared = self.shared();
        let segment = self.scheduler().queue.lock().ages.pop_front();
        let Some(segment) = segment.filter(|segment| !segment.is_deleted()) else {
            return;
        };
        let loaded = shared
            .disk
            .open(&segment.path, crate::disk::OpenMode::Existing)
            .map_err(Error::io("reading a segment's times"))
            .and_then(|file| segment.load_times(&*file));
        match loaded {
            Ok(true) => {}
            // Fall back to the time of the last entry.
            other => {
                tracing::debug!(file = %segment.name(), ?other, "no valid footer to determine the segment's age")
            }
        }
    }

    /// Runs one step of pool work, and returns false if there is none. Blocking; runs on the pool
    /// thread.
    pub fn step_pool(&self) -> bool {
        let shared = self.shared();
        if shared.pool.bytes.load(Ordering::Relaxed) > 0 {
            let free = shared.disk.free_bytes(&shared.dir);
            if free.is_ok_and(|free| free < shared.options.pool_bytes) {
                return shared.free_pooled_file();
            }
        }
        let mut files = shared.pool.files.lock();
        if let Some(file) = files.left_over.pop() {
            drop(files);
            shared.remove_from_pool(file);
        } else if let Some(arrived) = files.arrived.pop_front() {
            drop(files);
            shared.admit_to_pool(arrived);
        } else if let Some(file) = files.shrinking.pop_front() {
            drop(files);
            shared.shrink(file);
        } else {
            return false;
        }
        true
    }

    /// Schedules the deletion of pooled files that have been unused for too long as of `now`.
    pub fn expire_pool(&self, now: Instant) {
        self.shared().pool.files.lock().free_while(|ready| {
            let oldest = ready.front();
            oldest.is_some_and(|entry| now.saturating_duration_since(entry.since) >= READY_AGE_MAX)
        });
    }
}

/// The main loop of the pool thread, which sleeps while the pool is empty.
pub(crate) fn run_segment_pool(store: &Store) {
    let shared = store.shared();
    let pool = &shared.pool;
    loop {
        let started = Instant::now();
        store.expire_pool(started);
        let has_worked = store.step_pool();
        let mut files = pool.files.lock();
        if files.stop {
            return;
        }
        if has_worked {
            let waiting: u64 = files.shrinking.iter().map(|file| file.bytes).sum();
            // Skip the pause when the backlog is large. Freeing is then as fast as plain deletion,
            // which bounds the backlog.
            if files.arrived.is_empty() && waiting <= shared.options.pool_bytes {
                let pause = (started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
                pool.wake.wait_for(&mut files, pause);
            }
        } else if files.ready.is_empty() && !files.has_work() {
            pool.wake.wait(&mut files);
        } else if !files.has_work() {
            pool.wake.wait_for(&mut files, POLL_INTERVAL);
        }
    }
}
