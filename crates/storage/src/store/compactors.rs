//! Rate-limited compaction threads. They run one pass per log in rotation and sleep while none is
//! due.
//!
//! Throttling is spread over short pauses within the next step, because a step uses milliseconds of
//! CPU time and would delay produce requests. A pass without a backlog runs at half the rate
//! ([`Backlog`]). While nothing is written to the store, it runs at full speed.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_runtime::sync::MutexGuard;

use crate::compaction::Pass;
use crate::error::{Error, Result};
use crate::free_memory::{self, RELEASE_INTERVAL};
use crate::raft::RaftLog;
use crate::raft::scheduler::{Compactors, Schedule};
use crate::store::Store;

/// Poll interval for logs whose pass is due but cannot start.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Backoff after a failed pass.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The rate limit does not apply to a step if nothing was synced during it, nor for this long.
const QUIET_AFTER: Duration = Duration::from_millis(100);
/// Minimum work between pauses. Much shorter slices increased the latency of other threads in a
/// virtual machine.
const SLICE: Duration = Duration::from_micros(500);
/// A pause lasts as long as the preceding work, up to this limit. Longer work is mostly disk wait.
const PAUSE_MAX: Duration = Duration::from_millis(1);
/// A pass uses the full rate when the bytes appended to the log exceed the pass's I/O bytes divided
/// by this value. Each produced byte costs about four bytes of I/O.
const FULL_RATE_GROWTH_DIVISOR: u64 = 8;
/// A pass uses the full rate after this many seconds, because a long pass holds disk space and
/// triggers the `CompactionStuck` alert.
const HALF_RATE_SECONDS_MAX: u64 = 300;

impl Schedule {
    /// Accounts for a step whose I/O takes `cost` at the rate limit. Returns when the next step may
    /// start, which is once all steps before this one are within the limit.
    fn record_step(&mut self, started: Instant, cost: Duration) -> Instant {
        let next = self.within_rate_at.map_or(started, |at| at.max(started));
        self.within_rate_at = Some(next + cost);
        next
    }
}

/// Work that is waiting for a pass to finish.
#[derive(Clone, Copy, Debug, Default)]
struct Backlog {
    /// Whether another log is due for compaction, or this log is withholding records from readers.
    has_waiters: bool,
    /// Bytes that were appended to the log since the pass began, and bytes that the pass has read
    /// and written.
    appended: u64,
    done: u64,
}

impl Backlog {
    /// Returns the full rate if compaction would otherwise lag. Otherwise returns half the rate,
    /// which leaves more time for producers.
    fn rate(&self, bytes_per_second_max: u64) -> u64 {
        let half = bytes_per_second_max / 2;
        let is_long = self.done / HALF_RATE_SECONDS_MAX >= half;
        match self.has_waiters || is_long || self.appended > self.done / FULL_RATE_GROWTH_DIVISOR {
            true => bytes_per_second_max,
            false => half,
        }
    }
}

/// Returns how long to pause after working since `paused_at`. A thread that is slower than the rate
/// limit does not pause.
fn pause_duration(
    now: Instant,
    paused_at: Instant,
    within_rate_at: Option<Instant>,
) -> Option<Duration> {
    let (worked, spare) = (
        now - paused_at,
        within_rate_at?.checked_duration_since(now)?,
    );
    (worked >= SLICE).then(|| worked.min(spare).min(PAUSE_MAX))
}

impl Compactors {
    /// Runs a pass to completion. `alone_at` is the notification count at which no other log was
    /// due. Returns false on shutdown.
    fn finish(&self, log: &RaftLog, mut pass: Pass, alone_at: Option<u64>) -> Result<bool> {
        let (start_index, withholds) = (log.last_index(), log.compaction().withheld_below() > 0);
        let mut backlog = Backlog::default();
        loop {
            let started = Instant::now();
            let (within_rate_at, mut paused_at) = (self.schedule.lock().within_rate_at, started);
            let mut pause = || {
                if let Some(time) = pause_duration(Instant::now(), paused_at, within_rate_at) {
                    timberline_runtime::thread::sleep(time);
                    paused_at = Instant::now();
                }
            };
            let Some(bytes) = pass.step_with(&mut pause)? else {
                self.passes.fetch_add(1, Ordering::Relaxed);
                return Ok(true);
            };
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            backlog.done += bytes;
            backlog.appended = log.bytes_after(start_index);
            let mut schedule = self.schedule.lock();
            backlog.has_waiters = withholds || alone_at != Some(schedule.notifications);
            let bytes_per_second = backlog.rate(log.shared.options.compaction_bytes_per_second);
            let cost = match log
                .shared
                .budget
                .is_idle_for(started.elapsed().max(QUIET_AFTER))
            {
                true => Duration::ZERO,
                false => Duration::from_secs_f64(bytes as f64 / bytes_per_second.max(1) as f64),
            };
            let until = schedule.record_step(started, cost);
            while !schedule.stop && Instant::now() < until {
                self.wake.wait_until(&mut schedule, until);
            }
            if schedule.stop {
                return Ok(false);
            }
        }
    }
}

