//! `ProduceOnce`, which batches individual records at their leaders, and producer ID allocation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    InitProducerRequest, InitProducerResponse, ProduceOnceRequest, ProduceOnceResponse,
    ProduceOnceResult, ProduceRecord, RecordHeader,
};
use timberline_record::{
    Batch, BatchBuilder, BatchHeader, BatchOptions, Header, ProducerStamp, partition_of_key,
};
use timberline_state::topic::config::TopicConfig;
use timberline_storage::SequenceCheck;
use tokio::sync::oneshot;

use crate::base::api_errors;
use crate::node::Node;
use crate::replication::leadership::Topology;
use crate::replication::partition::{Outcome, Partition, TopicHandle};
use crate::session::forward::{LEADER_RESPONSE_TIMEOUT, leader_in};
use crate::session::produce::{batch_limits, submit, too_large};
use crate::session::{Flow, Operation, ProduceMode, ReplyTo, Session};

/// Maximum records per call.
const RECORDS_MAX: usize = 100_000;

/// Round-robin counter for records without a key or partition.
static ROUND_ROBIN: AtomicU32 = AtomicU32::new(0);

/// Lets other tasks run during a loop over a call's records. The same threads carry Raft's heartbeats.
pub(in crate::session) async fn yield_periodically(index: usize) {
    const RECORDS_PER_TURN: usize = 2048;
    if (index + 1).is_multiple_of(RECORDS_PER_TURN) {
        tokio::task::yield_now().await;
    }
}

/// A submitted batch and its records' indexes in the request.
struct SubmittedBatch {
    partition: i32,
    records: Vec<usize>,
    outcome: oneshot::Receiver<Outcome>,
}

/// Records to forward to another leader, and their indexes in the request.
struct Forwarded {
    leader: i32,
    redirect: ApiError,
    indexes: Vec<usize>,
    request: ProduceOnceRequest,
}

impl Forwarded {
    async fn perform(
        self,
        session: &Session,
    ) -> (Vec<usize>, Result<ProduceOnceResponse, ApiError>) {
        let to = (self.leader, &self.redirect);
        let response = session
            .forward_to_leader(to, &self.request, LEADER_RESPONSE_TIMEOUT)
            .await;
        (self.indexes, response)
    }
}

