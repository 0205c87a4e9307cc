//! A worker is a member of a job's consumer group. It starts a thread for each assigned partition
//! and stops the thread before the partition moves.
//!
//! The group consumer only maintains the membership. Each thread reads with its own consumer, so a
//! slow partition does not delay the others.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use timberline_client::{
    AssignedPartition, Client, GroupConsumer, GroupOptions, ListenerFuture, Position, Reason,
    RebalanceListener, Revocation,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::{Error, Result};
use crate::io::{Io, TaskCommand};
use crate::job::Job;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::output::{Member, Output};
use crate::runner::{self, Shared};
use crate::snapshot::Identity;
use crate::task::Setup;

/// Interval between checks of the worker's partition assignment.
const TICK: Duration = Duration::from_millis(50);

/// Runs the partitions that the job's group assigns to it.
pub struct Worker<O> {
    job: Job<O>,
    output: Output<O>,
    options: Options,
    metrics: Metrics,
}

impl<O: 'static> Worker<O> {
    /// Creates a worker without starting it.
    pub fn new(job: Job<O>, output: Output<O>, options: Options) -> Worker<O> {
        let metrics = Metrics::new(&job.name);
        Worker {
            job,
            output,
            options,
            metrics,
        }
    }

    /// Returns a handle to the worker's metrics.
    pub fn metrics(&self) -> Metrics {
        self.metrics.clone()
    }

    /// Joins the group and runs until `stop` completes, then takes a final checkpoint of each
    /// partition and leaves.
    ///
    /// Cancel-safe: dropping the future acts like a crash, and the next worker repeats the work
    /// since the last checkpoints.
    ///
    /// # Errors
    /// Permanent errors are returned immediately, and transient ones after
    /// [`retry_timeout`](Options#structfield.retry_timeout). `INSTANCE_FENCED` means that another worker
    /// started with the same instance ID.
    pub async fn run(self, client: &Client, stop: impl Future<Output = ()>) -> Result<()> {
        let Worker {
            job,
            output,
            options,
            metrics,
        } = self;
        job.check()?;
        options.check()?;
        let topic = client.metadata(&job.topic).await?;
        if let Some(needed) = &output.required_topic {
            client.metadata(needed).await?;
        }
        let identity = Identity {
            job: job.name.clone(),
            topic: job.topic.clone(),
            topic_id: topic.id().to_string(),
            partitions: topic.partitions.len(),
        };
        identity.establish(&options).await?;

        let group = GroupOptions::new(&job.name)
            .topics([&job.topic])
            .auto_commit(None)
            .instance_id(options.instance_id.clone())
            .session_timeout(options.session_timeout);
        let (listener, revocations) = mpsc::channel(1);
        let consumer = client
            .group_consumer_with(group, Listener(listener))
            .await?;
        let member = Member {
            client: client.clone(),
            group: job.name.clone(),
            topic: job.topic.as_str().into(),
            state: consumer.membership(),
            committer: consumer.committer(),
        };
        let weigh = output.output_size;
        let shared = Arc::new(Shared {
            setup: Arc::new(Setup {
                job,
                options,
                output_size: weigh,
            }),
            output,
            member,
            topic_id: topic.id(),
            partitions: AtomicUsize::new(0),
        });
        let supervisor = Supervisor {
            shared,
            identity,
            metrics,
            consumer,
            threads: BTreeMap::new(),
            is_stopping: false,
            failure: None,
        };
        Box::pin(supervisor.run(revocations, stop)).await
    }
}

/// Revoked partitions, which are released when the sender is dropped.
type Release = (Vec<i32>, oneshot::Sender<()>);
/// A partition whose thread has exited, and the thread's result.
type Ended = (i32, Result<()>);

struct Listener(mpsc::Sender<Release>);

impl RebalanceListener for Listener {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        // Start at the end, to fetch as little as possible before the partition is paused.
        partitions
            .iter_mut()
            .for_each(|item| item.start = Some(Position::Latest));
        Box::pin(async {})
    }

    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        Box::pin(async {
            let (sender, released) = oneshot::channel();
            let partitions = revocation
                .partitions
                .iter()
                .map(|item| item.partition)
                .collect();
            let _ = self.0.send((partitions, sender)).await;
            let _ = released.await;
        })
    }
}

struct Supervisor<O> {
    shared: Arc<Shared<O>>,
    identity: Identity,
    metrics: Metrics,
    consumer: GroupConsumer,
    /// The running threads. Dropping a sender makes its thread exit as soon as possible, without a
    /// checkpoint.
    threads: BTreeMap<i32, Option<watch::Sender<TaskCommand>>>,
    is_stopping: bool,
    /// The first error.
    failure: Option<Error>,
}

