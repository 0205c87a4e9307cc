//! `drill restore`: an exactly-once pipeline whose cluster is destroyed and restored again and again.
//!
//! The pipeline reads `input`. In each transaction it writes every record to another partition of
//! `copies`, each partition's count to the compacted `counts`, and its group offsets. After a
//! restore, these three must agree with each other and with the input. The pipeline then continues
//! from the restored state alone.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::v1::RestoreClusterRequest;
use timberline_client::{
    Client, GroupOptions, NewTopic, ProducerOptions, ProducerRecord, Reason, TransactionOptions,
};

use super::START_TIMEOUT;
use super::committed::{committed, read_back};
use super::committed::{numbers, value};
use super::gaps::GapSummary;
use crate::OnEvent;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};

pub(super) const INPUT: &str = "input";
const COPIES: &str = "copies";
const COUNTS: &str = "counts";
const GROUP: &str = "pipeline";
/// Interval between input records, and their size. Tails soon become large enough to be uploaded.
const INPUT_INTERVAL: Duration = Duration::from_millis(2);
const INPUT_BYTES: usize = 8 << 10;
/// Maximum number of records per transaction.
const TRANSACTION_RECORDS_MAX: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a restore, and for the pipeline to catch up.
pub(super) const TIMEOUT: Duration = Duration::from_mins(2);

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The shape of each cluster. Its directory holds all of them, and their stores.
    pub cluster: ClusterOptions,
    /// Number of repetitions.
    pub times: u64,
    /// Number of partitions in each topic.
    pub partitions: i32,
    /// The time between restore points.
    pub interval: Duration,
}

/// A completed repetition.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restored {
    /// The 1-based repetition number.
    pub round: u64,
    /// The number of restored input records.
    pub records: u64,
    /// The time from the request until all partitions could be used.
    pub took: Duration,
    /// The time from the last restored input record to the failure.
    pub lost: Duration,
}

/// The result of the drill, as printed by `-o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// Number of completed repetitions.
    pub times: u64,
    /// Input records that were processed exactly once in the end.
    pub records: u64,
    /// Distribution of [`Restored::lost`].
    pub lost_ms: GapSummary,
    /// Distribution of [`Restored::took`].
    pub restore_ms: GapSummary,
    /// Violations of the guarantees.
    pub findings: Vec<String>,
}

/// What a cluster holds, by input partition.
#[derive(Default)]
pub(super) struct State {
    /// The number of input records.
    pub(super) written: BTreeMap<i32, u64>,
    /// The number of processed records.
    counts: BTreeMap<i32, u64>,
    /// When the last input record was written, in Unix milliseconds.
    pub(super) last_ms: u64,
}

pub(super) fn now_ms() -> u64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
    since_1970.unwrap_or_default().as_millis() as u64
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// A cluster cannot be started, restored or read.
pub fn run<'a>(
    options: &'a RestoreOptions,
    notify: OnEvent<'a, Restored>,
) -> BoxFuture<'a, Result<RestoreReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &RestoreOptions,
    mut notify: OnEvent<'_, Restored>,
) -> Result<RestoreReport> {
    let (partitions, dir) = (options.partitions, &options.cluster.dir);
    let (mut cluster, mut client) = start(options, 0).await?;
    create_topics(&client, partitions).await?;
    let (mut report, mut state) = (RestoreReport::default(), State::default());
    let (mut lost, mut took) = (Vec::new(), Vec::new());
    for round in 1..=options.times {
        // The load still runs when the brokers are killed. Successive failures fall evenly between
        // two restore points.
        let fail = async {
            await_point(&client, now_ms() + 1_500, options.interval).await?;
            tokio::time::sleep(options.interval.mul_f64((round as f64 * 0.618).fract())).await;
            let ids: Vec<_> = cluster.specs().map(|spec| spec.id).collect();
            ids.into_iter().try_for_each(|id| cluster.kill(id))
        };
        tokio::select! {
            ended = feed(&client, partitions, &state) => ended,
            ended = process(&client, partitions, &state) => ended,
            failed = fail => failed,
        }?;
        let failed_ms = now_ms();
        cluster
            .specs()
            .try_for_each(|spec| remove(&spec.data_dir))?;
        (cluster, client) = start(options, round).await?;
        let began = Instant::now();
        let mut restore = RestoreClusterRequest::new(
            dir.join(format!("store-{}", round - 1))
                .display()
                .to_string(),
        );
        restore.force = true;
        client.admin().restore_cluster(restore).await?;
        await_restore(&client, false).await?;
        let elapsed = began.elapsed();
        state = check(&client, partitions, &mut report.findings).await?;
        let event = Restored {
            round,
            records: state.written.values().sum(),
            took: elapsed,
            lost: Duration::from_millis(failed_ms.saturating_sub(state.last_ms)),
        };
        lost.push(event.lost);
        took.push(event.took);
        notify(event);
        report.times = round;
    }
    (report.lost_ms, report.restore_ms) = (GapSummary::of(lost), GapSummary::of(took));
    // Once everything is copied, the last cluster must not need the earlier stores.
    await_restore(&client, true).await?;
    (0..options.times).try_for_each(|round| remove(&dir.join(format!("store-{round}"))))?;
    report.records = finish(&client, partitions, &state, &mut report.findings).await?;
    drop(cluster);
    Ok(report)
}

