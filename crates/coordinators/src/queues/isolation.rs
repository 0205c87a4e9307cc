//! Gives a worker a final attempt and nothing else, on any number of brokers.
//!
//! Clients merge the records of all brokers. The broker that has the final attempt therefore reserves
//! the worker at every broker, which then delivers nothing to it. Once no broker reports that it
//! holds records, the attempt is isolated, and an interruption is attributed to its record.
//!
//! Isolation must not hold back other records for long. A busy worker gets a final attempt together
//! with others, and only a record whose final attempt was interrupted insists on an idle worker.
//!
//! Changing the member's assignment instead would take heartbeats, and not reach gRPC workers.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use timberline_peer::calls;
use timberline_proto::internal as pb;
use timberline_runtime::sync::{Mutex, MutexGuard};
use timberline_state::queues::delivery::{Attempt, FinalAttempts, WorkerId};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::leader::{SharePartition, SharePartitions};
use crate::coordinator::now;

/// How long other records wait for a worker's final attempts, and how long a final attempt waits for
/// a Kafka client's other records.
const ORDINARY_WAIT: Duration = Duration::from_secs(1);
/// The first and the longest wait of a suspect record for a busy worker. The wait doubles after each
/// failure, and the worker then gets other records for several times as long.
const SUSPECT_WAIT: (Duration, Duration) = (Duration::from_secs(5), Duration::from_mins(5));
const REST_FACTOR: u32 = 4;
/// A broker stops asking for a worker that has not fetched from it for this long.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// A reservation ends unless it is renewed, because its broker may have failed.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A broker that does not respond is assumed to deliver nothing.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// These bits of a lock's token are a hash of the worker's ID, by which a later leader recognizes it.
const HOLDER_BITS: u64 = 0xffff << 48;

/// A group and a worker's ID.
type Name = (Arc<str>, Arc<str>);

/// This broker's progress toward an isolated attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Claim {
    #[default]
    None,
    Asking,
    /// Another broker goes first, or the worker is busy.
    Waiting,
    Granted,
    Delivered(Attempt),
}

/// When something was first and last observed.
#[derive(Clone, Copy)]
struct Seen {
    first: Instant,
    last: Instant,
}

/// What one broker knows of a worker. It is locked while records are acquired for the worker.
#[derive(Default)]
pub struct State {
    /// The ID and the end of the reservation, by this or another broker.
    reserved: Option<(u64, Instant)>,
    claim: Claim,
    /// Since when this broker has had a final attempt for the worker, in cluster time, and when the
    /// worker last fetched.
    interest: Option<(i64, Instant)>,
    /// Records that a reservation keeps from the worker.
    backlog: Option<Seen>,
    /// Until then, final attempts are not isolated.
    rest_until: Option<Instant>,
    suspect_wait: Duration,
    /// The share partitions in which the worker may hold records.
    held: HashMap<(WorkerId, Uuid, i32), Weak<SharePartition>>,
}

impl State {
    fn is_reserved(&self) -> bool {
        self.reserved
            .is_some_and(|(_, until)| Instant::now() < until)
    }

    fn is_busy(&mut self) -> bool {
        (self.held).retain(|(worker, ..), share| {
            share
                .upgrade()
                .is_some_and(|share| share.holdings(*worker).records > 0)
        });
        !self.held.is_empty()
    }

    fn has_backlog(&self) -> bool {
        (self.backlog).is_some_and(|seen| {
            seen.first.elapsed() >= ORDINARY_WAIT && seen.last.elapsed() < ORDINARY_WAIT
        })
    }

    fn reserve(&mut self, request: &pb::ReserveWorker) -> pb::WorkerReservation {
        let is_renewal = self.reserved.is_some_and(|(id, _)| id == request.id);
        if request.releases {
            self.reserved.take_if(|_| is_renewal);
            return pb::WorkerReservation::default();
        }
        let is_earlier = |(since_ms, at): (i64, Instant)| {
            since_ms < request.since_ms && at.elapsed() < CLAIM_TIMEOUT
        };
        let has_backlog = self.has_backlog();
        let is_refused = !is_renewal
            && (self.is_reserved() || has_backlog || self.interest.is_some_and(is_earlier));
        if !is_refused {
            self.reserved = Some((request.id, Instant::now() + RESERVATION_TIMEOUT));
        }
        pb::WorkerReservation {
            is_refused,
            is_busy: self.is_busy(),
            has_backlog,
        }
    }

