//! Turns a restore point into the metadata command that creates its topics. Runs on the controller.

use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::metadata_command::Command;
use timberline_proto::v1::plan_restore_request::Request;
use timberline_proto::{internal as pb, v1};
use timberline_state::access::read_quota;
use timberline_state::groups::topic::TOPIC as GROUPS_TOPIC;
use timberline_state::metadata::plan::{
    self, PRODUCER_IDS_RESERVED, TERM_STRIDE, VERIFIED_BACKUP_LEVEL,
};
use timberline_state::metadata::table::{Table, Topic, id_bytes};
use timberline_state::queues::TOPIC as QUEUES_TOPIC;
use timberline_state::topic::config::TopicConfig;
use timberline_state::topic::name::{is_internal, is_restored_internal};
use timberline_state::transactions::TOPIC as TRANSACTIONS_TOPIC;
use timberline_state::transactions::api::Participant;
use timberline_tier::backup::{Choice, Point, PointStatus, SavedTopic};
use timberline_tier::{Error, Origin};
use uuid::Uuid;

use super::differences;
use super::source::{Needs, Source, committing, rejected, unreadable, unreadable_with};
use crate::backup::{describe_point, describe_status, point_id, point_ref};
use crate::peer::calls::Payload;
use crate::replication::metadata::frontend::producer_id_floor;
use crate::replication::replicas::LocalReplicas;

/// A restore that is ready to be committed.
#[derive(Default)]
struct Plan {
    /// `None` if the restore has been committed before.
    command: Option<pb::RestoreTopics>,
    status: PointStatus,
    source_cluster: String,
    /// The number of offsets and bytes in each of the command's topics.
    sizes: Vec<(i64, u64)>,
    notes: Vec<String>,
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
    (template, downloads): (&pb::TopicRestore, bool),
) -> Result<pb::CreateTopic, Error> {
    let is_groups = saved.name == GROUPS_TOPIC;
    let config = saved_config(replicas, saved);
    let is_local =
        is_replayed(&config, template.stays_remote) || downloads && !config.tiering.is_enabled;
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
    // A replica of the store has the origin's objects too, under another URL.
    let own = (replicas.tier.store.as_ref()).map(|store| store.location.url.trim_end_matches('/'));
    let origins = origins.map(|origin| pb::RestoreOrigin {
        url: match own == Some(origin.url.trim_end_matches('/')) {
            true => String::new(),
            false => origin.url,
        },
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
            ..template.clone()
        }),
    })
}

impl Plan {
    fn new(source: &Source, status: &PointStatus, notes: Vec<String>) -> Plan {
        Plan {
            status: status.clone(),
            source_cluster: source.archive.cluster().to_owned(),
            notes,
            ..Plan::default()
        }
    }

    /// The commands for the selected topics of the point.
    async fn topics(
        &mut self,
        replicas: &LocalReplicas,
        (point, selects): (&Point, &(dyn Fn(&SavedTopic) -> bool + Sync)),
        template: (&pb::TopicRestore, bool),
    ) -> Result<Vec<pb::CreateTopic>, Error> {
        let (committing, mut topics) = (committing(point).await?, Vec::new());
        for saved in point.info().topics.iter().filter(|topic| selects(topic)) {
            topics.push(restored_topic(
                replicas,
                (point, saved),
                &committing,
                template,
            )?);
            let mut size = (0, 0);
            for number in 0..saved.partitions {
                let log = point.log(saved, number)?;
                size = (
                    size.0 + log.offsets().end - log.offsets().start,
                    size.1 + log.bytes(),
                );
            }
            self.sizes.push(size);
        }
        let defaults = &replicas.metadata.bounds.defaults;
        differences::keep_retention(point.info(), defaults, &mut topics, &mut self.notes);
        for topic in &mut topics {
            let config =
                TopicConfig::resolve(&topic.config.clone().into_iter().collect(), defaults);
            if let Some(restore) = &mut topic.restore {
                restore.retention_paused = config.retention_ms.is_some();
            }
        }
        Ok(topics)
    }

    fn response(&self) -> v1::RestoreResponse {
        v1::RestoreResponse {
            point: Some(describe_point(&point_ref(self.status.id))),
            source_cluster_id: self.source_cluster.clone(),
        }
    }
}

