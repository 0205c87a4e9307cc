//! `drill queue`: a queue with retries and dead letters while brokers are killed.
//!
//! A producer writes numbered jobs. Workers accept most at once, fail some on their first attempt,
//! and reject a few. Each repetition kills the leader of the jobs, the queue's coordinator, or the
//! leader of the dead letters. Finally every job must have finished as its number says.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, ConfigChange, ConsumerOptions, DEAD_LETTER_TOPIC, NewTopic, Position, ProducerOptions,
    ProducerRecord, QueueConsumer, QueueOptions, QueueRecord,
};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::gaps::GapSummary;
use super::{CATCH_UP_TIMEOUT, START_TIMEOUT, wait_in_sync};
use crate::OnEvent;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::observer::Observer;

const JOBS: &str = "jobs";
const DEAD: &str = "jobs-dead";
const QUEUE: &str = "drill";
const COORDINATOR_LOG: &str = "__timberline_queues";
const REPLICAS: usize = 3;
/// One job in this many is rejected, and one in this many fails once.
const REJECT_EVERY: u64 = 50;
const FAIL_EVERY: u64 = 7;
/// The number of distinct keys.
const KEYS: u64 = 200;
/// The producer writes at this interval.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// How long the queue may make no progress before the drill gives up.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of anomalies reported individually.
const REPORTED_MAX: usize = 20;

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct QueueDrillOptions {
    /// The cluster to run the drill on.
    pub cluster: ClusterOptions,
    /// Number of repetitions.
    pub times: u64,
    /// Number of workers, each with its own connections.
    pub workers: u32,
    /// Jobs per second.
    pub rate: u32,
    /// Whether the queue is ordered by key, and that order is checked.
    pub is_ordered: bool,
}

/// Progress events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum QueueEvent {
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
        /// Why that broker was chosen.
        role: &'static str,
        /// The longest time between two confirmed acceptances.
        pause: Duration,
    },
}

/// The result of the drill, as printed by `-o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QueueReport {
    /// Number of completed repetitions.
    pub times: u64,
    /// Jobs that the brokers acknowledged.
    pub written: u64,
    /// Deliveries of all jobs, including retries.
    pub deliveries: u64,
    /// Jobs in the dead-letter topic.
    pub dead_letters: u64,
    /// Jobs that were neither processed nor dead-lettered.
    pub lost: u64,
    /// Deliveries after the job's acceptance was confirmed.
    pub returned: u64,
    /// Other violations: duplicate or wrong dead letters, wrong order or wrong totals.
    pub anomalies: u64,
    /// Failures of the drill itself.
    pub errors: u64,
    /// Distribution of each repetition's longest gap between confirmed acceptances.
    pub pause_ms: GapSummary,
    /// Total duration.
    pub seconds: f64,
    /// The first violations, and the reason if the drill stopped early.
    pub findings: Vec<String>,
}

impl QueueReport {
    /// Whether there were no violations or errors.
    pub fn is_clean(&self) -> bool {
        self.lost + self.returned + self.anomalies + self.errors == 0
    }

    fn note(&mut self, counter: fn(&mut QueueReport) -> &mut u64, finding: String) {
        *counter(self) += 1;
        if self.findings.len() < REPORTED_MAX {
            self.findings.push(finding);
        }
    }
}

/// What the workers have observed.
struct History {
    report: QueueReport,
    /// The jobs that a worker has tried to accept, each with the time of its confirmation.
    accepted: HashMap<u64, Option<Instant>>,
    /// The latest job of each key that was delivered.
    latest: HashMap<u64, u64>,
    confirmed_at: Instant,
    pause: Duration,
}

struct Shared {
    history: Mutex<History>,
    is_ordered: bool,
    is_stopped: AtomicBool,
}

fn number(value: Option<&[u8]>) -> Option<u64> {
    std::str::from_utf8(value?).ok()?.parse().ok()
}

impl Shared {
    /// `requested_at` precedes the record's arrival at the worker.
    async fn process(&self, record: QueueRecord, requested_at: Instant) {
        let job = number(record.value.as_deref()).unwrap_or(u64::MAX);
        // A deposed leader's delivery may still have been in transit at the confirmation.
        let confirmed_at = self.history.lock().accepted.get(&job).copied().flatten();
        if confirmed_at.is_some_and(|at| at < requested_at) {
            let lock = match record.renew().await {
                Ok(()) => "a valid lock".to_owned(),
                Err(error) => format!("no valid lock: {error}"),
            };
            let finding = format!("job {job} returned after its acceptance, with {lock}");
            (self.history.lock().report).note(|report| &mut report.returned, finding);
        }
        {
            let history = &mut *self.history.lock();
            history.report.deliveries += 1;
            let latest = history.latest.entry(job % KEYS).or_insert(job);
            let is_finished = |earlier: u64| {
                earlier.is_multiple_of(REJECT_EVERY) || history.accepted.contains_key(&earlier)
            };
            if self.is_ordered && (job > *latest + KEYS || job > *latest && !is_finished(*latest)) {
                history.report.note(
                    |report| &mut report.anomalies,
                    format!("job {job} overtook an earlier job with its key"),
                );
            }
            *latest = job.max(*latest);
        }
        // A lost lock only causes another delivery.
        if job.is_multiple_of(REJECT_EVERY) {
            let _ = record.reject("chosen by the drill").await;
        } else if job.is_multiple_of(FAIL_EVERY) && record.delivery_count == 1 {
            let _ = record.release().await;
        } else {
            self.history.lock().accepted.entry(job).or_default();
            if record.accept().await.is_ok() {
                let (history, now) = (&mut *self.history.lock(), Instant::now());
                history.accepted.insert(job, Some(now));
                history.pause = history.pause.max(now - history.confirmed_at);
                history.confirmed_at = now;
            }
        }
    }

