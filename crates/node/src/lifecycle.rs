//! The broker's lifecycle phase and its count of active calls.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, watch};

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
    phase: watch::Sender<Phase>,
    active: AtomicUsize,
    idle: Notify,
    /// The number of producers not yet notified of the new leaders.
    unaware: watch::Sender<usize>,
    /// What startup is waiting for from other brokers.
    waits_for: watch::Sender<Option<String>>,
    /// The fatal error that is stopping the broker.
    fatal_error: watch::Sender<Option<String>>,
    /// A description of the stalled threads.
    stalled: watch::Sender<Option<String>>,
    /// Current warnings.
    pub warnings: Warnings,
    /// Signaled once, to close all remaining connections.
    pub hang_up: Notify,
    /// The callback that records rejected connections.
    refused: OnceLock<NoteRefused>,
}

/// Receives the listener's key, the client address and the reason for rejection.
type NoteRefused = Box<dyn Fn(&'static str, SocketAddr, &str) + Send + Sync>;

impl Lifecycle {
    /// Creates a lifecycle in the starting phase.
    pub fn new() -> Arc<Lifecycle> {
        Arc::new(Lifecycle {
            phase: watch::Sender::new(Phase::Starting),
            active: AtomicUsize::new(0),
            idle: Notify::new(),
            unaware: watch::Sender::new(0),
            waits_for: watch::Sender::new(None),
            fatal_error: watch::Sender::new(None),
            stalled: watch::Sender::new(None),
            warnings: Warnings::default(),
            hang_up: Notify::new(),
            refused: OnceLock::new(),
        })
    }

    /// Sets the callback that records rejected connections.
    pub(crate) fn note_refused(&self, note: NoteRefused) {
        let _ = self.refused.set(note);
    }

    /// Records that a listener rejected a connection.
    pub(crate) fn connection_refused(&self, listener: &'static str, peer: SocketAddr, why: &str) {
        if let Some(note) = self.refused.get() {
            note(listener, peer, why);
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
    pub fn wait_for(&self, what: Option<String>) {
        self.waits_for.send_if_modified(|known| {
            let changed = *known != what;
            *known = what;
            changed
        });
    }

    /// Describes what startup is waiting for from other brokers.
    pub fn waits_for(&self) -> Option<String> {
        self.waits_for.borrow().clone()
    }

    /// Completes when startup is waiting for other brokers.
    pub async fn waits(&self) {
        let mut waits_for = self.waits_for.subscribe();
        // The sender lives as long as `self`.
        let _ = waits_for.wait_for(Option::is_some).await;
    }

    /// Completes when startup is no longer waiting for other brokers.
    pub async fn waits_no_more(&self) {
        let mut waits_for = self.waits_for.subscribe();
        let _ = waits_for.wait_for(Option::is_none).await;
    }

    /// Records the stalled threads. `None` if there are none.
    pub(crate) fn set_stalled(&self, now: Option<String>) {
        match (self.stalled.send_replace(now.clone()), now) {
            (None, Some(what)) => {
                tracing::error!("{what}: the data directory's disk may be unresponsive")
            }
            (Some(_), None) => tracing::info!("no thread is stalled any more"),
            _ => {}
        }
    }

    /// Describes the stalled threads.
    pub(crate) fn stalled(&self) -> Option<String> {
        self.stalled.borrow().clone()
    }

    /// Drains the broker because of a fatal error. Only the first reason is kept.
    pub fn give_up(&self, why: &str) {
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

    /// The fatal error, if any.
    pub fn abandonment_reason(&self) -> Option<String> {
        self.fatal_error.borrow().clone()
    }

    /// Completes when a fatal error occurs.
    pub async fn gave_up(&self) {
        let mut given_up = self.fatal_error.subscribe();
        // The sender lives as long as `self`.
        let _ = given_up.wait_for(Option::is_some).await;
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
    pub fn active(self: &Arc<Self>) -> Active {
        self.active.fetch_add(1, Ordering::SeqCst);
        Active(Arc::clone(self))
    }

    /// Counts a producer that still considers this broker a leader. Drop the guard when the
    /// producer disconnects or learns of the new leaders.
    pub fn unaware(self: &Arc<Self>) -> Unaware {
        self.unaware.send_modify(|count| *count += 1);
        Unaware(Arc::clone(self))
    }

    /// Completes when no client still considers this broker a leader.
    pub async fn all_aware(&self) {
        let mut unaware = self.unaware.subscribe();
        // The sender lives as long as `self`.
        let _ = unaware.wait_for(|count| *count == 0).await;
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
pub struct Active(Arc<Lifecycle>);

impl Drop for Active {
    fn drop(&mut self) {
        if self.0.active.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}

/// A client that still considers this broker a leader.
pub struct Unaware(Arc<Lifecycle>);

impl Drop for Unaware {
    fn drop(&mut self) {
        self.0.unaware.send_modify(|count| *count -= 1);
    }
}
