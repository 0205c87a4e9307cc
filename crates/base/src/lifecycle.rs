//! The broker's lifecycle phase and its count of active calls.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, watch};

use crate::tasks::Tasks;
use crate::warnings::Warnings;

/// The broker's lifecycle phases, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Recovering; nothing is served yet.
    Starting,
    /// The broker is serving requests.
    Serving,
    /// Health checks report not ready. Calls are still served while leadership is transferred.
    HandingOver,
    /// New calls are rejected and streams are asked to close.
    Draining,
    /// The broker no longer serves requests.
    Stopped,
}

/// The broker's lifecycle state, shared by all components that start or stop with the broker.
pub struct Lifecycle {
    /// Whether peers respond to this broker but none of them connects to it.
    pub is_unreached: AtomicBool,
    phase: watch::Sender<Phase>,
    active: AtomicUsize,
    idle: Notify,
    /// The number of producers not yet notified of the new leaders.
    stale_producers: watch::Sender<usize>,
    /// What startup is waiting for from other brokers.
    wait_reason: watch::Sender<Option<String>>,
    /// The fatal error that is stopping the broker.
    fatal_error: watch::Sender<Option<String>>,
    /// A description of the stalled threads.
    stalled: watch::Sender<Option<String>>,
    /// Whether clients are sent to other brokers because the disk hangs.
    withdrawn: watch::Sender<bool>,
    /// Current warnings.
    pub warnings: Warnings,
    /// The background tasks.
    pub tasks: Tasks,
    /// The fatal error, if it is a defect that a restart may clear.
    internal_error: OnceLock<String>,
    /// The name of a task that is to panic.
    #[cfg(feature = "task-faults")]
    pub injected_panic: watch::Sender<String>,
    /// Signaled once, to close all remaining connections.
    pub close_connections: Notify,
    /// The callback that records rejected connections.
    on_rejection: OnceLock<RejectionCallback>,
}

