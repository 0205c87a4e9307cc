//! Batches with offset gaps, as produced by compaction and offset-preserving copies.
//!
//! Records are encoded relative to the batch's base offset and base timestamp. Both are preserved,
//! so records are copied unchanged.

use std::borrow::Cow;

use bytes::Bytes;

use crate::budget::Reservation;
use crate::builder::finish;
use crate::header::CODEC_MASK;
use crate::{
    BATCH_HEADER_LEN, Batch, BatchHeader, CURRENT_MAGIC, Codec, LENGTH_PREFIX_LEN, Limits,
    NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, Offset, Result, TimestampMs, TimestampType,
    walk,
};

/// The number of records per chunk. Chunking lets callers overlap key lookups in a large hash
/// table.
pub const RECORDS_AT_ONCE: usize = 128;

/// A zero-copy view of a record in its batch.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    /// The offset in the partition.
    pub offset: Offset,
    /// The key, which may be null.
    pub key: Option<&'a [u8]>,
    /// Whether the value is non-null.
    pub has_value: bool,
    /// The complete encoded record.
    pub bytes: &'a [u8],
    timestamp_delta: i64,
}

/// A stored batch, decompressed.
#[derive(Debug)]
pub struct Unpacked<'a> {
    header: BatchHeader,
    records: Cow<'a, [u8]>,
    _reservation: Reservation,
}

/// The result of [`Unpacked::retain`].
#[derive(Debug, PartialEq, Eq)]
pub enum Retained {
    /// The batch is unchanged.
    All,
    /// A batch with the same offsets, producer and codec, and fewer records.
    Some(Batch),
    /// No record was retained.
    Nothing,
}

