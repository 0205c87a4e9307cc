//! Performs the steps of a partition's [`Schedule`], for one term of its leader.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use timberline_base::api_errors;
use timberline_base::backoff::Backoff;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_record::{Batch, ProducerStamp};
use timberline_replica::WriteOptions;
use timberline_replication::ack::Ticket;
use timberline_replication::partition::Signal;
use timberline_replication::shard::Work;
use timberline_runtime::sync::Mutex;
use timberline_state::delays::overdue::{Now, Overdue};
use timberline_state::delays::schedule::{Schedule, Step};
use timberline_state::metadata::plan::delivery_target;
use timberline_state::metadata::table::id_bytes;
use timberline_state::topic::delivery::RESTORED;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::cleanup::Cleanup;
use super::log::{self, Chunk, Destination};
use super::{Delayed, NO_AGREED_TIME, TICK};
use crate::coordinator::leads;
use crate::queues::leader::append_at_leader;

/// The pause after a batch that was not full. It limits the number of progress records.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::gradual(Duration::from_millis(20), TICK);

pub(super) struct Scheduler {
    pub(super) replica: Arc<Delayed>,
    term: u64,
    /// A paused scheduler begins no delivery.
    pub(super) is_paused: bool,
    /// Whether it is paused and has no delivery to complete, so that it only counts the records.
    has_stopped: AtomicBool,
    pub(super) schedule: Mutex<Schedule>,
    /// Whether the index has been rebuilt.
    is_loaded: AtomicBool,
    /// Locked after `schedule`.
    pub(super) overdue: Mutex<Overdue>,
    /// The offset of the last progress record. A mirror needs it, however late that runs.
    pub(super) progress_offset: AtomicI64,
    /// High watermarks that the last stable offset has not reached, and when they were first seen.
    pub(super) blocked: Mutex<VecDeque<(i64, i64)>>,
}

impl Scheduler {
    pub(super) fn new(replica: Arc<Delayed>, term: u64, is_paused: bool) -> Arc<Scheduler> {
        Arc::new(Scheduler {
            replica,
            term,
            is_paused,
            has_stopped: AtomicBool::new(false),
            schedule: Mutex::default(),
            blocked: Mutex::default(),
            progress_offset: AtomicI64::new(i64::MAX),
            is_loaded: AtomicBool::new(false),
            overdue: Mutex::default(),
        })
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.has_stopped.load(Ordering::Acquire)
    }

    pub(super) fn is_restored(&self) -> bool {
        let table = self.replica.host.replicas.metadata.table();
        table
            .topic_named(&self.replica.topic.name)
            .is_some_and(|topic| topic.config.contains_key(RESTORED))
    }

    /// Whether this topic has begun the batch. A copy only has the progress records of its original.
    fn has_begun(&self, pending: &pb::PendingDelivery) -> bool {
        !self.is_restored() && self.target_id().is_ok_and(|id| id == pending.target_id)
    }

    pub(super) fn leads(&self) -> bool {
        leads(&self.replica.partition, self.term) && self.replica.is_hosted()
    }

    /// Whether the topic still has the settings with which this scheduler started.
    fn is_wanted(&self) -> bool {
        let settings = &self.replica.topic.config.load().delivery;
        settings.target.is_some() && settings.is_paused == self.is_paused
    }

    /// Runs until the leadership or the settings change.
    pub(super) async fn run(&self, delivered: &AtomicU64) {
        let (mut backoff, mut cleanup, signal) = (BACKOFF, Cleanup::new(), Signal::new());
        let partition = &self.replica.partition;
        while self.leads() {
            let (is_wanted, stable) = (self.is_wanted(), partition.ends().stable);
            let result = match self.is_loaded() {
                true => self.work(is_wanted, delivered).await,
                false => self.load().await.map(|()| true),
            };
            *self.replica.problem.lock() = result.as_ref().err().map(|error| error.message.clone());
            let is_copying =
                result.is_ok() && is_wanted && !self.is_paused && cleanup.step(self).await;
            match result.map(|has_worked| has_worked || is_copying) {
                Ok(true) => backoff.reset(),
                _ if !is_wanted => return,
                Err(_) => backoff.wait().await,
                Ok(false) => {
                    let wait = self.idle_time();
                    partition.waiters().register(&signal, 0);
                    if partition.ends().stable == stable {
                        let _ = timeout(wait, signal.wait()).await;
                    }
                    partition.waiters().unregister(&signal, 0);
                }
            }
        }
    }

