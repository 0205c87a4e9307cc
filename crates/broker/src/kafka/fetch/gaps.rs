//! Presents offsets without records in a form that every Kafka client can read (ADR 0042).
//!
//! Compaction and the mirror store empty batches, and batches that extend past their last record.
//! A Kafka log always ends in a record or a transaction marker, and several clients rely on that.
//! So a response omits empty batches, and a gap at the end of the log is served as a control batch.
//! Stored data does not change. A batch that cannot be decoded is left for the client to report.

use bytes::Bytes;
use timberline_record::{Batch, BatchBuilder, BatchHeader, BatchOptions, Unpacked};

/// The first Fetch version whose clients all hide control records. kafka-go's reader, which uses
/// version 10, delivers them to the application.
const HIDES_CONTROL_RECORDS_VERSION: i16 = 11;
/// Key and value of a commit marker. Without a producer ID it ends no transaction.
const COMMIT_KEY: [u8; 4] = [0, 0, 0, 1];
const COMMIT_VALUE: [u8; 6] = [0; 6];

/// Removes the batches that have no record at or after `from`.
pub(super) fn remove_empty(batches: &mut Vec<Bytes>, from: i64) {
    // Only the first batch can begin before `from`.
    let ends_before = |batch: &Bytes| {
        BatchHeader::decode(batch)
            .is_ok_and(|header| header.base_offset < from && last_record(&header, batch) < from)
    };
    if batches.first().is_some_and(ends_before) {
        batches.remove(0);
    }
    batches.retain(|batch| BatchHeader::record_count_of(batch) != Some(0));
}

/// Shortens a batch's offset range to its last record, so that the client fetches the gap after it.
pub(super) fn end_at_last_record(batch: &mut Bytes) {
    let Ok(parsed) = Batch::parse(batch.clone()) else {
        return;
    };
    let header = *parsed.header();
    let delta = (last_record(&header, batch) - header.base_offset) as i32;
    if delta < header.last_offset_delta
        && let Ok(shortened) = parsed.with_header(header.with_last_offset_delta(delta))
    {
        *batch = shortened.into_bytes();
    }
}

/// The offset of the last record. Only a batch with gaps is decompressed.
fn last_record(header: &BatchHeader, batch: &[u8]) -> i64 {
    let mut last = header.last_offset();
    if header.record_count > header.last_offset_delta {
        return last;
    }
    let walked = Unpacked::of(batch).and_then(|records| {
        records.for_each_chunk(|chunk| last = chunk.last().map_or(last, |record| record.offset))
    });
    walked.map_or(header.last_offset(), |()| last)
}

/// A batch that moves a client from offset `from` past a gap that ends with the batch `gap_end`.
pub(super) fn placeholder(from: i64, gap_end: &[u8], version: i16) -> Option<Bytes> {
    let gap_end = BatchHeader::decode(gap_end).ok()?;
    let base_offset = match version >= HIDES_CONTROL_RECORDS_VERSION {
        // librdkafka's position follows records, not the offset ranges of batches.
        true => gap_end.last_offset(),
        // kafka-go handles an empty batch correctly only at offset 0.
        false if from == 0 => return Some(Batch::empty(0, 0, gap_end.leader_epoch).into_bytes()),
        // Clients skip a record before their fetch offset, and continue after its batch.
        false => from - 1,
    };
    let mut builder = BatchBuilder::with_options(BatchOptions {
        control: true,
        capacity: 0,
        ..BatchOptions::default()
    });
    let (key, value) = (Some(&COMMIT_KEY[..]), Some(&COMMIT_VALUE[..]));
    builder
        .append(gap_end.max_timestamp, key, value, &[])
        .ok()?;
    builder.cover(i32::try_from(gap_end.next_offset() - base_offset).unwrap_or(i32::MAX));
    let batch = builder.build(None).ok()?;
    let header = batch.header().stamped(base_offset, gap_end.leader_epoch);
    batch.with_header(header).ok().map(Batch::into_bytes)
}
