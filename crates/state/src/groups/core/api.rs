//! Inputs and outputs of the group state machine.

use std::cmp::Reverse;
use std::sync::Arc;

use timberline_proto::{internal as pb, v1};

use super::classic::api::{ClassicRequest, Reply};
use super::transactions::InTransaction;
use crate::groups::assign::Assignor;
use crate::groups::error::Error;
use crate::groups::parts::{PartitionSet, Tp};
use crate::groups::record::{Committed, Record};
use crate::groups::subscription::Subscription;
use crate::groups::topics::Topics;
pub use crate::machine::Now;

/// A member's connection ID, chosen by the caller and never reused.
pub type Link = u64;
/// The ID of a pending request, chosen by the caller and never reused.
pub type Call = u64;

/// A join request.
#[derive(Clone, Debug)]
pub struct Join {
    pub group: Arc<str>,
    /// The ID and last applied epoch of a rejoining member.
    pub returning: Option<(Arc<str>, i64)>,
    /// The ID for a new member. It may already exist if an earlier response was lost.
    pub new_id: Arc<str>,
    pub instance: Option<Arc<str>>,
    pub subscription: Subscription,
    /// Allows subscribing to topics that do not exist yet.
    pub allows_missing_topics: bool,
    /// The requested assignor. `None` selects the group's assignor.
    pub assignor: Option<Assignor>,
    /// Whether the requested assignor is only a vote. If not, a request that differs from the
    /// group's assignor is rejected.
    pub votes: bool,
    /// The session timeout in ms. 0 selects the default.
    pub session_ms: i64,
    pub rebalance_ms: i64,
    pub poll_ms: i64,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub rack: Arc<str>,
    /// Partitions that a rejoining member still owns.
    pub owned: PartitionSet,
}

/// Resumes a session after a coordinator change. Other member state comes from the log.
#[derive(Clone, Debug)]
pub struct Resume {
    pub group: Arc<str>,
    pub member: Arc<str>,
    /// Epoch of the last assignment received. `None` if the member only wants to leave.
    pub epoch: Option<i64>,
    pub address: Arc<str>,
    /// The partitions that the member still owns. `None` means all partitions assigned to it up to
    /// `epoch`.
    pub owned: Option<PartitionSet>,
}

/// One partition's offset, to be committed.
#[derive(Clone, Debug)]
pub struct CommitItem {
    pub tp: Tp,
    pub offset: i64,
    pub leader_epoch: Option<i32>,
    pub metadata: Box<str>,
    /// Allows lowering the committed offset.
    pub rewind: bool,
    /// Deletes the committed offset.
    pub deletes: bool,
    /// As in Kafka, a member at its current epoch may commit a partition that it is not assigned.
    pub allows_unassigned: bool,
    /// A validation error from the protocol layer.
    pub validation_error: Option<Error>,
}

/// A selection of offsets.
#[derive(Clone, Debug)]
pub enum OffsetSelection {
    All,
    /// The selected topics and partitions, in response order. `None` selects all of a topic's
    /// partitions that have a committed offset.
    Selected(Vec<(crate::groups::parts::TopicId, Option<Vec<u32>>)>),
}

