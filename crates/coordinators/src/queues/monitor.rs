//! Watches the queues that this broker coordinates.
//!
//! Each pass describes them, keeps the result for the metrics, and activates the share partitions
//! that have work to do although no worker has made their leader load them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use timberline_base::tasks::Task;
use timberline_config::BrokerConfig;
use timberline_peer::calls;
use timberline_proto::internal::{self as pb, queue_command::Kind};
use timberline_proto::v1::{DescribeQueueResponse, QueuePartition};
use timberline_replication::positions::{PositionQuery, fetch_positions};
use timberline_replication::replicas::LocalReplicas;
use timberline_runtime::sync::Mutex;
use timberline_state::metadata::table::topic_id;
use timberline_state::queues::PARTITIONS;
use timberline_state::redriven::Redriven;
use timberline_state::topic::dead_letters;

use super::coordinators::command;
use super::isolation::Presences;
use super::leader::SharePartitions;
use crate::coordinator::StateMachineTopic;

/// The pause after a pass is at least this multiple of its duration, up to a limit.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// An election can keep a dead letter from being copied for this long.
const PROBLEM_TOLERANCE: Duration = Duration::from_secs(5);
const ACTIVATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent activations.
const CONCURRENCY: usize = 16;

/// Adds topic names to a description, and removes the partitions of deleted topics.
pub fn add_names(replicas: &LocalReplicas, queue: &mut DescribeQueueResponse) {
    queue.partitions.retain_mut(|partition| {
        let topic = replicas.directory.by_id_bytes(&partition.topic_id);
        topic
            .map(|topic| partition.topic = topic.name.clone())
            .is_ok()
    });
    (queue.partitions).sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
}

/// Adds the partitions of the queue's topics that have no state yet. They have no totals.
fn add_unread_partitions(replicas: &LocalReplicas, queue: &mut DescribeQueueResponse) {
    let mut unread = Vec::new();
    for known in queue.partitions.chunk_by(|a, b| a.topic_id == b.topic_id) {
        let topic = replicas.directory.by_id_bytes(&known[0].topic_id);
        let numbers = 0..topic.map_or(0, |topic| topic.partition_count() as i32);
        let is_missing = |number: &i32| {
            known
                .binary_search_by_key(number, |at| at.partition)
                .is_err()
        };
        unread.extend(numbers.filter(is_missing).map(|partition| QueuePartition {
            topic_id: known[0].topic_id.clone(),
            topic: known[0].topic.clone(),
            partition,
            ..QueuePartition::default()
        }));
    }
    queue.partitions.extend(unread);
    (queue.partitions).sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
}

/// Adds end offsets, lag and ages from the partitions' leaders. Must follow [`add_names`].
pub async fn add_lag(replicas: &LocalReplicas, queues: &mut [DescribeQueueResponse]) {
    for queue in queues.iter_mut() {
        add_unread_partitions(replicas, queue);
    }
    let query = |partition: &QueuePartition, counts_aborted| PositionQuery {
        topic: topic_id(&partition.topic_id).unwrap_or_default(),
        partition: partition.partition,
        age_of: Some(partition.start_offset),
        time_ms: None,
        counts_aborted,
    };
    let mut queries = Vec::new();
    for queue in queues.iter() {
        let config = replicas.metadata.table().group_config(&queue.group_id);
        let partitions = queue.partitions.iter();
        queries.extend(partitions.map(|at| query(at, !config.settings.read_committed)));
    }
    let mut positions = fetch_positions(replicas, &queries).await.into_iter();
    for queue in queues {
        let config = replicas.metadata.table().group_config(&queue.group_id);
        for (partition, position) in queue.partitions.iter_mut().zip(positions.by_ref()) {
            let position = match position {
                Ok(position) => position,
                Err(error) => {
                    partition.error = Some(error.to_item());
                    continue;
                }
            };
            if partition.totals.is_none() {
                partition.start_offset = position.log_start;
            }
            let unfinished = position.end
                - position.withheld
                - partition.start_offset
                - partition.finished_ahead;
            let retained = position.end - position.log_start;
            // Transaction markers are finished only when a worker reaches them.
            let in_log = retained.min(position.unread);
            // A lock or a pending dead letter outlives the deletion of its record.
            let deleted = (position.log_start - partition.start_offset).clamp(
                0,
                (partition.locked + partition.dead_letters_pending).max(0),
            );
            // A delay may have been raised after records were delivered.
            let in_progress = position
                .withheld
                .min(partition.locked + partition.retrying + partition.dead_letters_pending);
            let lag = unfinished.min(in_log + deleted).max(in_progress).max(0);
            partition.log_start_offset = Some(position.log_start);
            partition.end_offset = Some(position.end);
            partition.lag = Some(lag);
            partition.oldest_ms = position.age_of_backlog(lag);
            let taken = partition.finished_ahead + partition.locked + partition.retrying;
            let reached = position.next_record.max(partition.start_offset + taken);
            let open = position
                .open_transaction
                .filter(|open| config.settings.read_committed && open.offset <= reached);
            partition.open_transaction_ms = open.map(|open| open.age_ms);
        }
    }
}

