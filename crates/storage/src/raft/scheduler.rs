//! The work that logs queue for the background threads of their store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Instant;

use timberline_runtime::sync::{Condvar, Mutex, MutexGuard};

use crate::Ages;
use crate::files::Background;
use crate::files::segment::Segment;
use crate::ids::{FileId, ReplicaId};
use crate::raft::RaftLog;
use crate::raft::seal::PendingSeal;

/// A liveness callback that the flusher runs on its next iteration.
pub(crate) struct Probe(Box<dyn FnOnce() + Send>);

impl Probe {
    pub(crate) fn respond(self) {
        (self.0)();
    }
}

impl std::fmt::Debug for Probe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Probe")
    }
}

/// Pending background work. Its size is bounded by the callers' limits on unacknowledged writes.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Logs with work for the next group commit, in arrival order.
    pub(crate) dirty: VecDeque<Arc<RaftLog>>,
    /// Completed direct syncs that are not yet recorded in the journal.
    pub(crate) direct_synced: Vec<(Arc<RaftLog>, FileId, u64)>,
    /// Replicas whose removal is not in the journal yet.
    pub(crate) removed: Vec<ReplicaId>,
    /// Segments whose last entry is committed.
    pub(crate) seals: VecDeque<PendingSeal>,
    /// Seals that failed temporarily and will be retried.
    pub(crate) deferred_seals: Vec<PendingSeal>,
    /// Sealed segments whose newest timestamp must be loaded from the footer.
    pub(crate) ages: VecDeque<Arc<Segment>>,
    /// The reference time for age calculations, waiting to be saved.
    pub(crate) save: Option<Ages>,
    /// When the list of the replicas that cache writes is to be updated.
    pub(crate) cache_list_due: Option<Instant>,
    /// Whether a checkpoint has been requested.
    pub(crate) checkpoint_wanted: bool,
    /// Pending liveness probes for the flusher.
    pub(crate) probes: Vec<Probe>,
    /// The number of flusher threads that have nothing to sync, and that will run `errands` next.
    pub(crate) idle_flushers: usize,
    /// See [`IdleFlusher`].
    pub(crate) errands: Vec<Waker>,
    /// Whether the background threads must stop.
    pub(crate) stop: bool,
}

impl Queue {
    /// Whether the next group commit has anything to write.
    pub(crate) fn has_work(&self) -> bool {
        !self.dirty.is_empty() || !self.direct_synced.is_empty() || !self.removed.is_empty()
    }
}

/// The queue and the signals of the background threads.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    pub(crate) queue: Mutex<Queue>,
    /// Wakes the flusher.
    pub(crate) wake: Condvar,
    /// Wakes the maintenance thread.
    pub(crate) wake_maintenance: Condvar,
    pub(crate) compactors: Compactors,
    /// Whether a log that caches writes may have withheld an acknowledgement because the disk is behind.
    pub(crate) has_withheld: AtomicBool,
}

impl Scheduler {
    pub(crate) fn mark_dirty(self: &Arc<Self>, log: &Arc<RaftLog>) {
        self.queue.lock().dirty.push_back(log.clone());
        crate::wakeups::wake(Arc::clone(self).into());
    }

    /// Queues a callback for the flusher's next iteration. The callback is dropped during shutdown.
    pub(crate) fn probe_flusher(&self, callback: Box<dyn FnOnce() + Send>) {
        {
            let mut queue = self.queue.lock();
            if queue.stop {
                return;
            }
            queue.probes.push(Probe(callback));
        }
        self.wake.notify_one();
    }

    /// Runs errands until none is left, and then ends the flusher thread's idle time. Returns whether
    /// there is work for a group commit.
    pub(crate) fn run_errands(&self, mut queue: MutexGuard<'_, Queue>) -> bool {
        // A client's next request often arrives before the errand that acknowledged its last one has returned.
        while !queue.errands.is_empty() {
            let errands = std::mem::take(&mut queue.errands);
            MutexGuard::unlocked(&mut queue, || errands.into_iter().for_each(Waker::wake));
        }
        queue.idle_flushers -= 1;
        queue.has_work()
    }

    pub(crate) fn want_cache_list(&self) {
        self.queue.lock().cache_list_due = Some(Instant::now());
        self.wake_maintenance.notify_one();
    }

    /// Queues a sealed segment for the maintenance thread to load the times of its records.
    pub(crate) fn read_age(&self, segment: &Arc<Segment>) {
        self.queue.lock().ages.push_back(Arc::clone(segment));
        self.wake_maintenance.notify_one();
    }
}

/// Runs work on a flusher thread that has nothing to sync. Work that appends then saves the switch
/// to that thread.
#[derive(Debug)]
pub struct IdleFlusher(pub(crate) Weak<Scheduler>);

impl IdleFlusher {
    /// Has the thread wake `errand`, which must be short and must not wait for a sync. Returns false if
    /// no flusher is idle.
    pub fn run(&self, errand: Waker) -> bool {
        let Some(scheduler) = self.0.upgrade() else {
            return false;
        };
        let mut queue = scheduler.queue.lock();
        if queue.idle_flushers == 0 || queue.has_work() || !queue.probes.is_empty() {
            return false;
        }
        queue.errands.push(errand);
        drop(queue);
        scheduler.wake.notify_one();
        true
    }
}

/// Wakes the flusher.
impl std::task::Wake for Scheduler {
    fn wake(self: Arc<Self>) {
        self.wake.notify_one();
    }
}

impl Background for Scheduler {
    fn want_checkpoint(&self) {
        self.queue.lock().checkpoint_wanted = true;
        self.wake_maintenance.notify_one();
    }

    fn wake_all(&self) {
        self.wake.notify_all();
        self.wake_maintenance.notify_all();
    }
}

/// State shared by the compaction threads.
#[derive(Debug, Default)]
pub(crate) struct Compactors {
    pub(crate) schedule: Mutex<Schedule>,
    pub(crate) wake: Condvar,
    /// Bytes read and written since startup.
    pub(crate) bytes: AtomicU64,
    pub(crate) passes: AtomicU64,
    pub(crate) failures: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Incremented whenever the logs need to be checked again.
    pub(crate) notifications: u64,
    pub(crate) stop: bool,
    /// The time at which the I/O of all completed steps no longer exceeds the rate limit.
    pub(crate) within_rate_at: Option<Instant>,
    pub(crate) failed: BTreeMap<ReplicaId, Instant>,
    /// The error of each log whose last pass has failed.
    pub(crate) errors: BTreeMap<ReplicaId, String>,
}

impl Compactors {
    /// Signals that a compaction pass may be due.
    pub(crate) fn notify(&self) {
        self.schedule.lock().notifications += 1;
        self.wake.notify_all();
    }

    pub(crate) fn stop(&self) {
        self.schedule.lock().stop = true;
        self.wake.notify_all();
    }
}
