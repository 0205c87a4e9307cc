//! Decodes fetched records, dropping aborted transactions and transaction markers.

pub(crate) mod legacy;

use std::collections::HashSet;

use bytes::{Buf, Bytes};
use timberline_kafka::messages::fetch::PartitionData;
use timberline_record::{Batch, BatchHeader, Limits, Record};

/// Where a batch's length field ends.
const LENGTH_END: usize = 12;
/// Byte positions of the magic byte and of the last offset delta.
const MAGIC_AT: usize = 16;
const LAST_DELTA_AT: usize = 23;
/// In a corrupt batch, an offset delta larger than this is assumed to be corrupt too.
const DELTA_MAX: i64 = 10_000_000;

/// The records of one batch and the offset range that it covers.
#[non_exhaustive]
pub struct DecodedBatch {
    /// The batch's base offset.
    pub first_offset: i64,
    /// The offset after the batch.
    pub next_offset: i64,
    /// The records, or the decoding error.
    pub records: Result<Vec<Record>, String>,
}

/// Returns the committed records of one partition, in order.
pub fn committed(mut data: PartitionData) -> Vec<DecodedBatch> {
    let mut aborted = data.aborted_transactions.take().unwrap_or_default();
    aborted.sort_by_key(|transaction| std::cmp::Reverse(transaction.first_offset));
    let mut aborting = HashSet::new();
    let mut found = Vec::new();
    for mut bytes in data.records.into_iter().flat_map(|records| records.0) {
        while let Some(transaction) = take_batch(&mut bytes) {
            if matches!(transaction.get(MAGIC_AT), Some(0 | 1)) {
                found.push(legacy::decode_batch(transaction));
                continue;
            }
            let first_offset = transaction.as_ref().get_i64();
            let header = match BatchHeader::decode(&transaction) {
                Ok(header) => header,
                Err(error) => {
                    let delta = transaction
                        .get(LAST_DELTA_AT..)
                        .filter(|rest| rest.len() >= 4);
                    let delta = delta.map_or(0, |mut rest| i64::from(rest.get_i32()));
                    let is_whole =
                        transaction.get(MAGIC_AT) == Some(&2) && (0..DELTA_MAX).contains(&delta);
                    found.push(DecodedBatch {
                        first_offset,
                        next_offset: first_offset + 1 + if is_whole { delta } else { 0 },
                        records: Err(error.to_string()),
                    });
                    continue;
                }
            };
            while let Some(transaction) =
                aborted.pop_if(|transaction| transaction.first_offset <= header.last_offset())
            {
                aborting.insert(transaction.producer_id);
            }
            let is_dropped = header.is_transactional() && aborting.contains(&header.producer_id);
            let records = match header.is_control() || is_dropped {
                true => Ok(Vec::new()),
                false => read(transaction).map_err(|error| error.to_string()),
            };
            if header.is_control() {
                // Both commit and abort markers end the transaction.
                aborting.remove(&header.producer_id);
            }
            found.push(DecodedBatch {
                first_offset,
                next_offset: header.next_offset(),
                records,
            });
        }
    }
    found
}

fn read(batch: Bytes) -> Result<Vec<Record>, timberline_record::Error> {
    let batch = Batch::parse(batch)?;
    batch.verify_crc()?;
    batch.records(&Limits::stored())?.collect()
}

/// Splits off the first complete batch. A response's last batch may be truncated.
fn take_batch(bytes: &mut Bytes) -> Option<Bytes> {
    let mut length = bytes.get(LENGTH_END - 4..LENGTH_END)?;
    let end = LENGTH_END + length.get_u32() as usize;
    (bytes.len() >= end).then(|| bytes.split_to(end))
}

/// The size of the complete batches, and the offset that follows them.
pub(crate) fn extent(data: &PartitionData) -> (u64, i64) {
    let (mut size, mut next) = (0, 0);
    for mut bytes in data.records.iter().flat_map(|records| records.0.clone()) {
        while let Some(batch) = take_batch(&mut bytes) {
            size += batch.len() as u64;
            next = match BatchHeader::decode(&batch) {
                Ok(header) => header.next_offset(),
                // A message of an older format starts with its last offset.
                Err(_) => batch.as_ref().get_i64().saturating_add(1),
            };
        }
    }
    (size, next)
}

/// Whether compaction has removed offsets at or after `next` from the fetched batches.
pub(crate) fn has_gaps(data: &PartitionData, mut next: i64) -> bool {
    for mut bytes in data.records.iter().flat_map(|records| records.0.clone()) {
        while let Some(Ok(header)) = take_batch(&mut bytes).map(|batch| BatchHeader::decode(&batch))
        {
            let span = header.next_offset() - header.base_offset.min(next);
            // Timberline represents a gap at the end by a marker without a producer.
            let is_placeholder = header.is_control() && header.producer_id < 0;
            if header.next_offset() > next
                && (is_placeholder || i64::from(header.record_count) < span)
            {
                return true;
            }
            next = next.max(header.next_offset());
        }
    }
    false
}
