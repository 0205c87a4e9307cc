//! The broker settings with which `kafka-reassign-partitions --throttle` limits a move.

use timberline_kafka::messages::describe_configs::DescribeConfigsResourceResult;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ConfigChange;
use timberline_service::{Operation, Resource};

use super::LONG;
use crate::kafka::Client;

const LEADER_RATE: &str = "leader.replication.throttled.rate";
/// Only senders are throttled, and a broker has one log directory.
const WITHOUT_EFFECT: [&str; 2] = [
    "follower.replication.throttled.rate",
    "replica.alter.log.dirs.io.max.bytes.per.second",
];
/// The source of a value that was set on one broker at run time.
const DYNAMIC_BROKER_SOURCE: i8 = 2;

/// Changes a broker's configuration. Deleting a key that cannot be set is no error.
pub(super) fn change(
    client: &Client,
    broker: &str,
    changes: &[ConfigChange],
    validate_only: bool,
) -> Result<(), ApiError> {
    let session = &client.session;
    session.allow(Operation::AlterConfigs, Resource::Cluster)?;
    let is_local = broker.parse() == Ok(session.local_broker().0);
    let mut wanted = None;
    for ConfigChange { key, value } in changes {
        let is_known = key == LEADER_RATE || WITHOUT_EFFECT.contains(&key.as_str());
        let rate = match value {
            None => None,
            Some(_) if !is_known => {
                let cause = "a broker reads its configuration at startup; only its replication throttle and the cluster's defaults for topics can be changed";
                return Err(ApiError::new(Reason::InvalidArgument, cause));
            }
            Some(_) if !is_local => {
                let cause =
                    "set the throttle on each broker by its ID, or configure cluster.transfer_rate";
                return Err(ApiError::new(Reason::InvalidArgument, cause));
            }
            Some(text) => Some(text.trim().parse().map_err(|_| {
                let cause = format!("{key} must be a number of bytes per second");
                ApiError::new(Reason::InvalidConfig, cause)
            })?),
        };
        if key == LEADER_RATE && is_local {
            wanted = Some(rate);
        }
    }
    match wanted {
        Some(rate) if !validate_only => session.throttle_transfers(rate),
        _ => Ok(()),
    }
}

/// This broker's throttle, if it has one.
pub(super) fn entry(client: &Client) -> Option<DescribeConfigsResourceResult> {
    Some(DescribeConfigsResourceResult {
        name: LEADER_RATE.to_owned(),
        value: Some(client.session.throttled_transfer_rate()?.to_string()),
        config_source: DYNAMIC_BROKER_SOURCE,
        config_type: LONG,
        ..DescribeConfigsResourceResult::default()
    })
}
