//! The transaction coordinator: fences producers, tracks participants, and ends each transaction
//! the same way in all of them.
//!
//! ```text
//!        first partition          EndTxn, timeout, new producer            all markers written
//!  Idle ─────────────────► Open ───────────────────────────────► Ending ─────────────────────► Idle
//! ```
//!
//! One record decides the outcome. Markers carry the transaction number, are idempotent, and are
//! retried until every participant has one. Requests for an ID wait while its transaction is
//! ending.
//!
//! This module implements the [`StateMachine`]. `api`: inputs and effects. `id`: one transactional
//! ID. `record`: persistence.
//!
//! **Invariants.** A partition accepts a transaction's records only while it is a participant and
//! the transaction is open. No two producers share an identity.

pub mod api;
pub mod bugs;
mod id;
pub mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use timberline_proto::internal::TransactionRecord;

use self::api::{
    Call, Effect, Identity, Input, ListFilter, Participant, Settings, TransactionRejection,
    TransactionResponse, View,
};
use self::bugs::Bug;
use self::id::{Phase, TransactionalId};
use crate::machine::{Now, Output, StateMachine};

/// Maximum participants per transaction.
pub const PARTICIPANTS_MAX: usize = 10_000;
/// Maximum transactional IDs per coordinator.
pub const IDS_MAX: usize = 1_000_000;
/// Maximum requests waiting for one transaction to end.
const WAITING_MAX: usize = 64;
/// Maximum wait per request. Short, because it delays later responses on the connection.
const WAIT_MS: u64 = 1_000;
/// The number of producer IDs allocated in advance.
const ID_POOL_SIZE: usize = 16;
/// Maximum delay before a completed transaction is logged. Nothing waits for this: a new
/// coordinator simply resends the markers.
const COMPLETION_LOG_DELAY_MS: u64 = 100;
/// Maximum number of expired deadlines handled per tick, because the same thread also handles
/// broker heartbeats.
const DUE_MAX: usize = 64;
/// Interval between scans for unused transactional IDs.
const SWEEP_INTERVAL_MS: u64 = 600_000;

/// The internal topic of transactions.
pub const TOPIC: &str = timberline_proto::internal_topics::TRANSACTIONS;
/// The partition count. It never changes, because IDs are hashed to partitions.
pub const PARTITIONS: i32 = 16;

/// How a transaction ends.
struct End {
    commits: bool,
    /// Whether the producer epoch is bumped.
    bumps_epoch: bool,
    /// The producer that may retry the end request.
    ended_by: Option<Identity>,
}

/// All transactional IDs of one partition of the transactions' topic.
#[derive(Debug)]
pub struct Transactions {
    settings: Arc<Settings>,
    all: BTreeMap<Arc<str>, TransactionalId>,
    /// Deadlines by time and ID. Entries may be stale.
    deadlines: BTreeSet<(u64, Arc<str>)>,
    /// IDs with an open or ending transaction, by start time.
    busy: BTreeSet<(i64, Arc<str>)>,
    sweep_ms: u64,
    /// Unused producer IDs.
    id_pool: Vec<i64>,
    /// More producer IDs have been requested.
    ids_requested: bool,
    /// Requests waiting for a producer ID.
    without_id: VecDeque<Input>,
    records: Vec<(Vec<u8>, bool)>,
    /// IDs whose completed transaction is not logged yet.
    completed: BTreeSet<Arc<str>>,
    completed_deadline_ms: u64,
    effects: Vec<Effect>,
}

impl Transactions {
    /// Creates the empty state for replay.
    pub fn new(settings: Arc<Settings>) -> Transactions {
        Transactions {
            settings,
            all: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            busy: BTreeSet::new(),
            sweep_ms: 0,
            id_pool: Vec::new(),
            ids_requested: false,
            without_id: VecDeque::new(),
            records: Vec::new(),
            completed: BTreeSet::new(),
            completed_deadline_ms: u64::MAX,
            effects: Vec::new(),
        }
    }

