//! The settings of a broker that lives for the duration of a test.

/// Defaults that make a broker small and quick.
const SETTINGS: [(&str, &str); 4] = [
    ("broker.shards", "2"),
    ("kafka.first_rebalance_delay", "0ms"),
    ("storage.journal_bytes", "4MiB"),
    ("storage.pool_bytes", "0B"),
];
/// The keys of its listeners.
pub const EPHEMERAL_LISTENERS: [&str; 6] = [
    "listen.grpc",
    "listen.peer",
    "listen.http",
    "listen.kafka",
    "kafka.registry_listen",
    "kafka.rest_listen",
];

/// The keys and values that differ from the defaults, including free ports.
pub fn ephemeral_settings<'a>() -> impl Iterator<Item = (&'a str, &'a str)> {
    let free_ports = EPHEMERAL_LISTENERS.map(|key| (key, "127.0.0.1:0"));
    SETTINGS.into_iter().chain(free_ports)
}
