//! Consumer groups: partition assignments and committed offsets. See `docs/internals/groups.md`.
//!
//! - `core`: the state machine. `assign`: assignors. `subscription`: topic subscriptions.
//! - `record`: persisted records. `topic`: the topic that stores them.
//! - `parts`, `topics`, `limits`, `error`: supporting types. `bugs`: injected bugs.
//!
//! The module is independent of wire formats. Classic-protocol assignments are stored as sent
//! (`core::classic`).

pub mod assign;
mod bugs;
pub mod core;
pub mod error;
pub mod limits;
pub mod parts;
pub mod record;
pub mod subscription;
pub mod topic;
pub mod topics;
