//! Inputs and outputs of the transaction coordinator.

use std::sync::Arc;

use uuid::Uuid;

use super::bugs::Bug;

/// The ID of a pending request.
pub type Call = u64;

/// Coordinator settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The longest transaction timeout a producer may request.
    pub timeout_max_ms: u32,
    /// Idle time after which a transactional ID expires.
    pub expire_after_ms: i64,
    /// An injected bug.
    pub bug: Option<Bug>,
}

impl Settings {
    /// Settings without injected bugs.
    pub fn new(timeout_max_ms: u32, expire_after_ms: i64) -> Settings {
        Settings {
            timeout_max_ms,
            expire_after_ms,
            bug: None,
        }
    }

    /// Whether this bug is injected.
    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        bug.is_injected(self.bug)
    }
}

/// A producer's ID and epoch, by which partitions identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub id: i64,
    pub epoch: i16,
}

impl Identity {
    /// The next epoch. The highest one is reserved for the final marker.
    pub(super) fn next(self) -> Option<Identity> {
        let epoch = self
            .epoch
            .checked_add(1)
            .filter(|epoch| *epoch < i16::MAX)?;
        Some(Identity { epoch, ..self })
    }

    /// Exhausts the epochs, which forces a new producer ID.
    pub(super) fn exhausted(self) -> Identity {
        Identity {
            epoch: i16::MAX,
            ..self
        }
    }
}

/// A participant in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Participant {
    /// A partition to which the transaction writes records.
    Records(Uuid, i32),
    /// A partition of the offsets topic to which the transaction commits consumer group offsets.
    Offsets(i32),
}

/// An input to the coordinator.
#[derive(Clone, Debug)]
pub enum Input {
    /// Initializes a producer and fences the previous one.
    Init {
        call: Call,
        name: Arc<str>,
        timeout_ms: u32,
        /// The producer's previous identity.
        returning: Option<Identity>,
        /// The identity was verified before the request was queued.
        is_admitted: bool,
        /// Lower producer IDs were fenced by a restore, and are not handed out.
        lowest_id: i64,
    },
    /// A client adds participants.
    Add {
        call: Call,
        name: Arc<str>,
        producer: Identity,
        participants: Vec<Participant>,
    },
    /// A partition leader registers or verifies participants.
    Register {
        call: Call,
        name: Arc<str>,
        producer: Identity,
        participants: Vec<Participant>,
        /// Whether participants may be added. Otherwise the client must have added them.
        may_add: bool,
    },
    /// A client ends its transaction.
    End {
        call: Call,
        name: Arc<str>,
        producer: Identity,
        commits: bool,
        /// Whether the producer epoch is bumped.
        bumps_epoch: bool,
        /// Respond after all markers are written, instead of after the decision.
        waits: bool,
    },
    /// These participants have committed the marker.
    Ended {
        name: Arc<str>,
        number: i32,
        participants: Vec<Participant>,
    },
    /// Newly allocated producer IDs; empty if none are available.
    Ids(Vec<i64>),
    /// Forcibly aborts a transaction.
    Abort {
        call: Call,
        name: Arc<str>,
    },
    List {
        call: Call,
        listed: ListFilter,
    },
    Describe {
        call: Call,
        name: Arc<str>,
    },
    /// Finds the transactional ID whose open or ending transaction has this producer and
    /// participant.
    Owner {
        call: Call,
        producer: i64,
        participant: Participant,
    },
}

impl Input {
    /// The pending request, or 0 if there is none.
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

/// The reason a request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionRejection {
    UnknownId,
    /// The transactional ID belongs to another producer.
    OtherProducer,
    /// A newer epoch of the producer is known.
    Fenced,
    /// The transaction was aborted because it took too long.
    TimedOut,
    /// The partition was not added to the transaction.
    NotRegistered,
    /// No transaction is open, or it ended with the opposite outcome.
    InvalidState,
    /// The previous transaction is still ending.
    Concurrent,
    /// The requested timeout is out of range.
    Timeout,
    /// The transaction would have too many participants.
    TooManyParticipants,
    /// The coordinator has too many transactional IDs.
    TooManyIds,
    /// No producer ID is currently available.
    NoIds,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionResponse {
    /// The producer's new identity.
    Producer(Identity),
    /// The transaction's number.
    Number(i32),
    Done,
    List(Vec<View>),
    Owner(Option<Arc<str>>),
    Rejected(TransactionRejection),
}

/// Which transactional IDs are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListFilter {
    All,
    /// Only the few IDs with an open or ending transaction.
    Busy,
}

/// A description of a transactional ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub name: Arc<str>,
    pub producer: Identity,
    pub state: State,
    /// Whether the producer's last transaction was committed; `None` before its first one ends.
    pub last_committed: Option<bool>,
    pub timeout_ms: u32,
    /// The start time of the open or ending transaction, or else the ID's last use, in ms since the
    /// Unix epoch.
    pub since_ms: i64,
    pub participants: Vec<Participant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Empty,
    Open,
    Committing,
    Aborting,
}

/// The marker to write to a transaction's participants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndOfTransaction {
    pub name: Arc<str>,
    /// Older epochs are rejected after the marker.
    pub producer: Identity,
    pub number: i32,
    pub commits: bool,
    pub participants: Vec<Participant>,
}

/// An action to perform once all preceding records are committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Respond {
        call: Call,
        response: TransactionResponse,
    },
    /// Write markers, retrying until [`Input::Ended`] has reported every participant.
    End(EndOfTransaction),
    /// The outcome was decided. Used for metrics.
    Decided { commits: bool },
    /// The transaction with this ID is aborted because its timeout expired. Used for the log.
    TimedOut(Arc<str>),
    /// Requests producer IDs, which arrive as [`Input::Ids`].
    RequestIds(usize),
}
