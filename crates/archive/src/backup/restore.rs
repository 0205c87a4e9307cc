//! Restores clusters and topics from restore points.
//!
//! One metadata command (`command`) creates the topics from a point (`source`), with some `differences`
//! and the records' `ages`.
//! `plan` prepares and commits it, for each `kind` of restore, and `promotion` for a standby.
//! Each leader then completes its log (`load`),
//! and `tiering` copies the uploaded objects. All progress is in the logs, so a restore
//! continues after any failure. This module collects the progress and records its end.

mod ages;
pub(super) mod command;
mod differences;
mod kind;
mod load;
pub mod plan;
pub mod positions;
pub(super) mod promotion;
mod source;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use timberline_base::tasks::Task;
use timberline_coordinators::coordinator::Host;
use timberline_peer::calls;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::health::show_bytes;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::v1;
use timberline_replication::partition::{Partition, Restored};
use timberline_replication::positions::{PositionQuery, fetch_positions};
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::plan::unknown_topic_named;
use timberline_state::metadata::table::{Topic, id_bytes, topic_id};
use timberline_state::topic::config::TopicConfig;
use timberline_state::topic::name::is_internal;

use crate::backup::Backup;
use crate::backup::describe_point;

/// Interval at which the controller checks unfinished restores.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the broker stops.
pub async fn run(host: Arc<Host>, backup: Arc<Backup>, task: Task) {
    task.tolerates(Duration::from_secs(5));
    tokio::join!(load::run(&host, &backup), finish(&backup, &task));
}

/// The restored topics for which `selects` holds.
fn restored_topics(
    replicas: &LocalReplicas,
    selects: impl Fn(&pb::TopicRestore) -> bool,
) -> Vec<Arc<Topic>> {
    let table = replicas.metadata.table();
    let topics = table
        .topics()
        .filter(|topic| topic.restore.as_deref().is_some_and(&selects));
    topics.cloned().collect()
}

/// The local replicas of the topics that still depend on their origins.
fn unfinished_replicas(replicas: &LocalReplicas) -> Vec<Arc<Partition>> {
    let topics = restored_topics(replicas, |restore| !restore.copied).into_iter();
    let handles = topics.filter_map(|topic| replicas.directory.by_id(topic.id));
    let hosted = handles.flat_map(|topic| topic.hosted());
    hosted
        .filter(|partition| partition.restored.is_some())
        .collect()
}

/// Whether a local replica still lacks records of its restore point.
pub(super) fn is_loading(replicas: &LocalReplicas) -> bool {
    (unfinished_replicas(replicas).iter()).any(|partition| partition.is_loading())
}

/// The progress of the restored partitions that this broker leads.
pub fn local_progress(backup: &Backup) -> pb::RestoreProgress {
    let replicas = &*backup.replicas;
    let led = unfinished_replicas(replicas).into_iter();
    let led = led.filter(|partition| partition.leader_state().is_local);
    let partitions = led.map(|partition| {
        let (loading, tier) = (partition.is_loading(), &replicas.tier);
        let load_error = backup.load_errors.lock().get(&partition.replica).cloned();
        let load_error = load_error.filter(|_| loading);
        let (left, error) = tier.progress_of(&partition, |progress| {
            (progress.bytes_to_copy, progress.error.clone())
        });
        let pointer = partition
            .restored
            .as_ref()
            .and_then(|restored| restored.pointer);
        let is_damaged = || {
            tier.remote(&partition)
                .is_ok_and(|remote| remote.damage().is_some())
        };
        pb::PartitionProgress {
            topic_id: id_bytes(partition.topic),
            partition: partition.number,
            loading,
            pending_bytes: pointer.map_or(0, |pointer| left.unwrap_or(pointer.bytes.max(1))),
            damaged: load_error.as_ref().map_or_else(is_damaged, |error| {
                error.reason == Some(Reason::DataDamaged)
            }),
            error: load_error
                .map(|error| error.message)
                .or(error)
                .unwrap_or_default(),
        }
    });
    pb::RestoreProgress {
        partitions: partitions.collect(),
    }
}

