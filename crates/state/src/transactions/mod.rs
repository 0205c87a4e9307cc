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
    Call, Effect, Identity, Input, Listed, Participant, Settings, TransactionRejection,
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
const STOCK: usize = 16;
/// Maximum delay before a completed transaction is logged. Nothing waits for this: a new
/// coordinator simply resends the markers.
const SETTLED_WITHIN_MS: u64 = 100;
/// Maximum number of expired deadlines handled per tick, because the same thread also handles
/// broker heartbeats.
const DUE_MAX: usize = 64;
/// Interval between scans for unused transactional IDs.
const SWEEP_EVERY_MS: u64 = 600_000;

/// The internal topic of transactions.
pub const TOPIC: &str = "__timberline_transactions";
/// The partition count. It never changes, because IDs are hashed to partitions.
pub const PARTITIONS: i32 = 16;

/// How a transaction ends.
struct End {
    commits: bool,
    /// Whether the producer epoch is bumped.
    raises: bool,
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
    stock: Vec<i64>,
    /// More producer IDs have been requested.
    ids_requested: bool,
    /// Requests waiting for a producer ID.
    without_id: VecDeque<Input>,
    records: Vec<(Vec<u8>, bool)>,
    /// IDs whose completed transaction is not logged yet.
    settled: BTreeSet<Arc<str>>,
    settled_until_ms: u64,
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
            stock: Vec::new(),
            ids_requested: false,
            without_id: VecDeque::new(),
            records: Vec::new(),
            settled: BTreeSet::new(),
            settled_until_ms: u64::MAX,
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

    /// Starts serving after the replay: restores timeouts, and resends the markers of ending
    /// transactions.
    pub fn activate(&mut self, now: Now) {
        self.sweep_ms = now.mono_ms + self.sweep_interval_ms();
        for (name, one) in &mut self.all {
            if one.phase == Phase::Ending {
                self.effects.push(Effect::End(one.ending(name)));
            }
            one.restore_deadline(now);
            self.deadlines.extend(one.due(name));
            let busy = one.since_ms().map(|since| (since, Arc::clone(name)));
            self.busy.extend(busy);
        }
        self.stock_up();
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
        self.effects.push(Effect::Answer {
            call,
            answer: response,
        });
    }

    fn reject(&mut self, call: Call, reason: TransactionRejection) {
        self.respond(call, TransactionResponse::Refused(reason));
    }

    fn stock_up(&mut self) {
        if self.stock.len() < STOCK / 2 && !self.ids_requested {
            self.ids_requested = true;
            self.effects.push(Effect::WantIds(STOCK));
        }
    }

    /// The next identity. `None` if epochs are exhausted and no new ID is available.
    fn next_identity(&mut self, identity: Identity) -> Option<Identity> {
        if self.settings.has(Bug::ShareEpoch) {
            return Some(identity);
        }
        let next = identity.next().or_else(|| {
            let id = self.stock.pop()?;
            Some(Identity { id, epoch: 0 })
        });
        self.stock_up();
        next
    }

    /// Persists the ID's state and schedules its deadline.
    fn save(&mut self, now: Now, name: &Arc<str>) {
        if let Some(one) = self.all.get_mut(name) {
            one.used_at_ms = now.wall_ms;
            self.deadlines.extend(one.due(name));
            self.records.push((record::state(name, one), false));
            self.settled.remove(name);
        }
    }

    /// Persists completed transactions.
    fn save_completed(&mut self) {
        for name in std::mem::take(&mut self.settled) {
            if let Some(one) = self.all.get(&name) {
                self.records.push((record::state(&name, one), false));
            }
        }
        self.settled_until_ms = u64::MAX;
    }

    /// Queues the request until the transaction ends or the wait times out.
    fn wait(&mut self, now: Now, name: &Arc<str>, input: Input) {
        let Some(one) = self.all.get_mut(name) else {
            return;
        };
        if one.waiting.len() >= WAITING_MAX {
            return self.reject(input.call(), TransactionRejection::Concurrent);
        }
        one.waiting.push_back((now.mono_ms + WAIT_MS, input));
        self.deadlines.extend(one.due(name));
    }

