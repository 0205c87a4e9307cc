//! ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use futures::future::join_all;
use timberline_kafka::Code;
use timberline_kafka::messages::{delete_records, list_offsets, offset_for_leader_epoch};
use timberline_proto::error::ApiError;
use timberline_proto::v1::{
    ListOffsetsItem, ListOffsetsRequest, TrimPartition, TrimTopicRequest, list_offsets_item::At,
};

use super::cluster::named;
use super::response::HandlerResult;
use super::{Client, error};
use crate::kafka::lists::{change_each, read_each};

/// The `read_committed` isolation level.
const READ_COMMITTED: i8 = 1;
/// The first version of ListOffsets whose clients know `OFFSET_NOT_AVAILABLE`.
const OFFSET_NOT_AVAILABLE_VERSION: i16 = 5;
/// Sentinel timestamps.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const LARGEST_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;
/// Each sentinel timestamp with the first version that supports it.
const SENTINELS: [(i64, i16); 6] = [
    (LATEST, 1),
    (EARLIEST, 1),
    (LARGEST_TIMESTAMP, 7),
    (EARLIEST_LOCAL, 8),
    (LATEST_TIERED, 9),
    (EARLIEST_PENDING_UPLOAD, 11),
];

fn is_known(time: i64, version: i16) -> bool {
    let mut sentinels = SENTINELS.iter();
    time >= 0 || sentinels.any(|(sentinel, from)| *sentinel == time && version >= *from)
}

/// The error for a client whose leader epoch is not the current one.
fn epoch_mismatch(client: &Client, topic: &str, partition: i32, known: i32) -> Option<Code> {
    if known < 0 {
        return None;
    }
    let epoch = client.session.leader_epoch(topic, partition)?;
    error::leader_epoch_code(known, epoch)
}

fn is_by_time(timestamp: i64) -> bool {
    timestamp >= 0 || timestamp == LARGEST_TIMESTAMP
}

pub(super) async fn list(
    client: &Client,
    request: list_offsets::Request,
    version: i16,
) -> HandlerResult<list_offsets::Response> {
    let read_committed = request.isolation_level == READ_COMMITTED;
    let needs_bound = |timestamp| read_committed && is_by_time(timestamp);
    let mut items = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let item = |at| ListOffsetsItem {
                topic: Some(named(&topic.name)),
                partition: partition.partition_index,
                at: Some(at),
            };
            items.push(item(match partition.timestamp {
                LATEST if read_committed => At::Stable(true),
                LATEST => At::Latest(true),
                EARLIEST_LOCAL => At::EarliestLocal(true),
                LATEST_TIERED => At::LatestTiered(true),
                EARLIEST_PENDING_UPLOAD => At::EarliestPendingUpload(true),
                EARLIEST => At::Earliest(true),
                LARGEST_TIMESTAMP => At::NewestTime(true),
                time => At::TimestampMs(time),
            }));
            if needs_bound(partition.timestamp) {
                items.push(item(At::Stable(true)));
            }
        }
    }
    let results = client.session.call(ListOffsetsRequest { items }).await;
    let mut results = results.map(|response| response.results.into_iter());
    let mut next_result = || {
        let results = results
            .as_mut()
            .map_err(|cause| list_code(cause, version))?;
        let result = results.next().unwrap_or_default();
        match &result.error {
            Some(error) => Err(list_code(&ApiError::from_item(error), version)),
            None => Ok(result),
        }
    };
    let mut look_up = |topic: &str, partition: &list_offsets::ListOffsetsPartition| {
        let (index, timestamp) = (partition.partition_index, partition.timestamp);
        let (found, bound) = (next_result(), needs_bound(timestamp).then(&mut next_result));
        if !is_known(timestamp, version) {
            return Err(Code::UnsupportedVersion);
        }
        let (found, bound) = (found?, bound.transpose()?);
        if let Some(code) = epoch_mismatch(client, topic, index, partition.current_leader_epoch) {
            return Err(code);
        }
        let has_no_match = is_by_time(timestamp) && found.timestamp_ms.is_none()
            || bound.is_some_and(|stable| found.offset >= stable.offset)
            || found.offset < 0;
        Ok((!has_no_match).then_some(found))
    };
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let mut response = list_offsets::ListOffsetsPartitionResponse {
                partition_index: partition.partition_index,
                ..Default::default()
            };
            match look_up(&topic.name, partition) {
                Ok(Some(found)) => {
                    response.offset = found.offset;
                    response.timestamp = found.timestamp_ms.unwrap_or(-1);
                    response.leader_epoch = found.leader_epoch;
                }
                Ok(None) => {}
                Err(code) => response.error_code = code.number(),
            }
            response
        });
        list_offsets::ListOffsetsTopicResponse {
            partitions: partitions.collect(),
            name: topic.name,
        }
    });
    Ok(list_offsets::Response {
        topics: topics.collect(),
        ..list_offsets::Response::default()
    })
}

