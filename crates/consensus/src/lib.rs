//! Raft consensus on top of the log, without I/O or a clock.
//!
//! A [`Group`] is one replica of a partition or of the metadata log. It consumes messages and
//! ticks, returns effects in an [`Output`], and accesses the log through [`LogStore`]. Time is
//! passed as an argument.
//!
//! - `message`: messages between replicas. `membership`: members and membership changes.
//! - `log_store`: the log interface. `raft_storage`: the Raft library's view of the log, without
//!   payloads.
//! - `group`: one replica. `timing`: election timeouts. `liveness`: broker liveness, for quiescent
//!   groups.
//!
//! **Architecture invariant:** no tokio, sockets, threads, clock or unseeded randomness.
//!
//! **Architecture invariant:** only this crate uses `raft`. Peer messages are validated before they
//! reach that library, and a panic in it stops only one group.
#![forbid(unsafe_code)]
#![allow(
    clippy::field_reassign_with_default,
    reason = "the library's messages are generated, and only a few of their fields are set"
)]

pub mod bugs;
mod error;
mod group;
mod liveness;
mod log_store;
mod membership;
mod message;
mod raft_storage;
mod timing;

pub use error::{Malformed, OpenError, ProposalRejection};
pub use group::{
    Dropped, FRAMES_MAX, Group, GroupOptions, HeartbeatOutcome, NotInstalled, Output, PeerView,
    Role, SnapshotOffer, Tick, View,
};
pub use liveness::{ShardLiveness, shard_for_replica};
pub use log_store::{Frames, LogStore, Proposal, SHARED_WRITE_BYTES_MAX, Staged};
pub use membership::{Change, ConfigEntry, MEMBERS_MAX, Member, Membership};
pub use message::{
    Append, AppendReply, Body, Candidacy, Envelope, Frame, Mismatch, NodeId, SnapshotMark,
    VoteReply,
};
pub use timing::Timing;
