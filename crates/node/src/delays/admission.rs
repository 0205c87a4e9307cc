//! Checks the records that clients write to a delay topic, so that each can be delivered later.

use timberline_proto::detail;
use timberline_proto::error::ApiError;
use timberline_record::{
    BATCH_HEADER_LEN, BatchBuilder, BatchHeader, BatchOptions, Limits, Record,
};
use timberline_state::delays::schedule::WAITING_MAX;
use timberline_state::delays::time;
use timberline_storage::SequenceCheck;

use super::Delays;
use super::log::{RECORD_BYTES_MAX, is_progress, size_of, time_of};
use super::scheduler::Scheduler;
use crate::replication::partition::{Partition, TopicHandle};

/// Whether the record can be delivered, and a batch with only this record is within the limit.
fn fits(record: &Record, batch_bytes_max: usize) -> bool {
    let is_small = || {
        let mut batch = BatchBuilder::with_options(BatchOptions {
            limits: Limits::stored(),
            ..BatchOptions::default()
        });
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        let built = batch
            .append(0, key, value, &record.headers)
            .and_then(|()| batch.build(None));
        built.is_ok_and(|batch| batch.bytes().len() <= batch_bytes_max)
    };
    let bound = size_of(record);
    bound <= RECORD_BYTES_MAX && (BATCH_HEADER_LEN + bound <= batch_bytes_max || is_small())
}

impl Scheduler {
    /// The end offset up to which the partition cannot be full, even if each offset that is not
    /// indexed has a waiting record.
    fn end_offset_max(&self) -> i64 {
        let (log_start, schedule) = (
            self.replica.partition.ends().log_start,
            self.schedule.lock(),
        );
        schedule.end().max(log_start) + WAITING_MAX as i64 - schedule.count() as i64
    }

    /// A lower bound on the records that the partition still accepts.
    pub(super) fn room(&self) -> i64 {
        self.end_offset_max() - self.replica.partition.log.segments().end_offset()
    }
}

impl Delays {
    /// An error that Kafka's clients see as `INVALID_RECORD`. Idempotent producers continue after it.
    pub(crate) fn rejection(message: String) -> ApiError {
        ApiError::invalid("records", message).with_detail(detail::MALFORMED, true)
    }

    /// The end offset that a batch must not pass, also if the leader is still counting.
    pub(crate) fn end_offset_max(&self, partition: &Partition) -> i64 {
        match self.scheduler_of(partition) {
            Some(scheduler) => scheduler.end_offset_max(),
            None => partition.ends().log_start + WAITING_MAX as i64,
        }
    }

    /// # Errors
    /// `INVALID_ARGUMENT` if the partition is known to have no room for this batch, unless it
    /// already has the batch.
    pub(crate) fn check_room(
        &self,
        partition: &Partition,
        batch: &BatchHeader,
    ) -> Result<(), ApiError> {
        match self.scheduler_of(partition) {
            Some(scheduler)
                if scheduler.is_loaded()
                    && scheduler.room() < batch.record_count.into()
                    && !matches!(
                        partition.log.check_producer(batch),
                        SequenceCheck::Duplicate { .. }
                    ) =>
            {
                let message = format!(
                    "{}/{} has reached its limit of {WAITING_MAX} waiting records; wait for deliveries, or add partitions to the target",
                    scheduler.replica.topic.name, partition.number
                );
                Err(Delays::rejection(message).with_field("topic"))
            }
            _ => Ok(()),
        }
    }

    /// # Errors
    /// `INVALID_ARGUMENT` with the record's index.
    pub(crate) fn check_record(
        &self,
        topic: &TopicHandle,
        target: &TopicHandle,
        (index, record): (i32, &Record),
    ) -> Result<(), ApiError> {
        let (config, clock) = (target.config.load(), &self.host.replicas.clock);
        let bytes_max = config.max_message_bytes.min(RECORD_BYTES_MAX);
        let checked = match time_of(record) {
            Err(flaw) => Err(flaw),
            _ if is_progress(record) => Err("only the broker writes progress records".to_owned()),
            _ if !fits(record, config.max_message_bytes) => Err(format!(
                "without compression, it exceeds the target's limit of {bytes_max} bytes"
            )),
            _ if config.compaction.is_some() && record.key.is_none() => {
                Err("the target is compacted, so each record needs a key".to_owned())
            }
            // Without an agreed time, the shard rejects the batch with a retriable error.
            Ok(Some(ms)) => clock.now_range_ms().map_or(Ok(()), |now| {
                let check =
                    |now_ms| time::check(ms, now_ms, topic.config.load().delivery.max_delay_ms);
                check(*now.start()).or_else(|_| check(*now.end()))
            }),
            Ok(None) => Ok(()),
        };
        checked.map_err(|flaw| {
            Delays::rejection(format!(
                "record {index} of the batch cannot be scheduled: {flaw}"
            ))
            .with_detail(detail::RECORD_INDEX, index)
        })
    }
}
