//! Determines a data directory's cluster and broker from its metadata log.

use std::sync::Arc;

use prost::Message;
use timberline_cluster::identity::OwnCluster;
use timberline_consensus::ConfigEntry;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_replication::metadata::committed::Committed;
use timberline_replication::metadata::snapshots;
use timberline_replication::partition::{METADATA_REPLICA, cluster_id, is_node_of};
use timberline_storage::{EntryKind, Identify, RaftLog};
use uuid::Uuid;

use crate::Error;

/// The log's cluster, if any, and the generation in which the replica got its ID. Includes the
/// bootstrap entry unless it has been trimmed.
pub(super) fn known_cluster(
    log: &Arc<RaftLog>,
    directory: Uuid,
) -> Result<Option<(OwnCluster, u32)>, Error> {
    if log.last_index() == 0 {
        return Ok(None);
    }
    let mut cluster_id_found = None;
    let mut generation = 0;
    // A snapshot contains both the cluster ID and the generation.
    let from = snapshots::replay_start(log)?.max(log.first_stored_index());
    let replayed = log.replay_readable(from, |entry| {
        if entry.kind == EntryKind::Command {
            if cluster_id_found.is_none() {
                cluster_id_found = cluster_id_in(&entry.payload);
            }
            generation = renamed_in(&entry.payload, directory).unwrap_or(generation);
        }
        Ok(())
    });
    let is_whole = replayed.map_err(|error| Error::Metadata(error.to_string()))?;
    let bootstrap_entry = snapshots::bootstrap_entry(log)?;
    if cluster_id_found.is_none() && bootstrap_entry.is_none() && !is_whole {
        // Startup can continue: the seeds know the cluster, and the initial brokers derive the same
        // bootstrap entry again.
        tracing::warn!("the metadata log is damaged, and its cluster ID cannot be read");
    }
    let computed = bootstrap_entry
        .as_ref()
        .and_then(|payload| ConfigEntry::decode(payload).ok())
        .map(|entry| cluster_id(&entry).to_string());
    let found = cluster_id_found.or(computed).map(|cluster_id| OwnCluster {
        cluster_id,
        bootstrap_entry: bootstrap_entry.unwrap_or_default(),
    });
    Ok(found.map(|found| (found, generation)))
}

/// Lets a standalone broker recover its directory ID from its registration. Unsafe in a cluster,
/// where the last registration on disk may belong to an earlier directory.
pub(super) fn directory_of(me: i32) -> Identify {
    let inspect = move |kind, payload: &[u8]| {
        let command = match kind {
            EntryKind::Command => pb::MetadataCommand::decode(payload).ok()?.command?,
            _ => return None,
        };
        let registered = match command {
            Command::RegisterBroker(register) => vec![register],
            Command::Image(snapshot) => snapshot.brokers,
            _ => return None,
        };
        let mut own = registered.iter().filter(|entry| entry.broker_id == me);
        Uuid::from_slice(&own.next()?.directory_id).ok()
    };
    Identify {
        replica: METADATA_REPLICA,
        look: Arc::new(inspect),
    }
}

/// The generation in which the directory's metadata replica was assigned a new ID, if the command
/// records it.
fn renamed_in(payload: &[u8], directory: Uuid) -> Option<u32> {
    let command = pb::MetadataCommand::decode(payload).ok()?.command?;
    let is_own_directory = |id: &[u8]| id == directory.as_bytes();
    match command {
        Command::BeginGeneration(begin) => {
            is_own_directory(&begin.directory_id).then_some(begin.generation)
        }
        Command::Image(snapshot) => {
            let mut renamed = snapshot.renamed_metadata.iter();
            let own = renamed.find(|entry| is_own_directory(&entry.directory_id));
            own.map(|entry| entry.generation)
        }
        _ => None,
    }
}

/// The cluster ID, if the command contains it.
fn cluster_id_in(payload: &[u8]) -> Option<String> {
    let command = pb::MetadataCommand::decode(payload).ok()?.command?;
    match command {
        Command::FoundCluster(found) => Some(found.cluster_id),
        Command::Image(snapshot) => snapshot.cluster.map(|found| found.cluster_id),
        _ => None,
    }
}

/// Checks that the data directory keeps its original broker ID and does not rejoin after removal.
pub(super) fn check_identity(
    me: i32,
    directory: Uuid,
    committed: &Committed,
    log: &Arc<RaftLog>,
) -> Result<(), Error> {
    let table = committed.table.read();
    let brokers = table.brokers();
    // Check this first: if two brokers swapped directories, both IDs are registered.
    let mut others = brokers.iter().filter(|(id, _)| **id != me);
    if let Some((&found, _)) = others.find(|(_, broker)| broker.directory == directory) {
        return Err(Error::WrongBroker {
            found,
            configured: me,
        });
    }
    // The commit index may not be known yet, but the log always has its membership.
    let (_, members) = log.last_membership();
    let members = ConfigEntry::decode(&members).map(|entry| entry.result.members());
    let mut members = members.unwrap_or_default().into_iter();
    let own = members.find(|member| is_node_of(directory, member.node));
    if let Some(member) = own.filter(|member| member.broker != me) {
        return Err(Error::WrongBroker {
            found: member.broker,
            configured: me,
        });
    }
    if brokers.contains_key(&me) {
        return Ok(());
    }
    // A broker that stopped before registering registers now.
    match was_removed(log, directory)? {
        true => Err(Error::Removed { broker: me }),
        false => Ok(()),
    }
}

/// Whether the log records the removal of this directory's broker, which is the last change that a
/// removed broker receives.
fn was_removed(log: &Arc<RaftLog>, directory: Uuid) -> Result<bool, Error> {
    let is_own_directory =
        |broker: &pb::RegisterBroker| broker.directory_id == directory.as_bytes()[..];
    let mut registered_id = None;
    let mut removed = false;
    let replayed = log.replay_readable(log.first_stored_index(), |entry| {
        if entry.kind != EntryKind::Command {
            return Ok(());
        }
        let command = pb::MetadataCommand::decode(entry.payload).ok();
        match command.and_then(|command| command.command) {
            Some(Command::RegisterBroker(broker)) if is_own_directory(&broker) => {
                registered_id = Some(broker.broker_id)
            }
            Some(Command::Image(snapshot)) => {
                registered_id = snapshot
                    .brokers
                    .iter()
                    .find(|one| is_own_directory(one))
                    .map(|one| one.broker_id);
            }
            Some(Command::RemoveBroker(removal)) => {
                removed |= registered_id == Some(removal.broker_id)
            }
            _ => {}
        }
        Ok(())
    });
    replayed.map_err(|error| Error::Metadata(error.to_string()))?;
    Ok(removed)
}
