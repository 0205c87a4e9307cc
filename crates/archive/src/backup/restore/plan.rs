//! Chooses and reads a restore point, and then describes or commits its restore. Runs on the controller.

use std::sync::Arc;

use timberline_peer::calls::Payload;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::metadata_command::Command;
use timberline_proto::v1::plan_restore_request::Request;
use timberline_proto::{internal as pb, v1};
use timberline_replication::replicas::LocalReplicas;
use timberline_state::metadata::table::{Table, Topic};
use timberline_state::metadata::{plan, role};
use timberline_state::topic::config::TopicConfig;
use timberline_state::topic::name::is_internal;
use timberline_tier::backup::{Choice, Point, PointStatus, SavedTopic};

use super::command::{self, Loaded, Plan};
use super::differences;
use super::kind::{Access, IfRunning, Kind, Restore};
use super::source::{Needs, Source, committing, rejected, unreadable, unreadable_with};
use crate::backup::{describe_status, point_id, point_ref};

/// Assigns the replicas.
fn place(
    replicas: &LocalReplicas,
    table: &Table,
    mut restore: pb::RestoreTopics,
) -> Result<Command, ApiError> {
    plan::track_restore(
        table,
        &mut restore,
        uuid::Uuid::new_v4(),
        replicas.clock.now_ms(),
    );
    let live = replicas.topology.usable_brokers();
    plan::restore_topics(table, restore, &live, &replicas.metadata.bounds)
}

/// Completes the command for the table to which it is applied.
pub(super) fn finalize(
    replicas: &LocalReplicas,
    table: &Table,
    mut restore: pb::RestoreTopics,
) -> Result<Command, ApiError> {
    // Producers may have started while the point was read.
    if let Some(from) = &mut restore.cluster {
        from.fenced_below = from.fenced_below.max(table.next_producer_id());
    }
    place(replicas, table, restore)
}

/// The earlier restore that the request repeats. `chosen` is the point that it would restore now.
fn repeated(
    replicas: &LocalReplicas,
    source: &Source,
    choice: Choice,
    chosen: Option<&PointStatus>,
) -> Option<Plan> {
    let table = replicas.metadata.table();
    let from = table.backup().restored_from()?;
    let id = point_id(
        &from
            .point
            .filter(|_| from.cluster_id == source.archive.cluster())?,
    );
    let is_same = choice == Choice::default() || chosen.is_some_and(|at| at.id == id);
    let note = "this cluster has already been restored from the point".to_owned();
    let is_restored = |topic: &Arc<Topic>| {
        topic
            .restore
            .as_ref()
            .is_some_and(|at| at.point == from.point)
    };
    let mut topics = table.topics().filter(|topic| !is_internal(&topic.name));
    let is_intact = topics.any(is_restored) || !table.has_user_topics();
    (is_same && is_intact && plan::check_empty(&table).is_err())
        .then(|| Plan::new(source, &PointStatus::of(id), vec![note]))
}

/// Checks that the earlier restore has left nothing undone that the request asks for.
async fn check_repeats(
    replicas: &LocalReplicas,
    source: &Source,
    (restored, chosen): (&PointStatus, Option<&PointStatus>),
    request: &Restore<'_>,
) -> Result<(), ApiError> {
    let point = source.archive.open(restored.id).await.map_err(unreadable)?;
    let users = match request.kind.access(source.is_own) < Access::UsersToo {
        true => None,
        false => point.users().await.map_err(unreadable)?,
    };
    let users = pb::MetadataImage::from_bytes(users.unwrap_or_default())?.users;
    let later = chosen.filter(|at| at.id.time_ms > restored.id.time_ms && at.damage.is_empty());
    let table = replicas.metadata.table();
    let is_missing = |saved: &&SavedTopic| {
        let point = (table.topic_named(&saved.name)).and_then(|at| at.restore.as_ref()?.point);
        !is_internal(&saved.name) && point != Some(point_ref(restored.id))
    };
    let is_unknown = |name: &&String| !table.access().users.contains_key(*name);
    let is_remote = |topic: &&Arc<Topic>| {
        let config = TopicConfig::resolve(&topic.config, &replicas.metadata.defaults());
        let mut partitions = topic.restore.iter().flat_map(|at| &at.partitions);
        request.download
            && !config.tiering.is_enabled
            && partitions.any(|at| !at.pointer.is_empty())
    };
    let difference = if let Some(later) = later {
        format!("the source has the later {}", later.id.describe())
    } else if let Some(topic) = point.info().topics.iter().find(is_missing) {
        format!("`{}` has been deleted since", topic.name)
    } else if let Some(user) = users.iter().map(|user| &user.name).find(is_unknown) {
        format!("it lacks the user `{user}`")
    } else if let Some(topic) = table.topics().find(is_remote) {
        format!("`{}` was not downloaded", topic.name)
    } else {
        return Ok(());
    };
    Err(rejected(format!(
        "this cluster has already been restored from {}, but {difference}; to restore again, delete the topics first",
        restored.id.describe()
    )))
}

