//! Runs tiered storage for the local replicas: a leader's steps and sweeps, and each replica's
//! eviction.
//!
//! A pass finds the replicas that have work, without making requests. Each then gets a task, at
//! most one at a time. The decisions themselves are in `timberline_tier`. `upkeep` does the work
//! that belongs to no partition.

mod upkeep;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use timberline_proto::error::ApiError;
use timberline_state::topic::config::TopicConfig;
use timberline_storage::{ReplicaId, TierUpdate};
use timberline_tier::{Leader, Policy, Step};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinSet, spawn_blocking};

use crate::api_errors::{from_tier, task_ended};
use crate::cluster::controller::Controller;
use crate::config::BrokerConfig;
use crate::log_limiter::LogLimiter;
use crate::partition::{Partition, TopicHandle};
use crate::replicas::LocalReplicas;
use crate::shard::Work;
use crate::tier::Progress;

/// Longest interval between passes.
const PASS_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Partitions that upload at a time. Each holds up to three parts in memory.
const UPLOADS_MAX: usize = 3;
/// Partitions that do other work at a time, which must not wait for uploads.
const OTHERS_MAX: usize = 16;
/// The pause after a failure doubles from the pass interval up to this.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a step that may delete records waits for confirmation that the metadata is current.
const CONFIRM_WAIT: Duration = Duration::from_secs(1);

struct Context {
    controller: Arc<Controller>,
    replicas: Arc<LocalReplicas>,
    interval: Duration,
    delete_delay_ms: u64,
    started: Instant,
    uploads: Semaphore,
    others: Semaphore,
    failures: LogLimiter<()>,
}

/// A local replica's tiering. Its task owns it while it runs.
struct TieredReplica {
    topic: Arc<TopicHandle>,
    partition: Arc<Partition>,
    leader: Option<Leader>,
    /// This replica has been allowed to evict below this offset.
    evicts_below: i64,
    /// The pause after the last failure, and its end.
    pause: Option<(Duration, Instant)>,
}

/// The tiered replicas. The value is `None` while the replica's task runs.
type Replicas = HashMap<ReplicaId, Option<TieredReplica>>;

/// Runs until the broker stops.
pub(crate) async fn run(
    controller: Arc<Controller>,
    replicas: Arc<LocalReplicas>,
    config: Arc<BrokerConfig>,
) {
    let upkeep = upkeep::run(&controller, &replicas, &config);
    tokio::join!(
        upkeep,
        run_passes(Arc::clone(&controller), Arc::clone(&replicas), &config)
    );
}

async fn run_passes(
    controller: Arc<Controller>,
    replicas: Arc<LocalReplicas>,
    config: &BrokerConfig,
) {
    let context = Arc::new(Context {
        controller,
        replicas,
        interval: PASS_INTERVAL_MAX.min(config.log.housekeeping_interval.duration()),
        delete_delay_ms: config.tier.delete_delay.0,
        started: Instant::now(),
        uploads: Semaphore::new(UPLOADS_MAX),
        others: Semaphore::new(OTHERS_MAX),
        failures: LogLimiter::default(),
    });
    let (mut known, mut tasks) = (Replicas::new(), JoinSet::<TieredReplica>::new());
    loop {
        tokio::time::sleep(context.interval).await;
        while let Some(Ok(replica)) = tasks.try_join_next() {
            known.insert(replica.partition.replica, Some(replica));
        }
        let hosted = context.tiered();
        if hosted.is_empty() && known.is_empty() {
            continue;
        }
        let passing = Arc::clone(&context);
        let Ok((now_known, due)) = spawn_blocking(move || passing.pass(known, hosted)).await else {
            return;
        };
        known = now_known;
        for replica in due {
            tasks.spawn(replica.work(Arc::clone(&context)));
        }
    }
}

fn policy(config: &TopicConfig) -> Policy {
    let tiering = &config.tiering;
    Policy {
        uploads: tiering.uploads(),
        deletes: !tiering.is_enabled && tiering.deletes_when_disabled,
        local_bytes: tiering.local_bytes,
        local_ms: tiering.local_ms,
        retention_bytes: config.retention_bytes,
        retention_ms: config.retention_ms,
    }
}