    /// The time until the next record is due.
    fn idle_time(&self) -> Duration {
        let now_ms = self.replica.host.replicas.clock.now_ms();
        match self.schedule.lock().next_ms().filter(|_| !self.is_paused) {
            Some(next_ms) => TICK.min(Duration::from_millis(
                (next_ms - now_ms).max(1).unsigned_abs(),
            )),
            None => TICK,
        }
    }

    async fn read(&self, offsets: Range<i64>) -> Result<Chunk, ApiError> {
        if !self.leads() {
            return Err(api_errors::end_unknown());
        }
        self.replica.with_log(|log| Chunk::read(log, offsets)).await
    }

    /// Searches backwards for the last progress record, and rebuilds the index from there.
    async fn load(&self) -> Result<(), ApiError> {
        let partition = &self.replica.partition;
        // Outdated metadata may lack a pause, or name another target.
        self.replica
            .host
            .controller
            .confirm(CONFIRM_TIMEOUT)
            .await?;
        let appended = partition.log.segments().end_offset();
        while partition.ends().high_watermark < appended && self.leads() {
            sleep(BATCH_INTERVAL).await;
        }
        let ends = partition.ends();
        let (mut end, mut window, mut progress) = (ends.high_watermark, 64_i64, None);
        while progress.is_none() && end > ends.log_start {
            let start = ends.log_start.max(end - window);
            let mut next = start;
            while next < end {
                let chunk = self.read(next..end).await?;
                if let Some(record) = &chunk.last_progress {
                    self.progress_offset.store(record.offset, Ordering::Relaxed);
                }
                (next, progress) = (chunk.end, chunk.progress()?.or(progress));
            }
            (end, window) = (start, window.saturating_mul(2));
        }
        let progress = progress.unwrap_or_default();
        let must_complete = progress
            .pending
            .as_ref()
            .is_some_and(|pending| self.has_begun(pending));
        *self.schedule.lock() = Schedule::resume(progress, None);
        self.index().await?;
        self.look_up_append_time().await;
        self.has_stopped
            .store(self.is_paused && !must_complete, Ordering::Release);
        self.is_loaded.store(true, Ordering::Release);
        Ok(())
    }

    /// Finds out since when the first record without a time has been due.
    async fn look_up_append_time(&self) {
        let offset = {
            let schedule = self.schedule.lock();
            self.overdue.lock().offset_to_look_up(&schedule)
        };
        let Some(offset) = offset else {
            return;
        };
        let appended = self
            .replica
            .with_log(move |log| Ok(log.append_time_of(offset).ok().flatten()));
        let appended_ms = appended.await.ok().flatten();
        let mono_ms = self.replica.host.replicas.clock.steady_ms();
        self.overdue
            .lock()
            .set_append_time(offset, appended_ms, mono_ms);
    }

    /// Indexes the records up to the last stable offset, as far as the schedule has room.
    async fn index(&self) -> Result<(), ApiError> {
        let ends = self.replica.partition.ends();
        self.schedule.lock().trim(ends.log_start);
        loop {
            let start = self.schedule.lock().end();
            if start >= ends.stable {
                return Ok(());
            }
            let chunk = self.read(start..ends.stable).await?;
            let mut schedule = self.schedule.lock();
            let has_room = chunk.entries.iter().all(|entry| schedule.index(*entry));
            if has_room {
                schedule.skip_to(chunk.end);
            }
            schedule.index_copies(&chunk.copies);
            if !has_room {
                return Ok(());
            }
            if self.has_stopped()
                && self.is_loaded()
                && let Some(progress) = chunk.progress()?
            {
                if schedule.lacks_records_of(&progress, ends.log_start) {
                    self.is_loaded.store(false, Ordering::Release);
                    return Ok(());
                }
                schedule.follow(progress);
            }
        }
    }

