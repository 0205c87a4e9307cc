//! Decides which records are handled, retried and committed. It takes events and the current time, emits
//! [`Action`]s, and performs no I/O.
//!
//! **Invariants.**
//!
//! 1. Records that must be ordered wait in one queue, and only its first record is handled. That record stays
//!    first during its back-off, and after a cancellation until its task has ended.
//! 2. A partition's commit limit is the offset of its first unfinished record. A record is finished only when
//!    its handler has succeeded or its dead letter is stored.
//! 3. All records from the first unfinished one on count against the buffer, even if they are finished. This
//!    also bounds what is handled again after a crash.
//! 4. A draining partition starts no handler.
//! 5. During an outage, one record is retried at a time, at intervals that grow like a back-off.
//! 6. A redriven record is ordered like any other, but affects neither the commits nor the buffer.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;

use super::evidence::{Attempts, Evidence};
use super::options::{Order, ProcessOptions};
use crate::consumer::ConsumedRecord;
use crate::error::{Error, HandlerError};
use crate::group::types::TopicPartition;

/// The memory for the bookkeeping of a record, and of each of its headers.
const RECORD_OVERHEAD_BYTES: usize = 512;
const HEADER_OVERHEAD_BYTES: usize = 96;
/// The buffer is divided among at most this many partitions. Smaller shares would cause frequent pauses, each
/// of which discards prefetched records.
pub(super) const SHARES_MAX: usize = 32;
/// While this many records wait for a retry, further ones start only with the probes. This limits the load on a
/// failing dependency.
const RETRIES_MAX: usize = 1_000;

/// A record is reported as failing from this attempt on.
const REPORTED_ATTEMPT: u32 = 4;

/// Identifies one delivery of a record. IDs increase in the order of reading.
pub(super) type JobId = u64;

#[derive(Debug)]
pub(super) enum Action {
    /// Call the handler in a task, and report its end.
    Handle(JobId, ConsumedRecord),
    /// Write a dead letter in a task, and report its end.
    WriteDeadLetter(JobId, Failure),
    /// Cancel the job's task, and report its end.
    Cancel(JobId),
    /// Commit no offset above this one. `None` if all records that were read are finished.
    LimitCommits(TopicPartition, Option<i64>),
    Pause(TopicPartition),
    Resume(TopicPartition),
    /// The partition is drained. Its last commit limit is final.
    Released(TopicPartition),
    /// The redriven record at this offset is finished.
    RedriveFinished(TopicPartition, i64),
    /// An attempt has failed during an outage, or the outage is over.
    Wait(Option<Wait>),
    /// One of the records that keep failing has failed again, or is no longer retried.
    Retrying(Option<Wait>),
}

/// An outage of the handler's dependency or the retries of a record, with the latest failure.
#[derive(Clone, Debug)]
pub(super) struct Wait {
    pub(super) since: Instant,
    pub(super) partition: TopicPartition,
    pub(super) offset: i64,
    pub(super) error: HandlerError,
}

/// The pace of retries during an outage.
struct Probing {
    since: Instant,
    probes: u32,
    next: Instant,
    /// How many records that have not failed yet may start, despite [`RETRIES_MAX`]. They find the end of a
    /// run of poison records.
    admitted: usize,
}

/// A record whose last attempt has failed.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) record: ConsumedRecord,
    pub(super) attempts: u32,
    pub(super) error: HandlerError,
}

/// How a job's task has ended.
#[derive(Debug)]
pub(super) enum Outcome {
    Handled,
    DeadLetterWritten,
    HandlerFailed(HandlerError),
    DeadLetterFailed(Error),
    Cancelled,
}