impl<O: 'static> Supervisor<O> {
    async fn run(
        mut self,
        mut revocations: mpsc::Receiver<Release>,
        stop: impl Future<Output = ()>,
    ) -> Result<()> {
        // The channel is bounded by the number of threads, because each thread sends once.
        let (ending, mut ended) = mpsc::unbounded_channel::<Ended>();
        let mut releases: Vec<Release> = Vec::new();
        let mut stop = std::pin::pin!(stop);
        let mut is_member = true;
        while !(self.is_stopping && self.threads.is_empty()) {
            tokio::select! {
                () = &mut stop, if !self.is_stopping => self.is_stopping = true,
                Some(release) = revocations.recv() => releases.push(release),
                Some((partition, result)) = ended.recv() => {
                    self.threads.remove(&partition);
                    result.unwrap_or_else(|error| self.fail(error));
                }
                polled = self.consumer.recv_batch(), if is_member => {
                    if let Err(error) = polled && ends_membership(&error) {
                        is_member = false;
                        self.threads.values_mut().for_each(|commands| *commands = None);
                        self.fail(error.into());
                    }
                }
                () = tokio::time::sleep(TICK) => {}
            }
            if let Err(error) = self.follow_assignment(&ending).await {
                self.fail(error);
            }
            releases.retain(|(partitions, _)| {
                partitions
                    .iter()
                    .any(|item| self.threads.contains_key(item))
            });
        }
        drop((revocations, releases));
        // The checkpoints are complete. The consumer's own commits serve only to show the lag.
        if let Err(error) = self.consumer.close().await {
            tracing::warn!(%error, "the group's offsets may be behind the checkpoints");
        }
        self.failure.map_or(Ok(()), Err)
    }

    fn fail(&mut self, error: Error) {
        self.is_stopping = true;
        self.failure.get_or_insert(error);
    }

    async fn follow_assignment(&mut self, ending: &mpsc::UnboundedSender<Ended>) -> Result<()> {
        let assigned = self.consumer.assignment();
        for item in &assigned {
            self.consumer.pause(&item.topic, item.partition)?;
        }
        // Include partitions that are still starting: the consumer waits for a dead owner's
        // transaction, which only the task can abort early.
        let held = assigned.into_iter().chain(self.consumer.starting());
        let held: BTreeSet<i32> = held.map(|item| item.partition).collect();
        self.shared.partitions.store(held.len(), Ordering::Relaxed);
        for (partition, commands) in &self.threads {
            let command = match (held.contains(partition), self.is_stopping) {
                (false, _) => TaskCommand::Release,
                (true, true) => TaskCommand::Stop,
                (true, false) => continue,
            };
            if let Some(commands) = commands {
                commands.send_replace(command);
            }
        }
        for partition in held {
            if !self.is_stopping && !self.threads.contains_key(&partition) {
                self.admit(partition).await?;
                self.start(partition, ending.clone())?;
            }
        }
        Ok(())
    }

    /// Checks a partition that was added to the topic after the worker started.
    async fn admit(&mut self, partition: i32) -> Result<()> {
        let partition = usize::try_from(partition).unwrap_or(0);
        if partition < self.identity.partitions {
            return Ok(());
        }
        let topic = self
            .shared
            .member
            .client
            .metadata(&self.identity.topic)
            .await?;
        self.identity.partitions = topic.partitions.len().max(partition + 1);
        self.identity.establish(&self.shared.setup.options).await
    }

    fn start(&mut self, partition: i32, ending: mpsc::UnboundedSender<Ended>) -> Result<()> {
        let (sender, commands) = watch::channel(TaskCommand::Run);
        let io = Io {
            runtime: Handle::current(),
            commands,
        };
        let (shared, metrics) = (Arc::clone(&self.shared), self.metrics.clone());
        let work = move || {
            let _context = io.runtime.enter();
            let recorder = metrics.add(partition);
            let result =
                std::panic::catch_unwind(AssertUnwindSafe(|| runner::run(&shared, &io, &recorder)));
            let result = result.unwrap_or_else(|panic| Err(Error::panicked(partition, &*panic)));
            metrics.remove(partition);
            let _ = ending.send((partition, result));
        };
        let thread = std::thread::Builder::new()
            .name(format!("partition-{partition}"))
            .spawn(work);
        thread.map_err(|error| Error::Thread {
            partition,
            message: error.to_string(),
        })?;
        self.threads.insert(partition, Some(sender));
        Ok(())
    }
}

/// Whether an error permanently ends the group membership. Other errors either cause a rejoin or
/// affect a single partition, whose thread also receives them.
fn ends_membership(error: &timberline_client::Error) -> bool {
    let is_final = |reason| reason != Reason::PollTimeout && !error.is_retriable();
    error.reason().is_some_and(is_final) || *error == timberline_client::Error::Closed
}
