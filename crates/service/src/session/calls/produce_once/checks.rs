//! Checks individual records against their topic's settings.

use bytes::Bytes;
use timberline_base::api_errors;
use timberline_proto::error::ApiError;
use timberline_proto::v1::{ProduceOnceRequest, ProduceRecord, RecordHeader};
use timberline_record::{Batch, BatchBuilder, BatchHeader, BatchOptions, Header, ProducerStamp};
use timberline_replication::partition::TopicHandle;
use timberline_state::topic::config::TopicConfig;
use timberline_storage::SequenceCheck;

use super::yield_periodically;
use crate::node::Node;
use crate::session::Session;
use crate::session::produce::{batch_limits, check_not_transactional, check_timestamp, too_large};

/// Applies the checks that reject the whole call.
pub(super) async fn check_request(
    session: &Session,
    topic: &TopicHandle,
    stamp: Option<ProducerStamp>,
    request: &ProduceOnceRequest,
) -> Result<(), ApiError> {
    let (node, config) = (&session.node, topic.config.load_full());
    check_keys(node, topic, &request.records)?;
    let mut target = None;
    if !is_duplicate(node, topic, stamp, request) {
        let has_delays = config.delivery.target.is_some() || topic.is_delivery_target();
        if has_delays {
            target = session.target_of(topic)?;
        }
        let now_ms = node.clock.now_ms();
        for (at, record) in request.records.iter().enumerate() {
            yield_periodically(at).await;
            if let Some(timestamp) = record.timestamp_ms {
                check_timestamp(&config, now_ms, (at, timestamp))?;
            }
            if has_delays {
                check_delayed(node, topic, target.as_deref(), (at as i32, record))?;
            }
        }
    }
    validate(node, target.as_deref().unwrap_or(topic), &request.records).await
}

pub(super) fn stamp(request: &ProduceOnceRequest) -> Result<Option<ProducerStamp>, ApiError> {
    match (
        request.producer_id,
        request.producer_epoch,
        request.base_sequence,
    ) {
        (None, None, None) => Ok(None),
        (Some(id), Some(epoch), Some(base_sequence)) if request.partition.is_some() => {
            let epoch = i16::try_from(epoch)
                .ok()
                .filter(|epoch| *epoch >= 0)
                .ok_or_else(|| {
                    ApiError::invalid("producer_epoch", "the epoch must be between 0 and 32767")
                })?;
            if id < 0 || base_sequence < 0 {
                return Err(ApiError::invalid(
                    "base_sequence",
                    "the producer ID and sequence must not be negative",
                ));
            }
            check_not_transactional(id)?;
            Ok(Some(ProducerStamp {
                id,
                epoch,
                base_sequence,
            }))
        }
        _ => Err(ApiError::invalid(
            "base_sequence",
            "producer_id, producer_epoch and base_sequence must be set together, and require a partition",
        )),
    }
}

pub(super) fn batch_options(node: &Node, config: &TopicConfig) -> BatchOptions {
    BatchOptions {
        limits: batch_limits(node, config),
        ..BatchOptions::default()
    }
}

fn check_keys(node: &Node, topic: &TopicHandle, records: &[ProduceRecord]) -> Result<(), ApiError> {
    let is_compacted = node
        .replicas
        .compaction_policy(&topic.config.load())
        .is_some();
    match is_compacted && records.iter().any(|record| record.key.is_none()) {
        true => Err(api_errors::without_key()),
        false => Ok(()),
    }
}

/// Whether the topic has accepted this request before. Its delays and limits may have changed since.
fn is_duplicate(
    node: &Node,
    topic: &TopicHandle,
    stamp: Option<ProducerStamp>,
    request: &ProduceOnceRequest,
) -> bool {
    let (Some(stamp), Some(partition)) = (
        stamp,
        request
            .partition
            .and_then(|number| node.replicas.led_partition(topic, number).ok()),
    ) else {
        return false;
    };
    let header = BatchHeader {
        producer_id: stamp.id,
        producer_epoch: stamp.epoch,
        base_sequence: stamp.base_sequence,
        record_count: request.records.len() as i32,
        ..*Batch::empty(0, 0, 0).header()
    };
    matches!(
        partition.log.check_producer(&header),
        SequenceCheck::Duplicate { .. }
    )
}

/// Checks a record for a delay topic or a target.
pub(in crate::session) fn check_delayed(
    node: &Node,
    topic: &TopicHandle,
    target: Option<&TopicHandle>,
    (index, record): (i32, &ProduceRecord),
) -> Result<(), ApiError> {
    let record = timberline_record::Record {
        offset: 0,
        timestamp: 0,
        key: record.key.clone(),
        value: record.value.clone(),
        headers: headers(&record.headers),
    };
    node.delays.check_record(topic, target, (index, &record))
}

/// Applies the topic's schema validation.
pub(in crate::session) async fn validate(
    node: &Node,
    topic: &TopicHandle,
    records: &[ProduceRecord],
) -> Result<(), ApiError> {
    if !topic.config.load().schemas.validates() {
        return Ok(());
    }
    Box::pin(node.registry.validate_records(topic, records)).await
}

/// Checks that the topic accepts a record's key and size, without writing it.
pub(in crate::session) fn check_record(
    node: &Node,
    topic: &TopicHandle,
    record: &ProduceRecord,
) -> Result<(), ApiError> {
    check_keys(node, topic, std::slice::from_ref(record))?;
    let config = topic.config.load();
    let (key, value) = (record.key.as_deref(), record.value.as_deref());
    BatchBuilder::with_options(batch_options(node, &config))
        .append(0, key, value, &headers(&record.headers))
        .map_err(|error| limit_error(&error, &config))
}

pub(super) fn limit_error(error: &timberline_record::Error, config: &TopicConfig) -> ApiError {
    match error {
        timberline_record::Error::BatchTooLarge { size, .. } => {
            too_large(*size, config.max_message_bytes)
        }
        error if error.is_limit() => api_errors::from_record(error),
        error => ApiError::invalid("records", error.to_string()),
    }
}

/// Headers of a caller's record.
pub(super) fn headers(headers: &[RecordHeader]) -> Vec<Header> {
    let headers = headers.iter().map(|header| Header {
        key: Bytes::from(header.key.clone()),
        value: header.value.clone(),
    });
    headers.collect()
}
