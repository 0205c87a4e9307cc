//! Copies through a producer, so that the records get the target's next offsets.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use timberline_client::{Delivery, Error as ClientError, ProducerRecord, Reason};
use timberline_record::Record;
use tokio::time::{Instant, timeout_at};

use super::{
    ACK_TIMEOUT, Halt, InFlightWrite, Partition, RESEND_DELAY, RESEND_MAX, Target, size_of,
};
use crate::Error;
use crate::source::DecodedBatch;

impl Partition {
    /// Copies the batches of a fetch response.
    pub(super) async fn copy_renumbered(
        &mut self,
        parts: Vec<DecodedBatch>,
        target: &Target<'_>,
    ) -> Result<(), Error> {
        for part in parts {
            let next = part.next_offset;
            let records = match part.records {
                Ok(records) => records,
                Err(_) if next <= self.positions.source => continue,
                Err(reason) => {
                    let from = self.positions.source.max(part.first_offset);
                    let reason = format!(
                        "offsets {from} to {} cannot be read in the source: {reason}",
                        next - 1
                    );
                    if !self
                        .skip_records(next, (next - from) as u64, &reason, target)
                        .await?
                    {
                        return Ok(());
                    }
                    continue;
                }
            };
            if !self.copy_records(records, target).await? {
                return Ok(());
            }
            self.positions.skip_to(next);
            self.check_sent();
        }

        Ok(())
    }

    /// Copies records and returns whether all of them were handled. Unhandled records are fetched
    /// again.
    async fn copy_records(
        &mut self,
        records: Vec<Record>,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        let (mut last, mut bytes) = (None, 0);
        let mut is_whole = true;
        for record in records {
            if record.offset < self.positions.source {
                continue;
            }
            let source = record.offset;
            let known = self
                .uncheckpointed
                .as_mut()
                .map(|written| written.take(&record));
            if let Some(Some(target_offset)) = known {
                self.positions.target = target_offset;
                self.positions.copied(source);
                continue;
            }
            self.finish_matching();
            if record
                .headers
                .iter()
                .any(|item| str::from_utf8(&item.key).is_err())
            {
                self.note(&format!(
                    "the record at source offset {source} has a header name that is not UTF-8; the invalid bytes are replaced"
                ));
            }
            let size = size_of(&record);
            if size > self.bytes_max {
                self.push_sent(last.take(), &mut bytes);
                is_whole = self.copy_large_record(record, size, target).await?;
            } else {
                bytes += size;
                match target.producer.send(self.record(record)).await {
                    Ok(delivery) => last = Some((self.positions.target, delivery)),
                    Err(error) => {
                        self.push_sent(last.take(), &mut bytes);
                        is_whole = self.on_rejected(source, error, target).await?;
                    }
                }
                if last.is_some() {
                    self.copied += 1;
                    self.positions.copied(source);
                }
            }
            if !is_whole || self.halted.is_some() {
                is_whole = false;
                break;
            }
        }
        self.push_sent(last, &mut bytes);
        Ok(is_whole)
    }

    fn push_sent(&mut self, last: Option<(i64, Delivery)>, bytes: &mut usize) {
        let bytes = std::mem::take(bytes);
        self.sent
            .extend(last.map(|(target_offset, delivery)| InFlightWrite {
                target_offset,
                delivery: Box::pin(delivery.map(|done| done.map(|at| at.offset))),
                bytes,
            }));
    }

    /// Writes a possibly oversized record on its own. Returns false if it must be retried.
    async fn copy_large_record(
        &mut self,
        record: Record,
        size: usize,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        let (source, until) = (record.offset, Instant::now() + ACK_TIMEOUT);
        self.await_acks(until).await;
        if !self.sent.is_empty() || self.halted.is_some() {
            return Ok(false);
        }
        if let Some(reason) = self.ensure_record_fits(&record, target).await? {
            let reason = format!("the record at source offset {source} is not copied: {reason}");
            return self.skip_records(source + 1, 1, &reason, target).await;
        }
        for _ in 0..RESEND_MAX {
            let error = match target.producer.send(self.record(record.clone())).await {
                Ok(mut delivery) => match timeout_at(until, &mut delivery).await {
                    Ok(Err(error)) => error,
                    done => {
                        let target_offset = self.positions.target;
                        self.copied += 1;
                        self.positions.copied(source);
                        match done {
                            Ok(done) => self.verify_write(done.map(|at| at.offset), target_offset),
                            Err(_) => {
                                let mut bytes = size;
                                self.push_sent(Some((target_offset, delivery)), &mut bytes);
                                self.has_overdue_writes = true;
                            }
                        }
                        return Ok(true);
                    }
                },
                Err(error) => error,
            };
            if error.reason() != Some(Reason::RecordTooLarge) {
                return self.on_rejected(source, error, target).await;
            }
            // The new limit may not have reached every broker.
            tokio::time::sleep(RESEND_DELAY).await;
        }
        Ok(false)
    }

    /// Handles a rejected record. Returns false if it must be retried.
    async fn on_rejected(
        &mut self,
        source: i64,
        error: ClientError,
        target: &Target<'_>,
    ) -> Result<bool, Error> {
        match error {
            ClientError::Closed => Err(error.into()),
            ClientError::InvalidRecord { message } => {
                let reason =
                    format!("the record at source offset {source} is not copied: {message}");
                self.skip_records(source + 1, 1, &reason, target).await
            }
            _ => {
                self.halt(Halt::Temporary(error.to_string()));
                Ok(false)
            }
        }
    }

    fn record(&self, record: Record) -> ProducerRecord {
        let name = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let headers = record.headers.iter();
        ProducerRecord {
            partition: Some(self.number),
            key: record.key,
            value: record.value,
            headers: headers
                .map(|item| (name(&item.key), item.value.clone()))
                .collect(),
            timestamp_ms: (record.timestamp >= 0).then_some(record.timestamp),
            ..ProducerRecord::new(Arc::clone(&self.topic))
        }
    }
}
