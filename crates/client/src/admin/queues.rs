//! [`Admin`] methods for queues. Any broker accepts these requests.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::error::ApiError;
use timberline_proto::v1;

use crate::admin::groups::reset_item;
use crate::admin::groups::types::{ResetOutcome, ResetTarget};
use crate::admin::{Admin, request_id};
use crate::connection::Connection;
use crate::error::Result;
use crate::types::{ConfigChange, ConfigEntry};

/// The feature level required for queues.
pub const QUEUES_LEVEL: u32 = timberline_proto::levels::QUEUES_LEVEL;
/// The feature level required for discarding records and for selective redrives.
pub const QUEUE_OPERATIONS_LEVEL: u32 = timberline_proto::levels::QUEUE_OPERATIONS_LEVEL;
/// The setting that names a queue's dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = timberline_proto::procedures::DEAD_LETTER_TOPIC;

/// The queues of a cluster.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QueueList {
    /// The group IDs, in order.
    pub groups: Vec<String>,
    /// Errors of coordinators that did not respond. Their queues are missing.
    pub errors: Vec<ApiError>,
    /// The same queues as `groups`, with details.
    pub queues: Vec<QueueSummary>,
}

/// A queue in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueSummary {
    /// The group ID.
    pub group: String,
    /// The first 100 of its topics.
    pub topics: Vec<String>,
    /// Whether it delivers the records of a key in order.
    pub is_ordered: bool,
    /// The queues through which its dead letters return to it, beginning with itself.
    pub dead_letter_loop: Vec<String>,
}

/// A queue's workers and progress.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QueueDescription {
    /// The group ID.
    pub group: String,
    /// The number of workers, whichever protocol they use.
    pub workers: u32,
    /// The workers that are Kafka clients.
    pub members: Vec<QueueMember>,
    /// The partitions that have a start offset, ordered by topic.
    pub partitions: Vec<QueuePartition>,
    /// The dead letters that no redrive has handled, if that is known.
    pub awaiting_redrive: Option<i64>,
    /// Whether others use the dead-letter topic, so that `awaiting_redrive` is an upper bound.
    pub shares_dead_letter_topic: bool,
}

/// A Kafka client in a share group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueMember {
    /// The member ID.
    pub member_id: String,
    /// The client ID.
    pub client_id: String,
    /// The client's IP address.
    pub host: String,
    /// The subscribed topics.
    pub topics: Vec<String>,
}

/// A queue's progress in one partition.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QueuePartition {
    /// The topic's name.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// Every earlier offset is finished.
    pub start_offset: i64,
    /// The high watermark.
    pub end_offset: Option<i64>,
    /// The number of unfinished records, in any state.
    pub lag: Option<i64>,
    /// The age of the oldest unfinished record, or zero.
    pub oldest: Option<Duration>,
    /// Records that workers hold.
    pub locked: i64,
    /// Records in back-off.
    pub retrying: i64,
    /// Records that wait to be copied to the dead-letter topic.
    pub dead_letters_pending: i64,
    /// Records that were accepted so far.
    pub accepted: i64,
    /// Records that were copied to the dead-letter topic so far.
    pub dead_lettered: i64,
    /// Records that were rejected or ran out of attempts without a dead-letter topic.
    pub dropped: i64,
    /// Offsets that retention or a trim deleted before they were finished.
    pub lost: i64,
    /// Offsets without a deliverable record, such as transaction markers.
    pub skipped: i64,
    /// Records that an operator has discarded.
    pub discarded: i64,
    /// The limit that holds back records: `locks`, `unfinished`, `memory`, `key_order` or
    /// `leader_change`.
    pub limit: Option<String>,
    /// Why the leader cannot read records or copy dead letters.
    pub problem: Option<String>,
    /// Why `end_offset`, `lag` and `oldest` are absent.
    pub error: Option<ApiError>,
}

impl From<v1::QueuePartition> for QueuePartition {
    fn from(partition: v1::QueuePartition) -> QueuePartition {
        let totals = partition.totals.unwrap_or_default();
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        QueuePartition {
            topic: partition.topic,
            partition: partition.partition,
            start_offset: partition.start_offset,
            end_offset: partition.end_offset,
            lag: partition.lag,
            oldest: partition
                .oldest_ms
                .map(|ms| Duration::from_millis(ms.unsigned_abs())),
            locked: partition.locked,
            retrying: partition.retrying,
            dead_letters_pending: partition.dead_letters_pending,
            accepted: totals.accepted,
            dead_lettered: totals.dead_lettered,
            dropped: totals.dropped,
            lost: totals.lost,
            skipped: totals.skipped,
            discarded: totals.discarded,
            limit: non_empty(partition.limit),
            problem: non_empty(partition.problem),
            error: partition.error.as_ref().map(ApiError::from_item),
        }
    }
}

/// Calls a method of the queue service with retries.
macro_rules! call {
    ($admin:expr, $name:literal, $method:ident, $request:expr) => {{
        let request = $request;
        $admin.client.call($name, move |connection: Connection| {
            let request = request.clone();
            async move { connection.queue().$method(request).await }
        })
    }};
}
pub(crate) use call;

impl QueueSummary {
    /// Describes the dead-letter loop, if there is one.
    pub fn loop_warning(&self) -> Option<String> {
        timberline_proto::procedures::loop_warning(&self.dead_letter_loop)
    }
}

