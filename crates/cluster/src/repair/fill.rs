//! Repairs one log from other replicas: its damaged segments, and a lost tail.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::api_errors;
use timberline_consensus::SnapshotMark;
use timberline_proto::error::{ApiError, Reason};
use timberline_replication::leadership::Topology;
use timberline_replication::metadata::frontend::Frontend;
use timberline_replication::metadata::group::lacks_membership;
use timberline_replication::partition::{METADATA, metadata_node_of};
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::transfer::Pull;
use timberline_storage::{
    Error as StorageError, Gap, RaftLog, chain_seed, check_file, repair_gap, verify_repaired,
};
use uuid::Uuid;

use super::{batches, blocking, frames, partition_of, proves_loss, still_damaged};

/// Marks the error for a peer's entries that do not fit into a gap.
const DIVERGED: &str = "diverged";
/// Interval between durability checks.
const DURABILITY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Timeout for an entry to reach stable storage.
const DURABILITY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of fetched bytes buffered for one gap in a log until they can be verified.
const UNVERIFIED_BYTES_MAX: usize = 64 << 20;

/// Repairs a log and returns the number of bytes that were missing. Clears `is_proven` if a replica
/// that has failed to supply entries may do so later.
pub(super) async fn repair_log(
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
            let why = "its peers have trimmed or compacted the damaged range";
            bytes += start_over(replicas, log, others, why, error).await?;
        }
        // Without its journal, a log can have frames that were overwritten before. No entries fit between those.
        (_, Err(error)) if error.metadata.contains_key(DIVERGED) && log.unverified().is_some() => {
            let why = "the entries around its damage belong to another history";
            bytes += start_over(replicas, log, others, why, error).await?;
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
    if is_verified(log).await? {
        return Ok(bytes);
    }
    let unverified = || still_damaged("the log cannot be verified");
    // A further attempt can fill a gap that the verification has found.
    if bytes > 0 || replicas.damage.repair_failure(log.spec().replica).is_none() {
        return Err(unverified());
    }
    let why = "its segments are intact, but do not continue each other";
    bytes += start_over(replicas, log, others, why, unverified()).await?;
    is_verified(log).await?.ok_or_else(unverified)?;
    Ok(bytes)
}

async fn is_verified(log: &Arc<RaftLog>) -> Result<bool, ApiError> {
    let log = Arc::clone(log);
    Ok(log.unverified().is_none() || blocking(move || verify_repaired(&log)).await?)
}

/// Replaces a log that cannot be repaired with its leader's. Returns `error` if there is no leader.
async fn start_over(
    replicas: &LocalReplicas,
    log: &Arc<RaftLog>,
    others: &[i32],
    why: &str,
    error: ApiError,
) -> Result<u64, ApiError> {
    let (leader, _) =
        tail_source(&replicas.metadata, &replicas.topology, log, others).ok_or(error)?;
    log.mark_tail_lost(format!("the replica is being replaced: {why}"));
    Ok(replace(replicas, log, leader).await? + fetch_lost_tail(replicas, log, others).await?)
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
                Ok(repair_gap(&log, &mut part, &frames, fetched.commit_index).map(|_| part))
            };
            *gap = blocking(repaired).await?.map_err(|error| match error {
                StorageError::Diverged { .. } => {
                    api_errors::from_storage(&error).with(DIVERGED, true)
                }
                _ => api_errors::from_storage(&error),
            })?;
        } else if waiting_bytes > UNVERIFIED_BYTES_MAX {
            return Err(still_damaged(
                "too many of the missing entries are uncommitted",
            ));
        }
    }
    Ok(())
}

/// Whether other brokers can now supply the lost end of every log of a broker.
pub fn can_repair(replicas: &LocalReplicas, broker: i32) -> bool {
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
pub(super) fn tail_source(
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
