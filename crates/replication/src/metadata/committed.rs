//! The committed cluster metadata and its revision, shared by the metadata backend and frontend.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use arc_swap::ArcSwap;
use timberline_runtime::sync::{Condvar, Mutex, MutexGuard, RwLock};
use timberline_storage::free_memory::{self, RELEASE_INTERVAL};
use timberline_storage::{ReplicaId, Store};
use tokio::sync::{oneshot, watch};

use super::snapshots::Snapshots;
use super::waiting::PendingRetries;
use timberline_state::access::AclIndex;
use timberline_state::metadata::table::Table;
use timberline_state::topic::config::Defaults;

/// State shared by the metadata backend and frontend.
pub struct Committed {
    /// The cluster metadata as of index `applied`.
    pub table: RwLock<Table>,
    /// The ACLs from the cluster metadata, indexed for authorization checks.
    pub acls: ArcSwap<AclIndex>,
    /// The table's feature level.
    pub(super) feature_level: std::sync::atomic::AtomicU32,
    /// The defaults that apply to topics on this broker.
    pub defaults: ArcSwap<Defaults>,
    /// Index of the last entry applied; also the revision that clients see.
    pub applied: watch::Sender<u64>,
    /// Replicas found on disk that are not (yet) in the cluster metadata. They are left untouched.
    pub quarantined: Mutex<HashSet<ReplicaId>>,
    /// The applied snapshots.
    pub snapshots: Mutex<Snapshots>,
    /// Metadata changes that failed locally and must be retried.
    pub waiting: PendingRetries,
    /// Whether entries were permanently lost, in which case the retention settings in the metadata
    /// may be wrong.
    pub(super) lacks_entries: AtomicBool,
    /// The reason why missing replicas may have been lost, if any. While it is set, missing
    /// replicas must not be treated as new.
    possible_loss: Mutex<Option<Arc<str>>>,
    inbox: Mutex<Inbox>,
    filled: Condvar,
}

#[derive(Default)]
struct Inbox {
    /// The last reported commit index of the log.
    committed: u64,
    /// Pending liveness pings.
    pings: Vec<oneshot::Sender<()>>,
    /// See [`Committed::admit`].
    admitted: bool,
    stop: bool,
}

impl Committed {
    pub fn new() -> Arc<Committed> {
        Arc::new(Committed {
            table: RwLock::default(),
            acls: ArcSwap::default(),
            feature_level: Default::default(),
            defaults: ArcSwap::default(),
            applied: watch::Sender::new(0),
            quarantined: Mutex::default(),
            snapshots: Mutex::default(),
            waiting: PendingRetries::default(),
            lacks_entries: AtomicBool::new(false),
            possible_loss: Mutex::default(),
            inbox: Mutex::default(),
            filled: Condvar::new(),
        })
    }

    /// Reports a new commit index. Called by the log's shard; does not block.
    pub fn committed(&self, index: u64) {
        self.inbox.lock().committed = index;
        self.filled.notify_one();
    }

    /// Pings the backend thread. The sender is dropped if the thread has stopped.
    pub(crate) fn ping(&self, reply: oneshot::Sender<()>) {
        let mut inbox = self.inbox.lock();
        if !inbox.stop {
            inbox.pings.push(reply);
            self.filled.notify_one();
        }
    }

    /// Allows replica creation. Call only after verifying, since startup, that the local metadata
    /// is current and registers this data directory. Stale metadata would list obsolete replicas.
    pub fn admit(&self) {
        let mut inbox = self.inbox.lock();
        if !std::mem::replace(&mut inbox.admitted, true) {
            self.filled.notify_one();
        }
    }

    /// See [`Committed::admit`].
    pub(super) fn is_admitted(&self) -> bool {
        self.inbox.lock().admitted
    }

    /// Records that the directory may have lost replicas with acknowledged entries. Call before
    /// allowing replica creation.
    pub fn mark_possibly_stale(&self, reason: Arc<str>) {
        self.possible_loss.lock().get_or_insert(reason);
    }

    pub(super) fn stale_reason(&self) -> Option<Arc<str>> {
        self.possible_loss.lock().clone()
    }

    /// Deletes obsolete replicas found at startup. Blocking. The local metadata must have been
    /// verified to be current.
    pub fn delete_obsolete(&self, store: &Store) {
        let mut due: Vec<ReplicaId> = self.quarantined.lock().iter().copied().collect();
        due.retain(|replica| self.may_delete(store, *replica));
        for replica in due {
            delete_replica(store, self, replica);
        }
    }

    /// Whether the metadata records a replica's deletion, or the replica is both unknown and empty.
    /// The latter results from stale metadata about a topic whose deletion is no longer recorded.
    pub(super) fn may_delete(&self, store: &Store, replica: ReplicaId) -> bool {
        let table = self.table.read();
        if table.tombstones().contains_key(&replica.0) {
            return true;
        }
        let Some(log) = store
            .log(replica)
            .filter(|log| log.segments().end_offset() == 0)
        else {
            return false;
        };
        let topic = table.topic(log.spec().topic);
        let partition = topic.and_then(|topic| topic.partition(log.spec().partition as i32));
        let is_known = partition.is_some_and(|partition| {
            let mut all = partition.all();
            all.any(|entry| entry.id == replica.0)
        });
        !is_known && replica.0 < table.next_replica_id()
    }

    /// Up to `max` of the broker's tombstones whose replicas are durably deleted.
    pub fn deleted_replicas(&self, broker: i32, store: &Store, max: usize) -> Vec<u64> {
        let mut dead: Vec<u64> = {
            let table = self.table.read();
            let own_tombstones = table.tombstones().iter().filter(|(_, of)| **of == broker);
            own_tombstones.map(|(replica, _)| *replica).collect()
        };
        dead.retain(|replica| store.log(ReplicaId(*replica)).is_none());
        dead.truncate(max);
        // Report only durable deletions. Otherwise a power loss could restore a replica whose
        // tombstone is gone.
        match dead.is_empty() || store.are_removals_durable() {
            true => dead,
            false => Vec::new(),
        }
    }

    /// Ends the backend's thread.
    pub fn stop(&self) {
        self.inbox.lock().stop = true;
        self.filled.notify_one();
    }

    /// Waits until entry `next` is committed, replica creation becomes allowed, or `until` passes.
    /// Returns false on shutdown.
    pub(super) fn wait(&self, next: u64, was_admitted: bool, until: Option<Instant>) -> bool {
        let mut inbox = self.inbox.lock();
        loop {
            for reply in inbox.pings.drain(..) {
                // The caller may have stopped waiting.
                let _ = reply.send(());
            }
            if inbox.committed >= next || inbox.admitted != was_admitted || inbox.stop {
                return !inbox.stop;
            }
            match until {
                None => drop(self.filled.wait_for(&mut inbox, RELEASE_INTERVAL)),
                Some(at) if at <= Instant::now() => return true,
                Some(at) => drop(self.filled.wait_until(&mut inbox, at)),
            }
            MutexGuard::unlocked(&mut inbox, free_memory::release_if_due);
        }
    }
}

/// Deletes a replica.
pub(super) fn delete_replica(store: &Store, committed: &Committed, replica: ReplicaId) {
    let removed = match store.log(replica) {
        Some(_) => store.remove_replica(replica),
        // The replica was lost with a disk, or never created.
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
