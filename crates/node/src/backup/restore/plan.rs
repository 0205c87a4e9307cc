//! Turns a restore point into the metadata command that creates its topics. Runs on the controller.

use std::sync::Arc;

use futures::future::try_join_all;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::{internal as pb, v1};
use timberline_record::Limits;
use timberline_state::groups::topic::TOPIC as GROUPS_TOPIC;
use timberline_state::metadata::plan::{self, BACKUP_LEVEL, PRODUCER_IDS_RESERVED, TERM_STRIDE};
use timberline_state::metadata::table::id_bytes;
use timberline_state::queues::TOPIC as QUEUES_TOPIC;
use timberline_state::topic::config::TopicConfig;
use timberline_state::topic::name::{is_internal, is_restored_internal};
use timberline_state::transactions::api::{Participant, Settings};
use timberline_state::transactions::{TOPIC as TRANSACTIONS_TOPIC, Transactions};
use timberline_tier::backup::{Archive, Point, PointId, SavedLog, SavedTopic};
use timberline_tier::{Error, Origin};
use uuid::Uuid;

use crate::backup::{describe_point, point_id, point_ref};
use crate::peer::calls::Payload;
use crate::replication::metadata::frontend::producer_id_floor;
use crate::replication::replicas::LocalReplicas;
use crate::replication::tier::TierStore;

/// A running source takes its next point within its interval, plus as much again up to this.
const POINT_DELAY_MS_MAX: u64 = 10_000;

fn rejected(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::RestoreRejected, message.into())
}

/// Not retriable, so that a wrong URL or key is reported at once.
fn unreadable(error: Error) -> ApiError {
    match error {
        Error::NoPoint(message) => ApiError::new(Reason::NoRestorePoint, message),
        Error::Unavailable(_) => rejected(format!("cannot read the backup: {error}")),
        _ => rejected(format!(
            "the restore point is damaged, so choose an earlier time: {error}"
        )),
    }
}

fn store(replicas: &LocalReplicas) -> Result<&TierStore, ApiError> {
    if replicas.metadata.table().feature_level() < BACKUP_LEVEL {
        return Err(rejected(format!(
            "a restore requires feature level {BACKUP_LEVEL}; see `timberline cluster level`"
        )));
    }
    let store = replicas.tier.store.as_ref();
    store.ok_or_else(|| {
        rejected("a restore needs a store for the restored records; set tier.url on all brokers")
    })
}

async fn find(replicas: &LocalReplicas, url: &str) -> Result<(Archive, Vec<PointId>), ApiError> {
    let store = store(replicas)?;
    let location = store.location.at(url);
    let own = Archive::own(&store.bucket);
    let archive = Archive::find(&location, own.cluster())
        .await
        .map_err(unreadable)?;
    let points = archive.points().await.map_err(unreadable)?;
    Ok((archive, points))
}

fn show_time(unix_ms: i64) -> String {
    let since_1970 =
        std::time::Duration::from_millis(unix_ms.clamp(0, 253_402_300_799_999).unsigned_abs());
    humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + since_1970).to_string()
}

/// The newest point at or before a time.
fn select(points: &[PointId], at_ms: Option<i64>) -> Result<PointId, ApiError> {
    let found = points
        .iter()
        .rfind(|point| at_ms.is_none_or(|at_ms| point.time_ms <= at_ms));
    found.copied().ok_or_else(|| {
        let message = match points.first().zip(at_ms) {
            Some((first, at_ms)) => format!(
                "{} is before the oldest restore point, {}",
                show_time(at_ms),
                show_time(first.time_ms)
            ),
            None => "there is no restore point yet".to_owned(),
        };
        ApiError::new(Reason::NoRestorePoint, message)
    })
}

/// The participants of the transactions that were decided to commit, with their producers.
async fn committing(point: &Point) -> Result<Vec<(i64, Participant)>, Error> {
    let replay = |log: SavedLog| async move {
        let mut state = Transactions::new(Arc::new(Settings::new(u32::MAX, i64::MAX)));
        let mut offsets = log.offsets();
        loop {
            let batches = log.read(offsets.start).await?;
            if batches.is_empty() {
                return Ok::<_, Error>(state.committing().collect::<Vec<_>>());
            }
            for batch in batches {
                let records = batch.records(&Limits::stored());
                let records = records.and_then(Iterator::collect::<Result<Vec<_>, _>>);
                let records = records.map_err(|error| Error::BadObject(error.to_string()))?;
                for record in records
                    .into_iter()
                    .filter(|record| record.offset >= offsets.start)
                {
                    // The coordinator skips inconsistent records too.
                    let _ = state.replay(&record.value.unwrap_or_default());
                }
                offsets.start = batch.header().next_offset();
            }
        }
    };
    let mut logs = Vec::new();
    for topic in point
        .info()
        .topics
        .iter()
        .filter(|topic| topic.name == TRANSACTIONS_TOPIC)
    {
        for partition in 0..topic.partitions {
            logs.push(replay(point.log(topic, partition)?));
        }
    }
    Ok(try_join_all(logs).await?.concat())
}

