//! Restores clusters and topics from restore points.
//!
//! One metadata command creates the topics (`plan`). Each leader then completes its log (`load`),
//! and `tiering` copies the uploaded objects. All progress is in the logs, so a restore
//! continues after any failure. This module collects the progress and records its end.

mod load;
pub(crate) mod plan;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use timberline_proto::error::Reason;
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_proto::v1;
use timberline_state::metadata::table::{Topic, id_bytes};

use crate::backup::Backup;
use crate::backup::describe_point;
use crate::base::tasks::Task;
use crate::coordinator::Host;
use crate::peer::calls;
use crate::replication::partition::Partition;
use crate::replication::replicas::LocalReplicas;

/// Interval at which the controller checks unfinished restores.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the broker stops.
pub(crate) async fn run(host: Arc<Host>, backup: Arc<Backup>, task: Task) {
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

/// The progress of the restored partitions that this broker leads.
pub(crate) fn local_progress(backup: &Backup) -> pb::RestoreProgress {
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
        Some(status)
    };
    topics.iter().filter_map(status).collect()
}

/// The progress of all restored topics.
pub(crate) async fn statuses(backup: &Backup) -> Vec<v1::RestoreStatus> {
    let replicas = &*backup.replicas;
    statuses_of(backup, &restored_topics(replicas, |_| true)).await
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
        if !topics.is_empty() {
            let statuses = statuses_of(backup, &topics).await;
            let copied = topics.iter().zip(statuses);
            let copied = copied
                .filter(|(_, status)| status.loading_partitions == 0 && status.pending_bytes == 0);
            update.copied = copied.map(|(topic, _)| id_bytes(topic.id)).collect();
        }
        let (ages, pause_ms) = (replicas.clock.ages(), backup.settings.retention.0);
        let paused = restored_topics(replicas, |restore| {
            restore.retention_paused && !restore.is_branch
        });
        let due = paused
            .iter()
            .filter(|topic| ages.is_over(topic.created_at_ms, pause_ms));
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
