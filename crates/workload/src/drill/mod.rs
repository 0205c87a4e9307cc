//! `timberline drill`: injects failures under load and measures their impact.
//!
//! A drill starts a cluster and an open-loop load (`load`) on a topic with three replicas. Each
//! repetition kills or stops brokers, waits until every partition acknowledges a later record,
//! restarts the brokers, and waits for replicas to catch up and for further acknowledgements.
//! Finally the topic is compared with the acknowledged records (`tracker`).
//!
//! **Measurement** (`gaps`): the longest time between two acknowledgements for one partition during
//! a repetition, including a gap still open at its end. With R records per second over P
//! partitions, gaps shorter than P/R seconds cannot be detected.
//!
//! The modules `transfer`, `resize`, `disks` and `roll` vary this sequence. These drills have their
//! own reports: [`restore`], [`regions`], [`unclean_recovery`] and [`slow_link`]. The drills in
//! `tests/drills` use the same parts.
//!
//! If recovery times out, the drill ends and reports the failure with the measurements so far.

mod committed;
mod disks;
mod gaps;
pub mod load;
mod program;
pub mod regions;
mod report;
mod resize;
pub mod restore;
mod roll;
pub mod slow_link;
pub mod tail;
pub mod tracker;
mod transfer;
pub mod unclean_recovery;

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_client::v1::{Operation, OperationState};
use timberline_client::{Client, NewTopic, ProducerOptions, TopicInfo};

pub use self::report::{DrillEvent, DrillReport};
use crate::OnEvent;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::observer::{Observer, POLL_INTERVAL, busiest_leader, is_fully_replicated};
pub use gaps::{GapSummary, RoundGaps};
use load::{Load, Plan};
use program::ClientProgram;
pub use roll::RolledBroker;
use tail::{Tail, ends_of, read_back};
pub use tracker::SIZE_MIN;
use tracker::Tracker;

/// The topic of a drill.
pub const TOPIC: &str = "drill";
/// Minimum records per second per partition.
pub const PARTITION_RATE_MIN: f64 = 20.0;
/// Replication factor, if there are enough brokers.
pub const REPLICAS: usize = 3;
/// How long brokers may take to form a cluster.
pub const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a partition may be without an acknowledgement before the drill gives up.
pub const ACK_GAP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a graceful broker shutdown.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for replicas to catch up.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(3);
/// How long a lost broker stays down.
const OUTAGE_DURATION: Duration = Duration::from_secs(10);
/// Interval between checks for acknowledgements.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// Timeout for a long-running cluster operation.
const OPERATION_TIMEOUT: Duration = Duration::from_mins(10);
/// Interval between polls of a cluster operation's status.
const OPERATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Every Nth repetition targets the controller.
const CONTROLLER_EVERY: u64 = 3;

/// The failure scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrillKind {
    /// Kills the broker that leads the most partitions with SIGKILL. Every third repetition kills
    /// the metadata leader instead.
    LeaderKill,
    /// Stops one broker at a time with SIGTERM, as a rolling restart does.
    Handoff,
    /// Kills all brokers in a rack with SIGKILL, one rack at a time.
    RackLoss,
    /// Like [`LeaderKill`](Self::LeaderKill), but the broker stays down for several seconds.
    BrokerLoss,
    /// One broker restarts with an empty disk while others are killed, paused and restarted in
    /// random order.
    DiskLoss,
    /// Two brokers join and receive replicas, then two are removed. Odd repetitions remove the
    /// controller and the oldest other broker; even ones remove the newest brokers. A consumer
    /// tails the topic throughout.
    Resize,
    /// Restarts each broker once, as soon as it is safe to stop.
    Roll,
    /// Transfers leadership 30 times per second for 10 seconds.
    Transfer {
        /// Whether to kill and restart a broker during the transfers.
        kills: bool,
    },
}

