//! The producer state machine. It takes events and the current time, emits [`Action`]s, and
//! performs no I/O.
//!
//! A **slot** is a partition, and a **route** is the stream to its leader. A batch waits in its
//! slot's `pending` queue until it enters the slot's `window` and gets a sequence number. The
//! window holds at most five batches, except after splits.
//!
//! **Rules** of an idempotent producer. The broker accepts only the next sequence number, responds
//! to a duplicate with the original offset, and rejects all other batches.
//!
//! 1. A batch gets its sequence number when it is first sent, and retries send the same bytes. A
//!    batch with a sequence number may therefore have been written.
//! 2. When a stream fails, its unacknowledged batches are *possibly written* and are resent in
//!    order on the next stream.
//! 3. After a retriable error (no leader, storage full, overload, or an unknown topic on a possibly
//!    lagging broker), the slot waits for all outstanding responses, then resends the remaining
//!    batches in order. A stream carries at most one copy of a batch, and at most five batches of a
//!    slot, the number that brokers track.
//! 4. A batch that expires in the pending queue was not written and leaves no sequence gap.
//! 5. A batch that expires in the window fails with an unknown outcome, unless every attempt was
//!    rejected. It may leave a sequence gap, so the slot is **broken**: no new batch is sent in
//!    this epoch. Later batches in the window are still sent and resolved.
//! 6. A permanently rejected batch (corrupt, or a single oversized or invalid record) also fails and
//!    breaks its slot. An oversized or invalid batch of several records is split into halves that reuse
//!    its sequence numbers, so later batches keep theirs and only the records at fault fail. A possibly
//!    written batch is never split.
//! 7. If the first batch in the window gets a sequence error, the window is abandoned and the slot
//!    is broken. Possibly written batches fail with an unknown outcome. The others return to the
//!    pending queue and get new sequence numbers.
//! 8. A broken slot with an empty window bumps the epoch (`InitProducer` with the current ID and
//!    epoch) and restarts at sequence 0. Other slots switch once their windows are empty. A slot
//!    never has two epochs in flight, so batches are not reordered.
//!
//! Every batch ends with a response or its deadline, so a slot stays blocked for at most the
//! delivery timeout after its broker returns. A batch with an unknown outcome never gets another
//! sequence number, so nothing is written twice.
//!
//! **Transactions** supply one epoch each ([`Core::begin_epoch`]). A broken slot fails its pending
//! batches instead of bumping the epoch, because the transaction can no longer commit. Leftover
//! batches are abandoned when the next transaction begins.
//!
//! Without idempotence only rules 2 to 4 apply: a retry may write a duplicate, and in-flight
//! batches may overtake a rejected one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use timberline_proto::error::{ApiError, Reason};
use timberline_record::ProducerStamp;

use crate::backoff::Backoff;
use crate::error::{Error, Result, is_not_found, is_retriable};
use crate::producer::delivery::BatchAck;

/// Index of a partition.
pub(crate) type SlotId = u32;
/// Index of a route, which is the stream to one broker.
pub(crate) type RouteId = u32;

/// Once this many batches are in flight to a broker, partial batches wait for their partition's
/// outstanding responses, to limit broker load.
const PARTIAL_BATCH_THRESHOLD: usize = 16;

/// The producer ID and epoch that scope sequence numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Epoch {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
}

/// The state machine's interface to a batch.
pub(crate) trait Payload {
    /// The encoded form; cheap to clone.
    type Wire;
    /// The number of records. Each uses one sequence number.
    fn records(&self) -> u32;
    /// The size counted against the stream's in-flight limit.
    fn bytes(&self) -> usize;
    /// Writes the producer ID, epoch and sequence number. Called again if they change.
    fn seal(&mut self, stamp: Option<ProducerStamp>) -> Result<()>;
    /// Returns the encoded batch, as prepared by `seal`.
    fn wire(&self) -> Self::Wire;
    /// Splits a sealed batch, keeping the first half and returning the second with the following
    /// sequence numbers. Returns `None` and changes nothing if that is impossible.
    fn split(&mut self) -> Option<Self>
    where
        Self: Sized;
}

