//! Sends records at full speed from a thread and tracks every outcome.
//!
//! [`Pump::send`] blocks only while the producer's buffer is full. A task per partition awaits
//! deliveries in order, so each record costs a push, a pop and an atomic load. The clock is read
//! once before up to 16 sends and once after each run of acknowledgements. Both approximations
//! overstate latency, by less than the time of 16 sends.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use timberline_client::{Delivery, Error, Producer, ProducerRecord, RecordMetadata};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::latency::Latencies;

/// Number of records that share one clock reading.
pub(crate) const CLOCK_EVERY: u32 = 16;
/// Number of pending deliveries passed to a partition's task at a time.
const CHUNK: usize = 256;
/// Maximum number of chunks of pending deliveries queued for a partition's task. The sender blocks
/// at this limit.
const QUEUED_CHUNKS_MAX: usize = 64;
/// Maximum number of failures recorded individually.
pub const FAILURES_MAX: usize = 16;

/// Tracking options of a [`Pump`].
#[derive(Clone, Copy, Debug, Default)]
pub struct PumpOptions {
    /// Keep an [`Ack`] of each record in memory.
    pub keep_acks: bool,
    /// Measure latencies.
    pub measure: bool,
}

/// The position of an acknowledged record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The sender's identifier for the record.
    pub tag: u64,
    /// The record's partition.
    pub partition: i32,
    /// The record's offset.
    pub offset: i64,
}

/// A record that failed or whose outcome is unknown.
#[derive(Clone, Debug)]
pub struct FailedRecord {
    /// The sender's identifier for the record.
    pub tag: u64,
    /// The cause of the failure.
    pub error: Error,
}

/// Progress counters that other threads can read while records are being sent.
#[derive(Debug, Default)]
pub struct Tally {
    acknowledged: AtomicU64,
    acknowledged_bytes: AtomicU64,
    failed: AtomicU64,
    first_failure: parking_lot::Mutex<Option<FailedRecord>>,
}

impl Tally {
    /// Records acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Value bytes acknowledged so far.
    pub fn acknowledged_bytes(&self) -> u64 {
        self.acknowledged_bytes.load(Ordering::Relaxed)
    }

    /// Records that failed so far.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Adds to the counts of acknowledged records and value bytes.
    pub fn acknowledge(&self, records: u64, bytes: u64) {
        self.acknowledged.fetch_add(records, Ordering::Relaxed);
        self.acknowledged_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The failed record with the lowest tag so far.
    pub fn first_failure(&self) -> Option<FailedRecord> {
        self.first_failure.lock().clone()
    }

    fn record_failure(&self, tag: u64, error: &Error) {
        let mut first = self.first_failure.lock();
        if first.as_ref().is_none_or(|first| tag < first.tag) {
            *first = Some(FailedRecord {
                tag,
                error: error.clone(),
            });
        }
    }

    /// Counts records that failed.
    pub fn fail(&self, records: u64) {
        self.failed.fetch_add(records, Ordering::Relaxed);
    }
}

/// The aggregated outcomes of all records.
#[derive(Debug, Default)]
pub struct Outcomes {
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Value bytes acknowledged.
    pub acknowledged_bytes: u64,
    /// Records that failed or may have failed.
    pub failed: u64,
    /// Acknowledged records whose first acknowledgement was lost. Each was still stored only once.
    pub duplicates: u64,
    /// The first failure seen.
    pub first_error: Option<Error>,
    /// Up to [`FAILURES_MAX`] failed records with the lowest tags, in tag order. Assumes that tags
    /// increase in send order.
    pub failures: Vec<FailedRecord>,
    /// Latencies from scheduled send time to acknowledgement.
    pub latencies: Latencies,
    /// Every acknowledgement, if `keep_acks` is set.
    pub acks: Vec<Ack>,
    /// When the last acknowledgement was seen.
    pub last_ack: Option<Instant>,
}

impl Outcomes {
    fn merge(&mut self, other: Outcomes) {
        self.acknowledged += other.acknowledged;
        self.acknowledged_bytes += other.acknowledged_bytes;
        self.failed += other.failed;
        self.duplicates += other.duplicates;
        if self.first_error.is_none() {
            self.first_error = other.first_error;
        }
        self.failures.extend(other.failures);
        self.failures.sort_by_key(|failure| failure.tag);
        self.failures.truncate(FAILURES_MAX);
        self.latencies.merge(&other.latencies);
        self.acks.extend(other.acks);
        self.last_ack = self.last_ack.max(other.last_ack);
    }

