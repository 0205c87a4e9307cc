//! Completes the logs of restored partitions: appends the records that the log's pointer does not
//! cover, and ends the transactions that were open at the cut.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use timberline_base::api_errors::{from_tier, task_ended};
use timberline_base::log_limiter::LogLimiter;
use timberline_base::supervisor::propagate_panic;
use timberline_coordinators::coordinator::{Host, leads};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal_topics::is_state_log;
use timberline_record::Batch;
use timberline_replica::{WriteOptions, WriteOrigin};
use timberline_replication::ack::Ticket;
use timberline_replication::partition::{Outcome, Partition, Restored};
use timberline_replication::shard::Work;
use timberline_storage::ReplicaId;
use timberline_tier::Error;
use timberline_tier::backup::{Archive, Point, SavedLog, final_markers};
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::task::JoinSet;

use super::unfinished_replicas;
use crate::backup::{Backup, point_id};

/// Partitions that are loaded at a time. Each holds up to 8 MiB.
const LOADS_MAX: usize = 16;
/// Batches of one partition that may await their commit.
const IN_FLIGHT_MAX: usize = 1024;
/// Interval between checks for new leaderships while replicas are loading.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A restore point, read once for all its partitions.
type SharedPoint = Arc<OnceCell<Point>>;

/// Runs until the broker stops.
pub(super) async fn run(host: &Arc<Host>, backup: &Arc<Backup>) {
    let (replicas, slots) = (&host.replicas, Arc::new(Semaphore::new(LOADS_MAX)));
    let (mut running, mut tasks) = (HashSet::<ReplicaId>::new(), JoinSet::new());
    let (mut points, failures) = (
        HashMap::<u64, SharedPoint>::new(),
        Arc::new(LogLimiter::<()>::default()),
    );
    let mut revisions = replicas.metadata.revisions();
    loop {
        while let Some(replica) = tasks.try_join_next().and_then(propagate_panic) {
            running.remove(&replica);
        }
        let mut loading = unfinished_replicas(replicas);
        loading.retain(|partition| partition.is_loading());
        // Groups come first, because every consumer needs them.
        loading.sort_by_cached_key(|partition| {
            !is_state_log(&replicas.topology.topic_name(partition.topic))
        });
        for partition in &loading {
            let (state, partition) = (partition.leader_state(), Arc::clone(partition));
            if !state.is_local || !state.committed_in_term || !running.insert(partition.replica) {
                continue;
            }
            let point = partition
                .restored
                .as_ref()
                .and_then(|restored| restored.topic.point);
            let point = Arc::clone(points.entry(point.unwrap_or_default().nonce).or_default());
            let (host, slots, failures) =
                (Arc::clone(host), Arc::clone(&slots), Arc::clone(&failures));
            let backup = Arc::clone(backup);
            tasks.spawn(async move {
                let slot = slots.acquire().await;
                let loaded = load(&host, &partition, &point).await;
                drop(slot);
                if let Some(error) = loaded.err().filter(|_| leads(&partition, state.term)) {
                    if let Some(suppressed) = failures.due(()) {
                        let topic = host.replicas.topology.topic_name(partition.topic);
                        tracing::warn!(%topic, partition = partition.number, error = %error.message, suppressed, "could not restore a partition; retrying");
                    }
                    backup.load_errors.lock().insert(partition.replica, error);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                partition.replica
            });
        }
        if loading.is_empty() {
            points.clear();
            backup.load_errors.lock().clear();
            // A replica may also appear later, once this broker is admitted.
            let _ = tokio::time::timeout(RETRY_DELAY, revisions.changed()).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn of_tier(error: Error) -> ApiError {
    match error {
        Error::BadObject(_) | Error::BadManifest(_) => ApiError::new(
            Reason::DataDamaged,
            format!("the restore point is damaged: {error}"),
        ),
        _ => from_tier(&error),
    }
}

async fn open(
    host: &Host,
    restored: &Restored,
    point: &SharedPoint,
    number: i32,
) -> Result<SavedLog, Error> {
    let missing = || Error::BadObject("it lacks the topic".to_owned().into());
    let origin = restored.topic.origins.first().ok_or_else(missing)?;
    let archive = Archive::of(
        &host.replicas.tier.bucket()?,
        &origin.url,
        &origin.cluster_id,
    )?;
    let id = point_id(&restored.topic.point.unwrap_or_default());
    let log = |point: &Point| {
        let mut topics = point.info().topics.iter();
        let topic = topics.find(|topic| topic.id == origin.topic_id);
        point.log(topic.ok_or_else(missing)?, number.unsigned_abs())
    };
    match point.get_or_try_init(|| archive.open(id)).await {
        // The damaged pack may have only other logs. It may also be put back, so this is not shared.
        Err(error @ Error::BadObject(_)) => log(&archive.open_readable(id).await?.0).or(Err(error)),
        point => log(point?),
    }
}

async fn committed(outcome: oneshot::Receiver<Outcome>) -> Result<(), ApiError> {
    let outcome = outcome.await.map_err(|_| task_ended())?;
    outcome.map(drop).map_err(|error| *error)
}

/// Continues wherever an earlier leader stopped.
async fn load(
    host: &Host,
    partition: &Arc<Partition>,
    point: &SharedPoint,
) -> Result<(), ApiError> {
    let Some(restored) = &partition.restored else {
        return Ok(());
    };
    let (log, shards, replica) = (&partition.log, &host.replicas.shards, partition.replica);
    let mut offset = log.segments().end_offset();
    let mut pending = VecDeque::new();
    if offset < restored.end {
        let saved = open(host, restored, point, partition.number)
            .await
            .map_err(of_tier)?;
        while offset < restored.end {
            for batch in saved
                .replay(offset, restored.topic.is_switchover)
                .await
                .map_err(of_tier)?
            {
                offset = batch.header().next_offset();
                append(host, partition, batch, &mut pending).await?;
            }
        }
    }
    for batch in Batch::gap(offset..restored.next) {
        append(host, partition, batch, &mut pending).await?;
    }
    for outcome in pending {
        committed(outcome).await?;
    }
    // Batches of an earlier attempt may still await their commit.
    if log.records().high_watermark() < restored.next {
        return Ok(());
    }
    let (reply, outcome) = oneshot::channel();
    let before = Some(restored.log_start);
    shards.submit(
        replica,
        Work::Trim {
            replica,
            before,
            reply,
        },
    );
    committed(outcome).await?;
    for marker in final_markers(log, restored.end, &restored.topic.committing) {
        let (reply, outcome) = oneshot::channel();
        shards.end_transaction(marker, vec![(replica, reply)]);
        committed(outcome).await?;
    }
    Ok(())
}

/// Submits a batch, after waiting for earlier ones as far as the limits require.
async fn append(
    host: &Host,
    partition: &Arc<Partition>,
    batch: Batch,
    pending: &mut VecDeque<oneshot::Receiver<Outcome>>,
) -> Result<(), ApiError> {
    let bytes = batch.bytes().len() as u64;
    let permit = loop {
        let permit = host.budget.reserve(partition, bytes).ok();
        if let Some(permit) = permit.filter(|_| pending.len() < IN_FLIGHT_MAX) {
            break permit;
        }
        match pending.pop_front() {
            Some(outcome) => committed(outcome).await?,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let (sender, outcome) = oneshot::channel();
    let work = Work::Batch {
        batch,
        rules: WriteOptions {
            origin: WriteOrigin::Restore,
            ..WriteOptions::default()
        },
        ticket: Ticket::for_broker(sender, permit, bytes),
    };
    host.replicas.shards.submit(partition.replica, work);
    pending.push_back(outcome);
    Ok(())
}
