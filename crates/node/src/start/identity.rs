//! Whose a data directory is, as its metadata log tells it.

use std::sync::Arc;

use prost::Message;
use timberline_consensus::ConfigEntry;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_storage::{EntryKind, Identify, Log};
use uuid::Uuid;

use crate::Error;
use crate::cluster::identity::OwnCluster;
use crate::metadata::committed::Committed;
use crate::metadata::images;
use crate::partition::{METADATA_REPLICA, cluster_id, is_node_of};

/// The cluster that a metadata log is of, if it is of one, and the generation in which the directory's replica got its id. Who founded
/// it is told as long as the log has its first entry.
pub(super) fn known_cluster(
    log: &Arc<Log>,
    directory: Uuid,
) -> Result<Option<(OwnCluster, u32)>, Error> {
    if log.last_index() == 0 {
        return Ok(None);
    }
    let mut cluster_id_found = None;
    let mut generation = 0;
    // An image tells both.
    let from = images::begin(log)?.max(log.first_stored_index());
    let replayed = log.replay_readable(from, |entry| {
        if entry.kind == EntryKind::Command {
            if cluster_id_found.is_none() {
                cluster_id_found = founded_in(&entry.payload);
            }
            generation = renamed_in(&entry.payload, directory).unwrap_or(generation);
        }
        Ok(())
    });
    let is_whole = replayed.map_err(|error| Error::Metadata(error.to_string()))?;
    let founding = images::founding(log)?;
    if cluster_id_found.is_none() && founding.is_none() && !is_whole {
        // The seeds know, and whoever founded finds the same entry again.
        tracing::warn!("the metadata log is damaged, and its cluster ID cannot be read");
    }
    let computed = founding
        .as_ref()
        .and_then(|payload| ConfigEntry::decode(payload).ok())
        .map(|entry| cluster_id(&entry).to_string());
    let found = cluster_id_found.or(computed).map(|cluster_id| OwnCluster {
        cluster_id,
        founding: founding.unwrap_or_default(),
    });
    Ok(found.map(|found| (found, generation)))
}

/// How a broker that is alone finds the id of its directory again: it has registered with it. In a cluster the last registration
/// on disk may be that of a directory of before, under which this one must not vote.
pub(super) fn directory_of(me: i32) -> Identify {
    let look = move |kind, payload: &[u8]| {
        let command = match kind {
            EntryKind::Command => pb::MetadataCommand::decode(payload).ok()?.command?,
            _ => return None,
        };
        let registered = match command {
            Command::RegisterBroker(register) => vec![register],
            Command::Image(image) => image.brokers,
            _ => return None,
        };
        let mut mine = registered.iter().filter(|one| one.broker_id == me);
        Uuid::from_slice(&mine.next()?.directory_id).ok()
    };
    Identify {
        replica: METADATA_REPLICA,
        look: Arc::new(look),
    }
}

/// The generation in which the directory's replica of the metadata got another id, if the command tells it.
fn renamed_in(payload: &[u8], directory: Uuid) -> Option<u32> {
    let command = pb::MetadataCommand::decode(payload).ok()?.command?;
    let is_it = |id: &[u8]| id == directory.as_bytes();
    match command {
        Command::BeginGeneration(begin) => is_it(&begin.directory_id).then_some(begin.generation),
        Command::Image(image) => {
            let mut renamed = image.renamed_metadata.iter();
            let mine = renamed.find(|one| is_it(&one.directory_id));
            mine.map(|one| one.generation)
        }
        _ => None,
    }
}

/// The cluster's id, if the command tells it.
fn founded_in(payload: &[u8]) -> Option<String> {
    let command = pb::MetadataCommand::decode(payload).ok()?.command?;
    match command {
        Command::FoundCluster(found) => Some(found.cluster_id),
        Command::Image(image) => image.cluster.map(|found| found.cluster_id),
        _ => None,
    }
}

/// A data directory keeps the id of its broker for life, and does not come back after it was removed.
pub(super) fn check_identity(
    me: i32,
    directory: Uuid,
    committed: &Committed,
    log: &Arc<Log>,
) -> Result<(), Error> {
    let table = committed.table.read();
    let brokers = table.brokers();
    // First: of two brokers that were started on each other's directories both are known.
    let mut others = brokers.iter().filter(|(id, _)| **id != me);
    if let Some((&found, _)) = others.find(|(_, broker)| broker.directory == directory) {
        return Err(Error::WrongBroker {
            found,
            configured: me,
        });
    }
    // What is committed may not be known yet; who its members are, the log tells in any case.
    let (_, members) = log.last_membership();
    let members = ConfigEntry::decode(&members).map(|entry| entry.result.members());
    let mut members = members.unwrap_or_default().into_iter();
    let mine = members.find(|member| is_node_of(directory, member.node));
    if let Some(member) = mine.filter(|member| member.broker != me) {
        return Err(Error::WrongBroker {
            found: member.broker,
            configured: me,
        });
    }
    if brokers.contains_key(&me) {
        return Ok(());
    }
    // One that ended before it was registered is registered now.
    match was_removed(log, directory)? {
        true => Err(Error::Removed { broker: me }),
        false => Ok(()),
    }
}

/// Whether the metadata log tells that the broker of a directory was removed: the last that a removed one hears.
fn was_removed(log: &Arc<Log>, directory: Uuid) -> Result<bool, Error> {
    let is_it = |broker: &pb::RegisterBroker| broker.directory_id == directory.as_bytes()[..];
    let mut had = None;
    let mut removed = false;
    let replayed = log.replay_readable(log.first_stored_index(), |entry| {
        if entry.kind != EntryKind::Command {
            return Ok(());
        }
        let command = pb::MetadataCommand::decode(entry.payload).ok();
        match command.and_then(|command| command.command) {
            Some(Command::RegisterBroker(broker)) if is_it(&broker) => had = Some(broker.broker_id),
            Some(Command::Image(image)) => {
                had = image
                    .brokers
                    .iter()
                    .find(|one| is_it(one))
                    .map(|one| one.broker_id);
            }
            Some(Command::RemoveBroker(gone)) => removed |= had == Some(gone.broker_id),
            _ => {}
        }
        Ok(())
    });
    replayed.map_err(|error| Error::Metadata(error.to_string()))?;
    Ok(removed)
}