/// Writes to local leaders and forwards the remaining records, unless the call was itself
/// forwarded.
pub(super) async fn produce_once(
    session: &Session,
    mut request: ProduceOnceRequest,
) -> Result<ProduceOnceResponse, ApiError> {
    let node = &session.node;
    session.await_quota(Flow::Produce, "").await;
    // `Session::write_records` charges an admitted request once, however often it retries.
    if !session.is_from_peer() && !session.is_admitted {
        session.charge_quota(Flow::Produce, "", request.encoded_len());
    }
    if request.records.is_empty() || request.records.len() > RECORDS_MAX {
        return Err(ApiError::invalid(
            "records",
            format!("a request must contain 1 to {RECORDS_MAX} records"),
        ));
    }
    let topic = session.topic(Operation::Write, request.topic.as_ref())?;
    check_keys(node, &topic, &request.records)?;
    let (stamp, had_time) = (stamp(&request)?, node.clock.is_agreed());
    let has_delays = topic.config.load().delivery.target.is_some() || topic.is_delivery_target();
    let mut target = None;
    if has_delays && !is_duplicate(node, &topic, stamp, &request) {
        target = session.target_of(&topic)?;
        for (at, record) in request.records.iter().enumerate() {
            yield_periodically(at).await;
            check_delayed(node, &topic, target.as_deref(), (at as i32, record))?;
        }
    }
    validate(node, target.as_ref().unwrap_or(&topic), &request.records).await?;
    let mut results = vec![ProduceOnceResult::default(); request.records.len()];
    let mut by_partition: BTreeMap<i32, Vec<(usize, ProduceRecord)>> = BTreeMap::new();
    for (at, record) in std::mem::take(&mut request.records).into_iter().enumerate() {
        yield_periodically(at).await;
        let number = request
            .partition
            .unwrap_or_else(|| choose_partition(&node.topology, &topic, &record));
        results[at].partition = number;
        by_partition.entry(number).or_default().push((at, record));
    }
    // Check before writing anything, so that a wholly rejected call is safe to retry.
    let led = by_partition
        .into_iter()
        .map(|(number, records)| (node.replicas.led_partition(&topic, number), records));
    let led: Vec<_> = led.collect();
    let elsewhere = |error: &ApiError| leader_in(error).filter(|_| !session.is_from_peer());
    if let Some((Err(error), _)) = led.first()
        && led.iter().all(|(partition, _)| {
            let rejected = partition.as_ref().err();
            rejected.is_some_and(|error| elsewhere(error).is_none())
        })
    {
        return Err(error.clone());
    }
    let mut sent = Vec::new();
    let mut forwarded = Vec::new();
    for (partition, records) in led {
        match partition {
            Ok(partition) => {
                let part = PartitionWriter {
                    node,
                    topic: &topic,
                    partition: &partition,
                    stamp,
                    had_time,
                    sent: &mut sent,
                    results: &mut results,
                };
                part.send(records);
            }
            Err(error) => match elsewhere(&error) {
                Some(leader) => {
                    let (indexes, records): (Vec<_>, Vec<_>) = records.into_iter().unzip();
                    let number = indexes.first().map(|&at| results[at].partition);
                    let request = ProduceOnceRequest {
                        topic: request.topic.clone(),
                        partition: number,
                        records,
                        ..request
                    };
                    forwarded.push(Forwarded {
                        leader,
                        redirect: error,
                        indexes,
                        request,
                    });
                }
                None => {
                    for (at, _) in records {
                        results[at].error = Some(error.to_item());
                    }
                }
            },
        }
    }
    let forwarded = forwarded.into_iter().map(|call| call.perform(session));
    for (indexes, response) in join_all(forwarded).await {
        match response {
            Ok(response) => {
                for (at, result) in indexes.into_iter().zip(response.results) {
                    results[at] = result;
                }
            }
            // All records failed, so fail the whole call, as a local leader would.
            Err(error) if indexes.len() == results.len() => return Err(error),
            Err(error) => fail(&indexes, &error, &mut results),
        }
    }
    for batch in sent {
        let outcome = batch
            .outcome
            .await
            .unwrap_or_else(|_| Err(Box::new(api_errors::task_ended())));
        for (delta, at) in batch.records.into_iter().enumerate() {
            results[at].partition = batch.partition;
            match &outcome {
                Ok(acked) => results[at].offset = acked.base_offset + delta as i64,
                Err(error) => results[at].error = Some(error.to_item()),
            }
        }
    }
    Ok(ProduceOnceResponse { results })
}

/// Allocates a producer ID, or bumps the epoch of an existing one.
pub(super) async fn init(
    session: &Session,
    request: InitProducerRequest,
) -> Result<InitProducerResponse, ApiError> {
    session.allow_producer()?;
    let metadata = &session.node.metadata;
    let (producer_id, producer_epoch) = match (request.producer_id, request.producer_epoch) {
        (None, None) => (metadata.next_producer_id().await?, 0),
        (Some(id), Some(epoch)) => metadata.raise_epoch(id, epoch).await?,
        _ => {
            return Err(ApiError::invalid(
                "producer_epoch",
                "set both producer_id and producer_epoch, or neither",
            ));
        }
    };
    Ok(InitProducerResponse {
        producer_id,
        producer_epoch,
    })
}

fn stamp(request: &ProduceOnceRequest) -> Result<Option<ProducerStamp>, ApiError> {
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

/// Partitions by the key's murmur2 hash, like Kafka's default partitioner. Records without a key go
/// round-robin to partitions that have a leader.
pub(in crate::session) fn choose_partition(
    topology: &Topology,
    topic: &TopicHandle,
    record: &ProduceRecord,
) -> i32 {
    let count = topic.partition_count();
    if let Some(key) = &record.key {
        return partition_of_key(key, count) as i32;
    }
    let count = count.max(1) as u32;
    let first = ROUND_ROBIN.fetch_add(1, Ordering::Relaxed) % count;
    let mut candidates = (0..count).map(|step| ((first + step) % count) as i32);
    let led = candidates.find(|number| topology.leader_of(topic.id, *number).is_some());
    led.unwrap_or(first as i32)
}

/// Writes the records of a call that belong to one partition.
struct PartitionWriter<'a> {
    node: &'a Node,
    topic: &'a TopicHandle,
    partition: &'a Arc<Partition>,
    stamp: Option<ProducerStamp>,
    /// See [`submit`].
    had_time: bool,
    sent: &'a mut Vec<SubmittedBatch>,
    results: &'a mut [ProduceOnceResult],
}