    /// Merges the outcomes of another `Pump` into this result.
    pub fn add(&mut self, other: Outcomes) {
        self.merge(other);
    }
}

/// An in-flight record.
struct Sent {
    delivery: Delivery,
    due: Instant,
    tag: u64,
    bytes: u32,
}

/// A partition's buffered deliveries and the task that awaits them.
struct PartitionQueue {
    chunk: Vec<Sent>,
    sender: mpsc::Sender<Vec<Sent>>,
    task: JoinHandle<Outcomes>,
}

/// Sends records from a thread that may block. Do not use it in an async task.
pub struct Pump {
    producer: Producer,
    handle: Handle,
    options: PumpOptions,
    tally: Arc<Tally>,
    /// Pending deliveries, indexed by partition. Each entry is created for the partition's first
    /// record.
    queues: Vec<Option<PartitionQueue>>,
    /// Indexes of the partitions with buffered deliveries.
    dirty: Vec<usize>,
    /// Set to true to make the partition tasks stop waiting.
    aborted: watch::Sender<bool>,
    now: Instant,
    /// The wall-clock time at which `now` was read, in ms since the Unix epoch.
    wall_ms: i64,
    until_clock: u32,
}

impl Pump {
    /// Creates a pump. `handle` must belong to the producer's runtime.
    pub fn new(producer: Producer, handle: Handle, options: PumpOptions) -> Pump {
        Pump {
            producer,
            handle,
            options,
            tally: Arc::default(),
            queues: Vec::new(),
            dirty: Vec::new(),
            aborted: watch::Sender::new(false),
            now: Instant::now(),
            wall_ms: wall_ms(),
            until_clock: 0,
        }
    }

    /// Uses `tally` as the progress counters, which other threads may read.
    #[must_use]
    pub fn with_tally(mut self, tally: Arc<Tally>) -> Pump {
        self.tally = tally;
        self
    }

    /// Returns the live progress counters.
    pub fn tally(&self) -> Arc<Tally> {
        Arc::clone(&self.tally)
    }

    /// Returns the cached time, which is refreshed at least every 16 sends and is never ahead of
    /// the clock.
    #[inline]
    pub fn now(&mut self) -> Instant {
        if self.until_clock == 0 {
            self.now = Instant::now();
            self.wall_ms = wall_ms();
            self.until_clock = CLOCK_EVERY;
        }
        self.until_clock -= 1;
        self.now
    }

    /// The wall-clock time at which [`Pump::now`] last read the clock, in ms since the Unix epoch.
    pub fn wall_ms(&self) -> i64 {
        self.wall_ms
    }

    /// Sends a record scheduled at `due`. Blocks while the producer's buffer is full.
    ///
    /// # Errors
    /// Returns the errors of [`Producer::send`], in which case the record was not accepted.
    #[allow(
        clippy::result_large_err,
        reason = "the client's error is only propagated, so boxing would add an allocation"
    )]
    pub fn send(&mut self, record: ProducerRecord, tag: u64, due: Instant) -> Result<(), Error> {
        let bytes = record.value.as_ref().map_or(0, |value| value.len() as u32);
        let delivery = match self.producer.try_send(record) {
            Ok(delivery) => delivery,
            Err(rejected) => match rejected.error {
                Error::BufferFull | Error::TopicNotReady { .. } => {
                    self.submit();
                    self.until_clock = 0;
                    self.handle.block_on(self.producer.send(rejected.record))?
                }
                error => return Err(error),
            },
        };
        let at = usize::try_from(delivery.partition()).unwrap_or(0);
        if self.queues.len() <= at {
            self.queues.resize_with(at + 1, || None);
        }
        let queue = self.queues[at].get_or_insert_with(|| {
            let (sender, received) = mpsc::channel(QUEUED_CHUNKS_MAX);
            let collector = Collector {
                options: self.options,
                tally: Arc::clone(&self.tally),
                outcomes: Outcomes::default(),
                aborted: self.aborted.subscribe(),
            };
            PartitionQueue {
                chunk: Vec::with_capacity(CHUNK),
                sender,
                task: self.handle.spawn(collector.run(received)),
            }
        });
        if queue.chunk.is_empty() {
            self.dirty.push(at);
        }
        queue.chunk.push(Sent {
            delivery,
            due,
            tag,
            bytes,
        });
        if queue.chunk.len() >= CHUNK {
            queue.submit();
            self.dirty.retain(|&dirty| dirty != at);
        }
        Ok(())
    }

    /// Passes buffered deliveries to the partition tasks. Call this before the thread sleeps or
    /// blocks.
    pub fn submit(&mut self) {
        for at in self.dirty.drain(..) {
            if let Some(queue) = &mut self.queues[at] {
                queue.submit();
            }
        }
    }

    /// Returns the outcomes known so far without waiting. Pending records are not counted and may
    /// still be written.
    pub fn abort(mut self) -> Outcomes {
        let queues = std::mem::take(&mut self.queues);
        self.aborted.send_replace(true);
        self.handle.block_on(collect_outcomes(queues))
    }

    /// Waits for the outcome of every record.
    pub fn finish(mut self) -> Outcomes {
        self.submit();
        let queues = std::mem::take(&mut self.queues);
        let producer = self.producer.clone();
        self.handle.block_on(async move {
            // Flush to skip the linger. The partition tasks detect individual record failures.
            let _ = producer.flush().await;
            collect_outcomes(queues).await
        })
    }
}

