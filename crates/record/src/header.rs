//! The 61 bytes in front of a batch's records.

use crate::{Codec, Error, Offset, Result, TimestampMs, crc};

/// Size of a batch header, in bytes.
pub const BATCH_HEADER_LEN: usize = 61;
/// Length of the header prefix that the CRC does not cover. A broker can overwrite these bytes
/// without updating the CRC.
pub const UNCHECKED_LEN: usize = 21;
/// Size of the header up to and including the length field. The batch length excludes these bytes.
pub const LENGTH_PREFIX_LEN: usize = 12;
/// The format's version, in its magic byte.
pub const CURRENT_MAGIC: i8 = 2;
/// The header value for an absent producer ID.
pub const NO_PRODUCER_ID: i64 = -1;
/// Stands for "no producer epoch" in a header.
pub const NO_PRODUCER_EPOCH: i16 = -1;
/// Stands for "no sequence" in a header.
pub const NO_SEQUENCE: i32 = -1;

pub(crate) const CODEC_MASK: i16 = 0b111;
pub(crate) const LOG_APPEND_TIME_BIT: i16 = 1 << 3;
pub(crate) const TRANSACTIONAL_BIT: i16 = 1 << 4;
pub(crate) const CONTROL_BIT: i16 = 1 << 5;
pub(crate) const DELETE_HORIZON_BIT: i16 = 1 << 6;
const DEFINED_BITS: i16 =
    CODEC_MASK | LOG_APPEND_TIME_BIT | TRANSACTIONAL_BIT | CONTROL_BIT | DELETE_HORIZON_BIT;

/// Minimum size of a record: one byte each for the length, attributes, two deltas, key length,
/// value length and header count.
pub(crate) const MIN_RECORD_LEN: usize = 7;

/// The source of a batch's timestamps (KIP-32).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum TimestampType {
    /// The producer sets the timestamp of each record.
    #[default]
    CreateTime,
    /// The broker sets one timestamp for the whole batch, stored as the maximum timestamp.
    LogAppendTime,
}

/// The identity and sequence of an idempotent or transactional producer's batch (KIP-98).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ProducerStamp {
    /// The producer ID (non-negative).
    pub id: i64,
    /// The producer epoch (non-negative).
    pub epoch: i16,
    /// The sequence number of the batch's first record in its partition, from 0, wrapping after
    /// `i32::MAX` to 0.
    pub base_sequence: i32,
}

/// A batch's header. The fields cover all 61 bytes, in wire order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// Offset of the first record. Not in the CRC.
    pub base_offset: Offset,
    /// Bytes of the batch after this field: at least 49. Not in the CRC.
    pub batch_length: i32,
    /// Epoch of the leader that appended the batch; −1 from a producer. Not in the CRC.
    pub leader_epoch: i32,
    /// Format version, 2. Not in the CRC.
    pub magic: i8,
    /// CRC-32C of all bytes from the attributes to the batch's end.
    pub crc: u32,
    /// Attribute bits: the codec, the timestamp type, and the transactional, control and delete
    /// horizon flags.
    pub attributes: i16,
    /// Last offset minus base offset. Compaction may remove records without changing this value.
    pub last_offset_delta: i32,
    /// The base for the records' timestamp deltas, in ms.
    pub base_timestamp: TimestampMs,
    /// The largest record timestamp in ms. With log append time, it applies to every record.
    pub max_timestamp: TimestampMs,
    /// Producer ID, or −1 if absent.
    pub producer_id: i64,
    /// Producer epoch, or −1 without a producer ID.
    pub producer_epoch: i16,
    /// Sequence number of the first record, or −1 without a producer ID.
    pub base_sequence: i32,
    /// Number of records in the batch; 0 if compaction removed them all.
    pub record_count: i32,
}

