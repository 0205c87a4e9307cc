//! The current time, in milliseconds since the Unix epoch.
//!
//! [`Clock`] holds the cluster time, which the brokers agree on and no single wall clock can move.
//! It is used for timestamps and ages. Only this module reads the host's clocks: `comparison` and
//! `agreed` are pure, and `cluster::clocks` polls the other brokers. [`now_ms`] is for display
//! only.

mod agreed;
pub mod comparison;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Instant, UNIX_EPOCH};

use timberline_runtime::sync::Mutex;
use timberline_storage::{Ages, RaftLog, Store};

use self::agreed::{Change, JUMP_MS, NEAR_MS};
use self::comparison::{Comparison, SKEW_WARNING_MS};

/// Milliseconds since the Unix epoch by this host's clock, or 0 if the clock is set earlier.
pub fn now_ms() -> i64 {
    timberline_runtime::wall_time()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| {
            i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
        })
}

/// This broker's view of the cluster time.
#[derive(Debug)]
pub struct Clock {
    started: Instant,
    /// Milliseconds that the host was suspended since startup, which [`Instant`] does not count.
    suspended_ms: AtomicI64,
    /// The cluster time minus the monotonic clock, in ms.
    offset_ms: AtomicI64,
    is_agreed: AtomicBool,
    state: Mutex<ClockState>,
}

#[derive(Debug)]
struct ClockState {
    comparison: Comparison,
    /// The host's uptime when the broker started.
    booted_ms: Option<i64>,
    skew_logged: bool,
}

/// The number of brokers whose majority determines the time.
#[derive(Clone, Copy, Debug)]
pub enum ClusterSize {
    Known(usize),
    /// The broker has just started, and may not know all others or their clocks.
    AtLeast(usize),
}

impl Clock {
    /// Starts from the host's clock and the times stored in the data directory.
    pub fn new(store: &Store, logs: &[Arc<RaftLog>]) -> Clock {
        let newest_ms = comparison::newest_ms(logs);
        let before = comparison::ages_before(store, logs);
        let started = Instant::now();
        let own_ms = now_ms();
        if let Some(newest_ms) = newest_ms.filter(|newest| newest - own_ms > JUMP_MS) {
            tracing::warn!(behind = %format_duration(newest_ms - own_ms),
                "the newest record has a timestamp in the future; this host's clock is or was wrong");
        }
        Clock {
            started,
            suspended_ms: AtomicI64::new(0),
            offset_ms: AtomicI64::new(own_ms),
            is_agreed: AtomicBool::new(false),
            state: Mutex::new(ClockState {
                comparison: Comparison::new(0, own_ms, before),
                booted_ms: host_uptime_ms(),
                skew_logged: false,
            }),
        }
    }

