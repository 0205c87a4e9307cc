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
use std::sync::atomic::Ordering;

use timberline_state::metadata::table::Boot;

use crate::core::Core;
use crate::partition::METADATA_REPLICA;
use crate::peer::Peers;
use crate::shard::Work;

/// The message for a rolled-back data directory. It is logged once.
pub(crate) const OLDER_COPY: &str =
    "local replicas will rejoin after their lost entries are recovered from peers";

const REJECTED_BY_PEER: &str =
    "the data directory is an older copy: another broker has seen a newer state of it";

impl Core {
    /// Checks this broker start, once, against metadata that was just verified to be current.
    pub(crate) fn verify_boot(&self) {
        if self.boot_verified.load(Ordering::Relaxed) {
            return;
        }
        let known = {
            let table = self.metadata.table();
            let me = table.brokers().get(&self.cluster.me());
            let me = me.filter(|me| me.directory == self.store.directory_id());
            me.map_or_else(Boot::default, |me| me.boot)
        };
        let was_refused = self.cluster.peers().is_some_and(Peers::is_rolled_back);
        let why = match self.boot.check(known) {
            Err(error) => Some(error.message),
            Ok(()) => was_refused.then(|| REJECTED_BY_PEER.to_owned()),
        };
        if let Some(why) = why {
            tracing::error!(why, "{OLDER_COPY}");
            self.cluster.peers().map(Peers::mark_rolled_back);
            let why: Arc<str> = why.into();
            self.metadata.mark_possibly_stale(&why);
            // Skip the metadata replica, which was just confirmed to have all committed entries.
            let logs = self.store.logs().into_iter();
            for log in logs.filter(|log| log.spec().replica != METADATA_REPLICA) {
                log.mark_tail_lost(why.to_string());
            }
            self.shards
                .submit_all(|| Work::RolledBack(Arc::clone(&why), false));
            self.make_sole_replicas_read_only();
        }
        self.shards.submit_all(|| Work::MayVote);
        self.boot_verified.store(true, Ordering::Relaxed);
    }

    /// Makes partitions without another replica read-only, because their lost entries cannot be
    /// recovered.
    fn make_sole_replicas_read_only(&self) {
        let table = self.metadata.table();
        for (topic, number, partition) in table.partitions() {
            let is_only = partition.all().count() == 1;
            let handle = self.directory.by_id(topic.id).filter(|_| is_only);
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

    /// Allows replica creation if the metadata, just verified to be current, registers this data
    /// directory to this broker.
    pub(crate) fn admit_directory(&self) {
        if self.is_registered_directory() {
            self.metadata.admit();
        }
    }

    /// Whether the local metadata lists this data directory for this broker.
    pub(crate) fn is_registered_directory(&self) -> bool {
        let (me, own_directory) = (self.cluster.me(), self.store.directory_id());
        self.metadata.table().has_directory(me, own_directory)
    }
}
