//! The record type that applications send.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use timberline_record::TraceParent;

/// A record to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerRecord {
    /// The topic name. Clone one `Arc` per topic to avoid an allocation per record.
    pub topic: Arc<str>,
    /// The partition. If `None`, the producer's partitioner chooses it.
    pub partition: Option<i32>,
    /// The key. `None` is a null key, not an empty one.
    pub key: Option<Bytes>,
    /// The value. `None` is a null value (a tombstone in a compacted topic), not an empty one.
    pub value: Option<Bytes>,
    /// The headers in order. Keys may repeat.
    pub headers: Vec<(String, Option<Bytes>)>,
    /// The timestamp in milliseconds since the Unix epoch, or `None` for the current time.
    pub timestamp_ms: Option<i64>,
    /// Overrides the producer's
    /// [`delivery_timeout`](crate::ProducerOptions#structfield.delivery_timeout). A record that
    /// expires before it is sent was not written. If it expires later, its outcome is unknown and
    /// the producer bumps its epoch. Records with different timeouts never share a batch.
    pub delivery_timeout: Option<Duration>,
}

impl ProducerRecord {
    /// An empty record: null key, null value.
    pub fn new(topic: impl Into<Arc<str>>) -> Self {
        ProducerRecord {
            topic: topic.into(),
            partition: None,
            key: None,
            value: None,
            headers: Vec::new(),
            timestamp_ms: None,
            delivery_timeout: None,
        }
    }

    /// Creates a record with a value and no key.
    pub fn value(topic: impl Into<Arc<str>>, value: impl Into<Bytes>) -> Self {
        ProducerRecord::new(topic).with_value(value)
    }

    /// Creates a record with a key and a value.
    pub fn keyed(
        topic: impl Into<Arc<str>>,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Self {
        ProducerRecord::new(topic).with_key(key).with_value(value)
    }

    /// Sets the key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the value.
    #[must_use]
    pub fn with_value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Sets the partition.
    #[must_use]
    pub fn with_partition(mut self, partition: i32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Appends a header with a value.
    #[must_use]
    pub fn with_header_value(self, key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.with_header(key, Some(value.into()))
    }

    /// Appends a header whose value may be null.
    #[must_use]
    pub fn with_header(mut self, key: impl Into<String>, value: Option<Bytes>) -> Self {
        self.headers.push((key.into(), value));
        self
    }

    /// Makes the record part of a trace: appends the header `traceparent`.
    #[must_use]
    pub fn with_traceparent(self, parent: TraceParent) -> Self {
        self.with_header(TraceParent::KEY, Some(parent.to_value()))
    }

    /// Sets how long the record may take to be acknowledged.
    #[must_use]
    pub fn with_delivery_timeout(mut self, timeout: Duration) -> Self {
        self.delivery_timeout = Some(timeout);
        self
    }

    /// Sets the timestamp, milliseconds since the Unix epoch.
    #[must_use]
    pub fn with_timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }
}
