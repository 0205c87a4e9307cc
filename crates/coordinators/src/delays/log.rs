//! The records of a delay topic: those of clients, and the leader's progress. All reads are blocking.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use timberline_base::api_errors::{from_record, from_tier};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::DeliveryProgress;
use timberline_record::{
    Batch, BatchBuilder, BatchOptions, Codec, Header, IndexedBatch, Limits, ProducerStamp, Record,
};
use timberline_state::delays::schedule::{Entry, UNTIMED};
use timberline_state::delays::time::{self, DELIVER_AT};
use timberline_storage::remove_aborted;
use timberline_tier::History;

/// Marks the broker's records. In a progress record, its value is the format's version.
const PROGRESS: &str = "timberline-delivery-progress";
const VERSION: &str = "1";
/// An older broker must refuse a progress that depends on copies.
const VERSION_WITH_COPIES: &str = "2";
/// In the copy of a waiting record, the value is this prefix and the original's offset.
const COPY_OF: &str = "copy:";
/// A record must fit into a call between brokers.
pub(super) const RECORD_BYTES_MAX: usize = 3 << 20;
const READ_BYTES: usize = 256 << 10;
/// A read ends after the batch that reaches this number of records.
const READ_RECORDS: usize = 16 << 10;

fn invalid(error: timberline_record::Error) -> ApiError {
    from_record(&error)
}

fn header<'a>(record: &'a Record, name: &str) -> Option<&'a Header> {
    record.headers.iter().rfind(|header| header.key == name)
}

pub(super) fn is_progress(record: &Record) -> bool {
    header(record, PROGRESS).is_some()
}

/// Turns a copy into its original, and returns whether it was one.
fn restore_original(record: &mut Record) -> bool {
    let original = record
        .headers
        .last()
        .filter(|last| last.key == PROGRESS)
        .and_then(|mark| {
            str::from_utf8(mark.value.as_deref()?)
                .ok()?
                .strip_prefix(COPY_OF)?
                .parse()
                .ok()
        });
    let Some(offset) = original.filter(|offset| (0..record.offset).contains(offset)) else {
        return false;
    };
    record.headers.pop();
    record.offset = offset;
    true
}

fn version_of(progress: &DeliveryProgress) -> &'static str {
    match progress.copied_below {
        0 => VERSION,
        _ => VERSION_WITH_COPIES,
    }
}

/// A record's delivery time, if it names one.
pub(super) fn time_of(record: &Record) -> Result<Option<i64>, String> {
    header(record, DELIVER_AT)
        .map(|header| time::parse(header.value.as_deref()))
        .transpose()
}

/// An upper bound on a record's encoded size.
pub(super) fn size_of(record: &Record) -> usize {
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers = record
        .headers
        .iter()
        .map(|header| header.key.len() + length(&header.value) + 8);
    length(&record.key) + length(&record.value) + headers.sum::<usize>() + 24
}

pub(super) fn encode_progress(progress: &DeliveryProgress, now_ms: i64) -> Result<Batch, ApiError> {
    let mut builder = BatchBuilder::with_options(BatchOptions::default());
    let headers = [Header::new(PROGRESS, Some(version_of(progress)))];
    builder
        .append(
            now_ms,
            Some(PROGRESS.as_bytes()),
            Some(&progress.encode_to_vec()),
            &headers,
        )
        .map_err(invalid)?;
    builder.build(None).map_err(invalid)
}

fn decode_progress(record: &Record) -> Result<DeliveryProgress, ApiError> {
    let version = header(record, PROGRESS).and_then(|header| header.value.as_deref());
    let progress = record
        .value
        .clone()
        .and_then(|value| DeliveryProgress::decode(value).ok())
        .filter(|progress| version == Some(version_of(progress).as_bytes()));
    let describes_earlier_offsets = |progress: &DeliveryProgress| {
        let pending = progress.pending.iter().flat_map(|pending| &pending.range);
        (0..=record.offset).contains(&progress.start_offset)
            && (progress.copied_below..=record.offset).contains(&progress.copies_end)
            && progress
                .delivered
                .iter()
                .chain(pending)
                .all(|range| range.end_offset <= record.offset)
    };
    progress.filter(describes_earlier_offsets).ok_or_else(|| {
        ApiError::new(
            Reason::DataDamaged,
            format!("the progress record at offset {} is invalid", record.offset),
        )
    })
}

/// Consecutive offsets of a partition, without aborted records.
#[derive(Default)]
pub(super) struct Chunk {
    pub(super) entries: Vec<Entry>,
    /// Copies of records, with their own offsets.
    pub(super) copies: Vec<(Entry, i64)>,
    pub(super) last_progress: Option<Record>,
    pub(super) end: i64,
}

impl Chunk {
    /// Reads the beginning of a range.
    pub(super) fn read(log: &History, offsets: Range<i64>) -> Result<Chunk, ApiError> {
        let mut cursor = log.cursor(offsets.start);
        let (mut batches, aborted) = log
            .read(&mut cursor, READ_BYTES)
            .map_err(|error| from_tier(&error))?;
        let mut chunk = Chunk {
            end: cursor.offset().min(offsets.end),
            ..Chunk::default()
        };
        if chunk.end <= offsets.start {
            return Err(missing(offsets.start));
        }
        remove_aborted(aborted, &mut batches);
        for batch in batches {
            let batch = Batch::parse(batch).map_err(invalid)?;
            if batch.header().base_offset >= chunk.end
                || chunk.entries.len() + chunk.copies.len() >= READ_RECORDS
            {
                chunk.end = chunk.end.min(batch.header().base_offset);
                break;
            }
            if batch.header().is_control() {
                continue;
            }
            batch.verify_crc().map_err(invalid)?;
            for record in batch.records(&Limits::stored()).map_err(invalid)? {
                let record = record.map_err(invalid)?;
                if offsets.contains(&record.offset) {
                    chunk.add(record);
                }
            }
        }
        Ok(chunk)
    }

