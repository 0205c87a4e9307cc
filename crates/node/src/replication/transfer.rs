//! Sends sealed segments to a follower that needs entries older than the leader's tail.
//!
//! The leader offers a snapshot in a Raft message. The follower pulls the manifest and then the
//! segments in chunks, stages and verifies them, and installs them with one record. An interrupted
//! pull drops its staged data and restarts with the next offer. The sender holds the files until
//! the pull ends or times out, and is limited by `cluster.transfer_rate`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use parking_lot::Mutex;
use timberline_consensus::{ConfigEntry, NodeId, SnapshotMark};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{
    CompactionState, EntryPosition, Install, Missing, Obsolete, RaftLog, ReplicaId, SegmentKind,
    SegmentManifest, Snapshot, SnapshotManifest, TierState,
};
use uuid::Uuid;

use crate::base::api_errors;
use crate::base::metrics::Metrics;
use crate::peer::SegmentConnection;
use crate::replication::leadership::Topology;

/// Size of a snapshot chunk in bytes.
const CHUNK_BYTES: u64 = 256 << 10;
/// At a low rate, chunks shrink down to this size, so that a request waits for about `WAIT_MAX`.
const CHUNK_BYTES_MIN: u64 = 4 << 10;
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Number of chunks that a follower requests concurrently.
const CHUNKS_IN_FLIGHT: usize = 4;
/// A snapshot transfer is abandoned if the follower sends no request for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval for notifying the leader's shard that a snapshot transfer is still active.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum idle time that the rate limiter may compensate for by sending faster.
const SLACK_MAX: Duration = Duration::from_millis(100);
/// Up to this many bytes after a snapshot are replicated as entries.
const CATCH_UP_THRESHOLD_BYTES: u64 = 8 << 20;
/// Maximum number of times a follower requests a newer snapshot. Each transfer takes a fraction of
/// the time of the previous one, unless writes outpace the transfer.
const CATCH_UP_SNAPSHOTS_MAX: usize = 8;
/// Timeout and poll interval for sealing the active segment.
const SEAL_TIMEOUT: Duration = Duration::from_secs(2);
const SEAL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often a follower checks whether a checkpoint has freed enough space, and the interval.
const ROOM_CHECKS: usize = 10;
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of concurrent outgoing snapshots. Further requests are rejected, and the
/// followers retry.
const OUTGOING_SNAPSHOTS_MAX: usize = 16;

/// What a follower needs to pull a snapshot.
pub(crate) struct Pull {
    pub(crate) topology: Arc<Topology>,
    pub(crate) log: Arc<RaftLog>,
    /// The leader's broker and replica.
    pub(crate) broker: i32,
    pub(crate) from: NodeId,
    /// The local replica.
    pub(crate) node: NodeId,
    pub(crate) tag: u64,
    pub(crate) mark: SnapshotMark,
}

impl Pull {
    /// Pulls and stages the snapshot. Returns `None` on failure.
    pub(crate) async fn run(mut self) -> Option<Box<Install>> {
        let replica = self.log.spec().replica;
        let started = Instant::now();
        match self.pull().await {
            Ok(staged) => {
                tracing::info!(%replica, index = self.mark.index, took = ?started.elapsed(), "snapshot received");
                Some(Box::new(staged))
            }
            Err(error) => {
                tracing::warn!(%replica, index = self.mark.index, %error, "snapshot transfer failed");
                None
            }
        }
    }

    fn request(&self) -> pb::SnapshotRequest {
        pb::SnapshotRequest {
            group: self.tag,
            from: self.from,
            to: self.node,
            index: self.mark.index,
            ..pb::SnapshotRequest::default()
        }
    }

