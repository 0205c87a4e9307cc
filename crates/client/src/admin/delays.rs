//! [`Admin`] methods for delayed delivery.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::Result;

/// The header with a delayed record's delivery time, as decimal Unix milliseconds.
pub const DELIVER_AT_HEADER: &str = "timberline-deliver-at";

/// A topic in which records wait for their delivery to another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayTopic {
    /// Its name.
    pub name: String,
    /// The topic to which the records move.
    pub target: String,
    /// The longest delay that it accepts.
    pub max_delay: Duration,
    /// Whether it has `delivery.paused`.
    pub is_paused: bool,
}

/// The delays of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayStatus {
    /// The topic's `delivery.delay.ms`.
    pub delay: Duration,
    /// The number of offsets that this delay withholds, if every leader has responded.
    pub withheld: Option<i64>,
    /// `None` if the topic has no delays by record.
    pub delay_topic: Option<DelayTopic>,
    /// The partitions of the delay topic.
    pub partitions: Vec<DelayPartition>,
    /// The waiting records that are due first.
    pub records: Vec<ScheduledRecord>,
    /// The other delay topics with this target. All are paused.
    pub other_delay_topics: Vec<String>,
}

/// A partition of a delay topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayPartition {
    /// Its number.
    pub partition: i32,
    /// The number of undelivered records, if it is known.
    pub waiting: Option<i64>,
    /// The earliest delivery time among them, in Unix milliseconds.
    pub next_ms: Option<i64>,
    /// How long a record has been due.
    pub overdue: Duration,
    /// Why records are not delivered, or their number is unknown.
    pub problem: Option<String>,
    /// Whether the leader has applied a pause. `None` if it has not responded, or is still applying one.
    pub is_paused: Option<bool>,
    /// An offset below which no record waits, if it is known.
    pub start_offset: Option<i64>,
}

/// A waiting record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledRecord {
    /// Its partition.
    pub partition: i32,
    /// Its offset in the delay topic.
    pub offset: i64,
    /// In Unix milliseconds; 0 if the record names no time, and `None` if it cannot be delivered.
    pub deliver_at_ms: Option<i64>,
}

fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms.unsigned_abs())
}

fn delay_topic(wire: v1::DelayTopic) -> DelayTopic {
    DelayTopic {
        name: wire.name,
        target: wire.target,
        max_delay: millis(wire.max_delay_ms),
        is_paused: wire.is_paused,
    }
}

impl Admin {
    /// Lets a topic receive delayed records, by creating or completing its delay topic. Without
    /// `max_delay`, a new one accepts 30 days.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, or those of creating a topic.
    pub fn enable_delays<'a>(
        &'a self,
        topic: &'a str,
        max_delay: Option<Duration>,
    ) -> BoxFuture<'a, Result<DelayTopic>> {
        let max_delay_ms =
            max_delay.map(|delay| i64::try_from(delay.as_millis()).unwrap_or(i64::MAX));
        Box::pin(async move {
            let call = self.client.call("EnableDelays", |connection| async move {
                connection
                    .delays()
                    .enable_delays(v1::EnableDelaysRequest {
                        topic: topic.to_owned(),
                        max_delay_ms,
                    })
                    .await
            });
            call.await.map(delay_topic)
        })
    }

    /// Finds the topic to which a topic's delayed records are written.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, or `INVALID_ARGUMENT` before [`Admin::enable_delays`].
    pub fn find_delay_topic<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<DelayTopic>> {
        Box::pin(async move {
            let call = self.client.call("FindDelayTopic", |connection| async move {
                connection
                    .delays()
                    .find_delay_topic(v1::FindDelayTopicRequest {
                        topic: topic.to_owned(),
                    })
                    .await
            });
            call.await.map(delay_topic)
        })
    }

    /// Describes a topic's delays, with up to 1,000 of the records that are due first.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub fn describe_delays<'a>(
        &'a self,
        topic: &'a str,
        max_records: u32,
    ) -> BoxFuture<'a, Result<DelayStatus>> {
        Box::pin(async move {
            let call = self.client.call("DescribeDelays", |connection| async move {
                connection
                    .delays()
                    .describe_delays(v1::DescribeDelaysRequest {
                        topic: topic.to_owned(),
                        max_records,
                    })
                    .await
            });
            let wire = call.await?;
            let partitions = wire.partitions.into_iter().map(|at| DelayPartition {
                partition: at.partition,
                waiting: at.waiting,
                next_ms: at.next_ms,
                overdue: millis(at.overdue_ms),
                problem: Some(at.problem).filter(|text| !text.is_empty()),
                is_paused: at.is_paused,
                start_offset: at.start_offset,
            });
            let records = wire.records.into_iter().map(|at| ScheduledRecord {
                partition: at.partition,
                offset: at.offset,
                deliver_at_ms: at.deliver_at_ms,
            });
            Ok(DelayStatus {
                delay: millis(wire.delay_ms),
                withheld: wire.withheld,
                delay_topic: wire.delay_topic.map(delay_topic),
                partitions: partitions.collect(),
                records: records.collect(),
                other_delay_topics: wire.other_delay_topics,
            })
        })
    }
}
