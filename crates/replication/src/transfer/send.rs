//! The sender of snapshots.
//!
//! Invariants:
//! - A segment is pinned until the follower has stored it, or the transfer ends or times out.
//! - As many bytes as producers write bypass the throttle, after the first snapshot or once retention
//!   overtakes it. Each further snapshot is therefore smaller, whatever the rate.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_base::api_errors;
use timberline_consensus::{ConfigEntry, NodeId};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_runtime::sync::Mutex;
use timberline_storage::{RaftLog, ReplicaId, SegmentManifest, Snapshot};

use super::manifest::encode_manifest;
use super::{CHUNK_BYTES, CHUNKS_IN_FLIGHT};
use crate::throttle::Throttle;

/// At a low rate, chunks shrink down to this size, so that a request waits for about `WAIT_MAX`.
const CHUNK_BYTES_MIN: u64 = 4 << 10;
const WAIT_MAX: Duration = Duration::from_secs(4);
/// A snapshot transfer is abandoned if the follower sends no request for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval for notifying the leader's shard that a snapshot transfer is still active.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);
/// What follows a snapshot is replicated as entries if it is less than 1/N of the smallest snapshot.
const REMAINDER_DIVISOR: u64 = 8;
/// A commit that takes this long may be waiting for the receiver.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout and poll interval for sealing the active segment.
const SEAL_TIMEOUT: Duration = Duration::from_secs(2);
const SEAL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of concurrent outgoing snapshots. Further requests are rejected, and the
/// followers retry.
const OUTGOING_SNAPSHOTS_MAX: usize = 64;

struct OutgoingSnapshot {
    index: u64,
    snapshot: Arc<Snapshot>,
    /// Held during a read. Concurrent requests would each verify the same uncached range.
    reading: Arc<tokio::sync::Mutex<()>>,
    log: Arc<RaftLog>,
    used: Instant,
    /// When the leader's shard was last notified.
    notified_at: Instant,
    /// The last segment and position that were requested.
    position: Option<(usize, u64)>,
    /// The bytes that have bypassed the throttle.
    bypassed: u64,
    /// Whether the receiver has an earlier snapshot.
    is_further: bool,
    /// The commit index, and when it last advanced or reached the last entry.
    committed: (u64, Instant),
}

impl OutgoingSnapshot {
    /// Whether the next `bytes` bypass the throttle.
    fn is_urgent(&mut self, receiver: NodeId, bytes: u64) -> bool {
        let committed = self.log.commit_index();
        if committed != self.committed.0 || committed == self.log.last_index() {
            self.committed = (committed, Instant::now());
        }
        let is_voter = || {
            ConfigEntry::decode(&self.log.last_membership().1)
                .is_ok_and(|entry| entry.result.is_voter(receiver))
        };
        let segment = self
            .position
            .and_then(|(at, _)| self.snapshot.manifest().segments.get(at));
        let has_expired = segment.is_some_and(|at| {
            at.last.next_offset
                <= self
                    .log
                    .segments()
                    .log_start()
                    .max(self.log.tier().pointer.local_start)
        });
        let bypasses = (self.is_further || has_expired)
            && self.bypassed + bytes <= self.log.bytes_after(self.index);
        self.bypassed += if bypasses { bytes } else { 0 };
        bypasses || self.committed.1.elapsed() >= STALL_TIMEOUT && is_voter()
    }

    fn backlog_bytes(&self) -> Option<u64> {
        let (segment, position) = self.position?;
        let rest = self.snapshot.manifest().segments.iter().skip(segment);
        let unsent = rest
            .map(SegmentManifest::end)
            .sum::<u64>()
            .saturating_sub(position);
        Some(unsent + self.log.bytes_after(self.index))
    }
}

/// The snapshots that this broker sends.
pub struct OutgoingSnapshots {
    in_progress: Mutex<HashMap<(u64, NodeId), OutgoingSnapshot>>,
    throttle: Arc<Throttle>,
}

impl OutgoingSnapshots {
    pub fn new(throttle: &Arc<Throttle>) -> OutgoingSnapshots {
        OutgoingSnapshots {
            in_progress: Mutex::default(),
            throttle: Arc::clone(throttle),
        }
    }

    /// The bytes that each receiver still lacks.
    pub fn backlogs(&self) -> Vec<(NodeId, u64)> {
        let in_progress = self.in_progress.lock();
        in_progress
            .iter()
            .filter_map(|((_, to), send)| Some((*to, send.backlog_bytes()?)))
            .collect()
    }

