//! `drills soak`: checks for resource growth over simulated long-term use.
//!
//! Each simulated day generates ordinary activity (`churn`, `queues`), while the cluster takes
//! restore points and a mirror copies two permanent topics (`mirror`). After the first week,
//! half-way and at the end, the cluster idles until temporary state expires. Its resource use and
//! operation costs are then measured (`measure`) and compared with the first week (`verdict`).
//! Because host speed varies, the final timings alternate with those of a second, week-old cluster.
//!
//! The first broker is never restarted, so that memory leaks accumulate. The others restart in
//! rotation.

mod churn;
mod kafka;
mod measure;
mod mirror;
mod queues;
mod security;
mod verdict;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{
    Client, ClientOptions, ClientTls, NewTopic, ProducerOptions, ProducerRecord,
};
use timberline_workload::OnEvent;
use timberline_workload::administrator;
use timberline_workload::drill::{CATCH_UP_TIMEOUT, REPLICAS, START_TIMEOUT};
use timberline_workload::observer::{Observer, POLL_INTERVAL, is_fully_replicated};
use timberline_workload::{Cluster, ClusterOptions};
use timberline_workload::{Error, Result};

use self::measure::measure;
use self::mirror::Mirror;
pub use churn::SoakCounts;
pub use security::secure;
pub use verdict::{SoakFigures, SoakRow};

/// Permanent topics: one is read and reconfigured, one receives batches from short-lived producers,
/// and one has the jobs of a queue.
const PERMANENT_TOPIC: &str = "stays";
const SINGLE_BATCH_TOPIC: &str = "once";
const JOBS_TOPIC: &str = "jobs";
const PARTITIONS: i32 = 6;
/// Shorter than the default, so that a simulated year has many restore points.
const BACKUP_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum number of days for timings to be distinguishable from noise.
pub const TIMING_DAYS_MIN: u32 = 28;
/// Minimum number of simulated days, one for each of the three measurements.
pub const DAYS_MIN: u32 = 3;
/// The day of the baseline measurement, by which bounded caches such as the request ID cache are
/// full. Short runs use the first day.
const FIRST_WEEK: u32 = 7;
/// Idle time as a multiple of the expiry time. It allows offsets to expire first and then groups,
/// whose expiry is checked once a minute.
const IDLE_FACTOR: u32 = 3;
/// Idle time before a measurement, so that preferred leaders are restored and free memory is
/// released.
const SETTLE: Duration = Duration::from_secs(5);

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct SoakOptions {
    /// The cluster to start. Its flags must enable TLS and authentication.
    pub cluster: ClusterOptions,
    /// Directory containing `ca.pem`, `admin.pem` and `admin.key`.
    pub certificates: PathBuf,
    /// An authentication token and its user name.
    pub token: (String, String),
    /// Number of simulated days, including the first.
    pub days: u32,
    /// Workload per simulated day, as a percentage of a full day's activity.
    pub portion: u32,
    /// Expiry time for producer state, committed offsets and restore points.
    pub expiry: Duration,
}

impl SoakOptions {
    /// Returns these options with a separate directory and ports.
    fn for_second_cluster(&self) -> SoakOptions {
        let mut options = self.clone();
        options.cluster.dir.push("reference");
        options.cluster.base_port = None;
        options
    }
}

/// Progress events.
#[derive(Clone, Debug, Serialize)]
pub enum SoakEvent {
    /// The cluster is ready.
    Started {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
    },
    /// A simulated day has finished.
    Day {
        /// The 1-based day number.
        day: u32,
        /// Elapsed time.
        elapsed: Duration,
    },
    /// The cluster is idling.
    Idling {
        /// The idle duration.
        time: Duration,
    },
    /// The cluster was measured.
    Measured(SoakFigures),
}

/// The result of the drill.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SoakReport {
    /// Number of simulated days.
    pub days: u32,
    /// Total elapsed time.
    pub seconds: f64,
    /// Counts of generated activity.
    pub counts: SoakCounts,
    /// Measurements taken after the first week, halfway through and at the end.
    pub figures: Vec<SoakFigures>,
    /// Measurements of the week-old reference cluster; absent in short runs.
    #[serde(default)]
    pub reference: Option<SoakFigures>,
    /// The checks and their results.
    pub rows: Vec<SoakRow>,
}

impl SoakReport {
    /// The failed checks.
    pub fn failed_checks(&self) -> impl Iterator<Item = &SoakRow> {
        self.rows.iter().filter(|row| !row.holds)
    }
}