    /// Applies a log record.
    ///
    /// # Errors
    /// The record is invalid; nothing is changed.
    pub fn replay(&mut self, record: &[u8]) -> Result<(), &'static str> {
        record::apply(&mut self.all, record)
    }

    /// Records were lost at this point of the log, so any ID read so far may have a newer epoch,
    /// transaction number or partition list. Continuing from the stale state could commit part of a
    /// transaction, so idle IDs are forgotten and the others are retired. A later record with an
    /// ID's full state overrides this.
    pub fn replay_loss(&mut self) {
        self.all.retain(|_, id| id.phase != Phase::Idle);
        self.all.values_mut().for_each(TransactionalId::retire);
    }

    /// The producers whose transaction is decided to commit, each with a participant that may lack
    /// the marker.
    pub fn committing(&self) -> impl Iterator<Item = (i64, Participant)> {
        let all = self.all.values();
        let decided = all.filter(|entry| entry.phase == Phase::Ending && entry.ends_as.1);
        decided.flat_map(|entry| {
            let participants = entry.participants.iter();
            participants.map(|participant| (entry.ends_as.0.id, *participant))
        })
    }

    /// Starts serving after the replay: restores timeouts, and resends the markers of ending
    /// transactions.
    pub fn activate(&mut self, now: Now) {
        self.sweep_ms = now.mono_ms + self.sweep_interval_ms();
        for (name, entry) in &mut self.all {
            if entry.phase == Phase::Ending {
                self.effects.push(Effect::End(entry.ending(name)));
            }
            entry.restore_deadline(now);
            self.deadlines.extend(entry.due(name));
            let busy = entry.since_ms().map(|since| (since, Arc::clone(name)));
            self.busy.extend(busy);
        }
        self.refill_id_pool();
    }

    /// The number of transactional IDs.
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Returns the number of open or ending transactions and the start time of the oldest, in ms
    /// since the Unix epoch.
    pub fn busy(&self) -> (usize, Option<i64>) {
        let oldest = self.busy.first().map(|(since, _)| *since);
        (self.busy.len(), oldest)
    }

    fn respond(&mut self, call: Call, response: TransactionResponse) {
        self.effects.push(Effect::Respond { call, response });
    }

    fn reject(&mut self, call: Call, reason: TransactionRejection) {
        self.respond(call, TransactionResponse::Rejected(reason));
    }

    fn refill_id_pool(&mut self) {
        if self.id_pool.len() < ID_POOL_SIZE / 2 && !self.ids_requested {
            self.ids_requested = true;
            self.effects.push(Effect::RequestIds(ID_POOL_SIZE));
        }
    }

    /// The next identity. `None` if epochs are exhausted and no new ID is available.
    fn next_identity(&mut self, identity: Identity) -> Option<Identity> {
        if self.settings.has_bug(Bug::ShareEpoch) {
            return Some(identity);
        }
        let next = identity.next().or_else(|| {
            let id = self.id_pool.pop()?;
            Some(Identity { id, epoch: 0 })
        });
        self.refill_id_pool();
        next
    }

    /// Persists the ID's state and schedules its deadline.
    fn save(&mut self, now: Now, name: &Arc<str>) {
        if let Some(entry) = self.all.get_mut(name) {
            entry.used_at_ms = now.wall_ms;
            self.deadlines.extend(entry.due(name));
            self.records.push((record::state(name, entry), false));
            self.completed.remove(name);
        }
    }

    /// Persists completed transactions.
    fn save_completed(&mut self) {
        for name in std::mem::take(&mut self.completed) {
            if let Some(entry) = self.all.get(&name) {
                self.records.push((record::state(&name, entry), false));
            }
        }
        self.completed_deadline_ms = u64::MAX;
    }

    /// Queues the request until the transaction ends or the wait times out.
    fn wait(&mut self, now: Now, name: &Arc<str>, input: Input) {
        let Some(entry) = self.all.get_mut(name) else {
            return;
        };
        if entry.waiting.len() >= WAITING_MAX {
            return self.reject(input.call(), TransactionRejection::Concurrent);
        }
        entry.waiting.push_back((now.mono_ms + WAIT_MS, input));
        self.deadlines.extend(entry.due(name));
    }

    fn init(&mut self, now: Now, input: Input) {
        let Input::Init {
            call,
            ref name,
            timeout_ms,
            returning,
            is_admitted,
            lowest_id,
        } = input
        else {
            return;
        };
        let name = Arc::clone(name);
        if timeout_ms == 0 || timeout_ms > self.settings.timeout_max_ms {
            return self.reject(call, TransactionRejection::Timeout);
        }
        self.id_pool.retain(|id| *id >= lowest_id);
        let Some(entry) = self.all.get(&name) else {
            if self.all.len() >= IDS_MAX {
                return self.reject(call, TransactionRejection::TooManyIds);
            }
            let Some(id) = self.id_pool.pop() else {
                self.without_id.push_back(input);
                return self.refill_id_pool();
            };
            self.refill_id_pool();
            let producer = Identity { id, epoch: 0 };
            let entry = TransactionalId::new(producer, timeout_ms);
            self.all.insert(Arc::clone(&name), entry);
            self.save(now, &name);
            return self.respond(call, TransactionResponse::Producer(producer));
        };
        if let Some(known) = returning.filter(|_| !is_admitted) {
            if entry.last_init_identity == Some(known) && entry.phase == Phase::Idle {
                let producer = entry.producer;
                return self.respond(call, TransactionResponse::Producer(producer));
            }
            let has_ended = entry.ended_by.is_some_and(|(by, _)| by == known);
            if known != entry.producer && !has_ended {
                return self.reject(call, TransactionRejection::Fenced);
            }
        }
        match entry.phase {
            Phase::Idle => {
                let before = match entry.number == i32::MAX || entry.producer.id < lowest_id {
                    true => entry.producer.exhausted(),
                    false => entry.producer,
                };
                let Some(producer) = self.next_identity(before) else {
                    self.without_id.push_back(input);
                    return self.refill_id_pool();
                };
                if let Some(entry) = self.all.get_mut(&name) {
                    entry.begin_producer(producer, returning, timeout_ms);
                }
                self.save(now, &name);
                self.respond(call, TransactionResponse::Producer(producer));
            }
            // Bump the epoch so that the old producer's writes cannot join the next transaction.
            Phase::Open => {
                let end = End {
                    commits: false,
                    bumps_epoch: true,
                    // The producer retries if this coordinator fails before responding.
                    ended_by: returning,
                };
                if !self.decide(now, &name, end) {
                    return self.reject(call, TransactionRejection::Concurrent);
                }
                let input = Input::Init {
                    call,
                    name: Arc::clone(&name),
                    timeout_ms,
                    returning,
                    is_admitted: true,
                    lowest_id,
                };
                self.wait(now, &name, input);
            }
            Phase::Ending => self.wait(now, &name, input),
        }
    }

    /// Looks up the transactional ID and verifies the producer's identity.
    fn known(
        &self,
        name: &str,
        producer: Identity,
    ) -> Result<&TransactionalId, TransactionRejection> {
        let entry = self.all.get(name).ok_or(TransactionRejection::UnknownId)?;
        match producer.id == entry.producer.id {
            false => Err(TransactionRejection::OtherProducer),
            true if producer == entry.producer => Ok(entry),
            true if entry.ended_by == Some((producer, false)) => {
                Err(TransactionRejection::TimedOut)
            }
            true => Err(TransactionRejection::Fenced),
        }
    }

    fn add(&mut self, now: Now, input: Input) {
        let call = input.call();
        // When partition leaders may add participants, the epoch is also bumped at the end.
        let (name, producer, participants, may_add, bumps_epoch) = match &input {
            Input::Add {
                name,
                producer,
                participants,
                ..
            } => (Arc::clone(name), *producer, participants, true, false),
            Input::Register {
                name,
                producer,
                participants,
                may_add: begins,
                ..
            } => (Arc::clone(name), *producer, participants, *begins, *begins),
            _ => return,
        };
        if participants.is_empty() {
            return self.reject(call, TransactionRejection::InvalidState);
        }
        let entry = match self.known(&name, producer) {
            Ok(entry) if entry.abort_unacknowledged => {
                return self.reject(call, TransactionRejection::TimedOut);
            }
            Ok(entry) => entry,
            Err(reason) => return self.reject(call, reason),
        };
        let new: Vec<Participant> = participants
            .iter()
            .filter(|participant| !entry.participants.contains(participant))
            .copied()
            .collect();
        let number = entry.number;
        match entry.phase {
            Phase::Ending if !self.settings.has_bug(Bug::BeginWhileEnding) => {
                return self.wait(now, &name, input);
            }
            Phase::Ending => {}
            Phase::Idle | Phase::Open if !may_add && !new.is_empty() => {
                return self.reject(call, TransactionRejection::NotRegistered);
            }
            Phase::Open if new.is_empty() => {
                return self.respond(call, TransactionResponse::Number(number));
            }
            Phase::Idle | Phase::Open
                if entry.participants.len() + new.len() > PARTICIPANTS_MAX =>
            {
                return self.reject(call, TransactionRejection::TooManyParticipants);
            }
            Phase::Idle if entry.number == i32::MAX => {
                return self.reject(call, TransactionRejection::Fenced);
            }
            Phase::Idle | Phase::Open => {}
        }
        let Some(entry) = self.all.get_mut(&name) else {
            return;
        };
        match entry.phase {
            Phase::Idle | Phase::Ending => {
                entry.open(now, new, bumps_epoch);
                self.busy.insert((now.wall_ms, Arc::clone(&name)));
                self.save(now, &name);
            }
            _ => {
                entry.participants.extend(&new);
                if !self.settings.has_bug(Bug::ForgetParts) {
                    self.records.push((record::added(&name, &new), false));
                }
            }
        }
        let number = self.all.get(&name).map_or(number, |entry| entry.number);
        self.respond(call, TransactionResponse::Number(number));
    }

    /// Decides the outcome of an open transaction. Returns false if the epochs are exhausted and no
    /// new producer ID is available yet.
    fn decide(&mut self, now: Now, name: &Arc<str>, end: End) -> bool {
        let Some(entry) = self.all.get(name) else {
            return false;
        };
        let (before, timeout) = (entry.producer, (entry.deadline_ms, Arc::clone(name)));
        let after = match end.bumps_epoch {
            true => self.next_identity(before),
            false => Some(before),
        };
        let Some(after) = after else {
            return false;
        };
        self.deadlines.remove(&timeout);
        if let Some(entry) = self.all.get_mut(name) {
            entry.end(after, end.commits, end.bumps_epoch);
            entry.ended_by = end.ended_by.map(|by| (by, end.commits));
            entry.abort_unacknowledged = false;
        }
        self.save(now, name);
        if let Some(entry) = self.all.get(name) {
            self.effects.push(Effect::End(entry.ending(name)));
            let (_, commits) = entry.ends_as;
            self.effects.push(Effect::Decided { commits });
        }
        true
    }

    fn end(&mut self, now: Now, input: Input) {
        let Input::End {
            call,
            ref name,
            producer,
            commits,
            bumps_epoch,
            waits,
        } = input
        else {
            return;
        };
        let name = Arc::clone(name);
        let Some(entry) = self.all.get(&name) else {
            return self.reject(call, TransactionRejection::UnknownId);
        };
        let same_producer =
            producer.id == entry.producer.id && self.settings.has_bug(Bug::ReportToAnyProducer);
        let is_repeated = entry.ended_by == Some((producer, commits)) || same_producer;
        let is_current = entry.producer == producer;
        let current = entry.producer;
        match entry.phase {
            Phase::Open if is_current => {
                let end = End {
                    commits,
                    bumps_epoch,
                    ended_by: Some(producer),
                };
                if !self.decide(now, &name, end) {
                    return self.reject(call, TransactionRejection::Concurrent);
                }
                match self.all.get(&name) {
                    Some(entry) if !waits => {
                        self.respond(call, TransactionResponse::Producer(entry.producer))
                    }
                    // Respond once the committed records are readable.
                    _ => self.wait(now, &name, input),
                }
            }
            Phase::Ending => self.wait(now, &name, input),
            Phase::Idle
                if is_repeated && (bumps_epoch || entry.abort_unacknowledged || is_current) =>
            {
                if entry.abort_unacknowledged {
                    if let Some(entry) = self.all.get_mut(&name) {
                        entry.abort_unacknowledged = false;
                    }
                    self.save(now, &name);
                }
                self.respond(call, TransactionResponse::Producer(current));
            }
            // The producer's batches may not have reached any partition yet.
            Phase::Idle if is_current && bumps_epoch && !commits => {
                let Some(next) = self.next_identity(producer) else {
                    return self.reject(call, TransactionRejection::Concurrent);
                };
                if let Some(entry) = self.all.get_mut(&name) {
                    entry.continue_as(next);
                    entry.ended_by = Some((producer, false));
                }
                self.save(now, &name);
                self.respond(call, TransactionResponse::Producer(next));
            }
            _ if producer.id != current.id
                && entry.ended_by.is_none_or(|(by, _)| by.id != producer.id) =>
            {
                self.reject(call, TransactionRejection::OtherProducer);
            }
            Phase::Idle
                if entry.abort_unacknowledged
                    || !is_current && entry.ended_by == Some((producer, false)) =>
            {
                self.reject(call, TransactionRejection::TimedOut);
            }
            _ if !is_current => self.reject(call, TransactionRejection::Fenced),
            _ => self.reject(call, TransactionRejection::InvalidState),
        }
    }

    /// Aborts an open transaction without its producer.
    fn abort(&mut self, now: Now, name: &Arc<str>) -> bool {
        let Some(entry) = self
            .all
            .get(name)
            .filter(|entry| entry.phase == Phase::Open)
        else {
            return false;
        };
        let end = End {
            commits: false,
            // Without an epoch bump, the producer could commit the rest of the aborted transaction.
            bumps_epoch: true,
            ended_by: Some(entry.producer),
        };
        self.decide(now, name, end)
    }

    /// Records that these participants have committed the marker.
    fn ended(&mut self, now: Now, name: &Arc<str>, number: i32, participants: &[Participant]) {
        let Some(entry) = self.all.get_mut(name) else {
            return;
        };
        if entry.phase != Phase::Ending || entry.number != number {
            return;
        }
        for participant in participants {
            entry.participants.remove(participant);
        }
        if entry.participants.is_empty() {
            if let Some(since) = entry.since_ms() {
                self.busy.remove(&(since, Arc::clone(name)));
            }
            entry.complete();
            entry.used_at_ms = now.wall_ms;
            let waiting = std::mem::take(&mut entry.waiting);
            self.completed.insert(Arc::clone(name));
            let until = now.mono_ms + COMPLETION_LOG_DELAY_MS;
            self.completed_deadline_ms = self.completed_deadline_ms.min(until);
            for (_, input) in waiting {
                self.input(now, input);
            }
        }
    }

    /// Times out waiting requests. The request that ended the transaction succeeds, since the
    /// outcome is decided.
    fn expire_waiting(&mut self, now: Now, name: &Arc<str>) {
        let Some(entry) = self.all.get_mut(name) else {
            return;
        };
        let (ended_by, producer) = (entry.ended_by, entry.producer);
        let mut late = Vec::new();
        while entry
            .waiting
            .front()
            .is_some_and(|(until, _)| *until <= now.mono_ms)
        {
            late.extend(entry.waiting.pop_front());
        }
        let is_ending_request = |input: &Input| match input {
            Input::End {
                producer, commits, ..
            } => ended_by == Some((*producer, *commits)),
            _ => false,
        };
        if entry.abort_unacknowledged && late.iter().any(|(_, input)| is_ending_request(input)) {
            entry.abort_unacknowledged = false;
            self.save(now, name);
        }
        for (_, input) in late {
            let response = match is_ending_request(&input) {
                true => TransactionResponse::Producer(producer),
                false => TransactionResponse::Rejected(TransactionRejection::Concurrent),
            };
            self.respond(input.call(), response);
        }
    }

    fn sweep_interval_ms(&self) -> u64 {
        let retention_ms = self.settings.expire_after_ms.unsigned_abs();
        (retention_ms / 10).clamp(WAIT_MS, SWEEP_INTERVAL_MS)
    }

    fn sweep(&mut self, now: Now) {
        let retention_ms = self.settings.expire_after_ms.unsigned_abs();
        let Some(before) = now.ages.before_ms(retention_ms) else {
            return;
        };
        let is_unused =
            |entry: &TransactionalId| entry.phase == Phase::Idle && entry.used_at_ms < before;
        let unused = self.all.iter().filter(|(_, entry)| is_unused(entry));
        let unused: Vec<Arc<str>> = unused.map(|(name, _)| Arc::clone(name)).collect();
        for name in unused {
            self.all.remove(&name);
            self.records.push((record::expired(&name), false));
        }
    }

    fn views(&self) -> impl Iterator<Item = View> {
        self.all.iter().map(|(name, entry)| entry.view(name))
    }
}