/// An action for the driver to execute.
#[derive(Debug)]
pub(crate) enum Action<B: Payload> {
    /// Send this batch.
    Send {
        route: RouteId,
        correlation_id: u64,
        wire: B::Wire,
    },
    /// Report the batch's outcome.
    Complete { batch: B, outcome: Result<BatchAck> },
    /// Request a producer ID, or bump the epoch of the given one.
    InitProducer { bump: Option<Epoch> },
    /// Open the stream to this broker, because batches are waiting for it.
    Connect { route: RouteId },
    /// Look up the partition's leader, which is unknown or has moved.
    Locate { slot: SlotId },
}

/// Configuration of the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CoreConfig {
    pub(crate) max_in_flight: usize,
    pub(crate) idempotent: bool,
    pub(crate) transactional: bool,
    pub(crate) backoff: Backoff,
}

struct Queued<B> {
    batch: B,
    deadline: Instant,
    /// The delivery timeout.
    timeout: Duration,
}

impl<B> InFlight<B> {
    /// Whether any attempt may have written the batch.
    fn is_outcome_unknown(&self) -> bool {
        self.possibly_written || !matches!(self.state, BatchState::Resend(Some(_)))
    }
}

enum BatchState {
    /// The batch was sent on this stream and awaits a response.
    Awaiting(RouteId),
    /// The batch must be resent after this error, or after a stream failure if `None`.
    Resend(Option<ApiError>),
}

struct InFlight<B> {
    queued: Queued<B>,
    correlation_id: u64,
    state: BatchState,
    /// An earlier attempt got no response, or an error that leaves its outcome unknown.
    possibly_written: bool,
}

struct Slot<B> {
    pending: VecDeque<Queued<B>>,
    window: VecDeque<InFlight<B>>,
    epoch: Option<Epoch>,
    next_sequence: i32,
    broken: bool,
    /// Whether metadata confirmed that the topic was deleted.
    topic_deleted: bool,
    route: Option<RouteId>,
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// The last error, for timeout messages; empty if there was none.
    last_error: String,
}

/// Totals for the batches that await a response on one stream.
#[derive(Default)]
struct Outstanding {
    batches: usize,
    bytes: usize,
}

impl Outstanding {
    fn add(&mut self, batch: &impl Payload) {
        self.batches += 1;
        self.bytes += batch.bytes();
    }

    fn remove(&mut self, batch: &impl Payload) {
        self.batches -= 1;
        self.bytes -= batch.bytes();
    }
}

struct Route {
    up: bool,
    outstanding: Outstanding,
    max_bytes: usize,
    /// Partitions blocked by the in-flight byte limit, in arrival order.
    throttled: Vec<SlotId>,
}

/// The state of one producer.
pub(crate) struct Core<B: Payload> {
    config: CoreConfig,
    slots: Vec<Slot<B>>,
    routes: Vec<Route>,
    epoch: Option<Epoch>,
    /// Whether the current producer ID is unusable and must be replaced.
    needs_new_id: bool,
    init_pending: bool,
    attempts: u32,
    batches: usize,
}

/// Advances a sequence number, wrapping after 2³¹−1.
pub(crate) fn sequence_after(sequence: i32, records: u32) -> i32 {
    ((i64::from(sequence) + i64::from(records)) % (1 << 31)) as i32
}

/// Whether the error concerns the producer's sequence or identity rather than the batch.
fn is_sequence_error(error: &ApiError) -> bool {
    matches!(
        error.reason,
        Some(Reason::OutOfOrderSequence | Reason::UnknownProducer | Reason::ProducerFenced)
    )
}

