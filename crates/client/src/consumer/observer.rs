//! Callbacks for consumer metrics.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, HandlerError};
use crate::producer::observer::{BatchInfo, ProducerObserver};

/// Receives the events of a consumer, a group consumer or [`Client::process`](crate::Client::process). Intended
/// for metrics; see [`ConsumerOptions::observer`](crate::ConsumerOptions::observer).
///
/// Methods run on the consumer's tasks, and must return quickly and not panic. The default implementations do
/// nothing.
pub trait ConsumerObserver: Send + Sync {
    /// Called when the consumer begins to return a batch, and again if a seek or a pause makes it fetch the
    /// batch again.
    fn batch_received(&self, batch: &BatchInfo<'_>) {
        let _ = batch;
    }

    /// Called every few seconds for each partition of a group member whose leader responds. `lag` is the number of
    /// offsets from the first record that the application has not finished to the partition's end.
    fn lag_measured(&self, topic: &str, partition: i32, lag: i64) {
        let _ = (topic, partition, lag);
    }

    /// Called with the number of partitions that a group member holds, whenever it gains or loses some.
    fn assignment_changed(&self, partitions: usize) {
        let _ = partitions;
    }

    /// Called when the coordinator has stored an offset, unless a transaction commits it.
    fn offset_committed(&self, topic: &str, partition: i32, offset: i64) {
        let _ = (topic, partition, offset);
    }

    /// Called when an attempt to commit has failed, even if it will be retried.
    fn commit_failed(&self, error: &Error) {
        let _ = error;
    }

    /// Called when a handler has succeeded.
    fn record_handled(&self, topic: &str, partition: i32, took: Duration) {
        let _ = (topic, partition, took);
    }

    /// Called for each attempt in which a handler has failed or panicked.
    fn handler_failed(&self, topic: &str, partition: i32, error: &HandlerError) {
        let _ = (topic, partition, error);
    }

    /// Called when the dead letter of a record of this partition is stored.
    fn dead_letter_written(&self, topic: &str, partition: i32) {
        let _ = (topic, partition);
    }

    /// Called with each failure while the handlers wait for their dependency, and with `None` when they
    /// no longer do.
    fn wait_changed(&self, error: Option<&HandlerError>) {
        let _ = error;
    }
}

/// The application's observer, and the client's metrics.
#[derive(Clone, Default)]
pub(crate) struct Observers(pub(crate) Vec<Arc<dyn ConsumerObserver>>);

impl Observers {
    pub(crate) fn notify(&self, event: impl Fn(&dyn ConsumerObserver)) {
        self.0.iter().for_each(|observer| event(&**observer));
    }
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Observers({})", self.0.len())
    }
}

/// Observes all producers and consumers of a client.
pub(crate) trait ClientObserver: Send + Sync + fmt::Debug {
    fn producer(&self) -> Arc<dyn ProducerObserver>;
    /// `group` is empty for a consumer without one.
    fn consumer(&self, group: &str) -> Arc<dyn ConsumerObserver>;
}
