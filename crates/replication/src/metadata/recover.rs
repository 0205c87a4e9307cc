//! The local step of unclean recovery: a surviving log becomes the log of the recovered partition.
//!
//! There are two idempotent writes, each in one group commit: the log is renamed to the new replica
//! (`Store::rename_replica`), and a membership of only that replica is appended in an unused term.
//! The cluster metadata alone determines whether these writes are needed.
//!
//! **Invariant.** The Raft group is opened only after both writes. Before the writes, the log lists
//! the retired voters. After the writes, it lists one voter that cannot be part of a majority of
//! the retired voters.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::clock;
use timberline_base::error::Error;
use timberline_consensus::{ConfigEntry, Member, Membership};
use timberline_state::metadata::table::Recovery;
use timberline_storage::{EntryKind, Error as StorageError, HardState, RaftLog, ReplicaId, Store};

/// How long to wait for syncs in progress.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Retry interval.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Transfers the surviving replica's log, already released by its Raft group, to the new replica.
/// Blocks while disk writes are pending.
///
/// # Errors
/// Any log error, in which case the log is unchanged.
pub(crate) fn take_over(store: &Store, recovery: &Recovery) -> Result<Arc<RaftLog>, StorageError> {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    let (old, new) = (ReplicaId(recovery.survivor), ReplicaId(recovery.replica));
    loop {
        match store.rename_replica(old, new) {
            Err(StorageError::InUse { .. }) if Instant::now() < deadline => {
                timberline_runtime::thread::sleep(RETRY_INTERVAL);
            }
            renamed => return renamed,
        }
    }
}

/// Appends the recovered partition's membership unless the log already has it. This commits all of
/// the surviving replica's entries.
///
/// # Errors
/// Any log error, or [`Error::Metadata`] if the log contains an unreadable membership.
pub fn begin(log: &Arc<RaftLog>, recovery: &Recovery, broker: i32) -> Result<(), Error> {
    let (index, payload) = log.last_membership();
    let last = match index {
        0 => ConfigEntry::bootstrap(Vec::new()),
        _ => ConfigEntry::decode(&payload).map_err(|error| Error::Metadata(error.to_string()))?,
    };
    // Detect a completed recovery by its term, which is far above that of any surviving replica.
    // Revisions can repeat after a metadata recovery, and this replica may have left the membership
    // since.
    if log.last_term() >= recovery.term {
        // If a later membership change exists, the recovery's change is committed, and the Raft
        // group detects that itself.
        if last.is_forced_to(recovery.replica) {
            log.commit_to(index);
        }
        return Ok(());
    }
    let sole = Member {
        node: recovery.replica,
        broker,
    };
    // A Raft group rejects a membership that is not newer than its current one.
    let revision = recovery.revision.max(last.revision + 1);
    append(log, &last.result, sole, revision, recovery.term)?;
    tracing::warn!(
        replica = recovery.replica,
        survivor = recovery.survivor,
        term = recovery.term,
        entries = log.last_index(),
        "recovered a partition from one surviving replica"
    );
    Ok(())
}

/// Appends a single-member configuration in a new term and commits the whole log.
///
/// # Errors
/// Any log error.
pub fn append(
    log: &Arc<RaftLog>,
    before: &Membership,
    sole: Member,
    revision: u64,
    term: u64,
) -> Result<u64, StorageError> {
    let payload = ConfigEntry::recovering(before, sole, revision).encode();
    let term = term.max(log.last_term()).max(log.hard_state().term);
    log.reserve(payload.len() as u64)?;
    let appended = log.append(term, EntryKind::Config, payload, clock::now_ms())?;
    log.set_hard_state(HardState {
        term,
        vote: 0,
        commit: appended.index,
    });
    log.commit_to(appended.index);
    Ok(appended.index)
}

#[cfg(test)]
mod tests {
    use timberline_storage::disk::RealDisk;
    use timberline_storage::{JOURNAL_BYTES_MIN, LogConfig, ReplicaSpec, StoreOptions};
    use uuid::Uuid;

    use super::*;
    use crate::metadata::group::bootstrap_group;

    #[test]
    fn a_recovery_is_not_repeated_after_the_replica_moves() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions {
            journal_bytes: JOURNAL_BYTES_MIN,
            ..StoreOptions::default()
        };
        let store = Store::open(Arc::new(RealDisk::new()), dir.path(), options).unwrap();
        let spec = ReplicaSpec {
            replica: ReplicaId(9),
            topic: Uuid::from_u128(1),
            partition: 0,
        };
        let log = store.store.create_replica(spec, LogConfig::default());
        let log = log.unwrap();
        let member = |node, broker| Member { node, broker };
        bootstrap_group(&log, vec![member(1, 1), member(2, 2)], 0).unwrap();
        let recovery = Recovery {
            survivor: 1,
            replica: 9,
            revision: 50,
            term: 1 << 20,
        };
        begin(&log, &recovery, 1).unwrap();
        assert_eq!(log.last_index(), 2);
        begin(&log, &recovery, 1).unwrap();
        assert_eq!(log.last_index(), 2);
        // The replica was moved, but the local metadata does not show that yet. As the sole member,
        // it would become leader again.
        let sole = Membership::of_voters(vec![member(9, 1)]);
        append(&log, &sole, member(12, 2), 60, recovery.term).unwrap();
        begin(&log, &recovery, 1).unwrap();
        assert_eq!(log.last_index(), 3);
    }
}
