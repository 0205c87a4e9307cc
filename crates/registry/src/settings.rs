//! Compatibility levels and modes.

use serde_json::{Map, Value};

/// A global or a subject's configuration, as it is stored and returned.
pub(crate) type Config = Map<String, Value>;

pub(crate) const LEVEL: &str = "compatibilityLevel";
pub(crate) const DEFAULT_LEVEL: &str = "BACKWARD";
pub(crate) const LEVELS: [&str; 7] = [
    "NONE",
    "BACKWARD",
    "BACKWARD_TRANSITIVE",
    "FORWARD",
    "FORWARD_TRANSITIVE",
    "FULL",
    "FULL_TRANSITIVE",
];

pub(crate) const READ_WRITE: &str = "READWRITE";
pub(crate) const READ_ONLY_OVERRIDE: &str = "READONLY_OVERRIDE";
pub(crate) const IMPORT: &str = "IMPORT";
pub(crate) const MODES: [&str; 4] = [READ_WRITE, "READONLY", READ_ONLY_OVERRIDE, IMPORT];

/// Confluent's settings that would change results if they were applied.
const UNSUPPORTED: [&str; 8] = [
    "alias",
    "compatibilityPolicy",
    "compatibilityGroup",
    "validateFields",
    "defaultMetadata",
    "overrideMetadata",
    "defaultRuleSet",
    "overrideRuleSet",
];

/// Whether a setting asks for more than the registry does anyway.
fn has_effect(name: &str, value: &Value) -> bool {
    let is_default = match name {
        "compatibilityPolicy" => one_of(&["STRICT"], value).is_some(),
        "validateNewSchemas" => *value == true,
        _ => *value == false,
    };
    !is_default && !value.is_null() && *value != ""
}

/// For a stored configuration, to which other registries add fields that are not settings.
pub(crate) fn unsupported_setting(config: &Config) -> Option<&'static str> {
    UNSUPPORTED.into_iter().find(|name| {
        config
            .get(*name)
            .is_some_and(|value| has_effect(name, value))
    })
}

/// For a request, of which nothing may be dropped.
pub(crate) fn unknown_setting(request: &Config) -> Option<&str> {
    let is_known = |name: &str| ["compatibility", LEVEL, "normalize", "subject"].contains(&name);
    let unknown = request
        .iter()
        .find(|(name, value)| !is_known(name) && has_effect(name, value));
    unknown.map(|(name, _)| name.as_str())
}

/// The spelling in `known` of a value in any case.
pub(crate) fn one_of(known: &[&'static str], value: &Value) -> Option<&'static str> {
    let text = value.as_str()?;
    known
        .iter()
        .copied()
        .find(|name| name.eq_ignore_ascii_case(text))
}

/// Whether a subject names one of Confluent's contexts, each of which has its own IDs.
pub(crate) fn is_in_context(subject: &str) -> bool {
    subject.starts_with(":.")
}
