//! The flusher threads, which decide when a group commit begins and then run it.
//!
//! One thread at a time holds the [`Schedule`] and waits for work. On a disk with a long round
//! trip, it releases the schedule before it writes, so that another thread can begin the next
//! group commit. No acknowledgement waits for a handover between threads.

mod grouped;
mod policy;

use std::time::{Duration, Instant};

use timberline_runtime::sync::mpsc::Sender;
use timberline_runtime::sync::{Condvar, Mutex};

use self::grouped::GroupedSyncs;
use self::policy::{Policy, Sample};
use crate::free_memory::{self, RELEASE_INTERVAL};
use crate::raft::scheduler::Probe;
use crate::store::Store;
use crate::store::group_commit::{GroupCommit, IN_FLIGHT_MAX, JournalMode};
use crate::store::threads::{OptionalTask, Sync};

/// How long the journal is idle before it writes a closing mark, which proves that the last group
/// commit was synced.
///
/// Without the mark, later damage to that group commit would look like a torn write. A mark after
/// every group commit would double the number of syncs.
const CLOSING_MARK_DELAY: Duration = Duration::from_millis(300);
/// A group commit with at least this many records suggests that more are about to arrive.
const BUSY_RECORDS_MIN: usize = 4;
/// Overlapping group commits divide a round trip evenly. They are further apart by this multiple of
/// the time that they wait in the disk's queue, which keeps them within its IOPS.
const DELAY_FACTOR: u32 = 2;
/// On a faster disk, overlapping group commits cost more wake-ups than they save time.
const OVERLAP_ROUND_TRIP_MIN: Duration = Duration::from_micros(500);

/// What the flusher threads share.
pub(super) struct Flusher {
    store: Store,
    pool: Sender<Sync>,
    ahead: Sender<OptionalTask>,
    schedule: Mutex<Schedule>,
    policy: Mutex<Policy>,
    /// Notified when a group commit has ended. Used with the journal's lock.
    ended: Condvar,
}

struct Schedule {
    /// The last group commit that has begun.
    seq: u64,
    /// The earliest start of the next group commit: in any case, and while another is in flight.
    next_at: Instant,
    overlap_at: Option<Instant>,
    waits_for_ring: bool,
    /// See [`Sample::frame_bytes`].
    frame_bytes: u64,
    grouped: GroupedSyncs,
}

enum Wakeup {
    Work,
    Idle,
    Nothing,
    Stop,
}

impl Flusher {
    pub(super) fn new(store: Store, pool: Sender<Sync>, ahead: Sender<OptionalTask>) -> Flusher {
        let now = Instant::now();
        let schedule = Schedule {
            seq: 0,
            next_at: now,
            overlap_at: None,
            waits_for_ring: false,
            frame_bytes: 0,
            grouped: GroupedSyncs::default(),
        };
        Flusher {
            store,
            pool,
            ahead,
            schedule: Mutex::new(schedule),
            policy: Mutex::new(Policy::new(now)),
            ended: Condvar::new(),
        }
    }

    /// The main loop of a thread.
    pub(super) fn run(&self) {
        let interval = self.store.shared().options.group_commit_interval;
        let mut held = None;
        loop {
            free_memory::release_if_due();
            held = held.or_else(|| self.schedule.try_lock_for(RELEASE_INTERVAL));
            let Some(schedule) = held.as_deref_mut() else {
                continue;
            };
            let closing = match self.await_work(schedule) {
                Wakeup::Work => false,
                Wakeup::Idle => true,
                Wakeup::Nothing => continue,
                Wakeup::Stop => return,
            };
            self.await_start(schedule);
            let started = Instant::now();
            let Some(commit) = self.begin(schedule, closing) else {
                // What is pending may fit only once the group commits in flight have ended.
                schedule.overlap_at = schedule
                    .overlap_at
                    .filter(|_| !self.store.scheduler().queue.lock().has_work());
                continue;
            };
            let frame_bytes = std::mem::take(&mut schedule.frame_bytes);
            let (fastest, delay) = self.store.shared().budget.latency();
            let spacing = fastest.max(interval) / IN_FLIGHT_MAX as u32 + DELAY_FACTOR * delay;
            let is_grouping = commit.mode == JournalMode::Grouping;
            let overlaps = fastest > OVERLAP_ROUND_TRIP_MIN.max(interval / 2) && !is_grouping;
            schedule.overlap_at = overlaps.then_some(started + spacing);
            if overlaps {
                held = None;
                self.commit(commit, frame_bytes, None);
            } else if self.commit(
                commit,
                frame_bytes,
                is_grouping.then_some(&mut schedule.grouped),
            ) {
                schedule.next_at = started + interval;
            }
        }
    }

