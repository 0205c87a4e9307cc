//! A zero-copy view of one record batch.

use bytes::{Bytes, BytesMut};

use crate::budget::Reservation;
use crate::header::{BATCH_HEADER_LEN, UNCHECKED_LEN};
use crate::{
    BatchHeader, Codec, Error, Limits, NO_PRODUCER_ID, Offset, RecordFlaw, Records, Result,
    TimestampMs, TimestampType, walk,
};

/// A record batch with a decoded and validated header.
///
/// Cheap to clone. The body is unchecked: [`Batch::verify_crc`] detects corruption, and
/// [`Batch::validate`] checks the structure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    header: BatchHeader,
    bytes: Bytes,
}

/// The record statistics that [`Batch::inspect`] collects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The largest record timestamp in ms, regardless of the header. With log append time, the
    /// header's timestamp.
    pub max_timestamp: TimestampMs,
    /// Offset delta of the first record with that timestamp.
    pub max_timestamp_offset_delta: i32,
    /// Bytes of the records without compression.
    pub uncompressed_len: usize,
    /// The number of records with a null key, which compacted topics reject.
    pub null_keys: usize,
}

impl Batch {
    /// Parses `bytes` as exactly one batch, checking only the header.
    ///
    /// # Errors
    /// Those of [`BatchHeader::decode`]; [`Error::Truncated`] or [`Error::TrailingBytes`] if the
    /// length does not match.
    pub fn parse(bytes: Bytes) -> Result<Batch> {
        let header = Self::complete_header(&bytes)?;
        let needed = header.encoded_len();
        if bytes.len() > needed {
            return Err(Error::TrailingBytes {
                extra: bytes.len() - needed,
            });
        }
        Ok(Batch { header, bytes })
    }

    /// Splits the first batch off a concatenation of batches and advances `bytes` past it.
    ///
    /// # Errors
    /// As [`Batch::parse`], leaving `bytes` unchanged. A response that ends inside a batch yields
    /// [`Error::Truncated`].
    pub fn split_first(bytes: &mut Bytes) -> Result<Batch> {
        let header = Self::complete_header(bytes)?;
        let bytes = bytes.split_to(header.encoded_len());
        Ok(Batch { header, bytes })
    }

    /// Copies a header, such as a stamped one, and a body into a new batch.
    ///
    /// # Errors
    /// As [`Batch::parse`].
    pub fn assemble(header: &[u8; BATCH_HEADER_LEN], body: &[u8]) -> Result<Batch> {
        let mut bytes = BytesMut::with_capacity(BATCH_HEADER_LEN + body.len());
        bytes.extend_from_slice(header);
        bytes.extend_from_slice(body);
        Self::parse(bytes.freeze())
    }

    /// The caller guarantees that `header` matches `bytes`.
    pub(crate) fn from_parts(header: BatchHeader, bytes: Bytes) -> Batch {
        debug_assert_eq!(header.encoded_len(), bytes.len());
        Batch { header, bytes }
    }

    fn complete_header(bytes: &[u8]) -> Result<BatchHeader> {
        let header = BatchHeader::decode(bytes)?;
        let needed = header.encoded_len();
        if bytes.len() < needed {
            return Err(Error::Truncated {
                needed,
                available: bytes.len(),
            });
        }
        Ok(header)
    }

