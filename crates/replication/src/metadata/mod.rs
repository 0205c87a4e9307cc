//! Maintains the cluster metadata: a log of commands (Raft group 0), replayed into the in-memory
//! `Table` of `timberline_state`.
//!
//! - `frontend` validates a change against all earlier proposals, proposes it and waits.
//! - `backend` applies committed entries to the in-memory metadata, the local logs and the topic
//!   directory. `recover` handles unclean recovery, `restore` restores partitions lost from damaged
//!   metadata, and `waiting` tracks work to retry.
//! - `snapshots` decides when a full metadata snapshot is written to the log and what can then be
//!   trimmed.
//! - `committed` is shared by frontend and backend. `group` bootstraps and opens Raft groups.
//! - `simulated` is the backend without its thread.
//!
//! A replica that is on disk but missing from the metadata is kept, counted and logged. Only a
//! tombstone deletes a replica that has records.

pub mod backend;
pub mod committed;
pub mod frontend;
pub mod group;
pub mod recover;
mod restore;
#[cfg(feature = "simulation")]
pub mod simulated;
pub mod snapshots;
pub(crate) mod waiting;
