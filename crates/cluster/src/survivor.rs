//! Collects, on the controller, the state of the surviving replicas of a partition that lost its
//! majority.

use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_state::metadata::plan::SurvivingReplica;
use timberline_state::metadata::table::{Partition, id_bytes};
use timberline_storage::{FramesOutcome, RaftLog, ReplicaId, Store, check_file};
use uuid::Uuid;

/// Time limit for verifying a log. The response reports how far the check got.
const CHECK_TIME: Duration = Duration::from_secs(15);
/// Response timeout.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
/// Bytes read at a time.
const CHECK_BYTES: usize = 1 << 20;
/// Maximum hash chain values per request.
const INDEXES_MAX: usize = 64;

/// Describes the local replica.
///
/// # Errors
/// `NO_SURVIVOR` if there is none.
pub async fn respond(
    store: &Store,
    topology: &Topology,
    wanted: pb::SurvivorRequest,
) -> Result<pb::Survivor, ApiError> {
    let topic = Uuid::from_slice(&wanted.topic_id)
        .map_err(|_| ApiError::invalid("topic_id", "a topic ID must be 16 bytes long"))?;
    let log = store.log(ReplicaId(wanted.replica_id));
    let log = log.filter(|log| {
        let spec = log.spec();
        (spec.topic, i64::from(spec.partition)) == (topic, i64::from(wanted.partition))
    });
    let log = log.ok_or_else(|| {
        let message = format!("replica {} is not on this disk", wanted.replica_id);
        ApiError::new(Reason::NoSurvivor, message)
    })?;
    let disk_failure = store
        .poisoned()
        .map(|message| format!("the broker's disk is read-only until a restart: {message}"));
    let hosted = topology.hosted(topic, wanted.partition);
    let leads = hosted.is_some_and(|hosted| {
        let leadership = hosted.leader_state();
        hosted.replica == log.spec().replica && leadership.is_local && leadership.committed_in_term
    });
    let response =
        timberline_runtime::spawn_blocking(move || describe(&log, &wanted, disk_failure, leads));
    response
        .await
        .map_err(|error| ApiError::new(Reason::Internal, error.to_string()))
}

fn describe(
    log: &Arc<RaftLog>,
    wanted: &pb::SurvivorRequest,
    disk_failure: Option<String>,
    leads: bool,
) -> pb::Survivor {
    let commit_index = log.commit_index();
    let (last_index, last_term, chain) = (log.last_index(), log.last_term(), log.last_chain());
    let checked_index = match wanted.check {
        true => check(log, last_index),
        false => 0,
    };
    let indexes = wanted.indexes.iter().take(INDEXES_MAX);
    pb::Survivor {
        replica_id: log.spec().replica.0,
        last_index,
        last_term,
        term: log.hard_state().term.max(last_term),
        commit_index,
        commit_chain: chain_at(log, commit_index),
        log_start: log.segments().log_start(),
        high_watermark: log.records().high_watermark(),
        end_offset: log.segments().end_offset(),
        bytes: log.segments().size_bytes(),
        chain,
        can_continue: disk_failure.is_none(),
        unproven: disk_failure
            .or_else(|| log.unverified())
            .unwrap_or_default(),
        damaged_ranges: log.segments().quarantined().len() as u32,
        checked_index,
        chains: indexes.map(|index| chain_at(log, *index)).collect(),
        leads,
        has_uncertain_tail: log.uncertain_tail().is_some(),
    }
}

/// Reads the log from the start. Returns the index of the last entry in its intact, contiguous
/// prefix.
fn check(log: &Arc<RaftLog>, last: u64) -> u64 {
    let started = Instant::now();
    // Compacted segments contain no Raft entries and precede all segments that do.
    for file in log
        .segments()
        .file_ids()
        .into_iter()
        .filter(|file| log.segments().is_compacted(*file))
    {
        let is_whole = |gaps: Vec<_>| gaps.is_empty() && log.segments().is_intact(file);
        if started.elapsed() >= CHECK_TIME || !check_file(log, file, |_| {}).is_ok_and(is_whole) {
            return 0;
        }
    }
    let mut next = log.first_index();
    while next <= last && started.elapsed() < CHECK_TIME {
        match log.frames(next, last, CHECK_BYTES) {
            Ok(FramesOutcome::Frames(frames)) if !frames.is_empty() => {
                next += frames.len() as u64;
            }
            Ok(FramesOutcome::Cold(cold)) => match cold.run() {
                Ok(()) => {}
                Err(_) => break,
            },
            _ => break,
        }
    }
    next - 1
}

/// The hash chain value at an entry, or 0 if the entry cannot be read.
fn chain_at(log: &Arc<RaftLog>, index: u64) -> u64 {
    if index < log.first_index() || index > log.last_index() {
        return 0;
    }
    loop {
        match log.frames(index, index, 1) {
            Ok(FramesOutcome::Cold(cold)) => match cold.run() {
                Ok(()) => {}
                Err(_) => return 0,
            },
            Ok(FramesOutcome::Frames(frames)) => {
                return frames.first().map_or(0, |(header, _)| header.chain);
            }
            _ => return 0,
        }
    }
}

/// Requests the state of a replica from a live broker.
async fn fetch_replica_state(
    store: &Store,
    topology: &Topology,
    broker: i32,
    request: pb::SurvivorRequest,
) -> Result<pb::Survivor, ApiError> {
    if broker == topology.me() {
        return respond(store, topology, request).await;
    }
    let Some(peers) = topology.peers() else {
        return Err(ApiError::new(
            Reason::PeerUnreachable,
            "there is no other broker",
        ));
    };
    peers
        .call(broker, &calls::SURVIVOR, &request, RESPONSE_TIMEOUT)
        .await
}

/// Collects the surviving replicas from all live brokers, most up to date first.
///
/// # Errors
/// Any request failed: that broker may have the needed data.
pub async fn gather(
    store: &Store,
    topology: &Topology,
    topic: Uuid,
    number: i32,
    partition: &Partition,
) -> Result<Vec<SurvivingReplica>, ApiError> {
    let live = topology.live_brokers();
    let live_replicas = partition
        .all()
        .filter(|candidate| !candidate.lost && live.contains(&candidate.broker));
    let requests = live_replicas.map(|candidate| async move {
        let request = pb::SurvivorRequest {
            topic_id: id_bytes(topic),
            partition: number,
            replica_id: candidate.id,
            indexes: Vec::new(),
            check: true,
        };
        (
            candidate.broker,
            fetch_replica_state(store, topology, candidate.broker, request).await,
        )
    });
    let mut left = Vec::new();
    for (broker, response) in futures::future::join_all(requests).await {
        match response {
            Ok(response) => left.push(SurvivingReplica {
                broker,
                report: response,
            }),
            Err(error) if error.reason == Some(Reason::NoSurvivor) => {}
            Err(error) => return Err(error.with("broker_id", broker)),
        }
    }
    left.sort_by_key(|left| std::cmp::Reverse((left.report.last_term, left.report.last_index)));
    Ok(left)
}

/// Fetches a replica's hash chain values at the given indexes.
///
/// # Errors
/// Any error from the RPC.
pub async fn chains(
    store: &Store,
    topology: &Topology,
    (topic, number): (Uuid, i32),
    (broker, replica): (i32, u64),
    indexes: Vec<u64>,
) -> Result<Vec<u64>, ApiError> {
    let request = pb::SurvivorRequest {
        topic_id: id_bytes(topic),
        partition: number,
        replica_id: replica,
        indexes,
        check: false,
    };
    Ok(fetch_replica_state(store, topology, broker, request)
        .await?
        .chains)
}