impl Context {
    /// The local replicas that are tiered, or were and may still have objects.
    fn tiered(&self) -> Vec<(Arc<TopicHandle>, Arc<Partition>)> {
        let (mut found, has_store) = (Vec::new(), self.replicas.tier.store.is_some());
        for topic in self.replicas.directory.topics() {
            let is_enabled = topic.config.load().tiering.is_enabled;
            if is_enabled || has_store {
                let mut hosted = topic.hosted();
                hosted.retain(|partition| is_enabled || partition.log.tier().index > 0);
                found.extend(
                    hosted
                        .into_iter()
                        .map(|partition| (Arc::clone(&topic), partition)),
                );
            }
        }
        found
    }

    /// Returns the replicas to remember, and those that have work. Blocking.
    fn pass(
        &self,
        mut before: Replicas,
        hosted: Vec<(Arc<TopicHandle>, Arc<Partition>)>,
    ) -> (Replicas, Vec<TieredReplica>) {
        let (mut known, mut due) = (Replicas::new(), Vec::new());
        for (topic, partition) in hosted {
            let id = partition.replica;
            self.track_waiting(&topic, &partition);
            let mut replica = match before.remove(&id) {
                Some(None) => {
                    known.insert(id, None);
                    continue;
                }
                Some(Some(replica)) if Arc::ptr_eq(&replica.partition, &partition) => replica,
                _ => TieredReplica {
                    topic,
                    partition,
                    leader: None,
                    evicts_below: 0,
                    pause: None,
                },
            };
            if replica.has_work(self) {
                known.insert(id, None);
                due.push(replica);
            } else {
                known.insert(id, Some(replica));
            }
        }
        self.replicas
            .tier
            .progress
            .lock()
            .retain(|id, _| known.contains_key(id));
        (known, due)
    }

    /// Records since when a leader's closed segments have been waiting for upload.
    fn track_waiting(&self, topic: &TopicHandle, partition: &Partition) {
        let status = self.replicas.tier.status(topic, partition);
        let status =
            status.filter(|status| status.pending_bytes > 0 && partition.leader_state().is_local);
        self.update_progress(partition, |progress| {
            progress.waiting = status.map(|status| {
                let known = progress
                    .waiting
                    .filter(|(at, _)| *at == status.uploaded_offset);
                known.unwrap_or((status.uploaded_offset, Instant::now()))
            });
        });
    }

