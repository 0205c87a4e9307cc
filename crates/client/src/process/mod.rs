//! Runs an application's handler concurrently over a consumer group.
//!
//! `scheduler` makes the decisions, and this module executes them with a [`GroupConsumer`] and `tasks`. It
//! sends no commits itself: the consumer's auto-commit does, up to each partition's commit limit.
//!
//! **Invariant.** A record's commit limit is set before the next poll, which would mark it as processed.
//!
//! Finished records after the limit are not stored in the commit's metadata, so that Kafka's tools
//! and clients can take over the group.

mod dead_letters;
mod evidence;
mod options;
mod reports;
mod scheduler;
mod tasks;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::{FutureExt, TryFutureExt};
use timberline_proto::error::Reason;
use tokio::sync::{mpsc, oneshot};

use crate::client::Client;
use crate::consumer::ConsumedRecord;
use crate::consumer::shared::Progress;
use crate::error::{HandlerError, Result};
use crate::group::{GroupConsumer, ListenerFuture, RebalanceListener, Revocation, TopicPartition};
use dead_letters::DeadLetters;
use reports::Reports;
use scheduler::{Action, SHARES_MAX, Scheduler, Wait, partition_of};
use tasks::{Handler, Tasks};

pub use options::{Order, ProcessOptions};

/// Handlers are cancelled this long before a revocation's deadline, so that the listener returns in time.
const REVOCATION_MARGIN: Duration = Duration::from_millis(100);

impl Client {
    /// Joins a consumer group and calls `handler` for its records, concurrently and in order by key, until
    /// `shutdown` resolves. `options` is a [`GroupOptions`](crate::GroupOptions) or a [`ProcessOptions`].
    ///
    /// Every record is handled at least once: only offsets below a partition's first unfinished record are
    /// committed. A handler that fails or panics is retried, and during an outage for any length of time. See the [guide](crate#processing-a-stream).
    ///
    /// Cancel-safe: dropping the future cancels the handlers, and leaves the group in the background.
    ///
    /// # Errors
    /// In each case, the call first waits for the running handlers, commits and leaves the group.
    /// - [`Error::HandlerFailed`](crate::Error::HandlerFailed): a record's last attempt has failed, and there is
    ///   no dead-letter topic.
    /// - [`Error::DeadLetterFailed`](crate::Error::DeadLetterFailed): a dead letter could not be written.
    /// - [`Error::HandlersUnfinished`](crate::Error::HandlersUnfinished): the shutdown has cancelled handlers.
    /// - [`Error::InvalidOption`](crate::Error::InvalidOption), or `UNKNOWN_TOPIC` for the dead-letter topic.
    /// - The errors of [`GroupConsumer::recv`] and [`GroupConsumer::close`].
    pub async fn process<F, E>(
        &self,
        options: impl Into<ProcessOptions>,
        shutdown: impl Future,
        handler: impl Fn(ConsumedRecord) -> F + Send + Sync + 'static,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<HandlerError> + 'static,
    {
        let handler: Handler =
            Arc::new(move |record| handler(record).map_err(HandlerError::of).boxed());
        let processor = Processor::start(self, options.into(), handler)
            .boxed()
            .await?;
        Box::pin(processor.run(shutdown)).await
    }
}

/// A request to release partitions.
struct Release {
    partitions: Vec<TopicPartition>,
    deadline: Instant,
    /// Dropped when they are released.
    _done: oneshot::Sender<()>,
}

struct Listener {
    /// Holds at most one request, because the listener's methods run one after another.
    releases: mpsc::UnboundedSender<Release>,
    drain_timeout: Duration,
}

impl Listener {
    fn release(&self, partitions: &[TopicPartition], deadline: Instant) -> ListenerFuture<'_> {
        let (done, released) = oneshot::channel();
        // This fails once the processor has released all partitions.
        let _ = self.releases.send(Release {
            partitions: partitions.to_vec(),
            deadline,
            _done: done,
        });
        released.map(drop).boxed()
    }
}

