//! The budget that all background I/O of a data directory shares (ADR 0065).
//!
//! While records are being synced, background work has one small request at the device at a time, in
//! order of arrival, and pauses in proportion to the delay of group commits. It therefore gets the
//! bandwidth that is left, without knowing the speed of the disk. Consumers that replay old records do
//! not queue, but pause for the same reason.
//!
//! Invariants:
//! - Background work always progresses. It may bypass the queue with half as many bytes as are
//!   synced, and it does not wait indefinitely for a request that hangs.
//! - Nothing waits on an idle store, or on one whose threads are not running.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use timberline_runtime::sync::{FairMutex, Mutex};
use timberline_runtime::thread::{Local, sleep};

use crate::disk::DiskFile;

/// The size of a background request. Cloud volumes count up to this much as one operation.
pub(crate) const REQUEST_BYTES: u64 = 256 << 10;
/// A store without a sync for this long is idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// A request that takes this long no longer holds up the others.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// After a request, the device is left alone for this multiple of the delay of group commits.
const PAUSE_FACTOR: u32 = 3;
/// The fastest group commit counts as 1/N slower with each later one, in case the disk has changed.
const FASTEST_DECAY: u32 = 4096;
/// Reading cached bytes makes the kernel read ahead, by up to about this much.
const KERNEL_READ_AHEAD_BYTES: u64 = 8 << 20;
/// Shorter pauses are added up, because a thread cannot sleep that precisely.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Replays read this multiple of the synced bytes without a pause, so that consumers can catch up.
const REPLAY_CREDIT_FACTOR: u64 = 4;
const REPLAY_CREDIT_MAX: u64 = 64 << 20;
/// A replay pauses at most this many times as long as it has read.
const REPLAY_PAUSE_FACTOR_MAX: u32 = 3;
/// Replays do not yield to syncs that are further apart than this.
const REPLAY_IDLE_AFTER: Duration = Duration::from_millis(20);
/// Work that nothing waits for leaves this many sync intervals, or milliseconds, between its requests.
const DEFERRED_INTERVALS: u32 = 5;

/// The budget of a thread's background work, and the pause after each of its reads.
type Task = (Arc<IoBudget>, Duration);

thread_local! {
    static CURRENT: Local<Task> = const { Local::new() };
}

fn with_current<T>(access: impl FnOnce(&mut Option<Task>) -> T) -> T {
    CURRENT.with(|local| local.with(access))
}

/// Makes background I/O yield to the syncs that acknowledgements wait for.
#[derive(Debug)]
pub struct IoBudget {
    /// Held during a request. Contains the pause that has yet to be taken.
    queue: FairMutex<Duration>,
    completed: AtomicU64,
    foreground: Mutex<Foreground>,
    credit_max: u64,
    sync_interval: Duration,
}

#[derive(Debug, Default)]
struct Foreground {
    /// The syncs that are running, and when the last one ended.
    running: usize,
    synced_at: Option<Instant>,
    /// The bytes that may bypass the queue.
    credit: u64,
    /// The bytes that replays may read without a pause, and the end of their current pause.
    replay_credit: u64,
    replay_at: Option<Instant>,
    /// The fastest group commit, and by how much recent ones have exceeded twice its duration.
    fastest: Option<Duration>,
    delay: Duration,
}

impl IoBudget {
    /// At most `burst_bytes`, or one request, bypass the queue in a row.
    pub(crate) fn new(burst_bytes: u64, sync_interval: Duration) -> IoBudget {
        IoBudget {
            queue: FairMutex::default(),
            completed: AtomicU64::new(0),
            foreground: Mutex::default(),
            sync_interval,
            credit_max: burst_bytes.max(REQUEST_BYTES),
        }
    }

