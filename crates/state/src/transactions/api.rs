//! What goes into the coordinator of transactions, and what comes out.

use std::sync::Arc;

use uuid::Uuid;

use super::bugs::Bug;

/// A call that waits for its answer.
pub type Call = u64;

/// What a coordinator goes by.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The longest time-out that a producer may ask for.
    pub timeout_max_ms: u32,
    /// An id that nobody has used for so long is forgotten.
    pub forget_after_ms: i64,
    /// A deliberate mistake.
    #[cfg(feature = "planted-bugs")]
    pub bug: Option<Bug>,
}

impl Settings {
    /// Without mistakes.
    pub fn new(timeout_max_ms: u32, forget_after_ms: i64) -> Settings {
        Settings {
            timeout_max_ms,
            forget_after_ms,
            #[cfg(feature = "planted-bugs")]
            bug: None,
        }
    }

    /// Whether this mistake is planted.
    pub(super) fn has(&self, bug: Bug) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.bug == Some(bug);
        #[cfg(not(feature = "planted-bugs"))]
        {
            let _ = bug;
            false
        }
    }
}

/// A producer, as partitions know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub id: i64,
    pub epoch: i16,
}

impl Identity {
    /// Under the next epoch. The last one is left for what ends a transaction of the one before.
    pub(super) fn next(self) -> Option<Identity> {
        let epoch = self
            .epoch
            .checked_add(1)
            .filter(|epoch| *epoch < i16::MAX)?;
        Some(Identity { epoch, ..self })
    }

    /// Behind its last epoch: another id comes next.
    pub(super) fn used_up(self) -> Identity {
        Identity {
            epoch: i16::MAX,
            ..self
        }
    }
}

/// What a transaction is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// Records of a partition.
    Records(Uuid, i32),
    /// Offsets of groups, in this partition of their topic.
    Offsets(i32),
}

/// What happens.
#[derive(Clone, Debug)]
pub enum Input {
    /// A producer comes. Whoever had the id before has it no more.
    Init {
        call: Call,
        name: Arc<str>,
        timeout_ms: u32,
        /// As whom it was known.
        returning: Option<Identity>,
        /// That was checked before it had to wait.
        is_admitted: bool,
    },
    /// A client is about to write to these.
    Add {
        call: Call,
        name: Arc<str>,
        producer: Identity,
        parts: Vec<Part>,
    },
    /// The leader of these has something of the transaction.
    Register {
        call: Call,
        name: Arc<str>,
        producer: Identity,
        parts: Vec<Part>,
        /// The transaction may begin with them. Otherwise a client has added them before.
        begins: bool,
    },
    /// A client ends its transaction.
    End {
        call: Call,
        name: Arc<str>,
        producer: Identity,
        commits: bool,
        /// It goes on under a newer epoch.
        raises: bool,
        /// It is answered when all parts have the end. Otherwise the decision is enough.
        waits: bool,
    },
    /// These have committed what ends the transaction.
    Ended {
        name: Arc<str>,
        number: i32,
        parts: Vec<Part>,
    },
    /// Producer ids that nobody has had; none, if there are none now.
    Ids(Vec<i64>),
    /// Somebody ends a transaction whose producer does not.
    Abort {
        call: Call,
        name: Arc<str>,
    },
    List {
        call: Call,
        listed: Listed,
    },
    Describe {
        call: Call,
        name: Arc<str>,
    },
    /// Which id has this part in a transaction of the producer that is open or ending.
    Owner {
        call: Call,
        producer: i64,
        part: Part,
    },
}

impl Input {
    /// The call that waits for an answer; 0 without one.
    pub fn call(&self) -> Call {
        match self {
            Input::Init { call, .. }
            | Input::Add { call, .. }
            | Input::Register { call, .. }
            | Input::End { call, .. }
            | Input::Abort { call, .. }
            | Input::List { call, .. }
            | Input::Describe { call, .. }
            | Input::Owner { call, .. } => *call,
            Input::Ended { .. } | Input::Ids(_) => 0,
        }
    }
}

/// Why something is not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    UnknownId,
    /// The transactional id is another producer's.
    OtherProducer,
    /// A newer epoch of the producer is known.
    Fenced,
    /// The transaction was aborted because it took too long.
    TimedOut,
    /// The transaction does not have the partition.
    NotRegistered,
    /// There is nothing to end, or it ended the other way.
    InvalidState,
    /// The transaction before is still ending.
    Concurrent,
    /// The time-out is none that may be.
    Timeout,
    /// The transaction would have too many parts.
    TooManyParts,
    /// The coordinator has too many ids.
    TooManyIds,
    /// No producer id can be had now.
    NoIds,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Who the client is from here on.
    Producer(Identity),
    /// The transaction's number.
    Number(i32),
    Done,
    List(Vec<View>),
    Owner(Option<Arc<str>>),
    Refused(Refusal),
}

/// Which transactional ids are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listed {
    All,
    /// Those with a transaction that is open or ending: they are few.
    Busy,
}

/// A transactional id, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub name: Arc<str>,
    pub producer: Identity,
    pub state: State,
    /// Whether the producer's last transaction was committed; `None` before its first one ends.
    pub last_committed: Option<bool>,
    pub timeout_ms: u32,
    /// Of a transaction that is open or ending: when it began, ms since the epoch. Otherwise when the id was used last.
    pub since_ms: i64,
    pub parts: Vec<Part>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Empty,
    Open,
    Committing,
    Aborting,
}

/// What ends a transaction in its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndOfTransaction {
    pub name: Arc<str>,
    /// Older epochs are refused from there on.
    pub producer: Identity,
    pub number: i32,
    pub commits: bool,
    pub parts: Vec<Part>,
}

/// What is to be said or done, once all records before it are committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Answer {
        call: Call,
        answer: Answer,
    },
    /// To be repeated until every part has it: [`Input::Ended`] tells.
    End(EndOfTransaction),
    /// It is decided how a transaction ends. For those who count.
    Decided {
        commits: bool,
    },
    /// So many producer ids are wanted: [`Input::Ids`] brings them.
    WantIds(usize),
}
