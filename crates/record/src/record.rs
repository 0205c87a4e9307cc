//! Records and a zero-copy record iterator.

use std::iter::FusedIterator;

use bytes::Bytes;

use crate::budget::Reservation;
use crate::varint::Reader;
use crate::{BatchHeader, Error, Limits, Offset, RecordFlaw, Result, TimestampMs, TimestampType};
use crate::{header, walk};

/// A record header (KIP-82). Headers are ordered, and keys may repeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Header {
    /// The key; UTF-8 by convention, which is not enforced.
    pub key: Bytes,
    /// The value, which may be null.
    pub value: Option<Bytes>,
}

impl Header {
    /// A header of `key` and `value`.
    pub fn new(key: impl Into<Bytes>, value: Option<impl Into<Bytes>>) -> Header {
        Header {
            key: key.into(),
            value: value.map(Into::into),
        }
    }
}

/// A decoded record. It shares the batch's buffer, so holding the record keeps the whole batch in
/// memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The offset in the partition, valid once the batch's base offset has been assigned.
    pub offset: Offset,
    /// The timestamp in milliseconds: the producer's timestamp or the batch's log append time.
    pub timestamp: TimestampMs,
    /// The key, which may be null.
    pub key: Option<Bytes>,
    /// The value. In a compacted topic, null is a tombstone.
    pub value: Option<Bytes>,
    /// The headers, in order.
    pub headers: Vec<Header>,
}

/// An iterator over a batch's records, created by [`crate::Batch::records`].
///
/// Records are validated as they are read, and iteration stops after the first error. Trailing
/// bytes produce a final error. Records without headers need no allocation.
#[derive(Clone, Debug)]
pub struct Records {
    data: Bytes,
    at: usize,
    index: usize,
    count: usize,
    /// The smallest valid offset delta for the next record. Can exceed the `i32` range after the
    /// last record.
    next_delta: i64,
    done: bool,
    header: BatchHeader,
    limits: Limits,
    _reservation: Reservation,
}

impl Records {
    /// Creates an iterator over `data`, the decompressed body of the batch with `header`.
    pub(crate) fn new(
        data: Bytes,
        header: BatchHeader,
        limits: Limits,
        reservation: Reservation,
    ) -> Records {
        Records {
            data,
            at: 0,
            index: 0,
            count: header.record_count.max(0) as usize,
            next_delta: 0,
            done: false,
            header,
            limits,
            _reservation: reservation,
        }
    }

    fn read(&mut self) -> Result<Record> {
        let raw = walk::record(&self.data, self.at, self.index, &self.limits)?;
        let invalid = |flaw| Error::InvalidRecord {
            index: self.index,
            flaw,
        };
        let delta = i64::from(raw.offset_delta);
        if delta < self.next_delta || raw.offset_delta > self.header.last_offset_delta {
            return Err(invalid(RecordFlaw::OffsetOutOfOrder));
        }
        let timestamp = match self.header.timestamp_type() {
            TimestampType::LogAppendTime => self.header.max_timestamp,
            TimestampType::CreateTime => self
                .header
                .base_timestamp
                .checked_add(raw.timestamp_delta)
                .ok_or(invalid(RecordFlaw::TimestampOverflow))?,
        };
        let headers = self.headers(&raw).map_err(invalid)?;
        let record = Record {
            // No overflow: the header's base and last offset were checked.
            offset: self.header.base_offset.saturating_add(delta),
            timestamp,
            key: raw.key.map(|range| self.data.slice(range)),
            value: raw.value.map(|range| self.data.slice(range)),
            headers,
        };
        self.next_delta = delta + 1;
        self.at = raw.end;
        Ok(record)
    }

    fn headers(&self, raw: &walk::RawRecord) -> Result<Vec<Header>, RecordFlaw> {
        if raw.header_count == 0 {
            return Ok(Vec::new());
        }
        // The count has been validated against the data and the limit.
        let mut headers = Vec::with_capacity(raw.header_count);
        let mut reader = Reader::new(&self.data[..raw.end], raw.headers_at);
        for _ in 0..raw.header_count {
            let found = walk::header(&mut reader)?;
            headers.push(Header {
                key: self.data.slice(found.key),
                value: found.value.map(|range| self.data.slice(range)),
            });
        }
        Ok(headers)
    }
}

impl Iterator for Records {
    type Item = Result<Record>;

    #[inline]
    fn next(&mut self) -> Option<Result<Record>> {
        if self.done {
            return None;
        }
        if self.index == self.count {
            self.done = true;
            let extra = self.data.len() - self.at;
            return (extra > 0).then_some(Err(Error::TrailingBytes { extra }));
        }
        let read = self.read();
        self.index += 1;
        self.done = read.is_err();
        Some(read)
    }

    /// The lower bound is zero because the record count is untrusted and must not drive
    /// allocations.
    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = if self.done {
            0
        } else {
            self.count - self.index + 1
        };
        (
            0,
            Some(left.min(1 + (self.data.len() - self.at) / header::MIN_RECORD_LEN + 1)),
        )
    }
}

impl FusedIterator for Records {}
