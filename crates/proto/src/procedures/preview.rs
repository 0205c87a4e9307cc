//! The effects of changing or deleting a topic.
//!
//! A preview is a call of its own, because `validate_only` goes to the controller, which may run an
//! older release.

use super::{Calls, WARNING_TIMEOUT, describe_delays, list_queues, named, warning};
use crate::error::ApiError;
use crate::v1::{self, ConfigSource};

/// Returns the preview without its precondition and the effects on existing records.
///
/// # Errors
/// Those of `DescribeConfig`, if the request has changes.
pub async fn preview_topic_change(
    calls: &dyn Calls,
    request: v1::PreviewTopicChangeRequest,
) -> Result<v1::TopicPreview, ApiError> {
    let (topic, mut preview, mut warnings) =
        (&request.topic, v1::TopicPreview::default(), Vec::new());
    if !request.changes.is_empty() {
        preview.entries = calls
            .describe_config(v1::DescribeConfigRequest {
                topic: named(topic),
            })
            .await?
            .entries;
        preview.changed.extend(
            request
                .changes
                .iter()
                .filter_map(|change| apply(&mut preview.entries, change)),
        );
    }
    if request.add_partitions {
        for queue in list_queues(calls).await {
            if queue.is_ordered && queue.topics.contains(topic) {
                warnings.push(format!(
                    "queue {} orders {topic} by key within each partition. Keys move to other partitions, so new records can overtake unfinished ones; pause the producers until the queue has no lag",
                    queue.group_id
                ));
            }
        }
    }
    if request.deleted_topics.contains(topic) {
        let search = warn_of_deletion(calls, topic, &request.deleted_topics, &mut warnings);
        if tokio::time::timeout(WARNING_TIMEOUT, search).await.is_err() {
            warnings.push(format!(
                "it is unknown whether delayed records wait in or for {topic}"
            ));
        }
    }
    warnings.dedup();
    preview
        .warnings
        .extend(warnings.into_iter().map(|message| warning(message, "")));
    Ok(preview)
}

/// Returns `None` if the change has no effect.
fn apply(
    entries: &mut Vec<v1::ConfigEntry>,
    v1::ConfigChange { key, value }: &v1::ConfigChange,
) -> Option<v1::ChangedSetting> {
    let position = entries.iter().position(|entry| entry.key == *key);
    let before = position.map(|position| entries[position].clone());
    let explicit = before
        .as_ref()
        .filter(|entry| entry.source() == ConfigSource::Topic);
    if explicit.map(|entry| &entry.value) == value.as_ref() {
        return None;
    }
    let position = position.unwrap_or_else(|| {
        entries.push(v1::ConfigEntry {
            key: key.clone(),
            ..Default::default()
        });
        entries.len() - 1
    });
    let entry = &mut entries[position];
    entry.value = value.as_ref().unwrap_or(&entry.default_value).clone();
    entry.set_source(
        value
            .as_ref()
            .map_or(ConfigSource::Default, |_| ConfigSource::Topic),
    );
    Some(v1::ChangedSetting {
        key: key.clone(),
        before: before.map(|entry| entry.value),
        after: Some(entry.value.clone()),
    })
}

async fn warn_of_deletion(
    calls: &dyn Calls,
    topic: &str,
    deleted: &[String],
    warnings: &mut Vec<String>,
) {
    for queue in calls.dead_letter_sources(topic).await {
        let queue = queue.map_or("a queue".to_owned(), |name| format!("queue {name}"));
        warnings.push(format!(
            "topic {topic} holds the dead letters of {queue}, which cannot be redriven without it"
        ));
    }
    let delays = describe_delays(calls, topic).await.unwrap_or_default();
    for other in delays
        .other_delay_topics
        .iter()
        .filter(|name| !deleted.contains(name))
    {
        warnings.push(format!(
            "any records that wait in the paused {other} for {topic} stay"
        ));
    }
    if let Some(v1::DelayTopic { name, target, .. }) = delays.delay_topic
        && delays
            .partitions
            .iter()
            .any(|partition| partition.waiting != Some(0))
    {
        let effect = match deleted.contains(&name) {
            true => "are never delivered",
            false => "stay, and go to the next topic with that name",
        };
        warnings.push(format!(
            "the records that wait in {name} for {target} {effect}"
        ));
    }
}