/// Assigns the replicas.
fn place(
    replicas: &LocalReplicas,
    table: &Table,
    restore: pb::RestoreTopics,
) -> Result<Command, ApiError> {
    let live = replicas.topology.usable_brokers();
    plan::restore_topics(table, restore, &live, &replicas.metadata.bounds)
}

/// Gives the topics new IDs, so that they share no directory with those of another history.
fn renew_ids(topics: &mut [pb::CreateTopic]) {
    let mut renewed = Vec::new();
    for topic in topics.iter_mut() {
        let saved_id = std::mem::replace(&mut topic.topic_id, id_bytes(Uuid::new_v4()));
        let topic_id = topic.topic_id.clone();
        renewed.push(pb::RenewedTopic { saved_id, topic_id });
    }
    let logs = topics.iter_mut().filter(|topic| is_internal(&topic.name));
    for restore in logs.filter_map(|topic| topic.restore.as_mut()) {
        restore.renewed.clone_from(&renewed);
    }
}

fn check_can_replace(replicas: &LocalReplicas) -> Result<(), ApiError> {
    match replicas.has_point_states() {
        true => Ok(()),
        false => Err(rejected(format!(
            "returning to one of this cluster's own points requires feature level {VERIFIED_BACKUP_LEVEL}; see `timberline cluster level`"
        ))),
    }
}