impl PartitionWriter<'_> {
    /// Builds batches within the topic's size limit and submits them to the shard. Records that do
    /// not fit fail immediately.
    fn send(mut self, records: Vec<(usize, ProduceRecord)>) {
        let config = self.topic.config.load();
        let options = batch_options(self.node, &config);
        let mut builder = BatchBuilder::with_options(options);
        let mut indexes = Vec::new();
        let now_ms = self.node.clock.now_ms();
        for (at, record) in records {
            let headers = headers(record.headers);
            let timestamp = record.timestamp_ms.unwrap_or(now_ms);
            let key = record.key.as_deref();
            let value = record.value.as_deref();
            let mut appended = builder.append(timestamp, key, value, &headers);
            // A sequence number identifies one batch, so idempotent writes cannot be split.
            if appended.is_err() && !builder.is_empty() && self.stamp.is_none() {
                let full = std::mem::replace(&mut builder, BatchBuilder::with_options(options));
                self.submit(full, std::mem::take(&mut indexes));
                appended = builder.append(timestamp, key, value, &headers);
            }
            match appended {
                Ok(()) => indexes.push(at),
                Err(error) if self.stamp.is_some() => {
                    // Write all records or none, because the next sequence number must not depend
                    // on which records were accepted.
                    indexes.push(at);
                    return fail(&indexes, &limit_error(&error, &config), self.results);
                }
                Err(error) => fail(&[at], &limit_error(&error, &config), self.results),
            }
        }
        if !builder.is_empty() {
            self.submit(builder, indexes);
        }
    }
}

fn batch_options(node: &Node, config: &TopicConfig) -> BatchOptions {
    BatchOptions {
        limits: batch_limits(&node.config, config),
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

/// Whether the topic has accepted this request before. Its delays may have changed since.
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
        headers: headers(record.headers.clone()),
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
        .append(0, key, value, &headers(record.headers.clone()))
        .map_err(|error| limit_error(&error, &config))
}

fn limit_error(error: &timberline_record::Error, config: &TopicConfig) -> ApiError {
    match error {
        timberline_record::Error::BatchTooLarge { size, .. } => {
            too_large(*size, config.max_message_bytes)
        }
        error if error.is_limit() => api_errors::from_record(error),
        error => ApiError::invalid("records", error.to_string()),
    }
}

fn fail(indexes: &[usize], error: &ApiError, results: &mut [ProduceOnceResult]) {
    for &at in indexes {
        results[at].error = Some(error.to_item());
    }
}

impl PartitionWriter<'_> {
    fn submit(&mut self, builder: BatchBuilder, indexes: Vec<usize>) {
        let (sender, outcome) = oneshot::channel();
        let arrived = self.node.tracing.arrived();
        let built = builder
            .build(self.stamp)
            .map_err(|error| ApiError::new(Reason::Internal, error.to_string()));
        let submitted = built.and_then(|batch| {
            self.node
                .delays
                .check_room(self.partition, batch.header())?;
            let response = ReplyTo::Call(sender);
            let batch = (batch, ProduceMode::Sequential);
            submit(
                self.node,
                arrived,
                self.topic,
                self.partition,
                batch,
                self.had_time,
                response,
            )
        });
        match submitted {
            Ok(()) => self.sent.push(SubmittedBatch {
                partition: self.partition.number,
                records: indexes,
                outcome,
            }),
            Err(error) => fail(&indexes, &error, self.results),
        }
    }
}

/// Headers of a caller's record.
fn headers(headers: Vec<RecordHeader>) -> Vec<Header> {
    let headers = headers.into_iter().map(|header| Header {
        key: Bytes::from(header.key),
        value: header.value,
    });
    headers.collect()
}
