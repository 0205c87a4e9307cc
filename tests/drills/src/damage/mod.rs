//! `drills damage`: damages a stopped broker's files and checks recovery.
//!
//! After a topic is filled, each trial kills or stops a broker, changes a byte, zeroes a page, or
//! truncates or removes a file (`inject`), and restarts the broker.
//!
//! **Three brokers** (this module) run under load. All records must be readable from the damaged
//! broker's rack (`scan`), and the cluster must repair itself. A broker that does not recover is
//! counted and restarted with an empty directory. Finally all records and directories are verified.
//!
//! **One broker** (`single_broker`) starts each trial from a copy of the same directory. Only
//! damaged records may be missing.

mod inject;
mod scan;
mod single_broker;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{Client, NewTopic, Producer, ProducerOptions, TopicId};
use timberline_workload::BrokerSpec;
use timberline_workload::OnEvent;
use timberline_workload::drill::GapSummary;
use timberline_workload::drill::load::{Load, LoadResult, Plan};
use timberline_workload::drill::tail::{ends_of, read_all};
use timberline_workload::drill::tracker::{RECORDS_MAX, Tracker};
use timberline_workload::drill::{REPLICAS, START_TIMEOUT, STOP_TIMEOUT, TOPIC};
use timberline_workload::scrape::metric;
use timberline_workload::{Cluster, ClusterOptions};
use timberline_workload::{Error, Result};

use self::inject::{InjectedDamage, Target, Trial};
use self::scan::{Layout, scan};

/// Repair timeout per GiB of broker data. This is also the minimum timeout.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of repair progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum segments per partition, so that most segments are sealed.
const SEGMENTS_MIN: u64 = 4;
/// Bounds on the segment size, in bytes.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 256 << 20;
/// Records per second while filling the topic. In practice the producer's buffer limits the rate.
const AS_FAST_AS_POSSIBLE: f64 = 1e12;
/// Number of partitions in the topic.
const PARTITIONS: usize = 3;
/// Value size in bytes.
const RECORD_BYTES: usize = 1024;
/// A small journal, so that it fills more than once.
const JOURNAL: &str = "storage.journal_bytes=16MiB";
/// The metric that counts a broker's damaged replicas.
const DAMAGED: &str = "timberline_partitions{state=\"damaged\"}";
/// The metric that is 1 once a broker has checked its segments, up to `storage.checkpoint_bytes`.
const SCANNED: &str = "timberline_task_working{task=\"segment-scan\"}";

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct DamageDrillOptions {
    /// The cluster to run for the duration of the drill: one broker, or at least three.
    pub cluster: ClusterOptions,
    /// Number of trials.
    pub times: u64,
    /// Total value bytes initially written to the topic.
    pub size: u64,
    /// Records per second during the trials.
    pub rate: f64,
    /// Random seed; generated if `None`.
    pub seed: Option<u64>,
}

/// Progress events.
#[derive(Clone, Debug, Serialize)]
pub enum DamageDrillEvent {
    /// The topic is filled.
    Filled {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
        /// The random seed.
        seed: u64,
    },
    /// A trial is over.
    TrialFinished {
        /// The trial number, starting at 1.
        trial: u64,
        /// The ID of the damaged broker.
        broker: i32,
        /// A description of the injected damage.
        description: String,
        /// The problem found, if any.
        problem: Option<String>,
        /// Time from broker start until repair completed.
        repair_time: Option<Duration>,
    },
    /// All records are being read back and every data directory verified.
    Reading,
}