    /// Replaces a log that lost its tail with the leader's latest snapshot, when the leader no
    /// longer has the missing entries. The replica is outside its Raft group meanwhile. Later
    /// entries must still be fetched.
    ///
    /// # Errors
    /// Transfer or storage errors. The log is then unchanged.
    pub(crate) async fn replace(mut self) -> Result<(), ApiError> {
        let install = self.pull().await?;
        let storage = |error: timberline_storage::Error| api_errors::from_storage(&error);
        let (_, _, membership) = install.end();
        let members = ConfigEntry::decode(&membership).map(|entry| entry.result);
        if !members.is_ok_and(|members| members.broker_of(self.node).is_some()) {
            return Err(ApiError::new(
                Reason::NotLeader,
                "the snapshot's members do not include this replica",
            ));
        }
        Install::apply(&self.log, install).map_err(storage)
    }

    async fn pull(&mut self) -> Result<Install, ApiError> {
        let peers = self.topology.peers().ok_or_else(api_errors::task_ended)?;
        let segments = peers.segments(self.broker).await?;
        let response = segments
            .request(pb::SnapshotRequest {
                newest: (self.mark.index == 0).then_some(true),
                ..self.request()
            })
            .await?;
        let manifest = response.manifest.as_ref().and_then(decode_manifest);
        let manifest = manifest.ok_or_else(|| {
            ApiError::new(Reason::MalformedMessage, "the snapshot has no manifest")
        })?;
        let storage = |error: timberline_storage::Error| api_errors::from_storage(&error);
        self.mark.index = manifest.last().index;
        let install = Install::begin(&self.log, manifest).map_err(storage)?;
        self.make_room(&segments, &install).await?;
        let mut install = self.fetch(&segments, install).await?;
        // While enough data was written during the transfer, fetch that data as segments too.
        // Replicating it as entries costs the leader far more.
        for _ in 0..CATCH_UP_SNAPSHOTS_MAX {
            let further = segments.request(pb::SnapshotRequest {
                further: Some(true),
                ..self.request()
            });
            let response = further.await.ok().and_then(|response| response.manifest);
            let Some(manifest) = response.as_ref().and_then(decode_manifest) else {
                break;
            };
            let end = manifest.last().index;
            if end <= self.mark.index {
                break;
            }
            install.resume(manifest).map_err(storage)?;
            self.mark.index = end;
            install = self.fetch(&segments, install).await?;
        }
        let finished = tokio::task::spawn_blocking(move || install.finish().map(|()| install));
        let install = finished
            .await
            .map_err(|_| api_errors::task_ended())?
            .map_err(storage)?;
        let ended = segments.request(pb::SnapshotRequest {
            ended: Some(true),
            ..self.request()
        });
        // Ignore errors: the leader detects the end of the transfer anyway.
        let _ = ended.await;
        Ok(install)
    }

    /// Deletes the expired records of the old log, and waits until the snapshot fits.
    async fn make_room(
        &self,
        segments: &SegmentConnection,
        install: &Install,
    ) -> Result<(), ApiError> {
        let (manifest, wanted) = (install.manifest(), install.total_bytes());
        let obsolete = Obsolete {
            log_start: manifest.log_start,
            tier: manifest.tier,
            ..Obsolete::default()
        };
        for _ in 0..ROOM_CHECKS {
            let log = Arc::clone(&self.log);
            let fits = tokio::task::spawn_blocking(move || {
                let fits = log.has_room_for_snapshot(wanted);
                if !fits || log.segments().log_start() < obsolete.log_start {
                    log.delete_obsolete(&obsolete);
                }
                fits
            });
            if fits.await.map_err(|_| api_errors::task_ended())? {
                return Ok(());
            }
            tokio::time::sleep(ROOM_CHECK_INTERVAL).await;
        }
        let ended = pb::SnapshotRequest {
            ended: Some(true),
            lacks_space: true,
            ..self.request()
        };
        self.log.reject_snapshot();
        segments.request(ended).await?;
        Err(api_errors::from_storage(
            &timberline_storage::Error::StorageFull { wanted },
        ))
    }

