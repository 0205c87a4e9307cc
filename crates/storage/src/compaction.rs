//! Compaction: of each key the newest record stays.
//!
//! ```text
//! leader: plan ─► a decision, an entry of the log ─► each replica: passes ─► kept files in place of others ─► report
//!           ▲                                                                                                  │
//!           └──────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A log is *kept* files, which only readers use, and behind them *dense* ones, which have every entry and which Raft uses, too.
//!
//! Invariants:
//! - Which records are left follows from the log's entries and from the last decision alone: not from memory, time, the sizes of
//!   files, or the decisions that a replica has missed.
//! - Files are exchanged oldest first, so a tombstone never goes before the values that it deletes.
//! - A replica gives no reader what it has not cleaned although all replicas once said that they had (INV-13).
//!
//! `state`: decisions, and how far a replica is. `plan`: when a leader decides what. `rule`: what stays. `keys`: the newest offset of
//! each key. `pass`: the work, from `input` to `output`. `repair`: kept files from another replica's records. `threads`: who works.

mod input;
mod keys;
mod output;
mod pass;
mod plan;
mod repair;
mod rule;
mod state;
pub(crate) mod threads;

pub use pass::Pass;
pub use plan::{CompactionPolicy, OtherReplica};
pub use repair::Repair;
pub use state::{Cleaned, CompactionReport, CompactionState, Decision, Goal, Reached};