/// Whether the error guarantees that this attempt will never be written. A leader that steps down,
/// for example, may already have replicated the batch.
fn is_definitely_unwritten(error: &ApiError) -> bool {
    match error.reason {
        Some(Reason::Overloaded | Reason::StorageFull | Reason::ClusterReadOnly) => true,
        Some(reason) => !reason.is_retriable(),
        None => false,
    }
}

impl<B: Payload> Core<B> {
    pub(crate) fn new(config: CoreConfig) -> Core<B> {
        Core {
            config,
            slots: Vec::new(),
            routes: Vec::new(),
            epoch: None,
            needs_new_id: false,
            init_pending: false,
            attempts: 0,
            batches: 0,
        }
    }

    pub(crate) fn add_slot(&mut self) -> SlotId {
        self.slots.push(Slot {
            pending: VecDeque::new(),
            window: VecDeque::new(),
            epoch: None,
            next_sequence: 0,
            broken: false,
            topic_deleted: false,
            route: None,
            retry_at: None,
            backoff: self.config.backoff,
            last_error: String::new(),
        });
        (self.slots.len() - 1) as SlotId
    }

    pub(crate) fn add_route(&mut self) -> RouteId {
        self.routes.push(Route {
            up: false,
            outstanding: Outstanding::default(),
            max_bytes: 0,
            throttled: Vec::new(),
        });
        (self.routes.len() - 1) as RouteId
    }

    /// The number of batches that have no outcome yet.
    pub(crate) fn batch_count(&self) -> usize {
        self.batches
    }

    /// All batches that have no outcome yet.
    pub(crate) fn batches(&self) -> impl Iterator<Item = &B> {
        self.slots.iter().flat_map(|slot| {
            let window = slot.window.iter().map(|in_flight| &in_flight.queued.batch);
            window.chain(slot.pending.iter().map(|queued| &queued.batch))
        })
    }

    /// Whether the partition has no queued or in-flight batches.
    pub(crate) fn is_idle(&self, slot: SlotId) -> bool {
        let slot = &self.slots[slot as usize];
        slot.pending.is_empty() && slot.window.is_empty()
    }

    /// Whether a partial batch may be pipelined: it can be sent immediately, it cannot be
    /// reordered, and its stream has few batches in flight.
    pub(crate) fn accepts_partial_batch(&self, slot: SlotId) -> bool {
        let slot = &self.slots[slot as usize];
        let Some(id) = slot.route else {
            return false;
        };
        let route = &self.routes[id as usize];
        let is_awaited = |in_flight: &InFlight<B>| matches!(in_flight.state, BatchState::Awaiting(at) if at == id);
        self.config.idempotent
            && route.up
            && route.outstanding.batches < PARTIAL_BATCH_THRESHOLD
            && slot.pending.is_empty()
            && slot.window.len() < self.config.max_in_flight
            && slot.window.iter().all(is_awaited)
    }

    /// Returns the number of bytes awaiting a response on the stream.
    pub(crate) fn outstanding_bytes(&self, route: RouteId) -> usize {
        self.routes[route as usize].outstanding.bytes
    }

    /// Whether the stream has batches awaiting a response.
    pub(crate) fn is_waiting(&self, route: RouteId) -> bool {
        self.outstanding_bytes(route) > 0
    }

    /// Returns the partition's next deadline or retry time.
    pub(crate) fn wake_at(&self, slot: SlotId, now: Instant) -> Option<Instant> {
        let slot = &self.slots[slot as usize];
        let window = slot
            .window
            .iter()
            .map(|in_flight| in_flight.queued.deadline);
        let pending = slot.pending.iter().map(|queued| queued.deadline);
        let deadline = window.chain(pending).min()?;
        let retry = slot.retry_at.filter(|&at| at > now);
        Some(retry.map_or(deadline, |retry| retry.min(deadline)))
    }

    // Event handlers. After each event, call `service` for the affected partitions.

