//! Plans changes to the settings of queues.

use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::v1::AlterQueueConfigRequest;

use super::{CONFIG_CHANGES_MAX, QUEUE_OPERATIONS_LEVEL, QUEUES_LEVEL};
use crate::metadata::table::{Table, Topic};
use crate::queues::settings::{self, DEAD_LETTER_TOPIC};
use crate::topic::config::{Defaults, Explicit, TopicConfig};
use crate::topic::delivery::DeliverySettings;
use crate::topic::name::is_internal;

/// Maximum number of groups with settings.
const CONFIGURED_GROUPS_MAX: usize = 10_000;

/// # Errors
/// `NOT_SUPPORTED` below [`QUEUES_LEVEL`].
pub fn check_queues_enabled(table: &Table) -> Result<(), ApiError> {
    if table.feature_level() >= QUEUES_LEVEL {
        return Ok(());
    }
    let message = format!(
        "queues (share groups) require feature level {QUEUES_LEVEL}; see `timberline cluster level`"
    );
    Err(ApiError::new(Reason::NotSupported, message))
}

/// # Errors
/// `NOT_SUPPORTED` below [`QUEUE_OPERATIONS_LEVEL`].
pub fn check_queue_operations_enabled(table: &Table, operation: &str) -> Result<(), ApiError> {
    if table.feature_level() >= QUEUE_OPERATIONS_LEVEL {
        return Ok(());
    }
    let message = format!(
        "{operation} requires feature level {QUEUE_OPERATIONS_LEVEL}; see `timberline cluster level`"
    );
    Err(ApiError::new(Reason::NotSupported, message))
}

fn is_compacted(config: &Explicit) -> bool {
    TopicConfig::resolve(config, &Defaults::default())
        .compaction
        .is_some()
}

/// # Errors
/// `INVALID_CONFIG` if the new configuration begins to compact a dead-letter topic.
pub(super) fn check_dead_letters_kept(
    table: &Table,
    topic: &Topic,
    after: &Explicit,
) -> Result<(), ApiError> {
    let uses_topic = |group: &str| {
        table
            .group_config(group)
            .settings
            .dead_letter_topic
            .as_ref()
            == Some(&topic.name)
    };
    if is_compacted(&topic.config)
        || !is_compacted(after)
        || !table.configured_groups().any(|group| uses_topic(group))
    {
        return Ok(());
    }
    let message = format!(
        "`{}` is a queue's dead-letter topic, and compaction would delete dead letters; change the queue's {DEAD_LETTER_TOPIC} first",
        topic.name
    );
    Err(ApiError::new(Reason::InvalidConfig, message).with_field("cleanup.policy"))
}

/// Looks up a topic that is to receive dead letters.
///
/// # Errors
/// `INVALID_CONFIG` if it is missing, internal or compacted.
pub fn dead_letter_topic<'a>(table: &'a Table, name: &str) -> Result<&'a Arc<Topic>, ApiError> {
    let flaw = match table.topic_named(name) {
        None => format!("does not exist; create it with `timberline topic create {name}`"),
        Some(_) if is_internal(name) => "is internal".to_owned(),
        Some(topic) if is_compacted(&topic.config) => {
            "is compacted, which would delete dead letters".to_owned()
        }
        Some(topic) if DeliverySettings::of(&topic.config, None).is_used() => {
            "has delayed delivery".to_owned()
        }
        Some(topic) => return Ok(topic),
    };
    let message = format!("the dead-letter topic `{name}` {flaw}");
    Err(ApiError::new(Reason::InvalidConfig, message).with_field(DEAD_LETTER_TOPIC))
}

/// The command that changes a group's settings on behalf of `user` at `host`.
///
/// # Errors
/// `NOT_SUPPORTED`, `INVALID_CONFIG`, `INVALID_ARGUMENT`, `GROUP_FULL`.
pub fn configure_group(
    table: &Table,
    request: &AlterQueueConfigRequest,
    (user, host): (&str, &str),
) -> Result<Command, ApiError> {
    check_queues_enabled(table)?;
    if request.changes.len() > CONFIG_CHANGES_MAX {
        let message = format!("a request can have at most {CONFIG_CHANGES_MAX} changes");
        return Err(ApiError::invalid("changes", message));
    }
    let before = table.group_config(&request.group_id);
    let values = settings::change(&before.values, &request.changes)?;
    let mut owner = (before.user.as_str(), before.host.as_str());
    let mut keys = request.changes.iter().map(|change| change.key.as_str());
    if keys.any(|key| key == DEAD_LETTER_TOPIC) {
        owner = (user, host);
        if let Some(name) = values.get(DEAD_LETTER_TOPIC) {
            dead_letter_topic(table, name)?;
        }
    }
    let is_new = before.values.is_empty() && !values.is_empty();
    if is_new && table.configured_groups().len() >= CONFIGURED_GROUPS_MAX {
        let message = format!("at most {CONFIGURED_GROUPS_MAX} groups can have settings");
        return Err(ApiError::new(Reason::GroupFull, message));
    }
    Ok(Command::SetGroupConfig(pb::GroupConfig {
        group_id: request.group_id.clone(),
        values: values.into_iter().collect(),
        user: owner.0.to_owned(),
        host: owner.1.to_owned(),
    }))
}
