//! The latest [`EVENTS_MAX`] events on this broker, numbered in order: elections won, brokers going
//! up or down, and operator actions.
//!
//! The new leader records an election once it has committed in its term, so each election appears
//! once per cluster, with the partition's downtime. Liveness events reflect each broker's own view.
//!
//! **Invariants.** Sequence numbers are consecutive and restart at 1 with the process.
//! [`EventsSince::oldest`] reveals overwritten events.
//!
//! Events are kept only in memory, and nothing depends on them.

mod metadata;

use std::collections::VecDeque;

use timberline_runtime::sync::Mutex;
use timberline_state::metadata::table::{OperationKind, OperationResult};
use tokio::sync::watch;
use uuid::Uuid;

use crate::clock;

pub use metadata::MetadataBaseline;
pub use timberline_replica::{Election, Reason};

/// Maximum number of events retained. The oldest is evicted first.
pub const EVENTS_MAX: usize = 1024;

/// The event's type and details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// This broker became the leader of a partition.
    LeaderElected {
        /// The topic name, or the topic ID if this broker does not know the name yet.
        topic: String,
        partition: i32,
        election: Election,
    },
    /// This broker became the controller (the metadata leader).
    MetadataLeaderElected { election: Election },
    /// Another broker disconnected.
    BrokerDown { broker: i32 },
    /// Another broker connected.
    BrokerUp { broker: i32 },
    /// A broker is giving up leadership because it is stopping or being drained.
    Draining { broker: i32 },
    /// A broker's replicas are being moved away.
    Decommissioning { broker: i32 },
    /// A broker became active again.
    Active { broker: i32 },
    /// A broker was removed from the cluster.
    Removed { broker: i32 },
    /// An operation began or ended.
    Operation {
        id: Uuid,
        operation_kind: OperationKind,
        broker: Option<i32>,
        /// Topic and partition.
        partition: Option<(Uuid, i32)>,
        /// The result, or `None` if the event marks the start of the operation.
        ended: Option<OperationResult>,
    },
}

/// A recorded event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub seq: u64,
    /// When the event was recorded, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    pub kind: Kind,
}

/// The events after a sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventsSince {
    /// The events, oldest first.
    pub events: Vec<Event>,
    /// Sequence number of the oldest retained event, or of the next event if there are none. A
    /// reader whose position is below `oldest - 1` has missed events.
    pub oldest: u64,
}

/// The newest events.
pub struct Events {
    ring: Mutex<VecDeque<Event>>,
    /// Sequence number of the latest event, or 0 if there is none.
    newest: watch::Sender<u64>,
}

impl Default for Events {
    fn default() -> Events {
        Events {
            ring: Mutex::default(),
            newest: watch::Sender::new(0),
        }
    }
}

impl Events {
    /// Records an event with the current time. Does not block.
    pub fn record(&self, kind: Kind) {
        tracing::debug!(?kind, "event");
        let mut ring = self.ring.lock();
        let seq = *self.newest.borrow() + 1;
        if ring.len() == EVENTS_MAX {
            ring.pop_front();
        }
        ring.push_back(Event {
            seq,
            at_ms: clock::now_ms(),
            kind,
        });
        // Publish under the lock to keep sequence numbers in order.
        self.newest.send_replace(seq);
    }

    /// Returns the events with sequence numbers above `seq`.
    pub fn since(&self, seq: u64) -> EventsSince {
        let ring = self.ring.lock();
        let next = *self.newest.borrow() + 1;
        let oldest = ring.front().map_or(next, |event| event.seq);
        let skipped = usize::try_from((seq + 1).saturating_sub(oldest)).unwrap_or(usize::MAX);
        EventsSince {
            events: ring.iter().skip(skipped).cloned().collect(),
            oldest,
        }
    }

    /// Subscribes to the sequence number of the latest event.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn down(broker: i32) -> Kind {
        Kind::BrokerDown { broker }
    }

    #[test]
    fn the_newest_events_are_retained_in_order_and_gaps_are_detectable() {
        let events = Events::default();
        let none = EventsSince {
            events: Vec::new(),
            oldest: 1,
        };
        assert_eq!(events.since(0), none);
        let count = EVENTS_MAX as u64 + 3;
        for n in 1..=count {
            events.record(down(n as i32));
        }
        let since = events.since(0);
        assert_eq!((since.oldest, since.events.len()), (4, EVENTS_MAX));
        let numbers: Vec<u64> = since.events.iter().map(|event| event.seq).collect();
        assert_eq!(numbers, Vec::from_iter(4..=count));
        assert!(
            since
                .events
                .iter()
                .all(|event| event.kind == down(event.seq as i32))
        );
        let last = events.since(count - 1);
        assert_eq!((last.oldest, last.events.len()), (4, 1));
        assert_eq!(events.since(count).events, []);
        assert_eq!(events.since(u64::MAX - 1).events, []);
    }

    #[tokio::test]
    async fn the_next_event_wakes_waiters() {
        let events = std::sync::Arc::new(Events::default());
        let mut newest = events.newest();
        let recorder = std::sync::Arc::clone(&events);
        let waits = tokio::spawn(async move {
            newest.changed().await.unwrap();
            *newest.borrow()
        });
        tokio::task::yield_now().await;
        recorder.record(down(7));
        assert_eq!(waits.await.unwrap(), 1);
    }
}
