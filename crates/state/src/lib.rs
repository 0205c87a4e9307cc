//! What a cluster agrees on, and the rules by which it changes: commands and inputs in, a new state or a typed refusal out.
//!
//! - [`metadata`]: topics, brokers, replicas and operations; where replicas go and who should lead.
//! - [`groups`]: consumer groups: members, assignments, committed offsets.
//! - [`transactions`]: which transactions are open, and how they end.
//! - [`access`]: users, and what they may do.
//! - [`machine`]: what rules need whose state is in the log of a partition, as that of groups is.
//! - [`topic`]: what a topic may be called and how it may be configured.
//!
//! **Invariants.** The same inputs give the same state on every broker. Whatever time it is comes in as an argument.
//!
//! What it is not: it has no thread, no socket, no disk, no clock and no configuration file, and it does not know Raft. The
//! `node` crate writes what is decided here to logs, and carries it out.
#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    reason = "used by one other crate; items are documented unless their names are self-explanatory"
)]

pub mod access;
pub mod groups;
pub mod machine;
pub mod metadata;
mod nearest;
pub mod topic;
pub mod transactions;

pub use nearest::nearest;
