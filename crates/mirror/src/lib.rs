//! Copies a Kafka cluster: topics with their configuration, records with keys, headers and timestamps, and how far groups have read.
//!
//! ```text
//!  source ── committed records ──► copy ──► producer ──► topics here
//!     │                             │
//!     │                          positions: which offset there is which one here
//!     │                             ├──► stored with each checkpoint, in a group of the mirror's own
//!     └── groups' offsets ──────────┴──► groups here
//! ```
//!
//! It works in rounds of a few seconds. At the end of each, all that was sent is acknowledged, and a *checkpoint* says how far the copy is.
//!
//! **Invariants.** A record is copied once, also when the mirror is killed: what stands here behind the last checkpoint is compared with
//! what the source has next, and not copied again. Nobody else writes to these topics meanwhile. A group never goes on behind a record that it has not read.
//! What can't be copied keeps nothing else from being copied, and is named.
#![forbid(unsafe_code)]

mod access;
mod copy;
mod error;
mod groups;
mod identity;
mod options;
mod partition;
mod plan;
mod positions;
mod settings;
mod source;
mod topics;
mod written;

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
pub use source::{Access, Login};

use partition::{BUFFER_BYTES, CODEC, Halt, Partition, Target};
use source::{Source, View};

/// How long a round copies before it is made sure of.
const ROUND: Duration = Duration::from_secs(5);
/// A round takes at least so long: there may be nothing to copy.
const ROUND_MIN: Duration = Duration::from_millis(500);
/// Pause before a source that does not answer is asked again.
const PAUSE: Duration = Duration::from_secs(1);
/// Rounds in a row that may fail with the source.
const FAILURES_MAX: u32 = 60;
/// For as long as a record is tried to be written.
const DELIVERY: Duration = Duration::from_secs(3600);

/// How far the copy is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Topics that are copied.
    pub topics: usize,
    /// Their partitions.
    pub partitions: usize,
    /// Records that were copied since the start.
    pub copied: u64,
    /// Records, at most, that are at the source and not here.
    pub behind: u64,
    /// Records that the source deleted before they could be copied.
    pub missed: u64,
    /// Records that can't be copied.
    pub left_out: u64,
    /// Groups that go on here where they are there.
    pub groups: usize,
}

