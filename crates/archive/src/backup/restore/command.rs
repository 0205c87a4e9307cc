//! Turns a restore point that has been read into the metadata command that creates its topics.

use timberline_peer::calls::Payload;
use timberline_proto::error::ApiError;
use timberline_proto::{internal as pb, v1};
use timberline_replication::metadata::frontend::{PRODUCER_IDS_PER_MS, producer_id_floor};
use timberline_replication::replicas::LocalReplicas;
use timberline_state::access::read_quota;
use timberline_state::groups::topic::TOPIC as GROUPS_TOPIC;
use timberline_state::metadata::plan::{
    self, PRODUCER_IDS_RESERVED, TERM_STRIDE, TOPIC_DEFAULTS_LEVEL, VERIFIED_BACKUP_LEVEL,
};
use timberline_state::metadata::table::id_bytes;
use timberline_state::queues::TOPIC as QUEUES_TOPIC;
use timberline_state::topic::config::{Defaults, TopicConfig};
use timberline_state::topic::name::{is_internal, is_restored_internal};
use timberline_state::transactions::api::Participant;
use timberline_tier::backup::{Point, PointStatus, SavedTopic};
use timberline_tier::{Error, Origin};
use uuid::Uuid;

use super::kind::{Access, Kind, Records, Restore};
use super::source::{Source, rejected, unreadable};
use super::{ages, differences};
use crate::backup::{describe_point, point_ref};

/// A replaced primary that is cut off keeps issuing producer IDs, which follow the time. Its
/// successor stays this far ahead, so that it recognizes and fences them.
pub(super) const PROMOTION_LEAD_MS: i64 = 30 * 86_400_000;

/// Everything that a restore needs from the store.
pub(super) struct Loaded {
    pub(super) source: Source,
    pub(super) status: PointStatus,
    pub(super) point: Point,
    /// The error of a pack that could not be read.
    pub(super) damage: Option<Error>,
    pub(super) committing: Vec<(i64, Participant)>,
    /// Only its users are set.
    pub(super) users: pb::MetadataImage,
}

/// A restore that is ready to be committed.
#[derive(Default)]
pub(super) struct Plan {
    /// `None` if the restore has been committed before.
    pub(super) command: Option<pb::RestoreTopics>,
    /// The source's defaults for topics, which must be committed before the command.
    pub(super) defaults: Vec<pb::Setting>,
    pub(super) status: PointStatus,
    pub(super) source_cluster: String,
    /// The number of offsets and bytes in each of the command's topics.
    pub(super) sizes: Vec<(i64, u64)>,
    pub(super) notes: Vec<String>,
}

/// A topic's settings as of a point.
pub(in crate::backup) fn saved_config(replicas: &LocalReplicas, saved: &SavedTopic) -> TopicConfig {
    let explicit = saved.config.clone().into_iter().collect();
    TopicConfig::resolve(&explicit, &replicas.metadata.defaults())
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
            ..pb::RestoredPartition::default()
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
            Participant::Records(topic, _) => *topic == saved.topic_id(),
            Participant::Offsets(_) => is_groups,
        });
    let mut committing: Vec<_> = committing.map(|(producer, _)| *producer).collect();
    committing.dedup();
    Ok(pb::CreateTopic {
        name: saved.name.clone(),
        topic_id: id_bytes(saved.topic_id()),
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
            source_topic_id: saved.known_id.clone(),
            ..template.clone()
        }),
    })
}

impl Plan {
    pub(super) fn new(source: &Source, status: &PointStatus, notes: Vec<String>) -> Plan {
        Plan {
            status: status.clone(),
            source_cluster: source.archive.cluster().to_owned(),
            notes,
            ..Plan::default()
        }
    }

