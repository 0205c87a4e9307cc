//! One transactional ID: its producer, and the transaction that is open or ending.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::machine::Now;

use super::api::{EndOfTransaction, Identity, Input, Participant, State, View};

/// Time for a producer to reach a coordinator that was unavailable when its transaction timed out.
pub(super) const GRACE_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Open,
    Ending,
}

#[derive(Clone, Debug)]
pub(super) struct TransactionalId {
    /// The identity known to the client.
    pub(super) producer: Identity,
    /// The number of the open or last transaction of this producer ID.
    pub(super) number: i32,
    pub(super) timeout_ms: u32,
    pub(super) phase: Phase,
    /// Participants of the open transaction, or those still lacking the marker.
    pub(super) participants: BTreeSet<Participant>,
    /// The open transaction ends under a newer epoch.
    pub(super) raises_epoch: bool,
    /// The producer identity to write in the marker, and whether the transaction commits.
    pub(super) ends_as: (Identity, bool),
    /// The producer and outcome of the last transaction, for recognizing retries.
    pub(super) ended_by: Option<(Identity, bool)>,
    /// An older version aborted the transaction without an epoch bump, and the producer has not
    /// acknowledged that with an abort of its own.
    pub(super) abort_unacknowledged: bool,
    /// The identity in the last init request, for recognizing retries.
    pub(super) last_init_identity: Option<Identity>,
    /// Time of last use, in ms since the Unix epoch.
    pub(super) used_at_ms: i64,
    /// Start time of the current transaction; 0 falls back to `used_at_ms`.
    pub(super) begun_at_ms: i64,
    /// The time at which the open transaction times out and is aborted.
    pub(super) deadline_ms: u64,
    /// Requests waiting for the transaction to end, with their deadlines.
    pub(super) waiting: VecDeque<(u64, Input)>,
}

impl TransactionalId {
    pub(super) fn new(producer: Identity, timeout_ms: u32) -> TransactionalId {
        TransactionalId {
            producer,
            number: 0,
            timeout_ms,
            phase: Phase::Idle,
            participants: BTreeSet::new(),
            raises_epoch: false,
            ends_as: (producer, false),
            ended_by: None,
            abort_unacknowledged: false,
            last_init_identity: None,
            used_at_ms: 0,
            begun_at_ms: 0,
            deadline_ms: u64::MAX,
            waiting: VecDeque::new(),
        }
    }

    /// Starts a new producer session.
    pub(super) fn begin_producer(
        &mut self,
        producer: Identity,
        last_init_identity: Option<Identity>,
        timeout_ms: u32,
    ) {
        self.continue_as(producer);
        self.last_init_identity = last_init_identity;
        self.timeout_ms = timeout_ms;
        self.ended_by = None;
        self.abort_unacknowledged = false;
    }

    /// Switches identity while idle. A new producer ID restarts transaction numbering.
    pub(super) fn continue_as(&mut self, producer: Identity) {
        debug_assert_eq!(self.phase, Phase::Idle, "a transaction has one producer");
        debug_assert!(
            producer.id != self.producer.id || producer.epoch >= self.producer.epoch,
            "a fenced epoch is not used again"
        );
        if producer.id != self.producer.id {
            self.number = 0;
        }
        self.producer = producer;
    }

    /// Completes the transaction once all participants have the marker.
    pub(super) fn complete(&mut self) {
        debug_assert_eq!(self.phase, Phase::Ending, "the outcome is decided first");
        self.phase = Phase::Idle;
        if self.ends_as.0.id != self.producer.id {
            self.number = 0;
        }
    }

    pub(super) fn open(&mut self, now: Now, parts: Vec<Participant>, raises_epoch: bool) {
        debug_assert_eq!(self.phase, Phase::Idle, "the last transaction has ended");
        self.phase = Phase::Open;
        self.number += 1;
        self.participants = parts.into_iter().collect();
        self.raises_epoch = raises_epoch;
        self.begun_at_ms = now.wall_ms;
        self.deadline_ms = now.mono_ms + u64::from(self.timeout_ms);
    }

    /// Restores the deadline after a coordinator change, from the start time in the log.
    pub(super) fn restore_deadline(&mut self, now: Now) {
        if let Some(since_ms) = self.since_ms() {
            let elapsed_ms = u64::try_from(now.wall_ms.saturating_sub(since_ms)).unwrap_or(0);
            self.deadline_ms = now.mono_ms + u64::from(self.timeout_ms).saturating_sub(elapsed_ms);
            self.grant_grace(now);
        }
    }

    /// Postpones the deadline to at least [`GRACE_MS`] from now.
    pub(super) fn grant_grace(&mut self, now: Now) {
        self.deadline_ms = self.deadline_ms.max(now.mono_ms + GRACE_MS);
    }

    /// Aborts an open transaction and retires the producer ID. The next producer gets a new one.
    pub(super) fn retire(&mut self) {
        let retired = self.producer.exhausted();
        if self.phase == Phase::Open {
            self.end(retired, false, true);
        }
        self.producer = retired;
        (
            self.ended_by,
            self.last_init_identity,
            self.abort_unacknowledged,
        ) = (None, None, false);
    }

    /// Starts ending the transaction. The client continues as `after`.
    pub(super) fn end(&mut self, after: Identity, commits: bool, raises: bool) {
        debug_assert_ne!(self.phase, Phase::Ending, "an outcome is decided once");
        let before = self.producer;
        let epoch = before.epoch.saturating_add(i16::from(raises));
        self.ends_as = (Identity { epoch, ..before }, commits);
        self.producer = after;
        self.phase = Phase::Ending;
    }

    pub(super) fn ending(&self, name: &Arc<str>) -> EndOfTransaction {
        let (producer, commits) = self.ends_as;
        EndOfTransaction {
            name: Arc::clone(name),
            producer,
            number: self.number,
            commits,
            participants: self.participants.iter().copied().collect(),
        }
    }

    /// The start time of the open or ending transaction, in ms since the Unix epoch.
    pub(super) fn since_ms(&self) -> Option<i64> {
        let known = Some(self.begun_at_ms).filter(|at| *at > 0);
        (self.phase != Phase::Idle).then(|| known.unwrap_or(self.used_at_ms))
    }

    /// The next deadline.
    pub(super) fn due(&self, name: &Arc<str>) -> Option<(u64, Arc<str>)> {
        let open = (self.phase == Phase::Open).then_some(self.deadline_ms);
        let waits = self.waiting.front().map(|(until, _)| *until);
        let at = open.into_iter().chain(waits).min()?;
        Some((at, Arc::clone(name)))
    }

    pub(super) fn view(&self, name: &Arc<str>) -> View {
        View {
            name: Arc::clone(name),
            producer: self.producer,
            state: match (self.phase, self.ends_as.1) {
                (Phase::Idle, _) => State::Empty,
                (Phase::Open, _) => State::Open,
                (Phase::Ending, true) => State::Committing,
                (Phase::Ending, false) => State::Aborting,
            },
            last_committed: self.ended_by.map(|(_, commits)| commits),
            timeout_ms: self.timeout_ms,
            since_ms: self.since_ms().unwrap_or(self.used_at_ms),
            participants: self.participants.iter().copied().collect(),
        }
    }
}