    /// Runs `work`, and counts its reads of frames and its write-back on this thread as background I/O. Blocking.
    pub fn run<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        self.run_with(Duration::ZERO, work)
    }

    /// Like [`IoBudget::run`], for work that nothing waits for. It does not use up the spare bandwidth.
    pub fn run_deferred<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        self.run_with(self.deferred_pause(), work)
    }

    /// The time between the requests of work that nothing waits for, while the store is busy.
    pub(crate) fn deferred_pause(&self) -> Duration {
        (DEFERRED_INTERVALS * self.sync_interval.max(PAUSE_MIN)).min(PAUSE_MAX)
    }

    fn run_with<T>(self: &Arc<Self>, pause: Duration, work: impl FnOnce() -> T) -> T {
        struct Scope(Option<Task>);
        impl Drop for Scope {
            fn drop(&mut self) {
                with_current(|task| *task = self.0.take());
            }
        }
        let _scope = Scope(with_current(|task| task.replace((Arc::clone(self), pause))));
        work()
    }

    /// Runs a sync that acknowledgements wait for.
    pub(crate) fn sync<T>(&self, bytes: u64, sync: impl FnOnce() -> T) -> T {
        self.foreground.lock().running += 1;
        let result = sync();
        let mut foreground = self.foreground.lock();
        foreground.running -= 1;
        foreground.synced_at = Some(Instant::now());
        foreground.credit = (foreground.credit + bytes / 2).min(self.credit_max);
        foreground.replay_credit =
            (foreground.replay_credit + REPLAY_CREDIT_FACTOR * bytes).min(REPLAY_CREDIT_MAX);
        result
    }

    /// Waits until consumers may read old records again. Blocking.
    pub(crate) fn await_replay(&self) {
        let until = self.foreground.lock().replay_at;
        if let Some(pause) = until.and_then(|at| at.checked_duration_since(Instant::now())) {
            sleep(pause);
        }
    }

    /// Makes replays pause after one has read `bytes`, if that has delayed group commits.
    pub(crate) fn replayed(&self, bytes: u64, took: Duration) {
        let is_idle = self.is_idle_for(took + REPLAY_IDLE_AFTER);
        let mut foreground = self.foreground.lock();
        if let Some(left) = foreground.replay_credit.checked_sub(bytes) {
            foreground.replay_credit = left;
        } else if !is_idle {
            let (now, requests) = (Instant::now(), (bytes / REQUEST_BYTES) as u32);
            let pause =
                (PAUSE_FACTOR * requests * foreground.delay).min(REPLAY_PAUSE_FACTOR_MAX * took);
            let from = foreground.replay_at.map_or(now, |at| at.max(now));
            foreground.replay_at = Some((from + pause).min(now + PAUSE_MAX));
        }
    }

    /// Records how long a group commit took to write and sync.
    pub(crate) fn observe(&self, took: Duration) {
        let mut foreground = self.foreground.lock();
        let fastest = foreground
            .fastest
            .map_or(took, |at| took.min(at + at / FASTEST_DECAY));
        foreground.fastest = Some(fastest);
        foreground.delay = (foreground.delay + took.saturating_sub(2 * fastest)) / 2;
    }

    /// The duration of the fastest group commit, and the current delay of group commits.
    pub(crate) fn latency(&self) -> (Duration, Duration) {
        let foreground = self.foreground.lock();
        (foreground.fastest.unwrap_or_default(), foreground.delay)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle_for(IDLE_AFTER)
    }

    /// Whether no sync that acknowledgements wait for has run within the last `time`.
    pub(crate) fn is_idle_for(&self, time: Duration) -> bool {
        let foreground = self.foreground.lock();
        foreground.running == 0 && foreground.synced_at.is_none_or(|at| at.elapsed() >= time)
    }

    /// Sends written bytes to the device, so that a later sync does not write them all at once.
    ///
    /// # Errors
    /// As [`DiskFile::write_back`].
    pub(crate) fn write_back(&self, file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
        if is_pacing() && !self.take_credit(to - from) {
            return self.enqueue(|| file.write_back(from, to));
        }
        // The next sync must not find more than one burst at the device.
        file.start_write_back(from, to);
        file.write_back(
            from.saturating_sub(self.credit_max),
            to.saturating_sub(self.credit_max),
        )
    }

    fn take_credit(&self, bytes: u64) -> bool {
        let credit = &mut self.foreground.lock().credit;
        credit
            .checked_sub(bytes)
            .map(|left| *credit = left)
            .is_some()
    }

    fn enqueue<T>(&self, request: impl FnOnce() -> T) -> T {
        let mut pause = loop {
            let completed = self.completed.load(Ordering::Relaxed);
            match self.queue.try_lock_for(QUEUE_TIMEOUT) {
                Some(pause) => break pause,
                None if self.completed.load(Ordering::Relaxed) == completed => return request(),
                None => {}
            }
        };
        let result = request();
        self.completed.fetch_add(1, Ordering::Relaxed);
        *pause += PAUSE_FACTOR * self.foreground.lock().delay;
        if *pause >= PAUSE_MIN {
            sleep(std::mem::take(&mut *pause).min(PAUSE_MAX));
        }
        result
    }
}

