//! Builds a batch by encoding records directly into the send buffer.

use bytes::{Bytes, BytesMut};

use crate::header::{
    BATCH_HEADER_LEN, CONTROL_BIT, CURRENT_MAGIC, LENGTH_PREFIX_LEN, LOG_APPEND_TIME_BIT,
    NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, TRANSACTIONAL_BIT, UNCHECKED_LEN,
};
use crate::{
    Batch, BatchHeader, Codec, Error, Header, Limits, ProducerStamp, Record, RecordFlaw, Result,
    TimestampMs, TimestampType, varint,
};

/// Options for a [`BatchBuilder`].
#[derive(Clone, Copy, Debug)]
pub struct BatchOptions {
    /// The compression codec. If compression does not make a batch smaller, the batch uses codec
    /// `none`.
    pub codec: Codec,
    /// Whether timestamps are create time or log append time.
    pub timestamp_type: TimestampType,
    /// Whether the batch belongs to a transaction.
    pub transactional: bool,
    /// Whether the batch is a control batch. Intended for brokers.
    pub control: bool,
    /// Initial buffer capacity in bytes. An uncompressed batch retains any unused capacity.
    pub capacity: usize,
    /// Limits on the batch. `max_batch_bytes` applies before compression.
    pub limits: Limits,
}

impl Default for BatchOptions {
    fn default() -> Self {
        BatchOptions {
            codec: Codec::None,
            timestamp_type: TimestampType::CreateTime,
            transactional: false,
            control: false,
            capacity: 16 << 10,
            limits: Limits::default(),
        }
    }
}

/// Collects records into one batch with base offset 0 and leader epoch −1, as a producer sends it.
#[derive(Debug)]
pub struct BatchBuilder {
    options: BatchOptions,
    /// The encoded records, preceded by space for the header.
    buffer: BytesMut,
    count: usize,
    /// The number of offsets that the batch spans, including gaps.
    offsets: usize,
    base_timestamp: TimestampMs,
    max_timestamp: TimestampMs,
}

/// Maximum size of a record's length, attributes, two deltas and key length.
const MAX_PREFIX_LEN: usize = varint::MAX_I32 + 1 + varint::MAX_I64 + 2 * varint::MAX_I32;

impl BatchBuilder {
    /// A builder with this codec and timestamp type, and defaults for the rest.
    #[must_use]
    pub fn new(codec: Codec, timestamp_type: TimestampType) -> BatchBuilder {
        Self::with_options(BatchOptions {
            codec,
            timestamp_type,
            ..BatchOptions::default()
        })
    }

    /// A builder with all options.
    #[must_use]
    pub fn with_options(options: BatchOptions) -> BatchBuilder {
        let capacity = options.capacity.min(options.limits.max_batch_bytes);
        let mut buffer = BytesMut::with_capacity(capacity.max(BATCH_HEADER_LEN));
        buffer.resize(BATCH_HEADER_LEN, 0);
        BatchBuilder {
            options,
            buffer,
            count: 0,
            offsets: 0,
            base_timestamp: -1,
            max_timestamp: -1,
        }
    }

    /// The number of records appended.
    #[must_use]
    pub fn record_count(&self) -> usize {
        self.count
    }

    /// Whether no record has been appended.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The current uncompressed size, including the header. The built batch is never larger.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the value of [`BatchBuilder::encoded_len`] with this record added, so that the
    /// caller can close the batch first.
    #[must_use]
    pub fn encoded_len_with(
        &self,
        timestamp: TimestampMs,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[Header],
    ) -> usize {
        let delta = self.timestamp_delta(timestamp).unwrap_or(i64::MAX);
        let len = record_len(delta, self.offsets, key, value, headers);
        self.buffer.len() + varint::len(len as i64) + len
    }

    /// The first record's timestamp, or `None` if the batch is empty.
    #[must_use]
    pub fn base_timestamp(&self) -> Option<TimestampMs> {
        (self.count > 0).then_some(self.base_timestamp)
    }