    /// Performs the next step, and returns whether there was one.
    async fn work(&self, may_begin: bool, delivered: &AtomicU64) -> Result<bool, ApiError> {
        let (host, indexed) = (&self.replica.host, self.index().await);
        self.look_up_append_time().await;
        let (now_ms, mono_ms) = (
            host.replicas.clock.due_ms(),
            host.replicas.clock.steady_ms(),
        );
        let step = {
            let mut schedule = self.schedule.lock();
            let step = match self.has_stopped() {
                true => None,
                false => schedule.step(now_ms.filter(|_| may_begin && !self.is_paused)),
            };
            if let Some(cluster_ms) = now_ms {
                self.overdue.lock().observe(
                    &schedule,
                    Now {
                        cluster_ms,
                        mono_ms,
                    },
                );
            }
            step
        };
        match step {
            None if self.is_paused => {
                indexed?;
                return Ok(!self.has_stopped.swap(true, Ordering::AcqRel));
            }
            None if now_ms.is_none() => return Err(ApiError::new(Reason::Timeout, NO_AGREED_TIME)),
            None => return indexed.and(self.target_id()).map(|_| false),
            Some(Step::AllocateProducer) => {
                let (target, id) = (
                    self.target_id()?,
                    host.controller.allocate_producer_id().await?,
                );
                self.schedule.lock().set_producer(target, id);
            }
            Some(Step::Store(progress)) => {
                self.store(&progress).await?;
                self.schedule.lock().stored();
            }
            Some(Step::Send(pending, offsets)) => {
                let count = offsets.len() as u64;
                let is_delivered = count > 0 && self.send(pending, offsets).await?;
                delivered.fetch_add(count * u64::from(is_delivered), Ordering::Relaxed);
                self.schedule.lock().sent(is_delivered);
                self.overdue.lock().sent(is_delivered);
                if !is_delivered || !self.schedule.lock().has_backlog() {
                    sleep(BATCH_INTERVAL).await;
                }
            }
        }
        Ok(true)
    }

    fn target_id(&self) -> Result<Bytes, ApiError> {
        let Delayed { host, topic, .. } = &*self.replica;
        let (name, partitions) = (
            topic
                .config
                .load()
                .delivery
                .target
                .clone()
                .unwrap_or_default(),
            topic.partition_count(),
        );
        Ok(id_bytes(
            delivery_target(&host.replicas.metadata.table(), &name, partitions)?.id,
        ))
    }

    pub(super) async fn store(&self, progress: &pb::DeliveryProgress) -> Result<(), ApiError> {
        let batch = log::encode_progress(progress, self.replica.host.replicas.clock.now_ms())?;
        self.progress_offset
            .store(self.append(batch).await?, Ordering::Relaxed);
        Ok(())
    }

    /// Appends to the delay topic in this term, and returns the first offset after the commit.
    pub(super) async fn append(&self, batch: Batch) -> Result<i64, ApiError> {
        let Delayed {
            host, partition, ..
        } = &*self.replica;
        let (bytes, (sender, outcome)) = (batch.bytes().len() as u64, oneshot::channel());
        let ticket = Ticket::for_broker(sender, host.budget.reserve(partition, bytes)?, bytes);
        let rules = WriteOptions {
            term: Some(self.term),
            ..WriteOptions::default()
        };
        host.replicas.shards.submit(
            partition.replica,
            Work::Batch {
                batch,
                rules,
                ticket,
            },
        );
        outcome
            .await
            .map_err(|_| api_errors::draining())?
            .map(|acked| acked.base_offset)
            .map_err(|error| *error)
    }

    /// Returns false if the batch must be planned again.
    async fn send(
        &self,
        pending: pb::PendingDelivery,
        offsets: Vec<i64>,
    ) -> Result<bool, ApiError> {
        let Delayed {
            host, partition, ..
        } = &*self.replica;
        if self.target_id()? != pending.target_id {
            return Ok(false);
        }
        let stamp = ProducerStamp {
            id: pending.producer_id,
            epoch: 0,
            base_sequence: pending.sequence,
        };
        let now_ms = host.replicas.clock.now_ms();
        let batch = self
            .replica
            .with_log(move |log| log::copy(log, &offsets, Destination::Target(stamp), now_ms))
            .await?;
        let request = pb::AppendDeadLetters {
            topic_id: pending.target_id,
            partition: partition.number,
            batch: batch.into_bytes(),
        };
        append_at_leader(host, request)
            .await
            .map_err(|error| ApiError {
                message: format!("cannot write to the target: {}", error.message),
                ..error
            })
    }
}