impl StateMachine for Transactions {
    type Input = Input;
    type Effect = Effect;

    fn input(&mut self, now: Now, input: Input) {
        match input {
            Input::Init { .. } => self.init(now, input),
            Input::Add { .. } | Input::Register { .. } => self.add(now, input),
            Input::End { .. } => self.end(now, input),
            Input::Ended {
                name,
                number,
                participants,
            } => self.ended(now, &name, number, &participants),
            Input::Ids(ids) => {
                self.ids_requested = false;
                let none = ids.is_empty();
                self.id_pool.extend(ids);
                for input in std::mem::take(&mut self.without_id) {
                    match none {
                        true => self.reject(input.call(), TransactionRejection::NoIds),
                        false => self.input(now, input),
                    }
                }
            }
            Input::Abort { call, name } => {
                let response = match self.abort(now, &name) {
                    true => TransactionResponse::Done,
                    false if self.all.contains_key(&name) => {
                        TransactionResponse::Rejected(TransactionRejection::InvalidState)
                    }
                    false => TransactionResponse::Rejected(TransactionRejection::UnknownId),
                };
                self.respond(call, response);
            }
            Input::List { call, listed } => {
                let views = match listed {
                    ListFilter::All => self.views().collect(),
                    ListFilter::Busy => {
                        let busy = self.busy.iter();
                        let view =
                            |(_, name): &(i64, Arc<str>)| Some(self.all.get(name)?.view(name));
                        busy.filter_map(view).collect()
                    }
                };
                self.respond(call, TransactionResponse::List(views));
            }
            Input::Owner {
                call,
                producer,
                participant,
            } => {
                let has = |entry: &TransactionalId| {
                    let (ends_as, _) = entry.ends_as;
                    let same_producer = entry.producer.id == producer || ends_as.id == producer;
                    same_producer && entry.participants.contains(&participant)
                };
                let mut busy = self.busy.iter().map(|(_, name)| name);
                let owner = busy
                    .find(|name| self.all.get(*name).is_some_and(has))
                    .cloned();
                self.respond(call, TransactionResponse::Owner(owner));
            }
            Input::Describe { call, name } => {
                let entry = self.all.get(&name).map(|entry| entry.view(&name));
                self.respond(call, TransactionResponse::List(entry.into_iter().collect()));
            }
        }
    }