/// A topic's settings as of a point.
pub(in crate::backup) fn saved_config(replicas: &LocalReplicas, saved: &SavedTopic) -> TopicConfig {
    let explicit = saved.config.clone().into_iter().collect();
    TopicConfig::resolve(&explicit, &replicas.metadata.bounds.defaults)
}

/// Whether a restore reads all records of the topic before it serves any.
pub(in crate::backup) fn is_replayed(config: &TopicConfig, stays_remote: bool) -> bool {
    // Compaction needs local records, and the other setting would delete remote ones.
    config.compaction.is_some() && !stays_remote
        || !config.tiering.is_enabled && config.tiering.deletes_when_disabled
}

/// The command for one topic, without replicas. `template` has the values that all topics share.
fn restored_topic(
    replicas: &LocalReplicas,
    (point, saved): (&Point, &SavedTopic),
    committing: &[(i64, Participant)],
    template: &pb::TopicRestore,
) -> Result<pb::CreateTopic, Error> {
    let is_groups = saved.name == GROUPS_TOPIC;
    let config = saved_config(replicas, saved);
    let is_local = is_replayed(&config, template.stays_remote);
    let (mut partitions, mut term) = (Vec::new(), 0);
    for number in 0..saved.partitions {
        let log = point.log(saved, number)?;
        term = term.max(log.term());
        partitions.push(pb::RestoredPartition {
            log_start: log.offsets().start,
            end: log.offsets().end,
            pointer: (log.pointer().filter(|_| !is_local))
                .map(|pointer| pointer.to_bytes())
                .unwrap_or_default(),
        });
    }
    let source = Origin {
        url: point.archive().url().to_owned(),
        cluster: point.archive().cluster().to_owned(),
        topic: saved.id.clone(),
        below_term: term + TERM_STRIDE,
        partitions: None,
    };
    let origins = [source].into_iter().chain(point.origins(saved));
    let origins = origins.map(|origin| pb::RestoreOrigin {
        url: origin.url,
        cluster_id: origin.cluster,
        topic_id: origin.topic,
        below_term: origin.below_term,
        partitions: origin.partitions,
    });
    let committing = committing
        .iter()
        .filter(|(_, participant)| match participant {
            Participant::Records(topic, _) => *topic == saved.uuid(),
            Participant::Offsets(_) => is_groups,
        });
    let mut committing: Vec<_> = committing.map(|(producer, _)| *producer).collect();
    committing.dedup();
    Ok(pb::CreateTopic {
        name: saved.name.clone(),
        topic_id: saved.id.clone(),
        partitions: Vec::new(),
        replication_factor: if is_restored_internal(&saved.name) {
            0
        } else {
            saved.replication_factor as i32
        },
        config: saved.config.clone().into_iter().collect(),
        created_at_ms: replicas.clock.now_ms(),
        restore: Some(pb::TopicRestore {
            origins: origins.collect(),
            point: Some(point_ref(point.info().id)),
            partitions,
            committing,
            retention_paused: config.retention_ms.is_some(),
            ..template.clone()
        }),
    })
}

async fn commit(
    replicas: &LocalReplicas,
    request_id: &str,
    restore: pb::RestoreTopics,
) -> Result<Uuid, ApiError> {
    let (metadata, live) = (&replicas.metadata, replicas.topology.usable_brokers());
    let plan = |table: &_| plan::restore_topics(table, restore, &live, &metadata.bounds);
    metadata.change(request_id, plan).await
}

fn response(cluster: &str, point: &pb::PointRef) -> v1::RestoreResponse {
    v1::RestoreResponse {
        point: Some(describe_point(point)),
        source_cluster_id: cluster.to_owned(),
    }
}