impl BatchHeader {
    /// Decodes a header from the start of `bytes` and ignores any bytes after it. Checks neither
    /// the CRC nor that the body is present.
    ///
    /// # Errors
    /// [`Error::Truncated`] for fewer than 61 bytes. Also fails on an unknown magic, codec or
    /// attribute, and on an invalid length, offset or count.
    pub fn decode(bytes: &[u8]) -> Result<BatchHeader> {
        let Some(raw) = bytes.first_chunk::<BATCH_HEADER_LEN>() else {
            return Err(Error::Truncated {
                needed: BATCH_HEADER_LEN,
                available: bytes.len(),
            });
        };
        let header = BatchHeader {
            base_offset: i64::from_be_bytes(field(raw, 0)),
            batch_length: i32::from_be_bytes(field(raw, 8)),
            leader_epoch: i32::from_be_bytes(field(raw, 12)),
            magic: i8::from_be_bytes(field(raw, 16)),
            crc: u32::from_be_bytes(field(raw, 17)),
            attributes: i16::from_be_bytes(field(raw, 21)),
            last_offset_delta: i32::from_be_bytes(field(raw, 23)),
            base_timestamp: i64::from_be_bytes(field(raw, 27)),
            max_timestamp: i64::from_be_bytes(field(raw, 35)),
            producer_id: i64::from_be_bytes(field(raw, 43)),
            producer_epoch: i16::from_be_bytes(field(raw, 51)),
            base_sequence: i32::from_be_bytes(field(raw, 53)),
            record_count: i32::from_be_bytes(field(raw, 57)),
        };
        header.check()?;
        Ok(header)
    }

    /// Reads only the record count of a batch that is known to be valid.
    #[inline]
    #[must_use]
    pub fn record_count_of(bytes: &[u8]) -> Option<u32> {
        Some(u32::from_be_bytes(field(bytes.first_chunk()?, 57)))
    }

    /// Encodes the header into 61 bytes without recomputing the checksum.
    #[must_use]
    pub fn encode(&self) -> [u8; BATCH_HEADER_LEN] {
        let mut raw = [0; BATCH_HEADER_LEN];
        raw[0..8].copy_from_slice(&self.base_offset.to_be_bytes());
        raw[8..12].copy_from_slice(&self.batch_length.to_be_bytes());
        raw[12..16].copy_from_slice(&self.leader_epoch.to_be_bytes());
        raw[16..17].copy_from_slice(&self.magic.to_be_bytes());
        raw[17..21].copy_from_slice(&self.crc.to_be_bytes());
        raw[21..23].copy_from_slice(&self.attributes.to_be_bytes());
        raw[23..27].copy_from_slice(&self.last_offset_delta.to_be_bytes());
        raw[27..35].copy_from_slice(&self.base_timestamp.to_be_bytes());
        raw[35..43].copy_from_slice(&self.max_timestamp.to_be_bytes());
        raw[43..51].copy_from_slice(&self.producer_id.to_be_bytes());
        raw[51..53].copy_from_slice(&self.producer_epoch.to_be_bytes());
        raw[53..57].copy_from_slice(&self.base_sequence.to_be_bytes());
        raw[57..61].copy_from_slice(&self.record_count.to_be_bytes());
        raw
    }

    /// Performs the checks that do not need the body.
    fn check(&self) -> Result<()> {
        if self.magic != CURRENT_MAGIC {
            return Err(Error::UnsupportedMagic { magic: self.magic });
        }
        let invalid = |field, value| Err(Error::InvalidHeader { field, value });
        if self.batch_length < (BATCH_HEADER_LEN - LENGTH_PREFIX_LEN) as i32 {
            return invalid("batch_length", i64::from(self.batch_length));
        }
        if self.attributes & !DEFINED_BITS != 0 {
            return Err(Error::UnknownAttributes {
                attributes: self.attributes,
            });
        }
        let codec = Codec::from_attributes(self.attributes)?;
        if self.last_offset_delta < 0 {
            return invalid("last_offset_delta", i64::from(self.last_offset_delta));
        }
        let last_offset = self
            .base_offset
            .checked_add(i64::from(self.last_offset_delta));
        // The next offset must also fit in an `i64`.
        if self.base_offset < 0 || last_offset.is_none_or(|last| last == i64::MAX) {
            return invalid("base_offset", self.base_offset);
        }
        if self.record_count < 0 {
            return invalid("record_count", i64::from(self.record_count));
        }
        let count = self.record_count as usize;
        let by_offsets = self.last_offset_delta as usize + 1;
        let by_bytes = match codec {
            Codec::None => self.body_len() / MIN_RECORD_LEN,
            _ => usize::MAX,
        };
        if count > by_offsets.min(by_bytes) {
            return Err(Error::ImpossibleCount {
                count: self.record_count,
                possible: by_offsets.min(by_bytes),
            });
        }
        Ok(())
    }

