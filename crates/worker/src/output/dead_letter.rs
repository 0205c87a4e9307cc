//! Dead letters: records that a job cannot process, with the reason.

use bytes::Bytes;

use crate::Record;

/// Maximum combined size of key, value and headers. A dead letter rejected as too large would stop
/// the partition.
const CONTENT_BYTES_MAX: usize = 256 << 10;
const REASON_CHARS_MAX: usize = 1_024;
/// Memory overhead per header.
const HEADER_BYTES: usize = 64;

/// The reason that a record was not processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DeadLetterKind {
    /// Parsing failed, or the event's key or time is out of range.
    Invalid,
    /// All of the event's windows were already closed.
    Late,
}

impl DeadLetterKind {
    /// Returns the name of the kind: `invalid` or `late`.
    pub fn as_str(self) -> &'static str {
        match self {
            DeadLetterKind::Invalid => "invalid",
            DeadLetterKind::Late => "late",
        }
    }
}

/// A record that could not be processed. It is committed exactly once, like output.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The category of the failure.
    pub kind: DeadLetterKind,
    /// The parser's error, or the event's time and the watermark; at most 1,024 characters.
    pub reason: String,
    /// The record's offset.
    pub offset: i64,
    /// The record's timestamp in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The record's key.
    pub key: Option<Bytes>,
    /// The record's value.
    pub value: Option<Bytes>,
    /// The record's headers.
    pub headers: Vec<(String, Option<Bytes>)>,
    /// Whether the key, value and headers were truncated to 256 KiB in total.
    pub is_truncated: bool,
}

impl DeadLetter {
    pub(crate) fn new(record: &Record, kind: DeadLetterKind, reason: String) -> DeadLetter {
        let (mut remaining_bytes, mut is_truncated) = (CONTENT_BYTES_MAX, false);
        // Copy the bytes, because a slice would keep its whole batch in memory.
        let mut copy = |bytes: &[u8]| {
            let length = bytes.len().min(remaining_bytes);
            is_truncated |= length < bytes.len();
            remaining_bytes -= length;
            Bytes::copy_from_slice(&bytes[..length])
        };
        let key = record.key.as_deref().map(&mut copy);
        let value = record.value.as_deref().map(&mut copy);
        let mut headers = Vec::new();
        for (name, value) in record.headers() {
            let name = String::from_utf8_lossy(name).into_owned();
            let Some(left) = remaining_bytes
                .checked_sub(HEADER_BYTES + name.len() + value.map_or(0, <[u8]>::len))
            else {
                is_truncated = true;
                break;
            };
            remaining_bytes = left;
            headers.push((name, value.map(Bytes::copy_from_slice)));
        }
        DeadLetter {
            kind,
            reason: reason.chars().take(REASON_CHARS_MAX).collect(),
            offset: record.offset,
            timestamp_ms: record.timestamp_ms,
            key,
            value,
            headers,
            is_truncated,
        }
    }

    pub(crate) fn size_bytes(&self) -> usize {
        size_of::<DeadLetter>()
            + self.reason.len()
            + content_bytes(&self.key, &self.value, &self.headers)
    }
}

/// Returns the memory used by a record's key, value and headers.
pub(super) fn content_bytes(
    key: &Option<Bytes>,
    value: &Option<Bytes>,
    headers: &[(String, Option<Bytes>)],
) -> usize {
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers = headers
        .iter()
        .map(|(name, value)| HEADER_BYTES + name.len() + length(value));
    length(key) + length(value) + headers.sum::<usize>()
}