    /// Stages all missing data. Requests are pipelined so that latency does not limit throughput.
    async fn fetch(
        &self,
        segments: &SegmentConnection,
        mut install: Install,
    ) -> Result<Install, ApiError> {
        let storage = |error: timberline_storage::Error| api_errors::from_storage(&error);
        loop {
            let missing = install.missing();
            if missing.iter().all(|segment| segment.ranges.is_empty()) {
                return Ok(install);
            }
            let requests = missing.into_iter().flat_map(chunks);
            let requests = requests.map(|piece| async move {
                let response = segments.request(pb::SnapshotRequest {
                    segment: Some(piece.segment as u32),
                    position: piece.position,
                    length: piece.length as u32,
                    ..self.request()
                });
                response.await.map(|response| (piece, response.data))
            });
            let mut pending = futures::stream::iter(requests).buffered(CHUNKS_IN_FLIGHT);
            while let Some(received) = pending.next().await {
                let (piece, data) = received?;
                if data.is_empty() {
                    return Err(ApiError::new(
                        Reason::MalformedMessage,
                        "received an empty snapshot chunk",
                    ));
                }
                let written = tokio::task::spawn_blocking(move || {
                    let result = install.write(piece.segment, piece.position, &data);
                    result.map(|()| install)
                });
                install = written
                    .await
                    .map_err(|_| api_errors::task_ended())?
                    .map_err(storage)?;
            }
        }
    }
}

/// A byte range of a segment, fetched in one request.
#[derive(Clone, Copy)]
struct Chunk {
    segment: usize,
    position: u64,
    length: u64,
}

fn chunks(missing: Missing) -> impl Iterator<Item = Chunk> {
    let segment = missing.segment;
    missing.ranges.into_iter().flat_map(move |range| {
        let positions = range.clone().step_by(CHUNK_BYTES as usize);
        positions.map(move |position| Chunk {
            segment,
            position,
            length: (range.end - position).min(CHUNK_BYTES),
        })
    })
}

struct OutgoingSnapshot {
    index: u64,
    snapshot: Arc<Snapshot>,
    replica: ReplicaId,
    used: Instant,
    /// When the leader's shard was last notified.
    notified_at: Instant,
}

/// The snapshots that this broker sends.
pub(crate) struct OutgoingSnapshots {
    in_progress: Mutex<HashMap<(u64, NodeId), OutgoingSnapshot>>,
    /// The earliest time at which the next byte may be sent.
    next: Mutex<Instant>,
    bytes_per_second: u64,
    /// The rate that replaces `bytes_per_second` during a throttled reassignment.
    pub(crate) throttled_rate: Mutex<Option<u64>>,
    metrics: Arc<Metrics>,
}

impl OutgoingSnapshots {
    pub(crate) fn new(bytes_per_second: u64, metrics: Arc<Metrics>) -> OutgoingSnapshots {
        OutgoingSnapshots {
            metrics,
            in_progress: Mutex::default(),
            next: Mutex::new(Instant::now()),
            throttled_rate: Mutex::default(),
            bytes_per_second: bytes_per_second.max(1),
        }
    }

