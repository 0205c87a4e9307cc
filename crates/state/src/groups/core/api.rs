//! What goes into the core and what comes out.

use std::cmp::Reverse;
use std::sync::Arc;

use super::classic::api::{Question, Reply};
use super::transactions::InTransaction;
use crate::groups::assign::Assignor;
use crate::groups::error::Error;
use crate::groups::parts::{Parts, Tp};
use crate::groups::record::{Committed, Record};
use crate::groups::subscription::Subscription;
use crate::groups::topics::Topics;
pub use crate::machine::Now;

/// A member's connection. Chosen by whoever holds it, never used twice.
pub type Link = u64;
/// A call that waits for its answer. As a link.
pub type Call = u64;

/// What a member says when it comes.
#[derive(Clone, Debug)]
pub struct Join {
    pub group: Arc<str>,
    /// Of one that comes back: its id and the last epoch that it applied.
    pub returning: Option<(Arc<str>, i64)>,
    /// The id of one that is new. It has been used when the answer to an earlier try was lost.
    pub new_id: Arc<str>,
    pub instance: Option<Arc<str>>,
    pub subscription: Subscription,
    /// Topics may be named that are not there yet.
    pub waits: bool,
    /// `None`: what the group has.
    pub assignor: Option<Assignor>,
    /// The assignor is a wish: the one counts that most members have. Otherwise another one than the group's is refused.
    pub votes: bool,
    /// 0: the default.
    pub session_ms: i64,
    pub rebalance_ms: i64,
    pub poll_ms: i64,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub rack: Arc<str>,
    /// What one that comes back still holds.
    pub owned: Parts,
}

/// What a member says that another coordinator knew: only what is new since then. The rest is as the log has it.
#[derive(Clone, Debug)]
pub struct Resume {
    pub group: Arc<str>,
    pub member: Arc<str>,
    /// Of the last assignment that it was told. `None`: it only comes to leave.
    pub epoch: Option<i64>,
    pub address: Arc<str>,
    /// What it still holds. `None`: all that it was told until then.
    pub owned: Option<Parts>,
}

/// One partition's offset, to be committed.
#[derive(Clone, Debug)]
pub struct CommitItem {
    pub tp: Tp,
    pub offset: i64,
    pub leader_epoch: Option<i32>,
    pub metadata: Box<str>,
    /// It may be lower than what is committed.
    pub rewind: bool,
    /// There shall be no committed offset any more.
    pub takes_back: bool,
    /// As in Kafka, a member at its current epoch may commit a partition that it is not assigned.
    pub allows_unassigned: bool,
    /// What the edge found wrong with it.
    pub refused: Option<Error>,
}

/// Which offsets are meant.
#[derive(Clone, Debug)]
pub enum Which {
    All,
    /// In the order of the answer; `None`: all of the topic that are committed.
    These(Vec<(crate::groups::parts::TopicId, Option<Vec<u32>>)>),
}

/// Something happens.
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
        /// As in [`Join`].
        waits: bool,
    },
    Leave {
        link: Link,
        will_return: bool,
    },
    /// The connection is gone, without a word.
    Broken {
        link: Link,
    },
    Commit {
        call: Call,
        group: Arc<str>,
        /// Id and epoch.
        member: Option<(Arc<str>, i64)>,
        items: Vec<CommitItem>,
    },
    /// As a commit, of which the end of the transaction decides.
    CommitInTransaction {
        call: Call,
        group: Arc<str>,
        member: Option<(Arc<str>, i64)>,
        of: InTransaction,
        items: Vec<CommitItem>,
    },
    /// A transaction with offsets of groups ended.
    EndTransaction {
        call: Call,
        of: InTransaction,
        commits: bool,
    },
    /// Which of the group's offsets are in transactions that are open.
    Pending {
        call: Call,
        group: Arc<str>,
    },
    Fetch {
        call: Call,
        group: Arc<str>,
        which: Which,
    },
    /// Commits for a group without members.
    Reset {
        call: Call,
        group: Arc<str>,
        offsets: Vec<(Tp, i64)>,
    },
    DeleteOffsets {
        call: Call,
        group: Arc<str>,
        which: Which,
    },
    DeleteGroup {
        call: Call,
        group: Arc<str>,
    },
    Describe {
        call: Call,
        group: Arc<str>,
    },
    List {
        call: Call,
        prefix: String,
    },
    /// What metrics show: so many groups at most, with so many offsets in sum.
    Measure {
        call: Call,
        groups_max: usize,
        offsets_max: usize,
    },
    /// A damaged group is to go on with what is known of it.
    Repair {
        call: Call,
        group: Arc<str>,
        /// Only say what it would go on with.
        only_look: bool,
    },
    /// A question by Kafka's classic protocol.
    Classic {
        call: Call,
        group: Arc<str>,
        question: Question,
    },
    /// The metadata changed.
    Topics(Arc<Topics>),
}