/// Lets the pipeline catch up, and checks it once more. Returns the number of processed records.
pub(super) async fn finish(
    client: &Client,
    partitions: i32,
    state: &State,
    findings: &mut Vec<String>,
) -> Result<u64> {
    let is_done =
        || async { Ok((offsets(client, partitions).await? == state.written).then_some(())) };
    tokio::select! {
        ended = process(client, partitions, state) => ended,
        done = until("the pipeline has not caught up", TIMEOUT, is_done) => done,
    }?;
    // A new producer ends the transaction that the pipeline may have begun.
    client
        .transactional_producer(GROUP, TransactionOptions::default())
        .await?;
    Ok(check(client, partitions, findings)
        .await?
        .counts
        .values()
        .sum())
}

fn io_error(path: &Path, error: &std::io::Error) -> Error {
    Error::Invalid(format!("{}: {error}", path.display()))
}

fn remove(dir: &Path) -> Result<()> {
    std::fs::remove_dir_all(dir).map_err(|error| io_error(dir, &error))
}

/// Starts an empty cluster with its own store.
pub(super) async fn start(options: &RestoreOptions, round: u64) -> Result<(Cluster, Client)> {
    let mut cluster = options.cluster.clone();
    let store = cluster.dir.join(format!("store-{round}"));
    cluster.dir.push(format!("cluster-{round}"));
    for dir in [&store, &cluster.dir] {
        std::fs::create_dir(dir).map_err(|error| io_error(dir, &error))?;
    }
    for setting in [
        format!("tier.url={}", store.display()),
        format!("backup.interval={}ms", options.interval.as_millis()),
        "log.housekeeping_interval=500ms".to_owned(),
    ] {
        cluster.flags.extend(["--set".to_owned(), setting]);
    }
    let mut cluster = Cluster::start(&cluster)?;
    cluster.wait_ready(START_TIMEOUT).await?;
    let client = Client::connect(cluster.client_options().follows_primary(false)).await?;
    Ok((cluster, client))
}

pub(super) async fn create_topics(client: &Client, partitions: i32) -> Result<()> {
    let counts = NewTopic::new(COUNTS, partitions)
        .config("cleanup.policy", "compact")
        .config("max.compaction.lag.ms", "500")
        .config("delete.retention.ms", "0");
    for topic in [
        NewTopic::new(INPUT, partitions),
        NewTopic::new(COPIES, partitions),
        counts,
    ] {
        client.admin().create_topic(topic).await?;
    }
    Ok(())
}

