//! Bootstraps and opens Raft groups.

use std::sync::Arc;

use timberline_base::error::Error;
use timberline_consensus::{ConfigEntry, Group, GroupOptions, Member, Timing};
use timberline_replica::LogGroup;
use timberline_storage::{
    EntryKind, HardState, LogConfig, RaftLog, ReplicaSpec, TierUpdate, chain_seed,
};
use uuid::Uuid;

use crate::partition::{METADATA_REPLICA, Restored};

/// Writes the bootstrap entry to a log without members. The entry is committed immediately, because
/// it is identical on all initial replicas and a group is bootstrapped only once.
///
/// # Errors
/// The append failed.
pub fn bootstrap_group(
    log: &Arc<RaftLog>,
    initial_members: Vec<Member>,
    now_ms: i64,
) -> Result<(), Error> {
    bootstrap_in(log, 1, initial_members, now_ms)
}

/// A crash can lose the entry but keep a later term, which the entry must not take on.
fn bootstrap_in(
    log: &Arc<RaftLog>,
    first_term: u64,
    initial_members: Vec<Member>,
    now_ms: i64,
) -> Result<(), Error> {
    if log.last_membership().0 > 0 {
        return Ok(());
    }
    let term = match log.last_index() {
        0 => first_term,
        _ => log.hard_state().term.max(log.last_term()).max(first_term),
    };
    let payload = ConfigEntry::bootstrap(initial_members).encode();
    let appended = log.append(term, EntryKind::Config, payload, now_ms)?;
    raise_term(log, term);
    log.commit_to(appended.index);
    Ok(())
}

fn raise_term(log: &Arc<RaftLog>, term: u64) {
    let hard_state = log.hard_state();
    log.set_hard_state(HardState {
        term: hard_state.term.max(term),
        ..hard_state
    });
}

/// Like [`bootstrap_group`], for a restored partition. A second entry holds its tier pointer.
///
/// # Errors
/// An append failed.
pub(super) fn bootstrap_restored(
    log: &Arc<RaftLog>,
    initial_members: Vec<Member>,
    restored: &Restored,
    now_ms: i64,
) -> Result<(), Error> {
    let term = restored.first_term();
    raise_term(log, term);
    bootstrap_in(log, term, initial_members, now_ms)?;
    if let Some(pointer) = restored.pointer.filter(|_| log.commit_index() < 2) {
        log.commit_to(1);
        if log.last_index() == 1 {
            let previous = log.tier();
            log.append_tier(term, &TierUpdate { previous, pointer }, now_ms)?;
        }
        log.commit_to(2);
    }
    Ok(())
}

/// Whether a log has entries, but the one with its members is gone, and no footer repeats it.
pub fn lacks_membership(log: &RaftLog) -> bool {
    log.last_index() > 0 && log.last_membership().0 == 0
}

/// Accepts an unverified log as it is. Only for groups that never had other members.
pub(super) fn trust(log: &Arc<RaftLog>) {
    if log.unverified().is_some() {
        log.commit_to(log.last_index());
        log.trust_members();
    }
}

/// Opens a replica's Raft group.
///
/// # Errors
/// Fails if the log does not belong to a Raft group or its contents cannot be verified; the replica
/// then does not participate (INV-6). The error is [`Error::Metadata`] for the metadata log and
/// [`Error::Refused`] for a topic's log.
pub(crate) fn open_group(log: &Arc<RaftLog>, node: u64, timing: Timing) -> Result<LogGroup, Error> {
    let spec = log.spec();
    let tag = chain_seed(spec.topic, spec.partition);
    let options = GroupOptions {
        node,
        tag,
        // Each voter campaigns in a fixed time slot. Randomness only staggers the elections of a
        // broker's different groups.
        seed: tag,
        timing,
    };
    let rejected = match spec.replica == METADATA_REPLICA {
        true => Error::Metadata,
        false => Error::Refused,
    };
    if let Some(reason) = log.unverified() {
        let reason = format!("replica {} cannot be verified: {reason}", spec.replica);
        return Err(rejected(reason));
    }
    // A crash may have kept the bootstrap entry but not the commit index.
    if log.commit_index() == 0 && log.last_membership().0 > 0 {
        log.commit_to(1);
    }
    Group::open(options, Arc::clone(log))
        .map_err(|error| rejected(format!("replica {}: {error}", spec.replica)))
}

/// The replica spec of the metadata log, which is the same on every broker.
pub fn metadata_spec() -> ReplicaSpec {
    ReplicaSpec {
        replica: METADATA_REPLICA,
        topic: Uuid::nil(),
        partition: 0,
    }
}

/// The metadata log's settings. Retention does not apply, and the log stays writable on a full disk
/// so that space can be freed.
pub fn metadata_log_config() -> LogConfig {
    LogConfig {
        // Startup reads the newest segments in full to find the last snapshot.
        segment_bytes: 1 << 20,
        segment_ms: u64::MAX,
        retention_bytes: None,
        retention_ms: None,
        makes_space: true,
        reuses_files: false,
        ..LogConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use timberline_storage::disk::RealDisk;
    use timberline_storage::{JOURNAL_BYTES_MIN, Store, StoreOptions};

    use super::*;

    fn empty_log(dir: &std::path::Path) -> (Store, Arc<RaftLog>) {
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            ..StoreOptions::default()
        };
        let store = (Store::open(Arc::new(RealDisk::new()), dir, options).unwrap()).store;
        let log = store.create_replica(metadata_spec(), LogConfig::default());
        (store, log.unwrap())
    }

    #[test]
    fn a_lost_bootstrap_entry_is_written_again_in_its_first_term() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, log) = empty_log(dir.path());
        let survived = HardState {
            term: 2,
            ..log.hard_state()
        };
        log.set_hard_state(survived);
        let members = [7, 8].map(|node| Member { node, broker: 1 });
        bootstrap_group(&log, members.into(), 0).unwrap();
        assert_eq!((log.last_term(), log.hard_state().term), (1, 2));
    }

    #[test]
    fn a_bootstrap_entry_without_its_commit_index_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        let ((_store, log), only) = (empty_log(dir.path()), Member { node: 7, broker: 1 });
        let entry = ConfigEntry::bootstrap(vec![only]).encode();
        log.append(1, EntryKind::Config, entry, 0).unwrap();
        let group = open_group(&log, 7, Timing::of(10, 1)).unwrap();
        assert_eq!(group.membership().voters, [only]);
    }
}
