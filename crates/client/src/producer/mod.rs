//! The producer.
//!
//! [`Producer::send`] encodes a record directly into its partition's open batch (`accumulator`).
//! The `driver` task closes batches, sends them on one `stream` per broker and reports outcomes
//! (`delivery`, `failures`, `recipients`). The I/O-free state machine in `core` decides when to send,
//! retry and fail, and documents those rules.
//!
//! A record that times out before its batch gets a sequence number was not written. After that, its
//! outcome is unknown, and the partition continues under a new epoch so that the sequence gap does
//! not block it.

mod accumulator;
pub(crate) mod core;
mod delayed;
mod delivery;
mod driver;
mod failures;
pub(crate) mod observer;
mod partitioner;
mod recipients;
mod record;
mod shared;
mod stream;
pub(crate) mod traced;

#[cfg(test)]
mod simulation;

use std::sync::Arc;

pub use delivery::{Delivery, RecordMetadata};
pub use observer::{BatchInfo, Observer, ProducerObserver};
pub use partitioner::{Partitioner, Partitioning};
pub use record::ProducerRecord;
pub use traced::TraceSource;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::ProducerOptions;
use shared::Shared;

/// Sends records. Clones share the buffer, connections and producer ID. If the last clone is
/// dropped without [`close`](Self::close), buffered records are still delivered in the background
/// as long as the runtime is running.
pub struct Producer {
    handle: Arc<Handle>,
    sender: recipients::Sender,
}

impl std::fmt::Debug for Producer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Producer")
            .field("buffered_bytes", &self.buffered_bytes())
            .finish_non_exhaustive()
    }
}

impl Clone for Producer {
    fn clone(&self) -> Producer {
        Producer {
            handle: Arc::clone(&self.handle),
            sender: recipients::Sender::default(),
        }
    }
}

/// Starts closing the producer when its last clone is dropped.
struct Handle {
    shared: Arc<Shared>,
    delay_topics: delayed::DelayTopics,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.begin_close();
    }
}

/// A record that the producer did not accept, and the reason.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct TrySendError {
    /// The record, unchanged.
    pub record: ProducerRecord,
    /// [`Error::BufferFull`], [`Error::TopicNotReady`], [`Error::InvalidRecord`] or
    /// [`Error::Closed`].
    pub error: Error,
}

impl Producer {
    /// Returns the shared state, for use by transactions.
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }

    pub(crate) fn start(client: Client, mut options: ProducerOptions) -> Producer {
        let metrics = client.options().metrics.as_ref();
        options
            .observer
            .0
            .extend(metrics.map(|metrics| metrics.producer()));
        let (commands, received) = driver::commands();
        let shared = Arc::new(Shared::new(client, options, commands));
        tokio::spawn(driver::Driver::new(shared.clone(), received).run());
        Producer {
            handle: Arc::new(Handle {
                shared,
                delay_topics: Default::default(),
            }),
            sender: recipients::Sender::default(),
        }
    }

    /// Appends a record to its partition's batch. Waits only for buffer space and, for the first
    /// record of a topic, for the topic's metadata. Records of one partition are written in the
    /// order in which their `send` futures complete.
    ///
    /// Cancel-safe: if the future is dropped before it completes, the record is not sent. Dropping
    /// the [`Delivery`] does not cancel the send.
    ///
    /// # Errors
    /// [`Error::InvalidRecord`], [`Error::Closed`], `UNKNOWN_TOPIC`, `UNKNOWN_PARTITION`, and
    /// errors from fetching metadata.
    pub async fn send(&self, record: ProducerRecord) -> Result<Delivery> {
        let shared = &self.handle.shared;
        let record = shared.traced(&record);
        let size = shared.size_of(&record)?;
        let topic = match shared.topic(&record.topic) {
            Some(topic) => topic,
            None => shared.resolve(&record.topic).await?,
        };
        let topic = match record.partition {
            Some(partition) => shared.ensure_partition(topic, partition).await?,
            None => topic,
        };
        if !shared.try_reserve(size)? {
            shared.reserve(size).await?;
        }
        shared.append(&topic, &record, size, &self.sender)
    }

    /// Like [`send`](Self::send), but does not wait. Fails if the buffer is full or the topic's
    /// metadata is not loaded yet (see [`prepare`](Self::prepare)).
    ///
    /// # Errors
    /// The error contains the unsent record and the cause.
    #[allow(
        clippy::result_large_err,
        reason = "the record is returned by value so that the caller can retry without copying"
    )]
    pub fn try_send(&self, record: ProducerRecord) -> Result<Delivery, TrySendError> {
        match self.try_append(&record) {
            Ok(delivery) => Ok(delivery),
            Err(error) => Err(TrySendError { record, error }),
        }
    }

    fn try_append(&self, record: &ProducerRecord) -> Result<Delivery> {
        let shared = &self.handle.shared;
        let record = shared.traced(record);
        let size = shared.size_of(&record)?;
        let Some(topic) = shared.topic(&record.topic) else {
            return Err(Error::TopicNotReady {
                topic: record.topic.to_string(),
            });
        };
        if !shared.try_reserve(size)? {
            return Err(Error::BufferFull);
        }
        shared.append(&topic, &record, size, &self.sender)
    }

    /// Loads a topic's metadata, so that the first record does not have to wait for it.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, and errors from fetching metadata.
    pub async fn prepare(&self, topic: &str) -> Result<()> {
        let shared = &self.handle.shared;
        if shared.topic(topic).is_none() {
            shared.resolve(topic).await?;
        }
        Ok(())
    }

    /// Sends buffered records without lingering, and waits until all records sent before this call
    /// are acknowledged or have failed.
    ///
    /// Cancel-safe: sending continues, and the next call reports any failure.
    ///
    /// # Errors
    /// The first failure among the records sent before this call, by any clone. A failure is omitted
    /// if the record's [`Delivery`] or an earlier `flush` had already reported it. For the task
    /// and the clone that sent the record, only their own `flush` counts.
    pub async fn flush(&self) -> Result<()> {
        self.handle.shared.flush().await?.report(&self.sender)
    }

    /// Stops accepting records on all clones, delivers buffered records within the delivery
    /// timeout, and closes the streams.
    ///
    /// Cancel-safe: work already started continues.
    ///
    /// # Errors
    /// See [`flush`](Self::flush).
    pub async fn close(self) -> Result<()> {
        let shared = self.handle.shared.clone();
        let mut flushed = shared.flush().await?;
        shared.begin_close();
        shared.closed().await;
        // Other clones may have sent records during the flush.
        flushed.earlier = shared.failures.unknown();
        flushed.report(&self.sender)
    }

    /// Returns the size of the accepted records that have not yet been acknowledged or failed,
    /// including a small per-record overhead. Never exceeds
    /// [`buffer_bytes`](crate::ProducerOptions#structfield.buffer_bytes).
    pub fn buffered_bytes(&self) -> usize {
        self.handle.shared.buffered_bytes()
    }
}
