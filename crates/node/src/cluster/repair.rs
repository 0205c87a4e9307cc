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

pub(crate) mod batches;
mod frames;
mod leadership;
pub(crate) mod scan;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use timberline_consensus::SnapshotMark;
use timberline_proto::causes::Cause;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_runtime::spawn_blocking;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{
    Error as StorageError, Gap, RaftLog, chain_seed, check_file, repair_gap, verify_repaired,
};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::base::api_errors;
use crate::base::tasks::Task;
use crate::peer::calls;
use crate::replication::damage::Damage;
use crate::replication::leadership::Topology;
use crate::replication::metadata::frontend::Frontend;
use crate::replication::metadata::group::lacks_membership;
use crate::replication::partition::{METADATA, metadata_node_of};
use crate::replication::replicas::LocalReplicas;
use crate::replication::transfer::Pull;

pub(crate) use frames::handle_request;

/// Interval between checks for damaged replicas.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum concurrent repairs.
const CONCURRENT_REPAIRS: usize = 4;
/// Maximum number of fetched bytes buffered for one gap in a log until they can be verified.
const UNVERIFIED_BYTES_MAX: usize = 64 << 20;
/// Timeout for an entry to reach stable storage.
const DURABILITY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between durability checks.
const DURABILITY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Repairs damaged replicas until the broker stops.
pub(crate) async fn run(replicas: Arc<LocalReplicas>, task: Task) {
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

/// Repairs a log and returns the number of bytes that were missing. Clears `is_proven` if a replica
/// that has failed to supply entries may do so later.
async fn repair_log(
    replicas: &LocalReplicas,
    log: &Arc<RaftLog>,
    others: &[i32],
    is_proven: &mut bool,
) -> Result<u64, ApiError> {
    let mut bytes = 0;
    if log.broken().is_some() {
        bytes += fetch_lost_tail(replicas, log, others).await?;
    }
    // If this fails, a replica that has not been compacted yet may still have the entries.
    let repaired = batches::repair(
        &replicas.topology,
        log,
        log.compaction().decision.goal.compact_below,
        others,
    )
    .await;
    match (
        repaired,
        fill_segments(&replicas.topology, log, others, is_proven).await,
    ) {
        (repaired, Ok(filled)) => bytes += filled + repaired.unwrap_or(0),
        // Outside its Raft group the replica receives no compaction decisions, and its peers have
        // compacted the missing data.
        (_, Err(error))
            if error.reason == Some(Reason::OffsetOutOfRange) && log.unverified().is_some() =>
        {
            let (leader, _) =
                tail_source(&replicas.metadata, &replicas.topology, log, others).ok_or(error)?;
            log.mark_tail_lost(
                "the replica is being replaced: its peers have trimmed or compacted the damaged range".to_owned(),
            );
            bytes += replace(replicas, log, leader).await?
                + fetch_lost_tail(replicas, log, others).await?;
        }
        // The peers' compacted segments extend past the compaction decision. The local segment can
        // be replaced once an entry follows it.
        (Ok(_), Err(error))
            if error.reason == Some(Reason::OffsetOutOfRange) && log.compaction().index > 0 =>
        {
            let closed = Arc::clone(log);
            let is_in_active = log
                .segments()
                .file_ids()
                .last()
                .is_some_and(|file| !log.segments().is_intact(*file));
            if is_in_active {
                blocking(move || closed.close_active(closed.last_index())).await?;
            }
            bytes += batches::repair(&replicas.topology, log, i64::MAX, others).await?;
            if !log.segments().quarantined().is_empty() {
                return Err(error);
            }
        }
        (Err(error), _) | (_, Err(error)) => return Err(error),
    }
    if log.unverified().is_some() {
        let proven = Arc::clone(log);
        if !blocking(move || verify_repaired(&proven)).await? {
            return Err(still_damaged("the log cannot be verified"));
        }
    }
    Ok(bytes)
}

/// Fills the gaps in damaged segments with entries from peers. Returns the number of bytes filled.
/// A gap that cannot be filled does not keep the others from being filled.
async fn fill_segments(
    topology: &Topology,
    log: &Arc<RaftLog>,
    others: &[i32],
    is_proven: &mut bool,
) -> Result<u64, ApiError> {
    let (mut bytes, mut result) = (0, Ok(()));
    let mut files = log.segments().file_ids();
    if files.iter().any(|file| !log.segments().is_intact(*file)) {
        files.retain(|file| !log.segments().is_intact(*file));
    }
    for file in files {
        let check = || {
            let log = Arc::clone(log);
            blocking(move || check_file(&log, file, |_| {}))
        };
        let gaps = check().await?;
        let any = !gaps.is_empty();
        for gap in gaps {
            bytes += gap.bytes();
            result = result.and(fill(topology, log, gap, others, is_proven).await);
        }
        if any && !check().await?.is_empty() {
            let message = "the segment is still damaged after its repair";
            result = result.and(Err(still_damaged(message)));
        }
        if !log.segments().is_intact(file) && log.segments().is_compacted(file) {
            result = result.and(Err(still_damaged(
                "a compacted segment is waiting for repair",
            )));
        }
    }
    result.map(|()| bytes)
}

async fn fill(
    topology: &Topology,
    log: &Arc<RaftLog>,
    mut gap: Gap,
    others: &[i32],
    is_proven: &mut bool,
) -> Result<(), ApiError> {
    loop {
        let (from, to, mut is_lost) = (gap.from(), gap.to(), true);
        let mut result = Err(still_damaged("no other replica has the missing entries"));
        for &broker in others {
            result = fill_from(topology, log, &mut gap, broker).await;
            match &result {
                Ok(()) => return Ok(()),
                Err(error) => {
                    is_lost &= proves_loss(error);
                    tracing::debug!(broker, from = gap.from(), to, %error, "a gap in the log could not be repaired")
                }
            }
        }
        // After any progress, a replica that was asked earlier may have the next entries.
        if gap.from() == from {
            *is_proven &= is_lost;
            return result;
        }
    }
}

async fn fill_from(
    topology: &Topology,
    log: &Arc<RaftLog>,
    gap: &mut Gap,
    broker: i32,
) -> Result<(), ApiError> {
    let mut fetcher = frames::FrameFetcher::new(topology, broker, partition_of(log), None);
    let (mut next, to) = (gap.from(), gap.to());
    let mut waiting = Vec::new();
    let mut waiting_bytes = 0;
    while next <= to {
        let fetched = fetcher.fetch(next, to).await?;
        if fetched.frames.is_empty() {
            return Err(still_damaged(
                "the other replica's log ends before the missing entries",
            ));
        }
        for (header, payload) in fetched.frames {
            next = header.index + 1;
            waiting_bytes += payload.len();
            waiting.push((header, payload));
        }
        if next > to || next <= fetched.commit_index + 1 {
            let frames = std::mem::take(&mut waiting);
            waiting_bytes = 0;
            let (log, mut part) = (Arc::clone(log), gap.clone());
            let repaired = move || {
                repair_gap(&log, &mut part, &frames, fetched.commit_index)?;
                Ok(part)
            };
            *gap = blocking(repaired).await?;
        } else if waiting_bytes > UNVERIFIED_BYTES_MAX {
            return Err(still_damaged(
                "too many of the missing entries are uncommitted",
            ));
        }
    }
    Ok(())
}

/// Whether other brokers can now supply the lost end of every log of a broker.
pub(crate) fn can_repair(replicas: &LocalReplicas, broker: i32) -> bool {
    let (table, topology) = (replicas.metadata.table(), &replicas.topology);
    let usable = topology.usable_brokers();
    // Only a leader is known to have every committed entry. The other one of two replicas may have
    // lost its own end.
    let is_led = |(topic, number)| {
        let leader = topology.leader_of(topic, number);
        leader.is_some_and(|(_, id)| id != broker && usable.contains(&id))
    };
    topology.freshness().is_current()
        && is_led(METADATA)
        && table.partitions().all(|(topic, number, partition)| {
            // The target of a move may lead before the metadata says so.
            partition.all().all(|replica| replica.broker != broker) || is_led((topic.id, number))
        })
}

/// Whether a partition is known to have exactly two replicas.
fn has_two_replicas(metadata: &Frontend, topology: &Topology, topic: Uuid, number: i32) -> bool {
    let table = metadata.table();
    let partition = table.topic(topic).and_then(|topic| topic.partition(number));
    let two = partition.is_some_and(|entry| entry.replicas.len() == 2 && entry.reassign.is_none());
    two && topology.freshness().is_current()
}

/// The broker that can supply a log's lost tail, and the minimum term in which it must lead.
fn tail_source(
    metadata: &Frontend,
    topology: &Topology,
    log: &RaftLog,
    others: &[i32],
) -> Option<(i32, Option<u64>)> {
    let (topic, number) = partition_of(log);
    let leader = topology.leader_of(topic, number).map(|(_, id)| id);
    let leader = leader.filter(|broker| *broker != topology.me());
    match (leader, others) {
        (Some(leader), _) => Some((leader, Some(log.hard_state().term))),
        // In a partition with two replicas, both have every committed entry, and no leader can be
        // elected without the local replica.
        (None, [other]) if has_two_replicas(metadata, topology, topic, number) => {
            Some((*other, None))
        }
        _ => None,
    }
}

/// Fetches a log's lost tail from its leader. The replica is outside its Raft group meanwhile.
async fn fetch_lost_tail(
    replicas: &LocalReplicas,
    log: &Arc<RaftLog>,
    others: &[i32],
) -> Result<u64, ApiError> {
    let (topic, number) = partition_of(log);
    let (source, term) = tail_source(&replicas.metadata, &replicas.topology, log, others)
        .ok_or_else(|| still_damaged("no leader is available to supply the lost entries"))?;
    let mut fetcher = frames::FrameFetcher::new(&replicas.topology, source, (topic, number), term);
    let (mut until, mut bytes, mut cut) = (None, 0, false);
    if lacks_membership(log) && log.first_index() > 1 && term.is_some() {
        // The leader's snapshot has it.
        bytes += replace(replicas, log, source).await?;
    }
    loop {
        let fetched = match fetcher.fetch(log.last_index() + 1, u64::MAX).await {
            // The leader no longer has these entries, so start from its snapshot.
            Err(error) if error.reason == Some(Reason::OffsetOutOfRange) && term.is_some() => {
                bytes += replace(replicas, log, source).await?;
                continue;
            }
            fetched => fetched?,
        };
        // The leader's current log covers everything that this replica acknowledged.
        let until = *until.get_or_insert(fetched.last_index);
        bytes += fetched
            .frames
            .iter()
            .map(|(header, _)| header.frame_len())
            .sum::<u64>();
        let to = Arc::clone(log);
        let continued = blocking(move || {
            for (header, payload) in fetched.frames {
                match to.refill(&header, payload) {
                    Err(StorageError::Diverged { .. } | StorageError::Refused(_)) => {
                        return Ok(false);
                    }
                    appended => appended?,
                }
            }
            Ok(true)
        });
        if !continued.await? {
            if std::mem::replace(&mut cut, true) {
                return Err(still_damaged(
                    "the leader's log diverges from this replica's",
                ));
            }
            // The local entries after the commit index were never committed.
            let log = Arc::clone(log);
            blocking(move || log.drop_uncommitted()).await?;
            continue;
        }
        if log.last_index() >= until {
            break;
        }
    }
    let deadline = Instant::now() + DURABILITY_TIMEOUT;
    while log.durable_index() < log.last_index() {
        if Instant::now() > deadline {
            return Err(still_damaged("the fetched entries are not durable yet"));
        }
        tokio::time::sleep(DURABILITY_POLL_INTERVAL).await;
    }
    log.finish_refill();
    Ok(bytes)
}

/// Replaces a log that lost its tail with the leader's snapshot. Entries after the snapshot must
/// still be fetched.
async fn replace(
    replicas: &LocalReplicas,
    log: &Arc<RaftLog>,
    leader: i32,
) -> Result<u64, ApiError> {
    let (topic, number) = partition_of(log);
    let nodes = match (topic, number) == METADATA {
        true => {
            let table = replicas.metadata.table();
            let generation = table.generation();
            let node = |directory| metadata_node_of(directory, generation.of(directory));
            let leader = table.brokers().get(&leader);
            leader.map(|leader| (node(leader.directory), node(replicas.store.directory_id())))
        }
        false => {
            let table = replicas.metadata.table();
            let partition = table.topic(topic).and_then(|topic| topic.partition(number));
            let mut replicas = partition.iter().flat_map(|entry| entry.replicas.iter());
            let from = replicas.find(|entry| entry.broker == leader);
            from.map(|from| (from.id, log.spec().replica.0))
        }
    };
    let (from, node) = nodes.ok_or_else(|| still_damaged("the partition's leader is unknown"))?;
    let reason = log.broken().unwrap_or_default();
    let pull = Pull {
        topology: Arc::clone(&replicas.topology),
        log: Arc::clone(log),
        broker: leader,
        from,
        node,
        tag: chain_seed(topic, number as u32),
        mark: SnapshotMark {
            index: 0,
            term: 0,
            membership: bytes::Bytes::new(),
        },
    };
    pull.replace().await?;
    log.mark_tail_lost(reason);
    Ok(log.segments().size_bytes())
}
