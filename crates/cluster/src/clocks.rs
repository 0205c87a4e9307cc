//! Polls other brokers' clocks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::clock::{Clock, ClusterSize};
use timberline_base::lifecycle::Lifecycle;
use timberline_base::tasks::Task;
use timberline_config::BrokerConfig;
use timberline_peer::{Peers, check_release};
use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_replication::replicas::LocalReplicas;
use timberline_storage::Ages;

/// Interval between clock updates.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the first updates, for which delays wait, and the limit on their number.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);
const STARTUP_UPDATES_MAX: u32 = 30;
/// How long a starting broker waits for all clocks. The median of only some can be a wrong one.
const PEERS_TIMEOUT: Duration = Duration::from_secs(2);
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
pub async fn poll_seeds(clock: &Clock, peers: &Peers, seeds: &[String], me: i32) {
    let requests = seeds
        .iter()
        .map(|seed| poll_peer(clock, me, peers.status(seed, pb::StatusRequest::default())));
    futures::future::join_all(requests).await;
    clock.update(ClusterSize::AtLeast(seeds.len().max(2)));
}

/// Updates the cluster time until the broker drains.
pub async fn run(
    replicas: Arc<LocalReplicas>,
    config: Arc<BrokerConfig>,
    lifecycle: Arc<Lifecycle>,
    task: Task,
) {
    task.reports_every(UPDATE_INTERVAL);
    let draining = lifecycle.reached(timberline_base::lifecycle::Phase::Draining);
    tokio::pin!(draining);
    let (mut settled, mut has_started, mut admitted_at) = (false, false, None);
    let housekeeping_s = config.log.housekeeping_interval.0 / 1000;
    let save_every = housekeeping_s.clamp(SAVE_INTERVAL_MIN, SAVE_INTERVAL_MAX) as u32;
    let mut saved = Ages::default();
    for iteration in 0u32.. {
        // Once the broker is admitted, its metadata has been current and lists all brokers.
        if replicas.metadata.is_admitted() {
            admitted_at.get_or_insert_with(Instant::now);
        }
        let (brokers, mut readings) = (cluster_size(&replicas), 1);
        if !settled || iteration.is_multiple_of(UPDATES_PER_POLL) {
            readings += poll_peers(&replicas.clock, &replicas.topology).await;
        }
        has_started |=
            admitted_at.is_some_and(|at| readings >= brokers || at.elapsed() >= PEERS_TIMEOUT);
        settled = replicas.clock.update(match has_started {
            true => ClusterSize::Known(brokers),
            false => ClusterSize::AtLeast(brokers.max(config.cluster.seeds.0.len())),
        });
        let ages = replicas.clock.ages();
        if iteration.is_multiple_of(save_every) || ages.since_ms != saved.since_ms {
            saved = ages;
            replicas.store.save_ages(ages);
        }
        task.works();
        let interval = match has_started || iteration >= STARTUP_UPDATES_MAX {
            true => UPDATE_INTERVAL,
            false => STARTUP_INTERVAL,
        };
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = &mut draining => return,
        }
    }
}

fn cluster_size(replicas: &LocalReplicas) -> usize {
    // During bootstrap, the voters register one at a time.
    let voters = replicas.metadata.voters().into_iter().flatten();
    BTreeSet::from_iter(voters.chain(replicas.topology.brokers().keys().copied())).len()
}

/// Returns the number of brokers that have responded.
async fn poll_peers(clock: &Clock, topology: &Topology) -> usize {
    let Some(peers) = topology.peers() else {
        return 0;
    };
    let me = topology.me();
    let others = topology.connected_brokers().into_iter();
    let requests = others.filter(|id| *id != me).map(|id| {
        let status = peers.status_of(id, pb::StatusRequest::default());
        poll_peer(clock, me, status)
    });
    let responses = futures::future::join_all(requests).await;
    responses.into_iter().filter(|responded| *responded).count()
}

async fn poll_peer(
    clock: &Clock,
    me: i32,
    status: impl Future<Output = Result<pb::StatusResponse, ApiError>>,
) -> bool {
    let requested_ms = clock.steady_ms();
    let Ok(Ok(response)) = tokio::time::timeout(TIMEOUT, status).await else {
        return false;
    };
    let is_peer = |other: &pb::PeerIdentity| other.broker_id != me && check_release(other).is_ok();
    if let Some(other) = response.answerer.filter(is_peer) {
        clock.record_peer_time(
            other.broker_id,
            response.wall_ms,
            requested_ms,
            clock.steady_ms(),
        );
    }
    true
}
