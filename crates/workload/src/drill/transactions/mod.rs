//! `drill transactions`: multi-partition transactions while leaders and coordinators are killed.
//!
//! - Writers send one record to each partition per transaction, and commit most transactions.
//! - A copier transfers another topic, committing its output and offsets atomically.
//! - A read-committed consumer tails the output.
//!
//! An initial failure-free phase compares commit latency with a plain write. Each repetition then
//! kills the busiest leader or a coordinator and waits until all writers commit again. Finally the
//! [`history`](crate::history) is checked.

pub(super) mod load;
pub(super) mod reading;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{Client, GroupOptions, NewTopic, ProducerOptions, TransactionOptions};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::load::{Copier, TaskHistory, Writer, feed, measure};
use self::reading::{committed, consumer, ends, read_back, tail};
use super::gaps::GapSummary;
use super::{CATCH_UP_TIMEOUT, START_TIMEOUT, wait_in_sync};
use crate::OnEvent;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::history::{Anomaly, Ending, History, LiveRead};
use crate::latency::{Latencies, LatencySummary};
use crate::observer::{Observer, busiest_leader};

const WRITTEN: &str = "written";
const SOURCE: &str = "source";
const COPIES: &str = "copies";
/// The topic for sequential writes that provide a latency baseline.
const PROBE: &str = "probe";
const GROUP: &str = "copier";
const REPLICAS: usize = 3;
/// How long a writer may be without a commit before the drill gives up.
const COMMIT_GAP_TIMEOUT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of anomalies reported individually.
const REPORTED_MAX: usize = 20;

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct TransactionsOptions {
    /// The cluster to run the drill on.
    pub cluster: ClusterOptions,
    /// Number of repetitions.
    pub times: u64,
    /// Number of partitions that each transaction writes to.
    pub partitions: i32,
    /// Number of transactional producers.
    pub writers: u32,
    /// How long each producer keeps a transaction open.
    pub open_for: Duration,
    /// Duration of the fault-free phase in which commit latency is measured.
    pub quiet: Duration,
}

/// Progress events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum TransactionsEvent {
    /// The cluster is ready and the load has started.
    Loaded {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
    },
    /// The cluster has recovered after a broker was killed.
    Recovered {
        /// The 1-based repetition number.
        round: u64,
        /// The broker ID.
        broker: i32,
        /// True if the broker was killed because it was a transaction coordinator, false if because
        /// it led the most partitions.
        was_coordinator: bool,
        /// The longest time between two commits of one writer.
        pause: Duration,
    },
}

/// The result of the drill, as printed by `-o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TransactionsReport {
    /// Number of completed repetitions.
    pub times: u64,
    /// Number of committed transactions, including those of the copier.
    pub committed: u64,
    /// Transactions aborted deliberately.
    pub aborted: u64,
    /// Number of client calls that failed even though their timeouts were long enough for recovery.
    pub errors: u64,
    /// Source records copied exactly once and in order.
    pub copied: u64,
    /// Violations such as aborted reads, partial transactions, and lost or duplicated records.
    pub anomalies: u64,
    /// Distribution of each repetition's longest gap between a writer's commits.
    pub pause_ms: GapSummary,
    /// Commit latency in the fault-free phase, measured after the transaction's records are
    /// acknowledged.
    pub commit_ms: LatencySummary,
    /// Latency of a single write in the fault-free phase.
    pub write_ms: LatencySummary,
    /// Total duration.
    pub seconds: f64,
    /// The first anomalies, and the reason if the drill stopped early.
    pub findings: Vec<String>,
}

impl TransactionsReport {
    /// Whether there were no anomalies or errors.
    pub fn is_clean(&self) -> bool {
        self.anomalies == 0 && self.errors == 0
    }

    fn fail(&mut self, error: &dyn std::fmt::Display) {
        self.errors += 1;
        self.findings.push(error.to_string());
    }
}

/// State shared by all tasks.
struct Shared {
    started: Instant,
    stopped: AtomicBool,
    /// Whether commit latency is being measured.
    measures: AtomicBool,
    next_value: AtomicU64,
    /// The time of each writer's last commit, in µs since the drill started.
    committed_at: Vec<AtomicU64>,
    /// Each writer's longest gap between commits since the last collection, in µs.
    pauses: Vec<AtomicU64>,
}

