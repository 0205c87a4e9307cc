//! Log compaction, which retains the newest record for each key.
//!
//! ```text
//! leader plans ─► decision (log entry) ─► replicas run passes ─► segments replaced ─► report
//!        ▲                                                                              │
//!        └──────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A log consists of *compacted* segments, used only by readers, followed by *uncompacted*
//! segments, which contain every entry and are also used by Raft.
//!
//! Invariants:
//! - The retained records depend only on the log's entries and the latest decision. Memory, timing,
//!   segment sizes and missed decisions do not affect them.
//! - Segments are replaced oldest first, so a tombstone is never removed before the values that it
//!   deletes.
//! - A replica never serves uncompacted records from a range that all replicas have reported as
//!   compacted (INV-13).
//!
//! `plan` makes the leader's decisions, `rule` selects records, and `keys` maps keys to their newest
//! offsets. `pass` rewrites segments from `input` to `output`, and `repair` rebuilds them from
//! another replica. `store::compactors` schedules the passes.

mod input;
mod keys;
mod output;
mod pass;
mod plan;
mod repair;
mod rule;

pub use pass::Pass;
pub use plan::{CompactionPolicy, OtherReplica, plan_compaction};
pub use repair::Repair;
