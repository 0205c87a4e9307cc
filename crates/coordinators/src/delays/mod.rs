//! Delayed delivery (ADR 0059). This module runs a task for each partition that needs one.
//!
//! - `release`: makes the records of a topic with `delivery.delay.ms` readable, on every replica.
//! - `scheduler`: moves the records of a delay topic to its target, on the leader. `log` reads them.
//! - `admission`: checks new records. `cleanup`: deletes old ones. `status`: descriptions and metrics.

mod admission;
mod cleanup;
mod log;
mod release;
mod scheduler;
mod status;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use timberline_base::api_errors::task_ended;
use timberline_base::supervisor::propagate_panic;
use timberline_base::tasks::Task;
use timberline_proto::error::ApiError;
use timberline_replication::partition::{Partition, TopicHandle};
use timberline_runtime::sync::Mutex;
use timberline_state::delays::release::Jumps;
use timberline_storage::ReplicaId;
use timberline_tier::History;
use tokio::task::JoinSet;

use self::scheduler::Scheduler;
use crate::coordinator::Host;

/// The interval between checks for new leaderships, if any topic has delays.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time for which a task overlooks a change of the settings or of the clock.
const TICK: Duration = Duration::from_secs(1);
/// An election can delay deliveries for this long.
const PROBLEM_TOLERANCE: Duration = Duration::from_secs(5);
const NO_AGREED_TIME: &str =
    "the brokers' clocks do not agree on the time, or too few brokers respond";

pub struct Delays {
    host: Arc<Host>,
    schedulers: Mutex<HashMap<ReplicaId, Arc<Scheduler>>>,
    delivered_records: AtomicU64,
    jumps: Mutex<Jumps>,
    /// The last minute of the monotonic clock in which a rejection was logged.
    warned_minute: Mutex<Option<i64>>,
}

/// A replica that has a task.
struct Delayed {
    host: Arc<Host>,
    topic: Arc<TopicHandle>,
    partition: Arc<Partition>,
    /// Why the task's last attempt has failed.
    problem: Mutex<Option<String>>,
}

impl Delayed {
    fn is_hosted(&self) -> bool {
        let hosted = self.topic.local_partition(self.partition.number);
        self.partition.check_open().is_ok()
            && hosted.is_some_and(|hosted| Arc::ptr_eq(&hosted, &self.partition))
    }

    /// Runs blocking work on the log.
    async fn with_log<T: Send + 'static>(
        &self,
        work: impl FnOnce(&History) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let history = self.host.replicas.tier.lookups().history(&self.partition);
        timberline_runtime::spawn_blocking(move || work(&history))
            .await
            .map_err(|_| task_ended())?
    }
}

impl Delays {
    pub fn new(host: &Arc<Host>) -> Arc<Delays> {
        Arc::new(Delays {
            host: Arc::clone(host),
            schedulers: Mutex::default(),
            delivered_records: AtomicU64::new(0),
            jumps: Mutex::default(),
            warned_minute: Mutex::default(),
        })
    }

    /// Runs until the broker stops.
    pub async fn run(self: Arc<Self>, task: Task) {
        task.tolerates(PROBLEM_TOLERANCE);
        let mut revisions = self.host.replicas.metadata.revisions();
        let (mut running, mut tasks) = (HashMap::new(), JoinSet::new());
        loop {
            // A topic may get a delay after a jump.
            self.time_for(0);
            let mut topics = self.host.replicas.directory.topics();
            topics.retain(|topic| topic.config.load().delivery.is_used());
            let supervise = async {
                loop {
                    while let Some(replica) = tasks.try_join_next().and_then(propagate_panic) {
                        running.remove(&replica);
                    }
                    for topic in &topics {
                        self.start_tasks(topic, &mut running, &mut tasks);
                    }
                    tokio::time::sleep(if topics.is_empty() {
                        TICK
                    } else {
                        POLL_INTERVAL
                    })
                    .await;
                }
            };
            tokio::select! {
                biased;
                _ = tokio::time::timeout(TICK, supervise) => {}
                _ = async { tokio::time::sleep(POLL_INTERVAL).await; revisions.changed().await } => {}
            }
            // The new primary delivers the records of a former one.
            let is_primary = self.host.replicas.topology.is_primary();
            task.report(self.problems(running.values()).filter(|_| is_primary));
        }
    }

    fn start_tasks(
        self: &Arc<Self>,
        topic: &Arc<TopicHandle>,
        running: &mut HashMap<ReplicaId, Arc<Delayed>>,
        tasks: &mut JoinSet<ReplicaId>,
    ) {
        let settings = &topic.config.load().delivery;
        for partition in topic.hosted() {
            let (id, state, delay_ms) = (
                partition.replica,
                partition.leader_state(),
                settings.delay_ms,
            );
            let schedules = settings.target.is_some()
                && state.is_local
                && state.committed_in_term
                && !partition.is_loading();
            if running.contains_key(&id) || delay_ms == 0 && !schedules {
                continue;
            }
            let replica = Arc::new(Delayed {
                host: Arc::clone(&self.host),
                topic: Arc::clone(topic),
                partition,
                problem: Mutex::default(),
            });
            running.insert(id, Arc::clone(&replica));
            let (delays, is_paused) = (Arc::clone(self), settings.is_paused);
            tasks.spawn(async move {
                if schedules {
                    let scheduler = Scheduler::new(replica, state.term, is_paused);
                    delays.schedulers.lock().insert(id, Arc::clone(&scheduler));
                    Box::pin(scheduler.run(&delays.delivered_records)).await;
                    delays.schedulers.lock().remove(&id);
                } else {
                    release::run(&delays, &replica, delay_ms).await;
                }
                id
            });
        }
    }

    /// The monotonic time, and the cluster time without its jumps during this delay.
    fn time_for(&self, delay_ms: i64) -> (i64, Option<i64>) {
        let (clock, mut jumps) = (&self.host.replicas.clock, self.jumps.lock());
        let (now_ms, mono_ms) = (clock.agreed_ms(), clock.steady_ms());
        (
            mono_ms,
            now_ms.map(|now_ms| jumps.earliest(mono_ms, now_ms, delay_ms)),
        )
    }

    fn scheduler_of(&self, partition: &Partition) -> Option<Arc<Scheduler>> {
        self.schedulers.lock().get(&partition.replica).cloned()
    }
}
