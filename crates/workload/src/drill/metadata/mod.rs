//! `timberline drill metadata`: brokers are killed, paused and cut off while topics are made, grown, configured and deleted, and every
//! record and every answer is checked.
//!
//! Several topics live at a time (`topic`): each is created, gets a load (`load`) and readers (`reader`), is grown and configured, read
//! back, and deleted, and the next one takes its place, sometimes under its name. Meanwhile others ask what commands ask
//! (`questions`), each time by a client that knows nothing yet. A model of what may be true (`model`) judges the answers. In each
//! round (`plan`) one, two or all brokers are struck, at random moments and for some seconds; then the round waits until every
//! partition acknowledges again.
//!
//! Nobody may see an error: producers, consumers, members of groups and commands have time enough to ride all of it out.

mod load;
mod model;
mod notes;
mod plan;
mod questions;
mod reader;
mod topic;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::notes::{Counts, Notes, Wrong};
use self::plan::{Blow, Strike};
use super::gaps::GapSummary;
use super::{REPLICAS, SILENCE_PATIENCE, START_PATIENCE};
use crate::Tell;
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{Error, Result};
use crate::latency::LatencySummary;
use crate::relay::Relays;

/// How long a command, and what a client asks before it begins, may take to get its answer.
const ANSWER_PATIENCE: Duration = Duration::from_secs(60);
/// Between two looks at what is acknowledged.
const GLANCE_EVERY: Duration = Duration::from_millis(20);
/// Tasks that ask questions.
const ASKERS: u64 = 3;
/// Topics that live at a time, at most.
pub const TOPICS_MAX: u64 = 100;
/// How often brokers look for what retention deletes.
const HOUSEKEEPING: &str = "log.housekeeping_interval=500ms";

/// How it is rehearsed.
#[derive(Clone, Debug)]
pub struct MetadataDrillOptions {
    /// On which brokers; they are started for it, and ended with it.
    pub cluster: ClusterOptions,
    /// Rounds.
    pub times: u64,
    /// Topics that live at a time.
    pub topics: u64,
    /// Records a second of every partition.
    pub rate: f64,
    /// Chooses what happens; `None`: another one each time.
    pub seed: Option<u64>,
    /// Connections between brokers are cut, too.
    pub cuts: bool,
}

/// What happens, as it happens.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum MetadataDrillEvent {
    /// The cluster is there, and topics are made.
    Begun {
        /// Clients' addresses.
        bootstrap: String,
        /// Where logs and data are.
        dir: PathBuf,
        /// What repeats the choices.
        seed: u64,
    },
    /// A round is over.
    Round {
        /// From 1.
        round: u64,
        /// What was done to whom.
        struck: Vec<(i32, &'static str)>,
        /// The longest time between two acknowledgements that one partition saw.
        gap: Duration,
        /// That partition.
        partition: String,
    },
    /// Something was wrong.
    Found(String),
    /// No broker is struck any more; topics come to their end.
    Ending,
}

/// What it came to; the fields of `drill metadata -o json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MetadataDrillReport {
    /// Repeats the choices.
    pub seed: u64,
    /// Rounds that were gone through to their end.
    pub rounds: u64,
    /// Times that a broker was killed.
    pub kills: u64,
    /// Times that one was paused.
    pub pauses: u64,
    /// Times that one was cut off from others, in one direction or both.
    pub cuts: u64,
    /// Topics made.
    pub topics: u64,
    /// Changes of topics that were acknowledged, creations and deletions among them.
    pub changes: u64,
    /// Questions asked.
    pub answers: u64,
    /// Answers that can't have been true.
    pub untrue: u64,
    /// Errors of producers, consumers, members of groups and commands; records that were read altered, elsewhere or in another
    /// order; and 1 for a drill that could not be gone through to its end.
    pub errors: u64,
    /// Records acknowledged.
    pub acknowledged: u64,
    /// Records read, each counted once.
    pub read: u64,
    /// Acknowledged and not read.
    pub lost: u64,
    /// Times that a record was there again.
    pub duplicated: u64,
    /// Over the rounds, of the longest time between two acknowledgements that one partition saw.
    pub worst_partition_gap_ms: GapSummary,
    /// How long answers took, in milliseconds; while nobody can know them they wait.
    pub answer_ms: LatencySummary,
    /// How long it all took.
    pub seconds: f64,
    /// The first things that were wrong, with the time of day.
    pub findings: Vec<String>,
}

