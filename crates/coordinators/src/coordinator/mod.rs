//! Runs the group, transaction and queue state machines on partitions that this broker leads.
//!
//! - This module turns inputs into log batches and releases their effects.
//! - `routing`: locating and calling coordinators. `topic`: their internal topics. `view`: the topic
//!   metadata that they see.
//! - `supervisor`: one task per partition. `task`: startup and event loop.
//! - `replay`: reading the log, and the damage policy.
//!
//! **Invariants.** An effect is released only after all preceding records are committed, and only
//! in the term in which they were appended. Each state machine has at most one batch in flight.

mod replay;
mod routing;
mod supervisor;
mod task;
mod topic;
mod view;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use timberline_base::api_errors;
use timberline_base::lifecycle::Phase;
use timberline_cluster::controller::Controller;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::ClusterRole;
use timberline_record::{BatchBuilder, BatchOptions, Limits};
use timberline_replica::WriteOptions;
use timberline_replication::ack::Ticket;
use timberline_replication::partition::{Budget, Outcome, Partition, Signal};
use timberline_replication::replicas::LocalReplicas;
use timberline_replication::shard::Work;
use timberline_replication::terms::is_leader;
use timberline_runtime::{PastBug, RarePath};
use timberline_state::groups::topics::Topics;
use timberline_state::machine::{Now, Runner, StateMachine};
use timberline_state::metadata::role;
use tokio::sync::oneshot;

pub use self::replay::Replay;
pub(crate) use self::replay::renewed_ids;
pub(crate) use self::routing::Coordinator;
pub use self::routing::{
    Envelope, Handle, Location, OtherBroker, Queued, Running, Wait, fresh_id, moving,
};
pub(crate) use self::supervisor::supervise;
pub use self::task::Service;
pub use self::topic::StateMachineTopic;

/// Maximum size of a batch, and therefore of a record.
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Delay before retrying a batch that exceeded the limit on unacknowledged bytes.
const RETRY_OVERLOADED: Duration = Duration::from_millis(20);
/// Interval between leadership checks when no signal arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What state machines need from their broker.
pub struct Host {
    pub controller: Arc<Controller>,
    pub replicas: Arc<LocalReplicas>,
    pub budget: Arc<Budget>,
    /// The origin of monotonic time.
    started: Instant,
    view: view::View,
}

impl Host {
    pub fn new(
        controller: &Arc<Controller>,
        replicas: &Arc<LocalReplicas>,
        budget: &Arc<Budget>,
        started: Instant,
    ) -> Arc<Host> {
        Arc::new(Host {
            controller: Arc::clone(controller),
            replicas: Arc::clone(replicas),
            budget: Arc::clone(budget),
            started,
            view: view::View::default(),
        })
    }

    /// Confirms with a majority that this broker still leads a partition of `topic` in `term`. What
    /// its coordinator has reported during the caller's request is then not stale.
    pub(crate) async fn is_coordinator(
        &self,
        topic: &StateMachineTopic,
        number: i32,
        term: u64,
    ) -> bool {
        let topology = &self.controller.topology;
        let topic = topic.find(&self.controller.metadata);
        let Some(partition) = topic.and_then(|(topic, _)| topology.hosted(topic, number)) else {
            return false;
        };
        let is_confirmed =
            PastBug::UnconfirmedCoordinator.is_injected() || is_leader(topology, &partition).await;
        is_confirmed && leads(&partition, term)
    }

    /// The current topic metadata, as the state machines see it.
    pub fn topics(&self) -> Arc<Topics> {
        let table = self.controller.metadata.table();
        let revision = *self.controller.metadata.revisions().borrow();
        self.view.at(revision, &table)
    }
}

/// Drives a partition's state machine for one leadership term.
pub struct Driver<M: StateMachine> {
    pub host: Arc<Host>,
    pub partition: Arc<Partition>,
    term: u64,
    pub(crate) runner: Runner<M>,
    /// The batch awaiting commit.
    in_flight: Option<BoxFuture<'static, Outcome>>,
}

