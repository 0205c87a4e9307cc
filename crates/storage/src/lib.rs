//! Log storage: memory-mapped segments for each partition, one journal per data directory, and
//! crash recovery that preserves every acknowledged record.
//!
//! ```text
//! Store ── a data directory: open (recovery), group commits, checkpoints, threads (Running)
//!   └─ Log ── one replica: append, truncate, commit, read, retention, compaction
//!        └─ Segment ── one file: frames, sparse index, footer, map
//! Disk ── all access to files: RealDisk, FaultDisk
//! ```
//!
//! The crate is blocking and implements neither networking nor Raft. It stores entries with their
//! index and term, stores the hard state, and reports which entries are durable. The caller decides
//! what is appended and committed. See `docs/storage-format.md` for the file formats and
//! `docs/architecture.md` for the rationale.
//!
//! **Architecture invariant:** all disk access goes through [`disk::Disk`]; the only unsafe code is
//! in `system`.
//!
//! **Architecture invariant:** disk work is represented as values ([`Work`], [`Checkpoint`]).
//! Background threads run them in production; seeded tests run them in any order.
#![deny(unsafe_code)]

mod age;
pub mod bugs;
mod checkpoint;
mod codec;
mod committed;
mod compaction;
mod descriptors;
mod dirs;
pub mod disk;
mod erase;
mod error;
mod failed_writes;
mod file_header;
mod footer;
mod frame;
pub mod free_memory;
mod group_commit;
mod handles;
mod ids;
mod index;
mod install;
mod journal;
mod log;
mod marker;
mod membership;
mod options;
mod pool;
mod position;
mod producers;
mod ranges;
mod recovery;
mod running;
mod saved_ages;
mod scan;
mod segment;
mod shared;
mod snapshot;
mod spare;
mod store;
mod system;
mod table;
mod terms;
mod trusted;
mod verify;

pub use checkpoint::{Checkpoint, CheckpointSync};
pub use committed::remove_aborted;
pub use compaction::{
    Cleaned, CompactionPolicy, CompactionReport, CompactionState, Decision, Goal, OtherReplica,
    Pass, PassResult, Repair,
};
pub use descriptors::{next_descriptor, raise_limit};
pub use error::{Error, Result};
pub use file_header::FIRST_FRAME;
pub use frame::{
    EntryKind, FRAME_HEADER_LEN, FrameFault, FrameHeader, PAYLOAD_LEN_MAX, chain_seed, frame_len,
    leader_epoch,
};
pub use group_commit::{DirectSync, GroupCommit, Work, WriteBack};
pub use ids::{FileId, ReplicaId, ReplicaSpec};
pub use install::{Install, Missing};
pub use log::{
    AbortedOutcome, AbortedTransaction, Appended, Boundary, ColdLookup, ColdRead, Cursor,
    Durability, EntryRef, FramesOutcome, Gap, Log, PendingSeal, ReadOutcome, SNAPSHOT_READ_MAX,
    SNAPSHOTS_MAX, Snapshot,
};
pub use marker::{MARKER_LEN_MAX, Marker};
pub use membership::CONFIG_LEN_MAX;
pub use options::{HardState, Identify, JOURNAL_BYTES_MIN, LogConfig, StoreOptions};
pub use producers::{
    BATCHES_TRACKED, PRODUCERS_MAX, ProducerView, SequenceCheck, TransactionState,
};
pub use recovery::RecoveryReport;
pub use running::Running;
pub use shared::{Listener, SyncKind};
pub use snapshot::{EntryPosition, SNAPSHOT_SEGMENTS_MAX, SegmentManifest, SnapshotManifest};
pub use store::{Opened, Store, StoreStats};
pub use timberline_record::Ages;
pub use verify::{VerifiedDamage, VerifiedLog, VerifyReport, verify_directory};
