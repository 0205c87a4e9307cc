//! Where the broker stands between start and stop, and how many calls are under way.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, watch};

use crate::warnings::Warnings;

/// The phases, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Recovering; nothing is served yet.
    Starting,
    /// Calls are served.
    Serving,
    /// Not ready, and health checks are told so; calls are served while what is led here goes to others.
    HandingOver,
    /// New calls are refused, streams are told to go.
    Draining,
    /// Nothing is served any more.
    Stopped,
}

/// Shared by everything that starts or ends with the broker.
pub struct Lifecycle {
    phase: watch::Sender<Phase>,
    active: AtomicUsize,
    idle: Notify,
    /// Clients that write here and were not told that others lead.
    unaware: watch::Sender<usize>,
    /// What a start waits for that only other brokers can bring.
    waits_for: watch::Sender<Option<String>>,
    /// Why the broker can't go on, although nobody stopped it.
    given_up: watch::Sender<Option<String>>,
    /// Which of its loops do not turn.
    stalled: watch::Sender<Option<String>>,
    /// What is amiss while it serves.
    pub warnings: Warnings,
    /// Rung once, when connections that are still open must go.
    pub hang_up: Notify,
    /// Who writes down that a listener refused a connection, once there is somebody.
    refused: OnceLock<NoteRefused>,
}

/// Takes the key of the listener, who came, and why it was refused.
type NoteRefused = Box<dyn Fn(&'static str, SocketAddr, &str) + Send + Sync>;

impl Lifecycle {
    /// Before the start.
    pub fn new() -> Arc<Lifecycle> {
        Arc::new(Lifecycle {
            phase: watch::Sender::new(Phase::Starting),
            active: AtomicUsize::new(0),
            idle: Notify::new(),
            unaware: watch::Sender::new(0),
            waits_for: watch::Sender::new(None),
            given_up: watch::Sender::new(None),
            stalled: watch::Sender::new(None),
            warnings: Warnings::default(),
            hang_up: Notify::new(),
            refused: OnceLock::new(),
        })
    }

    /// Names who writes down that a listener refused a connection.
    pub(crate) fn note_refused(&self, note: NoteRefused) {
        let _ = self.refused.set(note);
    }

    /// A listener refused a connection.
    pub(crate) fn connection_refused(&self, listener: &'static str, peer: SocketAddr, why: &str) {
        if let Some(note) = self.refused.get() {
            note(listener, peer, why);
        }
    }

    /// Where it stands.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Goes on to a phase; there is no way back.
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

    /// Says what a start waits for that only other brokers can bring; `None`: nothing any more.
    pub fn wait_for(&self, what: Option<String>) {
        self.waits_for.send_if_modified(|known| {
            let changed = *known != what;
            *known = what;
            changed
        });
    }

    /// What a start waits for that only other brokers can bring, in words.
    pub fn waits_for(&self) -> Option<String> {
        self.waits_for.borrow().clone()
    }

    /// Ends when a start waits for other brokers.
    pub async fn waits(&self) {
        let mut waits_for = self.waits_for.subscribe();
        // The sender lives as long as this.
        let _ = waits_for.wait_for(Option::is_some).await;
    }

    /// Ends when it does not wait for them any more.
    pub async fn waits_no_more(&self) {
        let mut waits_for = self.waits_for.subscribe();
        let _ = waits_for.wait_for(Option::is_none).await;
    }

    /// Says which loops do not turn; `None`: all do.
    pub(crate) fn set_stalled(&self, now: Option<String>) {
        match (self.stalled.send_replace(now.clone()), now) {
            (None, Some(what)) => {
                tracing::error!("{what}: the data directory's disk may be unresponsive")
            }
            (Some(_), None) => tracing::info!("no thread is stalled any more"),
            _ => {}
        }
    }

    /// Which loops do not turn, in words.
    pub(crate) fn stalled(&self) -> Option<String> {
        self.stalled.borrow().clone()
    }

    /// The broker can't go on: clients are told to go, and whoever runs it hears why. Only the first reason counts.
    pub fn give_up(&self, why: &str) {
        let first = self.given_up.send_if_modified(|known| {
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

    /// Why it gave up, if it did.
    pub fn why_given_up(&self) -> Option<String> {
        self.given_up.borrow().clone()
    }

    /// Ends when the broker has given up.
    pub async fn gave_up(&self) {
        let mut given_up = self.given_up.subscribe();
        // The sender lives as long as this.
        let _ = given_up.wait_for(Option::is_some).await;
    }

    /// Ends when `phase` is reached. Owns what it needs, so that a stream can keep it.
    pub fn reached(&self, phase: Phase) -> impl Future<Output = ()> + Send + 'static {
        let mut receiver = self.phase.subscribe();
        async move {
            // An error means that the broker is gone altogether: that is later than any phase.
            let _ = receiver.wait_for(|now| *now >= phase).await;
        }
    }

    /// Counts a call or a stream until the guard is dropped.
    pub fn active(self: &Arc<Self>) -> Active {
        self.active.fetch_add(1, Ordering::SeqCst);
        Active(Arc::clone(self))
    }

    /// Counts a client that writes here, until the guard is dropped: the client is gone, or was told that others lead.
    pub fn unaware(self: &Arc<Self>) -> Unaware {
        self.unaware.send_modify(|count| *count += 1);
        Unaware(Arc::clone(self))
    }

    /// Ends when no client takes this broker for a leader any more.
    pub async fn all_aware(&self) {
        let mut unaware = self.unaware.subscribe();
        // The sender lives as long as this.
        let _ = unaware.wait_for(|count| *count == 0).await;
    }

    /// Ends when no call is under way.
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

/// A call under way.
pub struct Active(Arc<Lifecycle>);

impl Drop for Active {
    fn drop(&mut self) {
        if self.0.active.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}

/// A client that takes this broker for a leader.
pub struct Unaware(Arc<Lifecycle>);

impl Drop for Unaware {
    fn drop(&mut self) {
        self.0.unaware.send_modify(|count| *count -= 1);
    }
}