/// Asks all brokers for the progress of these restored topics.
async fn statuses_of(backup: &Backup, topics: &[Arc<Topic>]) -> Vec<v1::RestoreStatus> {
    let replicas = &*backup.replicas;
    let topology = &replicas.topology;
    let mut reports = vec![local_progress(backup)];
    if let Some(peers) = topology.peers() {
        let others = topology
            .connected_brokers()
            .into_iter()
            .filter(|broker| *broker != topology.me());
        let requests = others
            .map(|broker| peers.call(broker, &calls::RESTORE_PROGRESS, &(), RESPONSE_TIMEOUT));
        reports.extend(
            join_all(requests.collect::<Vec<_>>())
                .await
                .into_iter()
                .flatten(),
        );
    }
    let reported = reports.iter().flat_map(|report| &report.partitions);
    let reported: HashMap<_, _> = reported
        .map(|at| ((&at.topic_id[..], at.partition), at))
        .collect();
    let status = |topic: &Arc<Topic>| {
        let restore = topic.restore.as_deref()?;
        let mut status = v1::RestoreStatus {
            topic: topic.name.clone(),
            point: restore.point.as_ref().map(describe_point),
            source_cluster_id: restore.origins.first()?.cluster_id.clone(),
            partitions: restore.partitions.len() as i32,
            copied: restore.copied,
            retention_paused: restore.retention_paused,
            awaits_point: awaits_point(backup, topic),
            ..v1::RestoreStatus::default()
        };
        for number in (0..status.partitions).filter(|_| !restore.copied) {
            let Some(progress) = reported.get(&(&topic.id.as_bytes()[..], number)) else {
                status.loading_partitions += 1;
                continue;
            };
            status.loading_partitions += i32::from(progress.loading);
            status.pending_bytes += progress.pending_bytes as i64;
            if !progress.error.is_empty() && !status.damaged {
                status.error = format!("partition {number}: {}", progress.error);
                status.damaged = progress.damaged;
            }
        }
        if let Some(damage) = newest_damage(backup, topic).filter(|_| restore.copied) {
            // The source may have the only other copy.
            status.error = format!("the newest restore point is damaged: {damage}");
            (status.damaged, status.awaits_point) = (true, true);
        }
        Some(status)
    };
    topics.iter().filter_map(status).collect()
}

/// The damage of the newest point, unless it is confined to another topic.
fn newest_damage(backup: &Backup, topic: &Topic) -> Option<String> {
    let catalog = Arc::clone(backup.replicas.metadata.table().backup());
    let damage = catalog.state(catalog.newest()?.number)?.damage.as_ref()?;
    let is_affected = damage.topic_id.is_empty()
        || damage.topic_id == id_bytes(topic.objects_id())
        || damage.affects_several_logs();
    is_affected.then(|| damage.what.clone())
}

/// Whether the newest point may be from before a restored topic was copied. Runs on the controller.
fn awaits_point(backup: &Backup, topic: &Topic) -> bool {
    let replicas = &*backup.replicas;
    let newest = replicas.metadata.table().backup().newest().copied();
    let is_copied = topic.restore.as_ref().is_some_and(|restore| restore.copied);
    let has_topic = |newest: pb::PointRef| {
        let (mut known, now_ms) = (backup.copied_ms.lock(), replicas.clock.now_ms());
        let copied_ms = known.entry(topic.id).or_insert(now_ms);
        // The clock may have been set back.
        *copied_ms = now_ms.min(*copied_ms);
        newest.time_ms >= *copied_ms
    };
    backup.is_on() && !(is_copied && newest.is_some_and(has_topic))
}

/// Whether all restores are complete, and a point should be taken so that their sources can go.
pub(super) fn wants_point(backup: &Backup) -> bool {
    let topics = restored_topics(&backup.replicas, |_| true);
    let is_copied = |topic: &Arc<Topic>| topic.restore.as_ref().is_some_and(|at| at.copied);
    let ids: HashSet<_> = topics.iter().map(|topic| topic.id).collect();
    backup.copied_ms.lock().retain(|id, _| ids.contains(id));
    // Every topic is visited, so that one point serves them all.
    let awaiting = topics.iter().filter(|topic| awaits_point(backup, topic));
    awaiting.count() > 0 && topics.iter().all(is_copied)
}

/// Ends the pause of retention in these topics, or in all if there are none. Returns those that had
/// one.
///
/// # Errors
/// `UNKNOWN_TOPIC`, or an error of the metadata change.
pub async fn resume_retention(
    replicas: &LocalReplicas,
    names: &[String],
) -> Result<Vec<String>, ApiError> {
    let is_unknown = |name: &&String| replicas.metadata.table().topic_named(name).is_none();
    if let Some(name) = names.iter().find(is_unknown) {
        return Err(unknown_topic_named(name));
    }
    let mut paused = restored_topics(replicas, |restore| restore.retention_paused);
    paused.retain(|topic| names.is_empty() || names.contains(&topic.name));
    if !paused.is_empty() {
        let command = Command::UpdateRestores(pb::UpdateRestores {
            retention_resumed: paused.iter().map(|topic| id_bytes(topic.id)).collect(),
            ..pb::UpdateRestores::default()
        });
        replicas.metadata.change("", |_| Ok(command)).await?;
    }
    if names.is_empty() && replicas.metadata.lacks_entries() {
        replicas.metadata.accept_lost_entries().await?;
        paused = replicas.metadata.table().topics().cloned().collect();
        paused.retain(|topic| !is_internal(&topic.name));
    }
    Ok(paused.iter().map(|topic| topic.name.clone()).collect())
}