impl Admin {
    /// Lists the queues.
    ///
    /// # Errors
    /// The request fails or times out.
    pub fn list_queues(&self) -> BoxFuture<'_, Result<QueueList>> {
        Box::pin(async move {
            let request = v1::ListQueuesRequest {};
            let send = move |connection: Connection| async move {
                connection.queue().list_queues(request).await
            };
            let listed = self.client.call("ListQueues", send).await?;
            Ok(QueueList {
                groups: listed
                    .queues
                    .iter()
                    .map(|queue| queue.group_id.clone())
                    .collect(),
                queues: Vec::from_iter(listed.queues.into_iter().map(|queue| QueueSummary {
                    group: queue.group_id,
                    topics: queue.topics,
                    is_ordered: queue.is_ordered,
                    dead_letter_loop: queue.dead_letter_loop,
                })),
                errors: listed.errors.iter().map(ApiError::from_item).collect(),
            })
        })
    }

    /// Describes a queue.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `PERMISSION_DENIED`, `NO_COORDINATOR`.
    pub fn describe_queue<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<QueueDescription>> {
        Box::pin(async move {
            let request = v1::DescribeQueueRequest {
                group_id: group.to_owned(),
                no_lag: false,
            };
            let queue = call!(self, "DescribeQueue", describe_queue, request).await?;
            let members = queue.members.into_iter().map(|member| QueueMember {
                member_id: member.member_id,
                client_id: member.client_id,
                host: member.host,
                topics: member.topics,
            });
            Ok(QueueDescription {
                group: queue.group_id,
                workers: queue.workers.unsigned_abs(),
                members: members.collect(),
                awaiting_redrive: queue.awaiting_redrive,
                shares_dead_letter_topic: queue.shares_dead_letter_topic,
                partitions: queue.partitions.into_iter().map(Into::into).collect(),
            })
        })
    }

    /// Returns all settings of a queue, which need not exist. An explicit value has the source
    /// [`ConfigSource::Topic`](crate::ConfigSource::Topic).
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `INVALID_ARGUMENT`.
    pub fn describe_queue_config<'a>(
        &'a self,
        group: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ConfigEntry>>> {
        Box::pin(async move {
            let request = v1::DescribeQueueConfigRequest {
                group_id: group.to_owned(),
            };
            let config = call!(self, "DescribeQueueConfig", describe_queue_config, request).await?;
            Ok(config.entries.into_iter().map(Into::into).collect())
        })
    }

    /// Changes settings of a queue, which need not exist. `docs/reference/queues.md` lists them.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, `PERMISSION_DENIED`; `NOT_SUPPORTED` below [`QUEUES_LEVEL`].
    pub fn alter_queue_config<'a>(
        &'a self,
        group: &'a str,
        changes: &'a [ConfigChange],
    ) -> BoxFuture<'a, Result<()>> {
        self.change_queue_config(group, changes, false)
    }

    /// Checks what [`alter_queue_config`](Self::alter_queue_config) would, and changes nothing.
    ///
    /// # Errors
    /// The same as that method's.
    pub fn validate_queue_config<'a>(
        &'a self,
        group: &'a str,
        changes: &'a [ConfigChange],
    ) -> BoxFuture<'a, Result<()>> {
        self.change_queue_config(group, changes, true)
    }

    fn change_queue_config<'a>(
        &'a self,
        group: &'a str,
        changes: &'a [ConfigChange],
        validate_only: bool,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let changes = changes.iter().map(|change| v1::ConfigChange {
                key: change.key.clone(),
                value: change.value.clone(),
            });
            let request = v1::AlterQueueConfigRequest {
                request_id: request_id(),
                group_id: group.to_owned(),
                changes: changes.collect(),
                validate_only,
            };
            call!(self, "AlterQueueConfig", alter_queue_config, request)
                .await
                .map(drop)
        })
    }

    /// Sets start offsets, and forgets the attempts and acknowledgements in those partitions.
    /// Creates the queue if necessary.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY` if the queue has workers, `WRONG_GROUP_TYPE`, `PERMISSION_DENIED`.
    pub fn reset_queue<'a>(
        &'a self,
        group: &'a str,
        targets: &'a [ResetTarget],
        validate_only: bool,
    ) -> BoxFuture<'a, Result<Vec<ResetOutcome>>> {
        Box::pin(async move {
            let request = v1::ResetQueueRequest {
                group_id: group.to_owned(),
                items: targets.iter().map(reset_item).collect(),
                validate_only,
                any_offset: false,
                only_missing: false,
            };
            let reset = call!(self, "ResetQueue", reset_queue, request).await?;
            Ok(reset.results.into_iter().map(Into::into).collect())
        })
    }

    /// Deletes a queue, or only its state for the given topics. Its settings remain.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY` if the queue has workers, `UNKNOWN_GROUP`, `PERMISSION_DENIED`.
    pub fn delete_queue<'a>(
        &'a self,
        group: &'a str,
        topics: &'a [String],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let request = v1::DeleteQueueRequest {
                group_id: group.to_owned(),
                topics: topics.to_vec(),
            };
            call!(self, "DeleteQueue", delete_queue, request)
                .await
                .map(drop)
        })
    }
}