    /// How the worker may fetch now. `None` if it must get nothing.
    pub fn mode(&mut self, is_concurrent: bool) -> Option<FinalAttempts> {
        if let Some((_, at)) = &mut self.interest {
            *at = Instant::now();
        }
        match self.claim {
            Claim::Granted => return Some(FinalAttempts::Isolate),
            Claim::Asking | Claim::Delivered(_) => return None,
            _ if self.is_reserved() => return None,
            _ => {}
        }
        let (has_backlog, is_resting) =
            (self.has_backlog(), self.rest_until > Some(Instant::now()));
        // The records that have waited get this fetch.
        self.backlog
            .take_if(|seen| has_backlog || seen.last.elapsed() >= ORDINARY_WAIT);
        Some(match () {
            () if is_resting || has_backlog && is_concurrent => FinalAttempts::Mix,
            () if has_backlog || self.claim == Claim::Waiting => FinalAttempts::Skip,
            () => FinalAttempts::Stop,
        })
    }

    /// Whether the worker's wait will probably end within a call between brokers.
    pub fn is_about_to_change(&mut self) -> bool {
        self.claim == Claim::Asking || matches!(self.claim, Claim::Delivered(_)) && !self.is_busy()
    }

    /// Notes that a reservation keeps ready records from the worker.
    pub fn record_backlog(&mut self) {
        let last = Instant::now();
        let first = self.backlog.map_or(last, |seen| seen.first);
        self.backlog = Some(Seen { first, last });
    }

    /// Notes that the worker has got records from a share partition.
    pub fn record_delivery(&mut self, worker: WorkerId, share: &Arc<SharePartition>) {
        let key = (worker, share.topic.id, share.number());
        self.held.insert(key, Arc::downgrade(share));
    }

    /// Ends a fetch with [`FinalAttempts::Isolate`], which got this attempt or nothing.
    pub fn use_grant(&mut self, attempt: Option<Attempt>) {
        (self.claim, self.interest) =
            (Claim::Delivered(attempt.unwrap_or(Attempt::Ordinary)), None);
    }
}

/// A worker, with all its sessions or streams on this broker.
pub struct Presence {
    led: Arc<SharePartitions>,
    /// A worker without an ID is unknown to other brokers.
    name: Option<Name>,
    state: Mutex<State>,
    /// Wakes the task of the claim.
    changed: Notify,
}

/// The workers that have an ID.
pub struct Presences {
    led: Arc<SharePartitions>,
    all: Mutex<HashMap<Name, Arc<Presence>>>,
}

impl Presences {
    pub(super) fn new(led: &Arc<SharePartitions>) -> Presences {
        Presences {
            led: Arc::clone(led),
            all: Mutex::default(),
        }
    }

    /// The ID may be empty.
    pub fn of(&self, group: &str, worker: &str) -> Arc<Presence> {
        let name = (!worker.is_empty()).then(|| (group.into(), worker.into()));
        let new = || {
            Arc::new(Presence {
                led: Arc::clone(&self.led),
                name: name.clone(),
                state: Mutex::default(),
                changed: Notify::new(),
            })
        };
        match name.clone() {
            Some(name) => Arc::clone(self.all.lock().entry(name).or_insert_with(new)),
            None => new(),
        }
    }

    /// Handles another broker's request.
    pub fn reserve(&self, request: &pb::ReserveWorker) -> pb::WorkerReservation {
        let presence = self.of(&request.group_id, &request.worker_id);
        presence.reserve_here(request)
    }

    /// Forgets the workers that have left.
    pub(super) fn prune(&self) {
        self.all.lock().retain(|_, presence| {
            let mut state = presence.lock();
            state.is_busy() || state.is_reserved() || Arc::strong_count(presence) > 1
        });
    }
}

/// What a claim is for.
#[derive(Clone, Copy)]
struct Purpose {
    attempt: Attempt,
    is_concurrent: bool,
}

impl Presence {
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn holder_bits(&self) -> u64 {
        (self.name.as_ref()).map_or(0, |(_, worker)| xxh3_64(worker.as_bytes()) & HOLDER_BITS)
    }

    /// A token for new locks. It is never 0.
    pub fn token(&self) -> u64 {
        (rand::random::<u64>() & !HOLDER_BITS).max(1) | self.holder_bits()
    }

    fn reserve_here(&self, request: &pb::ReserveWorker) -> pb::WorkerReservation {
        let mut response = self.lock().reserve(request);
        if let Some((group, _)) = &self.name
            && !(request.releases || response.is_refused || response.is_busy)
        {
            let bits = self.holder_bits();
            response.is_busy =
                (self.led).may_have_inherited(group, |token| token & HOLDER_BITS == bits);
        }
        response
    }

    /// Makes the claim notice at once that its attempt has ended.
    pub fn wake_claim(&self) {
        self.changed.notify_one();
    }

