//! Closed batches: encoding, splitting and completion.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use timberline_record::{Batch, BatchBuilder, ProducerStamp, Record};

use crate::error::{Error, Result};
use crate::producer::accumulator::{Partition, limits, new_builder};
use crate::producer::core::{Payload, sequence_after};
use crate::producer::delivery::{BatchAck, Completion, Part};
use crate::producer::observer::BatchInfo;

/// A closed batch. Encoding is finished when it is first sent.
#[derive(Debug)]
pub(crate) struct ClosedBatch {
    partition: Arc<Partition>,
    completion: Arc<Completion>,
    content: Content,
    /// The range of the original batch's records that this batch holds: all of them, unless the
    /// original was split.
    part: Part,
    /// Bytes of the producer's buffer reserved for this batch.
    reserved: usize,
    begun: Instant,
    /// The delivery timeout, measured from `begun`.
    timeout: Duration,
}

/// An encoded batch, with the details reported to observers.
#[derive(Debug)]
pub(crate) struct Wire {
    pub(crate) partition: Arc<Partition>,
    pub(crate) records: u32,
    pub(crate) bytes: Bytes,
}

impl Wire {
    pub(crate) fn info(&self) -> BatchInfo<'_> {
        BatchInfo {
            topic: &self.partition.topic_name,
            partition: self.partition.partition,
            records: self.records,
            bytes: self.bytes.len(),
        }
    }
}

#[derive(Debug)]
enum Content {
    Open(BatchBuilder),
    Built(Batch),
    /// The batch could not be built.
    Failed,
}

impl ClosedBatch {
    pub(crate) fn new(
        partition: Arc<Partition>,
        completion: Arc<Completion>,
        builder: BatchBuilder,
        reserved: usize,
        begun: Instant,
        timeout: Duration,
    ) -> ClosedBatch {
        ClosedBatch {
            partition,
            completion,
            part: Part::whole(builder.record_count() as u32),
            content: Content::Open(builder),
            reserved,
            begun,
            timeout,
        }
    }

    pub(crate) fn begun(&self) -> Instant {
        self.begun
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) fn info(&self) -> BatchInfo<'_> {
        BatchInfo {
            topic: &self.partition.topic_name,
            partition: self.partition.partition,
            records: self.part.records,
            bytes: self.bytes(),
        }
    }

    pub(crate) fn completion(&self) -> &Arc<Completion> {
        &self.completion
    }

    /// Returns the number of buffer bytes reserved for this batch.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved
    }

    /// Publishes the outcome. Memory is released first, so that woken callers see it as free.
    pub(crate) fn complete(self, outcome: Result<BatchAck>) {
        self.partition
            .waiting_bytes
            .fetch_sub(self.reserved, Ordering::Relaxed);
        self.completion.complete(self.part, outcome);
    }
}

/// Fails a batch that has no outcome yet, so that no caller waits forever.
impl Drop for ClosedBatch {
    fn drop(&mut self) {
        self.completion.complete(self.part, Err(Error::Closed));
    }
}

impl Payload for ClosedBatch {
    type Wire = Wire;

    fn records(&self) -> u32 {
        self.part.records
    }

    fn bytes(&self) -> usize {
        match &self.content {
            Content::Open(builder) => builder.encoded_len(),
            Content::Built(batch) => batch.bytes().len(),
            Content::Failed => 0,
        }
    }

    fn seal(&mut self, stamp: Option<ProducerStamp>) -> Result<()> {
        let built = match std::mem::replace(&mut self.content, Content::Failed) {
            Content::Open(builder) => builder.build(stamp),
            // The new checksum is derived from the checksum of the original header.
            Content::Built(batch) => {
                let header = batch.header().with_producer(stamp);
                batch.with_header(header)
            }
            Content::Failed => Err(timberline_record::Error::EmptyBatch),
        };
        self.content = Content::Built(built.map_err(|error| Error::InvalidRecord {
            message: format!("the batch could not be built: {error}"),
        })?);
        Ok(())
    }

    fn wire(&self) -> Self::Wire {
        let bytes = match &self.content {
            Content::Built(batch) => batch.bytes().clone(),
            Content::Open(_) | Content::Failed => Bytes::new(),
        };
        Wire {
            partition: self.partition.clone(),
            records: self.part.records,
            bytes,
        }
    }

    fn split(&mut self) -> Option<ClosedBatch> {
        let Content::Built(batch) = &self.content else {
            return None;
        };
        let (first, second) = self.part.halves()?;
        let halves = halves(batch, first.records as usize);
        let (first_half, second_half) = halves
            .inspect_err(|error| tracing::warn!(%error, "cannot split a rejected batch"))
            .ok()?;
        // Divide the reserved buffer bytes proportionally between the halves; only the total has to
        // be exact.
        let share =
            u128::from(second.records) * self.reserved as u128 / u128::from(self.part.records);
        let reserved = share as usize;
        self.content = Content::Built(first_half);
        self.part = first;
        self.reserved -= reserved;
        Some(ClosedBatch {
            partition: self.partition.clone(),
            completion: self.completion.clone(),
            content: Content::Built(second_half),
            part: second,
            reserved,
            begun: self.begun,
            timeout: self.timeout,
        })
    }
}

/// Splits a batch after `count` records, preserving sequence numbers.
fn halves(batch: &Batch, count: usize) -> timberline_record::Result<(Batch, Batch)> {
    let header = batch.header();
    let stamp = header.producer();
    let second_stamp = stamp.map(|stamp| ProducerStamp {
        base_sequence: sequence_after(stamp.base_sequence, count as u32),
        ..stamp
    });
    let records: Vec<Record> = batch.records(&limits())?.collect::<Result<_, _>>()?;
    let (first, second) = records.split_at(count.min(records.len()));
    let build = |records: &[Record], stamp| {
        let capacity = batch.bytes().len();
        let mut builder = new_builder(header.codec(), header.is_transactional(), capacity);
        for record in records {
            builder.append_record(record)?;
        }
        builder.build(stamp)
    };
    Ok((build(first, stamp)?, build(second, second_stamp)?))
}