/// The cluster and its clients.
struct Harness<'a> {
    options: &'a SoakOptions,
    cluster: Cluster,
    /// The administrator's client.
    client: Client,
    tls: ClientTls,
    observer: Observer,
    mirror: Mirror,
    counts: SoakCounts,
    /// Counter for generating unique group and topic names.
    name_counter: u64,
    /// Batches that may be resent, with their original offsets.
    written: VecDeque<churn::Written>,
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if the options are invalid or a cluster operation fails.
pub fn run<'a>(
    options: &'a SoakOptions,
    notify: OnEvent<'a, SoakEvent>,
) -> LocalBoxFuture<'a, Result<SoakReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &SoakOptions,
    mut notify: OnEvent<'_, SoakEvent>,
) -> Result<SoakReport> {
    if options.cluster.brokers < REPLICAS || options.days < DAYS_MIN {
        let message =
            format!("the soak test requires at least {REPLICAS} brokers and {DAYS_MIN} days");
        return Err(Error::Invalid(message));
    }
    let started_at = Instant::now();
    let with_times = options.days >= TIMING_DAYS_MIN;
    let second_options = options.for_second_cluster();
    let mut harness = Harness::start(options).await?;
    notify(SoakEvent::Started {
        bootstrap: harness.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
    });
    let (mut figures, mut reference) = (Vec::new(), None);
    let first = if with_times { FIRST_WEEK } else { 1 };
    for day in 1..=options.days {
        let since = Instant::now();
        harness.simulate_day(day).await?;
        notify(SoakEvent::Day {
            day,
            elapsed: since.elapsed(),
        });
        let rest = match day {
            _ if day == first => SETTLE,
            _ if day == options.days || day == options.days.div_ceil(2) => {
                SETTLE.max(options.expiry * IDLE_FACTOR)
            }
            _ => continue,
        };
        notify(SoakEvent::Idling { time: rest });
        let rested = tokio::time::sleep(rest);
        let measured = if with_times && day == options.days {
            let mut second = Harness::start_reference_cluster(&second_options).await?;
            rested.await;
            let [old, new] = measure([&mut harness, &mut second], true).await?;
            reference = Some(new);
            old
        } else {
            rested.await;
            let [measured] = measure([&mut harness], with_times).await?;
            measured
        };
        notify(SoakEvent::Measured(measured));
        figures.push(measured);
    }
    let [first, middle, last] = figures.as_slice() else {
        return Err(Error::Invalid("expected three measurements".to_owned()));
    };
    let rows = verdict::evaluate(
        [first, middle, last],
        reference.as_ref(),
        harness.counts.written_twice,
    );
    Ok(SoakReport {
        days: options.days,
        seconds: started_at.elapsed().as_secs_f64(),
        counts: harness.counts,
        rows,
        figures,
        reference,
    })
}

impl Harness<'_> {
    async fn start(options: &SoakOptions) -> Result<Harness<'_>> {
        let mut specs = options.cluster.plan()?;
        let store = options.cluster.dir.join("store");
        let failed = Error::io(format!("creating {}", store.display()));
        let store = std::fs::create_dir_all(&store).and_then(|()| store.canonicalize());
        let store = store.map_err(failed)?;
        let ms = options.expiry.as_millis();
        let retention_ms = ms.max(BACKUP_INTERVAL.as_millis());
        let settings = [
            format!("log.producer_expiry={ms}ms"),
            format!("groups.offsets_retention={ms}ms"),
            format!("tier.url={}", store.display()),
            format!("backup.interval={}ms", BACKUP_INTERVAL.as_millis()),
            format!("backup.retention={retention_ms}ms"),
            format!("tier.delete_delay={retention_ms}ms"),
        ];
        for spec in &mut specs {
            spec.certificates = Some(options.certificates.clone());
            for setting in &settings {
                spec.flags.extend(["--set".to_owned(), setting.clone()]);
            }
        }
        let mut cluster = Cluster::start_all(&options.cluster.program, specs)?;
        cluster.wait_ready(START_TIMEOUT).await?;
        let tls = administrator(&options.certificates)?;
        let reach: ClientOptions = cluster.client_options().tls(Some(tls.clone()));
        let client = Client::connect(reach.clone()).await?;
        for (name, partitions) in [
            (PERMANENT_TOPIC, PARTITIONS),
            (SINGLE_BATCH_TOPIC, 1),
            (JOBS_TOPIC, PARTITIONS),
        ] {
            let topic = NewTopic::new(name, partitions).replication_factor(REPLICAS as i32);
            client.admin().create_topic(topic).await?;
        }
        let producer = client.producer(ProducerOptions::default()).await?;
        for partition in 0..PARTITIONS {
            let record = ProducerRecord::value(PERMANENT_TOPIC, "first").with_partition(partition);
            producer.send(record).await?.await?;
        }
        producer.close().await?;
        let harness = Harness {
            observer: Observer::connect(reach, PERMANENT_TOPIC).await?,
            mirror: Mirror::start(options, &cluster).await?,
            options,
            cluster,
            client,
            tls,
            counts: SoakCounts::default(),
            name_counter: 0,
            written: VecDeque::new(),
        };
        harness.authorize_token_user().await?;
        harness.configure_queue().await?;
        harness.wait_in_sync().await?;
        Ok(harness)
    }

    /// Returns an idle cluster that has completed one simulated week.
    async fn start_reference_cluster(options: &SoakOptions) -> Result<Harness<'_>> {
        let mut harness = Harness::start(options).await?;
        for day in 1..=FIRST_WEEK {
            harness.simulate_day(day).await?;
        }
        tokio::time::sleep(SETTLE).await;
        Ok(harness)
    }

    /// Waits until all replicas of the long-lived topics are in sync.
    async fn wait_in_sync(&self) -> Result<()> {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        while Instant::now() < until {
            let fetched = self.observer.fetch().await;
            let other = self.observer.fetch_topic(SINGLE_BATCH_TOPIC).await;
            if fetched.is_ok_and(|topic| is_fully_replicated(&topic, REPLICAS))
                && other.is_ok_and(|topic| is_fully_replicated(&topic, REPLICAS))
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Error::NotInSync {
            after: CATCH_UP_TIMEOUT,
        })
    }

    /// Returns a unique name.
    fn name(&mut self, kind: &str) -> String {
        self.name_counter += 1;
        format!("{kind}-{}", self.name_counter)
    }
}