/// Restores another cluster's point, unless this cluster already has.
///
/// # Errors
/// `RESTORE_REJECTED`, `NO_RESTORE_POINT`, or the errors of creating topics.
pub(crate) async fn cluster(
    replicas: &LocalReplicas,
    request: v1::RestoreClusterRequest,
) -> Result<v1::RestoreResponse, ApiError> {
    // A request that was sent to the source itself finds no other cluster.
    let not_empty = |error| {
        plan::check_empty(&replicas.metadata.table())
            .err()
            .unwrap_or(error)
    };
    let (archive, points) = find(replicas, &request.url).await.map_err(not_empty)?;
    let repeated = || {
        let table = replicas.metadata.table();
        let from = table
            .backup()
            .restored_from()
            .filter(|from| from.cluster_id == archive.cluster())?;
        let point = from.point?;
        let is_same = request.at_ms.is_none()
            || select(&points, request.at_ms).is_ok_and(|id| id == point_id(&point));
        is_same.then(|| response(&from.cluster_id, &point))
    };
    if let Some(response) = repeated() {
        return Ok(response);
    }
    plan::check_empty(&replicas.metadata.table())?;
    let point = archive
        .open(select(&points, request.at_ms)?)
        .await
        .map_err(unreadable)?;
    let (info, newest) = (point.info(), select(&points, None)?);
    let due_ms =
        newest.time_ms + (info.interval_ms + info.interval_ms.min(POINT_DELAY_MS_MAX)) as i64;
    let wait_ms = due_ms - replicas.clock.now_ms();
    if wait_ms > 0 && !request.force && !request.branch {
        return Err(rejected(format!(
            "the source took a restore point at {} and may still be running. Stop it and retry in {} s, or pin the point there and use --force",
            show_time(newest.time_ms),
            wait_ms / 1000 + 1
        )));
    }
    let settings = pb::MetadataImage::from_bytes(info.settings.clone())?;
    if !settings.group_configs.is_empty()
        || info.topics.iter().any(|topic| topic.name == QUEUES_TOPIC)
    {
        let enabled = plan::check_queues_enabled(&replicas.metadata.table());
        enabled
            .map_err(|error| rejected(format!("the point has queues, and {}", error.message)))?;
    }
    let issued = settings
        .next_producer_id
        .max(replicas.metadata.table().next_producer_id());
    let template = pb::TopicRestore {
        fenced_below: issued.max(producer_id_floor() + PRODUCER_IDS_RESERVED),
        stays_remote: request.branch && !request.download,
        is_branch: request.branch,
        ..pb::TopicRestore::default()
    };
    let mut restore = pb::RestoreTopics {
        cluster: Some(pb::RestoredFrom {
            cluster_id: archive.cluster().to_owned(),
            point: Some(point_ref(info.id)),
            fenced_below: template.fenced_below,
        }),
        group_configs: settings.group_configs,
        ..pb::RestoreTopics::default()
    };
    if !request.branch {
        (restore.acls, restore.quotas) = (settings.acls, settings.quotas);
    }
    if !request.branch && !request.without_users {
        let users = point.users().await;
        let users = users.map_err(|error| {
            rejected(format!(
                "cannot read the users, which --without-users omits: {error}"
            ))
        })?;
        restore.users = pb::MetadataImage::from_bytes(users.unwrap_or_default())?.users;
    }
    let committing = committing(&point).await.map_err(unreadable)?;
    for saved in info
        .topics
        .iter()
        .filter(|topic| is_restored_internal(&topic.name) || !is_internal(&topic.name))
    {
        let topic = restored_topic(replicas, (&point, saved), &committing, &template);
        restore.topics.push(topic.map_err(unreadable)?);
    }
    match commit(replicas, "", restore).await {
        Ok(_) => Ok(response(archive.cluster(), &point_ref(info.id))),
        Err(error) => repeated().ok_or(error),
    }
}

/// Creates a topic from a topic in a point.
///
/// # Errors
/// As [`cluster`].
pub(crate) async fn topic(
    replicas: &LocalReplicas,
    request: v1::RestoreTopicRequest,
) -> Result<v1::RestoreResponse, ApiError> {
    if is_internal(&request.name) || is_internal(&request.new_name) {
        return Err(ApiError::new(
            Reason::InvalidTopicName,
            "an internal topic cannot be restored",
        ));
    }
    let catalog = Arc::clone(replicas.metadata.table().backup());
    let (archive, points) = match request.url.is_empty() {
        true => (
            Archive::own(&store(replicas)?.bucket),
            catalog.points().iter().map(point_id).collect(),
        ),
        false => find(replicas, &request.url).await?,
    };
    let id = select(&points, request.at_ms)?;
    // A damaged pack matters only if it has one of the logs that are needed.
    let (point, damage) = archive.open_readable(id).await.map_err(unreadable)?;
    let unreadable = |error| unreadable(damage.clone().unwrap_or(error));
    let Some(saved) = point
        .info()
        .topics
        .iter()
        .find(|topic| topic.name == request.name)
    else {
        let mut deleted = catalog.deleted().iter().filter(|_| request.url.is_empty());
        let last = deleted
            .rfind(|topic| topic.name == request.name)
            .and_then(|topic| catalog.point(topic.last_point - 1));
        let hint = last.map(|last| {
            format!(
                "; the last point before its deletion is at {}",
                show_time(last.time_ms)
            )
        });
        let missing = plan::unknown_topic_named(&request.name).message;
        let message = format!(
            "the restore point at {} has {missing}{}",
            show_time(id.time_ms),
            hint.unwrap_or_default()
        );
        return Err(ApiError::new(Reason::NoRestorePoint, message));
    };
    let committing = committing(&point).await.map_err(unreadable)?;
    let topic = restored_topic(
        replicas,
        (&point, saved),
        &committing,
        &pb::TopicRestore::default(),
    );
    let restore = pb::RestoreTopics {
        topics: vec![pb::CreateTopic {
            name: request.new_name,
            topic_id: id_bytes(Uuid::new_v4()),
            ..topic.map_err(unreadable)?
        }],
        ..pb::RestoreTopics::default()
    };
    let topic = commit(replicas, &request.request_id, restore).await?;
    // A repeated request reports the point that the first one chose.
    let chosen = replicas
        .metadata
        .table()
        .topic(topic)
        .and_then(|topic| topic.restore.as_ref()?.point);
    Ok(response(
        archive.cluster(),
        &chosen.unwrap_or(point_ref(id)),
    ))
}
