//! What backend and frontend share: the table as it was committed, and how far it is.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use timberline_storage::free_memory::{self, RETURN_EVERY};
use timberline_storage::{ReplicaId, Store};
use tokio::sync::{oneshot, watch};

use super::images::Images;
use super::waiting::Waiting;
use timberline_state::access::Rights;
use timberline_state::metadata::table::Table;

/// What backend and frontend share.
pub(crate) struct Committed {
    /// The table as of `applied`.
    pub(crate) table: RwLock<Table>,
    /// What the table says of access, arranged for questions.
    pub(crate) rights: ArcSwap<Rights>,
    /// Index of the last entry applied; also the revision that clients see.
    pub(crate) applied: watch::Sender<u64>,
    /// Replicas found on disk that the table does not know, or not yet; left alone.
    pub(crate) quarantined: Mutex<HashSet<ReplicaId>>,
    /// Images of the table in the log, as far as they were applied.
    pub(crate) images: Mutex<Images>,
    /// What could not be carried out yet.
    pub(crate) waiting: Waiting,
    /// Damage took entries that nobody else has: what the table says of retention may be wrong.
    pub(super) lacks_entries: AtomicBool,
    /// Why replicas that this directory should have and lacks may have been in it; then none of them is new.
    doubt: Mutex<Option<Arc<str>>>,
    inbox: Mutex<Inbox>,
    filled: Condvar,
}

#[derive(Default)]
struct Inbox {
    /// The log's commit index, as it was told last.
    committed: u64,
    /// Who asks whether the thread's loop turns.
    asked: Vec<oneshot::Sender<()>>,
    /// See [`Committed::admit`].
    admitted: bool,
    stop: bool,
}

impl Committed {
    pub(crate) fn new() -> Arc<Committed> {
        Arc::new(Committed {
            table: RwLock::default(),
            rights: ArcSwap::default(),
            applied: watch::Sender::new(0),
            quarantined: Mutex::default(),
            images: Mutex::default(),
            waiting: Waiting::default(),
            lacks_entries: AtomicBool::new(false),
            doubt: Mutex::default(),
            inbox: Mutex::default(),
            filled: Condvar::new(),
        })
    }

    /// Entries were committed. Called by the log's shard; does not block.
    pub(crate) fn committed(&self, index: u64) {
        self.inbox.lock().committed = index;
        self.filled.notify_one();
    }

    /// Answered when the backend's loop comes around; let go once it has ended.
    pub(crate) fn ask(&self, turned: oneshot::Sender<()>) {
        let mut inbox = self.inbox.lock();
        if !inbox.stop {
            inbox.asked.push(turned);
            self.filled.notify_one();
        }
    }

    /// The table has all that was committed when this was asked, after this start, and names this data directory as the broker's: what
    /// is its own is known from now on. Before, no replica is made here: an old table names old ones.
    pub(crate) fn admit(&self) {
        let mut inbox = self.inbox.lock();
        if !std::mem::replace(&mut inbox.admitted, true) {
            self.filled.notify_one();
        }
    }

    /// See [`Committed::admit`].
    pub(super) fn is_admitted(&self) -> bool {
        self.inbox.lock().admitted
    }

    /// The directory may have lost replicas, and what they acknowledged. Said before it is admitted.
    pub(crate) fn doubt(&self, why: Arc<str>) {
        self.doubt.lock().get_or_insert(why);
    }

    pub(super) fn doubted(&self) -> Option<Arc<str>> {
        self.doubt.lock().clone()
    }

    /// Deletes replicas that were found at the start and are no more. Blocking. Only on confirmed metadata.
    pub(crate) fn carry_out(&self, store: &Store) {
        let mut due: Vec<ReplicaId> = self.quarantined.lock().iter().copied().collect();
        due.retain(|replica| self.may_delete(store, *replica));
        for replica in due {
            bury(store, self, replica);
        }
    }

    /// Whether a replica has a tombstone, or the table does not know it and it has no records. Such a one comes of an old view of the
    /// metadata, that still had a topic whose tombstones are forgotten by now.
    pub(super) fn may_delete(&self, store: &Store, replica: ReplicaId) -> bool {
        let table = self.table.read();
        if table.tombstones().contains_key(&replica.0) {
            return true;
        }
        let Some(log) = store.log(replica).filter(|log| log.end_offset() == 0) else {
            return false;
        };
        let topic = table.topic(log.spec().topic);
        let partition = topic.and_then(|topic| topic.partition(log.spec().partition as i32));
        let is_known = partition.is_some_and(|partition| {
            let mut all = partition.all();
            all.any(|one| one.id == replica.0)
        });
        !is_known && replica.0 < table.next_replica_id()
    }

    /// Tombstones of a broker, `max` at most, of which nothing is on its disk any more, whatever happens: the table may forget them.
    pub(crate) fn buried(&self, broker: i32, store: &Store, max: usize) -> Vec<u64> {
        let mut dead: Vec<u64> = {
            let table = self.table.read();
            let mine = table.tombstones().iter().filter(|(_, of)| **of == broker);
            mine.map(|(replica, _)| *replica).collect()
        };
        dead.retain(|replica| store.log(ReplicaId(*replica)).is_none());
        dead.truncate(max);
        // Otherwise a loss of power brings back what nothing tells to delete any more.
        match dead.is_empty() || store.are_removals_durable() {
            true => dead,
            false => Vec::new(),
        }
    }

    /// Ends the backend's thread.
    pub(crate) fn stop(&self) {
        self.inbox.lock().stop = true;
        self.filled.notify_one();
    }

    /// Waits until entries from `next` on are committed, this directory is admitted and was not, or it is time; false at the end.
    pub(super) fn wait(&self, next: u64, was_admitted: bool, until: Option<Instant>) -> bool {
        let mut inbox = self.inbox.lock();
        loop {
            for turned in inbox.asked.drain(..) {
                // Who asked may not wait any longer.
                let _ = turned.send(());
            }
            if inbox.committed >= next || inbox.admitted != was_admitted || inbox.stop {
                return !inbox.stop;
            }
            match until {
                None => drop(self.filled.wait_for(&mut inbox, RETURN_EVERY)),
                Some(at) if at <= Instant::now() => return true,
                Some(at) => drop(self.filled.wait_until(&mut inbox, at)),
            }
            MutexGuard::unlocked(&mut inbox, free_memory::return_if_due);
        }
    }
}

/// Carries a tombstone out.
pub(super) fn bury(store: &Store, committed: &Committed, replica: ReplicaId) {
    let removed = match store.log(replica) {
        Some(_) => store.remove_replica(replica),
        // It was lost with a disk, or never made.
        None => Ok(()),
    };
    match removed {
        Ok(()) => {
            committed.quarantined.lock().remove(&replica);
        }
        Err(error) => {
            tracing::warn!(%replica, %error, "failed to remove a deleted topic's replica; will retry at the next startup")
        }
    }
}
