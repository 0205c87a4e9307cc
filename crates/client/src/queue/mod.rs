//! [`QueueConsumer`]: a worker of a queue.
//!
//! `streams` receives records from the brokers, `acknowledger` sends the verdicts, and `shared` is
//! the state between them and the application.

mod acknowledger;
mod record;
mod shared;
mod streams;

use std::sync::Arc;

use tokio::task::JoinHandle;

pub use self::record::QueueRecord;
use self::shared::{Lease, Shared};
use crate::client::Client;
use crate::error::Result;
use crate::options::{builders, ensure};

/// Options of a queue's worker. Retries, dead letters and ordering are settings of the queue; see
/// [`Admin::alter_queue_config`](crate::Admin::alter_queue_config).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueueOptions {
    /// The queue's group ID.
    pub group: String,
    /// The topics to read; they must exist.
    pub topics: Vec<String>,
    /// How many records to request from each broker when none is buffered, from 1 to 10,000. The
    /// default of 1 spreads slow jobs evenly; raise it for many short ones.
    pub prefetch: u32,
}

impl QueueOptions {
    /// Creates options for a worker of the queue `group` on one topic.
    pub fn new(group: impl Into<String>, topic: impl Into<String>) -> QueueOptions {
        QueueOptions {
            group: group.into(),
            topics: vec![topic.into()],
            prefetch: 1,
        }
    }

    builders! {
        prefetch: u32,
    }

    /// Sets [`topics`](Self#structfield.topics).
    #[must_use]
    pub fn topics<S: Into<String>>(mut self, topics: impl IntoIterator<Item = S>) -> Self {
        self.topics = topics.into_iter().map(Into::into).collect();
        self
    }

    fn check(&self) -> Result<()> {
        ensure(!self.topics.is_empty(), "topics", "must name a topic")?;
        ensure(
            (1..=10_000).contains(&self.prefetch),
            "prefetch",
            "must be from 1 to 10,000",
        )
    }
}

/// A worker of a queue. Tasks may share it, and call [`next`](Self::next) concurrently.
///
/// A record that has waited in the buffer for a quarter of a second returns to the queue without
/// using an attempt, so a busy worker does not keep records from idle ones. Dropping the worker
/// closes it once its records are acknowledged or dropped.
pub struct QueueConsumer {
    lease: Arc<Lease>,
    driver: JoinHandle<()>,
}

impl std::fmt::Debug for QueueConsumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("QueueConsumer")
            .field(&self.lease.0.options)
            .finish()
    }
}

impl Client {
    /// Creates a worker, which connects in the background and creates the queue if necessary.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// [`Error::InvalidOption`](crate::Error::InvalidOption), `UNKNOWN_TOPIC`.
    pub async fn queue_consumer(&self, options: QueueOptions) -> Result<QueueConsumer> {
        options.check()?;
        let addresses = streams::addresses(self, &options.topics).await?;
        let (shared, acknowledgements) = Shared::new(self.clone(), options);
        let driver = tokio::spawn(streams::drive(
            Arc::clone(&shared),
            addresses,
            acknowledgements,
        ));
        let lease = Arc::new(Lease(shared));
        Ok(QueueConsumer { lease, driver })
    }
}

impl QueueConsumer {
    /// Waits for a record. Broker failures are retried without limit.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// A permanent error, such as `PERMISSION_DENIED`, `UNKNOWN_TOPIC` or `WRONG_GROUP_TYPE`. Later
    /// calls return it too.
    pub async fn next(&self) -> Result<QueueRecord> {
        let received = self.lease.0.next().await?;
        Ok(QueueRecord::new(received, &self.lease))
    }

    /// Returns buffered records and closes the connections. Records that the application still
    /// holds are released without back-off.
    ///
    /// If the future is dropped, closing continues in the background.
    pub async fn close(self) {
        self.lease.0.close();
        let _ = self.driver.await;
    }
}
