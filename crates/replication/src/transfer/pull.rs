//! The receiver of a snapshot.
//!
//! Invariant: staged segments outlast an error of the sender or the network, unless waiting could
//! delay commits. The transfer resumes with the same sender, even if it no longer leads, because other
//! replicas may have divided the entries into different segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use timberline_base::api_errors;
use timberline_consensus::{ConfigEntry, NodeId, SnapshotMark};
use timberline_peer::SegmentConnection;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_storage::{
    Error as StorageError, Install, Missing, Obsolete, RaftLog, SnapshotManifest,
};

use super::manifest::decode_manifest;
use super::{CHUNK_BYTES, CHUNKS_IN_FLIGHT};
use crate::leadership::Topology;

/// Maximum number of newer snapshots that a follower requests. Each has less new data than the
/// previous one, unless writes outpace the network or a disk.
const NEWER_SNAPSHOTS_MAX: usize = 64;
/// After an error, a transfer is retried for as long as it has been running, up to this limit.
const RETRY_TIME_MAX: Duration = Duration::from_mins(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often a follower checks whether a checkpoint has freed enough space, and the interval.
const ROOM_CHECKS: usize = 10;
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// What a transfer has received so far.
struct Staged {
    install: Option<Install>,
    /// When data last arrived.
    received_at: Instant,
}

impl Staged {
    /// Runs blocking work. A local error drops the staged segments, since it may be a lack of space.
    async fn change(
        &mut self,
        work: impl FnOnce(&mut Install) -> Result<(), StorageError> + Send + 'static,
    ) -> Result<&Install, ApiError> {
        let mut install = self.install.take().ok_or_else(api_errors::task_ended)?;
        let changed =
            timberline_runtime::spawn_blocking(move || match install.log().is_removed() {
                true => Err(StorageError::Refused("the replica was removed".into())),
                false => work(&mut install).map(|()| install),
            });
        let changed = changed.await.map_err(|_| api_errors::task_ended())?;
        Ok(self
            .install
            .insert(changed.map_err(|error| api_errors::from_storage(&error))?))
    }
}

/// What a follower needs to pull a snapshot.
pub struct Pull {
    pub topology: Arc<Topology>,
    pub log: Arc<RaftLog>,
    /// The leader's broker and replica.
    pub broker: i32,
    pub from: NodeId,
    /// The local replica.
    pub node: NodeId,
    pub tag: u64,
    pub mark: SnapshotMark,
}

impl Pull {
    /// Pulls and stages the snapshot. Returns `None` on failure.
    pub async fn run(mut self) -> Option<Box<Install>> {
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
    pub async fn replace(mut self) -> Result<(), ApiError> {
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
        let started = Instant::now();
        let mut staged = Staged {
            install: None,
            received_at: started,
        };
        loop {
            let attempted_at = Instant::now();
            let Err(error) = self.attempt(&mut staged).await else {
                return staged.install.ok_or_else(api_errors::task_ended);
            };
            let has_progressed = staged.received_at > attempted_at;
            let is_refused = error.reason == Some(Reason::NotLeader) && !has_progressed;
            let is_late =
                staged.received_at.elapsed() > (staged.received_at - started).min(RETRY_TIME_MAX);
            let may_wait = staged
                .install
                .as_ref()
                .is_some_and(|install| self.may_wait(install));
            if !may_wait || is_refused || is_late && !has_progressed {
                // The log accepts another snapshot only once the staged files are deleted.
                let _ = timberline_runtime::spawn_blocking(move || drop(staged)).await;
                return Err(error);
            }
            if has_progressed {
                tracing::warn!(replica = %self.log.spec().replica, %error, "a snapshot transfer was interrupted and will resume");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends a request, which fails as soon as the sender stops sending heartbeats.
    async fn send(
        &self,
        segments: &SegmentConnection,
        request: pb::SnapshotRequest,
    ) -> Result<pb::SnapshotResponse, ApiError> {
        let is_live = || self.topology.is_live(self.broker);
        let lost = async {
            while is_live() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            response = segments.request(request) => response,
            () = lost, if is_live() => Err(ApiError::new(Reason::PeerUnreachable, "the sender of the snapshot is offline")),
        }
    }

    /// A voter does not wait for a sender that is down, because the next leader may need it to commit.
    fn may_wait(&self, install: &Install) -> bool {
        let entry = ConfigEntry::decode(&install.manifest().membership);
        entry.is_ok_and(|entry| !entry.result.is_voter(self.node))
            || self.topology.usable_brokers().contains(&self.broker)
    }

    async fn attempt(&mut self, staged: &mut Staged) -> Result<(), ApiError> {
        let peers = self.topology.peers().ok_or_else(api_errors::task_ended)?;
        let segments = &peers.segments(self.broker).await?;
        let manifest = self.manifest(segments, staged.install.is_some()).await?;
        self.mark.index = manifest.last().index;
        if staged.install.is_some() {
            staged.change(|install| install.resume(manifest)).await?;
        } else {
            let install = Install::begin(&self.log, manifest)
                .map_err(|error| api_errors::from_storage(&error))?;
            self.make_room(segments, &install).await?;
            staged.install = Some(install);
        }
        self.fetch(segments, staged).await?;
        self.fetch_newer(segments, staged).await?;
        staged.change(Install::finish).await?;
        let ended = self.send(
            segments,
            pb::SnapshotRequest {
                ended: Some(true),
                ..self.request()
            },
        );
        // Ignore errors: the leader detects the end of the transfer anyway.
        let _ = ended.await;
        Ok(())
    }

    /// Requests the offered snapshot. A resumed transfer takes the newest if that one is gone.
    async fn manifest(
        &self,
        segments: &SegmentConnection,
        resumes: bool,
    ) -> Result<SnapshotManifest, ApiError> {
        let request = |newest: bool| {
            self.send(
                segments,
                pb::SnapshotRequest {
                    newest: newest.then_some(true),
                    ..self.request()
                },
            )
        };
        let response = match request(self.mark.index == 0).await {
            Err(error) if resumes && error.reason == Some(Reason::NotLeader) => request(true).await,
            response => response,
        };
        let manifest = response?.manifest.as_ref().and_then(decode_manifest);
        manifest
            .ok_or_else(|| ApiError::new(Reason::MalformedMessage, "the snapshot has no manifest"))
    }

    /// Fetches what was written during the transfer as segments too. Replicating it as entries costs
    /// the leader far more.
    async fn fetch_newer(
        &mut self,
        segments: &SegmentConnection,
        staged: &mut Staged,
    ) -> Result<(), ApiError> {
        let mut previous = u64::MAX;
        for _ in 0..NEWER_SNAPSHOTS_MAX {
            let further = self.send(
                segments,
                pb::SnapshotRequest {
                    further: Some(true),
                    ..self.request()
                },
            );
            let response = further.await.ok().and_then(|response| response.manifest);
            let manifest = response.as_ref().and_then(decode_manifest);
            let Some(manifest) = manifest.filter(|at| at.last().index > self.mark.index) else {
                break;
            };
            self.mark.index = manifest.last().index;
            let install = staged.change(|install| install.resume(manifest)).await?;
            let (missing, total) = (install.missing_bytes(), install.total_bytes());
            self.fetch(segments, staged).await?;
            // If a larger part were left, the leader might offer the whole log again.
            if missing >= std::mem::replace(&mut previous, missing) && missing < total / 4 {
                break;
            }
        }
        Ok(())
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
        };
        for _ in 0..ROOM_CHECKS {
            let log = Arc::clone(&self.log);
            let fits = timberline_runtime::spawn_blocking(move || {
                let fits = log.admit_snapshot(wanted);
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
        self.send(segments, ended).await?;
        Err(api_errors::from_storage(&StorageError::StorageFull {
            wanted,
        }))
    }

    /// Stages all missing data. Requests are pipelined so that latency does not limit throughput.
    async fn fetch(
        &self,
        segments: &SegmentConnection,
        staged: &mut Staged,
    ) -> Result<(), ApiError> {
        let (missing, delivered) = (
            staged.install.as_ref().map(Install::missing),
            &AtomicU32::new(0),
        );
        let requests = missing.unwrap_or_default().into_iter().flat_map(chunks);
        let requests = requests
            .map(|chunk| self.fetch_chunk(segments, chunk, delivered.load(Ordering::Relaxed)));
        let mut pending = futures::stream::iter(requests).buffered(CHUNKS_IN_FLIGHT);
        while let Some(received) = pending.next().await {
            let ((chunk, data, is_urgent), budget) = (received?, Arc::clone(self.log.budget()));
            staged.received_at = Instant::now();
            let written = staged.change(move |install| {
                let mut write = || install.write(chunk.segment, chunk.position, &data);
                if is_urgent {
                    write()
                } else {
                    budget.run(write)
                }
            });
            delivered.store(written.await?.delivered() as u32, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns a whole chunk, which a sender with a low rate delivers in parts, and whether it is urgent.
    async fn fetch_chunk(
        &self,
        segments: &SegmentConnection,
        chunk: Chunk,
        delivered: u32,
    ) -> Result<(Chunk, Bytes, bool), ApiError> {
        let mut data = Bytes::new();
        loop {
            let response = self.send(
                segments,
                pb::SnapshotRequest {
                    segment: Some(chunk.segment as u32),
                    position: chunk.position + data.len() as u64,
                    length: (chunk.length - data.len() as u64) as u32,
                    delivered,
                    ..self.request()
                },
            );
            let response = response.await?;
            if response.data.is_empty() {
                return Err(ApiError::new(
                    Reason::MalformedMessage,
                    "received an empty snapshot chunk",
                ));
            }
            data = if data.is_empty() {
                response.data
            } else {
                [data, response.data].concat().into()
            };
            if data.len() as u64 >= chunk.length {
                return Ok((chunk, data, response.is_urgent));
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
