//! Group errors. The protocol layer maps them to client errors.

use thiserror::Error;

use super::parts::TopicId;

/// A rejected request. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    #[error("no group named `{0}`")]
    UnknownGroup(String),
    #[error("no topic named `{0}`; create it, or subscribe to it by a pattern")]
    UnknownTopicNamed(String),
    #[error("no topic with id {:032x}", .0.0)]
    UnknownTopic(TopicId),
    #[error("the topic has {count} partitions, {partition} is not one of them")]
    UnknownPartition { partition: i64, count: usize },
    #[error("not a member of the group any more: {0}")]
    Fenced(&'static str),
    #[error("another consumer joined with the same instance id")]
    InstanceFenced,
    #[error("the application did not poll for {since_ms} ms; the maximum is {max_ms} ms")]
    PollTimeout { since_ms: i64, max_ms: i64 },
    #[error("the member does not hold this partition at its epoch")]
    NotAssigned,
    #[error("a higher offset, {committed}, is already committed")]
    CommitBehind { committed: i64 },
    #[error("offset {offset} is beyond the partition's end, {end}")]
    BeyondEnd { offset: i64, end: i64 },
    #[error("the group has {0} {members}", members = if *.0 == 1 { "member" } else { "members" })]
    NotEmpty(usize),
    #[error("the transaction has ended")]
    TransactionOver,
    #[error("{what} is at its limit of {limit}")]
    Full { what: &'static str, limit: usize },
    #[error("the group uses the assignor `{0}`")]
    InconsistentAssignor(&'static str),
    #[error("the group's members use a different assignment protocol")]
    OtherProtocol,
    #[error("the group is in generation {0}")]
    Generation(i32),
    #[error(
        "the group's log has unreadable records; run `{}` to continue without them",
        timberline_text::shell::command("group repair", .0, "")
    )]
    Damaged(String),
    #[error("another redrive of the group is in progress")]
    Redriving,
    #[error("the group is rebalancing")]
    Rebalancing,
    #[error("invalid subscription pattern: {0}")]
    InvalidPattern(String),
    #[error("{why}")]
    Invalid { field: &'static str, why: String },
}

impl Error {
    /// An invalid argument.
    pub fn invalid(field: &'static str, reason: impl Into<String>) -> Error {
        let reason = reason.into();
        Error::Invalid { field, why: reason }
    }
}
