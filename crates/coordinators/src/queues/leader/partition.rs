//! A share partition, as its workers use it. Nothing here waits for I/O.
//!
//! Waiting workers are woken one at a time, in the order in which they arrived. Each wakes the next
//! if records remain, so an append does not wake every worker.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use timberline_base::lifecycle::Phase;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_record::IndexedBatch;
use timberline_replication::partition::{Partition, TopicHandle};
use timberline_runtime::sync::Mutex;
use timberline_state::machine::Now;
use timberline_state::queues::delivery::{
    Acquired, Attempt, Delivery, Fetch, FinalAttempts, Found, Holdings, Log, Parting, WorkerId,
};
use timberline_state::queues::settings::QueueSettings;
use tokio::sync::{Notify, watch};

use super::cache::Cache;
use crate::coordinator::{Host, leads, now};

/// How long an acknowledgement waits for its commit. Kafka clients abandon a fetch five seconds
/// after its wait, and their other requests are queued behind it.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a `Receive` call counts as a worker after its end.
const RECEIVER_TIME: Duration = Duration::from_secs(5);

/// The error for operations that were pending when the state was dropped.
pub(super) fn reloaded() -> ApiError {
    let message = "the queue's state was reloaded; the outcome is unknown";
    ApiError::new(Reason::Timeout, message)
}

/// Where a record is read from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Local,
    Store,
}

struct Attached {
    /// Describes the worker to operators.
    name: Arc<str>,
    is_native: bool,
    /// The worker gets records after this many synchronizations. The queue may have been reset
    /// while it had no workers, which only the coordinator knows.
    synchronization: u64,
    is_waiting: bool,
    waker: Arc<Notify>,
}

/// The mutable state.
pub(super) struct Inner {
    /// A placeholder until `is_loaded`.
    pub(super) delivery: Delivery,
    pub(super) is_loaded: bool,
    has_ended: bool,
    /// Whether the locks are stored for the next leader.
    pub(super) has_handed_over: bool,
    pub(super) cache: Cache,
    workers: HashMap<WorkerId, Attached>,
    /// When a worker last left with its locks, as each `Receive` call does.
    received_at: Option<std::time::Instant>,
    waiting: VecDeque<WorkerId>,
    /// The numbers of exchanges with the coordinator that are requested, begun and completed.
    pub(super) requested: u64,
    pub(super) begun: u64,
    pub(super) completed: u64,
    /// The offset that delivery waits for, and the next offset to read from each [`Source`].
    needed: Option<i64>,
    pub(super) to_read: [Option<i64>; 2],
    /// When the task's timer fires.
    pub(super) timer_ms: u64,
    pub(super) broker_lacks_memory: bool,
    pub(super) read_problems: [Option<String>; 2],
    pub(super) copy_problem: Option<String>,
}

impl Inner {
    /// `None` without workers, and otherwise whether any of them is not a Kafka client.
    pub(super) fn has_native_worker(&self) -> Option<bool> {
        let natives = self.workers.values().map(|worker| worker.is_native);
        natives.max()
    }

    pub(super) fn kafka_workers(&self) -> impl Iterator<Item = WorkerId> {
        let workers = self.workers.iter().filter(|(_, worker)| !worker.is_native);
        workers.map(|(id, _)| *id)
    }

    pub(super) fn name_of(&self, worker: WorkerId) -> Option<&str> {
        Some(&self.workers.get(&worker)?.name)
    }

    pub(super) fn install(&mut self, mut delivery: Delivery) {
        delivery.is_paused = self.delivery.is_paused;
        self.workers
            .keys()
            .for_each(|worker| delivery.attach(*worker));
        (self.delivery, self.is_loaded) = (delivery, true);
    }

    pub(super) fn status(&self) -> pb::LeaderStatus {
        let natives = self.workers.values().filter(|worker| worker.is_native);
        let problem = self
            .read_problems
            .iter()
            .flatten()
            .chain(&self.copy_problem)
            .next();
        let has_received = self
            .received_at
            .is_some_and(|at| at.elapsed() < RECEIVER_TIME);
        pb::LeaderStatus {
            workers: (self.workers.len() as i32).max(has_received.into()),
            native_workers: natives.count() as i32,
            locked: self.delivery.locked(),
            limit: self
                .delivery
                .limit()
                .map_or("", |limit| limit.name())
                .to_owned(),
            problem: problem.cloned().unwrap_or_default(),
            copy_failed: self.copy_problem.is_some()
                && self.read_problems.iter().all(Option::is_none),
            blocking_offset: self.delivery.blocking_offset(),
        }
    }

    /// Ends the share partition if it is idle, atomically with respect to new workers.
    pub(super) fn end_if_idle(&mut self) -> bool {
        self.has_ended |= self.is_idle();
        self.has_ended
    }

