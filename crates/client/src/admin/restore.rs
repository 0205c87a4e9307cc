//! [`Admin`] support for restores.

use futures::future::BoxFuture;
use timberline_proto::v1::{self, plan_restore_request::Request};

use crate::admin::backup::{RestorePoint, call, non_empty, point_of};
use crate::admin::{Admin, request_id};
use crate::error::Result;

/// The arguments of [`Admin::restore_cluster`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterRestore {
    /// The source's `tier.url`, optionally followed by `/` and its cluster ID.
    pub url: String,
    /// Use the newest complete point at or before this time, in Unix milliseconds. A point with
    /// exactly this time is used even if it is incomplete.
    pub at_ms: Option<i64>,
    /// Proceed even if the source may still be running.
    pub force: bool,
    /// Do not read or restore the users.
    pub without_users: bool,
    /// Restore a branch: omit users, ACLs and quotas, never apply time-based retention, and leave
    /// the uploaded records in the source.
    pub branch: bool,
    /// Download all records of a topic that is not tiered before serving it. A branch copies the
    /// uploaded records in the background instead.
    pub download: bool,
    /// Use the point with this number, even if it is incomplete.
    pub number: Option<u64>,
}

impl ClusterRestore {
    /// Restores the newest point at a URL.
    pub fn new(url: impl Into<String>) -> ClusterRestore {
        ClusterRestore {
            url: url.into(),
            ..ClusterRestore::default()
        }
    }
}

/// The arguments of [`Admin::restore_topic`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicRestore {
    /// The topic's name in the point.
    pub name: String,
    /// The name of the topic to create.
    pub new_name: String,
    /// As [`ClusterRestore::at_ms`].
    pub at_ms: Option<i64>,
    /// Another cluster's backup, as [`ClusterRestore::url`].
    pub url: Option<String>,
    /// As [`ClusterRestore::download`].
    pub download: bool,
    /// As [`ClusterRestore::number`].
    pub number: Option<u64>,
}

impl TopicRestore {
    /// Restores a topic from this cluster's newest point.
    pub fn new(name: impl Into<String>, new_name: impl Into<String>) -> TopicRestore {
        TopicRestore {
            name: name.into(),
            new_name: new_name.into(),
            ..TopicRestore::default()
        }
    }
}

/// The point that a restore uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restore {
    /// The point.
    pub point: RestorePoint,
    /// The ID of the cluster that took it.
    pub source_cluster_id: String,
}

fn restore_of(response: v1::RestoreResponse) -> Restore {
    Restore {
        point: point_of(response.point),
        source_cluster_id: response.source_cluster_id,
    }
}

/// The progress of a restored topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreStatus {
    /// The topic's name.
    pub topic: String,
    /// Where it comes from.
    pub from: Restore,
    /// The number of restored partitions.
    pub partitions: i32,
    /// How many of them cannot be used yet, or have no leader.
    pub loading_partitions: i32,
    /// An upper bound of the bytes that only the source has.
    pub pending_bytes: i64,
    /// Whether the topic is complete, and no longer depends on the source.
    pub copied: bool,
    /// Whether time-based retention does not apply yet.
    pub retention_paused: bool,
    /// Why a partition makes no progress.
    pub error: Option<String>,
    /// Whether the error is a missing or corrupt object.
    pub damaged: bool,
    /// Whether backup is on, and the newest point lacks the topic or needs its source.
    pub awaits_point: bool,
}

/// Selects one of this cluster's restore points. The default is the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PointChoice {
    /// As [`ClusterRestore::at_ms`].
    pub at_ms: Option<i64>,
    /// As [`ClusterRestore::number`].
    pub number: Option<u64>,
}

/// The arguments of [`Admin::roll_back_cluster`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rollback {
    /// It must have a time or a number.
    pub point: PointChoice,
    /// As [`ClusterRestore::download`].
    pub download: bool,
}

/// A restore of any kind.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoreRequest {
    /// See [`Admin::restore_cluster`].
    Cluster(ClusterRestore),
    /// See [`Admin::restore_topic`].
    Topic(TopicRestore),
    /// See [`Admin::roll_back_cluster`].
    Rollback(Rollback),
}