    /// Handles a follower's snapshot request.
    ///
    /// # Errors
    /// `NOT_LEADER` if the snapshot no longer exists, `OVERLOADED`, or any read error.
    pub async fn respond(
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
            let snapshot = self
                .begin(key, log, index, request.further == Some(true))
                .await?;
            return Ok(pb::SnapshotResponse {
                manifest: Some(encode_manifest(snapshot.manifest())),
                ..pb::SnapshotResponse::default()
            });
        };
        let is_optional = self.throttle.is_optional(request.to);
        let mut length = u64::from(request.length).min(CHUNK_BYTES);
        let (snapshot, reading, is_urgent) = {
            let mut in_progress = self.in_progress.lock();
            let send = in_progress.get_mut(&key);
            let send = send.filter(|send| send.index == request.index);
            let send = send.ok_or_else(snapshot_unavailable)?;
            send.used = Instant::now();
            send.position = Some((segment as usize, request.position));
            (
                Arc::clone(&send.snapshot),
                Arc::clone(&send.reading),
                send.is_urgent(request.to, length),
            )
        };
        if !is_urgent {
            length = length.min(self.chunk_bytes(is_optional));
            self.throttle.wait(length, is_optional).await;
        }
        let _reading = reading.lock().await;
        let read = timberline_runtime::spawn_blocking(move || {
            snapshot.set_delivered(request.delivered as usize);
            let read = || snapshot.read(segment as usize, request.position, length as usize);
            if is_urgent {
                read()
            } else {
                log.budget().run(read)
            }
        });
        let data = read.await.map_err(|_| api_errors::task_ended())?;
        let data = data.map_err(|error| api_errors::from_storage(&error))?;
        Ok(pb::SnapshotResponse {
            data: data.into(),
            is_urgent,
            ..pb::SnapshotResponse::default()
        })
    }

    async fn begin(
        &self,
        key: (u64, NodeId),
        log: Arc<RaftLog>,
        index: u64,
        is_further: bool,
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
        let source = Arc::clone(&log);
        let taken = timberline_runtime::spawn_blocking(move || Snapshot::take(&source, index));
        let taken = taken.await.map_err(|_| api_errors::task_ended())?;
        let snapshot = taken
            .map_err(|error| api_errors::from_storage(&error))?
            .ok_or_else(snapshot_unavailable)?;
        let snapshot = Arc::new(snapshot);
        let send = OutgoingSnapshot {
            index,
            snapshot: Arc::clone(&snapshot),
            reading: Arc::default(),
            position: None,
            bypassed: 0,
            is_further,
            committed: (0, Instant::now()),
            log,
            used: Instant::now(),
            notified_at: Instant::now(),
        };
        self.in_progress.lock().insert(key, send);
        Ok(snapshot)
    }

    /// The most that a throttled response may contain. The follower requests the rest again.
    fn chunk_bytes(&self, is_optional: bool) -> u64 {
        let waiting = self.in_progress.lock().len().max(1) * CHUNKS_IN_FLIGHT;
        let share = self
            .throttle
            .rate(is_optional)
            .saturating_mul(WAIT_MAX.as_secs())
            / waiting as u64;
        share.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES)
    }

    /// Whether it is time to notify the leader's shard that this snapshot transfer is still active.
    pub fn should_notify(&self, group: u64, to: NodeId) -> bool {
        let mut in_progress = self.in_progress.lock();
        let send = in_progress.get_mut(&(group, to));
        let due = send.filter(|send| send.notified_at.elapsed() > NOTIFY_INTERVAL);
        due.map(|send| send.notified_at = Instant::now()).is_some()
    }

    /// Releases abandoned transfers and returns the replicas that may get a new offer.
    pub fn sweep(&self) -> Vec<(ReplicaId, NodeId)> {
        let mut abandoned = Vec::new();
        self.in_progress.lock().retain(|(_, node), send| {
            let silent = send.used.elapsed() > IDLE_TIMEOUT;
            if silent {
                abandoned.push((send.log.spec().replica, *node));
            }
            !silent
        });
        abandoned
    }
}

/// Creates a segment boundary after `index`, if that adds enough data to the snapshot.
async fn boundary_after(log: &Arc<RaftLog>, index: u64) -> Option<u64> {
    if log.segments().bytes_from(index + 1) < log.snapshot_bytes_min() / REMAINDER_DIVISOR {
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
