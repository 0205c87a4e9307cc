//! Starts brokers for tests, allocates their addresses and waits for conditions.
//!
//! When a test panics, the recent log and the health report of each of its brokers are printed.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test stops at the first surprise")]

mod addresses;
mod embedded;
mod logs;
mod processes;
mod report;
mod wait;

use std::time::Duration;

pub use addresses::{base_port, free_address};
pub use embedded::{BrokerRuntime, EmbeddedBroker};
pub use processes::{
    PROFILE, SingleBroker, example, isolated_command, plan_cluster, start_broker, start_cluster,
    timberline,
};
pub use report::{failure_report, watch_process, watch_stopped_cluster};
pub use wait::{TEST_TIMEOUT, until, until_true, wait_for};

/// The election timeout of tests that are not about failover. With the default, a busy machine
/// causes elections.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
