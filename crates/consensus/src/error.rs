//! Raft group errors.

use crate::message::NodeId;

/// Data that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed: {0}")]
pub struct Malformed(pub &'static str);

/// The reason a proposal was rejected. Nothing was appended.
#[derive(Debug, thiserror::Error)]
pub enum ProposalRejection {
    /// This replica is not the leader.
    #[error("this replica does not lead the group")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer is in progress.
    #[error("a leadership transfer is in progress")]
    TransferringLeadership,
    /// Another membership change is in progress, or this one is invalid.
    #[error("the membership cannot be changed now: {0}")]
    Membership(String),
    /// The append failed.
    #[error(transparent)]
    Storage(#[from] timberline_storage::Error),
    /// The group stopped after a fault; see the log.
    #[error("the group stopped: {0}")]
    Stopped(String),
}

/// An error opening a group.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A configuration entry in the log is malformed.
    #[error("invalid membership in the log: {0}")]
    Membership(#[from] Malformed),
    /// raft-rs rejected the stored state.
    #[error("raft: {0}")]
    Raft(String),
}