    pub(super) fn is_idle(&self) -> bool {
        self.workers.is_empty() && self.delivery.is_idle()
    }

    /// Requests an exchange with the coordinator, and returns its number.
    fn request_synchronization(&mut self) -> u64 {
        self.requested = self.begun + 1;
        self.requested
    }

    fn is_admitted(&self, worker: WorkerId) -> bool {
        let attached = self.workers.get(&worker);
        attached.is_some_and(|attached| attached.synchronization <= self.completed)
    }

    fn wake_one(&mut self) {
        let next = self
            .delivery
            .next_ready(0)
            .filter(|_| !self.waiting.is_empty());
        if !next.is_some_and(|next| matches!(self.cache.find(next), Found::Records(_))) {
            return;
        }
        let is_eligible =
            |worker: &WorkerId| self.delivery.allowance(*worker) > 0 && self.is_admitted(*worker);
        let index = self.waiting.iter().position(is_eligible);
        let woken = index.and_then(|index| self.waiting.remove(index));
        if let Some(worker) = woken.and_then(|worker| self.workers.get_mut(&worker)) {
            worker.is_waiting = false;
            worker.waker.notify_one();
        }
    }

    fn stop_waiting(&mut self, worker: WorkerId) {
        let attached = self.workers.get_mut(&worker);
        if attached.is_some_and(|attached| std::mem::take(&mut attached.is_waiting)) {
            self.waiting.retain(|other| *other != worker);
        }
    }
}

/// The progress that callers wait for.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) committed: u64,
    pub(super) synchronized: u64,
    ended: Option<ApiError>,
}

/// A condition that the coordinator must fulfil.
#[must_use]
pub struct Commit {
    progress: watch::Receiver<Progress>,
    committed: u64,
    synchronized: u64,
}

impl Commit {
    /// Waits for the commit.
    ///
    /// # Errors
    /// `TIMEOUT` or `NOT_LEADER`. The change may still commit.
    pub async fn wait(mut self) -> Result<(), ApiError> {
        let (committed, synchronized) = (self.committed, self.synchronized);
        let is_done = |at: &Progress| at.committed >= committed && at.synchronized >= synchronized;
        let reached = self
            .progress
            .wait_for(|at| is_done(at) || at.ended.is_some());
        match tokio::time::timeout(COMMIT_TIMEOUT, reached).await {
            Ok(Ok(at)) if is_done(&at) => Ok(()),
            Ok(Ok(at)) => Err(at.ended.clone().unwrap_or_else(reloaded)),
            Ok(Err(_)) => Err(reloaded()),
            Err(_) => {
                let message = "the queue's coordinator has not responded; the outcome is unknown";
                Err(ApiError::new(Reason::Timeout, message))
            }
        }
    }
}

/// What a worker's response still has room for.
pub struct Demand {
    pub fetch: Fetch,
    pub max_bytes: usize,
    /// Whether the response is still empty, so that one record of any size may be added.
    pub is_empty: bool,
}

/// Records that were locked for a worker.
#[derive(Default)]
pub struct Locked {
    pub ranges: Vec<Acquired>,
    /// The batches that have the records, each with their offsets.
    pub batches: Vec<(Arc<IndexedBatch>, Vec<Range<i64>>)>,
    pub bytes: usize,
    pub settings: Option<Arc<QueueSettings>>,
}

/// The result of a [`Demand`].
#[derive(Default)]
pub struct Supply {
    pub locked: Locked,
    /// See `Acquisition::final_attempt`.
    pub final_attempt: Option<Attempt>,
    /// Records are ready that this fetch may not take. The worker is then not woken.
    pub is_held_back: bool,
    /// Records may be available after a read that is in progress.
    pub is_loading: bool,
}

/// One group's view of a partition that this broker leads in `term`.
pub struct SharePartition {
    pub(super) host: Arc<Host>,
    pub(super) group: Arc<str>,
    pub topic: Arc<TopicHandle>,
    pub(super) partition: Arc<Partition>,
    pub(super) term: u64,
    pub(super) inner: Mutex<Inner>,
    pub(super) progress: watch::Sender<Progress>,
    /// Wake the parts of the task.
    pub(super) writer: Notify,
    pub(super) readers: [Notify; 2],
    pub(super) forwarder: Notify,
    pub(super) timer: Notify,
}

