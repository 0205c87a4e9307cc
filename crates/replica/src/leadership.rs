//! Partition leadership and follower progress.

/// A partition's leadership, as known to the local replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderState {
    /// The group's term.
    pub term: u64,
    /// The leader's broker; `None` while none is known.
    pub leader: Option<i32>,
    /// The local replica is the leader.
    pub is_local: bool,
    /// The leader has committed in its term, so its high watermark covers all acknowledged records.
    pub committed_in_term: bool,
}

/// A follower's replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    /// The ID of the follower's broker.
    pub broker: i32,
    /// The follower's last durable index. Until a voter responds, the last index at the leader's
    /// election.
    pub matched: u64,
    /// Whether the follower is a voter rather than a learner.
    pub voter: bool,
}

/// Replication progress as seen by the local leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The index of the leader's last log entry.
    pub last_index: u64,
    /// The log end offset.
    pub end_offset: i64,
    /// All members except the leader.
    pub followers: Vec<Follower>,
}