    /// Queues a closed batch, which must be acknowledged by `begun + timeout`.
    pub(crate) fn enqueue(&mut self, slot: SlotId, batch: B, begun: Instant, timeout: Duration) {
        self.batches += 1;
        let queued = Queued {
            batch,
            deadline: begun + timeout,
            timeout,
        };
        self.slots[slot as usize].pending.push_back(queued);
    }

    /// Sets the stream to the partition's leader; `None` if the leader is unknown.
    pub(crate) fn set_route(&mut self, slot: SlotId, route: Option<RouteId>) {
        self.slots[slot as usize].route = route;
    }

    pub(crate) fn route_of(&self, slot: SlotId) -> Option<RouteId> {
        self.slots[slot as usize].route
    }

    /// Cancels the retry delay because the new leader is known.
    pub(crate) fn retry_now(&mut self, slot: SlotId) {
        self.slots[slot as usize].retry_at = None;
    }

    /// Whether the partition has batches but its leader is unknown or unreachable.
    pub(crate) fn is_waiting_for_leader(&self, slot: SlotId) -> bool {
        let slot = &self.slots[slot as usize];
        let reached = slot
            .route
            .is_some_and(|route| self.routes[route as usize].up);
        let waits = !slot.window.is_empty() || !slot.pending.is_empty();
        waits && !reached
    }

    /// Whether batches may be sent on the stream.
    pub(crate) fn is_up(&self, route: RouteId) -> bool {
        self.routes[route as usize].up
    }

    /// Handles a leader change: batches in flight on `from` may never get a response.
    pub(crate) fn on_leader_change(&mut self, slot: SlotId, from: RouteId) {
        mark_for_resend(
            &mut self.slots[slot as usize],
            &mut self.routes[from as usize],
            from,
        );
    }

    /// Marks the stream as ready. Affects all partitions.
    pub(crate) fn route_up(&mut self, route: RouteId, max_bytes: usize) {
        let route = &mut self.routes[route as usize];
        route.up = true;
        route.max_bytes = max_bytes;
    }

    /// Takes the partitions that were blocked by the stream's in-flight limit. Call after receiving
    /// responses.
    pub(crate) fn take_throttled(&mut self, route: RouteId) -> Vec<SlotId> {
        std::mem::take(&mut self.routes[route as usize].throttled)
    }

    /// Stops sending on the stream. Responses may still arrive.
    pub(crate) fn route_draining(&mut self, route: RouteId) {
        self.routes[route as usize].up = false;
    }

    /// Handles a stream failure, which loses all outstanding responses. Affects all partitions.
    pub(crate) fn route_down(&mut self, route: RouteId, error: &str) {
        self.routes[route as usize].up = false;
        for slot in &mut self.slots {
            if mark_for_resend(slot, &mut self.routes[route as usize], route) {
                slot.last_error.clear();
                slot.last_error.push_str(error);
            }
        }
        self.routes[route as usize].outstanding = Outstanding::default();
    }

    /// Handles a successful `InitProducer` response. Affects all partitions.
    pub(crate) fn epoch_granted(&mut self, epoch: Epoch) {
        self.init_pending = false;
        self.needs_new_id = false;
        self.epoch = Some(epoch);
    }

    /// Starts a transaction. Affects all partitions.
    pub(crate) fn begin_epoch(&mut self, epoch: Epoch, out: &mut Vec<Action<B>>) {
        for id in 0..self.slots.len() {
            while let Some(in_flight) = self.slots[id].window.pop_front() {
                if let BatchState::Awaiting(route) = in_flight.state {
                    self.routes[route as usize]
                        .outstanding
                        .remove(&in_flight.queued.batch);
                }
                self.complete(in_flight.queued.batch, Err(Error::TransactionAborted), out);
            }
            self.fail_pending(id as SlotId, &Error::TransactionAborted, out);
        }
        self.epoch_granted(epoch);
    }

