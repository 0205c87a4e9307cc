//! Random access to the records of a stored batch, for delivering some of them.

use std::ops::Range;

use bytes::Bytes;

use crate::header::CODEC_MASK;
use crate::sparse::with_checksum;
use crate::{BATCH_HEADER_LEN, Batch, BatchHeader, Codec, Limits, Offset, Result, walk};

/// A decompressed batch with the position of each record. Offsets are absolute.
#[derive(Debug)]
pub struct IndexedBatch {
    stored: Batch,
    records: Bytes,
    /// Each record's offset delta and its first byte in `records`.
    positions: Vec<(i32, u32)>,
}

impl IndexedBatch {
    /// Indexes a batch without verifying its checksum.
    ///
    /// # Errors
    /// The compressed data is corrupt, or a record is malformed.
    pub fn new(stored: Batch) -> Result<IndexedBatch> {
        let (header, limits) = (stored.header(), Limits::stored());
        let body = stored.bytes().slice(BATCH_HEADER_LEN..);
        let records = match header.codec() {
            codec if codec == Codec::None || body.is_empty() => body,
            codec => codec
                .decompress(&body, limits.max_decompressed_bytes)?
                // The owner of an index bounds its memory.
                .0
                .into(),
        };
        let (mut positions, mut at) = (Vec::new(), 0);
        for index in 0..header.record_count.max(0) as usize {
            let record = walk::record(&records, at, index, &limits)?;
            positions.push((record.offset_delta, at as u32));
            at = record.end;
        }
        Ok(IndexedBatch {
            stored,
            records,
            positions,
        })
    }

    /// The stored batch's header.
    pub fn header(&self) -> &BatchHeader {
        self.stored.header()
    }

    /// The size of the decompressed records and their index.
    pub fn memory_bytes(&self) -> usize {
        size_of::<IndexedBatch>() + self.records.len() + size_of_val(&self.positions[..])
    }

    fn offset_at(&self, index: usize) -> Option<Offset> {
        let (delta, _) = self.positions.get(index)?;
        Some(self.header().base_offset + i64::from(*delta))
    }

    /// The index of the first record at or after an offset.
    fn index_of(&self, offset: Offset) -> usize {
        let delta = offset.saturating_sub(self.header().base_offset);
        (self.positions).partition_point(|(at, _)| i64::from(*at) < delta)
    }

    fn byte_at(&self, index: usize) -> usize {
        let position = self.positions.get(index);
        position.map_or(self.records.len(), |(_, at)| *at as usize)
    }

