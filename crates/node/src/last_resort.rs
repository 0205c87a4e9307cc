//! The last resort of a whole cluster: the metadata group's majority is lost for good, and what one broker has of the metadata
//! goes on. Offline, on the data directory of a broker that does not run.
//!
//! What is written is two entries at the end of the metadata log, in a term that nobody was in: the command that begins the
//! next generation and says what is given up, and a membership of this broker's replica alone, under another id. Both go
//! in one cycle of the journal together with term and commit index, so that a crash leaves all of it or nothing.
//!
//! Not here: partitions. Those that have no majority either are recovered one by one, by `ForceRecoverPartition`, when the
//! cluster has a controller again.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use timberline_consensus::{ConfigEntry, Member, Membership};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_storage::disk::Disk;
use timberline_storage::{EntryKind, Listener, Log, ReplicaId, Store, StoreOptions, leader_epoch};
use uuid::Uuid;

use crate::metadata::group::metadata_log_config;
use crate::metadata::images;
use crate::metadata::recover;
use crate::partition::METADATA_REPLICA;
use crate::partition::{GENERATIONS_MAX, metadata_node_of};
use crate::{Error, clock};
use timberline_state::metadata::placement::majority;
use timberline_state::metadata::plan::next_term;
use timberline_state::metadata::table::{Rejected, Table, id_bytes};

/// What every data directory has.
const IDENTITY: &str = "identity";
/// How long the one cycle may take.
const SYNC_WITHIN: Duration = Duration::from_secs(60);

/// What one data directory has of the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataReplica {
    /// The cluster's id.
    pub cluster_id: String,
    /// The broker whose directory it is; `None` when the metadata do not know it.
    pub broker_id: Option<i32>,
    /// The data directory's id.
    pub directory: Uuid,
    /// How often the metadata were recovered by force so far.
    pub generation: u32,
    /// Its last entry: the higher term, then the higher index has more.
    pub last_index: u64,
    /// Term of the last entry.
    pub last_term: u64,
    /// The term it is in.
    pub term: u64,
    /// What it knows to be committed.
    pub commit_index: u64,
    /// The digest over all its entries.
    pub chain: u64,
    /// Why it can't be taken, if it can't.
    pub unproven: Option<String>,
    /// Every broker that it knows.
    pub brokers: Vec<KnownBroker>,
    /// Topics and their partitions.
    pub topics: usize,
    /// Partitions of all topics.
    pub partitions: usize,
}

/// A broker, as a metadata log knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownBroker {
    /// Its id.
    pub id: i32,
    /// Its rack.
    pub rack: String,
    /// HOST:PORT of its clients' listener.
    pub grpc: String,
    /// Whether it votes on the metadata.
    pub votes: bool,
    /// Whether its directory was given up in an earlier recovery.
    pub given_up: bool,
}

/// What was done, or would be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// What the directory had.
    pub before: MetadataReplica,
    /// The generation that begins.
    pub generation: u32,
    /// Its first term; those of before are below.
    pub term: u64,
    /// Brokers whose directories are given up.
    pub lost: Vec<i32>,
    /// Brokers that follow again when they are started.
    pub others: Vec<i32>,
    /// Partitions that have no majority outside of what is given up.
    pub partitions_without_majority: usize,
    /// Of these, partitions of which nothing is left outside of what is given up.
    pub partitions_gone: usize,
}

/// Looks at what a directory has of the metadata. It is opened as by a start of the broker, which recovers it, and not
/// otherwise changed. Blocking.
///
/// # Errors
/// [`Error::Storage`] when a broker runs on it, or it can't be opened; [`Error::Metadata`] when it is of no cluster.
pub fn inspect(disk: Arc<dyn Disk>, dir: &Path) -> Result<MetadataReplica, Error> {
    Ok(Opened::new(disk, dir)?.describe())
}

/// Makes this directory's metadata the cluster's. `lost` are the brokers that are gone for good; their directories take no
/// part any more. With `dry_run` everything is checked and nothing written. Blocking.
///
/// # Errors
/// As [`inspect`]; [`Error::Refused`] when the brokers that are not lost have a majority, when one that is named is not
/// known, or is this one, and when the log can't prove what it has.
pub fn force_recover(
    disk: Arc<dyn Disk>,
    dir: &Path,
    lost: &[i32],
    dry_run: bool,
) -> Result<Recovered, Error> {
    let opened = Opened::new(disk, dir)?;
    let plan = opened.plan(lost)?;
    if !dry_run {
        opened.write(&plan)?;
    }
    Ok(plan.told)
}