impl DrillKind {
    /// The drill's subcommand name.
    pub fn as_str(self) -> &'static str {
        match self {
            DrillKind::LeaderKill => "leader-kill",
            DrillKind::Handoff => "handoff",
            DrillKind::RackLoss => "rack-loss",
            DrillKind::BrokerLoss => "broker-loss",
            DrillKind::DiskLoss => "disk-loss",
            DrillKind::Resize => "resize",
            DrillKind::Roll => "roll",
            DrillKind::Transfer { .. } => "transfer",
        }
    }
}

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct DrillOptions {
    /// The failure scenario.
    pub kind: DrillKind,
    /// The cluster to start for the drill and stop afterwards.
    pub cluster: ClusterOptions,
    /// Number of repetitions.
    pub times: u64,
    /// Number of partitions in the topic.
    pub partitions: i32,
    /// Total records per second, raised to at least 20 per partition.
    pub rate: f64,
    /// Value size in bytes.
    pub size: usize,
    /// Random seed for the faults in [`DrillKind::DiskLoss`].
    pub seed: u64,
    /// Shell command that starts an external producer, or `None` to use the Timberline client.
    pub client: Option<String>,
}

/// Runs a drill. Brokers are killed on completion or drop; the caller owns their directory.
///
/// # Errors
/// The options are invalid or the cluster cannot start. Later failures are in the report.
pub fn run<'a>(
    options: &'a DrillOptions,
    notify: OnEvent<'a, DrillEvent>,
) -> BoxFuture<'a, Result<DrillReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &DrillOptions,
    mut notify: OnEvent<'_, DrillEvent>,
) -> Result<DrillReport> {
    let begun = Instant::now();
    let rate = check(options)?;
    let replicas = REPLICAS.min(options.cluster.brokers);
    let mut cluster = Cluster::start(&options.cluster)?;
    cluster.wait_ready(START_TIMEOUT).await?;
    let client = Client::connect(cluster.client_options()).await?;
    let topic = NewTopic::new(TOPIC, options.partitions).replication_factor(replicas as i32);
    client.admin().create_topic(topic).await?;
    let observer = Observer::connect(cluster.client_options(), TOPIC).await?;
    let sender = match &options.client {
        Some(command) => {
            let program = ClientProgram::start(command, &cluster, TOPIC)?;
            load::Client::Program(Box::new(program))
        }
        None => {
            let options = ProducerOptions::default().linger(Duration::ZERO);
            let producer = client.producer(options).await?;
            producer.prepare(TOPIC).await?;
            producer.into()
        }
    };
    let plan = Plan {
        topic: TOPIC.to_owned(),
        partitions: options.partitions as usize,
        rate,
        size: options.size,
        run: rand::random(),
        records: None,
    };
    let along = match options.kind {
        DrillKind::Resize => Some(Tail::start(&client, TOPIC, plan.partitions, plan.run).await?),
        _ => None,
    };
    let load = Load::start(sender, &plan);
    notify(DrillEvent::Loaded {
        bootstrap: cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
        rate,
    });
    let mut harness = Harness {
        cluster,
        client: client.clone(),
        observer,
        load: &load,
        replicas,
        kind: options.kind,
        seed: options.seed,
        rolled: Vec::new(),
    };
    let mut rounds = Vec::new();
    let mut report = DrillReport::default();
    let mut unfinished = None;
    let run_result = harness
        .rounds(options.times, &mut rounds, &mut notify)
        .await;
    if run_result.is_err() {
        // Include the ongoing acknowledgement gap that caused the drill to stop.
        unfinished = Some(load.gaps.until(Instant::now()));
    }
    let Harness {
        cluster, rolled, ..
    } = harness;
    report.brokers = rolled;
    summarize(&mut report, &rounds, unfinished);
    let finished = load.finish().await;
    // Prefer the load's error, since a failed load also fails the repetitions.
    if let Some(error) = finished.as_ref().err().or(run_result.as_ref().err()) {
        report.fail(error);
    }
    if let Ok(mut loaded) = finished {
        report.failed = loaded.failed;
        report.errors += loaded.failed;
        if let Some(error) = loaded.first_error {
            report.failure.get_or_insert_with(|| error.to_string());
        }
        let acknowledged = loaded
            .trackers
            .iter()
            .map(Tracker::acknowledged_count)
            .sum();
        notify(DrillEvent::Reading { acknowledged });
        if let Some(along) = along {
            let mut trackers = loaded.trackers.clone();
            match finish_tail(&client, along, &mut trackers).await {
                Ok(()) => report.count_tail_anomalies(&trackers),
                Err(error) => report.fail(&error),
            }
        }
        if let Err(error) = read_back(&client, TOPIC, &mut loaded.trackers).await {
            report.fail(&error);
        }
        for trackers in &loaded.trackers {
            report.count(&trackers.verdict());
        }
    }
    drop(cluster);
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

async fn finish_tail(client: &Client, tail: Tail, trackers: &mut [Tracker]) -> Result<()> {
    let ends = ends_of(client, TOPIC, trackers.len()).await?;
    for noted in tail.finish(ends).await? {
        if let Some(trackers) = trackers.get_mut(noted.partition as usize) {
            trackers.read_decoded(noted.seen, noted.offset);
        }
    }
    Ok(())
}

/// Validates the options and returns the send rate in records per second.
fn check(options: &DrillOptions) -> Result<f64> {
    let invalid = |description: String| Err(Error::Invalid(description));
    if options.times == 0 || options.partitions < 1 {
        return invalid("a drill requires at least one repetition and one partition".to_owned());
    }
    if !options.rate.is_finite() || options.rate < 0.0 {
        return invalid("the rate must be a number of records per second".to_owned());
    }
    if options.size < SIZE_MIN {
        return invalid(format!("a value must have at least {SIZE_MIN} bytes"));
    }
    if options.kind == DrillKind::DiskLoss && options.cluster.brokers < REPLICAS {
        return invalid(format!(
            "recovering a lost disk requires at least {REPLICAS} brokers"
        ));
    }
    if options.kind == DrillKind::Resize && options.cluster.brokers < REPLICAS {
        return invalid(format!(
            "growing and shrinking a cluster requires at least {REPLICAS} brokers"
        ));
    }
    let racks = &options.cluster.racks;
    if options.kind == DrillKind::RackLoss && racks.len() < 3 {
        return invalid(format!(
            "the rack-loss drill requires at least three racks, not {}: specify them with --racks a,b,c",
            racks.len()
        ));
    }
    Ok(options
        .rate
        .max(PARTITION_RATE_MIN * f64::from(options.partitions)))
}

/// The measurements from one repetition.
#[derive(Clone, Copy, Debug)]
struct Round {
    gaps: RoundGaps,
    last_leader: Option<Duration>,
    caught_up: Duration,
}

fn summarize(report: &mut DrillReport, rounds: &[Round], unfinished: Option<RoundGaps>) {
    report.times = rounds.len() as u64;
    let gaps = || rounds.iter().map(|round| round.gaps).chain(unfinished);
    report.worst_partition_gap_ms = GapSummary::of(gaps().map(|gaps| gaps.worst));
    report.any_ack_gap_ms = GapSummary::of(gaps().map(|gaps| gaps.any));
    report.last_leader_ms = GapSummary::of(rounds.iter().filter_map(|round| round.last_leader));
    report.caught_up_ms = GapSummary::of(rounds.iter().map(|round| round.caught_up));
}

/// The cluster under load.
struct Harness<'a> {
    cluster: Cluster,
    client: Client,
    observer: Observer,
    load: &'a Load,
    replicas: usize,
    kind: DrillKind,
    seed: u64,
    /// Brokers restarted by the `roll` drill.
    rolled: Vec<RolledBroker>,
}

