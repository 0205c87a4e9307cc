//! Moves leadership away from damaged replicas.

use std::time::Duration;

use futures::future::join_all;
use timberline_replication::replicas::LocalReplicas;
use timberline_storage::RaftLog;

use super::{damaged, partition_of};

/// A failing transfer pauses writes, so it is repeated less often than the check for damage.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Repeats the transfers that failed or had no target. The next repair attempt may be minutes away.
pub(super) async fn retry_transfers(replicas: &LocalReplicas) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let logs = damaged(replicas);
        join_all(logs.iter().map(|log| transfer_leadership(replicas, log))).await;
    }
}

/// Transfers leadership to an undamaged replica, if there is one.
pub(super) async fn transfer_leadership(replicas: &LocalReplicas, log: &RaftLog) {
    let (topic, number) = partition_of(log);
    let hosted = replicas.topology.hosted(topic, number);
    let Some(hosted) = hosted.filter(|hosted| hosted.leader_state().is_local) else {
        return;
    };
    let live = replicas.topology.connected_brokers();
    let is_whole = |broker: &i32| {
        *broker != replicas.topology.me()
            && live.contains(broker)
            && !replicas.topology.has_disk_failed(*broker)
            && !replicas.damage.is_reported(topic, number, *broker)
    };
    if let Some(to) = hosted.in_sync().into_iter().find(is_whole) {
        let handed = replicas.transfer_local_leadership(hosted, to).await;
        tracing::info!(%topic, partition = number, to, ?handed, "transferring leadership away from a damaged replica");
    }
}