    /// Handles a follower's snapshot request.
    ///
    /// # Errors
    /// `NOT_LEADER` if the snapshot no longer exists, `OVERLOADED`, or any read error.
    pub(crate) async fn respond(
        &self,
        log: Arc<RaftLog>,
        request: pb::SnapshotRequest,
    ) -> Result<pb::SnapshotResponse, ApiError> {
        let key = (request.group, request.to);
        if request.ended.is_some() {
            if request.lacks_space {
                log.prefer_entries();
            }
            self.in_progress.lock().remove(&key);
            return Ok(pb::SnapshotResponse::default());
        }
        let Some(segment) = request.segment else {
            let index = match (request.further, request.newest) {
                (Some(true), _) => boundary_after(&log, request.index).await,
                (_, Some(true)) => latest_boundary(&log).await,
                _ => Some(request.index),
            };
            let Some(index) = index else {
                return Ok(pb::SnapshotResponse::default());
            };
            let snapshot = self.begin(key, log, index).await?;
            return Ok(pb::SnapshotResponse {
                manifest: Some(encode_manifest(snapshot.manifest())),
                ..pb::SnapshotResponse::default()
            });
        };
        let snapshot = {
            let mut in_progress = self.in_progress.lock();
            let send = in_progress.get_mut(&key);
            let send = send.filter(|send| send.index == request.index);
            let send = send.ok_or_else(snapshot_unavailable)?;
            send.used = Instant::now();
            Arc::clone(&send.snapshot)
        };
        let length = u64::from(request.length).min(self.chunk_bytes());
        self.throttle(length).await;
        let read = tokio::task::spawn_blocking(move || {
            snapshot.read(segment as usize, request.position, length as usize)
        });
        let data = read.await.map_err(|_| api_errors::task_ended())?;
        let data = data.map_err(|error| api_errors::from_storage(&error))?;
        Ok(pb::SnapshotResponse {
            data: data.into(),
            ..pb::SnapshotResponse::default()
        })
    }

    async fn begin(
        &self,
        key: (u64, NodeId),
        log: Arc<RaftLog>,
        index: u64,
    ) -> Result<Arc<Snapshot>, ApiError> {
        {
            let mut in_progress = self.in_progress.lock();
            // When a transfer restarts, release the previous transfer first.
            in_progress.remove(&key);
            if in_progress.len() >= OUTGOING_SNAPSHOTS_MAX {
                return Err(ApiError::new(
                    Reason::Overloaded,
                    "this broker has reached its limit of concurrent snapshot transfers",
                ));
            }
        }
        let replica = log.spec().replica;
        let taken = tokio::task::spawn_blocking(move || Snapshot::take(&log, index));
        let taken = taken.await.map_err(|_| api_errors::task_ended())?;
        let snapshot = taken
            .map_err(|error| api_errors::from_storage(&error))?
            .ok_or_else(snapshot_unavailable)?;
        let snapshot = Arc::new(snapshot);
        let send = OutgoingSnapshot {
            index,
            snapshot: Arc::clone(&snapshot),
            replica,
            used: Instant::now(),
            notified_at: Instant::now(),
        };
        self.in_progress.lock().insert(key, send);
        Ok(snapshot)
    }

    fn rate(&self) -> u64 {
        self.throttled_rate.lock().unwrap_or(self.bytes_per_second)
    }

    /// The most that one response may contain. The follower requests the rest again.
    fn chunk_bytes(&self) -> u64 {
        let waiting = self.in_progress.lock().len().max(1) * CHUNKS_IN_FLIGHT;
        let share = self.rate().saturating_mul(WAIT_MAX.as_secs()) / waiting as u64;
        share.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES)
    }

    /// Waits until the rate limit allows sending `bytes`.
    pub(crate) async fn throttle(&self, bytes: u64) {
        let rate = self.rate();
        let at = {
            let mut next = self.next.lock();
            let now = Instant::now();
            // Allow a burst to make up for idle time between requests.
            let at = (*next).max(now.checked_sub(SLACK_MAX).unwrap_or(now));
            *next = at + Duration::from_secs_f64(bytes as f64 / rate as f64);
            at
        };
        let wait = at.saturating_duration_since(Instant::now());
        self.metrics.throttled_transfer(wait);
        tokio::time::sleep(wait).await;
    }

    /// Whether it is time to notify the leader's shard that this snapshot transfer is still active.
    pub(crate) fn should_notify(&self, group: u64, to: NodeId) -> bool {
        let mut in_progress = self.in_progress.lock();
        let send = in_progress.get_mut(&(group, to));
        let due = send.filter(|send| send.notified_at.elapsed() > NOTIFY_INTERVAL);
        due.map(|send| send.notified_at = Instant::now()).is_some()
    }

    /// Releases abandoned transfers and returns the replicas that may get a new offer.
    pub(crate) fn sweep(&self) -> Vec<(ReplicaId, NodeId)> {
        let mut abandoned = Vec::new();
        self.in_progress.lock().retain(|(_, node), send| {
            let silent = send.used.elapsed() > IDLE_TIMEOUT;
            if silent {
                abandoned.push((send.replica, *node));
            }
            !silent
        });
        abandoned
    }
}

