//! Groups of replicas, from founding to opening.

use std::sync::Arc;

use timberline_consensus::{ConfigEntry, Group, GroupOptions, Member, Timing};
use timberline_storage::{EntryKind, HardState, Log, LogConfig, ReplicaSpec, chain_seed};
use uuid::Uuid;

use crate::Error;
use crate::partition::METADATA_REPLICA;
use timberline_replica::LogGroup;

/// Gives a log without members its founding entry, the same on every founder. It is committed by being there: nobody
/// founds a group twice.
///
/// # Errors
/// Those of the log.
pub(crate) fn found_group(log: &Arc<Log>, founders: Vec<Member>, now_ms: i64) -> Result<(), Error> {
    if log.last_membership().0 > 0 {
        return Ok(());
    }
    let term = log.hard_state().term.max(log.last_term()).max(1);
    let payload = ConfigEntry::founding(founders).encode();
    let appended = log.append(term, EntryKind::Config, payload, now_ms)?;
    log.set_hard_state(HardState {
        term,
        ..log.hard_state()
    });
    log.commit_to(appended.index);
    Ok(())
}

/// Has a log that damage left unproven go on with what it has: nobody else voted on that, and there were never other members.
pub(super) fn trust(log: &Arc<Log>) {
    if log.unproven().is_some() {
        log.commit_to(log.last_index());
        log.trust_members();
    }
}

/// Opens a replica's group.
///
/// # Errors
/// When the log is not one of a group, or can't prove what it has: then it takes no part (INV-6). [`Error::Metadata`] for that log,
/// [`Error::Refused`] for a topic's.
pub(crate) fn open_group(log: &Arc<Log>, node: u64, timing: Timing) -> Result<LogGroup, Error> {
    let spec = log.spec();
    let tag = chain_seed(spec.topic, spec.partition);
    let options = GroupOptions {
        node,
        tag,
        // Voters have turns of their own: chance only spreads the groups of a broker.
        seed: tag,
        timing,
    };
    let refused = match spec.replica == METADATA_REPLICA {
        true => Error::Metadata,
        false => Error::Refused,
    };
    if let Some(why) = log.unproven() {
        let why = format!("replica {} cannot be verified: {why}", spec.replica);
        return Err(refused(why));
    }
    Group::open(options, Arc::clone(log))
        .map_err(|error| refused(format!("replica {}: {error}", spec.replica)))
}

/// The metadata log's place on every broker.
pub(crate) fn metadata_spec() -> ReplicaSpec {
    ReplicaSpec {
        replica: METADATA_REPLICA,
        topic: Uuid::nil(),
        partition: 0,
    }
}

/// Settings of the metadata log, wherever it is opened. Retention has no say in it, and what frees space on a full disk is written
/// to it.
pub(crate) fn metadata_log_config() -> LogConfig {
    LogConfig {
        // A start reads the newest files whole, to find the last image.
        segment_bytes: 1 << 20,
        segment_ms: u64::MAX,
        retention_bytes: None,
        retention_ms: None,
        makes_space: true,
        reuses_files: false,
        ..LogConfig::default()
    }
}
