//! Runs the cluster metadata: a log of commands (Raft group 0), replayed into the table of
//! `timberline_state`.
//!
//! - `frontend` validates a change against all earlier proposals, proposes it and waits.
//! - `backend` applies committed entries to the table, local logs and directory. `recover` handles
//!   unclean recovery, `regain` restores partitions lost from damaged metadata, and `waiting`
//!   tracks work to retry.
//! - `snapshots` decides when the whole table is written to the log and what can then be trimmed.
//! - `committed` is shared by frontend and backend. `group` bootstraps and opens Raft groups.
//! - `simulated` is the backend without its thread.
//!
//! Absence is not deletion: a replica on disk that is missing from the table is kept, counted and
//! logged. Only a tombstone deletes a replica that has records.

pub(crate) mod backend;
pub(crate) mod committed;
pub(crate) mod frontend;
pub(crate) mod group;
pub(crate) mod recover;
mod regain;
#[cfg(feature = "simulation")]
pub mod simulated;
pub(crate) mod snapshots;
pub(crate) mod waiting;
