//! Snapshots: a partition's state and position, in a store that outlives the worker's host.
//!
//! ```text
//! job.json                         identifies the owning job
//! 3/0000000002-0000000007.manifest partition 3, epoch 2, file 7: offset, watermark and state runs
//! 3/0000000002-0000000007.0        the first part of a run
//! ```
//!
//! Files are written once. The partition's committed checkpoint determines the current manifest.

mod chain;
mod identity;
mod manifest;
mod merge;
mod run;
#[cfg(feature = "s3")]
mod s3;
mod store;

pub(crate) use chain::{SnapshotChain, newest_files};
pub(crate) use identity::Identity;
pub(crate) use manifest::{FileId, Manifest};
pub(crate) use store::Folder;
pub use store::SnapshotStore;