    /// Handles an `InitProducer` error. `new_id` abandons the current ID, and `fatal` fails all
    /// pending batches.
    pub(crate) fn epoch_rejected(
        &mut self,
        new_id: bool,
        fatal: Option<&Error>,
        out: &mut Vec<Action<B>>,
    ) {
        self.init_pending = false;
        self.needs_new_id |= new_id;
        let Some(error) = fatal else { return };
        for slot in 0..self.slots.len() {
            self.fail_pending(slot as SlotId, error, out);
        }
    }

    /// Fails the pending and rejected batches of a deleted topic. In-flight batches wait for their
    /// responses.
    pub(crate) fn fail_deleted_topic(
        &mut self,
        slot: SlotId,
        error: &Error,
        out: &mut Vec<Action<B>>,
    ) {
        self.slots[slot as usize].topic_deleted = true;
        if self.slots[slot as usize].epoch.is_some() && !self.config.transactional {
            // If the topic exists after all, its partitions are registered again and restart at
            // sequence 0, which requires a fresh producer ID.
            self.epoch = None;
        }
        let denied = |in_flight: &InFlight<B>| matches!(&in_flight.state, BatchState::Resend(Some(error)) if is_not_found(error));
        while let Some(at) = self.slots[slot as usize].window.iter().position(denied) {
            let slot = &mut self.slots[slot as usize];
            slot.broken = self.config.idempotent;
            let Some(in_flight) = slot.window.remove(at) else {
                break;
            };
            self.complete(in_flight.queued.batch, Err(error.clone()), out);
        }
        self.fail_pending(slot, error, out);
    }

    /// Fails the batches of a partition whose leader cannot be reached without a new login.
    pub(crate) fn fail_stranded(
        &mut self,
        id: SlotId,
        error: &Error,
        now: Instant,
        out: &mut Vec<Action<B>>,
    ) {
        let is_awaited = |one: &InFlight<B>| matches!(one.state, BatchState::Awaiting(_));
        if !self.is_waiting_for_leader(id) || self.slots[id as usize].window.iter().any(is_awaited)
        {
            return;
        }
        while let Some(in_flight) = self.slots[id as usize].window.pop_front() {
            self.slots[id as usize].broken = self.config.idempotent;
            let outcome_unknown = in_flight.is_outcome_unknown();
            let Queued {
                batch,
                deadline,
                timeout,
            } = in_flight.queued;
            // The broker's error would claim that the records were not written.
            let error = match outcome_unknown {
                true => Error::DeliveryTimeout {
                    outcome_unknown: true,
                    after: timeout.saturating_sub(deadline.saturating_duration_since(now)),
                    last: error.to_string(),
                },
                false => error.clone(),
            };
            self.complete(batch, Err(error), out);
        }
        self.fail_pending(id, error, out);
    }

    /// Fails the partition's batches that have no sequence number yet.
    fn fail_pending(&mut self, slot: SlotId, error: &Error, out: &mut Vec<Action<B>>) {
        while let Some(queued) = self.slots[slot as usize].pending.pop_front() {
            self.complete(queued.batch, Err(error.clone()), out);
        }
    }