/// An unfinished record.
struct Job {
    record: ConsumedRecord,
    attempts: Attempts,
    state: JobState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobState {
    /// Waits for an earlier record of its queue, or for a free handler.
    Waiting,
    Running,
    BackingOff(Instant),
    /// Its partition is released, but its task has not ended yet.
    Cancelled,
}

#[derive(Default)]
struct Partition {
    /// The records from the first unfinished one on.
    window: VecDeque<WindowEntry>,
    /// The unfinished records that a redrive has returned.
    redriven: BTreeSet<JobId>,
    bytes: usize,
    running: usize,
    state: PartitionState,
}

impl Partition {
    fn jobs(&self) -> impl Iterator<Item = JobId> {
        let read = self.window.iter().map(|entry| entry.job);
        read.chain(self.redriven.iter().copied())
    }
}

struct WindowEntry {
    job: JobId,
    offset: i64,
    bytes: usize,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PartitionState {
    #[default]
    Reading,
    /// The partition has filled its share of the buffer.
    Paused,
    /// Running handlers have until this time.
    Draining(Instant),
}

/// The partition, and with [`Order::Key`] the key.
type QueueKey = (TopicPartition, Option<Bytes>);

pub(super) struct Scheduler {
    options: ProcessOptions,
    /// The partitions from which a record was read.
    partitions: BTreeMap<TopicPartition, Partition>,
    /// The bytes at which a partition is paused.
    share_bytes: usize,
    jobs: BTreeMap<JobId, Box<Job>>,
    next_job: JobId,
    queues: HashMap<QueueKey, VecDeque<JobId>>,
    /// The jobs that wait only for a free handler. The oldest starts first, so that commits advance.
    ready: BTreeSet<JobId>,
    retries: BTreeSet<(Instant, JobId)>,
    evidence: Evidence,
    probing: Option<Probing>,
    /// The record that is reported as failing, and since when.
    reported: Option<(JobId, Instant)>,
    drain_deadlines: BTreeSet<(Instant, TopicPartition)>,
    /// The number of tasks, including cancelled ones.
    running: usize,
    bytes: usize,
    /// Set once the call is to return, with its result so far.
    stopping: Option<Result<(), Error>>,
    actions: VecDeque<Action>,
}

pub(super) fn partition_of(record: &ConsumedRecord) -> TopicPartition {
    TopicPartition::new(record.topic.clone(), record.partition)
}

fn buffered_bytes(record: &ConsumedRecord) -> usize {
    let keys = record.headers.iter().map(|(key, _)| key.len());
    let headers: usize = keys.map(|len| len + HEADER_OVERHEAD_BYTES).sum();
    RECORD_OVERHEAD_BYTES + record.data_bytes() + headers
}

impl Scheduler {
    pub(super) fn new(options: ProcessOptions) -> Scheduler {
        Scheduler {
            share_bytes: options.buffer_bytes,
            options,
            partitions: BTreeMap::new(),
            jobs: BTreeMap::new(),
            next_job: 0,
            queues: HashMap::new(),
            ready: BTreeSet::new(),
            retries: BTreeSet::new(),
            evidence: Evidence::default(),
            probing: None,
            reported: None,
            drain_deadlines: BTreeSet::new(),
            running: 0,
            bytes: 0,
            stopping: None,
            actions: VecDeque::new(),
        }
    }

    /// All actions must be executed before the next event.
    pub(super) fn next_action(&mut self) -> Option<Action> {
        if self.actions.is_empty() && self.running < self.options.concurrency {
            return self.start_next();
        }
        self.actions.pop_front()
    }

    /// Whether another record should be read.
    pub(super) fn wants_record(&self) -> bool {
        self.stopping.is_none()
            && self.running < self.options.concurrency
            && self.bytes < self.options.buffer_bytes
            && (self.retries.len() < RETRIES_MAX
                || self
                    .probing
                    .as_ref()
                    .is_some_and(|probing| probing.admitted > 0))
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }

    /// The result of the call, once it is stopping and all partitions are released.
    pub(super) fn result(&self) -> Option<&Result<(), Error>> {
        self.stopping
            .as_ref()
            .filter(|_| self.partitions.is_empty())
    }

    /// When [`tick`](Self::tick) must next be called.
    pub(super) fn next_wake(&self) -> Option<Instant> {
        let retry = self.next_retry();
        let drain = self.drain_deadlines.first().map(|(due, _)| *due);
        retry.into_iter().chain(drain).min()
    }

    fn next_retry(&self) -> Option<Instant> {
        let (due, _) = self.retries.first()?;
        Some(self.probing.as_ref().map_or(*due, |probing| probing.next))
    }