    fn update_progress(&self, partition: &Partition, update: impl FnOnce(&mut Progress)) {
        update(
            self.replicas
                .tier
                .progress
                .lock()
                .entry(partition.replica)
                .or_default(),
        );
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

impl TieredReplica {
    /// Blocking.
    fn has_work(&mut self, context: &Context) -> bool {
        if self.pause.is_some_and(|(_, until)| Instant::now() < until) {
            return false;
        }
        let remote = match context.replicas.tier.remote(&self.partition) {
            Ok(remote) => remote,
            Err(error) => {
                self.finish(context, Err(from_tier(&error)));
                return false;
            }
        };
        let state = self.partition.leader_state();
        let leads = state.is_local && state.committed_in_term;
        self.leader
            .take_if(|leader| !leads || leader.term() != state.term);
        if leads && self.leader.is_none() {
            self.leader = Some(Leader::new(remote, state.term));
        }
        let policy = policy(&self.topic.config.load());
        let has_work = self.is_sweep_due(context) | self.may_evict()
            || self.leader.as_ref().is_some_and(|leader| {
                leader
                    .next_step(&policy, &context.replicas.clock.ages())
                    .is_some()
            });
        if !has_work && self.pause.is_some() {
            self.finish(context, Ok(()));
        }
        has_work
    }

    fn may_evict(&self) -> bool {
        let (log, local_start) = (
            &self.partition.log,
            self.partition.log.tier().pointer.local_start,
        );
        local_start > self.evicts_below.max(log.segments().log_start())
            && log.has_segment_below(local_start)
    }

    fn is_sweep_due(&mut self, context: &Context) -> bool {
        let store = context.replicas.tier.store.as_ref();
        let may_delete = store.is_some_and(|store| !store.is_contested.load(Ordering::Relaxed));
        let leader = self.leader.as_mut().filter(|_| may_delete);
        leader.is_some_and(|leader| leader.is_sweep_due(context.now_ms(), context.delete_delay_ms))
    }

    /// Works until nothing is due or something fails.
    async fn work(mut self, context: Arc<Context>) -> TieredReplica {
        loop {
            // These do not depend on uploads: sweeping is what frees a full bucket.
            let (evicted, swept) = (self.evict(&context).await, self.sweep(&context).await);
            let stepped = self.step(&context).await;
            let has_more = stepped.as_ref().is_ok_and(|stepped| *stepped);
            self.finish(&context, stepped.and(evicted).and(swept));
            if !has_more {
                return self;
            }
        }
    }

    async fn evict(&mut self, context: &Context) -> Result<(), ApiError> {
        if self.may_evict() {
            let _slot = context.others.acquire().await;
            let remote = context.replicas.tier.remote(&self.partition);
            let allowed = remote
                .map_err(|error| from_tier(&error))?
                .allow_eviction()
                .await;
            self.evicts_below = allowed.map_err(|error| from_tier(&error))?;
        }
        Ok(())
    }

    async fn sweep(&mut self, context: &Context) -> Result<(), ApiError> {
        if let (true, Some(leader)) = (self.is_sweep_due(context), &mut self.leader) {
            let _slot = context.others.acquire().await;
            leader
                .sweep(context.now_ms())
                .await
                .map_err(|error| from_tier(&error))?;
        }
        Ok(())
    }

    async fn next_step(
        &mut self,
        context: &Context,
        policy: Policy,
    ) -> Result<Option<Step>, ApiError> {
        let Some(leader) = self.leader.take() else {
            return Ok(None);
        };
        let ages = context.replicas.clock.ages();
        let found = spawn_blocking(move || (leader.next_step(&policy, &ages), leader));
        let (step, leader) = found.await.map_err(|_| task_ended())?;
        self.leader = Some(leader);
        Ok(step)
    }

    /// Performs and commits the leader's next step. Returns whether the pointer changed.
    async fn step(&mut self, context: &Context) -> Result<bool, ApiError> {
        let mut settings = policy(&self.topic.config.load());
        let mut step = self.next_step(context, settings).await?;
        if step.as_ref().is_some_and(Step::is_destructive) {
            let is_confirmed = context.controller.confirm(CONFIRM_WAIT).await.is_ok();
            settings = policy(&self.topic.config.load());
            if !is_confirmed {
                (settings.retention_bytes, settings.retention_ms) = (None, None);
                settings.deletes = false;
            }
            step = self.next_step(context, settings).await?;
        }
        let (Some(step), Some(leader)) = (step, &mut self.leader) else {
            return Ok(false);
        };
        let _slot = match step {
            Step::Delete | Step::Expire | Step::Evict(_) => context.others.acquire().await,
            _ => context.uploads.acquire().await,
        };
        let state = self.partition.leader_state();
        if !state.is_local || state.term != leader.term() || self.partition.check_open().is_err() {
            return Ok(false);
        }
        let ages = context.replicas.clock.ages();
        let update = leader.prepare(step, &settings, &ages).await;
        drop(_slot);
        match update.map_err(|error| from_tier(&error))? {
            Some(update) => self
                .commit(context, state.term, update)
                .await
                .map(|()| true),
            None => Ok(false),
        }
    }

    async fn commit(
        &self,
        context: &Context,
        term: u64,
        update: TierUpdate,
    ) -> Result<(), ApiError> {
        let (replica, (reply, outcome)) = (self.partition.replica, oneshot::channel());
        let update = Box::new(update);
        let work = Work::UpdateTier {
            replica,
            term,
            update,
            reply,
        };
        context.replicas.shards.submit(replica, work);
        let outcome = outcome.await.map_err(|_| task_ended())?;
        outcome.map(drop).map_err(|error| *error)
    }

    /// Publishes the result of some work, and pauses after a failure.
    fn finish(&mut self, context: &Context, result: Result<(), ApiError>) {
        let state = self.partition.leader_state();
        let is_deposed = (self.leader.as_ref())
            .is_some_and(|leader| !state.is_local || leader.term() != state.term);
        let error = result
            .err()
            .filter(|_| !is_deposed && self.partition.check_open().is_ok());
        self.pause = error.as_ref().map(|_| {
            let pause = self
                .pause
                .map_or(context.interval, |(pause, _)| PAUSE_MAX.min(2 * pause));
            (pause, Instant::now() + pause)
        });
        if let Some(error) = &error
            && let Some(suppressed) = context.failures.due(())
        {
            let (topic, partition) = (&self.topic.name, self.partition.number);
            tracing::warn!(%topic, partition, error = %error.message, suppressed, "tiering failed and will be retried");
        }
        context.update_progress(&self.partition, |progress| {
            progress.error = error.map(|error| error.message);
        });
    }
}