pub(super) async fn until<T, F: Future<Output = Result<Option<T>>>>(
    problem: &str,
    timeout: Duration,
    check: impl Fn() -> F,
) -> Result<T> {
    let began = Instant::now();
    while began.elapsed() < timeout {
        if let Some(found) = check().await? {
            return Ok(found);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Error::Invalid(format!("{problem} after {timeout:?}")))
}

pub(super) async fn await_point(client: &Client, after_ms: u64, interval: Duration) -> Result<()> {
    let exists = || async {
        let points = client.admin().list_restore_points().await?.points;
        Ok(points
            .last()
            .filter(|point| point.time_ms as u64 >= after_ms)
            .map(drop))
    };
    until(
        "there is no new restore point",
        TIMEOUT + 2 * interval,
        exists,
    )
    .await
}

pub(super) async fn await_restore(client: &Client, until_copied: bool) -> Result<()> {
    let is_done = || async {
        let topics = client.admin().list_restores().await?;
        let is_done = topics
            .iter()
            .all(|topic| topic.loading_partitions == 0 && (topic.copied || !until_copied));
        Ok(is_done.then_some(()))
    };
    until("the restore has not finished", TIMEOUT, is_done).await
}

/// A runtime whose tasks end when it is dropped, as those of a killed process do.
struct Application(Option<tokio::runtime::Runtime>);

impl Drop for Application {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Writes input records, each with its number in the partition and the time, until it is dropped.
pub(super) async fn feed(client: &Client, partitions: i32, state: &State) -> Result<()> {
    // A dropped producer would deliver its last records as soon as this cluster is the primary again.
    let failed = |error: &dyn std::fmt::Display| {
        Error::Invalid(format!("cannot start the producer: {error}"))
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| failed(&error))?;
    let own = client.clone();
    let producer = runtime.spawn(async move { own.producer(ProducerOptions::default()).await });
    let _application = Application(Some(runtime));
    let producer = producer.await.map_err(|error| failed(&error))??;
    let mut written = state.written.clone();
    for partition in (0..partitions).cycle() {
        let number = written.entry(partition).or_default();
        let mut content = value(*number, now_ms());
        content.resize(INPUT_BYTES, 0);
        *number += 1;
        let _delivery = producer
            .send(ProducerRecord::value(INPUT, content).with_partition(partition))
            .await?;
        tokio::time::sleep(INPUT_INTERVAL).await;
    }
    Ok(())
}

/// Runs the pipeline until it is dropped.
pub(super) async fn process(client: &Client, partitions: i32, state: &State) -> Result<()> {
    let group = GroupOptions::new(GROUP)
        .topics([INPUT])
        .auto_commit(None)
        .fetch(committed());
    let mut consumer = client.group_consumer(group).await?;
    let options =
        TransactionOptions::default().producer(ProducerOptions::default().linger(Duration::ZERO));
    let mut producer = client.transactional_producer(GROUP, options).await?;
    let mut counts = state.counts.clone();
    loop {
        let mut records = vec![consumer.recv().await?];
        while records.len() < TRANSACTION_RECORDS_MAX
            && let Some(next) = consumer.recv().now_or_never()
        {
            records.push(next?);
        }
        let mut open = producer.transaction().await?;
        for record in records {
            let (number, _) = record
                .value
                .as_deref()
                .and_then(numbers)
                .unwrap_or_default();
            let (partition, count) = (
                record.partition,
                counts.entry(record.partition).or_default(),
            );
            *count += 1;
            let copy = ProducerRecord::value(COPIES, value(number, 0));
            open.send(copy.with_partition((partition + 1) % partitions))
                .await?;
            let count = ProducerRecord::value(COUNTS, value(*count, 0)).with_key("count");
            open.send(count.with_partition(partition)).await?;
        }
        open.commit_offsets(&consumer).await?;
        open.commit().await?;
    }
}

/// The numbers of input records before the group's offsets, omitting zeros. A failover skips offsets.
async fn offsets(client: &Client, partitions: i32) -> Result<BTreeMap<i32, u64>> {
    let group = match client.admin().describe_group(GROUP, true).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => return Ok(BTreeMap::new()),
        group => group?,
    };
    let offsets = group.partitions.into_iter();
    let offsets =
        BTreeMap::from_iter(offsets.filter_map(|entry| Some((entry.partition, entry.committed?))));
    let mut counts = BTreeMap::new();
    let start = timberline_client::Position::Earliest;
    let mut input = client.read_to_end(INPUT, start, committed()).await?;
    while let Some(record) = input.recv().await? {
        if Some(&record.offset) < offsets.get(&record.partition) {
            *counts.entry(record.partition).or_default() += 1;
        }
    }
    // An offset beyond the end matches no count.
    for (partition, end) in
        (0..).zip(super::tail::ends_of(client, INPUT, partitions as usize).await?)
    {
        if offsets.get(&partition) > Some(&end) {
            counts.insert(partition, u64::MAX);
        }
    }
    Ok(counts)
}

/// Reads everything while no client is running, and records where it does not agree.
pub(super) async fn check(
    client: &Client,
    partitions: i32,
    findings: &mut Vec<String>,
) -> Result<State> {
    let (input, copies) = (
        read_back(client, INPUT, partitions).await?,
        read_back(client, COPIES, partitions).await?,
    );
    let (counts, offsets) = (
        read_back(client, COUNTS, partitions).await?,
        offsets(client, partitions).await?,
    );
    let mut state = State::default();
    for (partition, input) in input {
        let (copies, written) = (&copies[&((partition + 1) % partitions)], input.len() as u64);
        let count = counts[&partition].last().map_or(0, |(count, _)| *count);
        let offset = offsets.get(&partition).copied().unwrap_or(0);
        let is_sequence =
            |records: &[(u64, u64)], len| records.iter().map(|(number, _)| *number).eq(0..len);
        if !is_sequence(&input, written)
            || !is_sequence(copies, count)
            || offset != count
            || count > written
        {
            findings.push(format!(
                "partition {partition} has {written} input records, {} copies, count {count} and group offset {offset}",
                copies.len()
            ));
        }
        state.last_ms = state
            .last_ms
            .max(input.last().map_or(0, |(_, at_ms)| *at_ms));
        state
            .written
            .extend((written > 0).then_some((partition, written)));
        state.counts.insert(partition, count);
    }
    Ok(state)
}