    fn init(&mut self, now: Now, input: Input) {
        let Input::Init {
            call,
            ref name,
            timeout_ms,
            returning,
            is_admitted,
        } = input
        else {
            return;
        };
        let name = Arc::clone(name);
        if timeout_ms == 0 || timeout_ms > self.settings.timeout_max_ms {
            return self.reject(call, TransactionRejection::Timeout);
        }
        let Some(one) = self.all.get(&name) else {
            if self.all.len() >= IDS_MAX {
                return self.reject(call, TransactionRejection::TooManyIds);
            }
            let Some(id) = self.stock.pop() else {
                self.without_id.push_back(input);
                return self.stock_up();
            };
            self.stock_up();
            let producer = Identity { id, epoch: 0 };
            let one = TransactionalId::new(producer, timeout_ms);
            self.all.insert(Arc::clone(&name), one);
            self.save(now, &name);
            return self.respond(call, TransactionResponse::Producer(producer));
        };
        if let Some(known) = returning.filter(|_| !is_admitted) {
            if one.asked_as == Some(known) && one.phase == Phase::Idle {
                let producer = one.producer;
                return self.respond(call, TransactionResponse::Producer(producer));
            }
            let has_ended = one.ended_by.is_some_and(|(by, _)| by == known);
            if known != one.producer && !has_ended {
                return self.reject(call, TransactionRejection::Fenced);
            }
        }
        match one.phase {
            Phase::Idle => {
                let before = match one.number {
                    i32::MAX => one.producer.used_up(),
                    _ => one.producer,
                };
                let Some(producer) = self.next_identity(before) else {
                    self.without_id.push_back(input);
                    return self.stock_up();
                };
                if let Some(one) = self.all.get_mut(&name) {
                    one.begin_producer(producer, returning, timeout_ms);
                }
                self.save(now, &name);
                self.respond(call, TransactionResponse::Producer(producer));
            }
            // Bump the epoch so that the old producer's writes cannot join the next transaction.
            Phase::Open => {
                let end = End {
                    commits: false,
                    raises: true,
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
        let one = self.all.get(name).ok_or(TransactionRejection::UnknownId)?;
        match producer.id == one.producer.id {
            false => Err(TransactionRejection::OtherProducer),
            true if producer == one.producer => Ok(one),
            true if one.ended_by == Some((producer, false)) => Err(TransactionRejection::TimedOut),
            true => Err(TransactionRejection::Fenced),
        }
    }

    fn add(&mut self, now: Now, input: Input) {
        let call = input.call();
        // When partition leaders may add participants, the epoch is also bumped at the end.
        let (name, producer, parts, may_add, raises) = match &input {
            Input::Add {
                name,
                producer,
                parts,
                ..
            } => (Arc::clone(name), *producer, parts, true, false),
            Input::Register {
                name,
                producer,
                parts,
                begins,
                ..
            } => (Arc::clone(name), *producer, parts, *begins, *begins),
            _ => return,
        };
        if parts.is_empty() {
            return self.reject(call, TransactionRejection::InvalidState);
        }
        let one = match self.known(&name, producer) {
            Ok(one) if one.is_over => return self.reject(call, TransactionRejection::TimedOut),
            Ok(one) => one,
            Err(reason) => return self.reject(call, reason),
        };
        let new: Vec<Participant> = parts
            .iter()
            .filter(|part| !one.parts.contains(part))
            .copied()
            .collect();
        let number = one.number;
        match one.phase {
            Phase::Ending if !self.settings.has(Bug::BeginWhileEnding) => {
                return self.wait(now, &name, input);
            }
            Phase::Ending => {}
            Phase::Idle | Phase::Open if !may_add && !new.is_empty() => {
                return self.reject(call, TransactionRejection::NotRegistered);
            }
            Phase::Open if new.is_empty() => {
                return self.respond(call, TransactionResponse::Number(number));
            }
            Phase::Idle | Phase::Open if one.parts.len() + new.len() > PARTICIPANTS_MAX => {
                return self.reject(call, TransactionRejection::TooManyParts);
            }
            Phase::Idle if one.number == i32::MAX => {
                return self.reject(call, TransactionRejection::Fenced);
            }
            Phase::Idle | Phase::Open => {}
        }
        let Some(one) = self.all.get_mut(&name) else {
            return;
        };
        match one.phase {
            Phase::Idle | Phase::Ending => {
                one.open(now, new, raises);
                self.busy.insert((now.wall_ms, Arc::clone(&name)));
                self.save(now, &name);
            }
            _ => {
                one.parts.extend(&new);
                if !self.settings.has(Bug::ForgetParts) {
                    self.records.push((record::added(&name, &new), false));
                }
            }
        }
        let number = self.all.get(&name).map_or(number, |one| one.number);
        self.respond(call, TransactionResponse::Number(number));
    }

    /// Decides the outcome of an open transaction. Returns false if the epochs are exhausted and no
    /// new producer ID is available yet.
    fn decide(&mut self, now: Now, name: &Arc<str>, end: End) -> bool {
        let Some(one) = self.all.get(name) else {
            return false;
        };
        let (before, timeout) = (one.producer, (one.deadline_ms, Arc::clone(name)));
        let after = match end.raises {
            true => self.next_identity(before),
            false => Some(before),
        };
        let Some(after) = after else {
            return false;
        };
        self.deadlines.remove(&timeout);
        if let Some(one) = self.all.get_mut(name) {
            one.end(after, end.commits, end.raises);
            one.ended_by = end.ended_by.map(|by| (by, end.commits));
            one.is_over = false;
        }
        self.save(now, name);
        if let Some(one) = self.all.get(name) {
            self.effects.push(Effect::End(one.ending(name)));
            let (_, commits) = one.ends_as;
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
            raises,
            waits,
        } = input
        else {
            return;
        };
        let name = Arc::clone(name);
        let Some(one) = self.all.get(&name) else {
            return self.reject(call, TransactionRejection::UnknownId);
        };
        let is_theirs = producer.id == one.producer.id && self.settings.has(Bug::TellAnybody);
        let is_repeated = one.ended_by == Some((producer, commits)) || is_theirs;
        let is_current = one.producer == producer;
        let current = one.producer;
        match one.phase {
            Phase::Open if is_current => {
                let end = End {
                    commits,
                    raises,
                    ended_by: Some(producer),
                };
                if !self.decide(now, &name, end) {
                    return self.reject(call, TransactionRejection::Concurrent);
                }
                match self.all.get(&name) {
                    Some(one) if !waits => {
                        self.respond(call, TransactionResponse::Producer(one.producer))
                    }
                    // Respond once the committed records are readable.
                    _ => self.wait(now, &name, input),
                }
            }
            Phase::Ending => self.wait(now, &name, input),
            Phase::Idle if is_repeated && (raises || one.is_over || is_current) => {
                if one.is_over {
                    if let Some(one) = self.all.get_mut(&name) {
                        one.is_over = false;
                    }
                    self.save(now, &name);
                }
                self.respond(call, TransactionResponse::Producer(current));
            }
            // The producer's batches may not have reached any partition yet.
            Phase::Idle if is_current && raises && !commits => {
                let Some(next) = self.next_identity(producer) else {
                    return self.reject(call, TransactionRejection::Concurrent);
                };
                if let Some(one) = self.all.get_mut(&name) {
                    one.continue_as(next);
                    one.ended_by = Some((producer, false));
                }
                self.save(now, &name);
                self.respond(call, TransactionResponse::Producer(next));
            }
            _ if producer.id != current.id
                && one.ended_by.is_none_or(|(by, _)| by.id != producer.id) =>
            {
                self.reject(call, TransactionRejection::OtherProducer);
            }
            Phase::Idle
                if one.is_over || !is_current && one.ended_by == Some((producer, false)) =>
            {
                self.reject(call, TransactionRejection::TimedOut);
            }
            _ if !is_current => self.reject(call, TransactionRejection::Fenced),
            _ => self.reject(call, TransactionRejection::InvalidState),
        }
    }

    /// Aborts an open transaction without its producer.
    fn abort(&mut self, now: Now, name: &Arc<str>) -> bool {
        let Some(one) = self.all.get(name).filter(|one| one.phase == Phase::Open) else {
            return false;
        };
        let end = End {
            commits: false,
            // Without an epoch bump, the producer could commit the rest of the aborted transaction.
            raises: true,
            ended_by: Some(one.producer),
        };
        self.decide(now, name, end)
    }

    /// Records that these participants have committed the marker.
    fn ended(&mut self, now: Now, name: &Arc<str>, number: i32, parts: &[Participant]) {
        let Some(one) = self.all.get_mut(name) else {
            return;
        };
        if one.phase != Phase::Ending || one.number != number {
            return;
        }
        for part in parts {
            one.parts.remove(part);
        }
        if one.parts.is_empty() {
            if let Some(since) = one.since_ms() {
                self.busy.remove(&(since, Arc::clone(name)));
            }
            one.complete();
            one.used_at_ms = now.wall_ms;
            let waiting = std::mem::take(&mut one.waiting);
            self.settled.insert(Arc::clone(name));
            let until = now.mono_ms + SETTLED_WITHIN_MS;
            self.settled_until_ms = self.settled_until_ms.min(until);
            for (_, input) in waiting {
                self.input(now, input);
            }
        }
    }

    /// Times out waiting requests. The request that ended the transaction succeeds, since the
    /// outcome is decided.
    fn expire_waiting(&mut self, now: Now, name: &Arc<str>) {
        let Some(one) = self.all.get_mut(name) else {
            return;
        };
        let (ended_by, producer) = (one.ended_by, one.producer);
        let mut late = Vec::new();
        while one
            .waiting
            .front()
            .is_some_and(|(until, _)| *until <= now.mono_ms)
        {
            late.extend(one.waiting.pop_front());
        }
        let has_ended_it = |input: &Input| match input {
            Input::End {
                producer, commits, ..
            } => ended_by == Some((*producer, *commits)),
            _ => false,
        };
        if one.is_over && late.iter().any(|(_, input)| has_ended_it(input)) {
            one.is_over = false;
            self.save(now, name);
        }
        for (_, input) in late {
            let response = match has_ended_it(&input) {
                true => TransactionResponse::Producer(producer),
                false => TransactionResponse::Refused(TransactionRejection::Concurrent),
            };
            self.respond(input.call(), response);
        }
    }

    fn sweep_interval_ms(&self) -> u64 {
        let retention_ms = self.settings.expire_after_ms.unsigned_abs();
        retention_ms.clamp(WAIT_MS, SWEEP_EVERY_MS)
    }

    fn sweep(&mut self, now: Now) {
        let retention_ms = self.settings.expire_after_ms.unsigned_abs();
        let Some(before) = now.ages.before_ms(retention_ms) else {
            return;
        };
        let is_unused = |one: &TransactionalId| one.phase == Phase::Idle && one.used_at_ms < before;
        let unused = self.all.iter().filter(|(_, one)| is_unused(one));
        let unused: Vec<Arc<str>> = unused.map(|(name, _)| Arc::clone(name)).collect();
        for name in unused {
            self.all.remove(&name);
            self.records.push((record::expired(&name), false));
        }
    }

    fn views(&self) -> impl Iterator<Item = View> {
        self.all.iter().map(|(name, one)| one.view(name))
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
                parts,
            } => self.ended(now, &name, number, &parts),
            Input::Ids(ids) => {
                self.ids_requested = false;
                let none = ids.is_empty();
                self.stock.extend(ids);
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
                        TransactionResponse::Refused(TransactionRejection::InvalidState)
                    }
                    false => TransactionResponse::Refused(TransactionRejection::UnknownId),
                };
                self.respond(call, response);
            }
            Input::List { call, listed } => {
                let views = match listed {
                    Listed::All => self.views().collect(),
                    Listed::Busy => {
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
                part,
            } => {
                let has = |one: &TransactionalId| {
                    let (ends_as, _) = one.ends_as;
                    let is_theirs = one.producer.id == producer || ends_as.id == producer;
                    is_theirs && one.parts.contains(&part)
                };
                let mut busy = self.busy.iter().map(|(_, name)| name);
                let owner = busy
                    .find(|name| self.all.get(*name).is_some_and(has))
                    .cloned();
                self.respond(call, TransactionResponse::Owner(owner));
            }
            Input::Describe { call, name } => {
                let one = self.all.get(&name).map(|one| one.view(&name));
                self.respond(call, TransactionResponse::List(one.into_iter().collect()));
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
            let is_late =
                |one: &TransactionalId| one.phase == Phase::Open && one.deadline_ms <= now.mono_ms;
            if self.all.get(&name).is_some_and(is_late) && !self.abort(now, &name) {
                // Retry once a new producer ID is available.
                self.deadlines
                    .insert((now.mono_ms + WAIT_MS, Arc::clone(&name)));
            } else if let Some(one) = self.all.get(&name) {
                self.deadlines.extend(one.due(&name));
            }
        }
        // Do not delay pending effects with this write.
        if now.mono_ms >= self.settled_until_ms && self.effects.is_empty() {
            self.save_completed();
        }
        if now.mono_ms >= self.sweep_ms {
            self.sweep_ms = now.mono_ms + self.sweep_interval_ms();
            self.sweep(now);
        }
    }

    fn deadline_ms(&self) -> u64 {
        let first = self.deadlines.first().map_or(u64::MAX, |(at, _)| *at);
        first.min(self.sweep_ms).min(self.settled_until_ms)
    }

    fn reset_timeouts(&mut self, now: Now) {
        for (name, one) in &mut self.all {
            one.grant_grace(now);
            self.deadlines.extend(one.due(name));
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
        for (name, one) in &self.all {
            emit(record::state(name, one));
        }
        if self.all.is_empty() {
            emit(prost::Message::encode_to_vec(&TransactionRecord::default()));
        }
    }
}
