//! [`Admin`] methods for queues. Any broker accepts these requests.

use timberline_proto::v1::{self, ConfigChange};

use crate::admin::groups::reset_item;
use crate::admin::groups::types::ResetTarget;
use crate::admin::{Admin, request_id};
use crate::error::Result;

/// The feature level required for queues.
pub const QUEUES_LEVEL: u32 = timberline_proto::levels::QUEUES_LEVEL;
/// The feature level required for discarding records and for selective redrives.
pub const QUEUE_OPERATIONS_LEVEL: u32 = timberline_proto::levels::QUEUE_OPERATIONS_LEVEL;
/// The setting that names a queue's dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = timberline_proto::procedures::DEAD_LETTER_TOPIC;

impl Admin {
    /// Lists the queues.
    pub async fn list_queues(&self) -> Result<v1::ListQueuesResponse> {
        self.call(v1::ListQueuesRequest {}).await
    }

    /// Describes a queue.
    ///
    /// # Errors
    /// `UNKNOWN_GROUP`, `PERMISSION_DENIED`, `NO_COORDINATOR`.
    pub async fn describe_queue(&self, group: &str) -> Result<v1::DescribeQueueResponse> {
        let request = v1::DescribeQueueRequest {
            group_id: group.to_owned(),
            no_lag: false,
        };
        self.call(request).await
    }

    /// Returns all settings of a queue, which need not exist. An explicit value has the source
    /// [`ConfigSource::Topic`](crate::ConfigSource::Topic).
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `INVALID_ARGUMENT`.
    pub async fn describe_queue_config(&self, group: &str) -> Result<Vec<v1::ConfigEntry>> {
        let request = v1::DescribeQueueConfigRequest {
            group_id: group.to_owned(),
        };
        Ok(self.call(request).await?.entries)
    }

    /// Changes settings of a queue, which need not exist. `docs/using/queues.md` lists them.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, `PERMISSION_DENIED`; `NOT_SUPPORTED` below [`QUEUES_LEVEL`].
    pub async fn alter_queue_config(&self, group: &str, changes: &[ConfigChange]) -> Result<()> {
        self.change_queue_config(group, changes, false).await
    }

    /// Checks what [`alter_queue_config`](Self::alter_queue_config) would, and changes nothing.
    ///
    /// # Errors
    /// The same as that method's.
    pub async fn validate_queue_config(&self, group: &str, changes: &[ConfigChange]) -> Result<()> {
        self.change_queue_config(group, changes, true).await
    }

    async fn change_queue_config(
        &self,
        group: &str,
        changes: &[ConfigChange],
        validate_only: bool,
    ) -> Result<()> {
        let request = v1::AlterQueueConfigRequest {
            request_id: request_id(),
            group_id: group.to_owned(),
            changes: changes.to_vec(),
            validate_only,
        };
        self.call(request).await.map(drop)
    }

    /// Sets start offsets, and forgets the attempts and acknowledgements in those partitions.
    /// Creates the queue if necessary.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY` if the queue has workers, `WRONG_GROUP_TYPE`, `PERMISSION_DENIED`.
    pub async fn reset_queue(
        &self,
        group: &str,
        targets: &[ResetTarget],
        validate_only: bool,
    ) -> Result<Vec<v1::ResetOffsetsResult>> {
        let request = v1::ResetQueueRequest {
            group_id: group.to_owned(),
            items: targets.iter().map(reset_item).collect(),
            validate_only,
            any_offset: false,
            only_missing: false,
        };
        Ok(self.call(request).await?.results)
    }

    /// Deletes a queue, or only its state for the given topics. Its settings remain.
    ///
    /// # Errors
    /// `GROUP_NOT_EMPTY` if the queue has workers, `UNKNOWN_GROUP`, `PERMISSION_DENIED`.
    pub async fn delete_queue(&self, group: &str, topics: &[String]) -> Result<()> {
        let request = v1::DeleteQueueRequest {
            group_id: group.to_owned(),
            topics: topics.to_vec(),
        };
        self.call(request).await.map(drop)
    }
}
