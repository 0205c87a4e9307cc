//! Offset-preserving copies. Each fetch is written as batches that cover every offset, including
//! those without a record.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use timberline_client::v1::TrimPartition;
use timberline_client::{Admin, Error as ClientError, Reason};
use timberline_record::{Batch, BatchBuilder, BatchHeader, BatchOptions, Limits, Record};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{
    ACK_TIMEOUT, BUFFER_BYTES, CODEC, Halt, InFlightWrite, Partition, RESEND_DELAY, RESEND_MAX,
    Target, size_of,
};
use crate::Error;
use crate::source::DecodedBatch;
use crate::uncheckpointed::UncheckpointedRecords;

/// The preferred batch size. A larger record or a lower topic limit overrides it.
const BATCH_BYTES: usize = 256 << 10;
/// The preferred request size. A single larger batch may exceed it.
const REQUEST_BYTES: usize = 1 << 20;
const REQUEST_BATCHES_MAX: usize = 1024;
/// The maximum offset span of a batch.
const OFFSETS_MAX: i64 = i32::MAX as i64;
/// Larger offset gaps are rejected as implausible, because a gap needs one batch per
/// [`OFFSETS_MAX`] offsets.
const GAP_MAX: i64 = 1 << 48;

/// Limits the in-flight bytes of all partitions.
static IN_FLIGHT_BYTES: Semaphore = Semaphore::const_new(BUFFER_BYTES);

/// Batches with contiguous offsets.
struct Batches {
    done: Vec<Bytes>,
    /// The offset after the finished batches.
    end: i64,
    /// The open batch, which starts at `end`.
    open: Option<BatchBuilder>,
}

impl Batches {
    fn add(&mut self, record: &Record, bytes_max: usize) -> timberline_record::Result<()> {
        if let Some(open) = &mut self.open
            && open.encoded_len() + size_of(record) <= bytes_max.min(BATCH_BYTES)
            && open.append_at(record.offset - self.end, record).is_ok()
        {
            return Ok(());
        }
        self.close_at(record.offset)?;
        let mut open = BatchBuilder::with_options(BatchOptions {
            codec: CODEC,
            limits: Limits::stored(),
            ..BatchOptions::default()
        });
        open.append_record(record)?;
        self.open = Some(open);
        Ok(())
    }

    /// Closes the open batch so that the batches cover all offsets below `offset`.
    fn close_at(&mut self, offset: i64) -> timberline_record::Result<()> {
        if let Some(mut open) = self.open.take() {
            open.cover((offset - self.end).min(OFFSETS_MAX) as i32);
            let batch = open.build(None)?;
            let header = batch.header().stamped(self.end, -1);
            self.push(batch.with_header(header)?);
        }
        while self.end < offset {
            self.push(Batch::empty(
                self.end,
                (offset - self.end).min(OFFSETS_MAX) as i32 - 1,
                -1,
            ));
        }
        Ok(())
    }

    fn push(&mut self, batch: Batch) {
        self.end = batch.header().next_offset();
        self.done.push(batch.into_bytes());
    }
}

impl Partition {
    /// Copies fetched records if the previous write has been acknowledged. Otherwise the records
    /// are fetched again later.
    pub(super) async fn copy_at_offsets(
        &mut self,
        parts: Vec<DecodedBatch>,
        target: &Target<'_>,
    ) -> Result<(), Error> {
        let end = self
            .uncheckpointed
            .as_ref()
            .map_or(self.positions.target, UncheckpointedRecords::end);
        let next = parts
            .iter()
            .map(|part| part.next_offset)
            .fold(self.positions.source, i64::max);
        if next - end > GAP_MAX {
            self.halt(Halt::Permanent(format!(
                "the source offsets jump from {end} to {next}"
            )));
        }
        if next > self.positions.target {
            self.await_acks(Instant::now() + ACK_TIMEOUT).await;
        }
        if !self.sent.is_empty() || self.halted.is_some() {
            return Ok(());
        }
        let mut batches = Batches {
            done: Vec::new(),
            end,
            open: None,
        };
        if let Some(written) = &mut self.uncheckpointed {
            // The source has deleted these.
            written.discard_below(self.positions.source);
        }
        let copied_before = self.copied;
        for part in parts {
            let from = self.positions.source.max(part.first_offset);
            match part.records {
                Ok(records) => {
                    for record in records.iter().filter(|record| record.offset >= from) {
                        // After an error the collected batches are not sent, so they must not be
                        // checkpointed.
                        let added = self.add(record, &mut batches, target).await;
                        added.inspect_err(|error| self.halt(Halt::Temporary(error.to_string())))?;
                    }
                }
                Err(reason) if from < part.next_offset => {
                    self.skipped += (part.next_offset - from) as u64;
                    self.note(&format!(
                        "offsets {from} to {} cannot be read in the source: {reason}",
                        part.next_offset - 1
                    ));
                }
                Err(_) => {}
            }
            self.positions.skip_to(part.next_offset);
        }
        if let Err(error) = batches.close_at(next) {
            self.halt(Halt::Temporary(error.to_string()));
        }
        if self
            .uncheckpointed
            .as_mut()
            .is_some_and(|written| written.discard_below(next))
        {
            self.halt_on_foreign_records();
        }
        self.positions.target = next;
        self.uncheckpointed.take_if(|written| written.end() <= next);
        if self.halted.is_none() {
            self.report_notes(target).await;
            self.send_batches(batches, target).await;
        } else {
            self.copied = copied_before;
        }
        Ok(())
    }