    async fn work(self: Arc<Self>, queue: QueueConsumer) -> Result<()> {
        loop {
            let requested_at = Instant::now();
            self.process(queue.next().await?, requested_at).await;
        }
    }

    /// Writes jobs until stopped, and returns their number.
    async fn produce(self: Arc<Self>, client: Client, rate: u32) -> Result<u64> {
        let producer = client.producer(ProducerOptions::default()).await?;
        let (started, mut written) = (Instant::now(), 0);
        while !self.is_stopped.load(Ordering::Relaxed) {
            let due = (started.elapsed().as_secs_f64() * f64::from(rate)) as u64;
            let mut deliveries = Vec::new();
            for job in written..due {
                let record = ProducerRecord::keyed(JOBS, (job % KEYS).to_string(), job.to_string());
                deliveries.push(producer.send(record).await?);
            }
            futures::future::try_join_all(deliveries).await?;
            written = due;
            sleep(WRITE_INTERVAL).await;
        }
        Ok(written)
    }

    /// Waits for an acceptance that is confirmed after a moment.
    async fn progress_since(&self, since: Instant, cluster: &mut Cluster) -> Result<()> {
        while self.history.lock().confirmed_at <= since {
            cluster.check_alive()?;
            if since.elapsed() > PROGRESS_TIMEOUT {
                return Err(Error::Invalid(format!(
                    "no job was accepted for {PROGRESS_TIMEOUT:?}"
                )));
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if setup fails. Later failures are recorded in the report.
pub fn run<'a>(
    options: &'a QueueDrillOptions,
    notify: OnEvent<'a, QueueEvent>,
) -> BoxFuture<'a, Result<QueueReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn set_up(client: &Client, options: &QueueDrillOptions, replicas: usize) -> Result<()> {
    for topic in [JOBS, DEAD] {
        client
            .admin()
            .create_topic(NewTopic::new(topic, 1).replication_factor(replicas as i32))
            .await?;
    }
    let settings = [
        (DEAD_LETTER_TOPIC, DEAD),
        ("share.retry.backoff.ms", "20"),
        // Kills must not exhaust the attempts of a good job.
        ("share.delivery.count.limit", "1000"),
        (
            "share.ordering",
            if options.is_ordered { "key" } else { "none" },
        ),
    ];
    let settings = settings.map(|(key, value)| ConfigChange::set(key, value));
    Ok(client.admin().alter_queue_config(QUEUE, &settings).await?)
}

/// The leader of the coordinator partition with the most records, which is the drill's queue's.
async fn coordinator(client: &Client) -> Result<Option<i32>> {
    let partitions = client
        .admin()
        .describe_topic(COORDINATOR_LOG)
        .await?
        .topic
        .partitions;
    let items: Vec<_> = partitions
        .iter()
        .map(|at| (at.partition, Position::Latest))
        .collect();
    let ends = client.admin().list_offsets(COORDINATOR_LOG, &items).await?;
    let busiest = ends
        .iter()
        .max_by_key(|end| end.offset)
        .map(|end| end.partition);
    Ok(partitions
        .iter()
        .find(|at| Some(at.partition) == busiest)
        .and_then(|at| at.leader_id))
}

async fn victim(client: &Client, round: u64) -> Result<(i32, &'static str)> {
    let leader = async |topic| -> Result<_> {
        Ok(client.admin().describe_topic(topic).await?.topic.partitions[0].leader_id)
    };
    let (broker, role) = match round % 4 {
        2 => (coordinator(client).await?, "coordinates the queue"),
        0 => (leader(DEAD).await?, "leads the dead letters"),
        _ => (leader(JOBS).await?, "leads the jobs"),
    };
    Ok((
        broker.ok_or_else(|| Error::Invalid(format!("no broker {role}")))?,
        role,
    ))
}

async fn run_unboxed(
    options: &QueueDrillOptions,
    mut notify: OnEvent<'_, QueueEvent>,
) -> Result<QueueReport> {
    let begun = Instant::now();
    let mut cluster = Cluster::start(&options.cluster)?;
    cluster.wait_ready(START_TIMEOUT).await?;
    let client = Client::connect(cluster.client_options()).await?;
    let replicas = REPLICAS.min(options.cluster.brokers);
    set_up(&client, options, replicas).await?;
    let shared = Arc::new(Shared {
        history: Mutex::new(History {
            report: QueueReport::default(),
            accepted: HashMap::new(),
            latest: HashMap::new(),
            confirmed_at: begun,
            pause: Duration::ZERO,
        }),
        is_ordered: options.is_ordered,
        is_stopped: AtomicBool::new(false),
    });
    let (mut workers, mut producer) = (JoinSet::new(), JoinSet::new());
    for _ in 0..options.workers {
        let own = Client::connect(cluster.client_options()).await?;
        workers.spawn(
            Arc::clone(&shared).work(own.queue_consumer(QueueOptions::new(QUEUE, JOBS)).await?),
        );
    }
    producer.spawn(Arc::clone(&shared).produce(client.clone(), options.rate));
    shared.progress_since(begun, &mut cluster).await?;
    let mut observers = Vec::new();
    for topic in [JOBS, DEAD, COORDINATOR_LOG] {
        observers.push(Observer::connect(cluster.client_options(), topic).await?);
    }
    notify(QueueEvent::Loaded {
        bootstrap: cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
    });
    let mut pauses = Vec::new();
    let outcome = async {
        for round in 1..=options.times {
            for observer in &observers {
                wait_in_sync(&mut cluster, observer, replicas, CATCH_UP_TIMEOUT).await?;
            }
            let (broker, role) = victim(&client, round).await?;
            shared.progress_since(Instant::now(), &mut cluster).await?;
            shared.history.lock().pause = Duration::ZERO;
            cluster.kill(broker)?;
            // Confirmations that were in transit are no progress.
            sleep(10 * CHECK_INTERVAL).await;
            shared.progress_since(Instant::now(), &mut cluster).await?;
            cluster.restart(broker)?;
            cluster.process(broker)?.wait_ready(START_TIMEOUT).await?;
            let pause = shared.history.lock().pause;
            notify(QueueEvent::Recovered {
                round,
                broker,
                role,
                pause,
            });
            pauses.push(pause);
        }
        shared.is_stopped.store(true, Ordering::Relaxed);
        let failed = |error: tokio::task::JoinError| Error::Invalid(error.to_string());
        let written = producer
            .join_next()
            .await
            .transpose()
            .map_err(failed)?
            .transpose()?;
        if let Some(worker) = workers.try_join_next() {
            worker.map_err(failed)??;
        }
        check(&client, &shared, written.unwrap_or(0)).await
    };
    let outcome = Box::pin(outcome).await;
    let mut report = std::mem::take(&mut shared.history.lock().report);
    if let Err(error) = outcome {
        report.errors += 1;
        report.findings.push(error.to_string());
    }
    report.times = pauses.len() as u64;
    report.pause_ms = GapSummary::of(pauses);
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Waits until the queue is empty, and compares the dead letters and the totals with the history.
async fn check(client: &Client, shared: &Shared, written: u64) -> Result<()> {
    let (mut lowest, mut progressed_at) = (i64::MAX, Instant::now());
    let totals = loop {
        let partition = client.admin().describe_queue(QUEUE).await?.partitions.pop();
        match partition.map(|at| (at.lag.unwrap_or(lowest), at)) {
            Some((0, totals)) => break totals,
            Some((lag, _)) if lag < lowest => (lowest, progressed_at) = (lag, Instant::now()),
            _ if progressed_at.elapsed() > PROGRESS_TIMEOUT => {
                return Err(Error::Invalid(format!("{lowest} jobs do not finish")));
            }
            _ => {}
        }
        sleep(10 * CHECK_INTERVAL).await;
    };
    let end = client
        .admin()
        .list_offsets(DEAD, &[(0, Position::Latest)])
        .await?[0]
        .offset;
    let mut reader = client.consumer(ConsumerOptions::default()).await?;
    reader.assign(DEAD, 0, Position::Earliest).await?;
    let mut copies = BTreeMap::<u64, u64>::new();
    for _ in 0..end {
        let letter = timeout(PROGRESS_TIMEOUT, reader.recv()).await;
        let letter =
            letter.map_err(|_| Error::Invalid("the dead letters cannot be read".to_owned()))??;
        *copies
            .entry(number(letter.value.as_deref()).unwrap_or(u64::MAX))
            .or_default() += 1;
    }
    let History {
        report, accepted, ..
    } = &mut *shared.history.lock();
    (report.written, report.dead_letters) = (written, end as u64);
    for job in 0..written {
        let (count, is_bad) = (
            copies.get(&job).copied().unwrap_or(0),
            job.is_multiple_of(REJECT_EVERY),
        );
        if count == 0 && !accepted.contains_key(&job) {
            report.note(|report| &mut report.lost, format!("job {job} is lost"));
        } else if count != u64::from(is_bad) {
            report.note(
                |report| &mut report.anomalies,
                format!("job {job} has {count} dead letters"),
            );
        }
    }
    if (totals.accepted + totals.dead_lettered, totals.dead_lettered) != (written as i64, end) {
        let finding = format!(
            "the queue counts {} accepted and {} dead-lettered jobs",
            totals.accepted, totals.dead_lettered
        );
        report.note(|report| &mut report.anomalies, finding);
    }
    Ok(())
}