/// Receives the listener's key, the client address and the reason for rejection.
type RejectionCallback = Box<dyn Fn(&'static str, SocketAddr, &str) + Send + Sync>;

impl Lifecycle {
    /// Creates a lifecycle in the starting phase.
    pub fn new() -> Arc<Lifecycle> {
        Arc::new(Lifecycle {
            is_unreached: AtomicBool::new(false),
            phase: watch::Sender::new(Phase::Starting),
            active: AtomicUsize::new(0),
            idle: Notify::new(),
            stale_producers: watch::Sender::new(0),
            wait_reason: watch::Sender::new(None),
            fatal_error: watch::Sender::new(None),
            stalled: watch::Sender::new(None),
            withdrawn: watch::Sender::new(false),
            warnings: Warnings::default(),
            tasks: Tasks::default(),
            internal_error: OnceLock::new(),
            #[cfg(feature = "task-faults")]
            injected_panic: watch::Sender::default(),
            close_connections: Notify::new(),
            on_rejection: OnceLock::new(),
        })
    }

    /// Sets the callback that records rejected connections.
    pub fn set_rejection_callback(&self, callback: RejectionCallback) {
        let _ = self.on_rejection.set(callback);
    }

    /// Records that a listener rejected a connection.
    pub(crate) fn connection_rejected(
        &self,
        listener: &'static str,
        peer: SocketAddr,
        reason: &str,
    ) {
        if let Some(callback) = self.on_rejection.get() {
            callback(listener, peer, reason);
        }
    }

    /// The current phase.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Advances to `phase`. Never returns to an earlier phase.
    pub fn enter(&self, phase: Phase) {
        let later = self.phase.send_if_modified(|now| {
            let later = *now < phase;
            *now = phase.max(*now);
            later
        });
        if later {
            tracing::info!(?phase, "broker");
        }
    }

    /// Sets what startup is waiting for from other brokers. `None` clears it.
    pub fn set_wait_reason(&self, description: Option<String>) {
        self.wait_reason.send_if_modified(|known| {
            let changed = *known != description;
            *known = description;
            changed
        });
    }

    /// Describes what startup is waiting for from other brokers.
    pub fn wait_reason(&self) -> Option<String> {
        self.wait_reason.borrow().clone()
    }

    /// Completes when startup is waiting for other brokers.
    pub async fn startup_blocked(&self) {
        let mut waits_for = self.wait_reason.subscribe();
        // The sender lives as long as `self`.
        let _ = waits_for.wait_for(Option::is_some).await;
    }

    /// Completes when startup is no longer waiting for other brokers.
    pub async fn startup_unblocked(&self) {
        let mut waits_for = self.wait_reason.subscribe();
        let _ = waits_for.wait_for(Option::is_none).await;
    }

    /// Records the stalled threads. `None` if there are none.
    pub fn set_stalled(&self, now: Option<String>) {
        match (self.stalled.send_replace(now.clone()), now) {
            (None, Some(description)) => {
                tracing::error!("{description}: the data directory's disk may be unresponsive")
            }
            (Some(_), None) => tracing::info!("no thread is stalled any more"),
            _ => {}
        }
    }

    /// Describes the stalled threads.
    pub fn stalled(&self) -> Option<String> {
        let withdrawn = || self.withdrawn.borrow().then(|| WITHDRAWN.to_owned());
        self.stalled.borrow().clone().or_else(withdrawn)
    }

    pub fn set_withdrawn(&self, now: bool) {
        let changed = (self.withdrawn).send_if_modified(|was| std::mem::replace(was, now) != now);
        match (changed, now) {
            (true, true) => tracing::error!("{WITHDRAWN}"),
            (true, false) => tracing::info!("clients are served again"),
            (false, _) => {}
        }
    }

    /// Completes as soon as the broker is withdrawn or is not, as `wanted`.
    pub fn withdrawn(&self, wanted: bool) -> impl Future<Output = ()> + Send + 'static {
        let mut receiver = self.withdrawn.subscribe();
        async move {
            let _ = receiver.wait_for(|now| *now == wanted).await;
        }
    }

    /// Drains the broker because of a fatal error. Only the first reason is kept.
    pub fn fail(&self, why: &str) {
        let first = self.fatal_error.send_if_modified(|known| {
            let first = known.is_none();
            known.get_or_insert_with(|| why.to_owned());
            first
        });
        if first {
            tracing::error!(why, "the broker is stopping because of a fatal error");
            if self.phase() < Phase::Draining {
                self.enter(Phase::Draining);
            }
        }
    }

    /// Like [`Lifecycle::fail`], for a defect of the broker itself.
    pub(super) fn fail_internally(&self, why: &str) {
        if self.fatal_error().is_none() {
            let _ = self.internal_error.set(why.to_owned());
        }
        self.fail(why);
    }

    /// The fatal error, if it is a defect of the broker itself.
    pub fn internal_error(&self) -> Option<String> {
        self.internal_error.get().cloned()
    }

    /// The fatal error, if any.
    pub fn fatal_error(&self) -> Option<String> {
        self.fatal_error.borrow().clone()
    }

    /// Completes when a fatal error occurs.
    pub async fn failed(&self) {
        let mut fatal_error = self.fatal_error.subscribe();
        // The sender lives as long as `self`.
        let _ = fatal_error.wait_for(Option::is_some).await;
    }

    /// Completes when `phase` is reached. The future borrows nothing, so a stream can store it.
    pub fn reached(&self, phase: Phase) -> impl Future<Output = ()> + Send + 'static {
        let mut receiver = self.phase.subscribe();
        async move {
            // An error means that the broker was dropped, which counts as past every phase.
            let _ = receiver.wait_for(|now| *now >= phase).await;
        }
    }

    /// Counts a call or a stream until the guard is dropped.
    pub fn active(self: &Arc<Self>) -> ActiveCall {
        self.active.fetch_add(1, Ordering::SeqCst);
        ActiveCall(Arc::clone(self))
    }

    /// Counts a producer that still considers this broker a leader. Drop the guard when the
    /// producer disconnects or learns of the new leaders.
    pub fn track_stale_producer(self: &Arc<Self>) -> StaleProducer {
        self.stale_producers.send_modify(|count| *count += 1);
        StaleProducer(Arc::clone(self))
    }

    /// Completes when no client still considers this broker a leader.
    pub async fn all_producers_redirected(&self) {
        let mut stale_producers = self.stale_producers.subscribe();
        // The sender lives as long as `self`.
        let _ = stale_producers.wait_for(|count| *count == 0).await;
    }

    /// Completes when no call is in progress.
    pub async fn idle(&self) {
        loop {
            let notified = self.idle.notified();
            if self.active.load(Ordering::SeqCst) == 0 {
                return;
            }
            notified.await;
        }
    }
}

/// A guard for a call in progress.
pub struct ActiveCall(Arc<Lifecycle>);

impl Drop for ActiveCall {
    fn drop(&mut self) {
        if self.0.active.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}

/// A client that still considers this broker a leader.
pub struct StaleProducer(Arc<Lifecycle>);

impl Drop for StaleProducer {
    fn drop(&mut self) {
        self.0.stale_producers.send_modify(|count| *count -= 1);
    }
}

const WITHDRAWN: &str = "the disk does not respond, so clients are sent to other brokers";

/// The status message of a broker that no peer connects to.
pub const UNREACHED: &str = "this broker reaches other brokers, but none of them connects to it: see listen.peer_advertise, and this host's firewall";
