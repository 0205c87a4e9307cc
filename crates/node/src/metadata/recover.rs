//! The local step of a recovery by force: a survivor's log becomes that of the partition's next incarnation.
//!
//! Two things are written, each by one cycle of the journal, and each is done again by whoever finds it undone: the log
//! is the new replica's (`Store::rename_replica`), and it ends in a membership of that replica alone, in a term that nobody
//! was in. What says that they are due is the table; nothing is remembered beside it.
//!
//! **Invariant.** The group is opened after both. Before, its log names voters that take no part any more; then it names
//! one, which can be no part of a majority of theirs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_consensus::{ConfigEntry, Member, Membership};
use timberline_storage::{EntryKind, Error as StorageError, HardState, Log, ReplicaId, Store};

use crate::{Error, clock};
use timberline_state::metadata::table::Recovery;

/// How long syncs under way are waited for.
const SETTLE_WAIT: Duration = Duration::from_secs(30);
/// Between two looks.
const SETTLE_EVERY: Duration = Duration::from_millis(5);

/// Makes the survivor's log the new replica's. Its group has let it go. Blocking, while something is on its way to the disk.
///
/// # Errors
/// Those of the log; it is as it was then.
pub(crate) fn take_over(store: &Store, recovery: &Recovery) -> Result<Arc<Log>, StorageError> {
    let deadline = Instant::now() + SETTLE_WAIT;
    let (old, new) = (ReplicaId(recovery.survivor), ReplicaId(recovery.replica));
    loop {
        match store.rename_replica(old, new) {
            Err(StorageError::InUse { .. }) if Instant::now() < deadline => {
                std::thread::sleep(SETTLE_EVERY);
            }
            renamed => return renamed,
        }
    }
}

/// Gives the log the membership of the new incarnation, unless it has it. All that the survivor had is committed by it.
///
/// # Errors
/// Those of the log; [`Error::Metadata`] when it holds a membership that can't be read.
pub(crate) fn begin(log: &Arc<Log>, recovery: &Recovery, broker: i32) -> Result<(), Error> {
    let (index, payload) = log.last_membership();
    let last = match index {
        0 => ConfigEntry::founding(Vec::new()),
        _ => ConfigEntry::decode(&payload).map_err(|error| Error::Metadata(error.to_string()))?,
    };
    // By the term, which is far above all that the survivors had. Not by the revision: after a recovery of the metadata an index
    // may be given a second time. Nor by who is a member: this replica may have been moved away since.
    if log.last_term() >= recovery.term {
        // Behind a later change this one was committed, which the group finds by itself.
        if last.is_set_to(recovery.replica) {
            log.commit_to(index);
        }
        return Ok(());
    }
    let sole = Member {
        node: recovery.replica,
        broker,
    };
    // A group refuses a membership that is not newer than its last.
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

/// Ends a log with a membership of one, in a new term, and commits all of it.
///
/// # Errors
/// Those of the log.
pub(crate) fn append(
    log: &Arc<Log>,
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
    use crate::metadata::group::found_group;

    #[test]
    fn a_recovery_is_begun_once_wherever_the_replica_went_since() {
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
        found_group(&log, vec![member(1, 1), member(2, 2)], 0).unwrap();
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
        // It moved away, and the metadata do not say so here yet: alone it would lead again.
        let sole = Membership::of_voters(vec![member(9, 1)]);
        append(&log, &sole, member(12, 2), 60, recovery.term).unwrap();
        begin(&log, &recovery, 1).unwrap();
        assert_eq!(log.last_index(), 3);
    }
}
