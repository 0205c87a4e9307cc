//! [`Admin`] methods that preview the change of a topic, and set up a queue.

use timberline_proto::v1::{self, ConfigChange, ConfigEntry, TopicPreview};

use super::groups::reset_item;
use super::groups::types::{ResetTarget, ResetTo};
use super::{Admin, request_id};
use crate::error::Result;
use crate::ids::by_name;

/// A change for [`Admin::preview_topic_change`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum TopicChange<'a> {
    /// [`Admin::alter_config`].
    Configure(&'a [ConfigChange]),
    /// [`Admin::add_partitions`].
    AddPartitions,
    /// [`Admin::delete_topic`], with the other topics that are deleted too.
    Delete(&'a [String]),
}

/// The settings for [`Admin::configure_queue`] and [`Admin::create_queue`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct QueueSettings {
    /// Other settings keep their values.
    pub changes: Vec<ConfigChange>,
    /// Created if it does not exist.
    pub dead_letter_topic: Option<String>,
}

/// A queue for [`Admin::create_queue`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NewQueue {
    /// The default is the queue's name, or if there is no such topic, those that the queue already reads.
    pub topics: Vec<String>,
    /// The start in topics that the queue does not read yet. The default is their beginning.
    pub start: Option<ResetTo>,
    /// Whether to let the topics receive delayed records.
    pub delays: bool,
    /// The queue's settings.
    pub settings: QueueSettings,
}

fn configuration(group: &str, settings: QueueSettings) -> v1::ConfigureQueueRequest {
    v1::ConfigureQueueRequest {
        group_id: group.to_owned(),
        changes: settings.changes,
        dead_letter_topic: settings.dead_letter_topic,
    }
}

impl Admin {
    /// Describes the effects of a change, without validating it.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `INVALID_CONFIG`, `PERMISSION_DENIED`.
    pub async fn preview_topic_change(
        &self,
        topic: &str,
        change: TopicChange<'_>,
    ) -> Result<TopicPreview> {
        let mut request = v1::PreviewTopicChangeRequest {
            topic: topic.to_owned(),
            ..Default::default()
        };
        match change {
            TopicChange::Configure(list) => request.changes = list.to_vec(),
            TopicChange::AddPartitions => request.add_partitions = true,
            TopicChange::Delete(others) => {
                request.deleted_topics = [&[topic.to_owned()], others].concat()
            }
        }
        self.call(request).await
    }

    /// The values that apply to the topics that do not set a key.
    pub async fn topic_defaults(&self) -> Result<Vec<ConfigEntry>> {
        Ok(self
            .call(v1::DescribeTopicDefaultsRequest {})
            .await?
            .entries)
    }

    /// Changes the defaults for topics, and returns them.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, or `NOT_SUPPORTED` below feature level 22.
    pub async fn alter_topic_defaults(&self, list: &[ConfigChange]) -> Result<Vec<ConfigEntry>> {
        Ok(self.change_defaults(list, false).await?.entries)
    }

    /// Describes the effects of [`Admin::alter_topic_defaults`], and changes nothing.
    ///
    /// # Errors
    /// Those of that method.
    pub async fn preview_topic_defaults(&self, list: &[ConfigChange]) -> Result<TopicPreview> {
        self.change_defaults(list, true).await
    }

    async fn change_defaults(
        &self,
        list: &[ConfigChange],
        validate_only: bool,
    ) -> Result<TopicPreview> {
        let request = v1::AlterTopicDefaultsRequest {
            request_id: request_id(),
            changes: list.to_vec(),
            validate_only,
        };
        self.call(request).await
    }

    /// Deletes a topic, unless it was changed or created again after its preview.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the preview is out of date, or those of [`Admin::delete_topic`].
    pub async fn delete_previewed_topic(&self, topic: &str, preview: &TopicPreview) -> Result<()> {
        let request = v1::DeleteTopicRequest {
            request_id: request_id(),
            topic: Some(by_name(topic)),
            validate_only: false,
            precondition: preview.precondition.clone(),
        };
        self.call(request).await?;
        self.client.evict_topic(topic);
        Ok(())
    }

    /// Creates a queue and its missing topics. Repeating the call changes the given settings, and keeps
    /// the queue's progress.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `INVALID_CONFIG`, `WRONG_GROUP_TYPE`, or those of creating a topic.
    pub async fn create_queue(&self, group: &str, queue: NewQueue) -> Result<v1::QueueSetup> {
        let start = queue.start.map(|to| {
            reset_item(&ResetTarget {
                topic: String::new(),
                partitions: Vec::new(),
                to,
            })
        });
        let request = v1::CreateQueueRequest {
            queue: Some(configuration(group, queue.settings)),
            topics: queue.topics,
            start,
            delays: queue.delays,
        };
        self.call(request).await
    }

    /// Like [`Admin::alter_queue_config`], but also creates the dead-letter topic, and returns warnings.
    ///
    /// # Errors
    /// Those of that method, and of creating a topic.
    pub async fn configure_queue(
        &self,
        group: &str,
        settings: QueueSettings,
    ) -> Result<v1::QueueSetup> {
        self.call(configuration(group, settings)).await
    }
}
