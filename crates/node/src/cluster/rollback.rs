//! Whether this data directory is an older copy of itself: put back from a backup, or a disk that went back to a snapshot.
//!
//! Its replicas may lack what they acknowledged, and must not vote before others have told what that was (INV-6). The directory
//! itself can't know. But each start is registered in the metadata, so these know a start that the copy does not remember.
//!
//! - Another broker compares the start when this one dials it, and refuses a copy: that is before the copy has a say in anything.
//! - This broker compares it with the first metadata that are confirmed. Until then no replica of a topic votes here, and only then the
//!   start is registered.
//!
//! A copy that was made while the broker ran knows the latest start. Brokers that ran beside it refuse it by its journal (`peer::journals`).
//!
//! Not noticed: such a copy when none of them runs any more, and a copy that was started more often than the directory before it was, without a broker that knows it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use timberline_state::metadata::table::Boot;

use crate::core::Core;
use crate::partition::METADATA_REPLICA;
use crate::peer::Peers;
use crate::shard::Work;

/// Told once.
pub(crate) const OLDER_COPY: &str =
    "local replicas will rejoin after their lost entries are recovered from peers";

const REFUSED: &str =
    "the data directory is an older copy: another broker has seen a newer state of it";

impl Core {
    /// Compares this start with what the metadata here know, which were just confirmed; the first time.
    pub(crate) fn judge_start(&self) {
        if self.judged.load(Ordering::Relaxed) {
            return;
        }
        let known = {
            let table = self.metadata.table();
            let me = table.brokers().get(&self.cluster.me());
            let me = me.filter(|me| me.directory == self.store.directory_id());
            me.map_or_else(Boot::default, |me| me.boot)
        };
        let was_refused = self.cluster.peers().is_some_and(Peers::is_older);
        let why = match self.boot.check(known) {
            Err(error) => Some(error.message),
            Ok(()) => was_refused.then(|| REFUSED.to_owned()),
        };
        if let Some(why) = why {
            tracing::error!(why, "{OLDER_COPY}");
            self.cluster.peers().map(Peers::note_older);
            let why: Arc<str> = why.into();
            self.metadata.doubt(&why);
            // The metadata's replica has all that is committed: that was just confirmed.
            let logs = self.store.logs().into_iter();
            for log in logs.filter(|log| log.spec().replica != METADATA_REPLICA) {
                log.lose_end(why.to_string());
            }
            self.shards
                .submit_all(|| Work::LoseEnds(Arc::clone(&why), false));
            self.serve_only_replicas();
        }
        self.shards.submit_all(|| Work::MayVote);
        self.judged.store(true, Ordering::Relaxed);
    }

    /// Of partitions that have a replica here and no other one, nobody can tell what was lost: what is left can be read.
    fn serve_only_replicas(&self) {
        let table = self.metadata.table();
        for (topic, number, partition) in table.partitions() {
            let is_only = partition.all().count() == 1;
            let handle = self.directory.by_id(topic.id).filter(|_| is_only);
            if let Some(hosted) = handle.and_then(|handle| handle.hosted_here(number)) {
                tracing::error!(topic = topic.name, partition = number, replica = %hosted.replica,
                    "this was the only replica: its remaining records can be read, but it accepts no more writes");
                // No majority has to have an entry but this replica.
                hosted.log.commit_to(hosted.log.last_index());
                hosted.serve_what_is_left();
                hosted.advanced();
            }
        }
    }

    /// Has replicas made here, if the metadata here, which were just confirmed, name this data directory as the broker's.
    pub(crate) fn admit_directory(&self) {
        if self.is_registered_directory() {
            self.metadata.admit();
        }
    }

    /// Whether the metadata here name this data directory as the broker's.
    pub(crate) fn is_registered_directory(&self) -> bool {
        let (me, mine) = (self.cluster.me(), self.store.directory_id());
        self.metadata.table().has_directory(me, mine)
    }
}