    /// Appends a record. `timestamp` may be earlier than the timestamps of previous records.
    ///
    /// # Errors
    /// [`Error::BatchTooLarge`], [`Error::TooManyRecords`] or [`Error::TooManyHeaders`] if a
    /// configured limit is exceeded; [`Error::TimestampOutOfRange`]. The batch is unchanged after
    /// an error.
    #[inline]
    pub fn append(
        &mut self,
        timestamp: TimestampMs,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[Header],
    ) -> Result<()> {
        let delta = self.timestamp_delta(timestamp)?;
        let len = record_len(delta, self.offsets, key, value, headers);
        let total = self.buffer.len() + varint::len(len as i64) + len;
        self.check_capacity(total, headers)?;

        self.buffer.reserve(total - self.buffer.len());
        let mut prefix = [0; MAX_PREFIX_LEN];
        let mut at = varint::write(&mut prefix, len as i64);
        at += 1; // Attributes: none is defined.
        at += varint::write(&mut prefix[at..], delta);
        at += varint::write(&mut prefix[at..], self.offsets as i64);
        at += varint::write(&mut prefix[at..], nullable_len(key));
        if let Some(key) = key {
            self.buffer.extend_from_slice(&prefix[..at]);
            self.buffer.extend_from_slice(key);
            at = 0;
        }
        at += varint::write(&mut prefix[at..], nullable_len(value));
        self.buffer.extend_from_slice(&prefix[..at]);
        if let Some(value) = value {
            self.buffer.extend_from_slice(value);
        }
        self.put_varint(headers.len() as i64);
        for header in headers {
            self.put_varint(header.key.len() as i64);
            self.buffer.extend_from_slice(&header.key);
            self.put_varint(nullable_len(header.value.as_deref()));
            self.buffer
                .extend_from_slice(header.value.as_deref().unwrap_or_default());
        }
        debug_assert_eq!(self.buffer.len(), total);

        if self.count == 0 {
            self.base_timestamp = timestamp;
            self.max_timestamp = timestamp;
        }
        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.count += 1;
        self.offsets += 1;
        Ok(())
    }

    /// Appends a copy of `record`, ignoring its offset.
    ///
    /// # Errors
    /// Same as [`BatchBuilder::append`].
    pub fn append_record(&mut self, record: &Record) -> Result<()> {
        self.append(
            record.timestamp,
            record.key.as_deref(),
            record.value.as_deref(),
            &record.headers,
        )
    }

    /// Like [`BatchBuilder::append_record`], but at `offset_delta` after the base offset. The batch
    /// then passes only [`Batch::inspect_sparse`].
    ///
    /// # Errors
    /// Those of `append_record`, and [`Error::InvalidRecord`] if the offset is already used or out
    /// of range. The batch is then unchanged.
    pub fn append_at(&mut self, offset_delta: i64, record: &Record) -> Result<()> {
        if !(self.offsets as i64..i64::from(i32::MAX)).contains(&offset_delta) {
            return Err(Error::InvalidRecord {
                index: self.count,
                flaw: RecordFlaw::OffsetOutOfOrder,
            });
        }
        let before = std::mem::replace(&mut self.offsets, offset_delta as usize);
        self.append_record(record)
            .inspect_err(|_| self.offsets = before)
    }

    /// Extends the batch to span at least `offsets` offsets.
    pub fn cover(&mut self, offsets: i32) {
        self.offsets = self.offsets.max(offsets.max(0) as usize);
    }

    #[inline]
    fn put_varint(&mut self, value: i64) {
        let mut bytes = [0; varint::MAX_I64];
        let len = varint::write(&mut bytes, value);
        self.buffer.extend_from_slice(&bytes[..len]);
    }

    #[inline]
    fn timestamp_delta(&self, timestamp: TimestampMs) -> Result<i64> {
        if self.count == 0 {
            return Ok(0);
        }
        let delta = timestamp.checked_sub(self.base_timestamp);
        delta.ok_or(Error::TimestampOutOfRange {
            timestamp,
            base: self.base_timestamp,
        })
    }

    #[inline]
    fn check_capacity(&self, total: usize, headers: &[Header]) -> Result<()> {
        let limits = &self.options.limits;
        // Above this size the format's length fields would overflow, regardless of the configured
        // limits.
        let limit = limits
            .max_batch_bytes
            .min(
                limits
                    .max_decompressed_bytes
                    .saturating_add(BATCH_HEADER_LEN),
            )
            .min(i32::MAX as usize);
        if total > limit {
            return Err(Error::BatchTooLarge { size: total, limit });
        }
        let limit = limits.max_records.min(i32::MAX as usize);
        if self.count >= limit {
            return Err(Error::TooManyRecords {
                count: self.count + 1,
                limit,
            });
        }
        if headers.len() > limits.max_headers_per_record {
            return Err(Error::TooManyHeaders {
                index: self.count,
                count: headers.len(),
                limit: limits.max_headers_per_record,
            });
        }
        Ok(())
    }

