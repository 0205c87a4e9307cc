//! A topic's settings for the schema registry: validation, and the role of the registry's own topic.

use timberline_proto::error::ApiError;
pub use timberline_proto::v1::RegistryRole;

pub const VALIDATE_KEY: &str = "schema.validation.key";
pub const VALIDATE_VALUE: &str = "schema.validation.value";
pub const STRATEGY: &str = "schema.subject.strategy";
/// The keys that clients can set.
pub const KEYS: [&str; 3] = [STRATEGY, VALIDATE_KEY, VALIDATE_VALUE];

/// Marks the registry's topic. Clients can neither see nor set this key, so tools that copy a
/// topic's configuration do not copy the role.
pub const ROLE: &str = "timberline.registry.role";
pub const OWNER: &str = "owner";
pub const FOLLOWER: &str = "follower";
/// Marks a topic that was the registry's, so that no new registry assigns its IDs by accident.
pub const DISABLED: &str = "timberline.registry.disabled";

/// The conventional name of the registry's topic.
pub const DEFAULT_TOPIC: &str = "_schemas";

/// How much of a key or value is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validation {
    None,
    Id,
    Content,
}

/// The names of which a record's subject consists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    Topic,
    Record,
    TopicRecord,
}

/// The resolved settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaSettings {
    pub key: Validation,
    pub value: Validation,
    pub strategy: Strategy,
    pub role: RegistryRole,
}

impl SchemaSettings {
    pub fn of(config: &std::collections::BTreeMap<String, String>) -> SchemaSettings {
        let text = |key| config.get(key).map(String::as_str);
        let validation = |key| match text(key) {
            Some("id") => Validation::Id,
            Some("content") => Validation::Content,
            _ => Validation::None,
        };
        SchemaSettings {
            key: validation(VALIDATE_KEY),
            value: validation(VALIDATE_VALUE),
            strategy: match text(STRATEGY) {
                Some("record") => Strategy::Record,
                Some("topic-record") => Strategy::TopicRecord,
                _ => Strategy::Topic,
            },
            role: match text(ROLE) {
                Some(OWNER) => RegistryRole::Owner,
                Some(_) => RegistryRole::Follower,
                None => RegistryRole::Unspecified,
            },
        }
    }

    pub fn validates(&self) -> bool {
        self.key.max(self.value) > Validation::None
    }

    /// # Errors
    /// `INVALID_ARGUMENT` if only the registry may change `topic`, whose settings these are.
    pub fn check_not_owned(&self, topic: &str) -> Result<(), ApiError> {
        if self.role != RegistryRole::Owner {
            return Ok(());
        }
        let message = format!(
            "`{topic}` belongs to the schema registry; clients can change it only after `timberline registry demote`"
        );
        Err(ApiError::invalid("topic", message))
    }
}