    fn add(&mut self, mut record: Record) {
        let (offset, is_copy) = (record.offset, restore_original(&mut record));
        if is_progress(&record) {
            self.last_progress = Some(record);
            return;
        }
        let bytes = size_of(&record);
        let time = time_of(&record).ok().filter(|_| bytes <= RECORD_BYTES_MAX);
        let entry = Entry::new(
            time.map(|time| time.unwrap_or(UNTIMED)),
            record.offset,
            bytes,
        );
        match is_copy {
            true => self.copies.push((entry, offset)),
            false => self.entries.push(entry),
        }
    }

    pub(super) fn progress(&self) -> Result<Option<DeliveryProgress>, ApiError> {
        self.last_progress.as_ref().map(decode_progress).transpose()
    }
}

fn missing(offset: i64) -> ApiError {
    ApiError::new(
        Reason::Internal,
        format!("no record was found at offset {offset}"),
    )
}

/// Where a batch of waiting records is appended.
pub(super) enum Destination {
    Target(ProducerStamp),
    SameLog,
}

/// Copies the records at these offsets into one batch, in the given order.
pub(super) fn copy(
    log: &History,
    offsets: &[i64],
    destination: Destination,
    now_ms: i64,
) -> Result<Batch, ApiError> {
    let (mut sorted, limits) = (offsets.to_vec(), Limits::stored());
    sorted.sort_unstable();
    let (mut records, mut codec) = (Vec::new(), Codec::None);
    while let Some(&offset) = sorted.get(records.len()) {
        let (mut batches, _) = log
            .read(&mut log.cursor(offset), 1)
            .map_err(|error| from_tier(&error))?;
        batches.truncate(1);
        let batch = Batch::parse(batches.pop().ok_or_else(|| missing(offset))?).map_err(invalid)?;
        batch.verify_crc().map_err(invalid)?;
        let (end, before) = (batch.header().next_offset(), records.len());
        codec = batch.header().codec();
        let wanted = Vec::from_iter(
            sorted[before..]
                .iter()
                .take_while(|at| **at < end)
                .map(|at| *at..at + 1),
        );
        let selected = IndexedBatch::new(batch).map_err(invalid)?.select(&wanted);
        for record in selected.records(&limits).map_err(invalid)? {
            records.push(record.map_err(invalid)?);
        }
        if wanted.is_empty() || records.len() != before + wanted.len() {
            return Err(missing(offset));
        }
    }
    let mut builder = BatchBuilder::with_options(BatchOptions {
        codec,
        limits,
        ..BatchOptions::default()
    });
    for offset in offsets {
        let record = &mut records[sorted.partition_point(|other| other < offset)];
        restore_original(record);
        if let Destination::SameLog = destination {
            record.headers.push(Header::new(
                PROGRESS,
                Some(format!("{COPY_OF}{}", record.offset)),
            ));
        }
        builder
            .append(
                now_ms,
                record.key.as_deref(),
                record.value.as_deref(),
                &record.headers,
            )
            .map_err(invalid)?;
    }
    let stamp = match destination {
        Destination::Target(stamp) => Some(stamp),
        Destination::SameLog => None,
    };
    builder.build(stamp).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use timberline_proto::internal::{PendingDelivery, ScheduleRange};

    use super::*;

    #[test]
    fn the_first_format_of_progress_opens() {
        let mut record = Record {
            offset: 9,
            timestamp: 0,
            key: None,
            value: Some(Bytes::from_static(include_bytes!(
                "../../tests/fixtures/delivery-progress-v1.bin"
            ))),
            headers: vec![Header::new("timberline-delivery-progress", Some("1"))],
        };
        let range = |end_offset, time_ms, offset| ScheduleRange {
            end_offset,
            time_ms,
            offset,
        };
        let pending = PendingDelivery {
            range: Some(range(9, 110, 7)),
            target_id: vec![1; 16].into(),
            producer_id: 42,
            sequence: 6,
        };
        let expected = DeliveryProgress {
            start_offset: 2,
            delivered: vec![range(5, 100, 3)],
            pending: Some(pending),
            ..Default::default()
        };
        assert_eq!(decode_progress(&record).unwrap(), expected);
        record.offset = 8;
        assert!(decode_progress(&record).is_err());
    }

    #[test]
    fn the_first_format_of_copies_opens() {
        let mut chunk = Chunk::default();
        for (offset, mark) in [(8, "copy:2"), (9, "2")] {
            chunk.add(Record {
                offset,
                timestamp: 0,
                key: None,
                value: Some(Bytes::from_static(include_bytes!(
                    "../../tests/fixtures/delivery-progress-v2.bin"
                ))),
                headers: vec![Header::new("timberline-delivery-progress", Some(mark))],
            });
        }
        let expected = DeliveryProgress {
            start_offset: 2,
            copied_below: 7,
            copies_end: 9,
            ..Default::default()
        };
        assert_eq!(chunk.progress().unwrap(), Some(expected));
        assert!(matches!(chunk.copies[..], [(entry, 8)] if entry.offset() == 2));
    }
}