/// The result of the drill, as printed by `drills damage`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DamageDrillReport {
    /// The random seed.
    pub seed: u64,
    /// Number of completed trials.
    pub trials: u64,
    /// Number of times a damaged broker failed to start.
    pub not_started: u64,
    /// Number of trials in which the cluster did not repair itself.
    pub not_whole: u64,
    /// Records read with the wrong contents or at the wrong position.
    pub wrong: u64,
    /// Number of acknowledged records that could not be read. In a single-broker drill, damaged
    /// records are excluded.
    pub lost: u64,
    /// Number of client errors, plus 1 if the drill did not finish. In a single-broker drill,
    /// errors for damaged data are excluded.
    pub errors: u64,
    /// Number of data directories still damaged at the end.
    pub damaged_after: u64,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Time from broker start until repair completed.
    pub whole_after_ms: GapSummary,
    /// Total value bytes initially written to the topic.
    pub bytes: u64,
    /// Total duration.
    pub seconds: f64,
    /// The problems found in each trial.
    pub findings: Vec<String>,
}

impl DamageDrillReport {
    /// Whether every broker restarted and recovered fully, without errors or data loss.
    pub fn is_clean(&self) -> bool {
        let DamageDrillReport {
            not_started,
            not_whole,
            wrong,
            lost,
            errors,
            damaged_after,
            ..
        } = self;
        not_started + not_whole + wrong + lost + errors + damaged_after == 0
    }