impl RestoreRequest {
    /// The time and the number that select the point.
    pub fn point(&self) -> PointChoice {
        let (at_ms, number) = match self {
            RestoreRequest::Cluster(restore) => (restore.at_ms, restore.number),
            RestoreRequest::Topic(restore) => (restore.at_ms, restore.number),
            RestoreRequest::Rollback(rollback) => return rollback.point,
        };
        PointChoice { at_ms, number }
    }

    /// Makes the request use exactly this point.
    pub fn set_point(&mut self, point: &RestorePoint) {
        let (at_ms, number) = match self {
            RestoreRequest::Cluster(restore) => (&mut restore.at_ms, &mut restore.number),
            RestoreRequest::Topic(restore) => (&mut restore.at_ms, &mut restore.number),
            RestoreRequest::Rollback(Rollback { point, .. }) => {
                (&mut point.at_ms, &mut point.number)
            }
        };
        (*at_ms, *number) = (Some(point.time_ms), Some(point.number));
    }

    fn encode(&self) -> Request {
        match self.clone() {
            RestoreRequest::Cluster(restore) => Request::Cluster(v1::RestoreClusterRequest {
                url: restore.url,
                at_ms: restore.at_ms,
                force: restore.force,
                without_users: restore.without_users,
                branch: restore.branch,
                download: restore.download,
                number: restore.number,
            }),
            RestoreRequest::Topic(restore) => Request::Topic(v1::RestoreTopicRequest {
                request_id: request_id(),
                name: restore.name,
                new_name: restore.new_name,
                at_ms: restore.at_ms,
                url: restore.url.unwrap_or_default(),
                download: restore.download,
                number: restore.number,
            }),
            RestoreRequest::Rollback(rollback) => Request::Rollback(v1::RollBackClusterRequest {
                request_id: request_id(),
                at_ms: rollback.point.at_ms,
                number: rollback.point.number,
                download: rollback.download,
            }),
        }
    }
}

/// What a restore would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePlan {
    /// The point that it would use. It is damaged if no complete one can take its place.
    pub point: RestorePoint,
    /// The ID of the cluster that took the point.
    pub source_cluster_id: String,
    /// The point's age in milliseconds.
    pub age_ms: i64,
    /// The topics to create, including `__groups`.
    pub topics: Vec<PlannedTopic>,
    /// The number of users to restore.
    pub users: i32,
    /// The number of ACLs to restore.
    pub acls: i32,
    /// The number of quotas to restore.
    pub quotas: i32,
    /// Sentences about the choice of the point, and about what will differ from it.
    pub notes: Vec<String>,
}

pub(crate) fn plan_of(plan: v1::RestorePlan) -> RestorePlan {
    let topics = plan.topics.into_iter().map(|topic| PlannedTopic {
        name: topic.name,
        partitions: topic.partitions,
        replication_factor: topic.replication_factor,
        offsets: topic.offsets,
        bytes: topic.bytes,
    });
    RestorePlan {
        point: point_of(plan.point),
        source_cluster_id: plan.source_cluster_id,
        age_ms: plan.age_ms,
        topics: topics.collect(),
        users: plan.users,
        acls: plan.acls,
        quotas: plan.quotas,
        notes: plan.notes,
    }
}

/// A topic in a [`RestorePlan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedTopic {
    /// The new topic's name.
    pub name: String,
    /// The number of partitions.
    pub partitions: i32,
    /// The number of replicas that it gets.
    pub replication_factor: i32,
    /// The number of offsets, which includes markers and compacted records.
    pub offsets: i64,
    /// The size of its objects.
    pub bytes: i64,
}

/// Where a group or queue was at a restore point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedPositions {
    /// The point.
    pub point: RestorePoint,
    /// For each existing topic that is one of the group's topics or was restored from one.
    pub positions: Vec<SavedPosition>,
    /// The group's topics whose names now belong to topics that are not known to have their records.
    pub replaced_topics: Vec<String>,
}

/// A position in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedPosition {
    /// The existing topic.
    pub topic: String,
    /// The topic's name in the point.
    pub saved_topic: String,
    /// The partition.
    pub partition: i32,
    /// The committed offset, or a queue's first unfinished record, if there was one.
    pub offset: Option<i64>,
}