    /// Size of the whole batch in bytes, including the header.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        LENGTH_PREFIX_LEN + self.batch_length.max(0) as usize
    }

    /// Size of the records in bytes, after any compression.
    #[must_use]
    pub fn body_len(&self) -> usize {
        self.encoded_len().saturating_sub(BATCH_HEADER_LEN)
    }

    /// The compression codec. Unknown codec bits, which decoding rejects, map to `None`.
    #[must_use]
    pub fn codec(&self) -> Codec {
        Codec::from_attributes(self.attributes).unwrap_or(Codec::None)
    }

    /// The source of the timestamps.
    #[must_use]
    pub fn timestamp_type(&self) -> TimestampType {
        if self.attributes & LOG_APPEND_TIME_BIT == 0 {
            TimestampType::CreateTime
        } else {
            TimestampType::LogAppendTime
        }
    }

    /// Whether the records belong to a transaction.
    #[must_use]
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL_BIT != 0
    }

    /// Whether this is a control batch (a transaction marker), which readers skip. The broker must
    /// reject control batches from producers.
    #[must_use]
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL_BIT != 0
    }

    /// Offset of the last record, even if compaction has removed that record.
    #[must_use]
    pub fn last_offset(&self) -> Offset {
        self.base_offset
            .saturating_add(i64::from(self.last_offset_delta))
    }

    /// The first offset after this batch.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.last_offset().saturating_add(1)
    }

    /// The producer's identity and sequence, if it sent one.
    #[must_use]
    pub fn producer(&self) -> Option<ProducerStamp> {
        (self.producer_id >= 0).then_some(ProducerStamp {
            id: self.producer_id,
            epoch: self.producer_epoch,
            base_sequence: self.base_sequence,
        })
    }

    /// Returns the header with `base_offset` and `leader_epoch` set. The CRC stays valid.
    #[must_use]
    pub fn stamped(self, base_offset: Offset, leader_epoch: i32) -> BatchHeader {
        BatchHeader {
            base_offset,
            leader_epoch,
            ..self
        }
    }

    /// Returns the header with log append time `now` for every record. The CRC is updated
    /// incrementally.
    #[must_use]
    pub fn with_log_append_time(self, now: TimestampMs) -> BatchHeader {
        self.with_derived_crc(BatchHeader {
            attributes: self.attributes | LOG_APPEND_TIME_BIT,
            max_timestamp: now,
            ..self
        })
    }

    /// Returns the header with a new maximum timestamp. The CRC is updated incrementally.
    #[must_use]
    pub fn with_max_timestamp(self, max_timestamp: TimestampMs) -> BatchHeader {
        self.with_derived_crc(BatchHeader {
            max_timestamp,
            ..self
        })
    }

    /// Returns the header with a new offset range. The CRC is updated incrementally.
    #[must_use]
    pub fn with_last_offset_delta(self, last_offset_delta: i32) -> BatchHeader {
        self.with_derived_crc(BatchHeader {
            last_offset_delta,
            ..self
        })
    }

    /// Returns the header with a new producer ID, epoch and sequence. The CRC is updated
    /// incrementally.
    #[must_use]
    pub fn with_producer(self, producer: Option<ProducerStamp>) -> BatchHeader {
        let producer = producer.unwrap_or(ProducerStamp {
            id: NO_PRODUCER_ID,
            epoch: NO_PRODUCER_EPOCH,
            base_sequence: NO_SEQUENCE,
        });
        self.with_derived_crc(BatchHeader {
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            base_sequence: producer.base_sequence,
            ..self
        })
    }

    /// Returns the header of a batch that belongs to no transaction and no producer. The CRC is
    /// updated incrementally.
    #[must_use]
    pub fn without_transaction(self) -> BatchHeader {
        let header = self.with_producer(None);
        header.with_derived_crc(BatchHeader {
            attributes: header.attributes & !TRANSACTIONAL_BIT,
            ..header
        })
    }

    /// Derives the checksum of `changed` from this header's checksum. An incorrect checksum stays
    /// incorrect.
    fn with_derived_crc(self, mut changed: BatchHeader) -> BatchHeader {
        changed.crc = crc::replace_head(
            self.crc,
            &self.encode()[UNCHECKED_LEN..],
            &changed.encode()[UNCHECKED_LEN..],
            self.body_len(),
        );
        changed
    }
}

/// Returns the `N` bytes at `at`. All field positions used above are within the header.
#[inline]
fn field<const N: usize>(raw: &[u8; BATCH_HEADER_LEN], at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&raw[at..at + N]);
    bytes
}
