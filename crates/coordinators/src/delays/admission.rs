//! Checks the records that clients write to a delay topic or its target, so that each is delivered on
//! time.

use timberline_proto::detail;
use timberline_proto::error::ApiError;
use timberline_record::{
    BATCH_HEADER_LEN, BatchBuilder, BatchHeader, BatchOptions, Limits, Record,
};
use timberline_replication::partition::{Partition, TopicHandle};
use timberline_state::delays::schedule::WAITING_MAX;
use timberline_state::delays::time;
use timberline_state::metadata::plan::delay_topic_of;
use timberline_storage::SequenceCheck;

use super::Delays;
use super::log::{RECORD_BYTES_MAX, is_progress, size_of, time_of};
use super::scheduler::Scheduler;

/// A delivered record may be written again at once, through a broker whose time is slightly behind.
const SKEW_MS: i64 = 100;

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
    pub fn rejection(message: String) -> ApiError {
        ApiError::invalid("records", message).with_detail(detail::MALFORMED, true)
    }

    /// The end offset that a batch must not pass, also if the leader is still counting.
    pub fn end_offset_max(&self, partition: &Partition) -> i64 {
        match self.scheduler_of(partition) {
            Some(scheduler) => scheduler.end_offset_max(),
            None => partition.ends().log_start + WAITING_MAX as i64,
        }
    }

    /// # Errors
    /// `INVALID_ARGUMENT` if the partition is known to have no room for this batch, unless it
    /// already has the batch.
    pub fn check_room(&self, partition: &Partition, batch: &BatchHeader) -> Result<(), ApiError> {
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

    /// Checks a record that is written directly to a target, where it cannot wait.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` with the record's index, unless it names no time or a past one.
    fn check_due(
        &self,
        target: &TopicHandle,
        (index, record): (i32, &Record),
    ) -> Result<(), ApiError> {
        let (replicas, name) = (&self.host.replicas, &target.name);
        let flaw = match time_of(record) {
            Ok(Some(ms)) if ms > replicas.clock.now_ms() + SKEW_MS => {
                "its delivery time is in the future".to_owned()
            }
            Ok(_) => return Ok(()),
            Err(flaw) => flaw,
        };
        let source = delay_topic_of(&replicas.metadata.table(), name)
            .map_or("its delay topic".to_owned(), |source| {
                format!("`{}`", source.name)
            });
        let message = format!(
            "record {index} of the batch has the header {}, but cannot wait in `{name}`: {flaw}; write it to {source}",
            time::DELIVER_AT
        );
        // A producer with acks=0 never sees the error, and some libraries hide its message.
        let minute = replicas.clock.steady_ms() / 60_000;
        if self.warned_minute.lock().replace(minute) != Some(minute) {
            tracing::warn!(
                reason = message,
                "rejected a delayed record; this is logged once a minute"
            );
        }
        Err(Delays::rejection(message).with_detail(detail::RECORD_INDEX, index))
    }

    /// Checks a record for a delay topic with this target, or else for a target itself.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` with the record's index.
    pub fn check_record(
        &self,
        topic: &TopicHandle,
        target: Option<&TopicHandle>,
        (index, record): (i32, &Record),
    ) -> Result<(), ApiError> {
        let Some(target) = target else {
            return self.check_due(topic, (index, record));
        };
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