impl Admin {
    /// Describes a restore, and checks that its point is complete. Changes nothing.
    ///
    /// # Errors
    /// The errors of the restore.
    pub fn plan_restore(&self, request: &RestoreRequest) -> BoxFuture<'_, Result<RestorePlan>> {
        let request = Some(request.encode());
        Box::pin(async move {
            let plan = call!(
                self,
                "PlanRestore",
                plan_restore,
                v1::PlanRestoreRequest { request }
            );
            Ok(plan_of(plan))
        })
    }

    /// Starts a restore of any kind. See [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// See the variants of [`RestoreRequest`].
    pub fn restore(&self, mut request: RestoreRequest) -> BoxFuture<'_, Result<Restore>> {
        Box::pin(async move {
            // Planning fails on a broker that would ignore the number and restore another point.
            if request.point().number.is_some() && request.point().at_ms.is_none() {
                let point = self.plan_restore(&request).await?.point;
                request.set_point(&point);
            }
            Ok(restore_of(match request.encode() {
                Request::Cluster(request) => {
                    call!(self, "RestoreCluster", restore_cluster, request)
                }
                Request::Topic(request) => call!(self, "RestoreTopic", restore_topic, request),
                Request::Rollback(request) => {
                    call!(self, "RollBackCluster", roll_back_cluster, request)
                }
            }))
        })
    }

    /// Starts restoring another cluster into this empty one. Repeating the call has no effect. See
    /// [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`.
    pub fn restore_cluster(&self, restore: ClusterRestore) -> BoxFuture<'_, Result<Restore>> {
        self.restore(RestoreRequest::Cluster(restore))
    }

    /// Creates a topic with the records and offsets that a topic had at a restore point.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`, `TOPIC_EXISTS`, `INVALID_TOPIC_NAME`.
    pub fn restore_topic(&self, restore: TopicRestore) -> BoxFuture<'_, Result<Restore>> {
        self.restore(RestoreRequest::Topic(restore))
    }

    /// Replaces all topics, group offsets and queues with those of one of this cluster's points.
    /// Take a point first, or what was written since the newest one is lost.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`.
    pub fn roll_back_cluster(&self, rollback: Rollback) -> BoxFuture<'_, Result<Restore>> {
        self.restore(RestoreRequest::Rollback(rollback))
    }

    /// Lets `retention.ms` apply to the restored records of these topics, or of all if there are
    /// none. Returns the topics whose retention was paused.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC`.
    pub fn resume_retention(&self, topics: Vec<String>) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let request = v1::ResumeRetentionRequest { topics };
            Ok(call!(self, "ResumeRetention", resume_retention, request).topics)
        })
    }

    /// Reads the positions that a consumer group, or with `is_queue` a queue, had at a point.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, or `UNKNOWN_GROUP` if the point has no positions of it.
    pub fn saved_positions(
        &self,
        group: &str,
        is_queue: bool,
        point: PointChoice,
    ) -> BoxFuture<'_, Result<SavedPositions>> {
        let request = v1::GetSavedPositionsRequest {
            group_id: group.to_owned(),
            queue: is_queue,
            at_ms: point.at_ms,
            number: point.number,
        };
        Box::pin(async move {
            let saved = call!(self, "GetSavedPositions", get_saved_positions, request);
            let positions = saved.positions.into_iter().map(|at| SavedPosition {
                topic: at.topic,
                saved_topic: at.saved_topic,
                partition: at.partition,
                offset: at.offset,
            });
            Ok(SavedPositions {
                point: point_of(saved.point),
                positions: positions.collect(),
                replaced_topics: saved.replaced_topics,
            })
        })
    }

    /// Reports the progress of every restored topic, including `__groups`.
    ///
    /// # Errors
    /// `NO_LEADER` if there is no controller.
    pub fn list_restores(&self) -> BoxFuture<'_, Result<Vec<RestoreStatus>>> {
        Box::pin(async move {
            let response = call!(
                self,
                "ListRestores",
                list_restores,
                v1::ListRestoresRequest {}
            );
            let statuses = response.topics.into_iter().map(|status| RestoreStatus {
                topic: status.topic,
                from: Restore {
                    point: point_of(status.point),
                    source_cluster_id: status.source_cluster_id,
                },
                partitions: status.partitions,
                loading_partitions: status.loading_partitions,
                pending_bytes: status.pending_bytes,
                copied: status.copied,
                retention_paused: status.retention_paused,
                error: non_empty(status.error),
                damaged: status.damaged,
                awaits_point: status.awaits_point,
            });
            Ok(statuses.collect())
        })
    }
}