impl SharePartition {
    pub(super) fn new(
        host: &Arc<Host>,
        group: &Arc<str>,
        topic: &Arc<TopicHandle>,
        partition: Arc<Partition>,
        is_paused: bool,
    ) -> Arc<SharePartition> {
        let mut inner = Inner {
            delivery: Delivery::new(Arc::default(), 0),
            is_loaded: false,
            has_ended: false,
            has_handed_over: false,
            cache: Cache::default(),
            workers: HashMap::new(),
            received_at: None,
            waiting: VecDeque::new(),
            requested: 0,
            begun: 0,
            completed: 0,
            needed: None,
            to_read: [None; 2],
            timer_ms: 0,
            broker_lacks_memory: false,
            read_problems: Default::default(),
            copy_problem: None,
        };
        inner.delivery.is_paused = is_paused;
        Arc::new(SharePartition {
            host: Arc::clone(host),
            group: Arc::clone(group),
            topic: Arc::clone(topic),
            term: partition.leader_state().term,
            partition,
            inner: Mutex::new(inner),
            progress: watch::Sender::default(),
            writer: Notify::new(),
            readers: Default::default(),
            forwarder: Notify::new(),
            timer: Notify::new(),
        })
    }

    /// Whether workers may still use this share partition. If not, they open it again.
    pub fn is_current(&self) -> bool {
        leads(&self.partition, self.term) && !self.inner.lock().has_ended
    }

    pub(super) fn end(&self, reason: ApiError) {
        let mut inner = self.inner.lock();
        (inner.has_ended, inner.is_loaded) = (true, false);
        inner.delivery = Delivery::new(Arc::default(), 0);
        inner.cache.clear();
        inner.waiting.clear();
        (inner.workers.values()).for_each(|worker| worker.waker.notify_one());
        self.progress.send_modify(|at| at.ended = Some(reason));
    }

    /// The retained offsets that the group may read.
    pub(super) fn bounds(&self, delivery: &Delivery) -> Range<i64> {
        self.partition.ends().log_start
            ..self
                .partition
                .readable_end(&self.topic, delivery.settings().read_committed)
    }

    /// Changes the state, and then wakes whoever has work to do.
    pub(super) fn edit<T>(&self, edit: impl FnOnce(&mut Inner, Now) -> T) -> T {
        let now = now(&self.host);
        let inner = &mut *self.inner.lock();
        let result = edit(inner, now);
        if !inner.is_loaded {
            return result;
        }
        self.advance(inner, now);
        inner.wake_one();
        let (delivery, has_workers) = (&inner.delivery, !inner.workers.is_empty());
        // Even without workers the next offset is read, because a marker there is finished.
        let ahead = || {
            has_workers
                .then(|| inner.cache.read_ahead(delivery))
                .flatten()
        };
        let next = inner.needed.or_else(ahead);
        let evicted = next.filter(|offset| *offset < self.partition.log.segments().local_start());
        let local = next.filter(|_| evicted.is_none());
        inner.to_read = [local, delivery.first_postponed().or(evicted)];
        for (is_due, part) in [
            (
                delivery.has_write() || inner.requested > inner.begun,
                &self.writer,
            ),
            (inner.to_read[0].is_some(), &self.readers[0]),
            (inner.to_read[1].is_some(), &self.readers[1]),
            (delivery.has_dead_letter_step(), &self.forwarder),
            (delivery.deadline_ms() < inner.timer_ms, &self.timer),
        ] {
            if is_due {
                part.notify_one();
            }
        }
        result
    }

    fn advance(&self, inner: &mut Inner, now: Now) {
        let bounds = self.bounds(&inner.delivery);
        let needed = inner.delivery.advance(now, bounds.clone(), &inner.cache);
        inner.needed = needed.filter(|offset| bounds.contains(offset));
    }

    /// Adds a worker. Returns false if the share partition has ended. `waker` is notified when a
    /// waiting worker should try again, and when the share partition ends.
    pub fn attach(
        &self,
        (worker, name): (WorkerId, &Arc<str>),
        is_native: bool,
        waker: &Arc<Notify>,
    ) -> bool {
        self.edit(|inner, _| {
            let attached = Attached {
                name: Arc::clone(name),
                is_native,
                synchronization: inner.request_synchronization(),
                is_waiting: false,
                waker: Arc::clone(waker),
            };
            inner.workers.insert(worker, attached);
            inner.delivery.attach(worker);
            !inner.has_ended
        })
    }

    /// Removes a worker. The result resolves when the coordinator knows.
    pub fn detach(&self, worker: WorkerId, mut parting: Parting) -> Commit {
        // A broker that stops ends the connections, so the attempts have not failed. Nor have those
        // at a former leader.
        let is_stopping = self.host.controller.lifecycle.phase() >= Phase::Draining;
        if parting == Parting::Disconnected && is_stopping || !self.is_current() {
            parting = Parting::KeepsLocks;
        }
        self.edit(|inner, now| {
            inner.stop_waiting(worker);
            inner.workers.remove(&worker);
            if parting == Parting::KeepsLocks {
                inner.received_at = Some(std::time::Instant::now());
            }
            inner.delivery.detach(now, worker, parting);
            self.commit(inner.delivery.barrier(), inner.request_synchronization())
        })
    }