    /// Handles a response. Returns the index of the batch's partition, or `None` if the attempt is
    /// obsolete.
    pub(crate) fn on_response(
        &mut self,
        correlation_id: u64,
        response: Result<BatchAck, ApiError>,
        now: Instant,
        out: &mut Vec<Action<B>>,
    ) -> Option<SlotId> {
        let id = (correlation_id >> 32) as SlotId;
        let slot = self.slots.get_mut(id as usize)?;
        let at = slot.window.iter().position(|in_flight| {
            in_flight.correlation_id == correlation_id
                && matches!(in_flight.state, BatchState::Awaiting(_))
        })?;
        if let BatchState::Awaiting(route) = slot.window[at].state {
            let route = &mut self.routes[route as usize];
            route.outstanding.remove(&slot.window[at].queued.batch);
        }
        let error = match response {
            Ok(ack) => {
                slot.backoff.reset();
                slot.last_error.clear();
                let in_flight = slot.window.remove(at)?;
                self.complete(in_flight.queued.batch, Ok(ack), out);
                return Some(id);
            }
            Err(error) => error,
        };
        let sequence = self.config.idempotent && is_sequence_error(&error);
        let blames_record = matches!(
            error.reason,
            Some(Reason::RecordTooLarge | Reason::InvalidArgument)
        );
        if blames_record && slot.split_batch(at, &error) {
            self.batches += 1;
            return Some(id);
        }
        let is_transient = is_retriable(&error) || (is_not_found(&error) && !slot.topic_deleted);
        if !sequence && !is_transient {
            let in_flight = slot.window.remove(at)?;
            // The batch may leave a sequence gap (rule 6), unless it is known to be written.
            slot.broken |=
                self.config.idempotent && error.reason != Some(Reason::DuplicateSequence);
            let is_written = error.reason == Some(Reason::DuplicateSequence);
            let error = match in_flight.possibly_written && !is_written {
                true => Error::OutcomeUnknown {
                    message: format!(
                        "a batch got no response and its retry was rejected ({error})"
                    ),
                },
                false => error.into(),
            };
            self.complete(in_flight.queued.batch, Err(error), out);
            return Some(id);
        }
        // A sequence error usually follows an earlier rejection, so keep the root cause.
        if !sequence || slot.last_error.is_empty() {
            slot.last_error = error.to_string();
        }
        if !sequence {
            let pause = slot
                .backoff
                .next_nominal_delay()
                .max(error.retry_after.unwrap_or_default());
            slot.retry_at = Some(now + pause);
            let is_elsewhere = matches!(
                error.reason,
                Some(Reason::NotLeader | Reason::NoLeader | Reason::Draining)
            );
            if is_elsewhere || is_not_found(&error) {
                out.push(Action::Locate { slot: id });
            }
        }
        slot.window[at].possibly_written |= !is_definitely_unwritten(&error);
        slot.window[at].state = BatchState::Resend(Some(error));
        Some(id)
    }

    /// Performs all due work for one partition.
    pub(crate) fn service(&mut self, slot: SlotId, now: Instant, out: &mut Vec<Action<B>>) {
        self.expire(slot, now, out);
        self.handle_sequence_error(slot, now, out);
        self.renew_epoch(slot, out);
        self.send(slot, now, out);
    }

    /// Fails batches whose deadline has passed (rules 4 and 5).
    fn expire(&mut self, id: SlotId, now: Instant, out: &mut Vec<Action<B>>) {
        let slot = &mut self.slots[id as usize];
        let mut expired = Vec::new();
        // Timeouts differ per batch, so a later batch may expire first.
        let late = |in_flight: &InFlight<B>| in_flight.queued.deadline <= now;
        while let Some(at) = slot.window.iter().position(late) {
            let Some(in_flight) = slot.window.remove(at) else {
                break;
            };
            if let BatchState::Awaiting(route) = in_flight.state {
                self.routes[route as usize]
                    .outstanding
                    .remove(&in_flight.queued.batch);
            }
            let outcome_unknown = in_flight.is_outcome_unknown();
            slot.broken = self.config.idempotent;
            expired.push((in_flight.queued, outcome_unknown));
        }
        let late = |queued: &Queued<B>| queued.deadline <= now;
        while let Some(at) = slot.pending.iter().position(late) {
            let Some(queued) = slot.pending.remove(at) else {
                break;
            };
            expired.push((queued, false));
        }
        let mut last = slot.last_error.clone();
        if last.is_empty() && !expired.is_empty() {
            let reached = slot.route.map(|route| self.routes[route as usize].up);
            last = match (reached, self.config.idempotent && slot.epoch.is_none()) {
                (None, _) => "no leader of the partition is known",
                (Some(false), _) => {
                    "the partition's leader is unreachable at its advertised address"
                }
                (Some(true), true) => "no broker has assigned a producer ID",
                (Some(true), false) => "the partition's leader has not responded",
            }
            .to_owned();
        }
        for (queued, outcome_unknown) in expired {
            let error = Error::DeliveryTimeout {
                outcome_unknown,
                after: queued.timeout,
                last: last.clone(),
            };
            self.complete(queued.batch, Err(error), out);
        }
    }

