//! [`Admin`] support for restore points.

use timberline_proto::v1;

use crate::admin::Admin;
use crate::error::Result;

/// The feature level required for backup and restore.
pub const BACKUP_LEVEL: u32 = timberline_proto::levels::BACKUP_LEVEL;
/// The feature level required for rollbacks, and for recording the state of restore points.
pub const VERIFIED_BACKUP_LEVEL: u32 = timberline_proto::levels::VERIFIED_BACKUP_LEVEL;

impl Admin {
    /// Lists the cluster's restore points.
    ///
    /// # Errors
    /// `NO_LEADER` if there is no controller.
    pub async fn list_restore_points(&self) -> Result<v1::ListRestorePointsResponse> {
        self.call(v1::ListRestorePointsRequest {}).await
    }

    /// Takes a restore point now. With `full`, it refers to no earlier point's packs.
    ///
    /// # Errors
    /// `BACKUP_FAILED`.
    pub async fn create_restore_point(&self, pin: bool, full: bool) -> Result<v1::RestorePoint> {
        Ok(self
            .call(v1::CreateRestorePointRequest { pin, full })
            .await?
            .point
            .unwrap_or_default())
    }

    /// Exempts a point from expiry, or lets it expire again.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, or `INVALID_ARGUMENT` if too many points are pinned.
    pub async fn pin_restore_point(&self, number: u64, pinned: bool) -> Result<v1::RestorePoint> {
        Ok(self
            .call(v1::PinRestorePointRequest { number, pinned })
            .await?
            .point
            .unwrap_or_default())
    }

    /// Gives up all points that are not pinned or needed by a restore, including the newest, so
    /// that a full store can be freed. Returns the remaining points.
    ///
    /// # Errors
    /// `NO_LEADER` if there is no controller.
    pub async fn discard_restore_points(&self) -> Result<Vec<v1::RestorePoint>> {
        Ok(self.call(v1::DiscardRestorePointsRequest {}).await?.kept)
    }

    /// Has a broker check the index of each of a point's objects, or with `deep` every byte.
    ///
    /// # Errors
    /// `NO_RESTORE_POINT`, `TIER_UNAVAILABLE`. Damage is part of the result.
    pub async fn verify_restore_point(
        &self,
        number: u64,
        deep: bool,
    ) -> Result<v1::VerifyRestorePointResponse> {
        let (mut report, mut from) = (v1::VerifyRestorePointResponse::default(), None);
        loop {
            let page = self
                .call(v1::VerifyRestorePointRequest { number, deep, from })
                .await?;
            report.objects += page.objects;
            report.bytes += page.bytes;
            report.damage.extend(page.damage);
            from = page.next.filter(|next| Some(*next) != from);
            if from.is_none() {
                return Ok(report);
            }
        }
    }
}
