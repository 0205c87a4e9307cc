//! Limits that apply when batches are read or built.

/// Limits on a batch. Exceeding one returns a typed error before memory is allocated.
///
/// The defaults accept everything that Kafka's defaults accept. A broker sets `max_batch_bytes`
/// from `max.message.bytes`. Readers need not set it, because only [`crate::Batch::validate`] and
/// the builder check it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size in bytes of a batch as sent and stored, including its header.
    pub max_batch_bytes: usize,
    /// Maximum number of records in a batch.
    pub max_records: usize,
    /// Maximum decompressed size of a batch's records, in bytes. Also applies to the records added
    /// to a builder.
    pub max_decompressed_bytes: usize,
    /// Maximum number of headers per record. A header can take only 2 bytes on the wire but needs
    /// 64 bytes of memory in the reader.
    pub max_headers_per_record: usize,
}

impl Limits {
    /// Relaxed limits for stored batches, which may have been accepted under higher limits than the
    /// current ones.
    pub fn stored() -> Limits {
        Limits {
            max_batch_bytes: usize::MAX,
            max_decompressed_bytes: 1 << 30,
            ..Limits::default()
        }
    }

    /// Kafka's default `max.message.bytes`: 1 MiB plus the 12 bytes of a batch's base offset and
    /// length fields.
    pub const DEFAULT_MAX_BATCH_BYTES: usize = 1_048_588;
    /// The default limit on records per batch: one million, the most that 7 MB can hold.
    pub const DEFAULT_MAX_RECORDS: usize = 1_000_000;
    /// The default limit on decompressed size: 32 MiB, which is 32 times the default batch limit
    /// and far more than real batches need.
    pub const DEFAULT_MAX_DECOMPRESSED_BYTES: usize = 32 << 20;
    /// The default limit on headers per record: twice as many as fit into a batch of the default size.
    pub const DEFAULT_MAX_HEADERS_PER_RECORD: usize = 1 << 20;
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_batch_bytes: Self::DEFAULT_MAX_BATCH_BYTES,
            max_records: Self::DEFAULT_MAX_RECORDS,
            max_decompressed_bytes: Self::DEFAULT_MAX_DECOMPRESSED_BYTES,
            max_headers_per_record: Self::DEFAULT_MAX_HEADERS_PER_RECORD,
        }
    }
}