    /// The first run of consecutive records at or after an offset.
    pub fn run_from(&self, offset: Offset) -> Option<Range<Offset>> {
        let index = self.index_of(offset);
        let (first, rest) = (self.offset_at(index)?, self.positions.len() - index);
        // Offsets ascend, so a run ends where they begin to exceed the index.
        let (mut low, mut high) = (1, rest);
        while low < high {
            let middle = (low + high) / 2;
            match self.offset_at(index + middle) == Some(first + middle as i64) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        Some(first..first + low as i64)
    }

    /// The key of the record at an offset. `None` for a null key or a missing record.
    pub fn key(&self, offset: Offset) -> Option<&[u8]> {
        let index = Some(self.index_of(offset)).filter(|at| self.offset_at(*at) == Some(offset))?;
        let record = walk::record(&self.records, self.byte_at(index), index, &Limits::stored());
        self.records.get(record.ok()?.key?)
    }

    /// The end of the longest prefix of a run that fits into `max_bytes`, and that prefix's size.
    /// With `at_least_one`, the first record is included whatever its size.
    pub fn fit(&self, run: Range<Offset>, max_bytes: usize, at_least_one: bool) -> (Offset, usize) {
        let (first, end) = (self.index_of(run.start), self.index_of(run.end));
        let size = |end: usize| self.byte_at(end) - self.byte_at(first);
        let fitting = (first + 1..=end).rev().find(|end| size(*end) <= max_bytes);
        let end = fitting.unwrap_or(end.min(first + usize::from(at_least_one)));
        (run.start + (end - first) as i64, size(end))
    }

    /// An uncompressed batch of the records in ascending ranges, at their original offsets.
    pub fn select(&self, ranges: &[Range<Offset>]) -> Batch {
        let mut header = BatchHeader {
            attributes: self.header().attributes & !CODEC_MASK,
            record_count: 0,
            ..*self.header()
        };
        let mut bytes = vec![0; BATCH_HEADER_LEN];
        for range in ranges {
            let (first, end) = (self.index_of(range.start), self.index_of(range.end));
            if first < end {
                bytes.extend_from_slice(&self.records[self.byte_at(first)..self.byte_at(end)]);
                header.record_count += (end - first) as i32;
                header.last_offset_delta = self.positions[end - 1].0;
            }
        }
        with_checksum(header, bytes)
    }

    /// Like [`IndexedBatch::select`], but returns the stored batch if the ranges include at least
    /// half of it. The reader must skip the other records.
    pub fn select_or_stored(&self, ranges: &[Range<Offset>]) -> Batch {
        let count: i64 = ranges.iter().map(|range| range.end - range.start).sum();
        match 2 * count >= self.positions.len() as i64 {
            true => self.stored.clone(),
            false => self.select(ranges),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchBuilder, BatchOptions, Retained, Unpacked};

    /// Offsets 100 to 119 without the multiples of 7. Each key is its offset.
    fn compacted(codec: Codec) -> IndexedBatch {
        let mut builder = BatchBuilder::with_options(BatchOptions {
            codec,
            ..BatchOptions::default()
        });
        for offset in 100..120u8 {
            (builder.append(offset.into(), Some(&[offset]), Some(&[0; 50]), &[])).unwrap();
        }
        let batch = builder.build(None).unwrap();
        let header = batch.header().stamped(100, 3);
        let batch = batch.with_header(header).unwrap();
        let retained = Unpacked::of(batch.bytes())
            .unwrap()
            .retain(|records, stay| {
                (records.iter().zip(stay))
                    .for_each(|(record, stays)| *stays = record.offset % 7 != 0);
            });
        let Ok(Retained::Some(batch)) = retained else {
            panic!("no records remain");
        };
        IndexedBatch::new(batch).unwrap()
    }

    #[test]
    fn selected_records_keep_their_offsets_and_timestamps() {
        for codec in [Codec::None, Codec::Zstd] {
            let batch = compacted(codec);
            let runs = [0, 101, 105, 113, 119].map(|offset| batch.run_from(offset));
            let expected = [
                Some(100..105),
                Some(101..105),
                Some(106..112),
                Some(113..119),
                None,
            ];
            assert_eq!(runs, expected);
            assert_eq!((batch.key(106), batch.key(105)), (Some(&[106u8][..]), None));
            let selected = batch.select_or_stored(&[103..105, 113..114]);
            selected.verify_crc().unwrap();
            assert_eq!(selected.header().last_offset(), 113);
            let records = selected.records(&Limits::stored()).unwrap();
            let found: Vec<_> = records
                .map(|one| one.map(|r| (r.offset, r.timestamp)))
                .collect();
            assert_eq!(found, [Ok((103, 103)), Ok((104, 104)), Ok((113, 113))]);
            assert_eq!(batch.select_or_stored(&[100..105, 106..112]), batch.stored);
        }
    }

    #[test]
    fn only_the_first_record_may_exceed_a_size_limit() {
        let batch = compacted(Codec::None);
        let (_, size) = batch.fit(106..107, usize::MAX, false);
        assert_eq!(batch.fit(106..112, 3 * size + 1, false), (109, 3 * size));
        assert_eq!(batch.fit(106..112, 1, true), (107, size));
        assert_eq!(batch.fit(106..112, 1, false), (106, 0));
    }
}
