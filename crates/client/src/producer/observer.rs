//! Per-batch callbacks for producer metrics.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;

/// Receives an event when a batch is sent, acknowledged or fails. Intended for metrics.
///
/// Methods run on the producer's background task and must return quickly. The default
/// implementations do nothing.
pub trait ProducerObserver: Send + Sync {
    /// Called each time a batch is sent, including retries.
    fn batch_sent(&self, batch: &BatchInfo<'_>) {
        let _ = batch;
    }

    /// Called when a batch is acknowledged. `took` is measured from the `send` of its first record.
    fn batch_acknowledged(&self, batch: &BatchInfo<'_>, took: Duration) {
        let _ = (batch, took);
    }

    /// Called when all records of a batch have failed.
    fn batch_failed(&self, batch: &BatchInfo<'_>, error: &Error) {
        let _ = (batch, error);
    }
}

/// A batch, as observers see it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BatchInfo<'a> {
    /// The topic's name.
    pub topic: &'a str,
    /// The partition.
    pub partition: i32,
    /// The number of records.
    pub records: u32,
    /// The encoded size in bytes, after any compression.
    pub bytes: usize,
}

/// An optional producer observer. The default is none.
#[derive(Clone, Default)]
pub struct Observer(pub(crate) Vec<Arc<dyn ProducerObserver>>);

impl Observer {
    /// Wraps an observer.
    pub fn new(observer: impl ProducerObserver + 'static) -> Observer {
        Observer(vec![Arc::new(observer)])
    }

    /// Wraps a shared observer.
    pub fn shared(observer: Arc<dyn ProducerObserver>) -> Observer {
        Observer(vec![observer])
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Observer({})", self.0.len())
    }
}
