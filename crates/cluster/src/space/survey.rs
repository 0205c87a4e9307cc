//! Collects the brokers' disk reports on the controller.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::leadership::space::Survey;
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::space::{Disk, Load, Usage};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Write rates are averaged over about this long.
const RATE_WINDOW: Duration = Duration::from_mins(10);
/// A new controller averages over at least this long, so that a burst does not move replicas.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(30);

/// Handles the controller's request. Performs no I/O.
pub fn respond(replicas: &LocalReplicas, summary: pb::SpaceSummary) -> pb::DiskReport {
    replicas.topology.space.set_summary(summary);
    report(replicas)
}

fn report(replicas: &LocalReplicas) -> pb::DiskReport {
    let verified = replicas.topology.space.verified.lock().clone();
    let sizes = replicas
        .store
        .logs()
        .into_iter()
        .map(|log| pb::ReplicaSize {
            replica_id: log.spec().replica.0,
            bytes: log.segments().size_bytes(),
            staged_bytes: log.staged_bytes(),
            appended_bytes: log.appended_bytes(),
            cannot_catch_up: log.cannot_catch_up(),
            is_verified: verified.contains(&log.spec().replica.0),
        });
    let space = replicas.store.space();
    pb::DiskReport {
        total_bytes: space.total_bytes,
        free_bytes: space.free_bytes,
        margin_bytes: space.margin_bytes,
        replicas: sizes.collect(),
        backlogs: replicas.outgoing_snapshots.backlogs().into_iter().collect(),
        is_unstable: replicas
            .topology
            .stability
            .lock()
            .warning(Instant::now())
            .is_some(),
    }
}

/// Collects new reports for a plan that needs those of all live brokers.
///
/// # Errors
/// `PEER_UNREACHABLE`.
pub async fn complete(replicas: &LocalReplicas) -> Result<Arc<Usage>, ApiError> {
    let usage = collect(replicas).await;
    match usage.awaited.first() {
        None => Ok(usage),
        Some(id) => Err(ApiError::new(
            Reason::PeerUnreachable,
            format!("broker {id} has not reported its disk"),
        )),
    }
}

/// Like [`collect`], but returns the cached reports if they are younger than `CHECK_INTERVAL`.
pub async fn recent(replicas: &LocalReplicas) -> Arc<Usage> {
    let times = replicas.topology.space.survey.load().times;
    match times.is_some_and(|(_, last)| last.elapsed() < super::CHECK_INTERVAL) {
        true => replicas.topology.usage(),
        false => collect(replicas).await,
    }
}

/// Collects new reports.
pub async fn collect(replicas: &LocalReplicas) -> Arc<Usage> {
    let topology = &replicas.topology;
    let _alone = topology.space.surveying.lock().await;
    let (brokers, summary) = (topology.brokers(), &topology.space.summary());
    let requests = topology.usable_brokers().into_iter().map(|id| async move {
        match topology.peers().filter(|_| id != topology.me()) {
            Some(peers) => (
                id,
                peers
                    .call(id, &calls::DISK_REPORT, summary, RESPONSE_TIMEOUT)
                    .await,
            ),
            None => (id, Ok(report(replicas))),
        }
    });
    let (mut survey, mut usage, mut sizes) = (Survey::default(), Usage::default(), HashMap::new());
    for (id, response) in futures::future::join_all(requests).await {
        match response {
            Ok(report) => {
                survey.unstable.extend(report.is_unstable.then_some(id));
                survey.backlogs.extend(&report.backlogs);
                // Some file systems report no size.
                usage
                    .disks
                    .extend((report.total_bytes > 0).then(|| (id, disk_of(&report))));
                sizes.extend(
                    report
                        .replicas
                        .into_iter()
                        .map(|size| (size.replica_id, size)),
                );
            }
            Err(_) => continue,
        }
        survey
            .directories
            .extend(brokers.get(&id).map(|broker| (id, broker.directory)));
    }
    usage.stuck = sizes
        .values()
        .filter(|size| size.cannot_catch_up)
        .map(|size| size.replica_id)
        .collect();
    let verified = sizes.values().filter(|size| size.is_verified);
    usage.verified = verified.map(|size| size.replica_id).collect();
    measure_partitions(replicas, &sizes, &mut survey, &mut usage);
    survey.usage = Arc::new(usage);
    topology.space.survey.store(Arc::new(survey));
    topology.usage()
}

fn disk_of(report: &pb::DiskReport) -> Disk {
    let replicas = report.replicas.iter();
    Disk {
        total: report.total_bytes,
        free: report.free_bytes,
        margin: report.margin_bytes,
        replicas: replicas
            .map(|size| (size.replica_id, size.bytes + size.staged_bytes))
            .collect(),
    }
}

/// A new replica is a copy of the leader's, whereas a lagging one may still hold expired records.
fn measure_partitions(
    replicas: &LocalReplicas,
    sizes: &HashMap<u64, pb::ReplicaSize>,
    survey: &mut Survey,
    usage: &mut Usage,
) {
    let (before, now) = (replicas.topology.space.survey.load_full(), Instant::now());
    let (first, last) = before.times.unwrap_or((now, now));
    survey.times = Some((first, now));
    survey.appended = sizes
        .iter()
        .map(|(id, size)| (*id, size.appended_bytes))
        .collect();
    let window = (now - first)
        .clamp(RATE_WINDOW_MIN, RATE_WINDOW)
        .as_secs_f64();
    let retained = (1.0 - (now - last).as_secs_f64() / window).max(0.0);
    for (topic, number, partition) in replicas.metadata.table().partitions() {
        let leader = replicas
            .topology
            .leader_of(topic.id, number)
            .map(|(_, id)| id);
        let reported = || {
            partition
                .all()
                .filter_map(|one| Some((one.broker, sizes.get(&one.id)?)))
        };
        let largest = reported()
            .map(|(broker, size)| (Some(broker) == leader, size.bytes))
            .max();
        let appended = reported().filter_map(|(_, size)| {
            size.appended_bytes
                .checked_sub(*before.appended.get(&size.replica_id)?)
        });
        let known = before.usage.load(topic.id, number);
        let load = Load {
            bytes: largest.map_or(known.bytes, |(_, bytes)| bytes),
            rate: (known.rate as f64 * retained + appended.sum::<u64>() as f64 / window) as u64,
        };
        usage.partitions.insert((topic.id, number), load);
    }
}