    async fn add(
        &mut self,
        record: &Record,
        batches: &mut Batches,
        target: &Target<'_>,
    ) -> Result<(), Error> {
        if let Some(written) = self
            .uncheckpointed
            .as_mut()
            .filter(|written| record.offset < written.end())
        {
            if written.lacks(record.offset) {
                self.halt(Halt::Permanent(format!("the copy has passed offset {}, but lacks its record. It may have been trimmed in the target. Delete the copy and start the mirror again", record.offset)));
            } else if written.conflicts_with(record) {
                self.halt_on_foreign_records();
            }
            self.positions.copied(record.offset);
            return Ok(());
        }
        let rejection = match size_of(record) > self.bytes_max {
            true => self.ensure_record_fits(record, target).await?,
            false => None,
        };
        match rejection.or_else(|| {
            batches
                .add(record, self.bytes_max)
                .err()
                .map(|reason| reason.to_string())
        }) {
            None => {
                self.copied += 1;
                self.positions.copied(record.offset);
            }
            Some(reason) => {
                self.skipped += 1;
                self.note(&format!(
                    "the record at source offset {} is not copied: {reason}",
                    record.offset
                ));
            }
        }
        Ok(())
    }

    async fn send_batches(&mut self, batches: Batches, target: &Target<'_>) {
        let log_start = self.log_start_due.take();
        if batches.done.is_empty() && log_start.is_none() {
            return;
        }
        let bytes = batches
            .done
            .iter()
            .map(Bytes::len)
            .sum::<usize>()
            .min(BUFFER_BYTES);
        let permit = IN_FLIGHT_BYTES.acquire_many(bytes as u32).await;
        let (admin, topic, partition) =
            (target.admin.clone(), Arc::clone(&self.topic), self.number);
        let last = batches.end - 1;
        let unwritten = Arc::clone(&self.unwritten);
        unwritten.store(record_count(&batches.done), Ordering::Relaxed);
        let sending = tokio::spawn(async move {
            append(&admin, &topic, partition, &batches.done, &unwritten).await?;
            drop(permit);
            if log_start.is_some() {
                let trim = [TrimPartition {
                    partition,
                    before_offset: log_start,
                }];
                // A failed trim is harmless: consumers see the same records.
                if let Err(error) = admin.trim(&topic, &trim, false).await {
                    tracing::warn!(%topic, partition, %error, "could not advance the target's log start from 0");
                }
            }
            Ok(last)
        });
        let delivery = Box::pin(async { sending.await.unwrap_or(Err(ClientError::Closed)) });
        // Count zero bytes so that the next fetch always overlaps this write.
        self.sent.push_back(InFlightWrite {
            target_offset: last,
            delivery,
            bytes: 0,
        });
    }
}

fn record_count(batches: &[Bytes]) -> u64 {
    let headers = batches.iter().flat_map(|batch| BatchHeader::decode(batch));
    headers.map(|header| header.record_count as u64).sum()
}

async fn append(
    admin: &Admin,
    topic: &str,
    partition: i32,
    mut batches: &[Bytes],
    unwritten: &AtomicU64,
) -> Result<(), ClientError> {
    let mut resent = 0;
    while !batches.is_empty() {
        let mut bytes = 0;
        let fitting = batches
            .iter()
            .take(REQUEST_BATCHES_MAX)
            .take_while(|batch| {
                bytes += batch.len();
                bytes <= REQUEST_BYTES
            });
        let (call, rest) = batches.split_at(fitting.count().max(1));
        match admin.append_copy(topic, partition, call).await {
            Ok(_) => {
                unwritten.fetch_sub(record_count(call), Ordering::Relaxed);
                batches = rest;
            }
            // A new topic or a higher limit may not have reached every broker.
            Err(error)
                if resent < RESEND_MAX
                    && matches!(
                        error.reason(),
                        Some(Reason::RecordTooLarge | Reason::UnknownTopic)
                    ) =>
            {
                resent += 1;
                tokio::time::sleep(RESEND_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_cover_every_offset_and_records_keep_theirs() {
        let offsets = [7, 8, 20, 21, 22, 23, 5_000_000_000, 5_000_000_002];
        let mut batches = Batches {
            done: Vec::new(),
            end: 3,
            open: None,
        };
        for offset in offsets {
            let value = Some(Bytes::from(vec![1; 100]));
            batches
                .add(
                    &Record {
                        offset,
                        timestamp: 5,
                        key: None,
                        value,
                        headers: Vec::new(),
                    },
                    500,
                )
                .unwrap();
        }
        batches.close_at(5_000_000_010).unwrap();
        let (mut end, mut found) = (3, Vec::new());
        for batch in batches.done {
            assert!(batch.len() <= 500);
            let batch = Batch::parse(batch).unwrap();
            batch.inspect_sparse(&Limits::default()).unwrap();
            assert_eq!(batch.header().base_offset, end);
            end = batch.header().next_offset();
            found.extend(
                batch
                    .records(&Limits::default())
                    .unwrap()
                    .map(|record| record.unwrap().offset),
            );
        }
        assert_eq!((end, &found[..]), (5_000_000_010, &offsets[..]));
    }
}