/// Collects the results of the partition tasks.
async fn collect_outcomes(queues: Vec<Option<PartitionQueue>>) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for queue in queues.into_iter().flatten() {
        drop(queue.sender);
        // Without this task's outcomes, its failed records would not be counted.
        let done = queue.task.await;
        outcomes.merge(done.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error))));
    }
    outcomes
}

fn wall_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as i64)
}

impl PartitionQueue {
    fn submit(&mut self) {
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK));
        if !chunk.is_empty() {
            // Ignore the result, because the receiving task runs until this sender is dropped.
            let _ = self.sender.blocking_send(chunk);
        }
    }
}

/// Waits for the deliveries of one partition, in order.
struct Collector {
    options: PumpOptions,
    tally: Arc<Tally>,
    outcomes: Outcomes,
    aborted: watch::Receiver<bool>,
}

impl Collector {
    async fn run(mut self, mut chunks: mpsc::Receiver<Vec<Sent>>) -> Outcomes {
        while let Some(chunk) = chunks.recv().await {
            // Scheduled send times of the records completed since the last clock reading.
            let mut settled: Vec<Instant> = Vec::with_capacity(CHUNK);
            for next in chunk {
                let result = match next.delivery.try_result() {
                    Some(result) => result,
                    None => {
                        self.measure(&mut settled);
                        tokio::select! {
                            biased;
                            result = next.delivery => result,
                            // This branch also runs if the `Pump` is dropped without finishing.
                            _ = self.aborted.wait_for(|aborted| *aborted) => continue,
                        }
                    }
                };
                self.count(next.tag, next.bytes, result, &mut settled, next.due);
            }
            self.measure(&mut settled);
        }
        self.outcomes
    }

    fn count(
        &mut self,
        tag: u64,
        bytes: u32,
        result: Result<RecordMetadata, Error>,
        settled: &mut Vec<Instant>,
        due: Instant,
    ) {
        match result {
            Ok(stored) => {
                self.outcomes.acknowledged += 1;
                self.outcomes.acknowledged_bytes += u64::from(bytes);
                self.outcomes.duplicates += u64::from(stored.duplicate);
                self.tally.acknowledge(1, u64::from(bytes));
                if self.options.keep_acks {
                    self.outcomes.acks.push(Ack {
                        tag,
                        partition: stored.partition,
                        offset: stored.offset,
                    });
                }
                settled.push(due);
            }
            Err(error) => {
                self.outcomes.failed += 1;
                self.tally.record_failure(tag, &error);
                self.tally.fail(1);
                if self.outcomes.failures.len() < FAILURES_MAX {
                    let error = error.clone();
                    self.outcomes.failures.push(FailedRecord { tag, error });
                }
                self.outcomes.first_error.get_or_insert(error);
            }
        }
    }

    fn measure(&mut self, settled: &mut Vec<Instant>) {
        if settled.is_empty() {
            return;
        }
        let now = Instant::now();
        self.outcomes.last_ack = Some(now);
        if self.options.measure {
            for due in settled.iter() {
                self.outcomes
                    .latencies
                    .add(now.saturating_duration_since(*due));
            }
        }
        settled.clear();
    }
}