fn refused(why: impl Into<String>) -> Error {
    Error::Refused(why.into())
}

/// A data directory, and the table that its metadata log says in sum, what is not known to be committed included.
struct Opened {
    store: Store,
    log: Arc<Log>,
    commit_index: u64,
    membership: Membership,
    table: Table,
}

/// What is to be written.
struct Plan {
    told: Recovered,
    begin: pb::BeginGeneration,
    sole: Member,
}

impl Opened {
    fn new(disk: Arc<dyn Disk>, dir: &Path) -> Result<Opened, Error> {
        let entries = disk.list(dir).unwrap_or_default();
        // Opening makes a directory of what is none.
        if entries.iter().all(|entry| entry.name != IDENTITY) {
            return Err(Error::Metadata(format!(
                "{} is not a data directory",
                dir.display()
            )));
        }
        let options = StoreOptions::default();
        let opened = Store::open(disk, dir, options)?;
        let log = opened.store.log(METADATA_REPLICA);
        let log = log.filter(|log| log.last_index() > 0);
        let log =
            log.ok_or_else(|| Error::Metadata("the directory belongs to no cluster".into()))?;
        log.set_config(metadata_log_config());
        let commit_index = log.commit_index();
        // What may have been committed is: nobody else is left who could say.
        log.commit_to(log.last_index());
        let (_, payload) = log.last_membership();
        let entry = ConfigEntry::decode(&payload);
        let entry = entry.map_err(|error| Error::Metadata(error.to_string()))?;
        let table = replay(&log)?;
        Ok(Opened {
            store: opened.store,
            log,
            commit_index,
            membership: entry.result,
            table,
        })
    }

    fn describe(&self) -> MetadataReplica {
        let directory = self.store.directory_id();
        let generation = self.table.generation();
        let brokers = self.table.brokers();
        let votes = |id: i32| {
            let groups = [&self.membership.voters, &self.membership.outgoing];
            groups.into_iter().flatten().any(|one| one.broker == id)
        };
        let mine = brokers.iter().find(|(_, one)| one.directory == directory);
        let known = brokers.iter().map(|(&id, broker)| KnownBroker {
            id,
            rack: broker.rack.clone(),
            grpc: broker.grpc.clone(),
            votes: votes(id),
            given_up: generation.gave_up(broker.directory),
        });
        MetadataReplica {
            cluster_id: self
                .table
                .cluster()
                .map_or_else(String::new, |cluster| cluster.id.clone()),
            broker_id: mine.map(|(id, _)| *id),
            directory,
            generation: generation.number(),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            term: self.log.hard_state().term.max(self.log.last_term()),
            commit_index: self.commit_index,
            chain: self.log.last_chain(),
            unproven: self.log.unproven(),
            brokers: known.collect(),
            topics: self.table.topic_count(),
            partitions: self.table.partition_count(),
        }
    }

    fn plan(&self, lost: &[i32]) -> Result<Plan, Error> {
        let before = self.describe();
        if let Some(why) = &before.unproven {
            return Err(refused(format!(
                "the metadata log cannot be verified: {why}"
            )));
        }
        let Some(me) = before.broker_id else {
            return Err(refused(
                "this data directory is not registered in the metadata",
            ));
        };
        if self.table.generation().gave_up(before.directory) {
            return Err(refused(
                "this data directory was abandoned in an earlier recovery",
            ));
        }
        let lost: BTreeSet<i32> = lost.iter().copied().collect();
        let brokers = self.table.brokers();
        if let Some(unknown) = lost.iter().find(|id| !brokers.contains_key(id)) {
            return Err(refused(format!("no broker {unknown} is registered")));
        }
        if lost.contains(&me) {
            return Err(refused(format!(
                "broker {me} cannot be listed as lost: its metadata is being recovered"
            )));
        }
        let gave_up = |id: &i32| {
            let broker = brokers.get(id);
            broker.is_some_and(|broker| self.table.generation().gave_up(broker.directory))
        };
        if !lost.is_empty() && lost.iter().all(gave_up) {
            return Err(refused(format!(
                "this recovery was done before, and these brokers are already abandoned: start broker {me}"
            )));
        }
        let groups = [&self.membership.voters, &self.membership.outgoing];
        let mut groups = groups.into_iter().filter(|group| !group.is_empty());
        let has_majority = |group: &Vec<Member>| {
            let left = group.iter().filter(|one| !lost.contains(&one.broker));
            left.count() >= majority(group.len())
        };
        if groups.all(has_majority) {
            return Err(refused(
                "a majority of the metadata voters remains: start those brokers instead of forcing a recovery",
            ));
        }
        let generation = before.generation + 1;
        let term = next_term(before.term).filter(|_| generation <= GENERATIONS_MAX);
        let term = term
            .ok_or_else(|| refused("the maximum number of metadata recoveries has been reached"))?;
        let (without, gone) = self.partitions_hit(&lost);
        let directory = |id: &i32| {
            brokers.get(id).map(|broker| pb::LostDirectory {
                broker_id: *id,
                directory_id: id_bytes(broker.directory),
            })
        };
        let begin = pb::BeginGeneration {
            generation,
            directory_id: id_bytes(before.directory),
            lost: lost.iter().filter_map(directory).collect(),
            at_ms: clock::now_ms(),
        };
        let others = brokers.keys().filter(|id| **id != me && !lost.contains(id));
        Ok(Plan {
            sole: Member {
                node: metadata_node_of(before.directory, generation),
                broker: me,
            },
            begin,
            told: Recovered {
                generation,
                term,
                others: others.copied().collect(),
                lost: lost.into_iter().collect(),
                partitions_without_majority: without,
                partitions_gone: gone,
                before,
            },
        })
    }

