//! Repairs damaged replicas from their peers. Until repaired, a replica leads only if no other
//! replica can.
//!
//! ```text
//! recovery, read or scan ─► damage ─► transfer leadership
//!     ├─► gaps: frames from any replica, verified by the hash chain
//!     ├─► compacted data: batches from a replica that has compacted as far
//!     └─► lost tail: everything that the leader has
//! ```
//!
//! **Recovering a lost tail.** A log that lost its last entries does not know what it acknowledged,
//! so it does not participate in Raft (INV-6). The leader of its term or a later one has all of
//! those entries that were committed: it was elected either without this replica, or before the
//! loss, when the replica's log was intact. The log may therefore participate again once it has
//! everything that such a leader has.
//!
//! Gaps are defined and filled by `timberline_storage::Gap`.

pub mod batches;
mod fill;
mod frames;
mod leadership;
pub mod scan;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use timberline_base::api_errors;
use timberline_base::tasks::Task;
use timberline_peer::calls;
use timberline_proto::causes::Cause;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::damage::Damage;
use timberline_replication::leadership::Topology;
use timberline_replication::metadata::frontend::Frontend;
use timberline_replication::partition::METADATA;
use timberline_replication::replicas::LocalReplicas;
use timberline_runtime::spawn_blocking;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{Error as StorageError, RaftLog, check_file};
use tokio::sync::Semaphore;
use uuid::Uuid;

pub use self::fill::can_repair;
use self::fill::{repair_log, tail_source};
pub use frames::handle_request;

/// Interval between checks for damaged replicas.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum concurrent repairs.
const CONCURRENT_REPAIRS: usize = 4;

/// Repairs damaged replicas until the broker stops.
pub async fn run(replicas: Arc<LocalReplicas>, task: Task) {
    let transfers = leadership::retry_transfers(&replicas);
    futures::join!(schedule_repairs(&replicas, task), transfers);
}

async fn schedule_repairs(replicas: &LocalReplicas, task: Task) {
    let (slots, mut repairs) = (Semaphore::new(CONCURRENT_REPAIRS), FuturesUnordered::new());
    let mut in_progress = HashSet::new();
    // Repairs may take any time, so silence is no failure.
    loop {
        let damaged = damaged(replicas);
        let mut replicas_left = damaged.iter().map(|log| log.spec().replica);
        match replicas_left.find_map(|replica| replicas.damage.repair_failure(replica)) {
            Some(why) => {
                task.fails_in_consequence(format!("a damaged replica cannot be repaired: {why}"))
            }
            None => task.works(),
        }
        for log in &damaged {
            let replica = log.spec().replica;
            let sources = others(&replicas.metadata, &replicas.topology, log);
            replicas.damage.update_sources(replica, sources);
            if replicas.damage.is_due(replica) && in_progress.insert(replica) {
                let repair = repair_replica(replicas, Arc::clone(log), &slots);
                repairs.push(repair.map(move |()| replica));
            }
        }
        let pause = async {
            if !damaged.is_empty() {
                report_damage(replicas, &damaged).await;
            }
            let _ = tokio::time::timeout(CHECK_INTERVAL, replicas.damage.wait_for_damage()).await;
        };
        tokio::pin!(pause);
        loop {
            tokio::select! {
                Some(replica) = repairs.next() => in_progress.remove(&replica),
                () = &mut pause => break,
            };
        }
    }
}

/// The local logs that need repair.
fn damaged(replicas: &LocalReplicas) -> Vec<Arc<RaftLog>> {
    let mut logs = replicas.store.logs();
    logs.retain(|log| {
        let lacks = replicas.damage.has(log.spec().replica)
            || log.unverified().is_some()
            || !log.segments().quarantined().is_empty();
        lacks && !is_replaced(&replicas.metadata, log)
    });
    logs
}

/// Whether the replica is marked as lost with an earlier disk and will be replaced.
fn is_replaced(metadata: &Frontend, log: &RaftLog) -> bool {
    let (topic, number) = partition_of(log);
    let table = metadata.table();
    let partition = table.topic(topic).and_then(|topic| topic.partition(number));
    partition.is_some_and(|partition| {
        let mut replicas = partition.all();
        replicas.any(|entry| entry.id == log.spec().replica.0 && entry.lost)
    })
}

fn partition_of(log: &RaftLog) -> (Uuid, i32) {
    (log.spec().topic, log.spec().partition as i32)
}

/// Reports damaged replicas, so that the controller does not make them leaders, and their leaders
/// do not send consumers to them.
async fn report_damage(replicas: &LocalReplicas, damaged: &[Arc<RaftLog>]) {
    let topology = &replicas.topology;
    let partitions = || damaged.iter().map(|log| partition_of(log));
    let entries = partitions().map(|(topic, partition)| pb::DamagedReplica {
        topic_id: id_bytes(topic),
        partition,
    });
    let report = pb::DamagedReplicas {
        broker_id: topology.me(),
        replicas: entries.collect(),
    };
    let leaders = partitions().chain([METADATA]);
    let leaders = leaders.filter_map(|(topic, number)| Some(topology.leader_of(topic, number)?.1));
    let reports = BTreeSet::from_iter(leaders).into_iter();
    join_all(reports.map(|broker| send_report(replicas, broker, &report))).await;
}

