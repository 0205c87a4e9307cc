//! Mirrors a Kafka cluster: topics and their configuration, records with keys, headers and
//! timestamps, and group offsets.
//!
//! ```text
//!  source ── committed records ──► copy ──► producer ──► target topics
//!     │                             │
//!     │                          positions: maps source offsets to target offsets
//!     │                             ├──► stored with each checkpoint, in the mirror's own group
//!     └── groups' offsets ──────────┴──► target groups
//! ```
//!
//! The mirror works in passes of a few seconds. Each pass ends by waiting for acknowledgements and
//! storing a *checkpoint* of its progress.
//!
//! **Invariants.** Each record is copied once, even after a crash: target records after the last
//! checkpoint are compared with the source instead of copied again. No other producer may write to
//! the target topics. A group never skips an unread record. An item that cannot be copied is
//! reported and does not block the others.
#![forbid(unsafe_code)]

mod access;
mod ages;
mod commit;
mod copy;
mod deletion_watch;
mod deletions;
mod error;
mod groups;
mod identity;
mod labels;
mod notes;
mod options;
mod partition;
mod plan;
mod positions;
mod queues;
mod settings;
mod source;
mod topics;
mod uncheckpointed;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use timberline_client::{COMPACTION_LEVEL, Client, Producer, ProducerOptions};
use timberline_kafka::Code;
use tokio::time::Instant;

pub use error::Error;
pub use options::Options;
pub use plan::Plan;
pub use source::{
    Access, Connection as KafkaConnection, DecodedBatch, Login, Token, TokenSource,
    committed as committed_batches,
};
pub use verify::Verification;

use partition::{BUFFER_BYTES, CODEC, Halt, Partition, Target};
use source::{Source, SourceMetadata};

/// How long each pass of the mirror's main loop copies records before it stores a checkpoint.
const PASS_DURATION: Duration = Duration::from_secs(5);
/// Minimum duration of a pass of the main loop, to avoid spinning when there is nothing to copy.
const PASS_DURATION_MIN: Duration = Duration::from_millis(500);
/// Delay before retrying a failed pass.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum consecutive passes that may fail with a retriable error.
const FAILURES_MAX: u32 = 60;
/// How long a mirror that stops at the end waits for the source's open transactions.
const TRANSACTION_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of partitions per pass whose open transaction is looked up by name.
const NAMED_TRANSACTIONS_MAX: usize = 3;
/// The producer's delivery timeout.
const DELIVERY_TIMEOUT: Duration = Duration::from_hours(1);

/// The mirror's progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of mirrored topics.
    pub topics: usize,
    /// The number of mirrored partitions.
    pub partitions: usize,
    /// The number of records copied since the mirror started.
    pub copied: u64,
    /// An upper bound on the source records not yet copied.
    pub lag: u64,
    /// The number of records that the source deleted before they could be copied.
    pub missed: u64,
    /// The number of records skipped because they cannot be copied.
    pub skipped: u64,
    /// The number of groups whose offsets are mirrored.
    pub groups: usize,
    /// What keeps the copy from being complete. It is complete if this is empty and the lag is 0.
    pub blockers: Vec<String>,
}

