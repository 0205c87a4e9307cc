//! `drills metadata`: kills, pauses and isolates brokers during topic changes, and
//! verifies every record and response.
//!
//! Several topics exist at a time (`topic`). Each is created, written (`load`), read (`reader`),
//! expanded, reconfigured, verified and deleted; its name may be reused. Fresh clients send
//! metadata requests (`queries`), and a model (`model`) checks the responses. Each round (`plan`)
//! disrupts one, two or all brokers for a few seconds, then waits until every partition
//! acknowledges records.
//!
//! Timeouts outlast the faults, so no client may see an error.

mod load;
mod model;
mod notes;
mod plan;
mod queries;
mod reader;
mod topic;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use timberline_workload::LatencySummary;
use timberline_workload::OnEvent;
use timberline_workload::drill::GapSummary;
use timberline_workload::drill::{ACK_GAP_TIMEOUT, REPLICAS, START_TIMEOUT};
use timberline_workload::relay::Relays;
use timberline_workload::{Cluster, ClusterOptions};
use timberline_workload::{Error, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::notes::{Counts, DrillState, FindingKind};
use self::plan::{Fault, FaultKind};

/// Timeout for commands and clients' initial requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks for acknowledgements.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Number of query tasks.
const QUERY_TASKS: u64 = 3;
/// Maximum number of concurrent topics.
pub const TOPICS_MAX: u64 = 100;
/// How often brokers enforce retention.
const HOUSEKEEPING: &str = "log.housekeeping_interval=500ms";

/// Options of the drill.
#[derive(Clone, Debug)]
pub struct MetadataDrillOptions {
    /// The cluster to start for the drill and stop afterwards.
    pub cluster: ClusterOptions,
    /// Number of fault injection rounds.
    pub times: u64,
    /// Number of concurrent topics.
    pub topics: u64,
    /// Records per second for each partition.
    pub rate: f64,
    /// Random seed; generated if `None`.
    pub seed: Option<u64>,
    /// Whether to also cut connections between brokers.
    pub cuts: bool,
}

/// Progress events.
#[derive(Clone, Debug, Serialize)]
pub enum MetadataDrillEvent {
    /// The cluster is ready and topics are being created.
    Started {
        /// Bootstrap addresses.
        bootstrap: String,
        /// Directory for logs and data.
        dir: PathBuf,
        /// The random seed.
        seed: u64,
    },
    /// A round of fault injection has ended.
    Round {
        /// The round number, starting at 1.
        round: u64,
        /// The affected brokers and their faults.
        faults: Vec<(i32, &'static str)>,
        /// The longest gap between consecutive acknowledgements in any one partition.
        gap: Duration,
        /// The partition with the longest gap.
        partition: String,
    },
    /// A check failed.
    Finding(String),
    /// Fault injection has ended, and topics are being finalized.
    Ending,
}

/// The result of the drill, as printed by `drills metadata`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MetadataDrillReport {
    /// The random seed.
    pub seed: u64,
    /// Number of completed rounds.
    pub rounds: u64,
    /// Number of broker kills.
    pub kills: u64,
    /// Number of broker pauses.
    pub pauses: u64,
    /// Number of times a broker was cut off from the others, in one or both directions.
    pub cuts: u64,
    /// Number of topics created.
    pub topics: u64,
    /// Number of acknowledged topic changes, including creations and deletions.
    pub changes: u64,
    /// Number of responses that were checked.
    pub answers: u64,
    /// Number of responses that contradict the expected topic state.
    pub incorrect: u64,
    /// Number of client errors and of altered, misplaced or reordered records, plus 1 if the drill
    /// did not finish.
    pub errors: u64,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Records read, each counted once.
    pub read: u64,
    /// Records that were acknowledged but not read.
    pub lost: u64,
    /// Number of duplicate records.
    pub duplicated: u64,
    /// Distribution of each round's longest acknowledgement gap on any partition.
    pub worst_partition_gap_ms: GapSummary,
    /// Response latency in milliseconds, including waits during outages.
    pub answer_ms: LatencySummary,
    /// Total duration.
    pub seconds: f64,
    /// The first problems found, with timestamps.
    pub findings: Vec<String>,
}

impl MetadataDrillReport {
    /// Whether there were no incorrect responses, lost records, duplicates or errors.
    pub fn is_clean(&self) -> bool {
        self.incorrect == 0 && self.errors == 0 && self.lost == 0 && self.duplicated == 0
    }

    fn count(&mut self, counts: &Counts) {
        let Counts {
            topics,
            changes,
            responses,
            incorrect,
            errors,
            acknowledged,
            read,
            lost,
            duplicated,
        } = *counts;
        *self = MetadataDrillReport {
            topics,
            changes,
            answers: responses,
            incorrect,
            errors,
            acknowledged,
            read,
            lost,
            duplicated,
            ..std::mem::take(self)
        };
    }
}

/// Runs the drill. The brokers are killed when the future completes or is dropped; the caller
/// cleans up their directory.
///
/// # Errors
/// Fails if the options are invalid or the cluster does not start. Later failures are recorded in
/// the report.
pub fn run<'a>(
    options: &'a MetadataDrillOptions,
    notify: OnEvent<'a, MetadataDrillEvent>,
) -> BoxFuture<'a, Result<MetadataDrillReport>> {
    Box::pin(run_unboxed(options, notify))
}

