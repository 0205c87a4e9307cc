//! The consume throughput benchmark.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use timberline_client::{
    Client, ConsumedRecord, Consumer, ConsumerOptions, GroupConsumer, GroupOptions, OffsetInfo,
    Position, RecordBatch,
};
use tokio::sync::Notify;

use super::BenchReport;
use crate::error::{Error, Result};
use crate::latency::Latencies;

/// Options for the consume benchmark.
#[derive(Clone, Debug)]
pub struct ConsumeLoad {
    /// The topic.
    pub topic: String,
    /// Total records to read, or `None` for all records present at the start.
    pub records: Option<u64>,
    /// Start position. A group uses its committed offsets, or the earliest offset if it has none.
    pub from: Position,
    /// The group to join with auto-commit, or `None` to assign partitions manually.
    pub group: Option<String>,
    /// Receive records individually instead of in batches.
    pub one_by_one: bool,
    /// Number of consumers sharing the partitions, each with its own connections. Defaults to one
    /// per core, with at most one per partition.
    pub consumers: Option<usize>,
    /// Prefetch and message sizes. Checksums are always verified.
    pub options: ConsumerOptions,
    /// Fail if no record arrives for this long.
    pub idle_timeout: Duration,
    /// Stops the load early when notified; members leave their group.
    pub stop: Arc<Notify>,
}

impl ConsumeLoad {
    /// Creates a workload that reads `records` from the beginning of the topic.
    pub fn new(topic: impl Into<String>, records: Option<u64>) -> ConsumeLoad {
        ConsumeLoad {
            topic: topic.into(),
            records,
            from: Position::Earliest,
            group: None,
            one_by_one: false,
            consumers: None,
            options: ConsumerOptions::default(),
            idle_timeout: Duration::from_secs(30),
            stop: Arc::default(),
        }
    }
}

/// State shared by the consumers.
#[derive(Debug, Default)]
struct Goal {
    wanted: u64,
    read: AtomicU64,
    /// The partitions not yet read to their end offsets, if those decide when to stop. `wanted` is
    /// then an upper bound, because not every offset is a record.
    ends: Option<tokio::sync::Mutex<Vec<OffsetInfo>>>,
    topic: String,
    /// Stops the consumers regardless of progress.
    stopped: AtomicBool,
    /// Wakes waiting consumers when the run is complete or stopped.
    reached: Notify,
}

impl Goal {
    fn is_reached(&self) -> bool {
        self.stopped.load(Ordering::Relaxed) || self.read.load(Ordering::Relaxed) >= self.wanted
    }

    fn abort(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        self.reached.notify_waiters();
    }
}

/// One consumer's results.
#[derive(Default)]
struct ConsumerStats {
    records: u64,
    bytes: u64,
    latencies: Latencies,
    last: Option<Instant>,
}

/// Runs the benchmark and counts the records read in `progress`.
///
/// # Errors
/// Fails if the topic does not exist or a batch is corrupt, or with [`Error::Starved`].
pub fn consume<'a>(
    client: &'a Client,
    load: &'a ConsumeLoad,
    progress: Arc<AtomicU64>,
) -> BoxFuture<'a, Result<BenchReport>> {
    Box::pin(run_unboxed(client, load, progress))
}

async fn run_unboxed(
    client: &Client,
    load: &ConsumeLoad,
    progress: Arc<AtomicU64>,
) -> Result<BenchReport> {
    let partitions = client.metadata(&load.topic).await?.partitions.len();
    let (wanted, ends) = match load.records {
        Some(0) => return Err(Error::Invalid("records must be at least 1".to_owned())),
        Some(records) => (records, None),
        None => {
            let (offsets, ends) = available_offsets(client, load, partitions).await?;
            (offsets, Some(ends.into()))
        }
    };
    let goal = Arc::new(Goal {
        wanted,
        ends,
        topic: load.topic.clone(),
        ..Goal::default()
    });
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let consumers = load.consumers.unwrap_or(cores).clamp(1, partitions.max(1));
    let begun = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for first in 0..consumers {
        let fetch = load.options.clone().verify_crc(true);
        let source = match &load.group {
            Some(group) => {
                let options = GroupOptions::new(group).topics([&load.topic]).fetch(fetch);
                Source::Group(Box::new(client.group_consumer(options).await?))
            }
            None => {
                let mut consumer = client.consumer(fetch).await?;
                for partition in (first..partitions).step_by(consumers) {
                    consumer
                        .assign(&load.topic, partition as i32, load.from)
                        .await?;
                }
                Source::Assigned(Box::new(consumer))
            }
        };
        let reading = Reading {
            source,
            goal: Arc::clone(&goal),
            progress: Arc::clone(&progress),
            idle_timeout: load.idle_timeout,
            stats: ConsumerStats::default(),
        };
        tasks.spawn(reading.run(load.one_by_one));
    }
    let mut all = ConsumerStats::default();
    let mut failed = Ok(());
    loop {
        let stats = tokio::select! {
            stats = tasks.join_next() => stats,
            () = load.stop.notified() => {
                goal.abort();
                continue;
            }
        };
        let Some(stats) = stats else { break };
        let stats = match stats.map_err(Error::from).and_then(|stats| stats) {
            Ok(stats) => stats,
            // Let the other consumers leave their group.
            Err(error) => {
                goal.abort();
                failed = failed.and(Err(error));
                continue;
            }
        };
        all.records += stats.records;
        all.bytes += stats.bytes;
        all.latencies.merge(&stats.latencies);
        all.last = all.last.max(stats.last);
    }
    failed?;
    let elapsed = all
        .last
        .map_or_else(|| begun.elapsed(), |last| last - begun);
    Ok(BenchReport::new(
        all.records,
        all.bytes,
        0,
        elapsed,
        &all.latencies,
    ))
}