    /// Begins to reserve the worker for a final attempt. `waker` is notified of each step.
    pub fn claim(
        self: &Arc<Self>,
        state: &mut State,
        attempt: Attempt,
        is_concurrent: bool,
        waker: &Arc<Notify>,
    ) {
        let (group, worker) = self.name.clone().unwrap_or_default();
        let since_ms = now(&self.led.coordinators.host).wall_ms;
        (state.claim, state.interest) = (Claim::Asking, Some((since_ms, Instant::now())));
        let request = pb::ReserveWorker {
            group_id: group.to_string(),
            worker_id: worker.to_string(),
            id: rand::random(),
            since_ms,
            releases: false,
        };
        let (presence, waker) = (Arc::clone(self), Arc::clone(waker));
        tokio::spawn(async move {
            let purpose = Purpose {
                attempt,
                is_concurrent,
            };
            if presence.acquire(&request, purpose, &waker).await {
                presence.hold(&request, purpose).await;
            }
            presence.release(&request).await;
            let mut state = presence.lock();
            (state.claim, state.interest) = (Claim::None, None);
            waker.notify_one();
        });
    }

    async fn call_peers(&self, request: &pb::ReserveWorker) -> Vec<pb::WorkerReservation> {
        let topology = &self.led.coordinators.host.controller.topology;
        let Some(peers) = topology.peers().filter(|_| self.name.is_some()) else {
            return Vec::new();
        };
        let others = topology.connected_brokers().into_iter();
        let others = others.filter(|broker| *broker != topology.me());
        let calls =
            others.map(|broker| peers.call(broker, &calls::RESERVE_WORKER, request, CALL_TIMEOUT));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Reserves the worker, or renews that, and combines the responses.
    async fn reserve(&self, request: &pb::ReserveWorker) -> pb::WorkerReservation {
        let mut all = self.reserve_here(request);
        if !all.is_refused {
            for one in self.call_peers(request).await {
                all.is_refused |= one.is_refused;
                all.is_busy |= one.is_busy;
                all.has_backlog |= one.has_backlog;
            }
        }
        all
    }

    async fn release(&self, request: &pb::ReserveWorker) {
        let release = pb::ReserveWorker {
            releases: true,
            ..request.clone()
        };
        if self.lock().reserved.is_some_and(|(id, _)| id == request.id) {
            self.call_peers(&release).await;
            self.lock().reserve(&release);
        }
    }

    /// Returns whether the worker is reserved and idle.
    async fn acquire(&self, request: &pb::ReserveWorker, purpose: Purpose, waker: &Notify) -> bool {
        let wait = match purpose.attempt {
            Attempt::Suspect => self.lock().suspect_wait.max(SUSPECT_WAIT.0),
            _ if purpose.is_concurrent => Duration::ZERO,
            _ => ORDINARY_WAIT,
        };
        let mut busy_since = None;
        loop {
            let response = self.reserve(request).await;
            if response.is_refused {
                self.release(request).await;
            }
            {
                let mut state = self.lock();
                let is_granted = !response.is_refused && !response.is_busy;
                state.claim = if is_granted {
                    Claim::Granted
                } else {
                    Claim::Waiting
                };
                waker.notify_one();
                if is_granted {
                    state.suspect_wait = Duration::ZERO;
                    return true;
                }
                if !response.is_refused
                    && busy_since.get_or_insert_with(Instant::now).elapsed() >= wait
                {
                    let mut rest = ORDINARY_WAIT;
                    if purpose.attempt == Attempt::Suspect {
                        (rest, state.suspect_wait) =
                            (wait * REST_FACTOR, (wait * 2).min(SUSPECT_WAIT.1));
                    }
                    state.rest_until = Some(Instant::now() + rest);
                    return false;
                }
                if state
                    .interest
                    .is_none_or(|(_, at)| at.elapsed() >= CLAIM_TIMEOUT)
                {
                    return false;
                }
            }
            // Brokers that have refused each other must not meet again.
            tokio::time::sleep(POLL_INTERVAL.mul_f64(0.5 + rand::random::<f64>())).await;
        }
    }

    /// Keeps the reservation until the attempt ends, or until a concurrent worker needs other records.
    async fn hold(&self, request: &pb::ReserveWorker, purpose: Purpose) {
        let (granted, mut renewed, mut has_backlog) = (Instant::now(), Instant::now(), false);
        loop {
            let _ = timeout(POLL_INTERVAL, self.changed.notified()).await;
            if renewed.elapsed() >= RENEWAL_INTERVAL {
                (has_backlog, renewed) = (self.reserve(request).await.has_backlog, Instant::now());
            }
            let mut state = self.lock();
            let is_busy = state.is_busy();
            match state.claim {
                Claim::Granted if granted.elapsed() < ORDINARY_WAIT => {}
                Claim::Granted => return state.claim = Claim::Waiting,
                Claim::Delivered(Attempt::Final)
                    if is_busy && has_backlog && purpose.is_concurrent =>
                {
                    for ((worker, ..), share) in &state.held {
                        share
                            .upgrade()
                            .inspect(|share| share.end_isolation(*worker));
                    }
                    return state.rest_until = Some(Instant::now() + ORDINARY_WAIT);
                }
                Claim::Delivered(_) if is_busy => {}
                _ => return,
            }
        }
    }
}