impl MetadataDrillReport {
    /// Every answer was true, nothing is lost or doubled, and nobody saw an error.
    pub fn is_clean(&self) -> bool {
        self.untrue == 0 && self.errors == 0 && self.lost == 0 && self.duplicated == 0
    }

    fn count(&mut self, counts: &Counts) {
        let Counts {
            topics,
            changes,
            answers,
            untrue,
            errors,
            acknowledged,
            read,
            lost,
            duplicated,
        } = *counts;
        *self = MetadataDrillReport {
            topics,
            changes,
            answers,
            untrue,
            errors,
            acknowledged,
            read,
            lost,
            duplicated,
            ..std::mem::take(self)
        };
    }
}

/// Runs the drill. The brokers are killed when it ends or is dropped; their directory is left to the caller.
///
/// # Errors
/// It could not even begin: the options make no sense, or there is no cluster to strike. All that goes wrong later is in the
/// report.
pub fn run<'a>(
    options: &'a MetadataDrillOptions,
    tell: Tell<'a, MetadataDrillEvent>,
) -> BoxFuture<'a, Result<MetadataDrillReport>> {
    Box::pin(run_unboxed(options, tell))
}

async fn run_unboxed(
    options: &MetadataDrillOptions,
    mut tell: Tell<'_, MetadataDrillEvent>,
) -> Result<MetadataDrillReport> {
    let begun = Instant::now();
    check(options)?;
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut stage = Stage::start(options).await?;
    let brokers = stage.ids.len();
    let addresses = stage
        .cluster
        .specs()
        .map(|spec| spec.addresses.grpc.to_string());
    let notes = Arc::new(Notes::new(seed, addresses.collect()));
    tell(MetadataDrillEvent::Begun {
        bootstrap: stage.cluster.bootstrap(),
        dir: options.cluster.dir.clone(),
        seed,
    });
    let stop = watch::Sender::new(false);
    let quiet = watch::Sender::new(false);
    // Dropped with this, whatever ends it.
    let mut topics = JoinSet::new();
    for place in 0..options.topics {
        let notes = Arc::clone(&notes);
        topics.spawn(topic::keep_making(
            notes,
            place,
            brokers,
            options.rate,
            stop.subscribe(),
        ));
    }
    let mut askers = JoinSet::new();
    let program: Arc<Path> = options.cluster.program.as_path().into();
    for place in 0..ASKERS {
        let (notes, program) = (Arc::clone(&notes), Arc::clone(&program));
        let stopped = quiet.subscribe();
        askers.spawn(questions::keep_asking(
            notes, program, place, brokers, stopped,
        ));
    }

    let mut report = MetadataDrillReport {
        seed,
        ..MetadataDrillReport::default()
    };
    let mut told = 0;
    let mut gaps = Vec::new();
    for round in 1..=options.times {
        let blows = plan::round(seed, round, &stage.ids, options.cuts);
        let outcome = stage.round(&blows, &notes).await;
        let (gap, partition) = notes.take_longest();
        gaps.push(gap);
        tell(MetadataDrillEvent::Round {
            round,
            struck: blows
                .iter()
                .map(|blow| (blow.broker, blow.strike.as_str()))
                .collect(),
            gap,
            partition,
        });
        tell_findings(&notes, &mut told, &mut tell);
        report.strikes(&blows);
        if let Err(error) = outcome {
            notes.found(
                Wrong::Error,
                format!("round {round} did not complete: {error}"),
            );
            break;
        }
        report.rounds += 1;
    }
    tell(MetadataDrillEvent::Ending);
    stop.send_replace(true);
    while topics.join_next().await.is_some() {}
    quiet.send_replace(true);
    while askers.join_next().await.is_some() {}
    tell_findings(&notes, &mut told, &mut tell);
    drop(stage);
    report.count(&notes.counts());
    report.answer_ms = notes.answers();
    report.findings = notes.findings(0);
    report.worst_partition_gap_ms = GapSummary::of(gaps);
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

fn tell_findings(notes: &Notes, told: &mut usize, tell: &mut impl FnMut(MetadataDrillEvent)) {
    for finding in notes.findings(*told) {
        *told += 1;
        tell(MetadataDrillEvent::Found(finding));
    }
}

fn check(options: &MetadataDrillOptions) -> Result<()> {
    let invalid = |what: String| Err(Error::Invalid(what));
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
    fn strikes(&mut self, blows: &[Blow]) {
        for blow in blows {
            match blow.strike {
                Strike::Kill => self.kills += 1,
                Strike::Pause => self.pauses += 1,
                Strike::Cut { .. } => self.cuts += 1,
            }
        }
    }
}

/// Waits until this is said, or can't be said any more.
async fn told(word: &watch::Receiver<bool>) {
    let mut word = word.clone();
    let _ = word.wait_for(|said| *said).await;
}

/// The cluster that it happens to.
struct Stage {
    cluster: Cluster,
    relays: Relays,
    ids: Vec<i32>,
}

impl Stage {
    async fn start(options: &MetadataDrillOptions) -> Result<Stage> {
        let mut described = options.cluster.clone();
        // First, so that what the caller says counts.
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
        let mut stage = Stage {
            cluster,
            relays,
            ids,
        };
        stage.name_processes();
        stage.cluster.wait_ready(START_PATIENCE).await?;
        Ok(stage)
    }

    fn name_processes(&self) {
        for (spec, process) in self.cluster.running() {
            self.relays.started(spec.id, process.pid);
        }
    }

    /// Strikes, and waits until every partition acknowledges again.
    async fn round(&mut self, blows: &[Blow], notes: &Notes) -> Result<()> {
        let begun = Instant::now();
        let mut moments: Vec<(Duration, bool, &Blow)> = blows
            .iter()
            .flat_map(|blow| {
                [
                    (blow.after, true, blow),
                    (blow.after + blow.lasts, false, blow),
                ]
            })
            .collect();
        moments.sort_by_key(|(at, ..)| *at);
        for (at, begins, blow) in moments {
            tokio::time::sleep_until((begun + at).into()).await;
            match begins {
                true => self.strike(blow)?,
                false => self.end(blow)?,
            }
        }
        let over = Instant::now();
        self.cluster.wait_ready(START_PATIENCE).await?;
        loop {
            let silent = notes.silent_since(over);
            let Some((topic, _, partition)) = silent.first() else {
                return Ok(());
            };
            self.cluster.check_alive()?;
            if over.elapsed() > SILENCE_PATIENCE {
                notes.found(
                    Wrong::Error,
                    format!("{topic}/{partition} acknowledges nothing"),
                );
                return Err(Error::Silent {
                    partitions: silent.len(),
                    after: SILENCE_PATIENCE,
                });
            }
            tokio::time::sleep(GLANCE_EVERY).await;
        }
    }

    fn strike(&mut self, blow: &Blow) -> Result<()> {
        match blow.strike {
            Strike::Kill => self.cluster.kill(blow.broker),
            Strike::Pause => self.cluster.process(blow.broker)?.pause(),
            Strike::Cut { from, to } => {
                self.relays.cut(blow.broker, from, to);
                Ok(())
            }
        }
    }

    fn end(&mut self, blow: &Blow) -> Result<()> {
        match blow.strike {
            Strike::Kill => {
                self.cluster.restart(blow.broker)?;
                self.name_processes();
                Ok(())
            }
            Strike::Pause => self.cluster.process(blow.broker)?.resume(),
            Strike::Cut { .. } => {
                self.relays.cut(blow.broker, false, false);
                Ok(())
            }
        }
    }
}