/// Returns the number of offsets after the workload's start position, and the end offsets.
async fn available_offsets(
    client: &Client,
    load: &ConsumeLoad,
    partitions: usize,
) -> Result<(u64, Vec<OffsetInfo>)> {
    let admin = client.admin();
    let at = |position| -> Vec<_> { (0..partitions as i32).map(|n| (n, position)).collect() };
    let ends = admin
        .list_offsets(&load.topic, &at(Position::Latest))
        .await?;
    let starts = admin.list_offsets(&load.topic, &at(load.from)).await?;
    let count = ends
        .iter()
        .zip(&starts)
        .map(|(end, start)| (end.offset - start.offset).max(0) as u64);
    match count.sum() {
        0 => Err(Error::Invalid(format!(
            "topic {} holds no records",
            load.topic
        ))),
        count => Ok((count, ends)),
    }
}

/// A manually assigned consumer or a group consumer.
enum Source {
    Assigned(Box<Consumer>),
    Group(Box<GroupConsumer>),
}

impl Source {
    async fn batch(&mut self) -> Result<RecordBatch, timberline_client::Error> {
        match self {
            Source::Assigned(consumer) => consumer.recv_batch().await,
            Source::Group(consumer) => consumer.recv_batch().await,
        }
    }

    async fn record(&mut self) -> Result<ConsumedRecord, timberline_client::Error> {
        match self {
            Source::Assigned(consumer) => consumer.recv().await,
            Source::Group(consumer) => consumer.recv().await,
        }
    }
}

struct Reading {
    source: Source,
    goal: Arc<Goal>,
    progress: Arc<AtomicU64>,
    idle_timeout: Duration,
    stats: ConsumerStats,
}

/// Number of individually received records per counter update.
const RECORDS_PER_UPDATE: u64 = 256;
/// How long a consumer waits for a record before it checks whether it is at the end.
const END_CHECK_AFTER: Duration = Duration::from_millis(200);

impl Reading {
    async fn run(mut self, one_by_one: bool) -> Result<ConsumerStats> {
        let goal = Arc::clone(&self.goal);
        let mut outcome = Ok(());
        let started = Instant::now();
        loop {
            let reached = goal.reached.notified();
            if goal.is_reached() {
                break;
            }
            let taken = async {
                match one_by_one {
                    true => self.take_records().await,
                    false => self.take_batch().await,
                }
            };
            let taken = tokio::select! {
                biased;
                taken = taken => taken,
                () = reached => Ok(()),
                () = tokio::time::sleep(END_CHECK_AFTER), if goal.ends.is_some() => self.check_ends(started).await,
            };
            if taken.is_err() {
                outcome = taken;
                break;
            }
        }
        if let Source::Group(consumer) = self.source {
            outcome = outcome.and(consumer.close().await.map_err(Error::from));
        }
        outcome.map(|()| self.stats)
    }

    /// Stops the run if only offsets without records were left.
    async fn check_ends(&mut self, started: Instant) -> Result<()> {
        let Some(ends) = &self.goal.ends else {
            return Ok(());
        };
        let mut ends = ends.lock().await;
        ends.retain(|end| {
            Some(end.offset)
                > match &self.source {
                    Source::Assigned(consumer) => {
                        consumer.position(&self.goal.topic, end.partition)
                    }
                    Source::Group(consumer) => consumer.position(&self.goal.topic, end.partition),
                }
        });
        if ends.is_empty() {
            self.goal.abort();
        } else if self.stats.last.unwrap_or(started).elapsed() >= self.idle_timeout {
            return Err(self.starved());
        }
        Ok(())
    }

    async fn take_batch(&mut self) -> Result<()> {
        let requested_at = Instant::now();
        let batch = tokio::time::timeout(self.idle_timeout, self.source.batch()).await;
        let batch = batch.map_err(|_| self.starved())??;
        self.stats.latencies.add(requested_at.elapsed());
        let mut records = 0;
        for record in batch.records() {
            // Prevent the optimizer from removing the unused record.
            let record = black_box(record?);
            self.stats.bytes += record.value.as_ref().map_or(0, |value| value.len() as u64);
            records += 1;
        }
        self.count(records);
        Ok(())
    }

    async fn take_records(&mut self) -> Result<()> {
        let requested_at = Instant::now();
        let first = tokio::time::timeout(self.idle_timeout, self.source.record()).await;
        let mut record = first.map_err(|_| self.starved())??;
        self.stats.latencies.add(requested_at.elapsed());
        let mut records = 0;
        loop {
            let taken = black_box(&record);
            self.stats.bytes += taken.value.as_ref().map_or(0, |value| value.len() as u64);
            records += 1;
            if records == RECORDS_PER_UPDATE {
                break;
            }
            match self.source.record().now_or_never() {
                Some(next) => record = next?,
                None => break,
            }
        }
        self.count(records);
        Ok(())
    }

    fn count(&mut self, records: u64) {
        self.stats.records += records;
        self.stats.last = Some(Instant::now());
        self.progress.fetch_add(records, Ordering::Relaxed);
        let goal = &self.goal;
        if goal.read.fetch_add(records, Ordering::Relaxed) + records >= goal.wanted {
            goal.reached.notify_waiters();
        }
    }

    fn starved(&self) -> Error {
        Error::Starved {
            read: self.goal.read.load(Ordering::Relaxed),
            wanted: self.goal.wanted,
            after: self.idle_timeout,
        }
    }
}