impl RebalanceListener for Listener {
    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        let now = Instant::now();
        let allowed = revocation
            .deadline
            .saturating_duration_since(now + REVOCATION_MARGIN);
        self.release(
            &revocation.partitions,
            now + allowed.min(self.drain_timeout),
        )
    }

    /// Another member may already handle these records, so the handlers are cancelled at once.
    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        self.release(partitions, Instant::now())
    }
}

struct Processor {
    options: ProcessOptions,
    consumer: GroupConsumer,
    scheduler: Scheduler,
    tasks: Tasks,
    reports: Reports,
    releases: mpsc::UnboundedReceiver<Release>,
    /// The request whose partitions are draining. Released ones are removed from it.
    draining: Option<Release>,
    /// Belongs to the assignment under which the scheduler's records were read, not to a later one.
    progress: BTreeMap<TopicPartition, Arc<Progress>>,
}

impl Processor {
    async fn start(
        client: &Client,
        options: ProcessOptions,
        handler: Handler,
    ) -> Result<Processor> {
        options.check()?;
        let mut group = options.group.clone();
        let dead_letters = match &options.dead_letter_topic {
            Some(topic) => Some(DeadLetters::open(client, topic, &group.group).await?),
            None => None,
        };
        // A pause discards what was prefetched, so that must be small beside a partition's share.
        let fetch = &mut group.fetch;
        fetch.prefetch_bytes = fetch.prefetch_bytes.min(options.buffer_bytes / SHARES_MAX);
        fetch.max_response_bytes = fetch.max_response_bytes.min(fetch.prefetch_bytes / 4);
        let observers = client.observers(&fetch.observer, &group.group);
        let tasks = Tasks::new(handler, dead_letters, observers);
        let (sender, releases) = mpsc::unbounded_channel();
        let listener = Arc::new(Listener {
            releases: sender,
            drain_timeout: options.drain_timeout,
        });
        let client = client
            .with_own_connections()
            .with_isolation(fetch.isolation);
        // Handlers that compute or block would delay heartbeats and commits until the session expires.
        let background = timberline_runtime::background_runtime();
        let _tasks_start_there = background.as_ref().map(tokio::runtime::Handle::enter);
        let consumer = GroupConsumer::start(client.clone(), group, Some(listener));
        Ok(Processor {
            reports: Reports::start(client, &options, consumer.membership()),
            consumer,
            scheduler: Scheduler::new(options.clone()),
            options,
            tasks,
            releases,
            draining: None,
            progress: BTreeMap::new(),
        })
    }

    async fn run(mut self, shutdown: impl Future) -> Result<()> {
        let mut shutdown = pin!(shutdown.map(drop));
        let mut can_poll = true;
        let result = loop {
            self.scheduler.tick(Instant::now());
            while let Some(action) = self.scheduler.next_action() {
                self.act(action);
            }
            self.draining
                .take_if(|release| release.partitions.is_empty());
            if let Some(result) = self.scheduler.result() {
                break result.clone();
            }
            // Buffered records are returned without a yield, which would keep handlers from running.
            tokio::task::consume_budget().await;
            let wake = self.scheduler.next_wake();
            tokio::select! {
                // A release must be seen before any record of the partition's next assignment.
                biased;
                Some(release) = self.releases.recv() => self.begin_release(release),
                () = &mut shutdown, if !self.scheduler.is_stopping() => {
                    self.scheduler.stop(Instant::now(), Ok(()));
                }
                Some((job, outcome)) = self.tasks.next_end() => {
                    self.scheduler.on_task_end(Instant::now(), job, outcome);
                }
                Some(record) = self.reports.next_redriven() => self.add_redriven(record),
                polled = poll(&mut self.consumer, self.scheduler.wants_record()), if can_poll => {
                    match polled.and_then(|record| self.add(record)) {
                        Ok(()) => {}
                        // The next poll joins the group again.
                        Err(error) if error.reason() == Some(Reason::PollTimeout) => {}
                        Err(error) => {
                            can_poll = false;
                            self.scheduler.stop(Instant::now(), Err(error));
                        }
                    }
                }
                () = async { tokio::time::sleep_until(wake.unwrap_or_else(Instant::now).into()).await },
                    if wake.is_some() => {}
            }
        };
        drop((self.releases, self.draining));
        self.tasks.finish().await;
        self.reports.finish().await;
        let closed = self.consumer.close().await;
        result.and(closed)
    }