/// An event reported by a running mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorEvent<'a> {
    /// A notice that something is not copied exactly. Each is reported once, if possible before the
    /// topic's first record is written.
    Note(&'a str),
    /// The progress after a pass of the mirror's main loop.
    Progress(&'a Progress),
}

/// A running mirror.
pub struct Mirror {
    source: Source,
    client: Client,
    producer: Producer,
    options: Options,
    stop: Arc<AtomicBool>,
    partitions: BTreeMap<(Arc<str>, i32), Partition>,
    /// Partitions for which copying has not started, because no leader in the target cluster has
    /// reported their offsets.
    not_started: BTreeSet<(Arc<str>, i32)>,

    /// Partitions that this mirror cannot copy, with the reasons.
    abandoned: BTreeMap<(Arc<str>, i32), String>,
    /// When each partition was first missing from the source.
    missing: BTreeMap<(Arc<str>, i32), Instant>,
    /// Record counts of partitions that are no longer mirrored.
    retired_counts: RecordCounts,
    groups: groups::Groups,
    /// The group in which checkpoints are stored.
    checkpoint_group: String,
    /// Whether the startup checks have run: the requested topics exist, and an earlier mirror's
    /// writes have arrived.
    startup_checks_done: bool,
    /// Source topic settings, when they were fetched, and how the target differs.
    settings: BTreeMap<Arc<str>, Vec<settings::Setting>>,
    settings_fetched_at: Instant,
    differences: settings::Differences,
    /// Whether the mirror has reported that target offsets differ from source offsets.
    reported_offset_shift: bool,
    reported_offset_advice: bool,
    /// The notes on delay topics that the selection separates from their targets.
    reported_omissions: BTreeSet<String>,
    /// Whether new copies preserve offsets, which depends on the target's feature level.
    preserves_offsets: bool,
    notes: Vec<String>,
    /// The problems of the last pass, and those already reported.
    problems: BTreeSet<String>,
    reported: BTreeSet<String>,
}

/// Counts of copied, missed and skipped records.
#[derive(Clone, Copy, Default)]
struct RecordCounts {
    copied: u64,
    missed: u64,
    skipped: u64,
}

impl RecordCounts {
    fn add(&mut self, partition: &Partition) {
        self.copied += partition.copied;
        self.missed += partition.missed;
        self.skipped += partition.skipped;
    }
}

impl Mirror {
    /// Connects to both clusters. The mirror stops soon after `stop` is set.
    ///
    /// # Errors
    /// [`Error::Unreachable`] and other connection errors.
    pub async fn connect(
        client: Client,
        options: Options,
        stop: Arc<AtomicBool>,
    ) -> Result<Mirror, Error> {
        let mut source = Source::new(options.from.clone(), options.access.clone());
        let cluster = source.fetch_metadata().await?.cluster;
        let target_cluster = client.cluster().await?;
        if target_cluster.cluster_id == cluster {
            return Err(Error::SameCluster);
        }
        let producing = ProducerOptions::default()
            .codec(CODEC)
            .buffer_bytes(BUFFER_BYTES)
            .delivery_timeout(DELIVERY_TIMEOUT);
        Ok(Mirror {
            source,
            producer: client.producer(producing).await?,
            client,
            options,
            stop,
            partitions: BTreeMap::new(),
            not_started: BTreeSet::new(),
            abandoned: BTreeMap::new(),
            missing: BTreeMap::new(),
            retired_counts: RecordCounts::default(),
            groups: groups::Groups::default(),
            checkpoint_group: format!("{}{cluster}", groups::CHECKPOINT_GROUP_PREFIX),
            startup_checks_done: false,
            settings: BTreeMap::new(),
            settings_fetched_at: Instant::now(),
            differences: settings::Differences::default(),
            reported_offset_shift: false,
            reported_offset_advice: false,
            reported_omissions: BTreeSet::new(),
            preserves_offsets: target_cluster.feature_level >= COMPACTION_LEVEL,
            notes: Vec::new(),
            problems: BTreeSet::new(),
            reported: BTreeSet::new(),
        })
    }

    /// Copies until stopped or, if so configured, until caught up. Reports events to the callback
    /// after each pass.
    ///
    /// # Errors
    /// An [`Error`] if the mirror cannot continue; a restart resumes from the checkpoint.
    /// [`Error::Incomplete`] if it finished but some data could not be copied.
    pub async fn run(
        &mut self,
        mut report: impl FnMut(MirrorEvent<'_>),
    ) -> Result<Progress, Error> {
        let mut failures = 0;
        let mut caught_up_at = None;
        loop {
            // After a stop request, run one more pass without copying records, to pick up the
            // latest group commits.
            let stopped = self.stop.load(Ordering::Relaxed);
            let next = Instant::now() + PASS_DURATION_MIN;
            let pass = self.run_pass(&mut report).await;
            match pass {
                Ok(progress) => {
                    failures = 0;
                    let is_done = self.not_started.is_empty()
                        && self.partitions.values().all(Partition::is_done);
                    let is_done = is_done
                        && (progress.lag == 0 && self.problems.is_empty()
                            || caught_up_at.get_or_insert(next).elapsed() >= TRANSACTION_WAIT);
                    let is_over = stopped || self.options.until_end && is_done;
                    if is_over {
                        let unreported = self.problems.difference(&self.reported);
                        self.notes.extend(unreported.cloned());
                    }
                    self.report_notes(&mut report);
                    report(MirrorEvent::Progress(&progress));
                    if is_over {
                        return match progress.blockers.is_empty() {
                            true => Ok(progress),
                            false => Err(Error::Incomplete(progress.blockers)),
                        };
                    }
                    if !self.stop.load(Ordering::Relaxed) {
                        tokio::time::sleep_until(next).await;
                    }
                }
                Err(error) if error.is_retriable() && failures < FAILURES_MAX && !stopped => {
                    tracing::warn!(%error, "mirror pass failed; retrying");
                    failures += 1;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Lists everything other than plain lag that keeps the copy from being complete.
    async fn blockers(&mut self, view: &SourceMetadata, skipped: u64) -> Vec<String> {
        let mut blockers: Vec<String> = self
            .abandoned
            .values()
            .chain(&self.problems)
            .cloned()
            .collect();
        blockers.dedup();
        if skipped > 0 {
            blockers.push(format!("records that could not be copied: {skipped}"));
        }
        for ((topic, number), partition) in &self.partitions {
            if let Some(Halt::Temporary(reason)) = &partition.halted {
                blockers.push(format!("{topic}/{number} is being retried: {reason}"));
            } else if partition.awaits_transaction() {
                let id = match blockers.len() < NAMED_TRANSACTIONS_MAX {
                    true => {
                        self.source
                            .open_transaction((topic, *number), view.leader(topic, *number))
                            .await
                    }
                    false => None,
                };
                let (id, offset) = (
                    id.map(|id| format!(" ({id:?})")).unwrap_or_default(),
                    partition.positions.source,
                );
                blockers.push(format!("{topic}/{number} is blocked at offset {offset} by an open transaction{id} in the source"));
            } else if partition.lag().is_none() && partition.source_error.is_none() {
                blockers.push(format!("{topic}/{number} has not been read yet"));
            }
        }
        blockers
    }

    fn report_notes(&mut self, report: &mut impl FnMut(MirrorEvent<'_>)) {
        let notes = std::mem::take(&mut self.notes);
        notes
            .iter()
            .for_each(|note| report(MirrorEvent::Note(note)));
    }

    async fn run_pass(
        &mut self,
        report: &mut impl FnMut(MirrorEvent<'_>),
    ) -> Result<Progress, Error> {
        let view = self.source.fetch_metadata().await?;
        self.sync_topics(&view).await?;
        self.report_notes(report);
        let admin = self.client.admin();
        let mut leaders: BTreeMap<i32, Vec<&mut Partition>> = BTreeMap::new();
        for partition in self.partitions.values_mut() {
            // The known end offset is stale until the leader is reached.
            partition.source_error = Some(Code::LeaderNotAvailable.number());
            let led = leaders.entry(view.leader(&partition.topic, partition.number));
            led.or_default().push(partition);
        }
        let mut connections = self.source.connections(leaders.keys().copied()).await;
        let until = Instant::now() + PASS_DURATION;
        let (producer, checkpoint_group) = (&self.producer, &self.checkpoint_group);
        let (until, stop) = ((until, self.options.until_end), &self.stop);
        let copying = |notes| async {
            let target = Target {
                producer,
                admin: &admin,
                checkpoint_group,
                notes,
            };
            join_all(leaders.into_iter().filter_map(|(leader, partitions)| {
                let connection = connections.remove(&leader)?;
                Some(copy::from_leader(
                    connection, partitions, &target, until, stop,
                ))
            }))
            .await
        };
        let mut failed = None;
        for ended in notes::while_reporting(copying, |note| report(MirrorEvent::Note(note))).await {
            match ended {
                Ok(connection) => self.source.return_connection(connection),
                // Retry this broker's partitions in the next pass. Other brokers are unaffected.
                Err(error) if error.is_retriable() => {
                    tracing::warn!(%error, "could not fetch from a source broker")
                }
                Err(error) => failed = Some(error),
            }
        }
        copy::checkpoint(&mut self.partitions, &admin, &self.checkpoint_group).await?;
        if let Some(error) = failed {
            return Err(error);
        }
        let may_be_last = self.stop.load(Ordering::Relaxed)
            || self.options.until_end
                && self
                    .partitions
                    .values()
                    .all(|at| at.is_done() || at.halted.is_some());
        if may_be_last {
            self.sync_final_settings(&view).await?;
        }
        let mut groups = self
            .groups
            .sync_offsets(&mut self.source, &self.partitions, &admin, may_be_last)
            .await?;
        self.notes.extend(groups.notes);
        self.note_partitions();
        groups.problems.extend(self.deleted_copies().await);
        self.note_problems(&view, groups.problems);
        let mut done = self.retired_counts;
        self.partitions.values().for_each(|one| done.add(one));
        let blockers = self.blockers(&view, done.skipped).await;
        let all = self.partitions.values();
        let topics: BTreeSet<_> = self.partitions.keys().map(|(topic, _)| topic).collect();
        Ok(Progress {
            topics: topics.len(),
            partitions: self.partitions.len(),
            copied: done.copied,
            lag: all.filter_map(Partition::lag).sum(),
            missed: done.missed,
            skipped: done.skipped,
            groups: groups.count,
            blockers,
        })
    }

    /// Collects each partition's user notices, and abandons the partitions that failed permanently.
    fn note_partitions(&mut self) {
        let mut ended = Vec::new();
        for (key, partition) in &mut self.partitions {
            self.notes.extend(partition.take_notes());
            if let Some(Halt::Permanent(reason)) = &partition.halted {
                let reason = format!("{}/{} is no longer being copied: {reason}", key.0, key.1);
                ended.push((key.clone(), reason));
            }
        }
        for (key, reason) in ended {
            if let Some(partition) = self.partitions.remove(&key) {
                self.retired_counts.add(&partition);
            }
            self.notes.push(reason.clone());
            self.abandoned.insert(key, reason);
        }
    }

    /// Reports each persistent problem once.
    fn note_problems(&mut self, view: &SourceMetadata, mut problems: BTreeSet<String>) {
        for partition in self.partitions.values() {
            let reason = match (
                view.leader(&partition.topic, partition.number),
                partition.source_error,
            ) {
                _ if !view.has(&partition.topic, partition.number) => {
                    "is missing in the source cluster".to_owned()
                }
                (..0, _) => "has no leader in the source cluster".to_owned(),
                (_, Some(code)) => Error::rejected("the fetch request", code).to_string(),
                _ if partition.has_overdue_writes => {
                    "has no leader in the target cluster".to_owned()
                }
                _ => continue,
            };
            problems.insert(format!("{}/{} {reason}", partition.topic, partition.number));
        }
        for (topic, number) in &self.not_started {
            problems.insert(format!(
                "{topic}/{number} has no leader in the target cluster, or cannot be read there"
            ));
        }
        // Report only problems that last two passes, to ignore ordinary leader changes.
        let lasting = problems.intersection(&self.problems);
        let new = lasting.filter(|note| !self.reported.contains(*note));
        self.notes.extend(new.cloned());
        self.reported = problems.intersection(&self.problems).cloned().collect();
        self.problems = problems;
    }
}
