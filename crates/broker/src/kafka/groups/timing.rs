//! The timeouts of members that use the consumer protocol (KIP-848), which the broker chooses.

use timberline_proto::v1::{ConfigEntry, ConfigSource};
use timberline_state::groups::limits::{REBALANCE_MS, heartbeat_ms};
use timberline_state::queues::settings::{CONSUMER_KEYS, CONSUMER_SESSION};

use crate::config::GroupsSection;
use crate::kafka::Client;

/// Java's consumer waits 30 s for a coordinator that hangs, before it looks for the next one.
const KAFKA_SESSION_MS: i64 = 45_000;

/// The session timeout for a member that joins now, in ms.
pub(super) fn session_ms(client: &Client, group: &str) -> i64 {
    let settings = client.session.queue_settings(group);
    let default = default_session_ms(client);
    match (settings.consumer_session_ms, settings.consumer_heartbeat_ms) {
        (Some(session), _) => session.into(),
        (None, Some(heartbeat)) => default.max(3 * i64::from(heartbeat)),
        (None, None) => default,
    }
}

/// `groups.session_timeout` if the operator has changed it, and otherwise Kafka's default.
fn default_session_ms(client: &Client) -> i64 {
    match client.session.config().groups.session_timeout {
        timeout if timeout == GroupsSection::default().session_timeout => KAFKA_SESSION_MS,
        timeout => timeout.0 as i64,
    }
}

/// The longer session of Kafka's clients must not slow down their rebalances.
fn default_interval_ms(client: &Client) -> i64 {
    heartbeat_ms(client.session.config().groups.session_timeout.0 as i64)
}

/// The heartbeat interval of a member with this session timeout, in ms.
pub(super) fn interval_ms(client: &Client, group: &str, session_ms: i64) -> i64 {
    let settings = client.session.queue_settings(group);
    match (settings.consumer_heartbeat_ms, settings.consumer_session_ms) {
        (Some(heartbeat), _) => i64::from(heartbeat).min(session_ms / 2),
        (None, Some(_)) => heartbeat_ms(session_ms),
        (None, None) => heartbeat_ms(session_ms).min(default_interval_ms(client)),
    }
}

/// The time in which a member must acknowledge an assignment, in ms. It learns of the assignment
/// with one heartbeat and acknowledges with another, which its own timeout does not include. Two
/// heartbeats fit into a session timeout.
pub(super) fn rebalance_ms(requested: i32, session_ms: i64) -> i64 {
    match requested {
        1.. => {
            (i64::from(requested) + session_ms).clamp(*REBALANCE_MS.start(), *REBALANCE_MS.end())
        }
        _ => 0,
    }
}

/// The settings of a consumer group, for DescribeConfigs.
pub(in crate::kafka) fn entries(client: &Client, group: &str) -> Vec<ConfigEntry> {
    let settings = client.session.queue_settings(group);
    let (session, default) = (session_ms(client, group), default_session_ms(client));
    let entries = CONSUMER_KEYS.iter().map(|key| {
        let (explicit, derived, default) = match key.name {
            CONSUMER_SESSION => (settings.consumer_session_ms, session, default),
            _ => (
                settings.consumer_heartbeat_ms,
                interval_ms(client, group, session),
                default_interval_ms(client),
            ),
        };
        ConfigEntry {
            key: key.name.to_owned(),
            value: explicit.map_or(derived, i64::from).to_string(),
            source: explicit
                .map_or(ConfigSource::Default, |_| ConfigSource::Topic)
                .into(),
            default_value: default.to_string(),
            documentation: key.documentation.to_owned(),
        }
    });
    entries.collect()
}