    /// Abandons a partition's in-flight batches if the first was rejected with a sequence error
    /// (rule 7).
    fn handle_sequence_error(&mut self, id: SlotId, now: Instant, out: &mut Vec<Action<B>>) {
        let slot = &mut self.slots[id as usize];
        let Some(BatchState::Resend(Some(error))) =
            slot.window.front().map(|in_flight| &in_flight.state)
        else {
            return;
        };
        let awaiting = slot
            .window
            .iter()
            .any(|in_flight| matches!(in_flight.state, BatchState::Awaiting(_)));
        if awaiting || !self.config.idempotent || !is_sequence_error(error) {
            return;
        }
        if error.reason != Some(Reason::OutOfOrderSequence) && slot.epoch == self.epoch {
            self.needs_new_id = true;
        }
        let message = error.to_string();
        slot.broken = true;
        slot.retry_at = Some(now + slot.backoff.next_nominal_delay());
        let mut failed = Vec::new();
        while let Some(in_flight) = slot.window.pop_back() {
            if in_flight.possibly_written {
                failed.push(in_flight.queued.batch);
            } else {
                slot.pending.push_front(in_flight.queued);
            }
        }
        for batch in failed.into_iter().rev() {
            let message = format!(
                "a batch got no response and its retry was rejected with a sequence error ({message})"
            );
            self.complete(batch, Err(Error::OutcomeUnknown { message }), out);
        }
    }

    /// Moves a partition with no in-flight batches to a new epoch if necessary (rule 8).
    fn renew_epoch(&mut self, id: SlotId, out: &mut Vec<Action<B>>) {
        let slot = &mut self.slots[id as usize];
        if !self.config.idempotent || !slot.window.is_empty() || slot.pending.is_empty() {
            return;
        }
        if self.epoch.is_some() && slot.epoch != self.epoch {
            slot.epoch = self.epoch;
            slot.next_sequence = 0;
            slot.broken = false;
        } else if self.config.transactional {
            if slot.broken {
                self.fail_pending(id, &Error::TransactionAborted, out);
            }
        } else if (slot.broken || self.epoch.is_none()) && !self.init_pending {
            self.init_pending = true;
            let bump = self.epoch.filter(|_| !self.needs_new_id);
            out.push(Action::InitProducer { bump });
        }
    }

