//! The open-loop load for each partition in the metadata drill.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use timberline_client::{Producer, ProducerRecord};
use timberline_workload::drill::tracker::{SIZE_MIN, Tracker, value};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::model::{Model, Moment};
use super::notes::{DrillState, PartitionKey};
use super::wait_for_flag;

/// Maximum number of in-flight records. The sender waits at this limit.
const IN_FLIGHT_MAX: usize = 1 << 14;
/// Backoff after the producer rejects a record.
const BACKOFF: Duration = Duration::from_millis(250);

/// Generates load on the partitions of one topic.
pub(super) struct Load {
    notes: Arc<DrillState>,
    topic: Arc<str>,
    incarnation: u64,
    run: u64,
    interval: Duration,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<Tracker>>,
}

impl Load {
    pub(super) fn new(
        notes: Arc<DrillState>,
        topic: &str,
        incarnation: u64,
        run: u64,
        rate: f64,
    ) -> Load {
        Load {
            notes,
            topic: topic.into(),
            incarnation,
            run,
            interval: Duration::from_secs_f64(1.0 / rate),
            stop: watch::Sender::new(false),
            tasks: Vec::new(),
        }
    }

    /// Extends the load to `total` partitions.
    pub(super) fn grow(&mut self, producer: &Producer, total: i64) {
        while (self.tasks.len() as i64) < total {
            let partition = self.tasks.len() as i32;
            let sender = Sender {
                notes: Arc::clone(&self.notes),
                producer: producer.clone(),
                partition_key: (Arc::clone(&self.topic), self.incarnation, partition),
                run: self.run,
                interval: self.interval,
                tracker: Tracker::new(self.run, partition),
                requested_at: self.notes.model(Model::now),
                failing: false,
            };
            self.tasks
                .push(tokio::spawn(sender.run(self.stop.subscribe())));
        }
    }

    /// Stops producing, waits for every record's outcome and returns each partition's record
    /// tracker.
    pub(super) async fn finish(self) -> Vec<Tracker> {
        self.stop.send_replace(true);
        let mut books = Vec::with_capacity(self.tasks.len());
        for (partition, task) in self.tasks.into_iter().enumerate() {
            let result = task.await;
            books.push(result.unwrap_or_else(|_| Tracker::new(self.run, partition as i32)));
        }
        books
    }
}

struct Sender {
    notes: Arc<DrillState>,
    producer: Producer,
    partition_key: PartitionKey,
    run: u64,
    interval: Duration,
    tracker: Tracker,
    /// A time at which the partition already existed.
    requested_at: Moment,
    /// Whether the last record failed. Further consecutive failures are counted but not reported.
    failing: bool,
}

impl Sender {
    async fn run(mut self, stopped: watch::Receiver<bool>) -> Tracker {
        self.notes.track_partition(self.partition_key.clone());
        let mut open = FuturesOrdered::new();
        let mut due = Instant::now();
        let mut number = 0;
        let filler = Bytes::from(vec![0; SIZE_MIN]);
        loop {
            tokio::select! {
                biased;
                Some((number, due, outcome)) = open.next(), if !open.is_empty() => {
                    self.record_outcome(number, due, outcome);
                }
                () = wait_for_flag(&stopped) => break,
                () = tokio::time::sleep_until(due.into()), if open.len() < IN_FLIGHT_MAX => {
                    let value = value(self.run, self.partition_key.2, number, &filler);
                    let record = ProducerRecord::value(Arc::clone(&self.partition_key.0), value).with_partition(self.partition_key.2);
                    self.tracker.sent(number);
                    match self.producer.send(record).await {
                        Ok(delivery) => {
                            open.push_back(async move { (number, due, delivery.await) });
                            number += 1;
                            due += self.interval;
                        }
                        Err(error) => {
                            self.record_rejection(&error);
                            due = Instant::now() + BACKOFF;
                        }
                    }
                }
            }
        }
        while let Some((number, due, outcome)) = open.next().await {
            self.record_outcome(number, due, outcome);
        }
        self.notes.untrack_partition(&self.partition_key);
        self.tracker
    }

    fn record_outcome(
        &mut self,
        number: u64,
        due: Instant,
        outcome: timberline_client::Result<timberline_client::RecordMetadata>,
    ) {
        match outcome {
            Ok(stored) => {
                self.tracker.acknowledged(number, stored.offset);
                self.notes
                    .acknowledged(&self.partition_key, due, stored.offset);
                self.failing = false;
            }
            Err(error) => self.record_rejection(&error),
        }
    }

    fn record_rejection(&mut self, error: &timberline_client::Error) {
        if std::mem::replace(&mut self.failing, true) {
            self.notes.count(|counts| counts.errors += 1);
            return;
        }
        let (topic, _, partition) = &self.partition_key;
        let doing = format!("producing to {topic}/{partition}");
        self.notes
            .record_rejection(&doing, topic, self.requested_at, error);
    }
}
