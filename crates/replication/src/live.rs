//! Detects stalled threads, for `/livez` and `/readyz`, and withdraws a broker whose disk hangs.
//!
//! Once a second, a ping is put in the work queue of each shard, the metadata thread and the
//! flusher. A thread is stalled if its ping stays pending beyond a limit. The runtime's workers,
//! which send the pings, are checked by their counters at probe time. A probe therefore never
//! waits, and a busy thread is not mistaken for a dead one.
//!
//! A stuck worker can still block probes. Tokio does not let other workers steal the task that the
//! stuck worker woke last, which may be the listener task. Tokio also does not wake another worker
//! to poll the sockets.
//!
//! Unreachable peers, missing leaders and failed syncs do not fail `/livez`. They appear in
//! `/readyz` and the metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use timberline_base::lifecycle::Lifecycle;
use timberline_base::tasks::Task;
use timberline_runtime::sync::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::replicas::LocalReplicas;

/// Interval between checks for stalled threads.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Stall threshold for threads that do not wait for I/O.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Stall threshold for the flusher, which waits for the disk.
const FLUSHER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the runtime workers at the last liveness probe.
#[derive(Default)]
pub struct Liveness {
    workers: Mutex<Vec<Worker>>,
}

impl Liveness {
    /// Describes any stalled threads or ended tasks. During startup only the runtime is checked.
    pub fn check(&self, lifecycle: &Lifecycle) -> Option<String> {
        let workers = Worker::find_stalled(&mut self.workers.lock(), Instant::now());
        let known = lifecycle
            .internal_error()
            .into_iter()
            .chain(lifecycle.stalled());
        in_one_line(known.chain(workers))
    }
}

/// Reports stalled threads to the lifecycle until aborted.
pub async fn watch(replicas: Arc<LocalReplicas>, lifecycle: Arc<Lifecycle>, task: Task) {
    task.reports_every(CHECK_INTERVAL);
    let mut loops = MonitoredThread::all(&replicas);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let stuck = loops
            .iter_mut()
            .filter_map(|thread| thread.check(&replicas));
        lifecycle.set_stalled(in_one_line(stuck));
        if replicas.topology.peers().is_some() {
            withdraw_if_hung(&replicas, &lifecycle, &loops);
        }
        task.works();
    }
}

/// Tells the peers about a failed disk, and hands over to them while it hangs.
fn withdraw_if_hung(replicas: &LocalReplicas, lifecycle: &Lifecycle, loops: &[MonitoredThread]) {
    // The metadata thread also has long work to do on a healthy disk.
    let hung = loops.iter().filter(|thread| {
        thread.pending_for >= STALL_TIMEOUT && !matches!(thread.kind, Kind::Metadata)
    });
    let (hangs, topology) = (hung.count() > 0, &replicas.topology);
    topology.set_disk_failed(topology.me(), hangs || replicas.store.poisoned().is_some());
    let is_withdrawn = topology.withdraw_if(hangs);
    lifecycle.set_withdrawn(is_withdrawn);
    for thread in loops.iter().filter(|_| is_withdrawn) {
        if let (Kind::Shard(number), Duration::ZERO) = (thread.kind, thread.pending_for) {
            replicas.shards.resign(number);
        }
    }
}

fn in_one_line(stuck: impl Iterator<Item = String>) -> Option<String> {
    let stuck: Vec<String> = stuck.collect();
    (!stuck.is_empty()).then(|| stuck.join("; "))
}

fn stall_message(name: &str, span: Duration) -> String {
    format!("{name} has been stalled for {:.1} s", span.as_secs_f64())
}

#[derive(Clone, Copy)]
enum Kind {
    Shard(usize),
    Metadata,
    Flusher,
    /// A read of the device, which shows a hang or a dead disk while nothing is written.
    Device,
}

/// A monitored thread.
struct MonitoredThread {
    kind: Kind,
    /// The response to the last ping.
    response: Option<oneshot::Receiver<()>>,
    /// Whether the last read of the device has failed, which counts as no response.
    has_failed: Arc<AtomicBool>,
    /// How long the ping has been pending. Derived from the number of checks, so that pausing the
    /// whole process does not count as a stall.
    pending_for: Duration,
}