/// The command for all topics of a point and its group settings.
async fn whole_point(
    replicas: &LocalReplicas,
    (source, point): (&Source, &Point),
    plan: &mut Plan,
    request: &v1::RestoreClusterRequest,
) -> Result<pb::RestoreTopics, ApiError> {
    let info = point.info();
    let settings = pb::MetadataImage::from_bytes(info.settings.clone())?;
    if !settings.group_configs.is_empty()
        || info.topics.iter().any(|topic| topic.name == QUEUES_TOPIC)
    {
        let enabled = plan::check_queues_enabled(&replicas.metadata.table());
        enabled
            .map_err(|error| rejected(format!("the point has queues, and {}", error.message)))?;
    }
    let issued = (settings.next_producer_id).max(replicas.metadata.table().next_producer_id());
    let template = pb::TopicRestore {
        fenced_below: issued.max(producer_id_floor() + PRODUCER_IDS_RESERVED),
        stays_remote: request.branch && !request.download,
        is_branch: request.branch,
        ..pb::TopicRestore::default()
    };
    let selects =
        |topic: &SavedTopic| is_restored_internal(&topic.name) || !is_internal(&topic.name);
    let downloads = request.download && !request.branch;
    let topics = plan.topics(replicas, (point, &selects), (&template, downloads));
    let mut restore = pb::RestoreTopics {
        topics: topics.await.map_err(unreadable)?,
        cluster: Some(pb::RestoredFrom {
            cluster_id: source.archive.cluster().to_owned(),
            point: Some(point_ref(info.id)),
            fenced_below: template.fenced_below,
        }),
        group_configs: settings.group_configs,
        retired_schema_id: settings.retired_schema_id,
        replaces_topics: source.is_own
            || replicas.metadata.table().backup().restored_from().is_some(),
        ..pb::RestoreTopics::default()
    };
    if restore.replaces_topics {
        check_can_replace(replicas)?;
        renew_ids(&mut restore.topics);
        plan.notes.push("the topics get new IDs".to_owned());
    }
    if !request.branch && !source.is_own {
        (restore.acls, restore.quotas) = (settings.acls, settings.quotas);
        let table = replicas.metadata.table();
        let exists = |entity| table.access().quotas.contains_key(&entity);
        (restore.quotas).retain(|quota| !read_quota(quota).is_ok_and(|(entity, _)| exists(entity)));
    }
    Ok(restore)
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
    request: &v1::RestoreClusterRequest,
) -> Result<(), ApiError> {
    let point = source.archive.open(restored.id).await.map_err(unreadable)?;
    let users = match request.without_users || source.is_own {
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
        let config = TopicConfig::resolve(&topic.config, &replicas.metadata.bounds.defaults);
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

async fn cluster(
    replicas: &LocalReplicas,
    request: &v1::RestoreClusterRequest,
    is_dry: bool,
) -> Result<Plan, ApiError> {
    // A request that was sent to the source itself finds no other cluster.
    let not_empty = |error| {
        plan::check_empty(&replicas.metadata.table())
            .err()
            .unwrap_or(error)
    };
    if request.url.is_empty() {
        return Err(ApiError::new(
            Reason::NoRestorePoint,
            "invalid URL: it is empty",
        ));
    }
    let source = Source::find(replicas, &request.url)
        .await
        .map_err(not_empty)?;
    let (at_ms, number, mut notes) = (request.at_ms, request.number, Vec::new());
    let has_users = !request.branch && !request.without_users && !source.is_own;
    let needs = Needs {
        topics: &|_| true,
        users: has_users,
        checks_named: is_dry,
    };
    let choice = Choice { at_ms, number };
    let chosen = source.choose(choice, needs, &mut notes).await;
    if let Some(plan) = repeated(replicas, &source, choice, chosen.as_ref().ok()) {
        if !request.branch {
            let points = (&plan.status, chosen.as_ref().ok());
            check_repeats(replicas, &source, points, request).await?;
        }
        return Ok(plan);
    }
    plan::check_empty(&replicas.metadata.table())?;
    let status = &chosen?;
    let point = source.archive.open(status.id).await;
    let point = point.map_err(|error| unreadable_with(error, &notes))?;
    if let Some((newest, wait_s)) = source.activity(point.info().interval_ms) {
        match (request.force || request.branch, status.is_pinned) {
            (false, _) => {
                return Err(rejected(format!(
                    "the source took restore {} and may still be running. Stop it and retry in {wait_s} s, or pin the point there and use --force",
                    newest.describe()
                )));
            }
            (true, false) if !request.branch => notes.push(expiry_warning(status)),
            (true, _) => {}
        }
    }
    let mut plan = Plan::new(&source, status, notes);
    let mut restore = whole_point(replicas, (&source, &point), &mut plan, request).await?;
    if has_users {
        let users = point.users().await.map_err(|error| {
            rejected(format!(
                "cannot read the users, which --without-users omits: {error}"
            ))
        })?;
        restore.users = pb::MetadataImage::from_bytes(users.unwrap_or_default())?.users;
    }
    plan.command = Some(restore);
    Ok(plan)
}

fn expiry_warning(status: &PointStatus) -> String {
    format!(
        "if the source is still running, it deletes the point's records when the point expires; pin it there with `timberline backup pin {}` until `timberline backup status --wait` has returned",
        status.id.number
    )
}

async fn rollback(
    replicas: &LocalReplicas,
    request: &v1::RollBackClusterRequest,
    is_dry: bool,
) -> Result<Plan, ApiError> {
    let (at_ms, number, mut notes) = (request.at_ms, request.number, Vec::new());
    if at_ms.is_none() && number.is_none() {
        return Err(ApiError::invalid(
            "at_ms",
            "a rollback needs a time or a point's number",
        ));
    }
    let source = Source::find(replicas, "").await?;
    check_can_replace(replicas)?;
    let needs = Needs {
        topics: &|_| true,
        users: false,
        checks_named: is_dry,
    };
    let status = &source
        .choose(Choice { at_ms, number }, needs, &mut notes)
        .await?;
    let point = source.archive.open(status.id).await;
    let point = point.map_err(|error| unreadable_with(error, &notes))?;
    differences::rollback(&replicas.metadata.table(), point.info(), &mut notes);
    let mut plan = Plan::new(&source, status, notes);
    let options = v1::RestoreClusterRequest {
        download: request.download,
        ..v1::RestoreClusterRequest::default()
    };
    let mut restore = whole_point(replicas, (&source, &point), &mut plan, &options).await?;
    restore.rolled_back_ms = Some(replicas.clock.now_ms());
    plan.command = Some(restore);
    Ok(plan)
}

async fn topic(
    replicas: &LocalReplicas,
    request: &v1::RestoreTopicRequest,
    is_dry: bool,
) -> Result<Plan, ApiError> {
    if is_internal(&request.name) || is_internal(&request.new_name) {
        return Err(ApiError::new(
            Reason::InvalidTopicName,
            "an internal topic cannot be restored",
        ));
    }
    let source = Source::find(replicas, &request.url).await?;
    let (at_ms, number, mut notes) = (request.at_ms, request.number, Vec::new());
    let is_wanted = |topic: &SavedTopic| topic.name == request.name;
    let needs = Needs {
        topics: &|topic| is_wanted(topic) || topic.name == TRANSACTIONS_TOPIC,
        users: false,
        checks_named: is_dry,
    };
    let status = &source
        .choose(Choice { at_ms, number }, needs, &mut notes)
        .await?;
    // A damaged pack matters only if it has one of the logs that are needed.
    let (point, damage) = (source.archive.open_readable(status.id).await).map_err(unreadable)?;
    if !point.info().topics.iter().any(is_wanted) {
        let table = replicas.metadata.table();
        let mut deleted = table.backup().deleted().iter().filter(|_| source.is_own);
        let last = deleted.rfind(|topic| topic.name == request.name);
        let last = last.and_then(|topic| table.backup().point(topic.last_point - 1));
        notes.extend(last.map(|last| {
            format!(
                "the last one before its deletion is {}",
                point_id(last).describe()
            )
        }));
        let missing = plan::unknown_topic_named(&request.name).message;
        notes.insert(0, format!("restore {} has {missing}", status.id.describe()));
        return Err(ApiError::new(Reason::NoRestorePoint, notes.join("; ")));
    }
    if source.activity(point.info().interval_ms).is_some() && !status.is_pinned {
        notes.push(expiry_warning(status));
    }
    if !source.is_own || status.is_abandoned() {
        differences::other_registry(point.info(), &mut notes);
    }
    differences::renamed(
        &replicas.metadata.table(),
        (&request.name, &request.new_name),
        &mut notes,
    );
    let (mut plan, template) = (
        Plan::new(&source, status, notes),
        pb::TopicRestore::default(),
    );
    let topics = plan.topics(
        replicas,
        (&point, &is_wanted),
        (&template, request.download),
    );
    let mut topics = (topics.await).map_err(|error| unreadable(damage.unwrap_or(error)))?;
    for topic in &mut topics {
        (topic.name, topic.topic_id) = (request.new_name.clone(), id_bytes(Uuid::new_v4()));
    }
    plan.command = Some(pb::RestoreTopics {
        topics,
        ..pb::RestoreTopics::default()
    });
    Ok(plan)
}

async fn prepare(
    replicas: &LocalReplicas,
    request: &Request,
    is_dry: bool,
) -> Result<Plan, ApiError> {
    match request {
        Request::Cluster(request) => Box::pin(cluster(replicas, request, is_dry)).await,
        Request::Topic(request) => Box::pin(topic(replicas, request, is_dry)).await,
        Request::Rollback(request) => Box::pin(rollback(replicas, request, is_dry)).await,
    }
}

/// Describes a restore without changing anything.
///
/// # Errors
/// As [`start`].
pub(crate) async fn describe(
    replicas: &LocalReplicas,
    request: &Request,
    enforces_acls: bool,
) -> Result<v1::RestorePlan, ApiError> {
    let mut plan = prepare(replicas, request, true).await?;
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
pub(crate) async fn start(
    replicas: &LocalReplicas,
    request: &Request,
) -> Result<v1::RestoreResponse, ApiError> {
    let mut plan = prepare(replicas, request, false).await?;
    let Some(restore) = plan.command.take() else {
        return Ok(plan.response());
    };
    let request_id = match request {
        Request::Cluster(_) => "",
        Request::Topic(request) => &request.request_id,
        Request::Rollback(request) => &request.request_id,
    };
    let commit = replicas.metadata.change(request_id, |table| {
        let mut restore = restore;
        // Producers may have started while the point was read.
        if let Some(from) = &mut restore.cluster {
            from.fenced_below = from.fenced_below.max(table.next_producer_id());
            // Older brokers read it from the topics.
            for topic in restore
                .topics
                .iter_mut()
                .filter_map(|at| at.restore.as_mut())
            {
                topic.fenced_below = from.fenced_below;
            }
        }
        place(replicas, table, restore)
    });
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
