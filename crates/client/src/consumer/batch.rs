//! The records and batches that consumers return.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use timberline_record::{Batch, Header, Limits, Record, Records, TraceParent};

use crate::error::{Error, Result};
use crate::ids::TopicId;

/// A record that was read. Key, value and header values share the memory of their batch.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumedRecord {
    /// The topic's name.
    pub topic: Arc<str>,
    /// Distinguishes the topic from a recreated topic of the same name.
    pub topic_id: TopicId,
    /// The partition.
    pub partition: i32,
    /// The record's offset.
    pub offset: i64,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The key, or `None` for a null key.
    pub key: Option<Bytes>,
    /// The value, or `None` for a null value.
    pub value: Option<Bytes>,
    /// The headers in order. Keys may repeat. Invalid UTF-8 in keys is replaced;
    /// [`BatchRecord::headers`] returns the raw bytes.
    pub headers: Vec<(String, Option<Bytes>)>,
}

impl ConsumedRecord {
    /// A record without key, value and headers, for tests of code that takes records.
    pub fn new(topic: impl Into<Arc<str>>, partition: i32, offset: i64) -> ConsumedRecord {
        ConsumedRecord {
            topic: topic.into(),
            topic_id: TopicId::default(),
            partition,
            offset,
            timestamp_ms: 0,
            key: None,
            value: None,
            headers: Vec::new(),
        }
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

    /// Appends a header.
    #[must_use]
    pub fn with_header_value(mut self, key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((key.into(), Some(value.into())));
        self
    }

    /// The value of the last header with this key. `None` if there is none, or its value is null.
    pub fn header(&self, key: &str) -> Option<&[u8]> {
        let (_, value) = self.headers.iter().rfind(|(name, _)| name == key)?;
        value.as_deref()
    }

    /// The size of the key, the value and the headers' values.
    pub(crate) fn data_bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(_, value)| value);
        let all = headers.chain([&self.key, &self.value]);
        all.flatten().map(Bytes::len).sum()
    }

    /// Copies the data out of the batch's memory.
    pub(crate) fn detached(mut self) -> ConsumedRecord {
        let mut copy = BytesMut::with_capacity(self.data_bytes());
        let headers = self.headers.iter_mut().map(|(_, value)| value);
        for data in headers.chain([&mut self.key, &mut self.value]).flatten() {
            copy.extend_from_slice(data);
            *data = copy.split().freeze();
        }
        self
    }

    /// Parses the first `traceparent` header, if any.
    pub fn traceparent(&self) -> Option<TraceParent> {
        let mut headers = self.headers.iter();
        let (_, value) = headers.find(|(key, _)| key == TraceParent::KEY)?;
        TraceParent::parse(value.as_deref()?)
    }

    pub(crate) fn decoded(
        topic: &Arc<str>,
        topic_id: [u8; 16],
        partition: i32,
        record: Record,
    ) -> ConsumedRecord {
        let header = |header: Header| {
            (
                String::from_utf8_lossy(&header.key).into_owned(),
                header.value,
            )
        };
        ConsumedRecord {
            topic: topic.clone(),
            topic_id: TopicId(topic_id),
            partition,
            offset: record.offset,
            timestamp_ms: record.timestamp,
            key: record.key,
            value: record.value,
            headers: record.headers.into_iter().map(header).collect(),
        }
    }
}

/// The records of one fetched batch, starting at the requested position.
#[derive(Clone, Debug)]
pub struct RecordBatch {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: i32,
    pub(crate) batch: Batch,
    /// Records below this offset are skipped.
    pub(crate) from: i64,
    pub(crate) limits: Limits,
}

/// A record inside of a [`RecordBatch`]; its bytes share the memory of the batch.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BatchRecord {
    /// The record's offset.
    pub offset: i64,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The key, or `None` for a null key.
    pub key: Option<Bytes>,
    /// The value, or `None` for a null value.
    pub value: Option<Bytes>,
    headers: Vec<Header>,
}

impl BatchRecord {
    /// A record without headers, for tests of code that takes records.
    pub fn new(offset: i64, timestamp_ms: i64, key: Option<Bytes>, value: Option<Bytes>) -> Self {
        BatchRecord {
            offset,
            timestamp_ms,
            key,
            value,
            headers: Vec::new(),
        }
    }

    /// Returns the headers in order. Keys may repeat and are UTF-8 by convention only.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.headers
            .iter()
            .map(|header| (&header.key[..], header.value.as_deref()))
    }
}

impl RecordBatch {
    /// The topic's name.
    pub fn topic(&self) -> &Arc<str> {
        &self.topic
    }

    /// The partition.
    pub fn partition(&self) -> i32 {
        self.partition
    }

    /// A lower bound on the returned offsets. The first record may have a higher offset.
    pub fn first_offset(&self) -> i64 {
        self.from.max(self.batch.header().base_offset)
    }

    /// The batch's last offset plus one. Offsets may have gaps.
    pub fn next_offset(&self) -> i64 {
        self.batch.header().next_offset()
    }

    /// Encoded size of the whole batch in bytes.
    pub fn size_bytes(&self) -> usize {
        self.batch.bytes().len()
    }

    /// Whether the batch is a transaction marker.
    pub fn ends_transaction(&self) -> bool {
        self.batch.header().is_control()
    }

    /// The ID of the producer whose transaction the batch belongs to or ends, if any.
    pub fn transactional_producer(&self) -> Option<i64> {
        let header = self.batch.header();
        header.is_transactional().then_some(header.producer_id)
    }

    /// Iterates over the records in place, decompressing once per call. Transaction markers and
    /// batches that only cover an offset gap yield no records.
    ///
    /// # Errors
    /// Ends with [`Error::CorruptBatch`] if the batch is malformed or cannot be decompressed.
    pub fn records(&self) -> impl Iterator<Item = Result<BatchRecord>> {
        let (records, failed) = match self.open() {
            _ if self.ends_transaction() => (None, None),
            Ok(records) => (Some(records), None),
            Err(error) => (None, Some(Err(error))),
        };
        let good = records
            .into_iter()
            .flatten()
            .filter_map(|record| match record {
                Ok(record) if record.offset < self.from => None,
                Ok(record) => Some(Ok(BatchRecord {
                    offset: record.offset,
                    timestamp_ms: record.timestamp,
                    key: record.key,
                    value: record.value,
                    headers: record.headers,
                })),
                Err(error) => Some(Err(self.corrupt(&error))),
            });
        good.chain(failed)
    }

    pub(crate) fn open(&self) -> Result<Records> {
        self.batch
            .records(&self.limits)
            .map_err(|error| self.corrupt(&error))
    }

    pub(crate) fn corrupt(&self, error: &timberline_record::Error) -> Error {
        Error::CorruptBatch {
            topic: self.topic.to_string(),
            partition: self.partition,
            from: self.first_offset(),
            to: self.next_offset(),
            message: error.to_string(),
        }
    }
}