    fn add(&mut self, record: ConsumedRecord) -> Result<()> {
        let name = partition_of(&record);
        let progress = self.consumer.progress(&name)?;
        if let Err(error) = self.options.check_source(&record.topic) {
            progress.limit_commits(Some(record.offset));
            return Err(error);
        }
        self.progress.entry(name).or_insert(progress);
        let assigned = self.consumer.assigned_count();
        // The record may wait for long, and must not keep its whole batch in memory.
        self.scheduler.on_record(record.detached(), assigned);
        Ok(())
    }

    fn add_redriven(&mut self, record: ConsumedRecord) {
        let (name, offset) = (partition_of(&record), record.offset);
        let progress = self.consumer.progress(&name);
        let is_held =
            progress.is_ok_and(|progress| !progress.is_unassigned.load(Ordering::Acquire));
        if !(is_held && self.scheduler.on_redriven(record)) {
            self.reports
                .abandon(|other, at| (other, at) == (&name, offset));
        }
    }

    fn set_wait(&self, wait: Option<Wait>) {
        self.tasks
            .report_wait(wait.as_ref().map(|wait| &wait.error));
        let group = &self.options.group.group;
        match (self.reports.set_wait(wait.clone()), wait) {
            (None, Some(Wait { error, .. })) => {
                tracing::warn!(group, %error, "no handler succeeds; waiting for their dependency, and probing it with one record at a time");
            }
            (Some(before), None) => {
                tracing::info!(group, waited = ?before.since.elapsed(), "the handlers no longer wait");
            }
            _ => {}
        }
    }

    fn begin_release(&mut self, mut release: Release) {
        self.scheduler.drain(&release.partitions, release.deadline);
        release.partitions.retain(|name| self.scheduler.holds(name));
        self.draining = Some(release);
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Handle(job, record) => self.tasks.handle(job, record),
            Action::WriteDeadLetter(job, failure) => self.tasks.write_dead_letter(job, failure),
            Action::Cancel(job) => self.tasks.cancel(job),
            Action::LimitCommits(name, offset) => {
                if let Some(progress) = self.progress.get(&name) {
                    progress.limit_commits(offset);
                }
            }
            // These fail for a partition that is being revoked.
            Action::Pause(name) => drop(self.consumer.pause(&name.topic, name.partition)),
            Action::Resume(name) => drop(self.consumer.resume(&name.topic, name.partition)),
            Action::RedriveFinished(name, offset) => self.reports.mark_finished(name, offset),
            Action::Retrying(retry) => self.reports.set_retry(retry),
            Action::Wait(wait) => self.set_wait(wait),
            Action::Released(name) => {
                self.reports.abandon(|other, _| *other == name);
                // After a reset of the position, the scheduler holds the partition again.
                if !self.scheduler.holds(&name) {
                    self.progress.remove(&name);
                    if let Some(release) = &mut self.draining {
                        release.partitions.retain(|other| *other != name);
                    }
                }
            }
        }
    }
}

/// Polls even without room for a record, because rebalances and the poll interval depend on that.
async fn poll(consumer: &mut GroupConsumer, wants_record: bool) -> Result<ConsumedRecord> {
    match wants_record {
        true => consumer.recv().await,
        false => Err(consumer.poll_without_records().await),
    }
}
