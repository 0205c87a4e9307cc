//! Kafka's admin APIs.

pub(super) mod acls;
pub(super) mod config_changes;
pub(super) mod configs;
mod defaults;
mod keys;
pub(super) mod placement;
pub(super) mod quorum;
pub(super) mod quotas;
mod throttle;
pub(super) mod topics;
pub(super) mod transactions;
pub(super) mod users;

/// The type of a configuration value that is a 64-bit integer.
const LONG: i8 = 5;