impl<M: StateMachine> Driver<M> {
    pub(crate) fn new(
        host: &Arc<Host>,
        partition: Arc<Partition>,
        term: u64,
        runner: Runner<M>,
    ) -> Driver<M> {
        Driver {
            host: Arc::clone(host),
            partition,
            term,
            runner,
            in_flight: None,
        }
    }

    pub(crate) fn now(&self) -> Now {
        now_in(&self.host, &self.partition)
    }

    /// Like [`Now::mono_ms`], without the cost of the wall clock.
    pub(crate) fn mono_ms(&self) -> u64 {
        self.host.started.elapsed().as_millis() as u64
    }

    /// Applies an input. [`Driver::advance`] returns its effects.
    pub(crate) fn input(&mut self, input: M::Input) {
        self.runner.input(self.now(), input);
    }

    /// Fires due timers, appends the next batch and returns the released effects.
    ///
    /// # Errors
    /// The reason the state machine must stop.
    pub(crate) fn advance(&mut self) -> Result<Vec<M::Effect>, &'static str> {
        match self.fires_timers() {
            true => self.runner.tick(self.now()),
            false => self.runner.collect(),
        }
        if self.in_flight.is_none()
            && let Some(batch) = self.runner.next_batch()
        {
            self.check_leads()?;
            self.in_flight = Some(self.submit(batch));
        }
        self.check_leads()?;
        Ok(self.runner.released().collect())
    }

    /// A cluster that is not a primary could not record what a timer does.
    pub(crate) fn fires_timers(&self) -> bool {
        may_write_soon(&self.host.replicas.topology.role.load())
    }

    fn check_leads(&self) -> Result<(), &'static str> {
        match leads(&self.partition, self.term) {
            true => Ok(()),
            false => Err("leadership was lost"),
        }
    }

    /// Appends a batch, retrying while the broker is overloaded or a switchover may be cancelled.
    fn submit(&self, batch: Vec<Vec<u8>>) -> BoxFuture<'static, Outcome> {
        let host = Arc::clone(&self.host);
        let (partition, term) = (Arc::clone(&self.partition), self.term);
        let first_point = host.replicas.topology.role.load().first_point;
        let mut appended = append(&host, &partition, &batch);
        Box::pin(async move {
            loop {
                let error = match appended {
                    Ok(outcome) => match outcome.await {
                        Ok(Err(error)) => *error,
                        Ok(done) => return done,
                        Err(_) => api_errors::draining(),
                    },
                    Err(error) => error,
                };
                // Only these guarantee that nothing was written and that a retry may succeed.
                let again = match error.reason {
                    Some(Reason::ClusterReadOnly) => resumes_writing(&host, first_point).await,
                    reason => reason == Some(Reason::Overloaded),
                };
                if !again || !leads(&partition, term) {
                    return Err(Box::new(error));
                }
                tokio::time::sleep(RETRY_OVERLOADED).await;
                appended = append(&host, &partition, &batch);
            }
        })
    }

    /// Waits for the in-flight batch's outcome, for [`Driver::batch_ended`]. Never resolves if
    /// there is none.
    pub(crate) async fn committed(&mut self) -> Outcome {
        match &mut self.in_flight {
            Some(outcome) => outcome.await,
            None => std::future::pending().await,
        }
    }

    /// # Errors
    /// The reason the state machine must stop.
    pub(crate) fn batch_ended(&mut self, outcome: Outcome) -> Result<(), &'static str> {
        self.in_flight = None;
        let acked = match outcome {
            Ok(acked) => acked,
            Err(error) => {
                self.log_rejection(&error);
                return Err("a batch was not committed");
            }
        };
        if RarePath::CoordinatorSnapshot.is_forced() {
            self.runner.force_snapshot();
        }
        if let Some(log_start) = self.runner.batch_committed(acked.base_offset) {
            RarePath::CoordinatorSnapshot.reach();
            // Ignore the result: the next snapshot trims again.
            let (reply, _) = oneshot::channel();
            let replica = self.partition.replica;
            let before = Some(log_start);
            let trim = Work::Trim {
                replica,
                before,
                reply,
            };
            self.host.replicas.shards.submit(replica, trim);
        }
        Ok(())
    }

    fn log_rejection(&self, error: &ApiError) {
        let number = self.partition.number;
        match error.reason {
            Some(
                Reason::NotLeader | Reason::NoLeader | Reason::Draining | Reason::ClusterReadOnly,
            ) => {
                tracing::debug!(partition = number, %error, "a state machine's batch was rejected");
            }
            _ => {
                tracing::warn!(partition = number, %error, "a state machine's batch was rejected");
            }
        }
    }
}

