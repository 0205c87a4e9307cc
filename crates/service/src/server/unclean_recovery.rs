//! Unclean recovery of a cluster whose metadata group has permanently lost its majority. One
//! broker's copy of the metadata becomes authoritative. Runs offline, on the data directory of a
//! stopped broker.
//!
//! Two entries are appended to the metadata log in an unused term: a command that begins the next
//! generation and lists the abandoned directories, and a membership containing only this broker's
//! replica, under a new ID. Both are written in one group commit with the term and commit index, so
//! the change is atomic.
//!
//! Partitions that also lost their majority are recovered individually with `ForceRecoverPartition`
//! once the cluster has a controller again.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message;
use timberline_base::clock;
use timberline_consensus::{ConfigEntry, Member, Membership};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_replication::metadata::group::metadata_log_config;
use timberline_replication::metadata::recover;
use timberline_replication::metadata::snapshots;
use timberline_replication::partition::METADATA_REPLICA;
use timberline_replication::partition::{GENERATIONS_MAX, metadata_node_of};
use timberline_state::metadata::placement::majority;
use timberline_state::metadata::plan::next_term;
use timberline_state::metadata::table::{Rejected, Table, id_bytes};
use timberline_storage::disk::Disk;
use timberline_storage::{
    EntryKind, Listener, RaftLog, ReplicaId, Store, StoreOptions, leader_epoch,
};
use uuid::Uuid;

use crate::Error;

/// A file that every data directory contains.
const IDENTITY: &str = "identity";
/// Timeout for the group commit.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of the metadata replica in one data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataReplica {
    /// The cluster ID.
    pub cluster_id: String,
    /// The broker that owns the directory, or `None` if the directory is not in the metadata.
    pub broker_id: Option<i32>,
    /// The data directory ID.
    pub directory: Uuid,
    /// The number of unclean recoveries so far.
    pub generation: u32,
    /// Index of the last entry. Replicas are compared by last term, then by this index.
    pub last_index: u64,
    /// Term of the last entry.
    pub last_term: u64,
    /// The current term.
    pub term: u64,
    /// The highest index known to be committed.
    pub commit_index: u64,
    /// The hash chain over all entries of the metadata log.
    pub chain: u64,
    /// The reason why the log is unverified and cannot be used, if any.
    pub unproven: Option<String>,
    /// All brokers registered in the metadata log.
    pub brokers: Vec<KnownBroker>,
    /// The number of topics.
    pub topics: usize,
    /// Total number of partitions across all topics.
    pub partitions: usize,
}

/// A broker as recorded in a metadata log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownBroker {
    /// The broker ID.
    pub id: i32,
    /// The broker's rack.
    pub rack: String,
    /// HOST:PORT of the broker's gRPC listener.
    pub grpc: String,
    /// Whether the broker is a voter in the metadata group.
    pub votes: bool,
    /// Whether the broker's directory was abandoned in an earlier recovery.
    pub given_up: bool,
}

/// The result of a recovery or dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The replica's state before the recovery.
    pub before: MetadataReplica,
    /// The new cluster generation, which each unclean recovery increments.
    pub generation: u32,
    /// The generation's first term, higher than all earlier terms.
    pub term: u64,
    /// Brokers whose directories are abandoned.
    pub lost: Vec<i32>,
    /// Brokers that rejoin as followers when they are started.
    pub others: Vec<i32>,
    /// The number of partitions without a majority on the remaining brokers.
    pub partitions_without_majority: usize,
    /// The number of partitions that have no replica on the remaining brokers.
    pub partitions_gone: usize,
}

/// Inspects a directory's metadata replica. Runs normal crash recovery but changes nothing else.
/// Blocking.
///
/// # Errors
/// [`Error::Storage`] if the directory is in use or cannot be opened; [`Error::Metadata`] if it
/// belongs to no cluster.
pub fn inspect(disk: Arc<dyn Disk>, dir: &Path) -> Result<MetadataReplica, Error> {
    Ok(OpenDirectory::new(disk, dir)?.describe())
}

