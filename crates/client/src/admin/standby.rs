//! [`Admin`] support for standby clusters.

use std::time::Duration;

use timberline_proto::v1::{self, RoleStatus};

use crate::admin::{Admin, millis};
use crate::error::Result;

impl Admin {
    /// Describes the cluster's role.
    ///
    /// # Errors
    /// The cluster has no controller.
    pub async fn describe_role(&self) -> Result<RoleStatus> {
        Ok(self
            .call(v1::DescribeRoleRequest {})
            .await?
            .status
            .unwrap_or_default())
    }

    /// Makes this empty cluster a standby of the primary whose restore points are at `url`.
    ///
    /// # Errors
    /// `WRONG_ROLE`, `INVALID_ARGUMENT`, or `NOT_SUPPORTED` below feature level 21.
    pub async fn follow_primary(&self, url: &str) -> Result<RoleStatus> {
        let request = v1::FollowPrimaryRequest {
            url: url.to_owned(),
        };
        Ok(self.call(request).await?.status.unwrap_or_default())
    }

    /// Makes this primary stop when the standby with this [`RoleStatus::url`] is promoted.
    ///
    /// # Errors
    /// As [`Admin::follow_primary`].
    pub async fn register_standby(&self, url: &str) -> Result<RoleStatus> {
        let request = v1::RegisterStandbyRequest {
            url: url.to_owned(),
        };
        Ok(self.call(request).await?.status.unwrap_or_default())
    }

    /// Promotes this standby, which loses the writes after the newest complete point. See
    /// [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// `WRONG_ROLE`, `NO_RESTORE_POINT`, `RESTORE_REJECTED`.
    pub async fn fail_over(&self, request: v1::FailOverRequest) -> Result<v1::RestorePlan> {
        Ok(self.call(request).await?.plan.unwrap_or_default())
    }

    /// Starts handing this primary's role to its standby, without loss. [`Admin::describe_role`] then
    /// shows a standby, or a primary again if the switchover fails or would stop writes for longer than `timeout`.
    ///
    /// # Errors
    /// `WRONG_ROLE` if the standby or a broker is not ready.
    pub async fn switch_over(&self, timeout: Duration) -> Result<RoleStatus> {
        let request = v1::SwitchOverRequest {
            timeout_ms: millis(timeout).max(1),
            cancel: false,
        };
        Ok(self.call(request).await?.status.unwrap_or_default())
    }

    /// Starts cancelling a switchover. It still completes if the standby has already taken over.
    ///
    /// # Errors
    /// The cluster has no controller.
    pub async fn cancel_switchover(&self) -> Result<RoleStatus> {
        let request = v1::SwitchOverRequest {
            timeout_ms: 0,
            cancel: true,
        };
        Ok(self.call(request).await?.status.unwrap_or_default())
    }

    /// Lets a primary that has returned from an outage accept writes without news of its standby. The
    /// caller must know that the standby has not been promoted.
    ///
    /// # Errors
    /// `WRONG_ROLE` if the cluster is known to have been replaced.
    pub async fn resume_primary(&self) -> Result<RoleStatus> {
        Ok(self
            .call(v1::ResumePrimaryRequest {})
            .await?
            .status
            .unwrap_or_default())
    }

    /// Makes this cluster a primary that has no standby.
    ///
    /// # Errors
    /// `WRONG_ROLE` if the other cluster may accept writes to the same topics, unless `force` is set.
    pub async fn detach_cluster(&self, force: bool) -> Result<RoleStatus> {
        Ok(self
            .call(v1::DetachClusterRequest { force })
            .await?
            .status
            .unwrap_or_default())
    }
}