    fn await_work(&self, schedule: &Schedule) -> Wakeup {
        let (store, wake) = (&self.store, &self.store.scheduler().wake);
        let is_closed = store.inner.journal.lock().closed;
        let mut queue = store.scheduler().queue.lock();
        let is_poisoned = store.shared().poisoned().is_some();
        // A group commit in flight responds when it ends, so that a hung disk is noticed.
        if is_poisoned || store.synced_group_commit() >= schedule.seq {
            queue.probes.drain(..).for_each(Probe::respond);
        }
        if queue.has_work() && !schedule.waits_for_ring && !is_poisoned {
            return Wakeup::Work;
        }
        if queue.stop {
            return Wakeup::Stop;
        }
        let timeout = match is_poisoned || is_closed && !schedule.waits_for_ring {
            true => RELEASE_INTERVAL,
            false => CLOSING_MARK_DELAY,
        };
        queue.idle_flushers += 1;
        let has_timed_out = wake.wait_for(&mut queue, timeout).timed_out();
        let has_work = store.scheduler().run_errands(queue);
        match has_timed_out {
            true => Wakeup::Idle,
            false if has_work => Wakeup::Work,
            false => Wakeup::Nothing,
        }
    }

    /// Switches to the mode that the policy prefers, if possible. Returns whether the journal is grouping.
    fn follow_policy(&self, schedule: &mut Schedule) -> bool {
        let is_grouping = self.store.inner.journal.lock().mode == JournalMode::Grouping;
        let should_group = self.policy.lock().prefers_grouped_syncs();
        if should_group == is_grouping || self.store.set_grouped_syncs(should_group).is_err() {
            return is_grouping;
        }
        tracing::debug!(
            groups_syncs = should_group,
            "changed how small appends are synced"
        );
        // This ends the threads of the last period of grouped syncs.
        schedule.grouped = GroupedSyncs::default();
        should_group
    }

    fn await_start(&self, schedule: &mut Schedule) {
        let store = &self.store;
        let is_grouping = self.follow_policy(schedule);
        timberline_runtime::thread::sleep(
            schedule.next_at.saturating_duration_since(Instant::now()),
        );
        if is_grouping {
            schedule.grouped.await_frames(store);
        }
        let mut journal = store.inner.journal.lock();
        while journal.synced_seq < journal.seq && store.shared().poisoned().is_none() {
            let now = Instant::now();
            let overlap_at = schedule.overlap_at.filter(|_| store.can_begin(&journal));
            if overlap_at.is_some_and(|at| at <= now) {
                break;
            }
            self.ended
                .wait_until(&mut journal, overlap_at.unwrap_or(now + CLOSING_MARK_DELAY));
        }
    }

    /// Begins a group commit, and passes the other work to its threads.
    fn begin(&self, schedule: &mut Schedule, closing: bool) -> Option<GroupCommit> {
        let work = self.store.begin_group_commit(closing);
        schedule.waits_for_ring = work.ring_full && work.is_empty();
        schedule.frame_bytes += work.frame_bytes;
        if work.ring_full || self.store.should_checkpoint_early(Instant::now()) {
            self.store.shared().want_checkpoint();
        }
        // The sends cannot fail, because those threads live as long as these senders.
        for direct in work.direct {
            let _ = self.pool.send(Sync::Direct(direct));
        }
        let write_back = work.write_back.into_iter().map(OptionalTask::WriteBack);
        for task in write_back.chain(work.prewrite.then_some(OptionalTask::Prewrite)) {
            let _ = self.ahead.send(task);
        }
        work.group_commit
            .inspect(|commit| schedule.seq = commit.seq())
    }

    /// Runs and finishes a group commit. Returns whether producers are writing concurrently.
    fn commit(
        &self,
        commit: GroupCommit,
        frame_bytes: u64,
        mut grouped: Option<&mut GroupedSyncs>,
    ) -> bool {
        let (store, budget) = (&self.store, &self.store.shared().budget);
        let (started, held_bytes) = (Instant::now(), store.held_bytes());
        let (seq, written_bytes, logs) = (commit.seq(), commit.size_bytes(), commit.logs());
        let (mode, cached_logs) = (commit.mode, commit.cached_logs());
        let result = budget.sync(written_bytes, || match &mut grouped {
            Some(grouped) => grouped.run(store, &commit),
            None => store.run_group_commit(&commit).map(|()| started.elapsed()),
        });
        let Ok(journal_took) = result else {
            // The directory is poisoned.
            return false;
        };
        let ended = Instant::now();
        budget.observe(journal_took);
        if let Some(grouped) = grouped {
            grouped.commit_ended(store, held_bytes, ended - started);
        }
        // No acknowledgement has been sent yet, so new writes indicate concurrent producers.
        let mut queue = store.scheduler().queue.lock();
        let is_busy = commit.records() >= BUSY_RECORDS_MIN || !queue.dirty.is_empty();
        // The listener may leave the acknowledgements to this thread.
        queue.idle_flushers += 1;
        drop(queue);
        store.finish_group_commit(commit);
        self.ended.notify_one();
        store
            .scheduler()
            .run_errands(store.scheduler().queue.lock());
        if store.synced_group_commit() >= seq {
            store
                .scheduler()
                .queue
                .lock()
                .probes
                .drain(..)
                .for_each(Probe::respond);
        }
        let sample = Sample {
            started,
            ended,
            frame_bytes,
            written_bytes,
            logs,
            cached_logs,
        };
        if mode != JournalMode::Compatible {
            self.policy.lock().observe(sample, budget.latency().0);
        }
        is_busy
    }
}
