//! `timberline drill damage`: a broker's files are damaged while it is down, and what comes of that.
//!
//! A topic is filled. In each trial a broker is killed, or stopped; a byte of one of its files changes, a page becomes zero, or a file
//! is cut or removed (`harm`); and it is started again.
//!
//! **Three brokers** (here): all of this under load. Everything is read from the damaged broker's rack (`scan`): nothing may be wrong or
//! missing, whatever the broker lacks. Then the cluster must be whole again by itself. A broker that does not get there counts, and
//! goes on with an empty directory. In the end all is compared with what was acknowledged, and every directory is verified.
//!
//! **One broker** (`alone`): each trial begins with a copy of the same directory. Nothing may be missing but what was damaged.

mod alone;
mod harm;
mod scan;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::{Client, NewTopic, Producer, ProducerOptions, TopicId};

use self::harm::{Struck, Target, Trial};
use self::scan::{Layout, scan};
use super::books::{Books, RECORDS_MAX};
use super::gaps::GapSummary;
use super::load::{Load, Loaded, Plan};
use super::tail::{ends_of, read_all};
use super::{REPLICAS, START_PATIENCE, STOP_PATIENCE, TOPIC};
use crate::Tell;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::process::BrokerSpec;
use crate::scrape::metric;

/// How long the cluster may take to be whole again, for each GiB that a broker has and at least.
const WHOLE_PATIENCE: Duration = Duration::from_secs(60);
/// Between two looks whether it is.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Segments of a partition, at least, so that most of them are closed.
const SEGMENTS_MIN: u64 = 4;
/// Bounds of a segment, in bytes.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 256 << 20;
/// Records a second while the topic is filled: the producer's buffer is what holds them up.
const AS_FAST_AS_POSSIBLE: f64 = 1e12;
/// Partitions of the topic.
const PARTITIONS: usize = 3;
/// Bytes of a value.
const RECORD_BYTES: usize = 1024;
/// Small, so that it is filled more than once.
const JOURNAL: &str = "storage.journal_bytes=16MiB";
/// Replicas that a broker knows to be damaged.
const DAMAGED: &str = "timberline_partitions{state=\"damaged\"}";

/// How it is rehearsed.
#[derive(Clone, Debug)]
pub struct DamageDrillOptions {
    /// On which brokers: one, or three and more. They are started for it, and ended with it.
    pub cluster: ClusterOptions,
    /// Trials.
    pub times: u64,
    /// Bytes of values that the topic is filled with.
    pub size: u64,
    /// Records a second meanwhile.
    pub rate: f64,
    /// Chooses what happens; `None`: another one each time.
    pub seed: Option<u64>,
}

/// What happens, as it happens.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DamageDrillEvent {
    /// The topic is filled.
    Filled {
        /// Clients' addresses.
        bootstrap: String,
        /// Where logs and data are.
        dir: PathBuf,
        /// What repeats the choices.
        seed: u64,
    },
    /// A trial is over.
    Tried {
        /// From 1.
        trial: u64,
        /// The broker.
        broker: i32,
        /// What was done to it.
        what: String,
        /// What came of it; `None`: all is well.
        wrong: Option<String>,
        /// From the broker's start until all was whole.
        whole: Option<Duration>,
    },
    /// All is read back, and every directory verified.
    Reading,
}

/// What it came to; the fields of `drill damage -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DamageDrillReport {
    /// Repeats the choices.
    pub seed: u64,
    /// Trials that were gone through.
    pub trials: u64,
    /// Brokers that did not start.
    pub not_started: u64,
    /// Trials after which the cluster was not whole again by itself.
    pub not_whole: u64,
    /// Records that were read with other bytes than were written, or elsewhere.
    pub wrong: u64,
    /// Acknowledged records that nobody could read; of one broker those that were not damaged.
    pub lost: u64,
    /// Errors that producers and readers saw, of one broker those that are not about what was damaged; and 1 for a drill that could
    /// not be gone through to its end.
    pub errors: u64,
    /// Directories in which damage was left in the end.
    pub damaged_after: u64,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// From a broker's start until all was whole.
    pub whole_after_ms: GapSummary,
    /// Bytes of values that the topic was filled with.
    pub bytes: u64,
    /// How long it all took.
    pub seconds: f64,
    /// What was wrong, trial by trial.
    pub findings: Vec<String>,
}

impl DamageDrillReport {
    /// Every broker came back, nothing is wrong or lost, and all is whole.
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

