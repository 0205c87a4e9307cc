//! Snapshots: state and position of a partition in a store that outlives the machine.
//!
//! ```text
//! job.json                         whose snapshots these are
//! 3/0000000002-0000000007.manifest partition 3, epoch 2, file 7: offset, watermark, and the runs of the state
//! 3/0000000002-0000000007.0        the first part of a run
//! ```
//!
//! Files are written once. Which manifest counts is not said here, but by the partition's committed checkpoint.

mod chain;
mod identity;
mod manifest;
mod merge;
mod run;
mod store;

pub(crate) use chain::{Chain, newest_files};
pub(crate) use identity::Identity;
pub(crate) use manifest::{FileId, Manifest};
pub(crate) use store::Folder;
pub use store::SnapshotStore;