impl Harness<'_> {
    async fn rounds(
        &mut self,
        times: u64,
        rounds: &mut Vec<Round>,
        notify: &mut (impl FnMut(DrillEvent) + Send),
    ) -> Result<()> {
        self.wait_in_sync(START_TIMEOUT).await?;
        self.wait_acknowledged(Instant::now()).await?;
        for round in 1..=times {
            let done = match self.kind {
                DrillKind::DiskLoss => self.lose_disk(round, notify).await?,
                DrillKind::Resize => self.resize(round, notify).await?,
                DrillKind::Roll => self.roll(round, notify).await?,
                DrillKind::Transfer { kills } => self.transfer_round(round, kills, notify).await?,
                _ => self.round(round, notify).await?,
            };
            notify(DrillEvent::Recovered {
                round,
                gaps: done.gaps,
                last_leader: done.last_leader,
                caught_up: done.caught_up,
            });
            rounds.push(done);
        }
        Ok(())
    }

    async fn round(
        &mut self,
        round: u64,
        notify: &mut (impl FnMut(DrillEvent) + Send),
    ) -> Result<Round> {
        let controller = self.observer.controller().await?;
        let topic = self.observer.fetch().await?;
        let victims = self.victims(round, &topic, controller)?;
        self.load.gaps.begin();
        let struck = Instant::now();
        let observer = self.observer.clone();
        let stopped = victims.clone();
        let watching = tokio::spawn(async move {
            let until = struck + ACK_GAP_TIMEOUT;
            observer.wait_for_failover(&stopped, until).await
        });
        for &victim in &victims {
            match self.kind {
                DrillKind::Handoff => {
                    self.cluster.terminate(victim, STOP_TIMEOUT).await?;
                }
                _ => self.cluster.kill(victim)?,
            }
        }
        notify(DrillEvent::FaultInjected {
            round,
            controller: controller.is_some_and(|id| victims.contains(&id)),
            brokers: victims.clone(),
        });
        // If all brokers were stopped, no failover is possible, so restart them immediately.
        let survived = victims.len() < self.cluster.specs().count();
        if survived {
            self.wait_acknowledged(Instant::now()).await?;
        }
        let last_leader = match survived {
            true => watching.await?.map(|at| at - struck),
            false => {
                watching.abort();
                None
            }
        };
        if self.kind == DrillKind::BrokerLoss {
            tokio::time::sleep(OUTAGE_DURATION).await;
        }
        let started = Instant::now();
        for &victim in &victims {
            self.cluster.restart(victim)?;
        }
        for &victim in &victims {
            self.cluster
                .process(victim)?
                .wait_ready(START_TIMEOUT)
                .await?;
        }
        self.wait_in_sync(CATCH_UP_TIMEOUT).await?;
        let caught_up = started.elapsed();
        self.wait_acknowledged(Instant::now()).await?;
        Ok(Round {
            gaps: self.load.gaps.until(Instant::now()),
            last_leader,
            caught_up,
        })
    }

    fn victims(&self, round: u64, topic: &TopicInfo, controller: Option<i32>) -> Result<Vec<i32>> {
        let round_robin = |count: usize| ((round - 1) % count.max(1) as u64) as usize;
        let nobody = || Error::Invalid("no partition has a leader".to_owned());
        match self.kind {
            DrillKind::LeaderKill | DrillKind::BrokerLoss => {
                let chosen = match controller {
                    Some(controller) if round.is_multiple_of(CONTROLLER_EVERY) => Some(controller),
                    _ => busiest_leader(topic),
                };
                Ok(vec![chosen.ok_or_else(nobody)?])
            }
            DrillKind::Handoff => {
                let ids: Vec<_> = self.cluster.specs().map(|spec| spec.id).collect();
                Ok(vec![ids[round_robin(ids.len())]])
            }
            DrillKind::RackLoss => {
                let racks = self.cluster.racks();
                let rack = racks.get(round_robin(racks.len())).ok_or_else(nobody)?;
                Ok(self.cluster.brokers_in_rack(rack))
            }
            // These drills choose their own targets, if any.
            DrillKind::DiskLoss
            | DrillKind::Resize
            | DrillKind::Roll
            | DrillKind::Transfer { .. } => Ok(Vec::new()),
        }
    }

    async fn wait_acknowledged(&mut self, since: Instant) -> Result<()> {
        wait_acknowledged(&mut self.cluster, self.load, since).await
    }

    async fn wait_in_sync(&mut self, timeout: Duration) -> Result<()> {
        wait_in_sync(&mut self.cluster, &self.observer, self.replicas, timeout).await
    }
}

