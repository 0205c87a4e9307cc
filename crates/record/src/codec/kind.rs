//! The compression codecs that a batch can name.

/// How a batch's records are compressed; the discriminants are the attribute bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Codec {
    /// No compression.
    #[default]
    None = 0,
    /// Gzip (RFC 1952), level 6.
    Gzip = 1,
    /// Snappy in snappy-java's framing, blocks of 32 KiB; bare Snappy is read too.
    Snappy = 2,
    /// LZ4 in its standard frame, independent blocks of 64 KiB.
    Lz4 = 3,
    /// Zstandard (RFC 8878), level 3 (KIP-110).
    Zstd = 4,
}