/// Returns a warning, or fails, if the source may still be running.
fn check_activity(
    kind: Kind<'_>,
    source: &Source,
    (point, status): (&Point, &PointStatus),
) -> Result<Option<String>, ApiError> {
    match (source.activity(point.info().interval_ms), kind.if_running()) {
        (Some((newest, wait_s)), IfRunning::Refuse) => Err(rejected(format!(
            "the source took restore {} and may still be running. Stop it and retry in {wait_s} s, or pin the point there and use --force",
            newest.describe()
        ))),
        (Some(_), IfRunning::WarnUnlessPinned) if !status.is_pinned => Ok(Some(format!(
            "if the source is still running, it deletes the point's records when the point expires; pin it there with `timberline backup pin {}` until `timberline backup status --wait` has returned",
            status.id.number
        ))),
        _ => Ok(None),
    }
}

fn missing_topic(
    replicas: &LocalReplicas,
    (source, status): (&Source, &PointStatus),
    name: &str,
    mut notes: Vec<String>,
) -> ApiError {
    let table = replicas.metadata.table();
    let mut deleted = table.backup().deleted().iter().filter(|_| source.is_own);
    let last = deleted.rfind(|topic| topic.name == name);
    let last = last.and_then(|topic| table.backup().point(topic.last_point - 1));
    notes.extend(last.map(|last| {
        format!(
            "the last one before its deletion is {}",
            point_id(last).describe()
        )
    }));
    let missing = plan::unknown_topic_named(name).message;
    notes.insert(0, format!("restore {} has {missing}", status.id.describe()));
    ApiError::new(Reason::NoRestorePoint, notes.join("; "))
}

/// Reads the chosen point.
pub(super) async fn load(
    replicas: &LocalReplicas,
    kind: Kind<'_>,
    (source, status): (Source, PointStatus),
    notes: &mut Vec<String>,
) -> Result<Loaded, ApiError> {
    let (point, damage) = match kind {
        // A damaged pack matters only if it has one of the logs that are needed.
        Kind::Topic { .. } => source
            .archive
            .open_readable(status.id)
            .await
            .map_err(unreadable)?,
        _ => {
            let point = source.archive.open(status.id).await;
            (point.map_err(|error| unreadable_with(error, notes))?, None)
        }
    };
    if let Kind::Topic { name, .. } = kind
        && point.info().topics.iter().all(|topic| topic.name != name)
    {
        return Err(missing_topic(
            replicas,
            (&source, &status),
            name,
            notes.clone(),
        ));
    }
    notes.extend(check_activity(kind, &source, (&point, &status))?);
    let committing = committing(&point)
        .await
        .map_err(|error| unreadable(damage.clone().unwrap_or(error)))?;
    let users = match kind.access(source.is_own) {
        Access::UsersToo => point.users().await.map_err(|error| {
            rejected(format!(
                "cannot read the users, which --without-users omits: {error}"
            ))
        })?,
        _ => None,
    };
    let users = pb::MetadataImage::from_bytes(users.unwrap_or_default())?;
    Ok(Loaded {
        source,
        status,
        point,
        damage,
        committing,
        users,
    })
}

async fn prepare(
    replicas: &LocalReplicas,
    request: &Request,
    is_dry: bool,
) -> Result<Plan, ApiError> {
    let (request, mut notes) = (Restore::of(request)?, Vec::new());
    let kind = request.kind;
    role::check_writable(replicas.metadata.table().role())?;
    let check_empty = || match kind.needs_empty_cluster() {
        true => plan::check_empty(&replicas.metadata.table()),
        false => Ok(()),
    };
    // A request that was sent to the source itself finds no other cluster.
    let source = Source::find(replicas, request.url)
        .await
        .or_else(|error| check_empty().and(Err(error)))?;
    if kind == Kind::Rollback {
        command::check_can_replace(replicas)?;
    }
    let needs = Needs {
        topics: &|topic| kind.needs(&topic.name),
        users: kind.access(source.is_own) == Access::UsersToo,
        checks_named: is_dry,
    };
    let chosen = source.choose(request.choice, needs, &mut notes).await;
    if kind.needs_empty_cluster()
        && let Some(plan) = repeated(replicas, &source, request.choice, chosen.as_ref().ok())
    {
        if kind != Kind::Branch {
            check_repeats(
                replicas,
                &source,
                (&plan.status, chosen.as_ref().ok()),
                &request,
            )
            .await?;
        }
        return Ok(plan);
    }
    check_empty()?;
    let loaded = load(replicas, kind, (source, chosen?), &mut notes).await?;
    command::build(replicas, &request, &loaded, notes).await
}

