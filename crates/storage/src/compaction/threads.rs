//! The threads that make passes: a pass for each log in turn, no faster than the rate. They sleep while none is due.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::Pass;
use crate::error::{Error, Result};
use crate::free_memory::{self, RETURN_EVERY};
use crate::ids::ReplicaId;
use crate::store::Store;

/// Between two looks at logs whose pass is due and can't begin.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The pause of a log whose pass has failed.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What the threads share.
#[derive(Debug, Default)]
pub(crate) struct Compactors {
    schedule: Mutex<Schedule>,
    wake: Condvar,
    /// Read and written since the start.
    pub(crate) bytes: AtomicU64,
    pub(crate) passes: AtomicU64,
    pub(crate) failures: AtomicU64,
}

#[derive(Debug, Default)]
struct Schedule {
    /// Counts the reasons to look at the logs again.
    news: u64,
    stop: bool,
    /// When the rate allows the next step.
    next_step: Option<Instant>,
    failed: BTreeMap<ReplicaId, Instant>,
}

impl Compactors {
    /// A pass may have become due.
    pub(crate) fn notify(&self) {
        self.schedule.lock().news += 1;
        self.wake.notify_all();
    }

    pub(crate) fn stop(&self) {
        self.schedule.lock().stop = true;
        self.wake.notify_all();
    }

    /// Runs a pass to its end. False: the threads are to end.
    fn finish(&self, mut pass: Pass, bytes_per_second: u64) -> Result<bool> {
        loop {
            let began = Instant::now();
            let Some(bytes) = pass.step()? else {
                self.passes.fetch_add(1, Ordering::Relaxed);
                return Ok(true);
            };
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            let mut schedule = self.schedule.lock();
            let takes = Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64);
            let until = schedule.next_step.map_or(began, |at| at.max(began)) + takes;
            schedule.next_step = Some(until);
            while !schedule.stop && Instant::now() < until {
                self.wake.wait_until(&mut schedule, until);
            }
            if schedule.stop {
                return Ok(false);
            }
        }
    }
}

/// One thread's life.
pub(crate) fn run(store: &Store) {
    let shared = store.shared();
    let all = &shared.compactors;
    loop {
        let news = all.schedule.lock().news;
        let mut due = store.logs();
        due.retain(|log| log.compaction().is_due() && shared.poisoned().is_none());
        let (is_idle, mut has_worked) = (due.is_empty(), false);
        for log in due {
            let replica = log.spec().replica;
            if all.schedule.lock().failed.contains_key(&replica) {
                continue;
            }
            match log
                .begin_pass()
                .map(|pass| all.finish(pass, shared.options.compaction_bytes_per_second))
            {
                None | Some(Err(Error::Released { .. })) => {}
                Some(Ok(true)) => has_worked = true,
                Some(Ok(false)) => return,
                Some(Err(error)) => {
                    tracing::warn!(%replica, %error, "compaction failed, and is tried again");
                    all.failures.fetch_add(1, Ordering::Relaxed);
                    all.schedule.lock().failed.insert(replica, Instant::now());
                }
            }
        }
        let mut schedule = all.schedule.lock();
        while !schedule.stop && !has_worked && schedule.news == news {
            if !is_idle {
                all.wake.wait_for(&mut schedule, LOOK_EVERY);
                break;
            }
            all.wake.wait_for(&mut schedule, RETURN_EVERY);
            MutexGuard::unlocked(&mut schedule, free_memory::return_if_due);
        }
        if schedule.stop {
            return;
        }
        schedule.failed.retain(|_, at| at.elapsed() < RETRY_AFTER);
    }
}