/// Checks that compaction could run in a topic whose policy becomes `compact` alone.
///
/// # Errors
/// `INVALID_ARGUMENT` while the log lacks segments for restored records, or a leader's error.
pub async fn check_compactable(replicas: &LocalReplicas, topic: &Topic) -> Result<(), ApiError> {
    let policy = topic.config.get("cleanup.policy");
    let is_unchanged = policy.is_some_and(|policy| !policy.contains("delete"));
    let Some(restore) = topic.restore.as_ref().filter(|_| !is_unchanged) else {
        return Ok(());
    };
    let remote = (0..restore.partitions.len() as i32).filter_map(|partition| {
        let query = PositionQuery {
            topic: topic.id,
            partition,
            age_of: None,
            time_ms: None,
            counts_aborted: false,
        };
        Some((query, Restored::of(restore, partition)?.pointer?.uploaded))
    });
    let (queries, ends): (Vec<_>, Vec<_>) = remote.unzip();
    for (position, end) in fetch_positions(replicas, &queries)
        .await
        .into_iter()
        .zip(ends)
    {
        if position?.log_start < end {
            return Err(ApiError::invalid(
                "cleanup.policy",
                format!(
                    "topic {} cannot be compacted until its restored records have expired; use \
                     `compact,delete`, or restore it again with `timberline topic restore --download`",
                    topic.name
                ),
            ));
        }
    }
    Ok(())
}

/// The progress of all restored topics.
pub async fn statuses(backup: &Backup) -> Vec<v1::RestoreStatus> {
    let replicas = &*backup.replicas;
    statuses_of(backup, &restored_topics(replicas, |_| true)).await
}

/// What each restore has left to do, or its first error, by the ID of its operation.
fn describe_operations(
    topics: &[Arc<Topic>],
    statuses: &[v1::RestoreStatus],
) -> BTreeMap<String, String> {
    let mut by_operation: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (topic, status) in topics.iter().zip(statuses) {
        if let Some(id) = topic
            .restore
            .as_ref()
            .and_then(|restore| topic_id(&restore.operation_id))
        {
            by_operation.entry(id.to_string()).or_default().push(status);
        }
    }
    let describe = |own: Vec<&v1::RestoreStatus>| {
        if let Some(failing) = own.iter().find(|status| !status.error.is_empty()) {
            return format!("{}, {}", failing.topic, failing.error);
        }
        let loading: i32 = own.iter().map(|status| status.loading_partitions).sum();
        let bytes: i64 = own.iter().map(|status| status.pending_bytes).sum();
        format!(
            "{loading} partition(s) to load, {} to copy",
            show_bytes(bytes as _)
        )
    };
    by_operation
        .into_iter()
        .map(|(id, own)| (id, describe(own)))
        .collect()
}

/// On the controller, records which topics no longer need their origins, and resumes retention.
async fn finish(backup: &Backup, task: &Task) {
    task.reports_every(CHECK_INTERVAL);
    let replicas = &*backup.replicas;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let partitions = local_progress(backup).partitions.into_iter();
        let errors = partitions.filter(|at| at.loading && !at.error.is_empty());
        let error = errors.map(|at| at.error).min();
        task.report(error.map(|error| {
            format!("a partition cannot be restored (see `timberline backup status`): {error}")
        }));
        if !replicas.metadata.is_controller() {
            continue;
        }
        let mut update = pb::UpdateRestores::default();
        let topics = restored_topics(replicas, |restore| !restore.copied);
        let mut loading = HashSet::new();
        let mut states = BTreeMap::new();
        if !topics.is_empty() {
            let statuses = statuses_of(backup, &topics).await;
            states = describe_operations(&topics, &statuses);
            let unusable = statuses.iter().filter(|at| at.loading_partitions > 0);
            loading.extend(unusable.map(|status| status.topic.clone()));
            let copied = topics.iter().zip(statuses);
            let copied = copied
                .filter(|(_, status)| status.loading_partitions == 0 && status.pending_bytes == 0);
            update.copied = copied.map(|(topic, _)| id_bytes(topic.id)).collect();
        }
        *replicas.topology.space.restores.lock() = states;
        let (ages, pause_ms) = (replicas.clock.ages(), backup.settings.retention.0);
        let paused = restored_topics(replicas, |restore| {
            restore.retention_paused && !restore.is_branch
        });
        // A longer pause would also keep the records that were written after the restore.
        let due = paused.iter().filter(|topic| {
            let config = TopicConfig::resolve(&topic.config, &replicas.metadata.defaults());
            let pause_ms = config.retention_ms.map_or(pause_ms, |ms| ms.min(pause_ms));
            ages.is_over(topic.created_at_ms, pause_ms) && !loading.contains(&topic.name)
        });
        update.retention_resumed = due.map(|topic| id_bytes(topic.id)).collect();
        if update != pb::UpdateRestores::default() {
            let change = replicas
                .metadata
                .change("", |_| Ok(Command::UpdateRestores(update)));
            if let Err(error) = change.await {
                tracing::debug!(%error, "could not record the progress of a restore");
            }
        }
    }
}
