//! Fetches batches by offset from a peer, to repair the compacted part of a log, which no longer
//! has Raft entries.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use timberline_base::api_errors;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_state::metadata::table::id_bytes;
use timberline_storage::{CompactionReport, FrameHeader, RaftLog, Repair};
use uuid::Uuid;

use super::frames::{RESPONSE_TIMEOUT, chunk_of, take_frame};
use super::{blocking, partition_of, read_for_peer, still_damaged};
use crate::compaction::reports::{report_from, report_to};

/// Replaces damaged segments that start below an offset, and returns the number of bytes received.
/// Each chunk is fetched from the first broker that can supply it.
pub(super) async fn repair(
    topology: &Topology,
    log: &Arc<RaftLog>,
    below: i64,
    others: &[i32],
) -> Result<u64, ApiError> {
    let damaged = Arc::clone(log);
    let Some(mut repair) = blocking(move || Ok(Repair::begin(&damaged, below))).await? else {
        return Ok(0);
    };
    let (mut bytes, mut consecutive_rejections) = (0, 0);
    let mut brokers = others.iter().cycle().peekable();
    while let (Some(wanted), Some(&&broker)) = (repair.missing_offsets(), brokers.peek()) {
        let from = wanted.start;
        let taken = match fetch(topology, broker, log, wanted).await {
            Ok((source, frames)) => {
                bytes += frames
                    .iter()
                    .map(|(header, _)| header.frame_len())
                    .sum::<u64>();
                let taken;
                (taken, repair) =
                    blocking(move || Ok((repair.apply_response(&source, &frames), repair))).await?;
                taken.map_err(|error| still_damaged(&error.to_string()))
            }
            Err(error) => Err(error),
        };
        let Err(error) = taken else {
            consecutive_rejections = 0;
            continue;
        };
        consecutive_rejections += 1;
        let failed_locally = repair
            .missing_offsets()
            .is_some_and(|again| again.start < from);
        if failed_locally || consecutive_rejections == others.len() {
            return Err(error);
        }
        brokers.next();
    }
    Ok(bytes)
}

/// Fetches at least one batch, if any exists.
async fn fetch(
    topology: &Topology,
    broker: i32,
    log: &RaftLog,
    offsets: Range<i64>,
) -> Result<(CompactionReport, Vec<(FrameHeader, Bytes)>), ApiError> {
    let malformed = |message: &str| ApiError::new(Reason::MalformedMessage, message);
    let peers = topology.peers().ok_or_else(api_errors::task_ended)?;
    let (topic, partition) = partition_of(log);
    let (mut part, mut frames) = (BytesMut::new(), Vec::new());
    loop {
        let request = pb::RepairBatchesRequest {
            topic_id: id_bytes(topic),
            partition,
            from_offset: offsets.start,
            to_offset: offsets.end,
            skip: part.len() as u64,
        };
        let response = peers
            .call(broker, &calls::BATCHES, &request, RESPONSE_TIMEOUT)
            .await?;
        let source = response
            .report
            .as_ref()
            .and_then(report_from)
            .ok_or_else(|| malformed("the response has no compaction report"))?;
        if response.data.is_empty() && !part.is_empty() {
            return Err(still_damaged("a batch was compacted during its transfer"));
        }
        part.extend_from_slice(&response.data);
        while let Some(frame) = take_frame(&mut part)? {
            frames.push(frame);
        }
        if response.data.is_empty() || !frames.is_empty() {
            return Ok((source, frames));
        }
    }
}

/// Serves batches to a broker that is repairing its replica.
///
/// # Errors
/// `NOT_LEADER` or `NO_LEADER` if this broker does not host the replica, or any read error.
pub async fn respond(
    topology: &Topology,
    wanted: pb::RepairBatchesRequest,
) -> Result<pb::RepairBatchesResponse, ApiError> {
    let topic = Uuid::from_slice(&wanted.topic_id)
        .map_err(|_| ApiError::invalid("topic_id", "a topic ID must be 16 bytes long"))?;
    let hosted = topology.hosted(topic, wanted.partition);
    let hosted = hosted.ok_or_else(|| topology.not_leader(topic, wanted.partition, None))?;
    read_for_peer(Arc::clone(&hosted.log), move || {
        let (report, frames) =
            Repair::batches_for_repair(&hosted.log, wanted.from_offset..wanted.to_offset)?;
        Ok(pb::RepairBatchesResponse {
            data: chunk_of(&frames, wanted.skip),
            report: Some(report_to(&report)),
        })
    })
    .await
}