    fn found(&mut self, trial: u64, struck: &str, what: &str) {
        self.findings
            .push(format!("trial {trial}, {struck}: {what}"));
    }
}

/// Runs the drill. The brokers are killed when it ends or is dropped; their directory is left to the caller.
///
/// # Errors
/// The options make no sense, or it could not even begin. All that goes wrong later is in the report.
pub fn run<'a>(
    options: &'a DamageDrillOptions,
    tell: Tell<'a, DamageDrillEvent>,
) -> BoxFuture<'a, Result<DamageDrillReport>> {
    Box::pin(run_unboxed(options, tell))
}

async fn run_unboxed(
    options: &DamageDrillOptions,
    mut tell: Tell<'_, DamageDrillEvent>,
) -> Result<DamageDrillReport> {
    let begun = Instant::now();
    check(options)?;
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut report = DamageDrillReport {
        seed,
        bytes: options.size,
        ..DamageDrillReport::default()
    };
    let mut stage = Stage::start(options, seed).await?;
    tell(DamageDrillEvent::Filled {
        bootstrap: stage.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
        seed,
    });
    let outcome = match options.cluster.brokers {
        1 => stage.alone(options.times, &mut report, &mut tell).await,
        _ => stage.under_load(options, &mut report, &mut tell).await,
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
    let invalid = |what: String| Err(Error::Invalid(what));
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

/// The cluster that it happens to.
struct Stage {
    cluster: Cluster,
    program: PathBuf,
    client: Client,
    topic: TopicId,
    layout: Layout,
    seed: u64,
    patience: Duration,
}

impl Stage {
    async fn start(options: &DamageDrillOptions, seed: u64) -> Result<Stage> {
        let mut described = options.cluster.clone();
        // First, so that what the caller says counts.
        described
            .flags
            .splice(0..0, ["--set".to_owned(), JOURNAL.to_owned()]);
        let mut cluster = Cluster::start(&described)?;
        cluster.wait_ready(START_PATIENCE).await?;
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
        Ok(Stage {
            layout: Layout {
                fill_run: fill.run,
                load_run: fill.run.wrapping_add(1),
                fill_ends: ends_of(&client, TOPIC, PARTITIONS).await?,
            },
            cluster,
            program: described.program,
            client,
            topic: topic.topic_id,
            seed,
            patience: WHOLE_PATIENCE * gib,
        })
    }

    async fn under_load(
        &mut self,
        options: &DamageDrillOptions,
        report: &mut DamageDrillReport,
        tell: &mut (impl FnMut(DamageDrillEvent) + Send),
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
            outcome = self.trial(trial, report, &mut times, tell).await;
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
        tell(DamageDrillEvent::Reading);
        self.read_back(loaded, report).await?;
        self.verify(report).await
    }

    async fn trial(
        &mut self,
        number: u64,
        report: &mut DamageDrillReport,
        times: &mut Vec<Duration>,
        tell: &mut (impl FnMut(DamageDrillEvent) + Send),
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
        let struck = self.strike(&trial, broker).await?;
        let started = Instant::now();
        self.cluster.restart(broker)?;
        let (wrong, whole) = match self.come_back(broker, report).await {
            Ok(took) => (None, Some(took)),
            Err(what) => {
                report.found(number, &format!("broker {broker}, {}", struck.what), &what);
                self.replace(broker).await?;
                (Some(what), None)
            }
        };
        times.push(whole.unwrap_or_else(|| started.elapsed()));
        tell(DamageDrillEvent::Tried {
            trial: number,
            broker,
            what: struck.what,
            wrong,
            whole,
        });
        Ok(())
    }

    /// Ends a broker and damages what it has.
    async fn strike(&mut self, trial: &Trial, broker: i32) -> Result<Struck> {
        match trial.clean {
            true => {
                self.cluster.terminate(broker, STOP_PATIENCE).await?;
            }
            false => self.cluster.kill(broker)?,
        }
        let dir = self.data_dir(broker)?;
        trial.strike(&dir, self.topic)
    }

    fn spec(&self, broker: i32) -> Option<&BrokerSpec> {
        self.cluster.specs().find(|spec| spec.id == broker)
    }

    fn data_dir(&self, broker: i32) -> Result<PathBuf> {
        let spec = self.spec(broker);
        let spec = spec.ok_or_else(|| Error::Invalid(format!("there is no broker {broker}")))?;
        Ok(spec.data_dir.clone())
    }

    /// From a broker's start until all is whole, without the time that reading took; or what is wrong.
    async fn come_back(
        &mut self,
        broker: i32,
        report: &mut DamageDrillReport,
    ) -> Result<Duration, String> {
        let begun = Instant::now();
        let process = self
            .cluster
            .process(broker)
            .map_err(|error| error.to_string())?;
        if let Err(error) = process.wait_ready(START_PATIENCE).await {
            report.not_started += 1;
            return Err(format!("the broker failed to start: {error}"));
        }
        let in_sync = self.wait_whole(broker, report).await?;
        let read_from = begun + in_sync;
        self.read_near(broker, report).await?;
        let read_until = Instant::now();
        // What nobody had read was not known to be damaged.
        self.wait_whole(broker, report).await?;
        Ok(begun.elapsed().saturating_sub(read_until - read_from))
    }

    /// Waits until every partition of the cluster is led and in sync, and the broker knows of no damage.
    async fn wait_whole(
        &mut self,
        broker: i32,
        report: &mut DamageDrillReport,
    ) -> Result<Duration, String> {
        let begun = Instant::now();
        let http = self.spec(broker).map(|spec| spec.addresses.http);
        loop {
            let missing = match self.client.admin().cluster_info().await {
                Ok(status) => match (status.leaderless, status.under_replicated) {
                    (0, 0) => None,
                    (leaderless, behind) => Some(format!(
                        "{leaderless} partitions are without a leader, {behind} not in sync"
                    )),
                },
                Err(error) => Some(error.to_string()),
            };
            let missing = match (missing, http) {
                (None, Some(http)) => match metric(http, DAMAGED).await {
                    Some(0.0) => None,
                    Some(damaged) => {
                        Some(format!("{damaged} of the broker's replicas are damaged"))
                    }
                    None => {
                        Some("the broker does not report whether replicas are damaged".to_owned())
                    }
                },
                (missing, _) => missing,
            };
            let Some(missing) = missing else {
                return Ok(begun.elapsed());
            };
            if let Err(error) = self.cluster.check_alive() {
                report.not_started += 1;
                return Err(error.to_string());
            }
            if begun.elapsed() > self.patience {
                report.not_whole += 1;
                return Err(format!("not repaired after {:?}: {missing}", self.patience));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Reads everything as a consumer in the broker's rack does: from its replicas, where they are in sync.
    async fn read_near(&self, broker: i32, report: &mut DamageDrillReport) -> Result<(), String> {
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

    /// A broker that does not get well by itself goes on with an empty directory.
    async fn replace(&mut self, broker: i32) -> Result<()> {
        // It may have ended by itself.
        self.cluster.kill(broker)?;
        let dir = self.data_dir(broker)?;
        std::fs::remove_dir_all(&dir).map_err(Error::io(format!("removing {}", dir.display())))?;
        self.cluster.restart(broker)?;
        let process = self.cluster.process(broker)?;
        process.wait_ready(START_PATIENCE).await?;
        let mut ignored = DamageDrillReport::default();
        let whole = self.wait_whole(broker, &mut ignored).await;
        whole.map(drop).map_err(|what| {
            Error::Invalid(format!(
                "broker {broker} did not rebuild its replicas from an empty directory: {what}"
            ))
        })
    }

    async fn read_back(&self, mut loaded: Loaded, report: &mut DamageDrillReport) -> Result<()> {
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
                if let (Some(books), Some(end)) = (loaded.books.get_mut(at), ends.get(at))
                    && offset >= *end
                {
                    books.read(value, offset);
                }
            },
        )
        .await?;
        let verdicts: Vec<_> = loaded.books.iter().map(Books::verdict).collect();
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

    /// Stops all brokers and has every byte of their directories checked.
    async fn verify(&mut self, report: &mut DamageDrillReport) -> Result<()> {
        let brokers: Vec<_> = self
            .cluster
            .specs()
            .map(|spec| (spec.id, spec.data_dir.clone()))
            .collect();
        for (broker, _) in &brokers {
            self.cluster.terminate(*broker, STOP_PATIENCE).await?;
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
                // The places, then what that means.
                let said = [output.stdout, output.stderr].concat();
                let said = String::from_utf8_lossy(&said);
                report.findings.push(format!(
                    "broker {broker} is still damaged after the drill: {said}"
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
