//! A topic's settings for delayed delivery.

use std::collections::BTreeMap;

pub const DELAY: &str = "delivery.delay.ms";
pub const PAUSED: &str = "delivery.paused";
pub const TARGET: &str = "delivery.target";
pub const KEYS: [&str; 3] = [DELAY, PAUSED, TARGET];

/// Marks a restored delay topic until it is resumed, so that producers do not find it. Clients can
/// neither see nor set this key.
pub const RESTORED: &str = "timberline.delivery.restored";

pub const DAY_MS: i64 = 86_400_000;
/// The longest delay of either kind.
pub const DELAY_MS_MAX: i64 = 3_660 * DAY_MS;

/// The resolved settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverySettings {
    /// How long after its append a record becomes readable.
    pub delay_ms: i64,
    /// Set for a delay topic.
    pub target: Option<String>,
    pub is_paused: bool,
    /// The longest delay that a delay topic accepts.
    pub max_delay_ms: i64,
}

/// The topic to which a delay topic delivers.
pub fn target_of(config: &BTreeMap<String, String>) -> Option<&str> {
    config
        .get(TARGET)
        .map(String::as_str)
        .filter(|name| !name.is_empty())
}

pub fn is_paused(config: &BTreeMap<String, String>) -> bool {
    config
        .get(PAUSED)
        .is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

impl DeliverySettings {
    pub fn of(config: &BTreeMap<String, String>, retention_ms: Option<u64>) -> DeliverySettings {
        DeliverySettings {
            delay_ms: config
                .get(DELAY)
                .and_then(|text| text.parse().ok())
                .unwrap_or(0),
            target: target_of(config).map(str::to_owned),
            is_paused: is_paused(config),
            max_delay_ms: retention_ms.map_or(DELAY_MS_MAX, |ms| DELAY_MS_MAX.min(ms as i64)),
        }
    }

    /// Whether the topic has either kind of delay.
    pub fn is_used(&self) -> bool {
        self.delay_ms > 0 || self.target.is_some()
    }

    /// The minimum time for which a delay topic keeps a record, even if it is delivered.
    pub fn delivered_retention_ms(&self) -> u64 {
        self.max_delay_ms.min(DAY_MS) as u64
    }
}