    /// Partitions that have no majority any more, and those of which nothing is left.
    fn partitions_hit(&self, lost: &BTreeSet<i32>) -> (usize, usize) {
        let (mut without, mut gone) = (0, 0);
        for (_, _, partition) in self.table.partitions() {
            let stays = |one: &&timberline_state::metadata::table::Replica| {
                !one.lost && !lost.contains(&one.broker)
            };
            let left = partition.replicas.iter().filter(stays).count();
            without += usize::from(left < majority(partition.replicas.len()));
            gone += usize::from(partition.all().filter(stays).count() == 0);
        }
        (without, gone)
    }

    /// One cycle: both entries, the term, the commit index.
    fn write(self, plan: &Plan) -> Result<(), Error> {
        let command = pb::MetadataCommand {
            command: Some(Command::BeginGeneration(plan.begin.clone())),
            request_id: String::new(),
        };
        let payload = command.encode_to_vec();
        let term = plan.told.term;
        self.log.reserve(payload.len() as u64)?;
        let begun = self
            .log
            .append(term, EntryKind::Command, payload.into(), clock::now_ms())?;
        let last = recover::append(&self.log, &self.membership, plan.sole, begun.index, term)?;
        let running = self.store.start(Arc::new(Deaf))?;
        let deadline = Instant::now() + SYNC_WITHIN;
        while self.log.durable_index() < last || !self.log.is_hard_state_durable() {
            if let Some(why) = self.store.poisoned() {
                return Err(Error::Storage(timberline_storage::Error::Poisoned { why }));
            }
            if Instant::now() >= deadline {
                return Err(refused(
                    "the directory was not synced in time; inspect it before trying again",
                ));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        running.stop()?;
        tracing::warn!(
            generation = plan.told.generation,
            epoch = leader_epoch(term),
            "the metadata was recovered from this directory"
        );
        Ok(())
    }
}

/// The table of a whole log.
fn replay(log: &Arc<Log>) -> Result<Table, Error> {
    let mut table = Table::default();
    let mut failed = None;
    let replayed = log.replay(images::begin(log)?, |entry| {
        if entry.kind != EntryKind::Command {
            return Ok(());
        }
        let command = pb::MetadataCommand::decode(entry.payload);
        let applied = match &command {
            Ok(command) => table.apply(entry.index, command).err(),
            Err(_) => Some(Rejected::UnknownKind),
        };
        if applied == Some(Rejected::UnknownKind) {
            failed = Some(entry.index);
        }
        Ok(())
    });
    replayed.map_err(|error| Error::Metadata(error.to_string()))?;
    match failed {
        None => Ok(table),
        Some(index) => Err(Error::Metadata(format!(
            "entry {index} is of a kind this version does not know; run the newer version"
        ))),
    }
}

/// Nobody waits for what becomes durable but the one who looks.
struct Deaf;

impl Listener for Deaf {
    fn durable(&self, _updates: &[(ReplicaId, u64)]) {}

    fn poisoned(&self, _why: &str) {}
}

#[cfg(test)]
mod tests;