impl Shared {
    fn now(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    fn note_commit(&self, writer: u32) {
        let (at, now) = (writer as usize, self.now());
        let before = self.committed_at[at].swap(now, Ordering::Relaxed);
        self.pauses[at].fetch_max(now - before, Ordering::Relaxed);
    }

    /// Returns the longest pause of any writer since the last call, including ongoing pauses.
    fn take_pause(&self) -> Duration {
        let now = self.now();
        let both = self.pauses.iter().zip(&self.committed_at);
        let pauses = both.map(|(pause, at)| {
            let open = now - at.load(Ordering::Relaxed);
            pause.swap(0, Ordering::Relaxed).max(open)
        });
        Duration::from_micros(pauses.max().unwrap_or(0))
    }

    /// Whether all writers have committed since `at`.
    fn have_committed_since(&self, at: u64) -> bool {
        let mut all = self.committed_at.iter();
        all.all(|last| last.load(Ordering::Relaxed) > at)
    }
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if setup fails. Later failures are recorded in the report.
pub fn run<'a>(
    options: &'a TransactionsOptions,
    notify: OnEvent<'a, TransactionsEvent>,
) -> BoxFuture<'a, Result<TransactionsReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &TransactionsOptions,
    mut notify: OnEvent<'_, TransactionsEvent>,
) -> Result<TransactionsReport> {
    let begun = Instant::now();
    if options.partitions < 1 || options.writers < 1 {
        let message = "the drill requires at least one writer and one partition";
        return Err(Error::Invalid(message.to_owned()));
    }
    let mut cluster = Cluster::start(&options.cluster)?;
    cluster.wait_ready(START_TIMEOUT).await?;
    let client = Client::connect(cluster.client_options()).await?;
    let replicas = REPLICAS.min(options.cluster.brokers);
    for (topic, partitions) in [
        (WRITTEN, options.partitions),
        (SOURCE, options.partitions),
        (COPIES, options.partitions),
        (PROBE, 1),
    ] {
        let topic = NewTopic::new(topic, partitions).replication_factor(replicas as i32);
        client.admin().create_topic(topic).await?;
    }
    let observer = Observer::connect(cluster.client_options(), WRITTEN).await?;
    wait_in_sync(&mut cluster, &observer, replicas, START_TIMEOUT).await?;
    let writers = options.writers as usize;
    let shared = Arc::new(Shared {
        started: begun,
        stopped: AtomicBool::new(false),
        measures: AtomicBool::new(false),
        next_value: AtomicU64::new(1),
        committed_at: (0..writers).map(|_| AtomicU64::new(0)).collect(),
        pauses: (0..writers).map(|_| AtomicU64::new(0)).collect(),
    });
    let load = Load::start(&client, options, &shared).await?;
    notify(TransactionsEvent::Loaded {
        bootstrap: cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
    });
    let mut report = TransactionsReport::default();
    let mut pauses = Vec::new();
    let mut harness = Harness {
        cluster,
        client: client.clone(),
        observer,
        replicas,
        shared: Arc::clone(&shared),
    };
    let run_result = async {
        harness.wait_commits().await?;
        shared.measures.store(true, Ordering::Relaxed);
        tokio::time::sleep(options.quiet).await;
        shared.measures.store(false, Ordering::Relaxed);
        for round in 1..=options.times {
            let (broker, coordinated, pause) = harness.kill_and_recover(round).await?;
            notify(TransactionsEvent::Recovered {
                round,
                broker,
                was_coordinator: coordinated,
                pause,
            });
            pauses.push(pause);
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = run_result.await {
        report.fail(&error);
    }
    report.times = pauses.len() as u64;
    report.pause_ms = GapSummary::of(pauses);
    shared.stopped.store(true, Ordering::Relaxed);
    if let Err(error) = load.finish(&client, options, &mut report).await {
        report.fail(&error);
    }
    drop(harness);
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

struct Harness {
    cluster: Cluster,
    client: Client,
    observer: Observer,
    replicas: usize,
    shared: Arc<Shared>,
}

impl Harness {
    /// Waits until every writer has committed another transaction.
    async fn wait_commits(&mut self) -> Result<()> {
        let since = self.shared.now();
        while !self.shared.have_committed_since(since) {
            self.cluster.check_alive()?;
            let silent = Duration::from_micros(self.shared.now() - since);
            if silent > COMMIT_GAP_TIMEOUT {
                let message = format!("a writer has committed nothing for {silent:?}");
                return Err(Error::Invalid(message));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Kills a broker and waits for the cluster to recover.
    async fn kill_and_recover(&mut self, round: u64) -> Result<(i32, bool, Duration)> {
        let coordinated = round.is_multiple_of(2);
        let victim = match coordinated {
            true => {
                let writer = (round / 2) as usize % self.shared.pauses.len();
                let (admin, id) = (self.client.admin(), writer_id(writer as u32));
                admin.describe_transaction(&id).await?.coordinator_id
            }
            false => {
                let topic = self.observer.fetch().await?;
                let nobody = || Error::Invalid("no partition has a leader".to_owned());
                busiest_leader(&topic).ok_or_else(nobody)?
            }
        };
        self.shared.take_pause();
        self.cluster.kill(victim)?;
        self.wait_commits().await?;
        self.cluster.restart(victim)?;
        let process = self.cluster.process(victim)?;
        process.wait_ready(START_TIMEOUT).await?;
        let (cluster, observer) = (&mut self.cluster, &self.observer);
        wait_in_sync(cluster, observer, self.replicas, CATCH_UP_TIMEOUT).await?;
        self.wait_commits().await?;
        Ok((victim, coordinated, self.shared.take_pause()))
    }
}

fn writer_id(writer: u32) -> String {
    format!("writer-{writer}")
}

/// All producer and consumer tasks.
struct Load {
    writers: Vec<JoinHandle<TaskHistory>>,
    copier: JoinHandle<Result<TaskHistory>>,
    source: JoinHandle<Result<u64>>,
    probe: JoinHandle<Latencies>,
    tail: JoinHandle<Result<Vec<LiveRead>>>,
    ends: watch::Sender<Option<Vec<i64>>>,
}

impl Load {
    async fn start(
        client: &Client,
        options: &TransactionsOptions,
        shared: &Arc<Shared>,
    ) -> Result<Load> {
        let producer = ProducerOptions::default().linger(Duration::ZERO);
        let transactions = TransactionOptions::default().producer(producer.clone());
        let mut writers = Vec::new();
        for number in 0..options.writers {
            let writer = Writer {
                number,
                producer: client
                    .transactional_producer(writer_id(number), transactions.clone())
                    .await?,
                partitions: options.partitions,
                open_for: options.open_for,
                shared: Arc::clone(shared),
                history: TaskHistory::default(),
            };
            writers.push(tokio::spawn(writer.run()));
        }
        let copier = Copier {
            consumer: client
                .group_consumer(
                    GroupOptions::new(GROUP)
                        .topics([SOURCE])
                        .auto_commit(None)
                        .fetch(committed()),
                )
                .await?,
            producer: client
                .transactional_producer("copier", transactions)
                .await?,
            number: options.writers,
            partitions: options.partitions,
            shared: Arc::clone(shared),
            history: TaskHistory::default(),
        };
        let source = client.producer(producer.clone()).await?;
        let probe = client.producer(producer).await?;
        let along = consumer(client, WRITTEN, options.partitions).await?;
        let (ends, reported) = watch::channel(None);
        Ok(Load {
            writers,
            copier: tokio::spawn(copier.run()),
            source: tokio::spawn(feed(source, options.partitions, Arc::clone(shared))),
            probe: tokio::spawn(measure(probe, Arc::clone(shared))),
            tail: tokio::spawn(tail(along, reported, Arc::clone(shared))),
            ends,
        })
    }

    /// Waits for all tasks, then reads back and verifies all records.
    async fn finish(
        self,
        client: &Client,
        options: &TransactionsOptions,
        report: &mut TransactionsReport,
    ) -> Result<()> {
        let mut history = History::default();
        let mut commits = Latencies::default();
        let mut take = |noted: TaskHistory| {
            for transaction in &noted.transactions {
                match transaction.ending {
                    Ending::Committed => report.committed += 1,
                    Ending::Aborted => report.aborted += 1,
                    Ending::Unknown => {}
                }
            }
            noted.errors.iter().for_each(|error| report.fail(error));
            history.transactions.extend(noted.transactions);
            commits.merge(&noted.commits);
        };
        for writer in self.writers {
            take(writer.await?);
        }
        let fed = self.source.await??;
        take(self.copier.await??);
        report.commit_ms = commits.summary();
        report.write_ms = self.probe.await?.summary();
        // Some partitions may not have received the markers of the last transactions yet.
        let partitions = options.partitions;
        let ends = ends(client, WRITTEN, partitions).await?;
        self.ends.send_replace(Some(ends));
        history.live = self.tail.await??;
        for (topic, number) in [(WRITTEN, 0), (COPIES, 1)] {
            let read = read_back(client, topic, partitions).await?;
            let values = |(partition, values): (i32, Vec<(u64, u64)>)| {
                let index = history_partition(number, partition, partitions);
                (index, values.into_iter().map(|(value, _)| value).collect())
            };
            if topic == COPIES {
                report.copied = check_copies(&read, fed, report);
            }
            history.last.extend(read.into_iter().map(values));
        }
        let group = client.admin().describe_group(GROUP, true).await?;
        for entry in group.partitions {
            let index = history_partition(2, entry.partition, partitions);
            history
                .offsets
                .extend(entry.committed.map(|at| (index, at)));
        }
        let anomalies = history.anomalies();
        report.anomalies += anomalies.len() as u64;
        let reported = anomalies.iter().take(REPORTED_MAX);
        report
            .findings
            .extend(reported.map(|entry: &Anomaly| format!("{entry:?}")));
        Ok(())
    }
}

/// Returns a partition's index in the transaction history. The writers' topic comes first, then the
/// copy destination, then the copy source.
fn history_partition(topic: u32, partition: i32, partitions: i32) -> u32 {
    topic * partitions.unsigned_abs() + partition.unsigned_abs()
}

/// Checks that each source record was copied once and in order. Returns the count.
fn check_copies(
    read: &BTreeMap<i32, Vec<(u64, u64)>>,
    fed: u64,
    report: &mut TransactionsReport,
) -> u64 {
    let mut copied = 0;
    for (partition, values) in read {
        let mut last = None;
        for (_, number) in values {
            if last.is_some_and(|last| last >= *number) {
                report.anomalies += 1;
                report.findings.push(format!(
                    "record {number} was copied to partition {partition} again"
                ));
            } else {
                copied += 1;
            }
            last = last.max(Some(*number));
        }
    }
    if copied != fed {
        report.anomalies += 1;
        report
            .findings
            .push(format!("{copied} of {fed} records were copied"));
    }
    copied
}
