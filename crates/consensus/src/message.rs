//! Messages between replicas. These types are separate from those of raft-rs, so that raft-rs never
//! decodes bytes from a peer.

use bytes::Bytes;
use timberline_storage::{FrameHeader, PossibleLoss};

/// A replica's Raft ID, unique in the cluster and never reused. 0 means none.
pub type NodeId = u64;

/// A message from one replica to another replica of the same group.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// The group's hash chain seed, checked in addition to the replica IDs.
    pub group: u64,
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's term; for pre-votes the term it would campaign in (Raft section 9.6).
    pub term: u64,
    /// The content.
    pub body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// A pre-vote request, which changes no state at the receiver.
    PreVote(Candidacy),
    /// The response to [`Body::PreVote`].
    PreVoteReply(VoteReply),
    /// A vote request (Raft section 5.2).
    Vote(Candidacy),
    /// The response to [`Body::Vote`].
    VoteReply(VoteReply),
    /// Entries to append, or a probe that carries no entries (Raft section 5.3).
    Append(Append),
    /// The response to [`Body::Append`].
    AppendReply(AppendReply),
    /// A heartbeat from the leader.
    Heartbeat {
        /// The commit index, capped at what the receiver has acknowledged.
        commit: u64,
        /// Requests quiescence, in which shard heartbeats replace this group's heartbeats.
        quiesce: bool,
    },
    /// The response to [`Body::Heartbeat`].
    HeartbeatReply {
        /// The commit index that the sender will still know after a restart.
        commit: u64,
        /// The follower is caught up and has agreed to quiesce.
        quiesced: bool,
    },
    /// Transfers leadership by making the receiver campaign immediately (Raft section 3.10).
    TimeoutNow,
    /// Offers sealed segments up to this mark. They are transferred, staged and verified
    /// separately.
    Snapshot(SnapshotMark),
    /// An early response to [`Body::Append`], under write caching.
    Cached {
        /// The last matching index that the sender has written, but possibly not synced.
        index: u64,
    },
    /// Asks the leader where its log ends, because the sender's tail is uncertain.
    LogEndQuery {
        /// A number that differs after each restart of the sender.
        restart: u64,
    },
    /// From the leader, so that the report of a loss outlasts its replica.
    PossibleLoss(PossibleLoss),
    /// The response to [`Body::LogEndQuery`].
    LogEnd {
        /// The number in the query.
        restart: u64,
        /// The leader's last index.
        index: u64,
    },
}

/// A candidate's log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidacy {
    /// Index of the candidate's last entry.
    pub last_index: u64,
    /// Term of the candidate's last entry.
    pub last_term: u64,
    /// The candidate's commit index. A receiver that has the entry with the same term may commit it
    /// too.
    pub commit: u64,
    /// Term of the entry at `commit`.
    pub commit_term: u64,
    /// Whether a leadership transfer caused this request. Such a request overrides the leader
    /// lease.
    pub transfer: bool,
}

/// A response to a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteReply {
    /// Whether the vote is given.
    pub granted: bool,
    /// The voter's commit index, if it rejects the request.
    pub commit: u64,
    /// Term of the entry at `commit`.
    pub commit_term: u64,
    /// The voter may lack entries that it has acknowledged from the page cache.
    pub has_uncertain_tail: bool,
}

/// Entries for a follower.
#[derive(Clone, Debug, PartialEq)]
pub struct Append {
    /// Index of the entry before the first frame.
    pub prev_index: u64,
    /// Term of the entry at `prev_index`.
    pub prev_term: u64,
    /// The leader's commit index.
    pub commit: u64,
    /// Consecutive frames, starting at `prev_index + 1`.
    pub frames: Vec<Frame>,
}

/// An entry as stored in the log. Header and payload are identical on every replica (INV-4).
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// Index, term, kind, offsets and hash chain.
    pub header: FrameHeader,
    /// The stored payload, by reference.
    pub payload: Bytes,
}

/// A response to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendReply {
    /// The last durable matching index or, in a rejection, the index that did not match.
    pub index: u64,
    /// The position at which to retry, if the entry preceding the appended entries did not match.
    pub rejected: Option<Mismatch>,
    /// The commit index that the follower will still know after a restart.
    pub commit: u64,
    /// The follower has readers and needs immediate commit notifications.
    pub read: bool,
}

/// The position at which a follower's log may match the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// Retry after this index.
    pub hint: u64,
    /// The term of the follower's entry at `hint`.
    pub hint_term: u64,
}

/// The log position at which a snapshot ends.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotMark {
    /// The last index that the snapshot contains.
    pub index: u64,
    /// The term of the entry at `index`.
    pub term: u64,
    /// The encoded membership as of `index`.
    pub membership: Bytes,
}

impl Envelope {
    /// Whether this is a heartbeat or a heartbeat response.
    pub fn is_heartbeat(&self) -> bool {
        matches!(
            self.body,
            Body::Heartbeat { .. } | Body::HeartbeatReply { .. }
        )
    }

    /// The payload size in bytes, for queue limits.
    pub fn payload_bytes(&self) -> usize {
        match &self.body {
            Body::Append(append) => append.frames.iter().map(|f| f.payload.len() + 64).sum(),
            Body::Snapshot(mark) => mark.membership.len(),
            _ => 0,
        }
    }

    /// The number of log entries in the message.
    pub fn entry_count(&self) -> usize {
        match &self.body {
            Body::Append(append) => append.frames.len(),
            _ => 0,
        }
    }
}
