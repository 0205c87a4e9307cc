//! The limit on what this broker sends to lagging, new and damaged replicas (ADR 0065).
//!
//! Invariant: all senders share `cluster.transfer_rate`. Optional moves get only a part of it while a
//! replica is being repaired or is catching up, but they never stop.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use timberline_base::metrics::Metrics;
use timberline_consensus::NodeId;
use timberline_replica::{CatchUp, Permit};
use timberline_runtime::sync::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

/// Maximum idle time that may be compensated for by sending faster.
const SLACK_MAX: Duration = Duration::from_millis(100);
/// Optional moves get 1/N of the rate until repairs have paused for this long.
const OPTIONAL_DIVISOR: u64 = 8;
const REPAIR_PAUSE: Duration = Duration::from_secs(2);
/// A permit covers 1/N of a second. At the minimum, a follower still syncs its segment directly.
const PERMITS_PER_SECOND: u64 = 32;
const PERMIT_BYTES_MIN: u64 = 512 << 10;
/// A broker has the bytes of one full permit in flight, or up to this many small permits.
const WINDOW_UNITS: u64 = 32;
/// A follower that takes longer no longer delays the others on its broker.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Throttle {
    bytes_per_second: u64,
    /// The rate that replaces `bytes_per_second` during a throttled reassignment.
    pub throttled_rate: Mutex<Option<u64>>,
    /// The replicas that are being added although their partition has all of its replicas.
    pub optional: Mutex<HashSet<NodeId>>,
    all: Schedule,
    of_optional: Schedule,
    repaired_at: Mutex<Option<Instant>>,
    /// By broker, and by whether the copy is optional.
    windows: Mutex<HashMap<(i32, bool), Arc<Semaphore>>>,
    metrics: Arc<Metrics>,
}

/// The time until which a rate is used up.
#[derive(Default)]
struct Schedule(Mutex<Option<Instant>>);

impl Schedule {
    /// Returns how long to wait before sending.
    fn reserve(&self, bytes: u64, rate: u64, now: Instant) -> Duration {
        let mut until = self.0.lock();
        let start = (*until).max(now.checked_sub(SLACK_MAX)).unwrap_or(now);
        *until.insert(start + Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64)) - now
    }
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: u64, metrics: &Arc<Metrics>) -> Throttle {
        Throttle {
            bytes_per_second,
            throttled_rate: Mutex::default(),
            optional: Mutex::default(),
            all: Schedule::default(),
            of_optional: Schedule::default(),
            repaired_at: Mutex::default(),
            windows: Mutex::default(),
            metrics: Arc::clone(metrics),
        }
    }

    /// The bytes per second that all copies of one kind share now.
    pub(crate) fn rate(&self, is_optional: bool) -> u64 {
        let rate = self.throttled_rate.lock().unwrap_or(self.bytes_per_second);
        match is_optional
            && self
                .repaired_at
                .lock()
                .is_some_and(|at| at.elapsed() < REPAIR_PAUSE)
        {
            true => rate / OPTIONAL_DIVISOR,
            false => rate,
        }
    }

    pub(crate) fn is_optional(&self, node: NodeId) -> bool {
        self.optional.lock().contains(&node)
    }

    /// Waits until `bytes` may be sent.
    pub async fn wait(&self, bytes: u64, is_optional: bool) {
        let (rate, share) = (self.rate(false), self.rate(is_optional));
        if !is_optional {
            *self.repaired_at.lock() = Some(Instant::now());
        }
        let own = (share < rate).then_some((&self.of_optional, share));
        for (schedule, rate) in own.into_iter().chain([(&self.all, rate)]) {
            let wait = schedule.reserve(bytes, rate, Instant::now());
            if !wait.is_zero() {
                self.metrics.throttled_transfer(wait);
                tokio::time::sleep(wait).await;
            }
        }
    }

    /// Passes a permit to `grant` when the rate and the follower's broker allow it.
    pub(crate) async fn permit(&self, request: CatchUp, grant: impl FnOnce(Permit)) {
        let is_optional = self.is_optional(request.node);
        let rate = self.rate(is_optional);
        let full = (rate / PERMITS_PER_SECOND)
            .max(PERMIT_BYTES_MIN.min(rate / 2))
            .max(1);
        let bytes = request.backlog_bytes.clamp(1, full);
        let new_window = || Arc::new(Semaphore::new(WINDOW_UNITS as usize));
        let window = Arc::clone(
            self.windows
                .lock()
                .entry((request.broker, is_optional))
                .or_insert_with(new_window),
        );
        let _units = window
            .acquire_many((bytes * WINDOW_UNITS).div_ceil(full) as u32)
            .await;
        self.wait(bytes, is_optional).await;
        let (guard, dropped) = oneshot::channel::<()>();
        grant(Permit::new(bytes, guard));
        let _ = tokio::time::timeout(PERMIT_TIMEOUT, dropped).await;
    }
}