/// Counts the dead letters that await a redrive.
pub async fn add_dead_letters(replicas: &LocalReplicas, queues: &mut [DescribeQueueResponse]) {
    let (mut queries, mut counts) = (Vec::new(), Vec::new());
    {
        let table = replicas.metadata.table();
        let mut users = HashMap::<String, usize>::new();
        for group in table.configured_groups() {
            *users.entry(table.dead_letter_topic_of(group)).or_default() += 1;
        }
        for queue in queues.iter_mut() {
            let name = table.dead_letter_topic_of(&queue.group_id);
            let topic = table.topic_named(&name);
            if topic.is_none() && name == dead_letters::default_name(&queue.group_id) {
                queue.awaiting_redrive = Some(0);
            }
            queue.shares_dead_letter_topic =
                topic.is_some_and(|topic| users.get(&topic.name) > Some(&1));
            counts.push(topic.map_or(0, |topic| topic.partitions.len()));
            queries.extend(topic.iter().flat_map(|topic| {
                (0..topic.partitions.len() as i32).map(|partition| PositionQuery {
                    topic: topic.id,
                    partition,
                    // This spares the confirmation of the leadership.
                    age_of: Some(i64::MAX),
                    time_ms: None,
                    counts_aborted: true,
                })
            }));
        }
    }
    let positions = fetch_positions(replicas, &queries).await;
    let mut positions = queries.iter().zip(positions);
    for (queue, count) in queues
        .iter_mut()
        .zip(counts)
        .filter(|(_, count)| *count > 0)
    {
        let awaiting = positions.by_ref().take(count).map(|(query, ends)| {
            let (ends, redriven) = (
                ends.ok()?,
                Redriven::of(&queue.redriven, query.topic, query.partition),
            );
            Some(redriven.awaiting(ends.log_start..ends.end))
        });
        let awaiting: Option<i64> = Vec::from_iter(awaiting).into_iter().sum();
        // Others may write to the topic too.
        let copied = queue
            .partitions
            .iter()
            .filter_map(|at| at.totals)
            .map(|totals| totals.dead_lettered);
        queue.shares_dead_letter_topic |= awaiting > Some(copied.sum());
        queue.awaiting_redrive = awaiting;
    }
}

/// The age of a queue's oldest unfinished record, among the partitions whose leaders responded.
/// `None` if a record's age is unknown.
pub(crate) fn oldest_ms(queue: &DescribeQueueResponse) -> Option<i64> {
    if (queue.partitions.iter()).any(|at| at.lag.is_some() && at.oldest_ms.is_none()) {
        return None;
    }
    queue
        .partitions
        .iter()
        .filter_map(|partition| partition.oldest_ms)
        .max()
}

/// Why a queue's leader cannot copy dead letters or read the next record.
fn problem_of(queue: &DescribeQueueResponse) -> Option<String> {
    let failing = queue.partitions.iter().find(|at| !at.problem.is_empty())?;
    Some(format!(
        "queue {} is stuck in {}/{}: {}; see `timberline group explain`",
        queue.group_id, failing.topic, failing.partition, failing.problem
    ))
}

/// Whether a share partition's state can be wrong or incomplete until its leader loads it.
fn needs_leader(replicas: &LocalReplicas, partition: &QueuePartition) -> bool {
    let topic = topic_id(&partition.topic_id).unwrap_or_default();
    let leader = replicas.topology.leader_of(topic, partition.partition);
    let has_progress = partition.start_offset > 0 || partition.finished_ahead > 0;
    // An unclean recovery may have reused the offsets.
    let has_new_leader = has_progress && leader.is_some_and(|(term, _)| term > partition.term);
    let is_overtaken = partition.log_start_offset > Some(partition.start_offset);
    let has_only_markers =
        partition.lag == Some(0) && partition.end_offset > Some(partition.start_offset);
    partition.totals.is_some()
        && (partition.dead_letters_pending > 0
            || is_overtaken
            || has_only_markers
            || has_new_leader)
}

pub struct Monitor {
    led: Arc<SharePartitions>,
    workers: Arc<Presences>,
    /// The lost records of each queue at the previous pass.
    losses: Mutex<HashMap<String, i64>>,
    interval: Duration,
    /// The result of the latest pass, oldest record first.
    latest: Mutex<Vec<Arc<DescribeQueueResponse>>>,
}