    pub(super) fn tick(&mut self, now: Instant) {
        while self.next_retry().is_some_and(|due| due <= now)
            && let Some((_, id)) = self.retries.pop_first()
        {
            self.set_state(id, JobState::Waiting);
            self.ready.insert(id);
            if let Some(probing) = &mut self.probing {
                probing.probes = probing.probes.saturating_add(1);
                probing.next = now + self.options.backoff(probing.probes);
                probing.admitted = self.options.concurrency;
            }
        }
        if self
            .reported
            .take_if(|(id, _)| !self.jobs.contains_key(id))
            .is_some()
        {
            self.actions.push_back(Action::Retrying(None));
        }
        // The failing records have left with their partitions, or have become dead letters.
        if self.probing.is_some() && self.jobs.is_empty() {
            self.evidence.forget_outage();
            self.stop_probing();
        }
        while let Some((_, name)) = self.drain_deadlines.first().filter(|(due, _)| *due <= now) {
            self.release(&name.clone());
        }
    }

    // Records.

    /// Adds a record that was read while `assigned` partitions are assigned.
    pub(super) fn on_record(&mut self, record: ConsumedRecord, assigned: usize) {
        // Even a single partition leaves room for those that a rebalance adds.
        self.share_bytes = self.options.buffer_bytes / assigned.clamp(2, SHARES_MAX);
        let name = partition_of(&record);
        let last = self.partitions.get(&name).and_then(|one| one.window.back());
        if last.is_some_and(|last| record.offset <= last.offset) {
            // The position was reset because the log has become shorter, so the earlier offsets are void.
            self.drop_waiting_jobs(std::slice::from_ref(&name));
            self.release(&name);
        }
        let (id, bytes) = (self.next_job, buffered_bytes(&record));
        let partition = self.partitions.entry(name.clone()).or_default();
        debug_assert_eq!(partition.state, PartitionState::Reading);
        if partition.window.is_empty() {
            let limit = Action::LimitCommits(name.clone(), Some(record.offset));
            self.actions.push_back(limit);
        }
        partition.window.push_back(WindowEntry {
            job: id,
            offset: record.offset,
            bytes,
            is_finished: false,
        });
        partition.bytes += bytes;
        self.bytes += bytes;
        if partition.bytes >= self.share_bytes {
            partition.state = PartitionState::Paused;
            self.actions.push_back(Action::Pause(name));
        }
        self.add_job(record);
    }

    /// Adds a record that a redrive has returned. Returns false if its partition starts no more handlers.
    pub(super) fn on_redriven(&mut self, record: ConsumedRecord) -> bool {
        if self.stopping.is_some() {
            return false;
        }
        let partition = self.partitions.entry(partition_of(&record)).or_default();
        if matches!(partition.state, PartitionState::Draining(_)) {
            return false;
        }
        partition.redriven.insert(self.next_job);
        self.add_job(record);
        true
    }

    fn add_job(&mut self, record: ConsumedRecord) {
        let id = self.next_job;
        self.next_job += 1;
        let is_first = self.queue_key(&record).is_none_or(|key| {
            let queue = self.queues.entry(key).or_default();
            queue.push_back(id);
            queue.len() == 1
        });
        if is_first {
            self.ready.insert(id);
            if let Some(probing) = &mut self.probing {
                probing.admitted = probing.admitted.saturating_sub(1);
            }
        }
        let job = Job {
            record,
            attempts: Attempts::default(),
            state: JobState::Waiting,
        };
        self.jobs.insert(id, Box::new(job));
    }

    /// `None` for a record that waits for no other.
    fn queue_key(&self, record: &ConsumedRecord) -> Option<QueueKey> {
        match self.options.order {
            Order::Key => Some((partition_of(record), Some(record.key.clone()?))),
            Order::Partition => Some((partition_of(record), None)),
            Order::None => None,
        }
    }

    fn set_state(&mut self, id: JobId, state: JobState) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.state = state;
        }
    }

    fn start_next(&mut self) -> Option<Action> {
        let id = self.ready.pop_first()?;
        let job = self.jobs.get_mut(&id)?;
        debug_assert_eq!(job.state, JobState::Waiting);
        job.state = JobState::Running;
        self.evidence.on_start(&mut job.attempts);
        self.running += 1;
        self.partitions.get_mut(&partition_of(&job.record))?.running += 1;
        Some(Action::Handle(id, job.record.clone()))
    }

