//! Runs the state machines of `timberline_state` on the partitions that this broker leads.
//!
//! - `coordinator`: the logs, tasks and routing that the next three share.
//! - `groups`, `transactions`, `queues`, `delays`: one feature each, with its tasks and metrics.
//! - `explain`: diagnoses of groups and queues.
#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    reason = "only the other crates of the broker use this one"
)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod coordinator;
pub mod delays;
pub mod explain;
pub mod groups;
pub mod queues;
pub mod transactions;
