//! The cluster's replicated state machines. Commands and inputs produce a new state or a typed
//! rejection.
//!
//! - [`metadata`]: topics, brokers, replicas, operations, placement and leader balancing.
//! - [`groups`]: consumer group members, assignments and committed offsets.
//! - [`transactions`]: open transactions and their outcomes.
//! - [`queues`]: share groups, their settings and the delivery state of their records.
//! - [`redriven`]: the progress of redrives, for queues and groups. `offsets`: maps of offset ranges.
//! - [`delays`]: which delayed records are due, and which are delivered.
//! - [`access`]: users and permissions.
//! - [`machine`]: the interface for state machines stored in a partition's log.
//! - [`topic`]: topic names and configuration.
//!
//! **Invariants.** The same inputs give the same state on every broker. Time is passed as an
//! argument.
//!
//! This crate has no threads, I/O, clock or knowledge of Raft. The broker's crates persist and
//! execute its decisions.
#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    reason = "used by one other crate; items are documented unless their names are self-explanatory"
)]

pub mod access;
pub mod delays;
pub mod groups;
pub mod machine;
pub mod metadata;
mod nearest;
mod offsets;
pub mod queues;
pub mod redriven;
pub mod topic;
pub mod transactions;

pub use nearest::nearest;