/// Waits until every partition has acknowledged a record scheduled after `since`.
pub async fn wait_acknowledged(cluster: &mut Cluster, load: &Load, since: Instant) -> Result<()> {
    loop {
        let silent = load.gaps.stalled_since(since);
        if silent == 0 {
            return Ok(());
        }
        cluster.check_alive()?;
        if load.has_ended() {
            return Err(Error::Invalid("the load has ended early".to_owned()));
        }
        if since.elapsed() > ACK_GAP_TIMEOUT {
            if let Some(late) = load.gaps.late_since(since) {
                return Err(Error::Invalid(format!(
                    "records are acknowledged {} s late and the delay is growing: the client cannot keep up with this rate",
                    late.as_secs()
                )));
            }
            return Err(Error::Stalled {
                partitions: silent,
                after: ACK_GAP_TIMEOUT,
            });
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until every partition is fully replicated and in sync.
pub async fn wait_in_sync(
    cluster: &mut Cluster,
    observer: &Observer,
    replicas: usize,
    timeout: Duration,
) -> Result<()> {
    let begun = Instant::now();
    loop {
        let seen = observer.fetch().await;
        if seen
            .as_ref()
            .is_ok_and(|topic| is_fully_replicated(topic, replicas))
        {
            return Ok(());
        }
        cluster.check_alive()?;
        if begun.elapsed() > timeout {
            seen?;
            return Err(Error::NotInSync { after: timeout });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a long-running cluster operation completes.
pub async fn wait_done(client: &Client, description: &str, begun: Option<Operation>) -> Result<()> {
    let Some(mut operation) = begun else {
        return Ok(());
    };
    let since = Instant::now();
    while operation.state() == OperationState::Running && since.elapsed() < OPERATION_TIMEOUT {
        tokio::time::sleep(OPERATION_POLL_INTERVAL).await;
        operation = client.admin().operation(&operation.operation_id).await?;
    }
    if operation.state() == OperationState::Done {
        return Ok(());
    }
    Err(Error::Operation {
        what: description.to_owned(),
        state: operation.state().as_str(),
        message: format!(
            "{} of {} are done; {}",
            operation.done, operation.total, operation.message
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(kind: DrillKind) -> DrillOptions {
        DrillOptions {
            seed: 0,
            client: None,
            kind,
            cluster: ClusterOptions::new("timberline", "dir", 3),
            times: 1,
            partitions: 30,
            rate: 100.0,
            size: 100,
        }
    }

    #[test]
    fn every_partition_gets_the_minimum_rate() {
        assert_eq!(check(&options(DrillKind::LeaderKill)).unwrap(), 600.0);
        let fast = DrillOptions {
            rate: 3000.0,
            ..options(DrillKind::Handoff)
        };
        assert_eq!(check(&fast).unwrap(), 3000.0);
    }

    #[test]
    fn invalid_options_are_rejected() {
        let base = || options(DrillKind::RackLoss);
        let times = DrillOptions { times: 0, ..base() };
        let size = DrillOptions { size: 3, ..base() };
        let rate = DrillOptions {
            rate: f64::NAN,
            ..base()
        };
        let mut racks = base();
        racks.cluster.racks.truncate(2);
        for wrong in [times, size, rate, racks] {
            assert!(matches!(check(&wrong), Err(Error::Invalid(_))));
        }
    }

    #[test]
    fn json_fields_are_stable() {
        let mut report = DrillReport::default();
        let gaps = |ms| RoundGaps {
            worst: Duration::from_millis(ms),
            partition: 0,
            any: Duration::from_millis(ms / 2),
        };
        let round = |ms| Round {
            gaps: gaps(ms),
            last_leader: None,
            caught_up: Duration::ZERO,
        };
        summarize(&mut report, &[round(100)], Some(gaps(300)));
        let json = serde_json::to_value(&report).unwrap();
        for field in [
            "times",
            "acknowledged",
            "read",
            "lost",
            "duplicated",
            "errors",
            "failed",
        ] {
            assert!(json[field].is_u64(), "{field}");
        }
        assert_eq!(json["times"], 1);
        for (field, worst) in [("worst_partition_gap_ms", 300.0), ("any_ack_gap_ms", 150.0)] {
            assert_eq!(json[field]["max"], worst);
            assert!(json[field]["p50"].is_f64() && json[field]["p99"].is_f64());
        }
        assert!(report.is_clean());
        report.fail(&Error::NotInSync {
            after: Duration::ZERO,
        });
        assert!(!report.is_clean());
    }
}
