//! [`Admin`] methods for queues. Any broker accepts these requests.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1;

use crate::admin::{Admin, request_id};
use crate::admin_groups::reset_item;
use crate::admin_groups::types::{ResetOutcome, ResetTarget};
use crate::connection::Connection;
use crate::error::Result;
use crate::types::{ConfigChange, ConfigEntry};

/// The feature level required for queues.
pub const QUEUES_LEVEL: u32 = timberline_proto::levels::QUEUES_LEVEL;
/// The setting that names a queue's dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// The queues of a cluster.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QueueList {
    /// The group IDs, in order.
    pub groups: Vec<String>,
    /// Errors of coordinators that did not respond. Their queues are missing.
    pub errors: Vec<ApiError>,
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
    /// The limit that holds back records: `locks`, `unfinished`, `memory` or `key_order`.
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
            limit: non_empty(partition.limit),
            problem: non_empty(partition.problem),
            error: partition.error.as_ref().map(ApiError::from_item),
        }
    }
}

/// What a redrive does with a dead letter whose original is no longer in its topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissingOriginal {
    /// Stops before it.
    #[default]
    Stop,
    /// Appends the copy to the source topic, where every group reads it.
    Republish,
    /// Counts it and continues.
    Skip,
}

/// The result of a redrive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redrive {
    /// Originals that were made available again.
    pub reopened: i64,
    /// Copies that were appended in place of missing originals.
    pub republished: i64,
    /// Dead letters that were skipped because their originals are missing.
    pub skipped: i64,
    /// For each partition of the dead-letter topic in which the redrive stopped, the reason.
    pub stopped: Vec<String>,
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
                    .into_iter()
                    .map(|queue| queue.group_id)
                    .collect(),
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

    /// Changes settings of a queue, which need not exist. `docs/queues.md` lists them.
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

    /// Returns the dead letters that have not been redriven yet to the queue, with no attempts
    /// used. Other groups do not see them again.
    ///
    /// Cancel-safe: the next redrive continues, and repeats at most a thousand records.
    ///
    /// # Errors
    /// `INVALID_CONFIG` without a dead-letter topic, `UNKNOWN_GROUP`, `PERMISSION_DENIED`;
    /// `GROUP_FULL` if the workers must catch up first.
    pub fn redrive_queue<'a>(
        &'a self,
        group: &'a str,
        missing: MissingOriginal,
    ) -> BoxFuture<'a, Result<Redrive>> {
        Box::pin(async move {
            let config = self.describe_queue_config(group).await?;
            let topic = config
                .iter()
                .find(|entry| entry.key == DEAD_LETTER_TOPIC && !entry.value.is_empty());
            let Some(topic) = topic else {
                self.describe_queue(group).await?;
                return Err(ApiError::new(
                    Reason::InvalidConfig,
                    "the queue has no dead-letter topic",
                )
                .into());
            };
            let missing = match missing {
                MissingOriginal::Stop => v1::MissingOriginal::Stop,
                MissingOriginal::Republish => v1::MissingOriginal::Republish,
                MissingOriginal::Skip => v1::MissingOriginal::Skip,
            };
            let mut total = Redrive::default();
            for partition in &self.client.fetch_topic(&topic.value).await?.info.partitions {
                let mut request = v1::RedriveQueueRequest {
                    group_id: group.to_owned(),
                    partition: partition.partition,
                    end_offset: None,
                    missing: missing.into(),
                };
                loop {
                    let page = call!(self, "RedriveQueue", redrive_queue, request.clone()).await?;
                    total.reopened += page.reopened;
                    total.republished += page.republished;
                    total.skipped += page.skipped;
                    request.end_offset = Some(page.end_offset);
                    if !page.stopped.is_empty() {
                        total.stopped.push(page.stopped);
                        break;
                    }
                    if page.next_offset >= page.end_offset {
                        break;
                    }
                }
            }
            Ok(total)
        })
    }
}