    /// The commands for the selected topics of the point.
    fn topics(
        &mut self,
        replicas: &LocalReplicas,
        request: &Restore<'_>,
        Loaded {
            point, committing, ..
        }: &Loaded,
        template: &pb::TopicRestore,
    ) -> Result<Vec<pb::CreateTopic>, Error> {
        let (template, mut topics) = (
            (template, request.records() == Records::Downloaded),
            Vec::new(),
        );
        for saved in point
            .info()
            .topics
            .iter()
            .filter(|topic| request.kind.restores(&topic.name))
        {
            topics.push(restored_topic(
                replicas,
                (point, saved),
                committing,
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
        let mut defaults = Defaults::clone(&replicas.metadata.defaults());
        let restored = self.defaults.iter().cloned();
        (defaults.values).extend(restored.map(|setting| (setting.key, setting.value)));
        let defaults = &defaults;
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

    pub(super) fn response(&self) -> v1::RestoreResponse {
        v1::RestoreResponse {
            point: Some(describe_point(&point_ref(self.status.id))),
            source_cluster_id: self.source_cluster.clone(),
        }
    }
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

pub(super) fn check_can_replace(replicas: &LocalReplicas) -> Result<(), ApiError> {
    replicas.has_point_states().ok_or_else(|| rejected(format!(
            "returning to one of this cluster's own points requires feature level {VERIFIED_BACKUP_LEVEL}; see `timberline cluster level`"
        )))
}

/// The command for all topics of a point and its group settings.
fn whole_point(
    replicas: &LocalReplicas,
    request: &Restore<'_>,
    loaded: &Loaded,
    plan: &mut Plan,
) -> Result<pb::RestoreTopics, ApiError> {
    let (source, info) = (&loaded.source, loaded.point.info());
    let settings = pb::MetadataImage::from_bytes(info.settings.clone())?;
    if !settings.group_configs.is_empty()
        || info.topics.iter().any(|topic| topic.name == QUEUES_TOPIC)
    {
        let enabled = plan::check_queues_enabled(&replicas.metadata.table());
        enabled
            .map_err(|error| rejected(format!("the point has queues, and {}", error.message)))?;
    }
    let issued = (settings.next_producer_id).max(replicas.metadata.table().next_producer_id());
    let is_promotion = matches!(request.kind, Kind::Promotion { .. });
    // A cluster of an earlier release could not continue from the points of such topics.
    let level = settings
        .feature_level
        .min(replicas.metadata.table().feature_level());
    let keeps_clients = is_promotion && level >= timberline_proto::levels::HANDOVER_LEVEL;
    let was_replaced = is_promotion && replicas.metadata.table().role().replaced_at.is_some();
    let own_offset = replicas.metadata.table().backup().producer_id_offset();
    let lead = i64::from(is_promotion) * PROMOTION_LEAD_MS * PRODUCER_IDS_PER_MS;
    let offset = own_offset.max(settings.producer_id_offset) + lead;
    let keeps_offset = replicas.metadata.table().feature_level() >= plan::STANDBY_LEVEL;
    let template = pb::TopicRestore {
        stays_remote: request.records() == Records::StayInSource,
        is_branch: request.kind == Kind::Branch,
        ..pb::TopicRestore::default()
    };
    let mut restore = pb::RestoreTopics {
        topics: plan
            .topics(replicas, request, loaded, &template)
            .map_err(unreadable)?,
        users: loaded.users.users.clone(),
        rolled_back_ms: (request.kind == Kind::Rollback).then(|| replicas.clock.now_ms()),
        cluster: Some(pb::RestoredFrom {
            cluster_id: source.archive.cluster().to_owned(),
            point: Some(point_ref(info.id)),
            fenced_below: issued.max(producer_id_floor() + offset + PRODUCER_IDS_RESERVED),
            producer_id_offset: if keeps_offset { offset } else { 0 },
            admits_idempotent: keeps_clients,
        }),
        group_configs: settings.group_configs,
        retired_schema_id: settings.retired_schema_id,
        // A former primary's own users, ACLs and quotas are outdated.
        replaces_access: was_replaced,
        replaces_topics: source.is_own
            || was_replaced
            || replicas.metadata.table().backup().restored_from().is_some(),
        ..pb::RestoreTopics::default()
    };
    if restore.replaces_topics {
        check_can_replace(replicas)?;
    }
    if keeps_clients {
        let is_switchover = matches!(
            request.kind,
            Kind::Promotion {
                is_switchover: true,
                ..
            }
        );
        let age_ms = replicas.clock.now_ms() - info.id.time_ms;
        super::promotion::continue_topics(&mut restore.topics, is_switchover, age_ms);
    } else if restore.replaces_topics || is_promotion {
        // A consumer must not continue at an offset that is used again.
        renew_ids(&mut restore.topics);
        plan.notes.push("the topics get new IDs".to_owned());
    }
    if request.kind.access(source.is_own) >= Access::AclsAndQuotas {
        (restore.acls, restore.quotas) = (settings.acls, settings.quotas);
        let table = replicas.metadata.table();
        let exists = |entity| !was_replaced && table.access().quotas.contains_key(&entity);
        (restore.quotas).retain(|quota| !read_quota(quota).is_ok_and(|(entity, _)| exists(entity)));
    }
    Ok(restore)
}

/// An empty cluster without defaults of its own takes those of the source. In any other, they could
/// delete records of existing topics.
fn take_defaults(
    replicas: &LocalReplicas,
    kind: Kind<'_>,
    saved: Vec<pb::Setting>,
    plan: &mut Plan,
) {
    let table = replicas.metadata.table();
    let own = &table.topic_defaults().set;
    let is_allowed = table.feature_level() >= TOPIC_DEFAULTS_LEVEL;
    if kind.needs_empty_cluster() && own.is_empty() && is_allowed {
        plan.defaults = saved;
        return;
    }
    let differing = (saved.iter()).filter(|setting| own.get(&setting.key) != Some(&setting.value));
    let differing = Vec::from_iter(differing.map(|at| format!("{}={}", at.key, at.value)));
    if !differing.is_empty() {
        plan.notes.push(format!(
            "the point's defaults for topics are not applied: {}; set them with `timberline cluster defaults --set`",
            differing.join(", ")
        ));
    }
}

pub(super) async fn build(
    replicas: &LocalReplicas,
    request: &Restore<'_>,
    loaded: &Loaded,
    notes: Vec<String>,
) -> Result<Plan, ApiError> {
    let (mut plan, info) = (
        Plan::new(&loaded.source, &loaded.status, notes),
        loaded.point.info(),
    );
    if !matches!(request.kind, Kind::Topic { .. }) {
        let saved = pb::MetadataImage::from_bytes(info.settings.clone())?.topic_defaults;
        take_defaults(replicas, request.kind, saved, &mut plan);
    }
    plan.command = Some(match request.kind {
        Kind::Cluster { .. } | Kind::Branch | Kind::Promotion { .. } => {
            whole_point(replicas, request, loaded, &mut plan)?
        }
        Kind::Rollback => {
            differences::rollback(&replicas.metadata.table(), info, &mut plan.notes);
            whole_point(replicas, request, loaded, &mut plan)?
        }
        Kind::Topic { name, new_name } => {
            if !loaded.source.is_own || loaded.status.is_abandoned() {
                differences::other_registry(info, &mut plan.notes);
            }
            differences::renamed(
                &replicas.metadata.table(),
                (name, new_name),
                &mut plan.notes,
            );
            let topics = plan.topics(replicas, request, loaded, &pb::TopicRestore::default());
            let mut topics =
                topics.map_err(|error| unreadable(loaded.damage.clone().unwrap_or(error)))?;
            for topic in &mut topics {
                (topic.name, topic.topic_id) = (new_name.to_owned(), id_bytes(Uuid::new_v4()));
            }
            pb::RestoreTopics {
                topics,
                ..pb::RestoreTopics::default()
            }
        }
    });
    if let Some(restore) = &mut plan.command {
        Box::pin(ages::add(replicas, &loaded.point, restore)).await;
    }
    Ok(plan)
}
