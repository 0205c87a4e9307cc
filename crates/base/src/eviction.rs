//! Makes room in a full listener by closing the connection that has been quiet for the longest time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use timberline_runtime::sync::Mutex;
use tokio::sync::Notify;

/// The connections of one listener.
#[derive(Default)]
pub(super) struct Evictable {
    /// Counts reads and writes, which orders them without a clock.
    events: Arc<AtomicU64>,
    connections: Mutex<Vec<Weak<Activity>>>,
}

/// One connection's last use.
pub(super) struct Activity {
    events: Arc<AtomicU64>,
    last_event: AtomicU64,
    pub(super) evicted: Notify,
}

impl Activity {
    pub(super) fn note(&self) {
        let event = self.events.fetch_add(1, Ordering::Relaxed);
        self.last_event.store(event, Ordering::Relaxed);
    }
}

impl Evictable {
    pub(super) fn add(&self) -> Arc<Activity> {
        let activity = Arc::new(Activity {
            events: Arc::clone(&self.events),
            last_event: AtomicU64::new(0),
            evicted: Notify::new(),
        });
        activity.note();
        let mut connections = self.connections.lock();
        connections.retain(|known| known.strong_count() > 0);
        connections.push(Arc::downgrade(&activity));
        activity
    }

    pub(super) fn evict_one(&self) {
        let connections = self.connections.lock();
        let open = connections.iter().filter_map(Weak::upgrade);
        if let Some(quiet) = open.min_by_key(|at| at.last_event.load(Ordering::Relaxed)) {
            // If it does not close, the next call chooses another.
            quiet.note();
            quiet.evicted.notify_one();
        }
    }
}