/// Describes a restore without changing anything.
///
/// # Errors
/// As [`start`].
pub async fn describe(
    replicas: &LocalReplicas,
    request: &Request,
    enforces_acls: bool,
) -> Result<v1::RestorePlan, ApiError> {
    let plan = Box::pin(prepare(replicas, request, true)).await?;
    summarize(replicas, plan, enforces_acls)
}

pub(super) fn summarize(
    replicas: &LocalReplicas,
    mut plan: Plan,
    enforces_acls: bool,
) -> Result<v1::RestorePlan, ApiError> {
    let (table, mut restore) = (
        replicas.metadata.table().clone(),
        pb::RestoreTopics::default(),
    );
    if let Some(command) = plan.command {
        let wanted: Vec<_> = command
            .topics
            .iter()
            .map(|at| at.replication_factor)
            .collect();
        if let Command::RestoreTopics(placed) = place(replicas, &table, command)? {
            restore = placed;
        }
        differences::replication(&wanted, &restore.topics, &mut plan.notes);
        differences::access(&table, &restore, enforces_acls, &mut plan.notes);
    }
    let topics = restore.topics.iter().zip(plan.sizes);
    let topics = topics.map(|(topic, (offsets, bytes))| v1::PlannedTopic {
        name: topic.name.clone(),
        partitions: topic.partitions.len() as i32,
        replication_factor: topic.replication_factor,
        offsets,
        bytes: bytes as i64,
    });
    Ok(v1::RestorePlan {
        age_ms: replicas.clock.now_ms() - plan.status.id.time_ms,
        point: Some(describe_status(plan.status)),
        source_cluster_id: plan.source_cluster,
        topics: topics.collect(),
        users: restore.users.len() as i32,
        acls: restore.acls.len() as i32,
        quotas: restore.quotas.len() as i32,
        notes: plan.notes,
    })
}

/// Starts a restore, unless the request repeats an earlier one.
///
/// # Errors
/// `RESTORE_REJECTED`, `NO_RESTORE_POINT`, or the errors of creating topics.
pub async fn start(
    replicas: &LocalReplicas,
    request: &Request,
) -> Result<v1::RestoreResponse, ApiError> {
    let mut plan = Box::pin(prepare(replicas, request, false)).await?;
    let Some(restore) = plan.command.take() else {
        return Ok(plan.response());
    };
    let request_id = match request {
        Request::Cluster(_) => "",
        Request::Topic(request) => &request.request_id,
        Request::Rollback(request) => &request.request_id,
    };
    if !plan.defaults.is_empty() {
        let values = std::mem::take(&mut plan.defaults);
        let set = |table: &Table| {
            plan::check_empty(table)?;
            Ok(Command::SetTopicDefaults(pb::TopicDefaults { values }))
        };
        replicas.metadata.change("", set).await?;
    }
    let commit = (replicas.metadata).change(request_id, |table| finalize(replicas, table, restore));
    let (committed, table) = (commit.await, replicas.metadata.table());
    let restored_from = table.backup().restored_from().and_then(|from| from.point);
    match committed {
        // A repeated request reports the point that the first one chose.
        Ok(topic) => {
            let chosen = table.topic(topic).and_then(|at| at.restore.as_ref()?.point);
            plan.status.id = chosen.as_ref().map_or(plan.status.id, point_id);
        }
        // A concurrent request was first.
        Err(_)
            if request_id.is_empty()
                && matches!(request, Request::Cluster(_))
                && plan::check_empty(&table).is_err()
                && restored_from == Some(point_ref(plan.status.id)) => {}
        Err(error) => return Err(error),
    }
    for note in &plan.notes {
        tracing::info!(note, "a restore has started");
    }
    Ok(plan.response())
}