/// The budget that this thread's I/O must keep to now.
fn current() -> Option<Task> {
    with_current(|task| task.clone()).filter(|(budget, _)| !budget.is_idle())
}

/// Like [`DiskFile::read_at`] or [`DiskFile::read_device_at`]. `rest` is what the caller has
/// yet to read.
pub(crate) fn read(
    file: &dyn DiskFile,
    rest: std::ops::Range<u64>,
    buf: &mut [u8],
    from_device: bool,
) -> io::Result<usize> {
    let read = |pos, buf: &mut [u8]| match from_device {
        true => file.read_device_at(pos, buf),
        false => file.read_at(pos, buf),
    };
    let (pos, len) = (rest.start, buf.len() as u64 + KERNEL_READ_AHEAD_BYTES);
    let is_cold = || {
        from_device
            || !file
                .uncached_parts(pos..rest.end.min(pos + len), len as usize)
                .is_empty()
    };
    let Some((budget, pause)) = current().filter(|_| is_cold()) else {
        return read(pos, buf);
    };
    let mut done = 0;
    for part in buf.chunks_mut(REQUEST_BYTES as usize) {
        let len = match pause.is_zero() && budget.take_credit(part.len() as u64) {
            true => read(pos + done as u64, part),
            false => budget.enqueue(|| read(pos + done as u64, part)),
        }?;
        done += len;
        sleep(pause * len as u32 / REQUEST_BYTES as u32);
        if len < part.len() {
            break;
        }
    }
    Ok(done)
}

/// Whether this thread's I/O yields to syncs now.
pub(crate) fn is_pacing() -> bool {
    current().is_some()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::disk::{Disk, FaultDisk, OpenMode};

    #[test]
    fn only_background_reads_of_a_busy_store_are_queued_and_a_hung_request_does_not_stop_them() {
        let file = FaultDisk::new(1)
            .open("/file".as_ref(), OpenMode::CreateNew)
            .unwrap();
        file.write_at(0, &[&[7; 100]]).unwrap();
        let budget = Arc::new(IoBudget::new(0, Duration::ZERO));
        assert!(budget.run(current).is_none());
        budget.foreground.lock().running = 1;
        assert!(budget.run(current).is_some() && current().is_none());

        let (_hung, (sender, done), began) = (budget.queue.lock(), channel(), Instant::now());
        std::thread::scope(|scope| {
            scope.spawn(|| sender.send(budget.run(|| read(&*file, 0..200, &mut [0; 200], true))));
            assert_eq!(done.recv().unwrap().unwrap(), 100);
            assert!(began.elapsed() >= QUEUE_TIMEOUT);
        });
    }

    #[test]
    fn only_group_commits_that_are_slow_for_their_disk_cause_pauses() {
        let budget = IoBudget::new(0, Duration::ZERO);
        for (took_ms, expected_ms) in [(10, 0), (15, 0), (51, 30), (10, 0)] {
            (0..20).for_each(|_| budget.observe(Duration::from_millis(took_ms)));
            assert_eq!(budget.foreground.lock().delay.as_millis(), expected_ms);
        }
    }

    #[test]
    fn a_replay_pauses_only_if_it_delays_syncs_and_outruns_the_producers() {
        const MIB: u64 = 1 << 20;
        for (is_syncing, delay_ms, synced, pauses) in [
            (true, 50, 0, true),
            (false, 50, 0, false),
            (true, 0, 0, false),
            (true, 50, MIB, false),
        ] {
            let budget = IoBudget::new(0, Duration::ZERO);
            budget.sync(synced, || ());
            let mut foreground = budget.foreground.lock();
            (foreground.running, foreground.synced_at) = (is_syncing.into(), None);
            foreground.delay = Duration::from_millis(delay_ms);
            drop(foreground);
            budget.replayed(4 * MIB, Duration::from_secs(1));
            let now = Instant::now();
            let until = budget.foreground.lock().replay_at.unwrap_or(now);
            assert_eq!(until > now, pauses);
            assert!(until <= now + PAUSE_MAX);
        }
    }

    #[test]
    fn half_of_the_synced_bytes_bypass_the_queue_up_to_the_burst() {
        let budget = IoBudget::new(4 * REQUEST_BYTES, Duration::ZERO);
        for (synced, expected) in [(6, 3), (100, 4)] {
            budget.sync(synced * REQUEST_BYTES, || ());
            let bypassed = (0..100).filter(|_| budget.take_credit(REQUEST_BYTES));
            assert_eq!(bypassed.count(), expected);
        }
    }
}