    pub fn steady_ms(&self) -> i64 {
        let awake_ms = i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX);
        awake_ms.saturating_add(self.suspended_ms.load(Ordering::Relaxed))
    }

    /// The agreed time, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        let own_ms = now_ms();
        let agreed_ms = self.steady_ms() + self.offset_ms.load(Ordering::Relaxed);
        match (own_ms - agreed_ms).abs() <= NEAR_MS {
            true => own_ms,
            false => agreed_ms,
        }
    }

    /// Whether a majority has agreed on the time. Until then, [`Clock::now_ms`] is this host's own.
    pub fn is_agreed(&self) -> bool {
        self.is_agreed.load(Ordering::Acquire)
    }

    /// The cluster time, rounded towards the past. `None` until a majority of the brokers agrees on it.
    pub fn agreed_ms(&self) -> Option<i64> {
        let state = self.state.lock();
        state.comparison.has_majority().then(|| {
            self.now_ms()
                .min(self.steady_ms() + state.comparison.offset_ms())
        })
    }

    /// The earlier of [`Clock::agreed_ms`] and the time that it is moving to. Producers and
    /// restarted brokers already count their delays from the new time.
    pub fn due_ms(&self) -> Option<i64> {
        let pending_ms = self.pending_change_ms();
        Some(self.agreed_ms()? + pending_ms.min(0))
    }

    /// The span between the cluster time and the time that it is moving to, which a restarted broker
    /// already has. `None` until a majority has agreed.
    pub fn now_range_ms(&self) -> Option<RangeInclusive<i64>> {
        self.is_agreed().then(|| {
            let pending_ms = self.pending_change_ms();
            // `now_ms` can be this host's own time, which is slightly off.
            let agreed_ms = self.steady_ms() + self.offset_ms.load(Ordering::Relaxed);
            agreed_ms + pending_ms.min(0)..=self.now_ms().max(agreed_ms + pending_ms.max(0))
        })
    }

    /// Like [`Clock::now_range_ms`], but also `None` during a jump, which may be an error.
    pub fn stable_range_ms(&self) -> Option<RangeInclusive<i64>> {
        self.now_range_ms()
            .filter(|range| range.end() - range.start() <= JUMP_MS)
    }

    fn pending_change_ms(&self) -> i64 {
        self.state.lock().comparison.pending_change_ms()
    }

    /// The reference time for computing the age of stored data.
    pub fn ages(&self) -> Ages {
        self.state.lock().comparison.ages(self.steady_ms())
    }

    /// Returns the append time of a new record, given the previous record's time `last_ms`. The
    /// result is never earlier than `last_ms`, unless `last_ms` came from a wrong clock.
    pub fn append_time_ms(&self, now_ms: i64, last_ms: i64) -> i64 {
        if last_ms <= now_ms {
            return now_ms;
        }
        let state = self.state.lock();
        state
            .comparison
            .append_time_ms(self.steady_ms(), now_ms, last_ms)
    }

    /// How far this host's clock is ahead of the agreed time.
    pub fn skew_seconds(&self) -> f64 {
        self.state.lock().comparison.skew_ms() as f64 / 1000.0
    }

    /// Brokers whose clocks differ from the cluster time by several seconds, possibly including
    /// `me`.
    pub fn skewed_brokers(&self, me: i32) -> Vec<i32> {
        self.state.lock().comparison.skewed_brokers(me)
    }

    /// Records another broker's wall clock, read between the two given times.
    pub fn record_peer_time(
        &self,
        broker: i32,
        wall_ms: i64,
        requested_ms: i64,
        responded_ms: i64,
    ) {
        let mut state = self.state.lock();
        state
            .comparison
            .record_peer_time(broker, wall_ms, requested_ms, responded_ms);
    }

    /// Updates the cluster time. Returns false until a majority has agreed.
    pub fn update(&self, size: ClusterSize) -> bool {
        let mut state = self.state.lock();
        let state = &mut *state;
        let own_ms = now_ms();
        let expected_ms = self.steady_ms() + state.comparison.offset_ms();
        if own_ms - expected_ms > NEAR_MS {
            self.detect_suspend(state.booted_ms);
        }
        let (ClusterSize::Known(brokers) | ClusterSize::AtLeast(brokers)) = size;
        let change = state.comparison.update(self.steady_ms(), own_ms, brokers);
        if matches!(size, ClusterSize::AtLeast(_)) {
            state.comparison.mark_provisional();
        }
        self.offset_ms
            .store(state.comparison.offset_ms(), Ordering::Relaxed);
        self.is_agreed
            .store(state.comparison.has_majority(), Ordering::Release);
        match change {
            Change::None => {}
            Change::JumpPending(by) => tracing::warn!(by = %format_duration(by),
                "the clock jumped; the new time will be adopted if it persists for several minutes"),
            Change::Jumped(by) => tracing::warn!(by = %format_duration(by), "the time jumped"),
        }
        let off_ms = state.comparison.skew_ms();
        let is_off = off_ms.abs() > SKEW_WARNING_MS;
        if is_off != std::mem::replace(&mut state.skew_logged, is_off) {
            match is_off {
                true => tracing::warn!(off = %format_duration(off_ms),
                    "this host's clock differs from the cluster time"),
                false => tracing::info!("this host's clock is right again"),
            }
        }
        state.comparison.has_majority()
    }

    /// Detects a suspend by comparing the host's uptime with this process's running time.
    fn detect_suspend(&self, booted_ms: Option<i64>) {
        let (Some(booted_ms), Some(up_ms)) = (booted_ms, host_uptime_ms()) else {
            return;
        };
        let awake_ms = self.started.elapsed().as_millis() as i64;
        let slept_ms = up_ms - booted_ms - awake_ms;
        if slept_ms - self.suspended_ms.load(Ordering::Relaxed) > NEAR_MS {
            self.suspended_ms.store(slept_ms, Ordering::Relaxed);
            tracing::info!(slept = %format_duration(slept_ms), "the host has been suspended since the broker started");
        }
    }
}

/// The host's uptime including suspends, if available.
fn host_uptime_ms() -> Option<i64> {
    let text = timberline_runtime::read_proc_file("/proc/uptime")?;
    let seconds: f64 = text.split_whitespace().next()?.parse().ok()?;
    Some((seconds * 1000.0) as i64)
}

/// Formats a duration for logging: `-2.5s`, `30.0 days`.
fn format_duration(ms: i64) -> String {
    const DAY_MS: f64 = 86_400_000.0;
    match ms as f64 / DAY_MS {
        days if days.abs() >= 1.0 => format!("{days:.1} days"),
        _ => format!("{}s", ms as f64 / 1000.0),
    }
}
