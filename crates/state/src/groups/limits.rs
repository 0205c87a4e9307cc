//! Named limits for consumer groups (INV-12).

use super::bugs::Bug;

/// Maximum length of a group, member or instance ID, in bytes.
pub const ID_LEN_MAX: usize = 249;
/// Whether this is a valid group, member or instance ID.
pub fn is_id(id: &str) -> bool {
    !id.is_empty() && id.len() <= ID_LEN_MAX && !id.chars().any(char::is_control)
}

/// Maximum length of a member's client ID, address or rack.
pub const TEXT_LEN_MAX: usize = 249;
/// Maximum length of a subscription pattern, in bytes.
pub const PATTERN_LEN_MAX: usize = 1024;
/// Maximum size in bytes of a compiled pattern, and of each of its caches.
pub const PATTERN_SIZE_MAX: usize = 256 << 10;
/// Maximum nesting depth of a subscription pattern.
pub const PATTERN_NEST_MAX: u32 = 32;
/// Maximum number of distinct patterns in a group.
pub const PATTERNS_MAX: usize = 64;
/// Maximum number of topics named in a subscription.
pub const TOPICS_NAMED_MAX: usize = 10_000;
/// Maximum length of an offset commit's metadata, in bytes.
pub const METADATA_LEN_MAX: usize = 4096;
/// Maximum number of items in an offset commit, fetch, reset or deletion.
pub const ITEMS_MAX: usize = 100_000;
/// Maximum number of committed offsets per group.
pub const OFFSETS_MAX: usize = 200_000;
/// Exclusive upper bound on partition numbers in records and responses.
pub const PARTITIONS_MAX: u32 = 1 << 20;

/// Maximum bytes of a classic group's metadata and assignments, which must fit in one record.
pub const GENERATION_BYTES_MAX: usize = 12 << 20;
/// Maximum protocols per classic member.
pub const PROTOCOLS_MAX: usize = 64;
/// The range of session timeouts that a member may request, in ms.
pub const SESSION_MS: std::ops::RangeInclusive<i64> = 500..=1_800_000;
/// The heartbeat interval for a session timeout, in ms.
pub fn heartbeat_ms(session_ms: i64) -> i64 {
    (session_ms / 4).clamp(100, 5_000)
}

/// The range of rebalance timeouts that a member may request, in ms. Kafka clients send their
/// `max.poll.interval.ms`, which may be days.
pub const REBALANCE_MS: std::ops::RangeInclusive<i64> = 1_000..=i32::MAX as i64;
/// The range of maximum poll intervals that a member may request, in ms.
pub const POLL_MS: std::ops::RangeInclusive<i64> = 1_000..=86_400_000;

/// Minimum interval between a group's target assignments, in ms. Large groups wait longer.
pub const RETARGET_MS: u64 = 20;
/// The minimum interval between target assignments grows by 1 ms per this many members and
/// partitions.
pub const RETARGET_PER_MS: usize = 100;
/// Interval between expiry scans, in ms.
pub const EXPIRY_INTERVAL_MS: u64 = 60_000;
/// Number of groups examined per step of an expiry scan.
pub const EXPIRY_GROUPS: usize = 1_000;
/// Maximum timer delay in ms, which bounds how long stale entries remain.
pub const TIMER_MS_MAX: u64 = 60_000;
/// The maximum epoch. Epochs start at 0.
pub const EPOCH_MAX: i64 = 1 << 53;
/// Maximum bytes of unreadable records retained per group.
pub const UNREADABLE_BYTES_MAX: usize = 64 << 10;

/// The broker's group settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum number of members per group.
    pub members_max: usize,
    /// Maximum number of groups per coordinator.
    pub groups_max: usize,
    /// How long offsets are retained after their group becomes empty, in ms.
    pub offsets_retention_ms: i64,
    /// Default session timeout in ms.
    pub session_timeout_ms: i64,
    pub rebalance_timeout_ms: i64,
    pub max_poll_interval_ms: i64,
    /// How long a classic group's first rebalance waits after the latest join, in ms.
    pub initial_rebalance_delay_ms: i64,
    #[cfg(test)]
    pub(crate) bug: Option<Bug>,
}

/// Whether this bug is injected.
pub(crate) fn injected(settings: &Settings, bug: Bug) -> bool {
    #[cfg(test)]
    return bug.is_injected(settings.bug);
    #[cfg(not(test))]
    {
        let _ = (settings, bug);
        false
    }
}

impl Default for Settings {
    /// The broker's defaults.
    fn default() -> Settings {
        Settings {
            members_max: 10_000,
            groups_max: 100_000,
            offsets_retention_ms: 7 * 86_400_000,
            session_timeout_ms: 10_000,
            rebalance_timeout_ms: 60_000,
            max_poll_interval_ms: 300_000,
            initial_rebalance_delay_ms: 500,
            #[cfg(test)]
            bug: None,
        }
    }
}