    pub(super) fn on_task_end(&mut self, now: Instant, id: JobId, outcome: Outcome) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        if job.state == JobState::Cancelled {
            self.running -= 1;
            return self.remove_job(id);
        }
        let name = partition_of(&job.record);
        match &outcome {
            Outcome::Handled => self.evidence.on_success(&job.attempts),
            Outcome::HandlerFailed(error) if !error.is_permanent() => {
                self.evidence
                    .on_failure(&mut job.attempts, error.is_unavailable());
            }
            _ => {}
        }
        let (offset, attempts) = (job.record.offset, job.attempts.made);
        let is_exhausted = job.attempts.counted >= self.options.max_attempts;
        match outcome {
            Outcome::Handled | Outcome::DeadLetterWritten => {
                self.remove_job(id);
                self.mark_finished(&name, id, offset);
                self.stop_probing();
            }
            Outcome::HandlerFailed(error) if !is_exhausted && !error.is_permanent() => {
                self.retry_later(now, &name, id);
                let failure = Wait {
                    since: now,
                    partition: name.clone(),
                    offset,
                    error,
                };
                if attempts >= REPORTED_ATTEMPT {
                    self.report_retry(id, &failure);
                }
                self.probe_if_outage(now, failure);
            }
            Outcome::HandlerFailed(error) if self.options.dead_letter_topic.is_some() => {
                let failure = Failure {
                    record: job.record.clone(),
                    attempts,
                    error,
                };
                // The job keeps running, so its key's next record waits for the dead letter.
                return self.actions.push_back(Action::WriteDeadLetter(id, failure));
            }
            Outcome::HandlerFailed(error) => {
                let error = Error::HandlerFailed {
                    topic: name.topic.to_string(),
                    partition: name.partition,
                    offset,
                    attempts,
                    error,
                };
                self.give_up(now, id, error);
            }
            Outcome::DeadLetterFailed(cause) => {
                let error = Error::DeadLetterFailed {
                    topic: name.topic.to_string(),
                    partition: name.partition,
                    offset,
                    cause: Box::new(cause),
                };
                self.give_up(now, id, error);
            }
            // Only the end of the runtime cancels a task without an action.
            Outcome::Cancelled => self.give_up(now, id, Error::Closed),
        }
        self.running -= 1;
        if let Some(partition) = self.partitions.get_mut(&name) {
            partition.running -= 1;
            if partition.running == 0 && matches!(partition.state, PartitionState::Draining(_)) {
                self.release(&name);
            }
        }
    }

    /// Stops before the job is removed, so that the next record of its queue does not start.
    fn give_up(&mut self, now: Instant, id: JobId, error: Error) {
        self.stop(now, Err(error));
        self.remove_job(id);
    }

    fn retry_later(&mut self, now: Instant, name: &TopicPartition, id: JobId) {
        let state = self.partitions.get(name).map(|partition| partition.state);
        if matches!(state, Some(PartitionState::Draining(_))) {
            return self.remove_job(id);
        }
        let attempts = self.jobs.get(&id).map_or(1, |job| job.attempts.made);
        let due = now + self.options.backoff(attempts);
        self.set_state(id, JobState::BackingOff(due));
        self.retries.insert((due, id));
    }

    fn report_retry(&mut self, id: JobId, failure: &Wait) {
        let (reported, since) = *self.reported.get_or_insert((id, failure.since));
        if reported == id {
            self.actions.push_back(Action::Retrying(Some(Wait {
                since,
                ..failure.clone()
            })));
        }
    }

    fn probe_if_outage(&mut self, now: Instant, failure: Wait) {
        if self.evidence.is_outage() {
            let probing = self.probing.get_or_insert_with(|| Probing {
                since: now,
                probes: 1,
                next: now + self.options.retry_backoff,
                admitted: 0,
            });
            self.actions.push_back(Action::Wait(Some(Wait {
                since: probing.since,
                ..failure
            })));
        }
    }

    /// Returns to each record's own back-off, if the outage is over.
    fn stop_probing(&mut self) {
        if self
            .probing
            .take_if(|_| !self.evidence.is_outage())
            .is_some()
        {
            self.actions.push_back(Action::Wait(None));
        }
    }

    /// Removes a job whose task has ended, and lets the next record of its queue start.
    fn remove_job(&mut self, id: JobId) {
        let job = self.jobs.remove(&id);
        let Some(key) = job.and_then(|job| self.queue_key(&job.record)) else {
            return;
        };
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let first = queue.pop_front();
        debug_assert_eq!(first, Some(id));
        match queue.front() {
            Some(&next) => drop(self.ready.insert(next)),
            None => drop(self.queues.remove(&key)),
        }
    }

    fn mark_finished(&mut self, name: &TopicPartition, id: JobId, offset: i64) {
        let Some(partition) = self.partitions.get_mut(name) else {
            return;
        };
        if partition.redriven.remove(&id) {
            return self
                .actions
                .push_back(Action::RedriveFinished(name.clone(), offset));
        }
        let window = &mut partition.window;
        let Ok(index) = window.binary_search_by_key(&id, |entry| entry.job) else {
            return;
        };
        window[index].is_finished = true;
        if index > 0 {
            return;
        }
        while let Some(entry) = window.pop_front_if(|entry| entry.is_finished) {
            partition.bytes -= entry.bytes;
            self.bytes -= entry.bytes;
        }
        if window.is_empty() {
            window.shrink_to(16);
        }
        let limit = window.front().map(|entry| entry.offset);
        self.actions
            .push_back(Action::LimitCommits(name.clone(), limit));
        if partition.state == PartitionState::Paused && partition.bytes <= self.share_bytes / 2 {
            partition.state = PartitionState::Reading;
            self.actions.push_back(Action::Resume(name.clone()));
        }
    }

    // Rebalances and shutdown.

    /// Whether the partition has not been released since a record was read from it.
    pub(super) fn holds(&self, name: &TopicPartition) -> bool {
        self.partitions.contains_key(name)
    }

    /// Releases these partitions when their running handlers have ended, or at the deadline.
    pub(super) fn drain(&mut self, names: &[TopicPartition], deadline: Instant) {
        self.drop_waiting_jobs(names);
        for name in names {
            let Some(partition) = self.partitions.get_mut(name) else {
                continue;
            };
            match partition.state {
                _ if partition.running == 0 => self.release(name),
                PartitionState::Draining(earlier) if earlier <= deadline => {}
                before => {
                    if let PartitionState::Draining(later) = before {
                        self.drain_deadlines.remove(&(later, name.clone()));
                    }
                    partition.state = PartitionState::Draining(deadline);
                    self.drain_deadlines.insert((deadline, name.clone()));
                }
            }
        }
    }

    /// Drains all partitions. The first error becomes the result.
    pub(super) fn stop(&mut self, now: Instant, result: Result<(), Error>) {
        if !matches!(self.stopping, Some(Err(_))) {
            self.stopping = Some(result);
        }
        let all = Vec::from_iter(self.partitions.keys().cloned());
        self.drain(&all, now + self.options.drain_timeout);
    }

    /// Drops the jobs that have no task. Their records stay unfinished.
    fn drop_waiting_jobs(&mut self, names: &[TopicPartition]) {
        let partitions = names.iter().filter_map(|name| self.partitions.get(name));
        for id in partitions.flat_map(Partition::jobs) {
            match self.jobs.get(&id).map(|job| job.state) {
                Some(JobState::Waiting) => drop(self.ready.remove(&id)),
                Some(JobState::BackingOff(due)) => drop(self.retries.remove(&(due, id))),
                Some(JobState::Running | JobState::Cancelled) | None => continue,
            }
            self.jobs.remove(&id);
        }
        self.queues.retain(|_, queue| {
            queue.retain(|id| self.jobs.contains_key(id));
            !queue.is_empty()
        });
    }

    /// Forgets a partition that has no waiting jobs, and cancels its tasks.
    fn release(&mut self, name: &TopicPartition) {
        let Some(partition) = self.partitions.remove(name) else {
            return;
        };
        if let PartitionState::Draining(deadline) = partition.state {
            self.drain_deadlines.remove(&(deadline, name.clone()));
        }
        self.bytes -= partition.bytes;
        for id in partition.jobs() {
            if let Some(job) = self.jobs.get_mut(&id) {
                debug_assert_eq!(job.state, JobState::Running);
                job.state = JobState::Cancelled;
                self.actions.push_back(Action::Cancel(id));
            }
        }
        match &mut self.stopping {
            Some(result @ Ok(())) if partition.running > 0 => {
                let count = partition.running;
                *result = Err(Error::HandlersUnfinished { count });
            }
            Some(Err(Error::HandlersUnfinished { count })) => *count += partition.running,
            _ => {}
        }
        self.actions.push_back(Action::Released(name.clone()));
    }
}