    fn tick(&mut self, now: Now) {
        for _ in 0..DUE_MAX {
            let due = self.deadlines.first().filter(|(at, _)| *at <= now.mono_ms);
            let Some((_, name)) = due.cloned() else {
                break;
            };
            self.deadlines.pop_first();
            self.expire_waiting(now, &name);
            let is_late = |entry: &TransactionalId| {
                entry.phase == Phase::Open && entry.deadline_ms <= now.mono_ms
            };
            let timed_out = self.all.get(&name).is_some_and(is_late);
            if timed_out && !self.abort(now, &name) {
                // Retry once a new producer ID is available.
                self.deadlines
                    .insert((now.mono_ms + WAIT_MS, Arc::clone(&name)));
            } else if let Some(entry) = self.all.get(&name) {
                self.deadlines.extend(entry.due(&name));
                self.effects
                    .extend(timed_out.then_some(Effect::TimedOut(name)));
            }
        }
        // Do not delay pending effects with this write.
        if now.mono_ms >= self.completed_deadline_ms && self.effects.is_empty() {
            self.save_completed();
        }
        if now.mono_ms >= self.sweep_ms {
            self.sweep_ms = now.mono_ms + self.sweep_interval_ms();
            self.sweep(now);
        }
    }

    fn deadline_ms(&self) -> u64 {
        let first = self.deadlines.first().map_or(u64::MAX, |(at, _)| *at);
        first.min(self.sweep_ms).min(self.completed_deadline_ms)
    }

    fn reset_timeouts(&mut self, now: Now) {
        for (name, entry) in &mut self.all {
            entry.grant_grace(now);
            self.deadlines.extend(entry.due(name));
        }
    }

    fn take_output(&mut self) -> Output<Effect> {
        if !self.records.is_empty() {
            self.save_completed();
        }
        Output {
            records: std::mem::take(&mut self.records),
            effects: std::mem::take(&mut self.effects),
            needs_snapshot: false,
        }
    }

    fn snapshot(&self, emit: &mut dyn FnMut(Vec<u8>)) {
        // Each record holds an ID's full state, so a partial snapshot is harmless.
        for (name, entry) in &self.all {
            emit(record::state(name, entry));
        }
        if self.all.is_empty() {
            emit(prost::Message::encode_to_vec(&TransactionRecord::default()));
        }
    }
}
