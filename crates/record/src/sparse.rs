//! Batches in which offsets have no record: compaction leaves them, and so does a copy that keeps offsets.
//!
//! A record's bytes are relative to its batch's base offset and base timestamp. Both stay, so records are moved as they are.

use std::borrow::Cow;

use bytes::Bytes;

use crate::builder::finish;
use crate::header::CODEC_MASK;
use crate::{
    BATCH_HEADER_LEN, Batch, BatchHeader, CURRENT_MAGIC, Codec, LENGTH_PREFIX_LEN, Limits,
    NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, Offset, Result, TimestampMs, TimestampType,
    walk,
};

/// Records of a chunk: whoever looks their keys up in a large table can wait for all of them at once.
pub const RECORDS_AT_ONCE: usize = 128;

/// A record within its batch, without a copy of anything.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    /// Its offset in the partition.
    pub offset: Offset,
    /// Its key, which may be null.
    pub key: Option<&'a [u8]>,
    /// Whether its value is not null.
    pub has_value: bool,
    /// All of it, as it is encoded.
    pub bytes: &'a [u8],
    timestamp_delta: i64,
}

/// A stored batch, decompressed.
#[derive(Debug)]
pub struct Unpacked<'a> {
    header: BatchHeader,
    records: Cow<'a, [u8]>,
}

/// What [`Unpacked::retain`] leaves of a batch.
#[derive(Debug, PartialEq, Eq)]
pub enum Retained {
    /// The batch as it is.
    All,
    /// A batch with the same offsets, producer and codec, and fewer records.
    Some(Batch),
    /// No record.
    Nothing,
}

impl<'a> Unpacked<'a> {
    /// Decompresses exactly one batch. Its checksum is not looked at.
    ///
    /// # Errors
    /// Those of [`BatchHeader::decode`]; damaged compressed data.
    pub fn of(batch: &'a [u8]) -> Result<Unpacked<'a>> {
        let header = BatchHeader::decode(batch)?;
        let body = &batch[BATCH_HEADER_LEN..];
        let records = match header.codec() {
            Codec::None => Cow::Borrowed(body),
            _ if body.is_empty() => Cow::Borrowed(body),
            codec => Cow::Owned(codec.decompress(body, Limits::stored().max_decompressed_bytes)?),
        };
        Ok(Unpacked { header, records })
    }

    /// Calls `each` with all records in order, [`RECORDS_AT_ONCE`] at a time or fewer.
    ///
    /// # Errors
    /// A record that is not well made.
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

    /// The batch with the records that stay. `judge` gets them as [`Unpacked::for_each_chunk`] gives them, and sets for each whether it stays.
    ///
    /// # Errors
    /// A record that is not well made; a codec's failure.
    pub fn retain(&self, mut judge: impl FnMut(&[RecordRef<'_>], &mut [bool])) -> Result<Retained> {
        // Nothing is copied before the first record goes.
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
    /// A batch without records, which takes a reader from `base_offset` to behind `base_offset + last_offset_delta`.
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

/// `bytes`: room for the header, then the records.
fn with_checksum(mut header: BatchHeader, mut bytes: Vec<u8>) -> Batch {
    header.batch_length = (bytes.len() - LENGTH_PREFIX_LEN) as i32;
    let header = finish(header, &mut bytes);
    Batch::from_parts(header, Bytes::from(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BatchBuilder;

    #[test]
    fn records_stay_or_go_on_both_sides_of_a_chunk_s_end() {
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
