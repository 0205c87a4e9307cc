//! [`Admin`] support for restore points.

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::Result;

/// The feature level required for backup and restore.
pub const BACKUP_LEVEL: u32 = timberline_proto::levels::BACKUP_LEVEL;
/// The feature level required for rollbacks, and for recording the state of restore points.
pub const VERIFIED_BACKUP_LEVEL: u32 = timberline_proto::levels::VERIFIED_BACKUP_LEVEL;

/// The state of a whole cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePoint {
    /// Counts the cluster's points.
    pub number: u64,
    /// The moment, in Unix milliseconds.
    pub time_ms: i64,
    /// Whether the point is exempt from expiry.
    pub pinned: bool,
    /// When all its objects were last found, in Unix milliseconds. This and the following fields
    /// require [`VERIFIED_BACKUP_LEVEL`], and a [`Restore`](crate::Restore) omits them.
    pub verified_ms: Option<i64>,
    /// What the point is known to lack.
    pub damage: Option<String>,
    /// The URLs of the other clusters whose objects the point needs.
    pub sources: Vec<String>,
    /// Whether a rollback has undone what the point shows.
    pub abandoned: bool,
    /// When that happened, in Unix milliseconds.
    pub abandoned_ms: Option<i64>,
    /// Why the point is pinned.
    pub pin_reason: Option<String>,
}

pub(crate) fn point_of(point: Option<v1::RestorePoint>) -> RestorePoint {
    let point = point.unwrap_or_default();
    RestorePoint {
        number: point.number,
        time_ms: point.time_ms,
        pinned: point.pinned,
        verified_ms: point.verified_ms,
        damage: non_empty(point.damage),
        sources: point.sources,
        abandoned: point.abandoned,
        abandoned_ms: point.abandoned_ms,
        pin_reason: non_empty(point.pin_reason),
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
pub(crate) use call;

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
}
