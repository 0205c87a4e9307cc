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

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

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
/// No record is read while this many wait for a retry. This limits the load on a failing dependency, and the
/// number of dead letters that its outage causes.
const RETRIES_MAX: usize = 1_000;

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
    Finished,
    HandlerFailed(HandlerError),
    DeadLetterFailed(Error),
    Cancelled,
}

/// An unfinished record.
struct Job {
    record: ConsumedRecord,
    attempts: u32,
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

struct Partition {
    /// The records from the first unfinished one on.
    window: VecDeque<WindowEntry>,
    bytes: usize,
    running: usize,
    state: PartitionState,
}

struct WindowEntry {
    job: JobId,
    offset: i64,
    bytes: usize,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PartitionState {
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
            && self.retries.len() < RETRIES_MAX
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
        let retry = self.retries.first().map(|(due, _)| *due);
        let drain = self.drain_deadlines.first().map(|(due, _)| *due);
        retry.into_iter().chain(drain).min()
    }

    pub(super) fn tick(&mut self, now: Instant) {
        while let Some(&(_, id)) = self.retries.first().filter(|(due, _)| *due <= now) {
            self.retries.pop_first();
            self.set_state(id, JobState::Waiting);
            self.ready.insert(id);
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
        let id = self.next_job;
        self.next_job += 1;
        let bytes = buffered_bytes(&record);
        let partition = self.partitions.entry(name.clone()).or_insert(Partition {
            window: VecDeque::new(),
            bytes: 0,
            running: 0,
            state: PartitionState::Reading,
        });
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
        let is_first = self.queue_key(&record).is_none_or(|key| {
            let queue = self.queues.entry(key).or_default();
            queue.push_back(id);
            queue.len() == 1
        });
        if is_first {
            self.ready.insert(id);
        }
        let job = Job {
            record,
            attempts: 0,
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
        job.attempts = job.attempts.saturating_add(1);
        self.running += 1;
        self.partitions.get_mut(&partition_of(&job.record))?.running += 1;
        Some(Action::Handle(id, job.record.clone()))
    }

    pub(super) fn on_task_end(&mut self, now: Instant, id: JobId, outcome: Outcome) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        if job.state == JobState::Cancelled {
            self.running -= 1;
            return self.remove_job(id);
        }
        let name = partition_of(&job.record);
        let (offset, attempts) = (job.record.offset, job.attempts);
        let is_last =
            |error: &HandlerError| error.is_permanent() || attempts >= self.options.max_attempts;
        match outcome {
            Outcome::Finished => {
                self.remove_job(id);
                self.mark_finished(&name, id);
            }
            Outcome::HandlerFailed(error) if !is_last(&error) => self.retry_later(now, &name, id),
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
        let attempts = self.jobs.get(&id).map_or(1, |job| job.attempts);
        let due = now + self.backoff(attempts);
        self.set_state(id, JobState::BackingOff(due));
        self.retries.insert((due, id));
    }

    fn backoff(&self, attempts: u32) -> Duration {
        let factor = 2u32.saturating_pow(attempts - 1);
        let delay = self.options.retry_backoff.saturating_mul(factor);
        delay.min(self.options.retry_backoff_max)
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

    fn mark_finished(&mut self, name: &TopicPartition, id: JobId) {
        let Some(partition) = self.partitions.get_mut(name) else {
            return;
        };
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
        for entry in partitions.flat_map(|partition| &partition.window) {
            match self.jobs.get(&entry.job).map(|job| job.state) {
                Some(JobState::Waiting) => drop(self.ready.remove(&entry.job)),
                Some(JobState::BackingOff(due)) => drop(self.retries.remove(&(due, entry.job))),
                Some(JobState::Running | JobState::Cancelled) | None => continue,
            }
            self.jobs.remove(&entry.job);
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
        for entry in &partition.window {
            if let Some(job) = self.jobs.get_mut(&entry.job) {
                debug_assert_eq!(job.state, JobState::Running);
                job.state = JobState::Cancelled;
                self.actions.push_back(Action::Cancel(entry.job));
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