/// An input to the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    Join {
        link: Link,
        join: Box<Join>,
    },
    Resume {
        link: Link,
        resume: Box<Resume>,
    },
    Heartbeat {
        link: Link,
        applied: Option<i64>,
        since_poll_ms: i64,
    },
    Subscribe {
        link: Link,
        subscription: Subscription,
        /// Allows subscribing to topics that do not exist yet, as in [`Join`].
        allows_missing_topics: bool,
    },
    Leave {
        link: Link,
        will_return: bool,
    },
    /// The connection closed without a leave request.
    Disconnected {
        link: Link,
    },
    Commit {
        call: Call,
        group: Arc<str>,
        /// The committing member's ID and epoch.
        member: Option<(Arc<str>, i64)>,
        items: Vec<CommitItem>,
    },
    /// A commit that takes effect if the transaction commits.
    CommitInTransaction {
        call: Call,
        group: Arc<str>,
        transaction: Option<(Arc<str>, i64)>,
        of: InTransaction,
        items: Vec<CommitItem>,
    },
    /// A transaction that contains group offsets has ended.
    EndTransaction {
        call: Call,
        transaction: InTransaction,
        commits: bool,
    },
    /// Lists the partitions for which the group has offsets in open transactions.
    Pending {
        call: Call,
        group: Arc<str>,
    },
    Fetch {
        call: Call,
        group: Arc<str>,
        selection: OffsetSelection,
    },
    /// Resets the offsets of a group without members.
    Reset {
        call: Call,
        group: Arc<str>,
        offsets: Vec<(Tp, i64)>,
    },
    DeleteOffsets {
        call: Call,
        group: Arc<str>,
        selection: OffsetSelection,
    },
    DeleteGroup {
        call: Call,
        group: Arc<str>,
    },
    Describe {
        call: Call,
        group: Arc<str>,
    },
    /// Reads the same from several groups.
    ReadEach {
        call: Call,
        groups: Vec<Arc<str>>,
        read: GroupRead,
    },
    List {
        call: Call,
        prefix: String,
    },
    /// Collects metrics for a bounded number of groups and offsets.
    Measure {
        call: Call,
        groups_max: usize,
        offsets_max: usize,
    },
    /// Reactivates a damaged group with its readable state.
    Repair {
        call: Call,
        group: Arc<str>,
        /// Only report what the repair would keep.
        dry_run: bool,
    },
    /// A step of a redrive.
    Redrive {
        call: Call,
        group: Arc<str>,
        request: Box<pb::GroupRedriveRequest>,
    },
    /// A member's report on its handlers.
    ReportHandlers {
        call: Call,
        group: Arc<str>,
        report: Box<v1::ReportHandlersRequest>,
    },
    /// A request in Kafka's classic group protocol.
    Classic {
        call: Call,
        group: Arc<str>,
        request: ClassicRequest,
    },
    /// The metadata changed.
    Topics(Arc<Topics>),
}

/// What [`Input::ReadEach`] reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupRead {
    /// The description, without offsets.
    Members,
    /// All committed offsets.
    Offsets,
    /// All committed offsets, unless a transaction has pending ones.
    StableOffsets,
}

impl Input {
    /// The request that awaits a response, if any.
    pub fn call(&self) -> Option<Call> {
        match self {
            Input::Commit { call, .. }
            | Input::CommitInTransaction { call, .. }
            | Input::EndTransaction { call, .. }
            | Input::Pending { call, .. }
            | Input::Fetch { call, .. }
            | Input::Reset { call, .. }
            | Input::DeleteOffsets { call, .. }
            | Input::DeleteGroup { call, .. }
            | Input::Describe { call, .. }
            | Input::ReadEach { call, .. }
            | Input::List { call, .. }
            | Input::Measure { call, .. }
            | Input::Repair { call, .. }
            | Input::Redrive { call, .. }
            | Input::ReportHandlers { call, .. }
            | Input::Classic { call, .. } => Some(*call),
            _ => None,
        }
    }

    /// The group, if this input requires it to be undamaged.
    pub(super) fn requires_undamaged(&self) -> Option<&Arc<str>> {
        match self {
            Input::Join { join, .. } => Some(&join.group),
            Input::Resume { resume, .. } => Some(&resume.group),
            Input::Commit { group, .. }
            | Input::CommitInTransaction { group, .. }
            | Input::Fetch { group, .. }
            | Input::Reset { group, .. }
            | Input::DeleteOffsets { group, .. }
            | Input::Redrive { group, .. }
            | Input::ReportHandlers { group, .. }
            | Input::Classic { group, .. } => Some(group),
            _ => None,
        }
    }
}

/// The position from which a member starts consuming a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    pub tp: Tp,
    /// The committed offset and its leader epoch, if any.
    pub committed: Option<(i64, Option<i32>)>,
}

/// A message to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    Welcome {
        member: Arc<str>,
        assignor: Assignor,
        session_ms: i64,
        rebalance_ms: i64,
        poll_ms: i64,
    },
    /// A heartbeat response.
    Heartbeat,
    /// The member's full assignment, with start offsets for new partitions.
    Assignment {
        epoch: i64,
        partitions: PartitionSet,
        starts: Vec<Start>,
    },
    /// Final message: the member left.
    Left,
    /// Final message: the member was removed or rejected.
    End(Error),
}

/// The state of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupPhase {
    Empty,
    Assigning,
    Reconciling,
    Stable,
    /// The group has unreadable records and needs repair.
    Damaged,
}

/// A summary of a group, for group listings.
#[derive(Clone, Debug)]
pub struct Summary {
    pub group: Arc<str>,
    pub state: GroupPhase,
    pub assignor: Assignor,
    pub members: usize,
    /// Protocol type and name of a classic group.
    pub classic: Option<(Arc<str>, Arc<str>)>,
}