async fn send_report(replicas: &LocalReplicas, broker: i32, report: &pb::DamagedReplicas) {
    if broker == replicas.topology.me() {
        replicas.damage.record_report(report.clone());
    } else if let Some(peers) = replicas.topology.peers() {
        let sent = peers.call(broker, &calls::DAMAGED, report, CHECK_INTERVAL);
        if let Err(error) = sent.await {
            tracing::debug!(broker, %error, "could not report damage");
        }
    }
}

async fn repair_replica(replicas: &LocalReplicas, log: Arc<RaftLog>, slots: &Semaphore) {
    // Consumers must not wait for the repairs of other partitions.
    leadership::transfer_leadership(replicas, &log).await;
    let (_slot, replica) = (slots.acquire().await, log.spec().replica);
    let others = others(&replicas.metadata, &replicas.topology, &log);
    let has_help = log.broken().is_none()
        || tail_source(&replicas.metadata, &replicas.topology, &log, &others).is_some();
    if log.broken().is_none() && others.is_empty() && has_passed(&replicas.damage, &log).await {
        tracing::info!(%replica, "a damaged replica can be read again");
        return replicas.damage.mark_repaired(replica);
    }
    if others.is_empty() || !has_help {
        return replicas.damage.postpone(replica);
    }
    let started = Instant::now();
    let (topic, number) = partition_of(&log);
    let mut is_proven = replicas.replica_count(topic, number) <= others.len() + 1;
    match repair_log(replicas, &log, &others, &mut is_proven).await {
        Ok(bytes) => {
            replicas.damage.mark_repaired(replica);
            tracing::info!(%replica, bytes, took = ?started.elapsed(), "a damaged replica was repaired");
        }
        Err(error) => {
            let proven_at = (is_proven && proves_loss(&error)).then_some(started);
            (replicas.damage).mark_repair_failed(replica, &error.to_string(), proven_at);
            if error.reason == Some(Reason::OffsetOutOfRange) {
                replicas.damage.mark_retained_elsewhere(replica);
            }
        }
    }
}

/// Whether an error says that a replica has lost the records too. A read error may pass, and a
/// replica that has deleted some of the entries may have all retained records.
fn proves_loss(error: &ApiError) -> bool {
    error.reason == Some(Reason::DataDamaged) && !error.has_cause(Cause::ReadError)
}

/// Reads the damaged segments again, and returns whether the log is now intact.
async fn has_passed(damage: &Damage, log: &Arc<RaftLog>) -> bool {
    if !damage.is_recheck_due(log.spec().replica) {
        return false;
    }
    let mut files = log.segments().file_ids();
    files.retain(|file| !log.segments().is_intact(*file));
    let is_quarantined = !files.is_empty();
    for file in files {
        let log = Arc::clone(log);
        // The damage stays recorded after an error.
        let _ = blocking(move || check_file(&log, file, |_| {})).await;
    }
    is_quarantined && log.segments().quarantined().is_empty() && log.unverified().is_none()
}

/// The live brokers that have another replica: the leader first, and those with failed disks last.
fn others(metadata: &Frontend, topology: &Topology, log: &RaftLog) -> Vec<i32> {
    let (topic, number) = partition_of(log);
    let live = topology.connected_brokers();
    let mut brokers: Vec<i32> = match (topic, number) == METADATA {
        true => live.iter().copied().collect(),
        false => {
            let table = metadata.table();
            let partition = table.topic(topic).and_then(|topic| topic.partition(number));
            let replicas = partition
                .iter()
                .flat_map(|partition| partition.replicas.iter());
            replicas.map(|replica| replica.broker).collect()
        }
    };
    brokers.retain(|broker| *broker != topology.me() && live.contains(broker));
    let leader = topology.leader_of(topic, number).map(|(_, id)| id);
    brokers.sort_by_key(|broker| (topology.has_disk_failed(*broker), Some(*broker) != leader));
    brokers
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, ApiError> {
    let done = spawn_blocking(work)
        .await
        .map_err(|_| api_errors::task_ended())?;
    done.map_err(|error| api_errors::from_storage(&error))
}

/// Reads for a peer, which must be able to tell a read error from a loss.
async fn read_for_peer<T: Send + 'static>(
    log: Arc<RaftLog>,
    read: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, ApiError> {
    // A read error can be found, or pass, during the read.
    let before = log.segments().unreadable();
    blocking(move || Ok(read())).await?.map_err(|error| {
        let mut unreadable = before.into_iter().chain(log.segments().unreadable());
        let response = api_errors::from_storage(&error);
        match error {
            StorageError::Damaged { to, .. } if unreadable.any(|offsets| offsets.end == to) => {
                response.with_cause(Cause::ReadError)
            }
            _ => response,
        }
    })
}

fn still_damaged(message: &str) -> ApiError {
    ApiError::new(Reason::DataDamaged, message)
}