    /// Finishes the batch: compresses it if requested, and writes its header and CRC.
    ///
    /// # Errors
    /// [`Error::EmptyBatch`]; [`Error::InvalidHeader`] if `producer` has a negative field or is
    /// missing for a transactional batch; [`Error::Compress`] if the codec fails.
    pub fn build(self, producer: Option<ProducerStamp>) -> Result<Batch> {
        if self.count == 0 {
            return Err(Error::EmptyBatch);
        }
        let compressed = self.compressed()?;
        let codec = match compressed {
            Some(_) => self.options.codec,
            None => Codec::None,
        };
        let header = |len: usize| self.header(codec, len, producer);
        let (header, bytes) = match compressed {
            Some(mut bytes) => {
                let header = finish(header(bytes.len()), &mut bytes);
                (header, Bytes::from(bytes))
            }
            None => {
                let header = header(self.buffer.len());
                let mut buffer = self.buffer;
                (finish(header, &mut buffer), buffer.freeze())
            }
        };
        let batch = Batch::from_parts(header, bytes);
        batch.check_producer()?;
        Ok(batch)
    }

    /// Returns the compressed batch with space for the header, or `None` if compression is disabled
    /// or saves nothing.
    fn compressed(&self) -> Result<Option<Vec<u8>>> {
        if self.options.codec == Codec::None {
            return Ok(None);
        }
        let plain = &self.buffer[BATCH_HEADER_LEN..];
        let bytes = self.options.codec.compress(plain, BATCH_HEADER_LEN)?;
        Ok((bytes.len() < self.buffer.len()).then_some(bytes))
    }

    fn header(&self, codec: Codec, len: usize, producer: Option<ProducerStamp>) -> BatchHeader {
        let mut attributes = codec.attribute_bits();
        if self.options.timestamp_type == TimestampType::LogAppendTime {
            attributes |= LOG_APPEND_TIME_BIT;
        }
        if self.options.transactional {
            attributes |= TRANSACTIONAL_BIT;
        }
        if self.options.control {
            attributes |= CONTROL_BIT;
        }
        BatchHeader {
            base_offset: 0,
            // The casts cannot overflow, because `append` keeps the size and the record count
            // within `i32`.
            batch_length: (len - LENGTH_PREFIX_LEN) as i32,
            leader_epoch: -1,
            magic: CURRENT_MAGIC,
            crc: 0,
            attributes,
            last_offset_delta: self.offsets as i32 - 1,
            base_timestamp: self.base_timestamp,
            max_timestamp: self.max_timestamp,
            producer_id: producer.map_or(NO_PRODUCER_ID, |producer| producer.id),
            producer_epoch: producer.map_or(NO_PRODUCER_EPOCH, |producer| producer.epoch),
            base_sequence: producer.map_or(NO_SEQUENCE, |producer| producer.base_sequence),
            record_count: self.count as i32,
        }
    }
}

/// Writes `header` and the checksum into the space reserved at the start of `bytes`.
pub(crate) fn finish(mut header: BatchHeader, bytes: &mut [u8]) -> BatchHeader {
    bytes[..BATCH_HEADER_LEN].copy_from_slice(&header.encode());
    header.crc = crate::crc32c(&bytes[UNCHECKED_LEN..]);
    bytes[..BATCH_HEADER_LEN].copy_from_slice(&header.encode());
    header
}

/// The value of a record's length field: the bytes after it.
#[inline]
fn record_len(
    timestamp_delta: i64,
    index: usize,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[Header],
) -> usize {
    let mut len = 1
        + varint::len(timestamp_delta)
        + varint::len(index as i64)
        + nullable_size(key)
        + nullable_size(value)
        + varint::len(headers.len() as i64);
    for header in headers {
        len += nullable_size(Some(&header.key)) + nullable_size(header.value.as_deref());
    }
    len
}

#[inline]
fn nullable_len(bytes: Option<&[u8]>) -> i64 {
    bytes.map_or(-1, |bytes| bytes.len() as i64)
}

#[inline]
fn nullable_size(bytes: Option<&[u8]>) -> usize {
    varint::len(nullable_len(bytes)) + bytes.map_or(0, <[u8]>::len)
}