/// A member's details in a group description.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub id: Arc<str>,
    pub instance: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub rack: Arc<str>,
    pub epoch: i64,
    pub subscription: Arc<Subscription>,
    pub held: PartitionSet,
    pub target: PartitionSet,
    pub connected: bool,
    /// Time since the last heartbeat.
    pub silent_ms: i64,
    pub session_ms: i64,
    /// A classic member's metadata and assignment.
    pub classic: Option<(bytes::Bytes, bytes::Bytes)>,
    /// Set while its handlers wait for a dependency.
    pub wait: Option<v1::HandlerWait>,
}

/// A detailed description of a group.
#[derive(Clone, Debug)]
pub struct Description {
    pub summary: Summary,
    pub epoch: i64,
    pub members: Vec<MemberView>,
    pub offsets: Vec<(Tp, Committed)>,
    /// When a commit last lowered an offset, in ms since the Unix epoch.
    pub rewound_ms: Option<i64>,
    /// How long ago this coordinator took the group over, if it had members then.
    pub inherited_ago_ms: Option<u64>,
    /// Empty if no member has named one.
    pub dead_letter_topic: String,
    /// The number of redriven records that are not finished.
    pub reopened: usize,
}

/// The metrics of one group.
#[derive(Clone, Debug)]
pub struct Measured {
    pub group: Arc<str>,
    pub members: usize,
    /// When the group became empty, in ms since the Unix epoch.
    pub empty_since_ms: Option<i64>,
    /// The number of target assignments that moved partitions since the coordinator became active.
    pub rebalances: u64,
    pub offsets: Vec<(Tp, i64)>,
}

impl Measured {
    /// Priority when metric series are limited: groups with members, then the most recently active.
    pub fn rank(&self) -> (Reverse<i64>, &str) {
        rank(self.members, self.empty_since_ms, &self.group)
    }
}

/// As [`Measured::rank`].
pub(super) fn rank(
    members: usize,
    empty_since_ms: Option<i64>,
    group: &str,
) -> (Reverse<i64>, &str) {
    let seen_ms = match members {
        0 => empty_since_ms.unwrap_or(i64::MIN),
        _ => i64::MAX,
    };
    (Reverse(seen_ms), group)
}

/// The outcome of repairing a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Repair {
    /// The number of unreadable records that are dropped; 0 if no repair was needed.
    pub unreadable: usize,
    /// The number of committed offsets that the repair keeps.
    pub offsets: usize,
}

/// The response to a request.
#[derive(Clone, Debug)]
pub enum GroupResponse {
    /// One result for each item.
    Items(Vec<Result<Tp, (Tp, Error)>>),
    Offsets(Vec<(Tp, Option<Committed>)>),
    Groups(Vec<Summary>),
    Measured {
        groups: Vec<Measured>,
        /// The number of groups omitted because of the limits, and how many of them have members.
        omitted: usize,
        active_omitted: usize,
    },
    Description(Box<Description>),
    /// For each group, the response to its read, or `None` if it needs a request of its own.
    Each(Vec<Option<GroupResponse>>),
    Classic(Reply),
    Repaired(Repair),
    Redriven(Vec<v1::RedrivePosition>),
    Reopened(Vec<v1::ReopenedRecord>),
    Done,
    Failed(Error),
}

/// A message to send once all preceding records are committed.
#[derive(Clone, Debug)]
pub enum Effect {
    Send { link: Link, message: Message },
    Respond { call: Call, response: GroupResponse },
}

/// The output of processing inputs.
#[derive(Debug, Default)]
pub struct Output {
    /// The records to append, in order.
    pub records: Vec<Record>,
    /// Positions in `records` at which an atomic change begins.
    pub changes: Vec<usize>,
    /// Effects in order, released after the records commit.
    pub effects: Vec<Effect>,
    /// A snapshot must be written before the effects are released.
    pub needs_snapshot: bool,
}

impl Output {
    /// For each record, whether it must be written atomically with the previous one.
    pub fn atomic_with_previous(&self) -> impl Iterator<Item = bool> + '_ {
        let mut changes = self.changes.iter().peekable();
        let mut after_standalone = true;
        self.records.iter().enumerate().map(move |(at, record)| {
            let begins = changes.next_if_eq(&&at).is_some();
            let is_alone = record.stands_alone();
            !std::mem::replace(&mut after_standalone, is_alone) && !is_alone && !begins
        })
    }

    pub(super) fn send(&mut self, link: Link, message: Message) {
        self.effects.push(Effect::Send { link, message });
    }

    pub(super) fn respond(&mut self, call: Call, response: GroupResponse) {
        self.effects.push(Effect::Respond { call, response });
    }
}
