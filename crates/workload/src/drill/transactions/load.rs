//! The transaction drill's writers, copier and baseline producer.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::FutureExt;
use timberline_client::{
    ConsumedRecord, GroupConsumer, Producer, ProducerRecord, TransactionalProducer,
};

use super::{COPIES, PROBE, SOURCE, Shared, WRITTEN, history_partition};
use crate::error::Result;
use crate::history::{Ending, WrittenTransaction};
use crate::latency::Latencies;

/// Interval between records written to the source topic.
const SOURCE_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of records copied per transaction.
const COPIED_MAX: usize = 50;
/// Out of every this many transactions, the last is aborted and the second to last is dropped.
const ABORTED_EVERY: u64 = 8;

/// The transactions and measurements recorded by one task.
#[derive(Default)]
pub(super) struct TaskHistory {
    pub(super) transactions: Vec<WrittenTransaction>,
    pub(super) commits: Latencies,
    pub(super) errors: Vec<String>,
}

pub(super) struct Writer {
    pub(super) number: u32,
    pub(super) producer: TransactionalProducer,
    pub(super) partitions: i32,
    pub(super) open_for: Duration,
    pub(super) shared: Arc<Shared>,
    pub(super) history: TaskHistory,
}

/// Encodes a record value: a unique number followed by the source record's number.
pub(in crate::drill) fn value(number: u64, source: u64) -> Vec<u8> {
    [number.to_be_bytes(), source.to_be_bytes()].concat()
}

pub(in crate::drill) fn numbers(value: &[u8]) -> Option<(u64, u64)> {
    let number = |at: usize| Some(u64::from_be_bytes(value.get(at..at + 8)?.try_into().ok()?));
    Some((number(0)?, number(8)?))
}

impl Writer {
    pub(super) async fn run(mut self) -> TaskHistory {
        let mut count = 0;
        while !self.shared.is_stopped() {
            count += 1;
            let mut transaction = WrittenTransaction {
                producer: self.number,
                ..WrittenTransaction::default()
            };
            if let Err(error) = self.write(count, &mut transaction).await {
                self.history
                    .errors
                    .push(format!("writer {}: {error}", self.number));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            self.history.transactions.push(transaction);
        }
        self.history
    }

    async fn write(
        &mut self,
        count: u64,
        noted: &mut WrittenTransaction,
    ) -> timberline_client::Result<()> {
        let shared = &self.shared;
        let open = self.producer.transaction().await?;
        for partition in 0..self.partitions {
            let number = shared.next_value.fetch_add(1, Ordering::Relaxed);
            noted.records.push((partition.unsigned_abs(), number));
            let record = ProducerRecord::value(WRITTEN, value(number, 0));
            open.send(record.with_partition(partition)).await?;
        }
        open.flush().await?;
        tokio::time::sleep(self.open_for).await;
        match ABORTED_EVERY - 1 - count % ABORTED_EVERY {
            0 => {
                noted.ending = Ending::Aborted;
                open.abort().await?;
            }
            1 => {
                noted.ending = Ending::Aborted;
                drop(open);
            }
            _ => {
                noted.commit_began = Some(shared.now());
                let begun = Instant::now();
                let committed = open.commit().await;
                if let Err(error) = &committed
                    && !error.outcome_unknown()
                {
                    noted.ending = Ending::Aborted;
                }
                committed?;
                noted.ending = Ending::Committed;
                if shared.measures.load(Ordering::Relaxed) {
                    self.history.commits.add(begun.elapsed());
                }
            }
        }
        shared.note_commit(self.number);
        Ok(())
    }
}

pub(super) struct Copier {
    pub(super) consumer: GroupConsumer,
    pub(super) producer: TransactionalProducer,
    pub(super) number: u32,
    pub(super) partitions: i32,
    pub(super) shared: Arc<Shared>,
    pub(super) history: TaskHistory,
}

impl Copier {
    /// Copies records until the source producer has stopped and all its records are copied.
    pub(super) async fn run(mut self) -> Result<TaskHistory> {
        loop {
            let next = tokio::time::timeout(Duration::from_secs(1), self.consumer.recv()).await;
            let first = match next {
                Ok(first) => first?,
                Err(_) if self.shared.is_stopped() => break,
                Err(_) => continue,
            };
            let mut records = vec![first];
            while records.len() < COPIED_MAX
                && let Some(next) = self.consumer.recv().now_or_never()
            {
                records.push(next?);
            }
            let mut noted = WrittenTransaction {
                producer: self.number,
                ..WrittenTransaction::default()
            };
            if let Err(error) = self.copy(records, &mut noted).await {
                self.history.errors.push(format!("copier: {error}"));
                self.consumer.rewind().await?;
            }
            self.history.transactions.push(noted);
        }
        self.consumer.close().await?;
        Ok(self.history)
    }

    async fn copy(
        &mut self,
        records: Vec<ConsumedRecord>,
        noted: &mut WrittenTransaction,
    ) -> timberline_client::Result<()> {
        let mut open = self.producer.transaction().await?;
        for record in records {
            let number = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
            let source = record.value.as_deref().and_then(numbers);
            let source = source.map_or(0, |(_, source)| source);
            let (partition, partitions) = (record.partition, self.partitions);
            noted
                .records
                .push((history_partition(1, partition, partitions), number));
            noted.offsets.push((
                history_partition(2, partition, partitions),
                record.offset + 1,
            ));
            let copied = ProducerRecord::value(COPIES, value(number, source));
            open.send(copied.with_partition(partition)).await?;
        }
        open.commit_offsets(&self.consumer).await?;
        noted.commit_began = Some(self.shared.now());
        let committed = open.commit().await;
        noted.ending = match &committed {
            Ok(()) => Ending::Committed,
            Err(error) if error.outcome_unknown() => Ending::Unknown,
            Err(_) => Ending::Aborted,
        };
        committed
    }
}

/// Produces the source records and returns their count.
pub(super) async fn feed(producer: Producer, partitions: i32, shared: Arc<Shared>) -> Result<u64> {
    let mut count = 0;
    while !shared.is_stopped() {
        count += 1;
        let record = ProducerRecord::value(SOURCE, value(0, count));
        let partition = (count % u64::from(partitions.unsigned_abs())) as i32;
        let _delivery = producer.send(record.with_partition(partition)).await?;
        tokio::time::sleep(SOURCE_INTERVAL).await;
    }
    producer.close().await?;
    Ok(count)
}

/// Measures the latency of sequential writes.
pub(super) async fn measure(producer: Producer, shared: Arc<Shared>) -> Latencies {
    let mut latencies = Latencies::default();
    while !shared.is_stopped() {
        let begun = Instant::now();
        let record = ProducerRecord::value(PROBE, value(0, 0)).with_partition(0);
        let is_written = match producer.send(record).await {
            Ok(delivery) => delivery.await.is_ok(),
            Err(_) => false,
        };
        if is_written && shared.measures.load(Ordering::Relaxed) {
            latencies.add(begun.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    latencies
}