/// Whether the cluster is a primary, or in a switchover that may be cancelled.
fn may_write_soon(role: &ClusterRole) -> bool {
    !role::mode(role).follows()
}

/// Waits briefly for a change of the metadata, so that clients of a read-only cluster cannot restart its
/// state machines continuously. Returns whether it may continue the history that began at `first_point`.
async fn resumes_writing(host: &Host, first_point: u64) -> bool {
    const WAIT_MAX: Duration = Duration::from_secs(2);
    let mut revisions = host.replicas.metadata.revisions();
    let _ = tokio::time::timeout(WAIT_MAX, revisions.changed()).await;
    let role = host.replicas.topology.role.load();
    may_write_soon(&role) && role.first_point == first_point
}

/// Whether the local replica is still the leader in `term`.
pub fn leads(partition: &Partition, term: u64) -> bool {
    let leadership = partition.leader_state();
    leadership.is_local && leadership.term == term
}

/// Waits until the local leader has committed an entry in its term. Returns false if it loses
/// leadership.
async fn await_term_commit<T>(
    owner: &Weak<T>,
    host: impl Fn(&T) -> &Arc<Host>,
    partition: &Partition,
    term: u64,
) -> bool {
    loop {
        let runs = |shared: Arc<T>| host(&shared).controller.lifecycle.phase() < Phase::Stopped;
        if !owner.upgrade().is_some_and(runs) {
            return false;
        }
        let signal = Signal::new();
        partition.waiters().register(&signal, 0);
        if !leads(partition, term) {
            return false;
        }
        if partition.leader_state().committed_in_term {
            return true;
        }
        let _ = tokio::time::timeout(POLL_INTERVAL, signal.wait()).await;
    }
}

/// The time for the state machine of a log. Like append times, it does not follow a slow clock
/// backwards, because another broker would expire what was stamped with that.
fn now_in(host: &Host, partition: &Partition) -> Now {
    let (now, last_ms) = (now(host), partition.log.last_append_time_ms());
    Now {
        wall_ms: host.replicas.clock.append_time_ms(now.wall_ms, last_ms),
        ..now
    }
}

/// The current time for state machines.
pub fn now(host: &Host) -> Now {
    Now {
        mono_ms: host.started.elapsed().as_millis() as u64,
        wall_ms: host.replicas.clock.now_ms(),
        ages: host.replicas.clock.ages(),
    }
}

/// Submits encoded records to the partition's shard. The receiver resolves on commit.
///
/// # Errors
/// `OVERLOADED`, or an error from building the batch.
fn append(
    host: &Host,
    partition: &Arc<Partition>,
    records: &[Vec<u8>],
) -> Result<oneshot::Receiver<Outcome>, ApiError> {
    let options = BatchOptions {
        limits: Limits {
            max_batch_bytes: BATCH_BYTES_MAX,
            ..Limits::default()
        },
        ..BatchOptions::default()
    };
    let mut builder = BatchBuilder::with_options(options);
    let now_ms = host.replicas.clock.now_ms();
    for record in records {
        builder
            .append(now_ms, None, Some(record), &[])
            .map_err(|error| api_errors::from_record(&error))?;
    }
    let batch = builder
        .build(None)
        .map_err(|error| api_errors::from_record(&error))?;
    let bytes = batch.bytes().len() as u64;
    let permit = host.budget.reserve(partition, bytes)?;
    let (sender, outcome) = oneshot::channel();
    host.replicas.shards.submit(
        partition.replica,
        Work::Batch {
            batch,
            rules: WriteOptions::default(),
            ticket: Ticket::for_broker(sender, permit, bytes),
        },
    );
    Ok(outcome)
}
