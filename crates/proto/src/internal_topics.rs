//! The topics that belong to the broker, and how backup treats each.

/// Consumer groups and their offsets.
pub const GROUPS: &str = "__groups";
/// The transaction coordinators' log.
pub const TRANSACTIONS: &str = "__timberline_transactions";
/// The state of queues.
pub const QUEUES: &str = "__timberline_queues";
/// The canary's topic. A client inside the broker writes to it as to a regular topic.
pub const CANARY: &str = "__canary";

/// The prefix reserved for future internal topics.
const RESERVED_PREFIX: &str = "__timberline";

/// What backup does with an internal topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backup {
    Omitted,
    /// Restore points have the log, and a restore only reads it.
    Saved,
    /// A cluster restore also replaces the topic with the source's.
    Restored,
}

/// Timberline's internal topics, and the names that Kafka's tools treat as internal.
const TOPICS: [(&str, Backup); 8] = [
    (GROUPS, Backup::Restored),
    (TRANSACTIONS, Backup::Saved),
    (QUEUES, Backup::Restored),
    (CANARY, Backup::Omitted),
    ("__consumer_offsets", Backup::Omitted),
    ("__transaction_state", Backup::Omitted),
    ("__share_group_state", Backup::Omitted),
    ("__cluster_metadata", Backup::Omitted),
];

/// Returns `None` for a user's topic.
fn find(name: &str) -> Option<Backup> {
    let listed = TOPICS.iter().find(|(listed, _)| *listed == name);
    let reserved = name.starts_with(RESERVED_PREFIX).then_some(Backup::Omitted);
    listed.map(|(_, backup)| *backup).or(reserved)
}

/// Whether the topic is reserved for the broker.
pub fn is_internal(name: &str) -> bool {
    find(name).is_some()
}

/// Whether restore points include the topic.
pub fn is_backed_up(name: &str) -> bool {
    find(name) != Some(Backup::Omitted)
}

/// Whether the topic is a coordinator's log.
pub fn is_state_log(name: &str) -> bool {
    matches!(find(name), Some(Backup::Saved | Backup::Restored))
}

/// Whether this is an internal topic that a cluster restore replaces with the source's.
pub fn is_restored_internal(name: &str) -> bool {
    find(name) == Some(Backup::Restored)
}
