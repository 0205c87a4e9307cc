//! Does a producer's work for callers that have none: checks, partitioning, batching and safe retries.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    FindDelayTopicRequest, ItemError, ProduceOnceRequest, ProduceOnceResult, ProduceRecord,
};
use timberline_replication::partition::TopicHandle;

use super::calls::produce_once::checks::{check_delayed, check_record, validate};
use super::calls::produce_once::{
    CALL_BYTES_MAX, Stored, choose_partition, records_per_call, results, yield_periodically,
};
use super::calls::{delays, queues::named};
use super::outcomes::Outcomes;
use super::produce::check_timestamp;
use super::{Flow, MetadataRetry, Operation, Session};
use crate::registry::Encoder;

/// A record's tag and length in a request.
const RECORD_OVERHEAD_BYTES: usize = 2;
const LEADER_WAIT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A record and its destination within a topic.
pub struct OutgoingRecord {
    /// The content.
    pub record: ProduceRecord,
    /// `None` selects a partition by the key.
    pub partition: Option<i32>,
    /// Whether the record goes to the topic's delay topic.
    pub is_delayed: bool,
}

impl Session {
    /// The cluster time, in Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.node.clock.now_ms()
    }

    /// The earliest and the latest cluster time that a broker may have, in Unix milliseconds. A time
    /// has passed only by the former, and a delay counts from the latter.
    ///
    /// # Errors
    /// `NO_LEADER` until a majority of the brokers has agreed on the time, and after a jump that
    /// only some brokers may have followed.
    pub fn stable_range_ms(&self) -> Result<RangeInclusive<i64>, ApiError> {
        let range = self.node.clock.stable_range_ms();
        range.ok_or_else(timberline_base::api_errors::time_unknown)
    }

    /// The encoder for a schema that the caller may use.
    pub fn schema_encoder(&self, id: i32) -> BoxFuture<'_, Result<Encoder, ApiError>> {
        Box::pin(self.node.registry.encoder(id, Arc::new(self.clone())))
    }

    /// Writes records, and returns a result for each. After an error of the whole call, none is written.
    pub fn write_records<'a>(
        &'a self,
        topic: &'a str,
        records: Vec<OutgoingRecord>,
    ) -> BoxFuture<'a, Result<Vec<ProduceOnceResult>, ApiError>> {
        Box::pin(async move {
            let topics = self.check_records(topic, &records).await?;
            if self.is_admitted {
                let bytes = records
                    .iter()
                    .map(|at| at.record.encoded_len() + RECORD_OVERHEAD_BYTES);
                self.charge_quota(Flow::Produce, "", bytes.sum());
            }
            let mut partitions = Vec::with_capacity(records.len());
            let (mut groups, mut keyless) = (BTreeMap::<_, (Vec<_>, Vec<_>)>::new(), None);
            for (
                index,
                OutgoingRecord {
                    record,
                    partition,
                    is_delayed,
                },
            ) in records.into_iter().enumerate()
            {
                yield_periodically(index).await;
                let choose = || choose_partition(&self.node.topology, &topics[0], &record);
                // Records without a key share a batch.
                let partition = partition.unwrap_or_else(|| {
                    if record.key.is_some() {
                        choose()
                    } else {
                        *keyless.get_or_insert_with(choose)
                    }
                });
                let (indexes, records) = groups.entry((is_delayed, partition)).or_default();
                partitions.push(partition);
                indexes.push(index);
                records.push(record);
            }
            let writes = groups
                .into_iter()
                .map(|((is_delayed, partition), (indexes, records))| {
                    let topic = &topics[usize::from(is_delayed)].name;
                    async move {
                        (
                            indexes,
                            self.write_partition(topic, partition, records).await,
                        )
                    }
                });
            let mut outcomes = Outcomes::new(partitions.len());
            for (indexes, decided) in join_all(writes).await {
                outcomes.set(&indexes, decided);
            }
            Ok(results(outcomes, partitions))
        })
    }

    /// Returns the topics for immediate and for delayed records.
    async fn check_records(
        &self,
        name: &str,
        records: &[OutgoingRecord],
    ) -> Result<[Arc<TopicHandle>; 2], ApiError> {
        let resolve = || {
            let topic = self.topic(Operation::Write, Some(&named(name)))?;
            records
                .iter()
                .filter_map(|at| at.partition)
                .try_for_each(|number| topic.check_number(number))
                .map(|()| topic)
        };
        let topic = MetadataRetry::default().run(self, resolve).await?;
        let mut topics = [Arc::clone(&topic), topic];
        if records.iter().any(|at| at.is_delayed) {
            let found = delays::find(
                self,
                FindDelayTopicRequest {
                    topic: name.to_owned(),
                },
            )
            .await?;
            topics[1] = self.topic(Operation::Write, Some(&named(&found.name)))?;
        }
        let targets = [self.target_of(&topics[0])?, self.target_of(&topics[1])?];
        for (
            index,
            OutgoingRecord {
                record, is_delayed, ..
            },
        ) in (0..).zip(records)
        {
            yield_periodically(index as usize).await;
            let kind = usize::from(*is_delayed);
            self.check_outgoing(&topics[kind], record)
                .map_err(|error| ApiError {
                    message: format!("record {index}: {}", error.message),
                    ..error
                })?;
            if let Some(target) = &targets[kind] {
                check_delayed(&self.node, &topics[kind], Some(target), (index, record))?;
            }
        }
        let validated = targets[0].as_ref().unwrap_or(&topics[0]);
        if validated.config.load().schemas.validates() {
            let records = Vec::from_iter(records.iter().map(|at| at.record.clone()));
            validate(&self.node, validated, &records).await?;
        }
        Ok(topics)
    }

    fn check_outgoing(&self, topic: &TopicHandle, record: &ProduceRecord) -> Result<(), ApiError> {
        if record.encoded_len() > CALL_BYTES_MAX {
            return Err(ApiError::new(
                Reason::RecordTooLarge,
                format!("it exceeds {CALL_BYTES_MAX} bytes"),
            ));
        }
        let is_refused = |timestamp| {
            timestamp < 0
                || check_timestamp(&topic.config.load(), self.now_ms(), (0, timestamp)).is_err()
        };
        if record.timestamp_ms.is_some_and(is_refused) {
            return Err(ApiError::invalid(
                "timestamp",
                "its timestamp is negative, or beyond the topic's message.timestamp limits",
            ));
        }
        check_record(&self.node, topic, record)
    }

    /// After a failed call, the remaining records fail too, so that none overtakes another.
    async fn write_partition(
        &self,
        topic: &str,
        partition: i32,
        records: Vec<ProduceRecord>,
    ) -> Vec<Result<Stored, ItemError>> {
        let (mut outcomes, began) = (Vec::new(), Instant::now());
        while outcomes.len() < records.len() {
            let rest = &records[outcomes.len()..];
            let count = records_per_call(rest);
            let request = ProduceOnceRequest {
                topic: Some(named(topic)),
                partition: Some(partition),
                records: rest[..count].to_vec(),
                ..Default::default()
            };
            let error = match self.call(request).await {
                Ok(response) => {
                    let error = response.results.iter().find_map(|at| at.error.clone());
                    outcomes.extend(response.results.into_iter().map(Stored::from_result));
                    error
                }
                // As errors of the whole call, these mean that nothing was written.
                Err(error)
                    if matches!(error.reason, Some(Reason::NotLeader | Reason::NoLeader))
                        && began.elapsed() < LEADER_WAIT =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    None
                }
                Err(error) => Some(error.to_item()),
            };
            if let Some(error) = error {
                outcomes.resize(records.len(), Err(error));
            }
        }
        outcomes
    }
}
