//! Runs handlers and the writing of dead letters as tasks, and reports how each has ended.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::timeout;

use super::dead_letters::DeadLetters;
use super::scheduler::{Failure, JobId, Outcome, partition_of};
use crate::consumer::ConsumedRecord;
use crate::consumer::observer::Observers;
use crate::error::{Error, HandlerError, panic_message};
use crate::group::types::TopicPartition;
use crate::producer::traced::TraceContext;

/// A handler that runs this long is logged, because it holds back its partition's commits.
const SLOW_HANDLER: Duration = Duration::from_secs(60);
/// How long cancelled tasks get to end. One that blocks its thread cannot be cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) type Handler =
    Arc<dyn Fn(ConsumedRecord) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync>;

struct Task {
    job: JobId,
    partition: TopicPartition,
    offset: i64,
    started: Instant,
}

/// Dropping this cancels the tasks.
pub(super) struct Tasks {
    handler: Handler,
    dead_letters: Option<DeadLetters>,
    observer: Observers,
    set: JoinSet<Outcome>,
    by_id: HashMap<Id, Task>,
    by_job: HashMap<JobId, AbortHandle>,
}

impl Tasks {
    pub(super) fn new(
        handler: Handler,
        dead_letters: Option<DeadLetters>,
        observer: Observers,
    ) -> Tasks {
        Tasks {
            handler,
            dead_letters,
            observer,
            set: JoinSet::new(),
            by_id: HashMap::new(),
            by_job: HashMap::new(),
        }
    }

    pub(super) fn handle(&mut self, job: JobId, record: ConsumedRecord) {
        let task = Task::new(job, &record);
        let handler = Arc::clone(&self.handler);
        self.spawn(task, async move {
            let (partition, offset) = (partition_of(&record), record.offset);
            let mut handling = pin!(TraceContext::of(&record.headers).scope(|| handler(record)));
            let result = match timeout(SLOW_HANDLER, &mut handling).await {
                Ok(result) => result,
                Err(_) => {
                    tracing::warn!(%partition, offset, "a handler is still running after {SLOW_HANDLER:?}");
                    handling.await
                }
            };
            result.map_or_else(Outcome::HandlerFailed, |()| Outcome::Handled)
        });
    }

    pub(super) fn write_dead_letter(&mut self, job: JobId, failure: Failure) {
        let task = Task::new(job, &failure.record);
        let dead_letters = self.dead_letters.clone().ok_or(Error::Closed);
        self.spawn(task, async move {
            let result = async { dead_letters?.write(failure).await }.await;
            result.map_or_else(Outcome::DeadLetterFailed, |()| Outcome::DeadLetterWritten)
        });
    }

    fn spawn(&mut self, task: Task, work: impl Future<Output = Outcome> + Send + 'static) {
        let handle = self.set.spawn(work);
        let job = task.job;
        self.by_id.insert(handle.id(), task);
        self.by_job.insert(job, handle);
    }

    pub(super) fn cancel(&self, job: JobId) {
        if let Some(handle) = self.by_job.get(&job) {
            handle.abort();
        }
    }

    /// Waits for a task to end. `None` if there is none. Cancel-safe.
    pub(super) async fn next_end(&mut self) -> Option<(JobId, Outcome)> {
        let (id, outcome) = match self.set.join_next_with_id().await? {
            Ok(ended) => ended,
            Err(error) => match (error.id(), error.try_into_panic()) {
                (id, Ok(panic)) => (id, Outcome::HandlerFailed(panic_message(&*panic).into())),
                (id, Err(_)) => (id, Outcome::Cancelled),
            },
        };
        let task = self.by_id.remove(&id)?;
        self.by_job.remove(&task.job);
        self.report(&task, &outcome);
        Some((task.job, outcome))
    }

    fn report(&self, task: &Task, outcome: &Outcome) {
        let Task {
            partition, offset, ..
        } = task;
        let (topic, number) = (&*partition.topic, partition.partition);
        match outcome {
            Outcome::Handled => self
                .observer
                .notify(|observer| observer.record_handled(topic, number, task.started.elapsed())),
            Outcome::DeadLetterWritten => {
                tracing::warn!(%partition, offset, "wrote a dead letter");
                self.observer
                    .notify(|observer| observer.dead_letter_written(topic, number));
            }
            Outcome::HandlerFailed(error) => {
                tracing::warn!(%partition, offset, %error, "a handler failed");
                self.observer
                    .notify(|observer| observer.handler_failed(topic, number, error));
            }
            Outcome::Cancelled => tracing::warn!(%partition, offset, "cancelled a handler"),
            Outcome::DeadLetterFailed(_) => {}
        }
    }

    pub(super) fn report_wait(&self, error: Option<&HandlerError>) {
        self.observer
            .notify(|observer| observer.wait_changed(error));
    }

    /// Waits briefly for the cancelled tasks, so that they have released what they hold.
    pub(super) async fn finish(mut self) {
        let _ = timeout(CANCEL_TIMEOUT, async {
            while self.next_end().await.is_some() {}
        })
        .await;
    }
}

impl Task {
    fn new(job: JobId, record: &ConsumedRecord) -> Task {
        Task {
            job,
            partition: partition_of(record),
            offset: record.offset,
            started: Instant::now(),
        }
    }
}