    fn add_finding(&mut self, trial: u64, injected: &str, message: &str) {
        self.findings
            .push(format!("trial {trial}, {injected}: {message}"));
    }
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if the options are invalid or setup fails. Later failures are recorded in the report.
pub fn run<'a>(
    options: &'a DamageDrillOptions,
    notify: OnEvent<'a, DamageDrillEvent>,
) -> BoxFuture<'a, Result<DamageDrillReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &DamageDrillOptions,
    mut notify: OnEvent<'_, DamageDrillEvent>,
) -> Result<DamageDrillReport> {
    let begun = Instant::now();
    check(options)?;
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut report = DamageDrillReport {
        seed,
        bytes: options.size,
        ..DamageDrillReport::default()
    };
    let mut harness = Harness::start(options, seed).await?;
    notify(DamageDrillEvent::Filled {
        bootstrap: harness.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
        seed,
    });
    let outcome = match options.cluster.brokers {
        1 => {
            harness
                .run_single_broker(options.times, &mut report, &mut notify)
                .await
        }
        _ => harness.under_load(options, &mut report, &mut notify).await,
    };
    if let Err(error) = outcome {
        report.errors += 1;
        report
            .findings
            .push(format!("the drill did not finish: {error}"));
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

fn check(options: &DamageDrillOptions) -> Result<()> {
    let invalid = |message: String| Err(Error::Invalid(message));
    let brokers = options.cluster.brokers;
    if brokers != 1 && brokers < REPLICAS {
        return invalid(format!(
            "the drill requires one broker, or at least {REPLICAS}, not {brokers}"
        ));
    }
    let records = options.size / RECORD_BYTES as u64;
    if options.times == 0 || !(PARTITIONS as u64..=RECORDS_MAX).contains(&records) {
        return invalid(format!(
            "the drill requires at least one trial and a size of {PARTITIONS} to {RECORDS_MAX} KiB"
        ));
    }
    if !(1.0..=1e6).contains(&options.rate) {
        return invalid("the rate must be 1 to 1,000,000 records per second".to_owned());
    }
    Ok(())
}

/// The cluster under test.
struct Harness {
    cluster: Cluster,
    program: PathBuf,
    client: Client,
    topic: TopicId,
    layout: Layout,
    seed: u64,
    timeout: Duration,
}

impl Harness {
    async fn start(options: &DamageDrillOptions, seed: u64) -> Result<Harness> {
        let mut described = options.cluster.clone();
        // Insert the drill's flags first, so that the caller's flags take precedence.
        described
            .flags
            .splice(0..0, ["--set".to_owned(), JOURNAL.to_owned()]);
        let mut cluster = Cluster::start(&described)?;
        cluster.wait_ready(START_TIMEOUT).await?;
        let client = Client::connect(cluster.client_options()).await?;
        let segment = options.size / PARTITIONS as u64 / SEGMENTS_MIN;
        let segment = segment.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        let topic = NewTopic::new(TOPIC, PARTITIONS as i32)
            .replication_factor(REPLICAS.min(options.cluster.brokers) as i32)
            .config("segment.bytes", segment.to_string());
        let topic = client.admin().create_topic(topic).await?;
        let fill = Plan {
            topic: TOPIC.to_owned(),
            partitions: PARTITIONS,
            rate: AS_FAST_AS_POSSIBLE,
            size: RECORD_BYTES,
            run: rand::random(),
            records: Some(options.size / RECORD_BYTES as u64),
        };
        let producer = producer(&client).await?;
        let loaded = Load::start(producer.clone(), &fill).end().await?;
        let _ = producer.close().await;
        if let Some(error) = loaded.first_error {
            return Err(error);
        }
        let gib = options.size.div_ceil(1 << 30) as u32;
        Ok(Harness {
            layout: Layout {
                fill_run: fill.run,
                load_run: fill.run.wrapping_add(1),
                fill_ends: ends_of(&client, TOPIC, PARTITIONS).await?,
            },
            cluster,
            program: described.program,
            client,
            topic: topic.id(),
            seed,
            timeout: REPAIR_TIMEOUT * gib,
        })
    }

    async fn under_load(
        &mut self,
        options: &DamageDrillOptions,
        report: &mut DamageDrillReport,
        notify: &mut (impl FnMut(DamageDrillEvent) + Send),
    ) -> Result<()> {
        let producer = producer(&self.client).await?;
        let load = Plan {
            topic: TOPIC.to_owned(),
            partitions: PARTITIONS,
            rate: options.rate,
            size: RECORD_BYTES,
            run: self.layout.load_run,
            records: None,
        };
        let load = Load::start(producer.clone(), &load);
        let mut times = Vec::new();
        let mut outcome = Ok(());
        for trial in 1..=options.times {
            outcome = self.trial(trial, report, &mut times, notify).await;
            if outcome.is_err() {
                break;
            }
            report.trials += 1;
        }
        report.whole_after_ms = GapSummary::of(times);
        let mut loaded = load.finish().await?;
        let _ = producer.close().await;
        report.errors += loaded.failed;
        if let Some(error) = loaded.first_error.take() {
            report.findings.push(format!("producing: {error}"));
        }
        outcome?;
        notify(DamageDrillEvent::Reading);
        self.read_back(loaded, report).await?;
        self.verify(report).await
    }

    async fn trial(
        &mut self,
        number: u64,
        report: &mut DamageDrillReport,
        times: &mut Vec<Duration>,
        notify: &mut (impl FnMut(DamageDrillEvent) + Send),
    ) -> Result<()> {
        let targets = [
            Target::Segment,
            Target::Segment,
            Target::Segment,
            Target::Footer,
            Target::Internal,
            Target::Table,
            Target::Journal,
        ];
        let ids: Vec<i32> = self.cluster.specs().map(|spec| spec.id).collect();
        let trial = Trial::of(self.seed, number, ids.len(), &targets);
        let broker = ids[trial.broker];
        let injected = self.inject_damage(&trial, broker).await?;
        let started = Instant::now();
        self.cluster.restart(broker)?;
        let (wrong, whole) = match self.restart_and_await_repair(broker, report).await {
            Ok(elapsed) => (None, Some(elapsed)),
            Err(message) => {
                report.add_finding(
                    number,
                    &format!("broker {broker}, {}", injected.description),
                    &message,
                );
                self.replace(broker).await?;
                (Some(message), None)
            }
        };
        times.push(whole.unwrap_or_else(|| started.elapsed()));
        notify(DamageDrillEvent::TrialFinished {
            trial: number,
            broker,
            description: injected.description,
            problem: wrong,
            repair_time: whole,
        });
        Ok(())
    }

    /// Stops a broker and damages its data directory.
    async fn inject_damage(&mut self, trial: &Trial, broker: i32) -> Result<InjectedDamage> {
        match trial.clean {
            true => {
                self.cluster.terminate(broker, STOP_TIMEOUT).await?;
            }
            false => self.cluster.kill(broker)?,
        }
        let dir = self.data_dir(broker)?;
        trial.inject(&dir, self.topic)
    }

    fn spec(&self, broker: i32) -> Option<&BrokerSpec> {
        self.cluster.specs().find(|spec| spec.id == broker)
    }

    fn data_dir(&self, broker: i32) -> Result<PathBuf> {
        let spec = self.spec(broker);
        let spec = spec.ok_or_else(|| Error::Invalid(format!("there is no broker {broker}")))?;
        Ok(spec.data_dir.clone())
    }

    /// Restarts a broker and returns the repair time, excluding time spent reading and scanning.
    async fn restart_and_await_repair(
        &mut self,
        broker: i32,
        report: &mut DamageDrillReport,
    ) -> Result<Duration, String> {
        let begun = Instant::now();
        let process = self
            .cluster
            .process(broker)
            .map_err(|error| error.to_string())?;
        if let Err(error) = process.wait_ready(START_TIMEOUT).await {
            report.not_started += 1;
            return Err(format!("the broker failed to start: {error}"));
        }
        self.wait_in_sync(broker, report).await?;
        let mut repair_time = begun.elapsed();
        self.read_from_rack(broker, report).await?;
        // Reading may have revealed further damage.
        repair_time += self.wait_in_sync(broker, report).await?;
        // Other replicas may have served the reads, and then only the scan finds the damage.
        self.wait_for_scan(broker, report).await?;
        Ok(repair_time + self.wait_in_sync(broker, report).await?)
    }

    /// Waits until the broker has checked its segments.
    async fn wait_for_scan(
        &self,
        broker: i32,
        report: &mut DamageDrillReport,
    ) -> Result<(), String> {
        let begun = Instant::now();
        while self.metric(broker, SCANNED).await != Some(1.0) {
            if begun.elapsed() > self.timeout {
                report.not_whole += 1;
                return Err(format!("segments not checked after {:?}", self.timeout));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn metric(&self, broker: i32, series: &str) -> Option<f64> {
        metric(self.spec(broker)?.addresses.http, series).await
    }

    /// Waits until every partition has a leader and is in sync, and the broker reports no damage.
    async fn wait_in_sync(
        &mut self,
        broker: i32,
        report: &mut DamageDrillReport,
    ) -> Result<Duration, String> {
        let begun = Instant::now();
        loop {
            let missing = match self.client.admin().cluster_info().await {
                Ok(status) => match (status.leaderless, status.under_replicated) {
                    (0, 0) => None,
                    (leaderless, lagging) => Some(format!(
                        "{leaderless} partitions are without a leader, {lagging} not in sync"
                    )),
                },
                Err(error) => Some(error.to_string()),
            };
            let missing = match missing {
                None => match self.metric(broker, DAMAGED).await {
                    Some(0.0) => None,
                    Some(damaged) => {
                        Some(format!("{damaged} of the broker's replicas are damaged"))
                    }
                    None => {
                        Some("the broker does not report whether replicas are damaged".to_owned())
                    }
                },
                missing => missing,
            };
            let Some(missing) = missing else {
                return Ok(begun.elapsed());
            };
            if let Err(error) = self.cluster.check_alive() {
                report.not_started += 1;
                return Err(error.to_string());
            }
            if begun.elapsed() > self.timeout {
                report.not_whole += 1;
                return Err(format!("not repaired after {:?}: {missing}", self.timeout));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads all records as a consumer in the broker's rack, which fetches from that broker's
    /// in-sync replicas.
    async fn read_from_rack(
        &self,
        broker: i32,
        report: &mut DamageDrillReport,
    ) -> Result<(), String> {
        let rack = self.spec(broker).and_then(|spec| spec.rack.clone());
        let scanned = async {
            let client = Client::connect(self.cluster.client_options().rack(rack)).await?;
            scan(&client, TOPIC, &self.layout).await
        };
        let scan = scanned.await.map_err(|error| {
            report.errors += 1;
            format!("reading from the broker's rack: {error}")
        })?;
        report.wrong += scan.wrong;
        report.lost += scan.missing() as u64;
        report.errors += scan.errors.len() as u64;
        match scan.errors.first() {
            None if scan.wrong == 0 && scan.missing() == 0 => Ok(()),
            first => Err(format!(
                "reading from the broker's rack: {} records are wrong, {} missing, {} errors{}",
                scan.wrong,
                scan.missing(),
                scan.errors.len(),
                first.map_or(String::new(), |error| format!(", first error: {error}")),
            )),
        }
    }

    /// Restarts a broker that did not recover, with an empty directory.
    async fn replace(&mut self, broker: i32) -> Result<()> {
        // The broker may have exited already.
        self.cluster.kill(broker)?;
        let dir = self.data_dir(broker)?;
        std::fs::remove_dir_all(&dir).map_err(Error::io(format!("removing {}", dir.display())))?;
        self.cluster.restart(broker)?;
        let process = self.cluster.process(broker)?;
        process.wait_ready(START_TIMEOUT).await?;
        let mut ignored = DamageDrillReport::default();
        let whole = self.wait_in_sync(broker, &mut ignored).await;
        whole.map(drop).map_err(|message| {
            Error::Invalid(format!(
                "broker {broker} did not rebuild its replicas from an empty directory: {message}"
            ))
        })
    }

    async fn read_back(
        &self,
        mut loaded: LoadResult,
        report: &mut DamageDrillReport,
    ) -> Result<()> {
        let scan = scan(&self.client, TOPIC, &self.layout).await?;
        report.wrong += scan.wrong;
        report.errors += scan.errors.len() as u64;
        let ends = &self.layout.fill_ends;
        read_all(
            &self.client,
            TOPIC,
            PARTITIONS,
            |partition, offset, value| {
                let at = partition as usize;
                if let (Some(books), Some(end)) = (loaded.trackers.get_mut(at), ends.get(at))
                    && offset >= *end
                {
                    books.read(value, offset);
                }
            },
        )
        .await?;
        let verdicts: Vec<_> = loaded.trackers.iter().map(Tracker::verdict).collect();
        let lost: u64 = verdicts.iter().map(|verdict| verdict.lost).sum();
        report.acknowledged = ends.iter().sum::<i64>() as u64;
        report.acknowledged += verdicts
            .iter()
            .map(|verdict| verdict.acknowledged)
            .sum::<u64>();
        report.lost += scan.missing() as u64 + lost;
        if lost + scan.wrong > 0 || scan.missing() > 0 {
            report.findings.push(format!(
                "final read: {} records are wrong, {} missing, {lost} lost from the background load",
                scan.wrong,
                scan.missing()
            ));
        }
        Ok(())
    }

    /// Stops all brokers and verifies every byte of their data directories.
    async fn verify(&mut self, report: &mut DamageDrillReport) -> Result<()> {
        let brokers: Vec<_> = self
            .cluster
            .specs()
            .map(|spec| (spec.id, spec.data_dir.clone()))
            .collect();
        for (broker, _) in &brokers {
            self.cluster.terminate(*broker, STOP_TIMEOUT).await?;
        }
        for (broker, dir) in &brokers {
            let output = tokio::process::Command::new(&self.program)
                .args(["verify", "log"])
                .arg(dir)
                .stdin(Stdio::null())
                .output()
                .await
                .map_err(Error::io("running `timberline verify log`"))?;
            if !output.status.success() {
                report.damaged_after += 1;
                // Standard output lists the damage, and standard error summarizes it.
                let output_text = [output.stdout, output.stderr].concat();
                let output_text = String::from_utf8_lossy(&output_text);
                report.findings.push(format!(
                    "broker {broker} is still damaged after the drill: {output_text}"
                ));
            }
        }
        Ok(())
    }
}

async fn producer(client: &Client) -> Result<Producer> {
    let producer = client.producer(ProducerOptions::default()).await?;
    producer.prepare(TOPIC).await?;
    Ok(producer)
}
