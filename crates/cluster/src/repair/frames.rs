//! Fetches frames by index from a peer, in chunks.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use timberline_base::api_errors;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{FRAME_HEADER_LEN, FrameHeader, FramesOutcome, RaftLog};
use uuid::Uuid;

use super::read_for_peer;

/// Maximum bytes per response.
const CHUNK_BYTES: usize = 1 << 20;
/// Response timeout, which allows for throttling by `cluster.transfer_rate`.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of one response.
pub(super) struct FetchedFrames {
    pub(super) frames: Vec<(FrameHeader, Bytes)>,
    pub(super) commit_index: u64,
    pub(super) last_index: u64,
}

/// Fetches a partition's frames from one broker and buffers a partially received frame.
pub(super) struct FrameFetcher<'a> {
    topology: &'a Topology,
    broker: i32,
    partition: (Uuid, i32),
    leader_term: Option<u64>,
    partial_frame: BytesMut,
}

impl<'a> FrameFetcher<'a> {
    pub(super) fn new(
        topology: &'a Topology,
        broker: i32,
        topic_partition: (Uuid, i32),
        leader_term: Option<u64>,
    ) -> FrameFetcher<'a> {
        FrameFetcher {
            topology,
            broker,
            partition: topic_partition,
            leader_term,
            partial_frame: BytesMut::new(),
        }
    }

    /// Fetches at least one frame starting at `from`, unless the peer's log ends earlier.
    ///
    /// # Errors
    /// The request's error; `MALFORMED_MESSAGE`; `OFFSET_OUT_OF_RANGE` if the peer's log starts
    /// after `from`.
    pub(super) async fn fetch(&mut self, from: u64, to: u64) -> Result<FetchedFrames, ApiError> {
        let malformed = |message: &str| ApiError::new(Reason::MalformedMessage, message);
        let peers = self.topology.peers().ok_or_else(api_errors::task_ended)?;
        self.partial_frame.clear();
        loop {
            let request = pb::FramesRequest {
                topic_id: id_bytes(self.partition.0),
                partition: self.partition.1,
                from,
                to,
                skip: self.partial_frame.len() as u64,
                leader_term: self.leader_term,
            };
            let response = peers
                .call(self.broker, &calls::FRAMES, &request, RESPONSE_TIMEOUT)
                .await?;
            if response.first_index > from {
                let message =
                    "the missing entries were trimmed, compacted or replaced by a snapshot";
                return Err(ApiError::new(Reason::OffsetOutOfRange, message));
            }
            let ended = response.data.is_empty();
            if ended && from <= response.last_index {
                return Err(malformed("the response has no frames"));
            }
            self.partial_frame.extend_from_slice(&response.data);
            let mut frames = Vec::new();
            while let Some(frame) = take_frame(&mut self.partial_frame)? {
                frames.push(frame);
            }
            if ended || !frames.is_empty() {
                return Ok(FetchedFrames {
                    frames,
                    commit_index: response.commit_index,
                    last_index: response.last_index,
                });
            }
        }
    }
}

/// Takes the first frame from the buffer, if it is complete. The receiving log validates its
/// contents.
pub(super) fn take_frame(data: &mut BytesMut) -> Result<Option<(FrameHeader, Bytes)>, ApiError> {
    if data.len() < FRAME_HEADER_LEN {
        return Ok(None);
    }
    let header = FrameHeader::decode(data)
        .map_err(|fault| ApiError::new(Reason::MalformedMessage, fault.to_string()))?;
    let len = header.payload_len as usize;
    if data.len() < FRAME_HEADER_LEN + len {
        return Ok(None);
    }
    data.advance(FRAME_HEADER_LEN);
    Ok(Some((header, data.split_to(len).freeze())))
}

/// Serves entries to a broker whose replica is missing them.
///
/// # Errors
/// `NOT_LEADER` or `NO_LEADER` if this broker does not host the replica, or is not the leader when
/// the request requires one. Also any read error.
pub async fn handle_request(
    topology: &Topology,
    wanted: pb::FramesRequest,
) -> Result<pb::FramesResponse, ApiError> {
    let topic = Uuid::from_slice(&wanted.topic_id)
        .map_err(|_| ApiError::invalid("topic_id", "a topic ID must be 16 bytes long"))?;
    let elsewhere = || topology.not_leader(topic, wanted.partition, None);
    let hosted = topology.hosted(topic, wanted.partition);
    let hosted = hosted.ok_or_else(elsewhere)?;
    if let Some(term) = wanted.leader_term {
        let leadership = hosted.leader_state();
        if !(leadership.is_local && leadership.committed_in_term && leadership.term >= term) {
            return Err(elsewhere());
        }
    }
    // A replica that lost the tail of its own log cannot supply that tail to another replica.
    if wanted.to == u64::MAX && hosted.log.broken().is_some() {
        return Err(elsewhere());
    }
    let log = Arc::clone(&hosted.log);
    read_for_peer(log.clone(), move || read(&log, &wanted)).await
}

/// Reads the requested frames, blocking the thread.
fn read(
    log: &Arc<RaftLog>,
    wanted: &pb::FramesRequest,
) -> Result<pb::FramesResponse, timberline_storage::Error> {
    let (commit_index, last_index) = (log.commit_index(), log.last_index());
    let first_index = log.first_index();
    if wanted.from < first_index {
        return Ok(pb::FramesResponse {
            commit_index,
            last_index,
            first_index,
            ..pb::FramesResponse::default()
        });
    }
    let mut data = Bytes::new();
    let to = wanted.to.min(last_index);
    while wanted.from <= to && data.is_empty() {
        match log.frames(wanted.from, to, CHUNK_BYTES)? {
            FramesOutcome::Cold(cold) => cold.run()?,
            FramesOutcome::Frames(frames) => {
                data = chunk_of(&frames, wanted.skip);
                break;
            }
        }
    }
    Ok(pb::FramesResponse {
        data,
        commit_index,
        last_index,
        first_index: 0,
    })
}

/// One chunk of these frames, starting after the bytes that the requester already has.
pub(super) fn chunk_of(frames: &[(FrameHeader, Bytes)], skip: u64) -> Bytes {
    let mut data = BytesMut::new();
    for (header, payload) in frames {
        data.put_slice(&header.encode());
        data.put_slice(payload);
    }
    data.advance(skip.min(data.len() as u64) as usize);
    data.truncate(CHUNK_BYTES);
    data.freeze()
}
