//! [`Admin`] support for restore points and restores.

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::{Admin, request_id};
use crate::error::Result;

/// The feature level required for backup and restore.
pub const BACKUP_LEVEL: u32 = timberline_proto::levels::BACKUP_LEVEL;

/// The state of a whole cluster at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePoint {
    /// Counts the cluster's points.
    pub number: u64,
    /// The moment, in Unix milliseconds.
    pub time_ms: i64,
    /// Whether the point is exempt from expiry.
    pub pinned: bool,
}

fn point_of(point: Option<v1::RestorePoint>) -> RestorePoint {
    let point = point.unwrap_or_default();
    RestorePoint {
        number: point.number,
        time_ms: point.time_ms,
        pinned: point.pinned,
    }
}

/// A cluster's backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePoints {
    /// The retained points, oldest first.
    pub points: Vec<RestorePoint>,
    /// The URL from which the cluster can be restored. Empty without a store.
    pub url: String,
    /// Why no points are taken, or why the last attempt failed.
    pub problem: Option<String>,
}

/// The result of checking a restore point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupReport {
    /// The number of segment objects and pack extents checked.
    pub objects: i64,
    /// Their total size.
    pub bytes: i64,
    /// What is missing or corrupt.
    pub damage: Vec<BackupDamage>,
}

/// Offsets that cannot be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupDamage {
    /// The topic, or an empty string if the whole point is affected.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The first affected offset.
    pub from: i64,
    /// The first offset after the damage.
    pub to: i64,
    /// The check that failed.
    pub what: String,
}

/// The arguments of [`Admin::restore_cluster`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterRestore {
    /// The source's `tier.url`, optionally followed by `/` and its cluster ID.
    pub url: String,
    /// Use the newest point at or before this time, in Unix milliseconds.
    pub at_ms: Option<i64>,
    /// Proceed even if the source may still be running.
    pub force: bool,
    /// Do not read or restore the users.
    pub without_users: bool,
    /// Restore a branch: omit users, ACLs and quotas, never apply time-based retention, and leave
    /// the uploaded records in the source.
    pub branch: bool,
    /// For a branch: copy the uploaded records nevertheless.
    pub download: bool,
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
}

pub(crate) fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Makes a call of the backup service.
macro_rules! call {
    ($admin:ident, $name:literal, $method:ident, $request:expr) => {{
        let request = $request;
        let make = |connection: crate::connection::Connection| {
            let request = Clone::clone(&request);
            async move { connection.backup().$method(request).await }
        };
        $admin.client.call($name, make).await?
    }};
}

impl Admin {
    /// Lists the cluster's restore points.
    ///
    /// # Errors
    /// `NO_LEADER` if there is no controller.
    pub fn list_restore_points(&self) -> BoxFuture<'_, Result<RestorePoints>> {
        Box::pin(async move {
            let response = call!(
                self,
                "ListRestorePoints",
                list_restore_points,
                v1::ListRestorePointsRequest {}
            );
            Ok(RestorePoints {
                points: response
                    .points
                    .into_iter()
                    .map(Some)
                    .map(point_of)
                    .collect(),
                url: response.url,
                problem: non_empty(response.problem),
            })
        })
    }

    /// Takes a restore point now. With `full`, it refers to no earlier point's packs.
    ///
    /// # Errors
    /// `BACKUP_FAILED`.
    pub fn create_restore_point(
        &self,
        pin: bool,
        full: bool,
    ) -> BoxFuture<'_, Result<RestorePoint>> {
        Box::pin(async move {
            let request = v1::CreateRestorePointRequest { pin, full };
            Ok(point_of(
                call!(self, "CreateRestorePoint", create_restore_point, request).point,
            ))
        })
    }

    /// Exempts a point from expiry, or lets it expire again.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, or `INVALID_ARGUMENT` if too many points are pinned.
    pub fn pin_restore_point(
        &self,
        number: u64,
        pinned: bool,
    ) -> BoxFuture<'_, Result<RestorePoint>> {
        Box::pin(async move {
            let request = v1::PinRestorePointRequest { number, pinned };
            Ok(point_of(
                call!(self, "PinRestorePoint", pin_restore_point, request).point,
            ))
        })
    }

    /// Gives up all points that are not pinned or needed by a restore, including the newest, so
    /// that a full store can be freed. Returns the remaining points.
    ///
    /// # Errors
    /// `NO_LEADER` if there is no controller.
    pub fn discard_restore_points(&self) -> BoxFuture<'_, Result<Vec<RestorePoint>>> {
        Box::pin(async move {
            let request = v1::DiscardRestorePointsRequest {};
            let kept = call!(
                self,
                "DiscardRestorePoints",
                discard_restore_points,
                request
            )
            .kept;
            Ok(kept.into_iter().map(Some).map(point_of).collect())
        })
    }

    /// Has a broker check the index of each of a point's objects, or with `deep` every byte.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, `TIER_UNAVAILABLE`. Damage is part of the result.
    pub fn verify_restore_point(
        &self,
        number: u64,
        deep: bool,
    ) -> BoxFuture<'_, Result<BackupReport>> {
        Box::pin(async move {
            let (mut report, mut from) = (BackupReport::default(), None);
            loop {
                let request = v1::VerifyRestorePointRequest { number, deep, from };
                let response = call!(self, "VerifyRestorePoint", verify_restore_point, request);
                report.objects += response.objects;
                report.bytes += response.bytes;
                let damage = response.damage.into_iter().map(|damage| BackupDamage {
                    topic: damage.topic,
                    partition: damage.partition,
                    from: damage.from,
                    to: damage.to,
                    what: damage.what,
                });
                report.damage.extend(damage);
                from = response.next.filter(|next| Some(*next) != from);
                if from.is_none() {
                    return Ok(report);
                }
            }
        })
    }

    /// Starts restoring another cluster into this empty one. Repeating the call has no effect. See
    /// [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`.
    pub fn restore_cluster(&self, restore: ClusterRestore) -> BoxFuture<'_, Result<Restore>> {
        Box::pin(async move {
            let request = v1::RestoreClusterRequest {
                url: restore.url,
                at_ms: restore.at_ms,
                force: restore.force,
                without_users: restore.without_users,
                branch: restore.branch,
                download: restore.download,
            };
            Ok(restore_of(call!(
                self,
                "RestoreCluster",
                restore_cluster,
                request
            )))
        })
    }

    /// Creates a topic with the records and offsets that a topic had at a restore point.
    ///
    /// # Errors
    /// `RESTORE_REJECTED`, `NO_RESTORE_POINT`, `TOPIC_EXISTS`, `INVALID_TOPIC_NAME`.
    pub fn restore_topic(&self, restore: TopicRestore) -> BoxFuture<'_, Result<Restore>> {
        Box::pin(async move {
            let request = v1::RestoreTopicRequest {
                request_id: request_id(),
                name: restore.name,
                new_name: restore.new_name,
                at_ms: restore.at_ms,
                url: restore.url.unwrap_or_default(),
            };
            Ok(restore_of(call!(
                self,
                "RestoreTopic",
                restore_topic,
                request
            )))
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
            });
            Ok(statuses.collect())
        })
    }
}