impl MonitoredThread {
    fn all(replicas: &LocalReplicas) -> Vec<MonitoredThread> {
        let shards = (0..replicas.shards.count()).map(Kind::Shard);
        let kinds = shards.chain([Kind::Metadata, Kind::Flusher, Kind::Device]);
        let new = |kind| MonitoredThread {
            kind,
            response: None,
            has_failed: Arc::default(),
            pending_for: Duration::ZERO,
        };
        kinds.map(new).collect()
    }

    /// Pings again if the thread responded. Returns a message if it is stalled.
    fn check(&mut self, replicas: &LocalReplicas) -> Option<String> {
        // A dropped ping counts as a response: the thread is shutting down.
        let response = self.response.as_mut().map(oneshot::Receiver::try_recv);
        let is_pending = response == Some(Err(TryRecvError::Empty));
        let has_failed = !is_pending && self.has_failed.swap(false, Ordering::Relaxed);
        if !is_pending {
            self.ping(replicas);
        }
        if !is_pending && !has_failed {
            self.pending_for = Duration::ZERO;
            return None;
        }
        self.pending_for += CHECK_INTERVAL;
        let (name, limit) = match self.kind {
            Kind::Shard(number) => (format!("shard {number}"), STALL_TIMEOUT),
            Kind::Metadata => ("the metadata thread".to_owned(), STALL_TIMEOUT),
            Kind::Flusher => ("the flusher".to_owned(), FLUSHER_STALL_TIMEOUT),
            Kind::Device => ("a read of the disk".to_owned(), FLUSHER_STALL_TIMEOUT),
        };
        (self.pending_for >= limit).then(|| match has_failed {
            true => format!(
                "the disk has failed all reads for {} s",
                self.pending_for.as_secs()
            ),
            false => stall_message(&name, self.pending_for),
        })
    }

    fn ping(&mut self, replicas: &LocalReplicas) {
        let (reply, response) = oneshot::channel();
        match self.kind {
            Kind::Shard(number) => replicas.shards.ping(number, reply),
            Kind::Metadata => replicas.metadata.ping(reply),
            Kind::Flusher => replicas.store.probe_flusher(move || {
                let _ = reply.send(());
            }),
            Kind::Device => {
                let (store, has_failed) = (replicas.store.clone(), Arc::clone(&self.has_failed));
                // The blocking pool may be busy. If no thread starts, the ping is dropped.
                let _ = timberline_runtime::thread::spawn("disk-probe", move || {
                    has_failed.store(!store.probe_device(), Ordering::Relaxed);
                    let _ = reply.send(());
                });
            }
        }
        self.response = Some(response);
    }
}

/// The state of a runtime worker when it last made progress.
struct Worker {
    parks: u64,
    busy: Duration,
    since: Instant,
}

impl Worker {
    /// Returns the workers that have neither parked nor finished a task for too long.
    fn find_stalled(seen: &mut Vec<Worker>, now: Instant) -> Vec<String> {
        let metrics = Handle::current().metrics();
        let mut stuck = Vec::new();
        for number in 0..metrics.num_workers() {
            let worker = Worker {
                parks: metrics.worker_park_unpark_count(number),
                busy: metrics.worker_total_busy_duration(number),
                since: now,
            };
            match seen.get_mut(number) {
                None => seen.push(worker),
                // An odd count means that the worker is parked.
                Some(last) if last.is(&worker) && worker.parks.is_multiple_of(2) => {
                    let span = now.saturating_duration_since(last.since);
                    if span > STALL_TIMEOUT {
                        stuck.push(stall_message(&format!("worker {number}"), span));
                    }
                }
                Some(last) => *last = worker,
            }
        }
        stuck
    }

    fn is(&self, other: &Worker) -> bool {
        (self.parks, self.busy) == (other.parks, other.busy)
    }
}
