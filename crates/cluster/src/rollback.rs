//! Detects a data directory that was rolled back, for example restored from a backup or disk
//! snapshot.
//!
//! Its replicas may lack acknowledged entries and must not vote until peers have supplied those
//! entries (INV-6). A rollback cannot be detected from the directory alone. However, every broker
//! start (boot) is registered in the metadata, so the metadata contains a boot that the restored
//! copy lacks.
//!
//! - Peers check the boot when this broker connects, and reject a copy before it can affect
//!   anything.
//! - This broker checks the boot as soon as its metadata has been verified to be current. Only then
//!   do its topic replicas vote, and only then is the boot registered.
//!
//! A copy taken from a running broker contains the latest boot. Peers that were running at the time
//! reject it based on its journal position (`peer::journals`).
//!
//! Two cases are not detected: a copy of a running broker when none of those peers is still
//! running, and a copy that was started more often than the original without contacting a broker
//! that knows the directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use timberline_peer::Peers;
use timberline_replication::partition::METADATA_REPLICA;
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::shard::Work;
use timberline_state::metadata::table::Boot;

/// The message for a rolled-back data directory. It is logged once.
pub const OLDER_COPY: &str =
    "local replicas will rejoin after their lost entries are recovered from peers";

const REJECTED_BY_PEER: &str =
    "the data directory is an older copy: another broker has seen a newer state of it";

/// Checks this broker start against the metadata.
pub struct BootCheck {
    boot: Boot,
    replicas: Arc<LocalReplicas>,
    is_verified: AtomicBool,
}

impl BootCheck {
    pub fn new(boot: Boot, replicas: &Arc<LocalReplicas>) -> BootCheck {
        BootCheck {
            boot,
            replicas: Arc::clone(replicas),
            is_verified: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Relaxed)
    }

    /// Checks once for a rollback, and allows replica creation if this data directory is
    /// registered. The metadata must just have been confirmed to be current.
    pub fn verify(&self) {
        if !self.is_verified() {
            self.check_for_rollback();
        }
        if self.replicas.is_registered_directory() {
            self.replicas.metadata.admit();
        }
    }

    fn check_for_rollback(&self) {
        let known = {
            let table = self.replicas.metadata.table();
            let me = table.brokers().get(&self.replicas.topology.me());
            let me = me.filter(|me| me.directory == self.replicas.store.directory_id());
            me.map_or_else(Boot::default, |me| me.boot)
        };
        let was_refused = self
            .replicas
            .topology
            .peers()
            .is_some_and(Peers::is_rolled_back);
        let why = match self.boot.check(known) {
            Err(error) => Some(error.message),
            Ok(()) => was_refused.then(|| REJECTED_BY_PEER.to_owned()),
        };
        if let Some(why) = why {
            tracing::error!(why, "{OLDER_COPY}");
            self.replicas.topology.peers().map(Peers::mark_rolled_back);
            let why: Arc<str> = why.into();
            self.replicas.metadata.mark_possibly_stale(&why);
            // Skip the metadata replica, which was just confirmed to have all committed entries.
            let logs = self.replicas.store.logs().into_iter();
            for log in logs.filter(|log| log.spec().replica != METADATA_REPLICA) {
                log.mark_tail_lost(why.to_string());
            }
            self.replicas
                .shards
                .submit_all(|| Work::RolledBack(Arc::clone(&why), false));
            self.make_sole_replicas_read_only();
        }
        self.replicas.shards.submit_all(|| Work::MayVote);
        self.is_verified.store(true, Ordering::Relaxed);
    }

    /// Makes partitions without another replica read-only, because their lost entries cannot be
    /// recovered.
    fn make_sole_replicas_read_only(&self) {
        let table = self.replicas.metadata.table();
        for (topic, number, partition) in table.partitions() {
            let is_only = partition.all().count() == 1;
            let handle = self.replicas.directory.by_id(topic.id).filter(|_| is_only);
            if let Some(hosted) = handle.and_then(|handle| handle.local_partition(number)) {
                tracing::error!(topic = topic.name, partition = number, replica = %hosted.replica,
                    "this was the only replica: its remaining records can be read, but it accepts no more writes");
                // This replica alone is the majority.
                hosted.log.commit_to(hosted.log.last_index());
                hosted.make_read_only();
                hosted.advanced();
            }
        }
    }
}