fn list_code(cause: &ApiError, version: i16) -> Code {
    match error::lookup_code(cause) {
        Code::OffsetNotAvailable if version < OFFSET_NOT_AVAILABLE_VERSION => {
            Code::LeaderNotAvailable
        }
        code => code,
    }
}

/// Returns the end offset of a leader epoch, which clients use to detect log truncation.
pub(super) async fn for_epoch(
    client: &Client,
    request: offset_for_leader_epoch::Request,
    _: i16,
) -> HandlerResult<offset_for_leader_epoch::Response> {
    let mut response = offset_for_leader_epoch::Response::default();
    let results = read_each(request.topics, |topic| async move {
        let lookups = topic.partitions.iter().map(|wanted| {
            let (number, epoch) = (wanted.partition, wanted.leader_epoch);
            client.session.end_of_epoch(&topic.topic, number, epoch)
        });
        let ends = join_all(lookups).await;
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (wanted, end) in topic.partitions.iter().zip(ends) {
            let mut entry = offset_for_leader_epoch::EpochEndOffset {
                partition: wanted.partition,
                ..Default::default()
            };
            match end {
                Ok(Some(end)) => {
                    entry.leader_epoch = end.epoch;
                    entry.end_offset = end.offset;
                }
                Ok(None) => {}
                Err(cause) => entry.error_code = list_code(&cause, 0).number(),
            }
            let known = wanted.current_leader_epoch;
            if entry.error_code == 0
                && let Some(code) = epoch_mismatch(client, &topic.topic, wanted.partition, known)
            {
                entry = offset_for_leader_epoch::EpochEndOffset {
                    partition: wanted.partition,
                    error_code: code.number(),
                    ..Default::default()
                };
            }
            partitions.push(entry);
        }
        offset_for_leader_epoch::OffsetForLeaderTopicResult {
            topic: topic.topic,
            partitions,
        }
    });
    response.topics = results.await;
    Ok(response)
}

pub(super) async fn delete_records(
    client: &Client,
    request: delete_records::Request,
    _: i16,
) -> HandlerResult<delete_records::Response> {
    let mut response = delete_records::Response::default();
    let results = change_each(
        request.topics,
        |topic| topic.name.clone(),
        |topic| async move {
            let partitions = topic.partitions.iter().map(|entry| TrimPartition {
                partition: entry.partition_index,
                // -1 deletes all records.
                before_offset: (entry.offset != -1).then_some(entry.offset),
            });
            // As in Kafka, records cannot be deleted from a topic whose only cleanup policy is
            // compaction. Other errors take precedence.
            let is_protected = client.session.is_compact_only(&topic.name);
            let trim = TrimTopicRequest {
                validate_only: is_protected,
                topic: Some(named(&topic.name)),
                partitions: partitions.collect(),
                ..TrimTopicRequest::default()
            };
            let trimmed = client.session.call(trim).await;
            let partitions = topic.partitions.iter().enumerate().map(|(at, entry)| {
                let result = trimmed.as_ref().map(|done| done.results.get(at));
                let (code, start) = match result {
                    Ok(Some(result)) => {
                        let cause = result.error.as_ref().map(ApiError::from_item);
                        let code = cause.map_or(Code::None, |cause| error::code(&cause));
                        (code, result.log_start_offset)
                    }
                    Ok(None) => (Code::UnknownServerError, -1),
                    Err(cause) => (error::code(cause), -1),
                };
                let code = match code {
                    Code::None | Code::OffsetOutOfRange if is_protected => Code::PolicyViolation,
                    code => code,
                }
                .number();
                delete_records::DeleteRecordsPartitionResult {
                    partition_index: entry.partition_index,
                    low_watermark: if code == 0 { start } else { -1 },
                    error_code: code,
                }
            });
            let partitions = partitions.collect();
            delete_records::DeleteRecordsTopicResult {
                name: topic.name,
                partitions,
            }
        },
    );
    response.topics = results.await;
    Ok(response)
}
