//! [`Admin`] methods that preview the change of a topic, and set up a queue.

use futures::future::BoxFuture;
use timberline_proto::v1;

use super::groups::reset_item;
use super::groups::types::{ResetTarget, ResetTo};
use super::{Admin, request_id};
use crate::connection::Connection;
use crate::error::Result;
use crate::ids::by_name;
use crate::types::{ConfigChange, ConfigEntry};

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

/// The effects of a [`TopicChange`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TopicPreview {
    /// Consequences that may not be intended.
    pub warnings: Vec<String>,
    /// The configuration after [`TopicChange::Configure`].
    pub config: Vec<ConfigEntry>,
    /// Whether the change can delete existing records, or strand the old values of keys.
    pub is_destructive: bool,
    precondition: String,
}

impl From<v1::TopicPreview> for TopicPreview {
    fn from(wire: v1::TopicPreview) -> TopicPreview {
        TopicPreview {
            // A broker of 0.1.5 only warns.
            is_destructive: wire.is_destructive.unwrap_or(!wire.warnings.is_empty()),
            warnings: wire.warnings.into_iter().map(warning).collect(),
            config: wire.entries.into_iter().map(Into::into).collect(),
            precondition: wire.precondition,
        }
    }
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

/// The result of creating or configuring a queue.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueueSetup {
    /// Whether the queue did not exist before the call.
    pub was_missing: bool,
    /// The topics that [`Admin::create_queue`] has used.
    pub topics: Vec<String>,
    /// The topics that did not exist.
    pub created_topics: Vec<String>,
    /// Empty if the caller may not describe the settings.
    pub settings: Vec<ConfigEntry>,
    /// Consequences that may not be intended.
    pub warnings: Vec<String>,
}

macro_rules! call {
    ($client:expr, $name:literal $service:ident $method:ident, $request:expr) => {
        $client.call($name, |connection: Connection| {
            let request = $request.clone();
            async move { connection.$service().$method(request).await }
        })
    };
}

fn changes(changes: &[ConfigChange]) -> Vec<v1::ConfigChange> {
    changes
        .iter()
        .cloned()
        .map(|ConfigChange { key, value }| v1::ConfigChange { key, value })
        .collect()
}

fn warning(v1::Warning { message, advice }: v1::Warning) -> String {
    if advice.is_empty() {
        message
    } else {
        format!("{message}; {advice}")
    }
}

fn configuration(group: &str, settings: QueueSettings) -> v1::ConfigureQueueRequest {
    v1::ConfigureQueueRequest {
        group_id: group.to_owned(),
        changes: changes(&settings.changes),
        dead_letter_topic: settings.dead_letter_topic,
    }
}

fn setup(wire: v1::QueueSetup) -> QueueSetup {
    QueueSetup {
        was_missing: wire.was_missing,
        topics: wire.topics,
        created_topics: wire.created_topics,
        settings: wire.settings.into_iter().map(Into::into).collect(),
        warnings: wire.warnings.into_iter().map(warning).collect(),
    }
}

impl Admin {
    /// Describes the effects of a change, without validating it.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`, `INVALID_CONFIG`, `PERMISSION_DENIED`.
    pub fn preview_topic_change(
        &self,
        topic: &str,
        change: TopicChange<'_>,
    ) -> BoxFuture<'_, Result<TopicPreview>> {
        let mut request = v1::PreviewTopicChangeRequest {
            topic: topic.to_owned(),
            ..Default::default()
        };
        match change {
            TopicChange::Configure(list) => request.changes = changes(list),
            TopicChange::AddPartitions => request.add_partitions = true,
            TopicChange::Delete(others) => {
                request.deleted_topics = [&[topic.to_owned()], others].concat()
            }
        }
        Box::pin(async move {
            let wire = call!(self.client, "PreviewTopicChange" admin preview_topic_change, request)
                .await?;
            Ok(wire.into())
        })
    }

    /// The values that apply to the topics that do not set a key.
    ///
    /// # Errors
    /// No broker responds, or it denies the request.
    pub fn topic_defaults(&self) -> BoxFuture<'_, Result<Vec<ConfigEntry>>> {
        Box::pin(async move {
            let request = v1::DescribeTopicDefaultsRequest {};
            let wire =
                call!(self.client, "DescribeTopicDefaults" admin describe_topic_defaults, request)
                    .await?;
            Ok(wire.entries.into_iter().map(Into::into).collect())
        })
    }

    /// Changes the defaults for topics, and returns them.
    ///
    /// # Errors
    /// `INVALID_CONFIG`, or `NOT_SUPPORTED` below feature level 22.
    pub fn alter_topic_defaults(
        &self,
        list: &[ConfigChange],
    ) -> BoxFuture<'_, Result<Vec<ConfigEntry>>> {
        let altered = self.change_defaults(list, false);
        Box::pin(async move { Ok(altered.await?.config) })
    }

    /// Describes the effects of [`Admin::alter_topic_defaults`], and changes nothing.
    ///
    /// # Errors
    /// Those of that method.
    pub fn preview_topic_defaults(
        &self,
        list: &[ConfigChange],
    ) -> BoxFuture<'_, Result<TopicPreview>> {
        self.change_defaults(list, true)
    }

    fn change_defaults(
        &self,
        list: &[ConfigChange],
        validate_only: bool,
    ) -> BoxFuture<'_, Result<TopicPreview>> {
        let request = v1::AlterTopicDefaultsRequest {
            request_id: request_id(),
            changes: changes(list),
            validate_only,
        };
        Box::pin(async move {
            let wire = call!(self.client, "AlterTopicDefaults" admin alter_topic_defaults, request);
            Ok(wire.await?.into())
        })
    }

    /// Deletes a topic, unless it was changed or created again after its preview.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the preview is out of date, or those of [`Admin::delete_topic`].
    pub fn delete_previewed_topic<'a>(
        &'a self,
        topic: &'a str,
        preview: &TopicPreview,
    ) -> BoxFuture<'a, Result<()>> {
        let request = v1::DeleteTopicRequest {
            request_id: request_id(),
            topic: Some(by_name(topic)),
            validate_only: false,
            precondition: preview.precondition.clone(),
        };
        Box::pin(async move {
            call!(self.client, "DeleteTopic" admin delete_topic, request).await?;
            self.client.evict_topic(topic);
            Ok(())
        })
    }

    /// Creates a queue and its missing topics. Repeating the call changes the given settings, and keeps
    /// the queue's progress.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `INVALID_CONFIG`, `WRONG_GROUP_TYPE`, or those of creating a topic.
    pub fn create_queue(&self, group: &str, queue: NewQueue) -> BoxFuture<'_, Result<QueueSetup>> {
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
        Box::pin(async move {
            Ok(setup(
                call!(self.client, "CreateQueue" queue create_queue, request).await?,
            ))
        })
    }

    /// Like [`Admin::alter_queue_config`], but also creates the dead-letter topic, and returns warnings.
    ///
    /// # Errors
    /// Those of that method, and of creating a topic.
    pub fn configure_queue(
        &self,
        group: &str,
        settings: QueueSettings,
    ) -> BoxFuture<'_, Result<QueueSetup>> {
        let request = configuration(group, settings);
        Box::pin(async move {
            Ok(setup(
                call!(self.client, "ConfigureQueue" queue configure_queue, request).await?,
            ))
        })
    }
}