async fn run_unboxed(
    options: &MetadataDrillOptions,
    mut notify: OnEvent<'_, MetadataDrillEvent>,
) -> Result<MetadataDrillReport> {
    let begun = Instant::now();
    check(options)?;
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut harness = Harness::start(options).await?;
    let brokers = harness.ids.len();
    let addresses = harness
        .cluster
        .specs()
        .map(|spec| spec.addresses.grpc.to_string());
    let notes = Arc::new(DrillState::new(seed, addresses.collect()));
    notify(MetadataDrillEvent::Started {
        bootstrap: harness.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
        seed,
    });
    let stop = watch::Sender::new(false);
    let quiet = watch::Sender::new(false);
    // Dropping the set cancels the tasks on every exit path.
    let mut topics = JoinSet::new();
    for slot in 0..options.topics {
        let notes = Arc::clone(&notes);
        topics.spawn(topic::run_topics(
            notes,
            slot,
            brokers,
            options.rate,
            stop.subscribe(),
        ));
    }
    let mut queries = JoinSet::new();
    let program: Arc<Path> = options.cluster.program.as_path().into();
    for slot in 0..QUERY_TASKS {
        let (notes, program) = (Arc::clone(&notes), Arc::clone(&program));
        let stopped = quiet.subscribe();
        queries.spawn(queries::run_queries(notes, program, slot, brokers, stopped));
    }

    let mut report = MetadataDrillReport {
        seed,
        ..MetadataDrillReport::default()
    };
    let mut reported = 0;
    let mut gaps = Vec::new();
    for round in 1..=options.times {
        let faults = plan::round(seed, round, &harness.ids, options.cuts);
        let outcome = harness.round(&faults, &notes).await;
        let (gap, partition) = notes.take_longest();
        gaps.push(gap);
        notify(MetadataDrillEvent::Round {
            round,
            faults: faults
                .iter()
                .map(|fault| (fault.broker, fault.kind.as_str()))
                .collect(),
            gap,
            partition,
        });
        report_findings(&notes, &mut reported, &mut notify);
        report.count_faults(&faults);
        if let Err(error) = outcome {
            notes.add_finding(
                FindingKind::Error,
                format!("round {round} did not complete: {error}"),
            );
            break;
        }
        report.rounds += 1;
    }
    notify(MetadataDrillEvent::Ending);
    stop.send_replace(true);
    while topics.join_next().await.is_some() {}
    quiet.send_replace(true);
    while queries.join_next().await.is_some() {}
    report_findings(&notes, &mut reported, &mut notify);
    drop(harness);
    report.count(&notes.counts());
    report.answer_ms = notes.response_latency();
    report.findings = notes.findings(0);
    report.worst_partition_gap_ms = GapSummary::of(gaps);
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

fn report_findings(
    notes: &DrillState,
    reported: &mut usize,
    notify: &mut impl FnMut(MetadataDrillEvent),
) {
    for finding in notes.findings(*reported) {
        *reported += 1;
        notify(MetadataDrillEvent::Finding(finding));
    }
}

fn check(options: &MetadataDrillOptions) -> Result<()> {
    let invalid = |message: String| Err(Error::Invalid(message));
    if options.times == 0 || !(1..=TOPICS_MAX).contains(&options.topics) {
        return invalid(format!(
            "the drill requires at least one round, and 1 to {TOPICS_MAX} topics at a time"
        ));
    }
    if !(1.0..=1000.0).contains(&options.rate) {
        return invalid(
            "the rate must be 1 to 1000 records per second for each partition".to_owned(),
        );
    }
    if options.cluster.brokers < REPLICAS {
        return invalid(format!("the drill requires at least {REPLICAS} brokers"));
    }
    Ok(())
}

impl MetadataDrillReport {
    fn count_faults(&mut self, faults: &[Fault]) {
        for fault in faults {
            match fault.kind {
                FaultKind::Kill => self.kills += 1,
                FaultKind::Pause => self.pauses += 1,
                FaultKind::Cut { .. } => self.cuts += 1,
            }
        }
    }
}

/// Waits until the flag is set or its sender is dropped.
async fn wait_for_flag(flag: &watch::Receiver<bool>) {
    let mut flag = flag.clone();
    let _ = flag.wait_for(|is_set| *is_set).await;
}

/// The cluster under test.
struct Harness {
    cluster: Cluster,
    relays: Relays,
    ids: Vec<i32>,
}

impl Harness {
    async fn start(options: &MetadataDrillOptions) -> Result<Harness> {
        let mut described = options.cluster.clone();
        // Insert the drill's flags first, so that the caller's flags take precedence.
        described
            .flags
            .splice(0..0, ["--set".to_owned(), HOUSEKEEPING.to_owned()]);
        let mut specs = described.plan()?;
        let peers = specs.iter().map(|spec| (spec.id, spec.addresses.peer));
        let relays = Relays::start(peers, None).await?;
        let seeds: Vec<_> = specs
            .iter()
            .filter_map(|spec| relays.address(spec.id))
            .collect();
        for spec in &mut specs {
            spec.peer_advertise = relays.address(spec.id);
            spec.seeds.clone_from(&seeds);
        }
        let cluster = Cluster::start_all(&described.program, specs)?;
        let ids = cluster.specs().map(|spec| spec.id).collect();
        let mut harness = Harness {
            cluster,
            relays,
            ids,
        };
        harness.register_processes();
        harness.cluster.wait_ready(START_TIMEOUT).await?;
        Ok(harness)
    }

    fn register_processes(&self) {
        for (spec, process) in self.cluster.running() {
            self.relays.started(spec.id, process.pid);
        }
    }

    /// Injects the faults and waits until every partition acknowledges records again.
    async fn round(&mut self, faults: &[Fault], notes: &DrillState) -> Result<()> {
        let begun = Instant::now();
        let mut moments: Vec<(Duration, bool, &Fault)> = faults
            .iter()
            .flat_map(|fault| {
                [
                    (fault.after, true, fault),
                    (fault.after + fault.duration, false, fault),
                ]
            })
            .collect();
        moments.sort_by_key(|(at, ..)| *at);
        for (at, begins, fault) in moments {
            tokio::time::sleep_until((begun + at).into()).await;
            match begins {
                true => self.begin_fault(fault)?,
                false => self.end_fault(fault)?,
            }
        }
        let over = Instant::now();
        self.cluster.wait_ready(START_TIMEOUT).await?;
        loop {
            let silent = notes.stalled_since(over);
            let Some((topic, _, partition)) = silent.first() else {
                return Ok(());
            };
            self.cluster.check_alive()?;
            if over.elapsed() > ACK_GAP_TIMEOUT {
                notes.add_finding(
                    FindingKind::Error,
                    format!("{topic}/{partition} acknowledges nothing"),
                );
                return Err(Error::Stalled {
                    partitions: silent.len(),
                    after: ACK_GAP_TIMEOUT,
                });
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn begin_fault(&mut self, fault: &Fault) -> Result<()> {
        match fault.kind {
            FaultKind::Kill => self.cluster.kill(fault.broker),
            FaultKind::Pause => self.cluster.process(fault.broker)?.pause(),
            FaultKind::Cut { from, to } => {
                self.relays.cut(fault.broker, from, to);
                Ok(())
            }
        }
    }

    fn end_fault(&mut self, fault: &Fault) -> Result<()> {
        match fault.kind {
            FaultKind::Kill => {
                self.cluster.restart(fault.broker)?;
                self.register_processes();
                Ok(())
            }
            FaultKind::Pause => self.cluster.process(fault.broker)?.resume(),
            FaultKind::Cut { .. } => {
                self.relays.cut(fault.broker, false, false);
                Ok(())
            }
        }
    }
}