impl<'a> Unpacked<'a> {
    /// Decompresses exactly one batch without verifying its checksum.
    ///
    /// # Errors
    /// Fails if [`BatchHeader::decode`] fails or the compressed data is corrupt.
    pub fn of(batch: &'a [u8]) -> Result<Unpacked<'a>> {
        let header = BatchHeader::decode(batch)?;
        let body = &batch[BATCH_HEADER_LEN..];
        let (records, _reservation) = match header.codec() {
            codec if codec == Codec::None || body.is_empty() => {
                (Cow::Borrowed(body), Reservation::default())
            }
            codec => {
                let (records, reservation) =
                    codec.decompress(body, Limits::stored().max_decompressed_bytes)?;
                (Cow::Owned(records), reservation)
            }
        };
        Ok(Unpacked {
            header,
            records,
            _reservation,
        })
    }

    /// Calls `each` with all records in order, at most [`RECORDS_AT_ONCE`] at a time.
    ///
    /// # Errors
    /// Fails if a record is malformed.
    pub fn for_each_chunk(&self, mut each: impl FnMut(&[RecordRef<'_>])) -> Result<()> {
        let (data, limits) = (&*self.records, Limits::stored());
        let count = self.header.record_count.max(0) as usize;
        let mut chunk = Vec::with_capacity(count.min(RECORDS_AT_ONCE));
        let mut at = 0;
        for index in 0..count {
            let raw = walk::record(data, at, index, &limits)?;
            chunk.push(RecordRef {
                offset: self
                    .header
                    .base_offset
                    .saturating_add(raw.offset_delta.into()),
                key: raw.key.map(|range| &data[range]),
                has_value: raw.value.is_some(),
                bytes: &data[at..raw.end],
                timestamp_delta: raw.timestamp_delta,
            });
            at = raw.end;
            if chunk.len() == RECORDS_AT_ONCE || index + 1 == count {
                each(&chunk);
                chunk.clear();
            }
        }
        Ok(())
    }

    /// Filters the batch. `judge` receives the chunks of [`Unpacked::for_each_chunk`] and sets
    /// whether each record is retained.
    ///
    /// # Errors
    /// A malformed record or a codec failure.
    pub fn retain(&self, mut judge: impl FnMut(&[RecordRef<'_>], &mut [bool])) -> Result<Retained> {
        // Copying starts only when the first record is removed.
        let mut left: Option<Vec<u8>> = None;
        let (mut at, mut count, mut newest) = (0, 0, TimestampMs::MIN);
        self.for_each_chunk(|records| {
            let mut stay = [true; RECORDS_AT_ONCE];
            judge(records, &mut stay[..records.len()]);
            for (record, stays) in records.iter().zip(stay) {
                if stays {
                    count += 1;
                    newest = newest.max(record.timestamp_delta);
                    if let Some(left) = &mut left {
                        left.extend_from_slice(record.bytes);
                    }
                } else {
                    left.get_or_insert_with(|| self.records[..at].to_vec());
                }
                at += record.bytes.len();
            }
        })?;
        let left = match left {
            _ if count == 0 => return Ok(Retained::Nothing),
            None => return Ok(Retained::All),
            Some(left) => left,
        };
        let mut header = BatchHeader {
            record_count: count,
            ..self.header
        };
        if header.timestamp_type() == TimestampType::CreateTime {
            header.max_timestamp = header.base_timestamp.saturating_add(newest);
        }
        let mut bytes = header.codec().compress(&left, BATCH_HEADER_LEN)?;
        if bytes.len() > BATCH_HEADER_LEN + left.len() {
            header.attributes &= !CODEC_MASK;
            bytes = Codec::None.compress(&left, BATCH_HEADER_LEN)?;
        }
        Ok(Retained::Some(with_checksum(header, bytes)))
    }
}

impl Batch {
    /// Batches without records that cover these offsets.
    pub fn gap(offsets: std::ops::Range<i64>) -> impl Iterator<Item = Batch> {
        let end = offsets.end;
        offsets
            .step_by(i32::MAX as usize)
            .map(move |first| Batch::empty(first, (end - first).min(i32::MAX.into()) as i32 - 1, 0))
    }

    /// Returns a batch without records that advances a reader from `base_offset` past
    /// `base_offset + last_offset_delta`.
    #[must_use]
    pub fn empty(base_offset: Offset, last_offset_delta: i32, leader_epoch: i32) -> Batch {
        let header = BatchHeader {
            base_offset,
            batch_length: 0,
            leader_epoch,
            magic: CURRENT_MAGIC,
            crc: 0,
            attributes: 0,
            last_offset_delta,
            base_timestamp: -1,
            max_timestamp: -1,
            producer_id: NO_PRODUCER_ID,
            producer_epoch: NO_PRODUCER_EPOCH,
            base_sequence: NO_SEQUENCE,
            record_count: 0,
        };
        with_checksum(header, vec![0; BATCH_HEADER_LEN])
    }
}

/// Completes a batch by writing its header and checksum. `bytes` holds space for the header,
/// followed by the records.
pub(crate) fn with_checksum(mut header: BatchHeader, mut bytes: Vec<u8>) -> Batch {
    header.batch_length = (bytes.len() - LENGTH_PREFIX_LEN) as i32;
    let header = finish(header, &mut bytes);
    Batch::from_parts(header, Bytes::from(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BatchBuilder;

    #[test]
    fn retain_filters_records_across_chunk_boundaries() {
        for count in [-1, 0, 1, 130].map(|more| RECORDS_AT_ONCE as i64 + more) {
            let mut builder = BatchBuilder::new(Codec::Lz4, TimestampType::CreateTime);
            for _ in 0..count {
                builder.append(0, None, Some(b"value"), &[]).unwrap();
            }
            let batch = builder.build(None).unwrap();
            let stays = |offset: &i64| offset % 3 != 1;
            let left = Unpacked::of(batch.bytes())
                .unwrap()
                .retain(|records, stay| {
                    for (record, stay) in records.iter().zip(stay) {
                        *stay = stays(&record.offset);
                    }
                });
            let Ok(Retained::Some(left)) = left else {
                panic!("{count}: {left:?}");
            };
            let records = left.records(&Limits::default()).unwrap();
            let offsets: Vec<_> = records.map(|one| one.unwrap().offset).collect();
            assert_eq!(offsets, (0..count).filter(stays).collect::<Vec<_>>());
        }
    }
}
