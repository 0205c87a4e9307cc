//! Plans changes of the schema registry's role, and protects its topic.
//!
//! **Invariant.** At most one topic has a role. It has one partition and is only compacted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use uuid::Uuid;

use super::{Bounds, NewTopic, REGISTRY_LEVEL, RETIRED_SCHEMA_IDS_LEVEL, create_topic};
use crate::metadata::table::{Table, Topic, id_bytes};
use crate::topic::config::{Explicit, is_compact_policy};
use crate::topic::name::is_internal;
use crate::topic::schemas::{self, FOLLOWER, OWNER, ROLE, RegistryRole, SchemaSettings};

/// Fits the largest schema as a JSON string.
const BATCH_BYTES_MAX: u64 = 4 << 20;

/// The registry's topic. Examines every topic.
pub fn registry_topic(table: &Table) -> Option<&Arc<Topic>> {
    table.topics().find(|topic| topic.config.contains_key(ROLE))
}

/// # Errors
/// `NOT_SUPPORTED` for `what` below [`REGISTRY_LEVEL`].
pub fn check_registry_level(table: &Table, what: &str) -> Result<(), ApiError> {
    if table.feature_level() >= REGISTRY_LEVEL {
        return Ok(());
    }
    let message =
        format!("{what} requires feature level {REGISTRY_LEVEL}; see `timberline cluster level`");
    Err(ApiError::new(Reason::NotSupported, message))
}

/// Checks a topic's configuration and partition count as they are after a change.
pub(super) fn check_topic(
    table: &Table,
    config: &Explicit,
    partitions: usize,
) -> Result<(), ApiError> {
    if schemas::KEYS.iter().any(|key| config.contains_key(*key)) {
        check_registry_level(table, "schema validation")?;
    }
    if !config.contains_key(ROLE) {
        return Ok(());
    }
    check_registry_level(table, "the schema registry")?;
    let keeps_all = config
        .iter()
        .any(|(key, value)| is_compact_policy(key, value));
    if partitions == 1 && keeps_all && !SchemaSettings::of(config).validates() {
        return Ok(());
    }
    let message = "the schema registry's topic must have one partition, cleanup.policy=compact and no schema validation";
    Err(ApiError::invalid("topic", message))
}

pub(super) fn check_deletable(topic: &Topic) -> Result<(), ApiError> {
    if !topic.config.contains_key(ROLE) {
        return Ok(());
    }
    let message = format!(
        "`{}` belongs to the schema registry; it can be deleted after `timberline registry disable`",
        topic.name
    );
    Err(ApiError::invalid("topic", message))
}

fn check_available(table: &Table, name: &str) -> Result<(), ApiError> {
    check_registry_level(table, "the schema registry")?;
    let message = match registry_topic(table) {
        _ if is_internal(name) => format!("`{name}` is reserved for internal topics"),
        Some(other) if other.name != name => format!(
            "the schema registry already uses the topic `{}`",
            other.name
        ),
        _ => return Ok(()),
    };
    Err(ApiError::invalid("topic", message))
}

/// The command that creates the registry's topic, with the cluster as its owner.
///
/// # Errors
/// `NOT_SUPPORTED`, `INVALID_ARGUMENT`, or the errors of [`create_topic`].
pub fn create_registry(
    table: &Table,
    (name, id): (&str, Uuid),
    live: &BTreeSet<i32>,
    now_ms: i64,
    bounds: &Bounds,
) -> Result<Command, ApiError> {
    check_available(table, name)?;
    let batch_bytes = BATCH_BYTES_MAX.min(bounds.defaults.message_bytes_max);
    let config = HashMap::from([
        ("cleanup.policy".to_owned(), "compact".to_owned()),
        ("max.message.bytes".to_owned(), batch_bytes.to_string()),
    ]);
    let new = NewTopic {
        name,
        partitions: 1,
        replication_factor: 0,
        config: &config,
        assignments: &[],
        live,
        id,
        now_ms,
    };
    let mut command = create_topic(table, &new, bounds)?;
    if let Command::CreateTopic(topic) = &mut command {
        topic.config.insert(ROLE.to_owned(), OWNER.to_owned());
    }
    Ok(command)
}

/// The command that gives an existing topic a role, or none. No later owner
/// assigns the IDs up to `highest_id`.
///
/// # Errors
/// `NOT_SUPPORTED`, or `INVALID_ARGUMENT` if the topic is unsuitable.
pub fn set_registry_role(
    table: &Table,
    topic: &Topic,
    role: RegistryRole,
    highest_id: i32,
) -> Result<Command, ApiError> {
    check_available(table, &topic.name)?;
    let mut command = pb::AlterTopicConfig {
        topic_id: id_bytes(topic.id),
        ..pb::AlterTopicConfig::default()
    };
    match role {
        RegistryRole::Unspecified => {
            command.unset.push(ROLE.to_owned());

            command
                .set
                .insert(schemas::DISABLED.to_owned(), true.to_string());
        }
        RegistryRole::Follower => command.set = [(ROLE.to_owned(), FOLLOWER.to_owned())].into(),
        RegistryRole::Owner => command.set = [(ROLE.to_owned(), OWNER.to_owned())].into(),
    }
    if table.feature_level() >= RETIRED_SCHEMA_IDS_LEVEL {
        command.retired_schema_id = highest_id;
    }
    let mut after = topic.config.clone();
    after.extend(command.set.clone());
    check_topic(table, &after, topic.partitions.len())?;
    Ok(Command::AlterTopicConfig(command))
}
