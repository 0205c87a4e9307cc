//! Reads a replica in full before the controller deletes another copy of its partition.
//!
//! **Invariant.** A result is reported only for as long as the controller has kept asking for it, so it
//! is never from an earlier rebuild.

use std::sync::Arc;
use std::time::Duration;

use timberline_base::supervisor::propagate_panic;
use timberline_replication::replicas::LocalReplicas;
use timberline_storage::{RaftLog, ReplicaId, check_file};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a repair gets before a damaged replica is read again.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs until aborted.
pub(super) async fn run(replicas: &LocalReplicas) {
    let space = &replicas.topology.space;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let wanted = space.summary().verify;
        space.verified.lock().retain(|id| wanted.contains(id));
        for log in wanted
            .iter()
            .filter_map(|id| replicas.store.log(ReplicaId(*id)))
        {
            let replica = log.spec().replica;
            if space.verified.lock().contains(&replica.0) {
                continue;
            }
            let checked = timberline_runtime::spawn_blocking(move || is_intact(&log)).await;
            if propagate_panic(checked) == Some(true) {
                space.verified.lock().insert(replica.0);
            } else {
                replicas.damage.record(replica);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn is_intact(log: &Arc<RaftLog>) -> bool {
    let mut files = log.segments().file_ids().into_iter();
    let is_readable = files.all(|file| {
        let gaps = log.budget().run_deferred(|| check_file(log, file, |_| {}));
        gaps.is_ok_and(|gaps| gaps.is_empty()) && log.segments().is_intact(file)
    });
    is_readable && log.unverified().is_none()
}