    fn commit(&self, committed: u64, synchronized: u64) -> Commit {
        Commit {
            progress: self.progress.subscribe(),
            committed,
            synchronized,
        }
    }

    /// Waits until the state is loaded, and the coordinator has confirmed that it is current.
    ///
    /// # Errors
    /// See [`Commit::wait`].
    pub async fn synchronize(&self) -> Result<(), ApiError> {
        let number = self.edit(|inner, _| inner.request_synchronization());
        self.commit(0, number).wait().await
    }

    pub fn number(&self) -> i32 {
        self.partition.number
    }

    pub fn is_loaded(&self) -> bool {
        self.inner.lock().is_loaded
    }

    /// Changes the delivery state. The result is final once the commit resolves.
    ///
    /// # Errors
    /// `NO_LEADER` if the state is not loaded.
    pub fn change<T>(
        &self,
        change: impl FnOnce(&mut Delivery, Now) -> T,
    ) -> Result<(T, Commit), ApiError> {
        self.edit(|inner, now| {
            if !inner.is_loaded {
                return Err(ApiError::new(
                    Reason::NoLeader,
                    "the partition's leader changed",
                ));
            }
            let result = change(&mut inner.delivery, now);
            Ok((result, self.commit(inner.delivery.barrier(), 0)))
        })
    }

    pub fn holdings(&self, worker: WorkerId) -> Holdings {
        self.inner.lock().delivery.holdings(worker)
    }

    /// See [`Delivery::end_isolation`].
    pub(crate) fn end_isolation(&self, worker: WorkerId) {
        self.inner.lock().delivery.end_isolation(worker);
    }

    /// Whether a record is ready for one of these kinds of attempts.
    pub fn has_ready(&self, kinds: &[Attempt]) -> bool {
        let inner = self.inner.lock();
        !inner.delivery.is_paused
            && inner
                .delivery
                .fronts()
                .any(|(kind, _)| kinds.contains(&kind))
    }

    /// Locks records for an attached worker, or adds the worker to those that wait.
    pub fn take(&self, demand: &Demand) -> Supply {
        let worker = demand.fetch.worker;
        self.edit(|inner, now| {
            let mut supply = Supply::default();
            let is_admitted = inner.is_loaded && inner.is_admitted(worker);
            if is_admitted {
                self.advance(inner, now);
                supply = acquire(inner, now, demand);
            }
            supply.is_loading = !is_admitted || inner.needed.is_some();
            let is_selective = demand.fetch.final_attempts != FinalAttempts::Stop;
            supply.is_held_back = supply.final_attempt.is_some()
                || is_selective && inner.delivery.next_ready(0).is_some();
            if !supply.locked.ranges.is_empty() || supply.is_held_back {
                inner.stop_waiting(worker);
            } else if let Some(attached) = inner.workers.get_mut(&worker)
                && !std::mem::replace(&mut attached.is_waiting, true)
            {
                inner.waiting.push_back(worker);
            }
            supply
        })
    }

    /// Ends a worker's wait. If the worker was woken, another takes its place.
    pub fn stop_waiting(&self, worker: WorkerId) {
        let mut inner = self.inner.lock();
        inner.stop_waiting(worker);
        inner.wake_one();
    }
}

/// Locks only records that fit into the response.
fn acquire(inner: &mut Inner, now: Now, demand: &Demand) -> Supply {
    let (mut locked, cache) = (Locked::default(), &inner.cache);
    let admit = |offsets: Range<i64>| {
        let Some(batch) = cache.batch(offsets.start) else {
            return offsets.start;
        };
        let is_first = demand.is_empty && locked.batches.is_empty();
        let room = demand.max_bytes.saturating_sub(locked.bytes);
        let (end, bytes) = batch.fit(offsets.clone(), room, is_first);
        locked.bytes += bytes;
        let base_offset = batch.header().base_offset;
        match locked.batches.last_mut() {
            _ if end == offsets.start => {}
            Some((last, ranges)) if last.header().base_offset == base_offset => {
                ranges.push(offsets.start..end);
            }
            _ => locked
                .batches
                .push((Arc::clone(batch), Vec::from_iter(Some(offsets.start..end)))),
        }
        end
    };
    let acquisition = inner.delivery.acquire(now, demand.fetch, cache, admit);
    locked.settings = Some(Arc::clone(inner.delivery.settings()));
    locked.ranges = acquisition.ranges;
    Supply {
        locked,
        final_attempt: acquisition.final_attempt,
        ..Supply::default()
    }
}
