//! Record batch errors.

use crate::Codec;

/// The result of this crate's calls.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason that a batch was rejected.
///
/// [`Error::is_corruption`] distinguishes corrupt data from well-formed data that violates a
/// constraint or limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The input ends before the batch does. `needed` is untrusted and can be up to 2 GiB, so limit
    /// it before waiting or allocating.
    #[error("batch is truncated: {needed} bytes needed, {available} present")]
    Truncated {
        /// Number of bytes needed, as far as is known.
        needed: usize,
        /// Number of bytes available in the input.
        available: usize,
    },
    /// Bytes follow where one batch, or its last record, should have ended.
    #[error("{extra} bytes after the end of the batch")]
    TrailingBytes {
        /// How many bytes follow.
        extra: usize,
    },
    /// The batch is not in format v2.
    #[error("batch has magic {magic}, only 2 is supported")]
    UnsupportedMagic {
        /// The magic byte found.
        magic: i8,
    },
    /// The codec bits do not identify a known codec.
    #[error("unknown compression codec {id}")]
    UnknownCodec {
        /// Bits 0–2 of the attributes.
        id: u8,
    },
    /// The codec name is not one of `none`, `gzip`, `snappy`, `lz4` or `zstd`.
    #[error("unknown compression codec {name:?}: one of none, gzip, snappy, lz4, zstd")]
    UnknownCodecName {
        /// The name given, cut to 32 characters.
        name: String,
    },
    /// Undefined attribute bits are set. The batch may use a newer format and must not be misread.
    #[error("batch attributes {attributes:#06x} have undefined bits set")]
    UnknownAttributes {
        /// The attributes found.
        attributes: i16,
    },
    /// A header field has an invalid value.
    #[error("batch header: {field} is {value}")]
    InvalidHeader {
        /// The field, by its name in [`crate::BatchHeader`].
        field: &'static str,
        /// The field's invalid value.
        value: i64,
    },
    /// The record count is too large for the batch's body or offset range.
    #[error("batch claims {count} records, at most {possible} are possible")]
    ImpossibleCount {
        /// The claimed count.
        count: i32,
        /// The maximum count that the body size or offset range allows.
        possible: usize,
    },
    /// The checksum does not match the bytes.
    #[error("batch CRC is {computed:#010x}, its header says {stored:#010x}")]
    CrcMismatch {
        /// The header's checksum.
        stored: u32,
        /// The computed checksum.
        computed: u32,
    },
    /// The batch has no records, but at least one is required.
    #[error("batch has no records")]
    EmptyBatch,
    /// The batch is, or would become, larger than [`crate::Limits::max_batch_bytes`].
    #[error("batch of {size} bytes exceeds the limit of {limit}")]
    BatchTooLarge {
        /// The batch's size in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The batch has more records than [`crate::Limits::max_records`] allows.
    #[error("batch of {count} records exceeds the limit of {limit}")]
    TooManyRecords {
        /// The number of records in the batch.
        count: usize,
        /// The maximum number of records allowed.
        limit: usize,
    },
    /// A record with more headers than [`crate::Limits::max_headers_per_record`].
    #[error("record {index} has {count} headers, the limit is {limit}")]
    TooManyHeaders {
        /// The record's zero-based index in the batch.
        index: usize,
        /// The number of headers in the record.
        count: usize,
        /// The maximum number of headers allowed.
        limit: usize,
    },
    /// The records take more than [`crate::Limits::max_decompressed_bytes`] without compression.
    #[error("records exceed {limit} bytes without {codec} compression")]
    DecompressedTooLarge {
        /// The batch's codec.
        codec: Codec,
        /// The limit in bytes.
        limit: usize,
    },
    /// The compressed bytes are damaged.
    #[error("{codec} data: {reason}")]
    Decompress {
        /// The batch's codec.
        codec: Codec,
        /// The decoder's error message.
        reason: String,
    },
    /// The codec failed to compress: out of memory, in practice.
    #[error("{codec} compression failed: {reason}")]
    Compress {
        /// The codec.
        codec: Codec,
        /// The codec's error message.
        reason: String,
    },
    /// A record does not follow the format.
    #[error("record {index}: {flaw}")]
    InvalidRecord {
        /// The record's zero-based index in the batch.
        index: usize,
        /// The defect in the record.
        flaw: RecordFlaw,
    },
    /// The header's maximum timestamp does not match the records (create time only).
    /// [`crate::Batch::with_max_timestamp`] corrects it.
    #[error("batch claims maximum timestamp {claimed}, its records reach {found}")]
    MaxTimestampMismatch {
        /// The header's maximum timestamp, in ms.
        claimed: i64,
        /// The largest record timestamp, in ms.
        found: i64,
    },
    /// The difference between a record's timestamp and the batch's base timestamp is too large to
    /// store.
    #[error("timestamp {timestamp} is out of range of the batch's first, {base}")]
    TimestampOutOfRange {
        /// The record's timestamp, in ms.
        timestamp: i64,
        /// The batch's base timestamp, in ms.
        base: i64,
    },
}

impl Error {
    /// Whether the data is corrupt or inconsistent, as opposed to violating a limit or constraint.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(
            self,
            Error::Truncated { .. }
                | Error::TrailingBytes { .. }
                | Error::InvalidHeader { .. }
                | Error::ImpossibleCount { .. }
                | Error::CrcMismatch { .. }
                | Error::Decompress { .. }
                | Error::InvalidRecord { .. }
        )
    }

    /// Whether a limit was exceeded. A retry with the same limits fails again.
    #[must_use]
    pub fn is_limit(&self) -> bool {
        matches!(
            self,
            Error::BatchTooLarge { .. }
                | Error::TooManyRecords { .. }
                | Error::TooManyHeaders { .. }
                | Error::DecompressedTooLarge { .. }
        )
    }
}

/// The reason a record is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordFlaw {
    /// The bytes end inside the record.
    #[error("the record is truncated")]
    CutOff,
    /// A varint is too long for its integer type.
    #[error("a varint overflows")]
    BadVarint,
    /// A length is negative where it may not be, or below −1.
    #[error("a length is negative")]
    NegativeLength,
    /// A key, value or header reaches past the record's end.
    #[error("a field extends past the end of the record")]
    FieldTooLong,
    /// The record's length does not match its fields.
    #[error("its length does not match its fields")]
    LengthMismatch,
    /// The header count is too large for the record's size.
    #[error("the header count is too large for the record")]
    ImpossibleHeaderCount,
    /// The record's offset is inconsistent with its position in the batch.
    #[error("its offset is out of order")]
    OffsetOutOfOrder,
    /// Adding the timestamp delta to the base timestamp overflows.
    #[error("its timestamp overflows")]
    TimestampOverflow,
}
