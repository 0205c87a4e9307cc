//! The timeouts of members that use the consumer protocol (KIP-848), which the broker chooses.

use timberline_proto::v1::{ConfigEntry, ConfigSource};
use timberline_state::groups::limits::{REBALANCE_MS, heartbeat_ms};
use timberline_state::queues::settings::{CONSUMER_KEYS, CONSUMER_SESSION};

use crate::kafka::Client;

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

fn default_session_ms(client: &Client) -> i64 {
    client.session.config().groups.session_timeout.0 as i64
}

/// The heartbeat interval of a member with this session timeout, in ms.
pub(super) fn interval_ms(client: &Client, group: &str, session_ms: i64) -> i64 {
    match client.session.queue_settings(group).consumer_heartbeat_ms {
        Some(heartbeat) => i64::from(heartbeat).min(session_ms / 2),
        None => heartbeat_ms(session_ms),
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
                heartbeat_ms(session),
                heartbeat_ms(default),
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