/// Makes this directory's metadata authoritative and abandons the directories of the `lost`
/// brokers. `dry_run` runs all checks without writing. Blocking.
///
/// # Errors
/// See [`inspect`]. Also [`Error::Refused`] if the remaining brokers have a majority, if `lost`
/// names this broker or an unknown one, or if the log of a broker with peers cannot be verified.
pub fn force_recover(
    disk: Arc<dyn Disk>,
    dir: &Path,
    lost: &[i32],
    dry_run: bool,
) -> Result<Recovered, Error> {
    let opened = OpenDirectory::new(disk, dir)?;
    let plan = opened.plan(lost)?;
    if !dry_run {
        opened.write(&plan)?;
    }
    Ok(plan.summary)
}

fn rejected(reason: impl Into<String>) -> Error {
    Error::Refused(reason.into())
}

/// An open data directory and the cluster metadata built from its whole metadata log, including
/// possibly uncommitted entries.
struct OpenDirectory {
    store: Store,
    log: Arc<RaftLog>,
    commit_index: u64,
    membership: Membership,
    table: Table,
}

/// The changes that unclean recovery will write.
struct Plan {
    summary: Recovered,
    begin: pb::BeginGeneration,
    sole: Member,
}

impl OpenDirectory {
    fn new(disk: Arc<dyn Disk>, dir: &Path) -> Result<OpenDirectory, Error> {
        let entries = disk.list(dir).unwrap_or_default();
        // Opening would initialize a new data directory.
        if entries.iter().all(|entry| entry.name != IDENTITY) {
            return Err(Error::Metadata(format!(
                "{} is not a data directory",
                dir.display()
            )));
        }
        let options = StoreOptions {
            accept_lost_ends: false,
            ..StoreOptions::default()
        };
        let opened = Store::open(disk, dir, options)?;
        let log = opened.store.log(METADATA_REPLICA);
        let log = log.filter(|log| log.last_index() > 0);
        let log =
            log.ok_or_else(|| Error::Metadata("the directory belongs to no cluster".into()))?;
        log.set_config(metadata_log_config());
        let commit_index = log.commit_index();
        // Treat every entry as committed, because no majority remains to decide.
        log.commit_to(log.last_index());
        let (_, payload) = log.last_membership();
        let entry = ConfigEntry::decode(&payload);
        let entry = entry.map_err(|error| Error::Metadata(error.to_string()))?;
        let table = replay(&log)?;
        Ok(OpenDirectory {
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
            groups.into_iter().flatten().any(|entry| entry.broker == id)
        };
        let own_broker = brokers
            .iter()
            .find(|(_, entry)| entry.directory == directory);
        let known = brokers.iter().map(|(&id, broker)| KnownBroker {
            id,
            rack: broker.rack.clone(),
            grpc: broker.grpc.clone(),
            votes: votes(id),
            given_up: generation.is_abandoned(broker.directory),
        });
        MetadataReplica {
            cluster_id: self
                .table
                .cluster()
                .map_or_else(String::new, |cluster| cluster.id.clone()),
            broker_id: own_broker.map(|(id, _)| *id),
            directory,
            generation: generation.number(),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            term: self.log.hard_state().term.max(self.log.last_term()),
            commit_index: self.commit_index,
            chain: self.log.last_chain(),
            unproven: self.log.unverified(),
            brokers: known.collect(),
            topics: self.table.topic_count(),
            partitions: self.table.partition_count(),
        }
    }

    fn plan(&self, lost: &[i32]) -> Result<Plan, Error> {
        let before = self.describe();
        // No other broker can ever verify or repair the log of a single broker.
        let is_only = before.brokers.len() == 1 && self.membership.members().len() == 1;
        if let Some(reason) = before.unproven.as_ref().filter(|_| !is_only) {
            return Err(rejected(format!(
                "the metadata log cannot be verified: {reason}"
            )));
        }
        let Some(me) = before.broker_id else {
            return Err(rejected(
                "this data directory is not registered in the metadata",
            ));
        };
        if self.table.generation().is_abandoned(before.directory) {
            return Err(rejected(
                "this data directory was abandoned in an earlier recovery",
            ));
        }
        let lost: BTreeSet<i32> = lost.iter().copied().collect();
        let brokers = self.table.brokers();
        if let Some(unknown) = lost.iter().find(|id| !brokers.contains_key(id)) {
            return Err(rejected(format!("no broker {unknown} is registered")));
        }
        if lost.contains(&me) {
            return Err(rejected(format!(
                "broker {me} cannot be listed as lost: its metadata is being recovered"
            )));
        }
        let gave_up = |id: &i32| {
            let broker = brokers.get(id);
            broker.is_some_and(|broker| self.table.generation().is_abandoned(broker.directory))
        };
        if !lost.is_empty() && lost.iter().all(gave_up) {
            return Err(rejected(format!(
                "this recovery was done before, and these brokers are already abandoned: start broker {me}"
            )));
        }
        let groups = [&self.membership.voters, &self.membership.outgoing];
        let mut groups = groups.into_iter().filter(|group| !group.is_empty());
        let has_majority = |group: &Vec<Member>| {
            let left = group.iter().filter(|entry| !lost.contains(&entry.broker));
            left.count() >= majority(group.len())
        };
        if groups.all(has_majority) && before.unproven.is_none() {
            return Err(rejected(
                "a majority of the metadata voters remains: start those brokers instead of forcing a recovery, or list all lost brokers with --lost",
            ));
        }
        let generation = before.generation + 1;
        let term = next_term(before.term).filter(|_| generation <= GENERATIONS_MAX);
        let term = term.ok_or_else(|| {
            rejected("the maximum number of metadata recoveries has been reached")
        })?;
        let (without, without_replicas) = self.count_affected_partitions(&lost);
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
            summary: Recovered {
                generation,
                term,
                others: others.copied().collect(),
                lost: lost.into_iter().collect(),
                partitions_without_majority: without,
                partitions_gone: without_replicas,
                before,
            },
        })
    }

    /// Counts the partitions that have lost their majority, and those that have lost all replicas.
    fn count_affected_partitions(&self, lost: &BTreeSet<i32>) -> (usize, usize) {
        let (mut without, mut without_replicas) = (0, 0);
        for (_, _, partition) in self.table.partitions() {
            let stays = |entry: &&timberline_state::metadata::table::Replica| {
                !entry.lost && !lost.contains(&entry.broker)
            };
            let left = partition.replicas.iter().filter(stays).count();
            without += usize::from(left < majority(partition.replicas.len()));
            without_replicas += usize::from(partition.all().filter(stays).count() == 0);
        }
        (without, without_replicas)
    }

    /// Writes the recovery command, the new membership, the term and the commit index in one group
    /// commit.
    fn write(self, plan: &Plan) -> Result<(), Error> {
        let term = plan.summary.term;
        let append = |command| {
            let command = pb::MetadataCommand {
                command: Some(command),
                request_id: String::new(),
            };
            let payload = command.encode_to_vec();
            self.log.reserve(payload.len() as u64)?;
            (self.log).append(term, EntryKind::Command, payload.into(), clock::now_ms())
        };
        if plan.summary.before.unproven.is_some() {
            self.log.accept_loss();
            append(Command::Image(pb::MetadataImage {
                lacks_entries: Some(true),
                ..self.table.snapshot()
            }))?;
        }
        let begun = append(Command::BeginGeneration(plan.begin.clone()))?;
        let last = recover::append(&self.log, &self.membership, plan.sole, begun.index, term)?;
        let running = self.store.start(Arc::new(NoopListener))?;
        let deadline = Instant::now() + SYNC_TIMEOUT;
        while self.log.durable_index() < last || !self.log.is_hard_state_durable() {
            if let Some(reason) = self.store.poisoned() {
                return Err(Error::Storage(timberline_storage::Error::Poisoned {
                    why: reason,
                }));
            }
            if Instant::now() >= deadline {
                return Err(rejected(
                    "the directory was not synced in time; inspect it before trying again",
                ));
            }
            timberline_runtime::thread::sleep(Duration::from_millis(1));
        }
        running.stop()?;
        tracing::warn!(
            generation = plan.summary.generation,
            epoch = leader_epoch(term),
            "the metadata was recovered from this directory"
        );
        Ok(())
    }
}

/// Builds the cluster metadata by replaying the whole log.
fn replay(log: &Arc<RaftLog>) -> Result<Table, Error> {
    let mut table = Table::default();
    let mut failed = None;
    let replayed = log.replay(snapshots::replay_start(log)?, |entry| {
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

/// Ignores notifications, because the caller polls for durability.
struct NoopListener;

impl Listener for NoopListener {
    fn durable(&self, _updates: &[(ReplicaId, u64)]) {}

    fn poisoned(&self, _reason: &str) {}
}

#[cfg(test)]
mod tests;