impl Monitor {
    pub(super) fn new(
        config: &BrokerConfig,
        led: &Arc<SharePartitions>,
        workers: &Arc<Presences>,
    ) -> Monitor {
        Monitor {
            workers: Arc::clone(workers),
            losses: Mutex::default(),
            led: Arc::clone(led),
            interval: config.metrics.group_interval.duration().min(PAUSE_MAX),
            latest: Mutex::default(),
        }
    }

    /// The queues that this broker still coordinates, oldest record first.
    pub(crate) fn latest(&self) -> Vec<Arc<DescribeQueueResponse>> {
        let mut latest = self.latest.lock().clone();
        latest.retain(|queue| {
            let partition = StateMachineTopic::partition_of(&queue.group_id, PARTITIONS);
            self.led.coordinators.running.at(partition).is_some()
        });
        latest
    }

    pub(super) async fn run(&self, task: &Task) {
        task.reports_every(PAUSE_MAX);
        task.tolerates(PROBLEM_TOLERANCE);
        loop {
            let started = Instant::now();
            Box::pin(self.pass()).await;
            self.workers.prune();
            let problem = self.latest().iter().find_map(|queue| problem_of(queue));
            let is_primary = self.led.coordinators.host.replicas.topology.is_primary();
            task.report(problem.filter(|_| is_primary));
            let pause = (started.elapsed() * PAUSE_FACTOR).clamp(self.interval, PAUSE_MAX);
            tokio::time::sleep(pause).await;
        }
    }

    async fn describe_local(&self) -> Vec<DescribeQueueResponse> {
        let coordinators = &self.led.coordinators;
        let mut described = Vec::new();
        for (partition, _) in coordinators.running.all() {
            let send = |commands| async move {
                let response = coordinators.respond(pb::QueueCommands {
                    partition,
                    commands,
                });
                response.await.unwrap_or_default().replies.into_iter()
            };
            let listed = send(vec![command("", Kind::List(false))]).await;
            let listed = listed.flat_map(|reply| reply.queues);
            let commands = listed.map(|queue| command(&queue.group_id, Kind::Describe(false)));
            let replies = send(commands.collect()).await;
            described.extend(replies.filter_map(|reply| reply.description));
        }
        described
    }

    async fn pass(&self) {
        let replicas = &self.led.coordinators.host.replicas;
        let mut queues = self.describe_local().await;
        queues
            .iter_mut()
            .for_each(|queue| add_names(replicas, queue));
        add_lag(replicas, &mut queues).await;
        if !queues.is_empty() {
            add_dead_letters(replicas, &mut queues).await;
        }
        queues.sort_by_cached_key(|queue| Reverse(oldest_ms(queue)));
        let mut inactive = Vec::new();
        for queue in &queues {
            let has_work = |partition: &&QueuePartition| needs_leader(replicas, partition);
            inactive.extend(queue.partitions.iter().filter(has_work).map(|partition| {
                pb::ActivateSharePartition {
                    group_id: queue.group_id.clone(),
                    topic_id: partition.topic_id.clone(),
                    partition: partition.partition,
                }
            }));
        }
        self.log_losses(&queues);
        *self.latest.lock() = queues.into_iter().map(Arc::new).collect();
        let activate = |request| self.activate(request);
        stream::iter(inactive)
            .for_each_concurrent(CONCURRENCY, activate)
            .await;
    }

    fn log_losses(&self, queues: &[DescribeQueueResponse]) {
        let mut losses = self.losses.lock();
        let before = std::mem::take(&mut *losses);
        for queue in queues {
            let totals = queue.partitions.iter().filter_map(|at| at.totals);
            let (group, lost) = (&queue.group_id, totals.map(|at| at.lost).sum::<i64>());
            if lost > before.get(group).copied().unwrap_or_default() {
                tracing::warn!(
                    group,
                    total = lost,
                    "a queue has lost unfinished records to retention or a trim"
                );
            }
            losses.insert(group.clone(), lost);
        }
    }

    /// The next pass retries a failure.
    async fn activate(&self, request: pb::ActivateSharePartition) {
        let topology = &self.led.coordinators.host.controller.topology;
        let topic = topic_id(&request.topic_id).unwrap_or_default();
        let _ = match (
            topology.leader_of(topic, request.partition),
            topology.peers(),
        ) {
            (Some((_, leader)), Some(peers)) if leader != topology.me() => {
                (peers.call(leader, &calls::ACTIVATE_QUEUE, &request, ACTIVATE_TIMEOUT)).await
            }
            _ => self.led.activate(&request),
        };
    }
}