/// What a mirror has to say while it copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News<'a> {
    /// Something is or was not copied as it is. What is known beforehand comes before the topic's first record is written. Each comes once.
    Note(&'a str),
    /// How far it is, after each round.
    Progress(&'a Progress),
}

/// A copy that is going on.
pub struct Mirror {
    source: Source,
    client: Client,
    producer: Producer,
    options: Options,
    stop: Arc<AtomicBool>,
    partitions: BTreeMap<(Arc<str>, i32), Partition>,
    /// Partitions that are not copied yet, because they have no leader here that says what there is.
    absent: BTreeSet<(Arc<str>, i32)>,
    /// Partitions that this mirror can't copy, and why.
    left: BTreeMap<(Arc<str>, i32), String>,
    /// Since when topics are not there any more.
    missing: BTreeMap<Arc<str>, Instant>,
    /// What partitions did that are not copied any more.
    before: Done,
    groups: groups::Groups,
    /// The group in which checkpoints are stored.
    store: String,
    /// Whether named topics are there, and whether what an earlier mirror sent has arrived.
    has_begun: bool,
    /// Settings of topics at the source, since when they are known, and what differs here.
    settings: BTreeMap<Arc<str>, Vec<settings::Setting>>,
    settings_since: Instant,
    differences: settings::Differences,
    /// Whether offsets are other ones here, and that was said.
    has_moved: bool,
    is_advised: bool,
    /// Copies that begin keep their offsets: the cluster here has the feature level for it.
    keeps_offsets: bool,
    notes: Vec<String>,
    /// What could not be copied in the last round, and what was said of it.
    refused: BTreeSet<String>,
    told: BTreeSet<String>,
}

/// Records that partitions are done with.
#[derive(Clone, Copy, Default)]
struct Done {
    copied: u64,
    missed: u64,
    left_out: u64,
}

impl Done {
    fn add(&mut self, one: &Partition) {
        self.copied += one.copied;
        self.missed += one.missed;
        self.left_out += one.left_out;
    }
}

impl Mirror {
    /// Reaches both clusters. The copy ends soon after `stop` is set.
    ///
    /// # Errors
    /// [`Error::Unreachable`] and the like.
    pub async fn connect(
        client: Client,
        options: Options,
        stop: Arc<AtomicBool>,
    ) -> Result<Mirror, Error> {
        let mut source = Source::new(options.from.clone(), options.access.clone());
        let cluster = source.view().await?.cluster;
        let here = client.cluster().await?;
        if here.cluster_id == cluster {
            return Err(Error::Itself);
        }
        let producing = ProducerOptions::default()
            .codec(CODEC)
            .buffer_bytes(BUFFER_BYTES)
            .delivery_timeout(DELIVERY);
        Ok(Mirror {
            source,
            producer: client.producer(producing).await?,
            client,
            options,
            stop,
            partitions: BTreeMap::new(),
            absent: BTreeSet::new(),
            left: BTreeMap::new(),
            missing: BTreeMap::new(),
            before: Done::default(),
            groups: groups::Groups::default(),
            store: format!("{}{cluster}", groups::OWN),
            has_begun: false,
            settings: BTreeMap::new(),
            settings_since: Instant::now(),
            differences: settings::Differences::default(),
            has_moved: false,
            is_advised: false,
            keeps_offsets: here.feature_level >= COMPACTION_LEVEL,
            notes: Vec::new(),
            refused: BTreeSet::new(),
            told: BTreeSet::new(),
        })
    }

    /// Copies until it is told to stop, or to the end. `tell` hears of it after each round.
    ///
    /// # Errors
    /// When the copy can't go on: [`Error`] says why. Started again, it goes on where it was. [`Error::Incomplete`] when it is done but for
    /// what can't be copied.
    pub async fn run(&mut self, mut tell: impl FnMut(News<'_>)) -> Result<Progress, Error> {
        let mut failures = 0;
        loop {
            // Told to stop in the middle of a round, it does another one, which copies nothing: groups may have committed meanwhile.
            let stopped = self.stop.load(Ordering::Relaxed);
            let next = Instant::now() + ROUND_MIN;
            let round = self.round(&mut tell).await;
            match round {
                Ok(progress) => {
                    failures = 0;
                    let is_done =
                        self.absent.is_empty() && self.partitions.values().all(Partition::is_done);
                    let is_over = stopped || self.options.until_end && is_done;
                    if is_over {
                        let untold = self.refused.difference(&self.told);
                        self.notes.extend(untold.cloned());
                    }
                    self.tell_notes(&mut tell);
                    tell(News::Progress(&progress));
                    if is_over {
                        return self.end(progress);
                    }
                    if !self.stop.load(Ordering::Relaxed) {
                        tokio::time::sleep_until(next).await;
                    }
                }
                Err(error) if error.passes() && failures < FAILURES_MAX && !stopped => {
                    tracing::warn!(%error, "mirror pass failed; retrying");
                    failures += 1;
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn end(&self, progress: Progress) -> Result<Progress, Error> {
        let mut troubles: Vec<String> = self.left.values().cloned().collect();
        troubles.dedup();
        if progress.left_out > 0 {
            let count = progress.left_out;
            troubles.push(format!("records that could not be copied: {count}"));
        }
        match troubles.is_empty() {
            true => Ok(progress),
            false => Err(Error::Incomplete(troubles)),
        }
    }

    fn tell_notes(&mut self, tell: &mut impl FnMut(News<'_>)) {
        let notes = std::mem::take(&mut self.notes);
        notes.iter().for_each(|note| tell(News::Note(note)));
    }

    async fn round(&mut self, tell: &mut impl FnMut(News<'_>)) -> Result<Progress, Error> {
        let view = self.source.view().await?;
        self.follow_topics(&view).await?;
        self.tell_notes(tell);
        let target = Target::new(&self.producer, &self.client, &self.store);
        let mut leaders: BTreeMap<i32, Vec<&mut Partition>> = BTreeMap::new();
        for partition in self.partitions.values_mut() {
            // Unless its leader is reached, what is known of its end is old.
            partition.refused = Some(Code::LeaderNotAvailable.number());
            let led = leaders.entry(view.leader(&partition.topic, partition.number));
            led.or_default().push(partition);
        }
        let mut connections = self.source.connections(leaders.keys().copied()).await;
        let until = Instant::now() + ROUND;
        let copying = leaders.into_iter().filter_map(|(leader, partitions)| {
            let connection = connections.remove(&leader)?;
            let until = (until, self.options.until_end);
            let copied = copy::from_leader(connection, partitions, &target, until, &self.stop);
            Some(copied)
        });
        let mut failed = None;
        for ended in join_all(copying).await {
            match ended {
                Ok(connection) => self.source.give_back(connection),
                // What that broker leads is asked for again in the next round: the others go on.
                Err(error) if error.passes() => {
                    tracing::warn!(%error, "could not fetch from a source broker")
                }
                Err(error) => failed = Some(error),
            }
        }
        copy::make_sure(&mut self.partitions, &target).await?;
        if let Some(error) = failed {
            return Err(error);
        }
        let admin = self.client.admin();
        let groups = self
            .groups
            .follow(&mut self.source, &self.partitions, &admin)
            .await?;
        self.notes.extend(groups.notes);
        self.note_partitions();
        self.note_refusals(&view, groups.troubles);
        let mut done = self.before;
        self.partitions.values().for_each(|one| done.add(one));
        let all = self.partitions.values();
        let topics: BTreeSet<_> = self.partitions.keys().map(|(topic, _)| topic).collect();
        Ok(Progress {
            topics: topics.len(),
            partitions: self.partitions.len(),
            copied: done.copied,
            behind: all.filter_map(Partition::behind).sum(),
            missed: done.missed,
            left_out: done.left_out,
            groups: groups.count,
        })
    }

    /// Names what partitions had to say, and leaves those alone that can't be copied on.
    fn note_partitions(&mut self) {
        let mut ended = Vec::new();
        for (key, one) in &mut self.partitions {
            self.notes.extend(one.take_notes());
            if let Some(Halt::ForGood(why)) = &one.halted {
                let why = format!("{}/{} is no longer being copied: {why}", key.0, key.1);
                ended.push((key.clone(), why));
            }
        }
        for (key, why) in ended {
            if let Some(one) = self.partitions.remove(&key) {
                self.before.add(&one);
            }
            self.notes.push(why.clone());
            self.left.insert(key, why);
        }
    }

    /// Names what can't be copied now, once as long as that lasts.
    fn note_refusals(&mut self, view: &View, mut refused: BTreeSet<String>) {
        for one in self.partitions.values() {
            let why = match (view.leader(&one.topic, one.number), one.refused) {
                (..0, _) => "has no leader in the source cluster".to_owned(),
                (_, Some(code)) => Error::refused("the fetch request", code).to_string(),
                _ if one.is_late => "has no leader in the target cluster".to_owned(),
                _ => continue,
            };
            refused.insert(format!("{}/{} {why}", one.topic, one.number));
        }
        for (topic, number) in &self.absent {
            refused.insert(format!(
                "{topic}/{number} has no leader in the target cluster"
            ));
        }
        // A leader that has just changed is no news.
        let lasting = refused.intersection(&self.refused);
        let new = lasting.filter(|note| !self.told.contains(*note));
        self.notes.extend(new.cloned());
        self.told = refused.intersection(&self.refused).cloned().collect();
        self.refused = refused;
    }
}