/// Creates a segment boundary after `index`, if that adds enough data to the snapshot.
async fn boundary_after(log: &Arc<RaftLog>, index: u64) -> Option<u64> {
    if log.segments().bytes_from(index + 1) < CATCH_UP_THRESHOLD_BYTES {
        return None;
    }
    latest_boundary(log)
        .await
        .filter(|boundary| *boundary > index)
}

/// Returns a segment boundary at the commit index if one can be created in time. Otherwise returns
/// the latest existing boundary.
async fn latest_boundary(log: &Arc<RaftLog>) -> Option<u64> {
    let committed = log.commit_index();
    log.close_active(committed)
        .inspect_err(|error| tracing::debug!(%error, "closing the active segment for a snapshot"))
        .ok()?;
    let until = Instant::now() + SEAL_TIMEOUT;
    loop {
        let boundary = log.boundary().map(|boundary| boundary.index);
        if boundary.is_some_and(|boundary| boundary >= committed) || Instant::now() > until {
            return boundary;
        }
        tokio::time::sleep(SEAL_POLL_INTERVAL).await;
    }
}

fn snapshot_unavailable() -> ApiError {
    ApiError::new(Reason::NotLeader, "the snapshot is no longer available")
}

fn encode_position(position: &EntryPosition) -> pb::EntryPlace {
    pb::EntryPlace {
        index: position.index,
        term: position.term,
        chain: position.chain,
        next_offset: position.next_offset,
        time_ms: position.time_ms,
    }
}

fn decode_position(position: &pb::EntryPlace) -> EntryPosition {
    EntryPosition {
        index: position.index,
        term: position.term,
        chain: position.chain,
        next_offset: position.next_offset,
        time_ms: position.time_ms,
    }
}

fn encode_manifest(manifest: &SnapshotManifest) -> pb::SnapshotManifest {
    let segment = |segment: &SegmentManifest| pb::SnapshotSegment {
        first: Some(encode_position(&segment.first)),
        last: Some(encode_position(&segment.last)),
        frames_end: segment.frames_end,
        footer_length: segment.footer_len,
        footer_crc: segment.footer_crc,
        kept: segment.kind.chain(),
    };
    pb::SnapshotManifest {
        topic_id: id_bytes(manifest.topic),
        partition: manifest.partition,
        log_start: manifest.log_start,
        membership_index: manifest.membership_index,
        membership: manifest.membership.clone(),
        compaction: manifest.compaction.encode(),
        tier: manifest.tier.encode(),
        segments: manifest.segments.iter().map(segment).collect(),
    }
}

/// Converts a snapshot manifest from its wire form. The log validates the contents.
fn decode_manifest(manifest: &pb::SnapshotManifest) -> Option<SnapshotManifest> {
    let segment = |segment: &pb::SnapshotSegment| {
        Some(SegmentManifest {
            first: decode_position(segment.first.as_ref()?),
            last: decode_position(segment.last.as_ref()?),
            frames_end: segment.frames_end,
            footer_len: segment.footer_length,
            footer_crc: segment.footer_crc,
            kind: SegmentKind::from_chain(segment.kept),
        })
    };
    Some(SnapshotManifest {
        topic: Uuid::from_slice(&manifest.topic_id).ok()?,
        partition: manifest.partition,
        log_start: manifest.log_start,
        membership_index: manifest.membership_index,
        membership: manifest.membership.clone(),
        compaction: CompactionState::decode(&manifest.compaction)?,
        tier: TierState::decode(&manifest.tier)?,
        segments: manifest
            .segments
            .iter()
            .map(segment)
            .collect::<Option<_>>()?,
    })
}