impl Input {
    /// The call that waits for its answer.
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
            | Input::List { call, .. }
            | Input::Measure { call, .. }
            | Input::Repair { call, .. }
            | Input::Classic { call, .. } => Some(*call),
            _ => None,
        }
    }

    /// The group, if the input is about what a damaged one can't say.
    pub(super) fn needs_whole(&self) -> Option<&Arc<str>> {
        match self {
            Input::Join { join, .. } => Some(&join.group),
            Input::Resume { resume, .. } => Some(&resume.group),
            Input::Commit { group, .. }
            | Input::CommitInTransaction { group, .. }
            | Input::Fetch { group, .. }
            | Input::Reset { group, .. }
            | Input::DeleteOffsets { group, .. }
            | Input::Classic { group, .. } => Some(group),
            _ => None,
        }
    }
}

/// Where reading of a partition begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    pub tp: Tp,
    /// Offset and leader epoch, if something is committed.
    pub committed: Option<(i64, Option<i32>)>,
}

/// Said to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    Welcome {
        member: Arc<str>,
        assignor: Assignor,
        session_ms: i64,
        rebalance_ms: i64,
        poll_ms: i64,
    },
    /// Answers one heartbeat.
    Beat,
    /// All that it may hold, and which of that is new to it.
    Assignment {
        epoch: i64,
        parts: Parts,
        starts: Vec<Start>,
    },
    /// It left. Nothing comes after it.
    Left,
    /// It is put out, or was not let in. Nothing comes after it.
    End(Error),
}

/// How a group is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupPhase {
    Empty,
    Assigning,
    Reconciling,
    Stable,
    /// Its log has records that can't be read: it waits for a repair.
    Damaged,
}

/// A group in a list.
#[derive(Clone, Debug)]
pub struct Summary {
    pub group: Arc<str>,
    pub state: GroupPhase,
    pub assignor: Assignor,
    pub members: usize,
    /// Kind and protocol of a group whose members share out among themselves.
    pub classic: Option<(Arc<str>, Arc<str>)>,
}

/// A member in a description.
#[derive(Clone, Debug)]
pub struct MemberView {
    pub id: Arc<str>,
    pub instance: Option<Arc<str>>,
    pub client_id: Arc<str>,
    pub address: Arc<str>,
    pub rack: Arc<str>,
    pub epoch: i64,
    pub subscription: Arc<Subscription>,
    pub held: Parts,
    pub target: Parts,
    pub connected: bool,
    pub session_ms: i64,
    /// What a member of a classic group said, and what it was given.
    pub classic: Option<(bytes::Bytes, bytes::Bytes)>,
}

/// A group, described.
#[derive(Clone, Debug)]
pub struct Description {
    pub summary: Summary,
    pub epoch: i64,
    pub members: Vec<MemberView>,
    pub offsets: Vec<(Tp, Committed)>,
}

/// A group as metrics show it.
#[derive(Clone, Debug)]
pub struct Measured {
    pub group: Arc<str>,
    pub members: usize,
    /// Since when it has none, ms since the epoch.
    pub empty_since_ms: Option<i64>,
    /// Targets that moved partitions, since the coordinator became active.
    pub rebalances: u64,
    pub offsets: Vec<(Tp, i64)>,
}

impl Measured {
    /// Whose series come first where not all have room: groups with members, then those that had some last.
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

/// What a damaged group goes on with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Repair {
    /// Records that could not be read; what they said is lost. 0: nothing had to be repaired.
    pub unread: usize,
    /// Committed offsets that are kept.
    pub offsets: usize,
}

/// The answer to a call.
#[derive(Clone, Debug)]
pub enum Answer {
    /// One for each item.
    Items(Vec<Result<Tp, (Tp, Error)>>),
    Offsets(Vec<(Tp, Option<Committed>)>),
    Groups(Vec<Summary>),
    Measured {
        groups: Vec<Measured>,
        /// Groups beyond the bounds, and those of them that have members.
        left_out: usize,
        busy_left_out: usize,
    },
    Description(Box<Description>),
    Classic(Reply),
    Repaired(Repair),
    Done,
    Failed(Error),
}

/// Something that is to be said, as soon as all records before it are committed.
#[derive(Clone, Debug)]
pub enum Effect {
    Tell { link: Link, message: Message },
    Answer { call: Call, answer: Answer },
}

/// What an input led to.
#[derive(Debug, Default)]
pub struct Output {
    /// In order.
    pub records: Vec<Record>,
    /// Where in `records` a change of one group begins. Until the next such place they belong together.
    pub changes: Vec<usize>,
    /// In order; all of them after the records.
    pub effects: Vec<Effect>,
    /// Somebody reads what must be known to be the newest.
    pub mark: bool,
    /// The log is to be written anew, and the effects have to wait for that.
    pub renew: bool,
}

impl Output {
    /// For each record whether it belongs to the one before: neither counts without the other.
    pub fn bonds(&self) -> impl Iterator<Item = bool> + '_ {
        let mut changes = self.changes.iter().peekable();
        let mut after_one_alone = true;
        self.records.iter().enumerate().map(move |(at, record)| {
            let begins = changes.next_if_eq(&&at).is_some();
            let is_alone = record.stands_alone();
            !std::mem::replace(&mut after_one_alone, is_alone) && !is_alone && !begins
        })
    }

    pub(super) fn tell(&mut self, link: Link, message: Message) {
        self.effects.push(Effect::Tell { link, message });
    }

    pub(super) fn answer(&mut self, call: Call, answer: Answer) {
        self.effects.push(Effect::Answer { call, answer });
    }
}