    /// The header.
    #[must_use]
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The whole batch.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Converts the batch into its bytes without cloning the buffer handle.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// The records as sent, compressed or not: all bytes after the 61-byte header.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.bytes.slice(BATCH_HEADER_LEN..)
    }

    /// Compares the checksum with the bytes.
    ///
    /// # Errors
    /// [`Error::CrcMismatch`].
    pub fn verify_crc(&self) -> Result<()> {
        let computed = crate::crc32c(&self.bytes[UNCHECKED_LEN..]);
        if computed == self.header.crc {
            Ok(())
        } else {
            Err(Error::CrcMismatch {
                stored: self.header.crc,
                computed,
            })
        }
    }

    /// Validates a produced batch: size, CRC, record structure, counts, consecutive offset deltas
    /// from 0, maximum timestamp and producer fields.
    ///
    /// An uncompressed body is checked in place. A compressed body is decompressed temporarily,
    /// within `limits`.
    ///
    /// # Errors
    /// Any [`Error`]. The broker must check control batches and timestamp types separately.
    pub fn validate(&self, limits: &Limits) -> Result<()> {
        let found = self.inspect(limits)?;
        if self.header.timestamp_type() == TimestampType::CreateTime
            && found.max_timestamp != self.header.max_timestamp
        {
            return Err(Error::MaxTimestampMismatch {
                claimed: self.header.max_timestamp,
                found: found.max_timestamp,
            });
        }
        Ok(())
    }

    /// Like [`Batch::validate`], but returns the maximum timestamp instead of checking it. Some
    /// producers set it incorrectly; [`Batch::with_max_timestamp`] corrects it as Kafka does.
    ///
    /// # Errors
    /// Any [`Error`] except [`Error::MaxTimestampMismatch`].
    pub fn inspect(&self, limits: &Limits) -> Result<Inspection> {
        self.inspect_as(limits, true)
    }

    /// Like [`Batch::inspect`], but allows offset gaps and batches without records.
    ///
    /// # Errors
    /// The same as for `inspect`.
    pub fn inspect_sparse(&self, limits: &Limits) -> Result<Inspection> {
        self.inspect_as(limits, false)
    }

    fn inspect_as(&self, limits: &Limits, is_dense: bool) -> Result<Inspection> {
        let size = self.bytes.len();
        if size > limits.max_batch_bytes {
            return Err(Error::BatchTooLarge {
                size,
                limit: limits.max_batch_bytes,
            });
        }
        self.check_counts(limits)?;
        self.check_producer()?;
        if is_dense && self.header.record_count == 0 {
            return Err(Error::EmptyBatch);
        }
        if is_dense && self.header.record_count - 1 != self.header.last_offset_delta {
            return Err(Error::InvalidHeader {
                field: "last_offset_delta",
                value: i64::from(self.header.last_offset_delta),
            });
        }
        self.verify_crc()?;
        match self.header.codec() {
            Codec::None => self.inspect_records(&self.bytes[BATCH_HEADER_LEN..], limits),
            codec => {
                let body = &self.bytes[BATCH_HEADER_LEN..];
                let (data, _reservation) =
                    codec.decompress_briefly(body, limits.max_decompressed_bytes)?;
                self.inspect_records(&data, limits)
            }
        }
    }

    fn inspect_records(&self, data: &[u8], limits: &Limits) -> Result<Inspection> {
        let mut found = Inspection {
            max_timestamp: TimestampMs::MIN,
            max_timestamp_offset_delta: 0,
            uncompressed_len: data.len(),
            null_keys: 0,
        };
        let (mut at, mut delta) = (0, -1);
        // Count the offsets in the batch's range that have no record.
        let spare =
            i64::from(self.header.last_offset_delta) + 1 - i64::from(self.header.record_count);
        for index in 0..self.header.record_count as usize {
            let raw = walk::record(data, at, index, limits)?;
            let invalid = |flaw| Error::InvalidRecord { index, flaw };
            if raw.offset_delta <= delta || i64::from(raw.offset_delta) > index as i64 + spare {
                return Err(invalid(RecordFlaw::OffsetOutOfOrder));
            }
            delta = raw.offset_delta;
            let timestamp = self
                .header
                .base_timestamp
                .checked_add(raw.timestamp_delta)
                .ok_or(invalid(RecordFlaw::TimestampOverflow))?;
            if timestamp > found.max_timestamp {
                found.max_timestamp = timestamp;
                found.max_timestamp_offset_delta = delta;
            }
            found.null_keys += usize::from(raw.key.is_none());
            at = raw.end;
        }
        if at != data.len() {
            return Err(Error::TrailingBytes {
                extra: data.len() - at,
            });
        }
        if self.header.timestamp_type() == TimestampType::LogAppendTime
            || self.header.record_count == 0
        {
            found.max_timestamp = self.header.max_timestamp;
            found.max_timestamp_offset_delta = 0;
        }
        Ok(found)
    }

    /// Returns an iterator that validates each record as it is read. The CRC and
    /// [`Limits::max_batch_bytes`] are not checked. Offset gaps from compaction are allowed.
    ///
    /// # Errors
    /// The compressed data is corrupt or too large, or there are too many records.
    pub fn records(&self, limits: &Limits) -> Result<Records> {
        self.check_counts(limits)?;
        // An emptied batch may declare a codec but have no body.
        if self.header.codec() == Codec::None || self.header.body_len() == 0 {
            return Ok(Records::new(
                self.body(),
                self.header,
                *limits,
                Reservation::default(),
            ));
        }
        let body = &self.bytes[BATCH_HEADER_LEN..];
        let (data, reservation) =
            (self.header.codec()).decompress(body, limits.max_decompressed_bytes)?;
        Ok(Records::new(data.into(), self.header, *limits, reservation))
    }

    fn check_counts(&self, limits: &Limits) -> Result<()> {
        let count = self.header.record_count as usize;
        if count > limits.max_records {
            return Err(Error::TooManyRecords {
                count,
                limit: limits.max_records,
            });
        }
        let body = self.header.body_len();
        if self.header.codec() == Codec::None && body > limits.max_decompressed_bytes {
            return Err(Error::DecompressedTooLarge {
                codec: Codec::None,
                limit: limits.max_decompressed_bytes,
            });
        }
        Ok(())
    }

    /// A producer ID requires an epoch and, except in control batches, a sequence. A transaction
    /// requires a producer ID.
    pub(crate) fn check_producer(&self) -> Result<()> {
        let header = &self.header;
        let invalid = |field, value| Err(Error::InvalidHeader { field, value });
        if header.producer_id < NO_PRODUCER_ID {
            return invalid("producer_id", header.producer_id);
        }
        if header.producer_id == NO_PRODUCER_ID {
            return if header.is_transactional() {
                invalid("producer_id", header.producer_id)
            } else {
                Ok(())
            };
        }
        if header.producer_epoch < 0 {
            return invalid("producer_epoch", i64::from(header.producer_epoch));
        }
        if header.base_sequence < 0 && !header.is_control() {
            return invalid("base_sequence", i64::from(header.base_sequence));
        }
        Ok(())
    }

    /// Returns the encoded header with `base_offset` and `leader_epoch` set. The CRC covers neither
    /// field, so the body can be reused without copying.
    #[must_use]
    pub fn stamped_header(&self, base_offset: Offset, leader_epoch: i32) -> [u8; BATCH_HEADER_LEN] {
        self.header.stamped(base_offset, leader_epoch).encode()
    }

    /// Returns the header with log append time `now` (`message.timestamp.type=LogAppendTime`). A
    /// valid CRC stays valid. Combine with [`BatchHeader::stamped`] and [`BatchHeader::encode`].
    #[must_use]
    pub fn with_log_append_time(&self, now: TimestampMs) -> BatchHeader {
        self.header.with_log_append_time(now)
    }

    /// Returns the header with a corrected maximum timestamp. A valid CRC stays valid.
    #[must_use]
    pub fn with_max_timestamp(&self, max_timestamp: TimestampMs) -> BatchHeader {
        self.header.with_max_timestamp(max_timestamp)
    }

    /// Replaces the header, in place if the buffer is not shared.
    ///
    /// # Errors
    /// Those of [`BatchHeader::decode`]; [`Error::InvalidHeader`] if `header` has a different batch
    /// length.
    pub fn with_header(self, header: BatchHeader) -> Result<Batch> {
        if header.batch_length != self.header.batch_length {
            return Err(Error::InvalidHeader {
                field: "batch_length",
                value: i64::from(header.batch_length),
            });
        }
        let raw = header.encode();
        BatchHeader::decode(&raw)?;
        let mut bytes = self
            .bytes
            .try_into_mut()
            .unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        bytes[..BATCH_HEADER_LEN].copy_from_slice(&raw);
        Ok(Batch {
            header,
            bytes: bytes.freeze(),
        })
    }
}
