//! Requests and responses of the classic group protocol.

use std::sync::Arc;

use bytes::Bytes;

use crate::groups::parts::PartitionSet;

/// A member's identity in a request.
#[derive(Clone, Debug, Default)]
pub struct MemberIdentity {
    /// The member ID, or empty for a new member.
    pub id: Arc<str>,
    pub instance: Option<Arc<str>>,
    /// The member's generation.
    pub generation: i32,
}

/// A protocol name and the member's metadata for it.
pub type Protocol = (Arc<str>, Bytes);

/// A `JoinGroup` request.
#[derive(Clone, Debug)]
pub struct Join {
    pub member: MemberIdentity,
    /// The ID to give a new member.
    pub new_id: Arc<str>,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub session_ms: i64,
    pub rebalance_ms: i64,
    /// The protocol type, which all members must share.
    pub kind: Arc<str>,
    /// The protocols that the member supports, in order of preference.
    pub protocols: Vec<Protocol>,
    /// Subscribed topics, if known.
    pub topics: Vec<Arc<str>>,
    /// A new member first receives its ID and must rejoin with it, so abandoned joins leave no
    /// member.
    pub requires_member_id: bool,
    /// A leader that rejoins unchanged may skip assignment.
    pub may_skip: bool,
}

/// A member's assignment from the leader.
#[derive(Clone, Debug)]
pub struct MemberAssignment {
    pub member: Arc<str>,
    pub assignment: Bytes,
    /// The assignment decoded as partitions, if possible.
    pub held: Vec<(Arc<str>, Vec<u32>)>,
}

/// A classic-protocol request.
#[derive(Clone, Debug)]
pub enum ClassicRequest {
    Join(Box<Join>),
    /// Requests the member's assignment. The leader supplies all assignments.
    Sync {
        member: MemberIdentity,
        /// The expected protocol type and name, if given.
        expects: (Option<Arc<str>>, Option<Arc<str>>),
        assignments: Vec<MemberAssignment>,
    },
    Heartbeat(MemberIdentity),
    Leave(Vec<MemberIdentity>),
}

/// A member as reported to the leader.
#[derive(Clone, Debug)]
pub struct JoinedMember {
    pub id: Arc<str>,
    pub instance: Option<Arc<str>>,
    /// Metadata for the selected protocol.
    pub metadata: Bytes,
}

/// A classic-protocol response.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The group uses server-side assignment, so the member must join with that protocol.
    ServerAssigned,
    /// The member must rejoin with this member ID.
    MemberIdRequired(Arc<str>),
    /// A generation begins.
    Joined {
        member: Arc<str>,
        generation: i32,
        kind: Arc<str>,
        protocol: Arc<str>,
        leader: Arc<str>,
        /// The member list, sent only to the leader.
        members: Vec<JoinedMember>,
        /// The leader should skip assignment.
        skip_assignment: bool,
    },
    Synced {
        kind: Arc<str>,
        protocol: Arc<str>,
        assignment: Bytes,
    },
    Success,
    /// One result per requested member.
    Left(Vec<Result<(), crate::groups::error::Error>>),
}

/// A member's persisted state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    pub id: Arc<str>,
    pub instance: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub session_ms: i64,
    pub rebalance_ms: i64,
    pub protocols: Vec<Protocol>,
    pub topics: Vec<Arc<str>>,
    pub assignment: Bytes,
    pub held: PartitionSet,
}

/// A persisted generation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GenerationRecord {
    pub generation: i32,
    pub kind: Arc<str>,
    pub protocol: Arc<str>,
    pub leader: Arc<str>,
    pub members: Vec<MemberRecord>,
}
