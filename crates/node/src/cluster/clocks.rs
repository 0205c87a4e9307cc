//! Polls other brokers' clocks, using a request that every version supports.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_storage::Ages;

use crate::base::clock::{Clock, ClusterSize};
use crate::base::config::BrokerConfig;
use crate::base::lifecycle::Lifecycle;
use crate::base::tasks::Task;
use crate::peer::Peers;
use crate::replication::leadership::Topology;
use crate::replication::replicas::LocalReplicas;

/// Interval between clock updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of clock updates between polls of the peers, once a majority has agreed on the time.
const UPDATES_PER_POLL: u32 = 10;
/// Bounds, in seconds, on how often the time is saved; the interval is derived from
/// `log.housekeeping_interval`. After a restart, retention and compaction resume from the last
/// saved time.
const SAVE_INTERVAL_MIN: u64 = 5;
const SAVE_INTERVAL_MAX: u64 = 600;
/// Request timeout. A slow response gives an imprecise reading.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Polls the seeds once, before this broker leads any partition.
pub(crate) async fn poll_seeds(clock: &Clock, peers: &Peers, seeds: &[String], me: i32) {
    let requests = seeds
        .iter()
        .map(|seed| poll_peer(clock, me, peers.status(seed, pb::StatusRequest::default())));
    futures::future::join_all(requests).await;
    clock.update(ClusterSize::AtLeast(seeds.len().max(2)));
}

/// Updates the cluster time until the broker drains.
pub(crate) async fn run(
    replicas: Arc<LocalReplicas>,
    config: Arc<BrokerConfig>,
    lifecycle: Arc<Lifecycle>,
    task: Task,
) {
    task.reports_every(UPDATE_INTERVAL);
    let draining = lifecycle.reached(crate::base::lifecycle::Phase::Draining);
    tokio::pin!(draining);
    let mut settled = false;
    let housekeeping_s = config.log.housekeeping_interval.0 / 1000;
    let save_every = housekeeping_s.clamp(SAVE_INTERVAL_MIN, SAVE_INTERVAL_MAX) as u32;
    let mut saved = Ages::default();
    for iteration in 0u32.. {
        if !settled || iteration.is_multiple_of(UPDATES_PER_POLL) {
            poll_peers(&replicas.clock, &replicas.topology).await;
        }
        settled = replicas
            .clock
            .update(cluster_size(&replicas, config.cluster.seeds.0.len()));
        let ages = replicas.clock.ages();
        if iteration.is_multiple_of(save_every) || ages.since_ms != saved.since_ms {
            saved = ages;
            replicas.store.save_ages(ages);
        }
        task.works();
        tokio::select! {
            () = tokio::time::sleep(UPDATE_INTERVAL) => {}
            () = &mut draining => return,
        }
    }
}

fn cluster_size(replicas: &LocalReplicas, seeds: usize) -> ClusterSize {
    let registered = replicas.topology.brokers();
    // A broker that finds itself in the metadata also finds those that joined before it.
    if seeds > 0 && !registered.contains_key(&replicas.topology.me()) {
        return ClusterSize::AtLeast(registered.len().max(seeds));
    }
    // During bootstrap, the voters register one at a time.
    let voters = replicas.metadata.voters().into_iter().flatten();
    ClusterSize::Known(BTreeSet::from_iter(voters.chain(registered.keys().copied())).len())
}

async fn poll_peers(clock: &Clock, topology: &Topology) {
    let Some(peers) = topology.peers() else {
        return;
    };
    let me = topology.me();
    let others = topology.connected_brokers().into_iter();
    let requests = others.filter(|id| *id != me).map(|id| {
        let status = peers.status_of(id, pb::StatusRequest::default());
        poll_peer(clock, me, status)
    });
    futures::future::join_all(requests).await;
}

async fn poll_peer(
    clock: &Clock,
    me: i32,
    status: impl Future<Output = Result<pb::StatusResponse, ApiError>>,
) {
    let requested_ms = clock.steady_ms();
    let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, status).await else {
        return;
    };
    if let Some(other) = response.answerer.filter(|other| other.broker_id != me) {
        clock.record_peer_time(
            other.broker_id,
            response.wall_ms,
            requested_ms,
            clock.steady_ms(),
        );
    }
}