impl Store {
    /// Why a compaction pass that is still due has failed.
    pub fn compaction_error(&self) -> Option<String> {
        let schedule = &self.scheduler().compactors.schedule;
        let (errors, mut first) = (schedule.lock().errors.clone(), None);
        for (replica, error) in errors {
            match self
                .log(replica)
                .is_some_and(|log| log.compaction().is_due())
            {
                true => first = first.or(Some(format!("compaction fails: {error}"))),
                false => drop(schedule.lock().errors.remove(&replica)),
            }
        }
        first
    }
}

/// The main loop of a compaction thread.
pub(crate) fn run(store: &Store) {
    let shared = store.shared();
    let all = &store.scheduler().compactors;
    loop {
        let notifications = all.schedule.lock().notifications;
        let mut due = store.logs();
        due.retain(|log| log.compaction().is_due() && shared.poisoned().is_none());
        let (is_idle, mut has_worked) = (due.is_empty(), false);
        let alone_at = (due.len() == 1).then_some(notifications);
        for log in due {
            let replica = log.spec().replica;
            if all.schedule.lock().failed.contains_key(&replica) {
                continue;
            }
            match Pass::begin(&log).map(|pass| all.finish(&log, pass, alone_at)) {
                None | Some(Err(Error::Released { .. })) => {}
                Some(Ok(true)) => {
                    has_worked = true;
                    all.schedule.lock().errors.remove(&replica);
                }
                Some(Ok(false)) => return,
                Some(Err(error)) => {
                    tracing::warn!(%replica, %error, "compaction failed and will be retried");
                    all.failures.fetch_add(1, Ordering::Relaxed);
                    let mut schedule = all.schedule.lock();
                    schedule.failed.insert(replica, Instant::now());
                    schedule.errors.insert(replica, error.to_string());
                }
            }
        }
        let mut schedule = all.schedule.lock();
        while !schedule.stop && !has_worked && schedule.notifications == notifications {
            if !is_idle {
                all.wake.wait_for(&mut schedule, POLL_INTERVAL);
                break;
            }
            all.wake.wait_for(&mut schedule, RELEASE_INTERVAL);
            MutexGuard::unlocked(&mut schedule, free_memory::release_if_due);
        }
        if schedule.stop {
            return;
        }
        schedule.failed.retain(|_, at| at.elapsed() < RETRY_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THROTTLED_STEP_TIME: Duration = Duration::from_millis(16);
    const CHUNK: Duration = Duration::from_micros(50);

    /// Simulates 100 steps of `chunks` chunks. Returns the time per step and the longest
    /// uninterrupted work in the last step.
    fn simulate_throttling(chunks: u32) -> (Duration, Duration) {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let (mut now, mut longest) = (start, Duration::ZERO);
        for _ in 0..100 {
            let (started, mut paused_at) = (now, now);
            longest = Duration::ZERO;
            for _ in 0..chunks {
                now += CHUNK;
                longest = longest.max(now - paused_at);
                if let Some(time) = pause_duration(now, paused_at, schedule.within_rate_at) {
                    now += time;
                    paused_at = now;
                }
            }
            now = now.max(schedule.record_step(started, THROTTLED_STEP_TIME));
        }
        ((now - start) / 100, longest)
    }

    #[test]
    fn pass_uses_full_rate_when_half_rate_would_lag() {
        let rate = |others_wait, appended, done| {
            let backlog = Backlog {
                has_waiters: others_wait,
                appended,
                done,
            };
            backlog.rate(64)
        };
        assert_eq!(rate(false, 0, 1_000), 32);
        assert_eq!(rate(false, 100, 1_000), 32);
        assert_eq!(rate(false, 250, 1_000), 64, "the log grows fast");
        assert_eq!(rate(true, 0, 1_000), 64, "others wait");
        assert_eq!(rate(false, 0, 32 * 301), 64, "it takes long");
    }

    #[test]
    fn pauses_preserve_the_configured_rate() {
        for chunks in [10, 150, 250, 310] {
            let (step, _) = simulate_throttling(chunks);
            let off = step.abs_diff(THROTTLED_STEP_TIME);
            assert!(off < THROTTLED_STEP_TIME / 50, "{chunks}: {step:?}");
        }
        assert_eq!(
            simulate_throttling(400),
            (400 * CHUNK, 400 * CHUNK),
            "too slow to rest"
        );
    }

    #[test]
    fn a_pass_that_needs_half_a_core_or_less_works_in_slices() {
        assert_eq!(
            [simulate_throttling(20).1, simulate_throttling(150).1],
            [SLICE; 2]
        );
    }
}