    /// Sends and retries the partition's batches (rules 1 to 3).
    fn send(&mut self, id: SlotId, now: Instant, out: &mut Vec<Action<B>>) {
        let slot = &mut self.slots[id as usize];
        let resend = slot
            .window
            .iter()
            .any(|in_flight| matches!(in_flight.state, BatchState::Resend(_)));
        let awaiting = slot
            .window
            .iter()
            .any(|in_flight| matches!(in_flight.state, BatchState::Awaiting(_)));
        let nothing = slot.pending.is_empty() && !resend;
        if nothing || (resend && awaiting) || slot.retry_at.is_some_and(|at| at > now) {
            return;
        }
        slot.retry_at = None;
        let Some(route) = slot.route else {
            out.push(Action::Locate { slot: id });
            return;
        };
        let state = &mut self.routes[route as usize];
        if !state.up {
            out.push(Action::Connect { route });
            return;
        }
        let attempt = |attempts: &mut u32| {
            *attempts = attempts.wrapping_add(1);
            u64::from(id) << 32 | u64::from(*attempts)
        };
        if resend {
            // Splitting batches can push the window over the in-flight limit. The excess batches
            // are sent once the earlier ones get responses.
            for in_flight in slot.window.iter_mut().take(self.config.max_in_flight) {
                in_flight.correlation_id = attempt(&mut self.attempts);
                in_flight.state = BatchState::Awaiting(route);
                state.outstanding.add(&in_flight.queued.batch);
                out.push(Action::Send {
                    route,
                    correlation_id: in_flight.correlation_id,
                    wire: in_flight.queued.batch.wire(),
                });
            }
        }
        let elsewhere = |in_flight: &InFlight<B>| !matches!(in_flight.state, BatchState::Awaiting(at) if at == route);
        if slot.window.iter().any(elsewhere) || slot.broken {
            return;
        }
        if self.config.idempotent && (self.epoch.is_none() || slot.epoch != self.epoch) {
            return;
        }
        while slot.window.len() < self.config.max_in_flight {
            let Some(next) = slot.pending.front() else {
                return;
            };
            let bytes = next.batch.bytes();
            if state.outstanding.bytes > 0 && state.outstanding.bytes + bytes > state.max_bytes {
                if !state.throttled.contains(&id) {
                    state.throttled.push(id);
                }
                return;
            }
            let Some(mut queued) = slot.pending.pop_front() else {
                return;
            };
            let stamp = slot
                .epoch
                .filter(|_| self.config.idempotent)
                .map(|epoch| ProducerStamp {
                    id: epoch.producer_id,
                    epoch: epoch.epoch,
                    base_sequence: slot.next_sequence,
                });
            if let Err(error) = queued.batch.seal(stamp) {
                self.batches -= 1;
                out.push(Action::Complete {
                    batch: queued.batch,
                    outcome: Err(error),
                });
                continue;
            }
            slot.next_sequence = sequence_after(slot.next_sequence, queued.batch.records());
            let correlation_id = attempt(&mut self.attempts);
            state.outstanding.add(&queued.batch);
            out.push(Action::Send {
                route,
                correlation_id,
                wire: queued.batch.wire(),
            });
            slot.window.push_back(InFlight {
                queued,
                correlation_id,
                state: BatchState::Awaiting(route),
                possibly_written: false,
            });
        }
    }

    fn complete(&mut self, batch: B, outcome: Result<BatchAck>, out: &mut Vec<Action<B>>) {
        self.batches -= 1;
        out.push(Action::Complete { batch, outcome });
    }
}

impl<B: Payload> Slot<B> {
    /// Rule 6: splits a rejected batch if possible.
    fn split_batch(&mut self, at: usize, error: &ApiError) -> bool {
        let in_flight = &mut self.window[at];
        if in_flight.possibly_written {
            return false;
        }
        let Some(second) = in_flight.queued.batch.split() else {
            return false;
        };
        in_flight.state = BatchState::Resend(Some(error.clone()));
        let second = InFlight {
            queued: Queued {
                batch: second,
                deadline: in_flight.queued.deadline,
                timeout: in_flight.queued.timeout,
            },
            correlation_id: in_flight.correlation_id,
            state: BatchState::Resend(Some(error.clone())),
            possibly_written: false,
        };
        self.window.insert(at + 1, second);
        self.last_error = error.to_string();
        true
    }
}

/// Marks the partition's in-flight batches on this stream for resending (rule 2). Returns whether
/// there were any.
fn mark_for_resend<B: Payload>(slot: &mut Slot<B>, route: &mut Route, id: RouteId) -> bool {
    let mut lost = false;
    for in_flight in &mut slot.window {
        if matches!(in_flight.state, BatchState::Awaiting(at) if at == id) {
            route.outstanding.remove(&in_flight.queued.batch);
            in_flight.state = BatchState::Resend(None);
            in_flight.possibly_written = true;
            lost = true;
        }
    }
    lost
}
