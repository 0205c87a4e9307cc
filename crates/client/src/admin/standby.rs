//! [`Admin`] support for standby clusters.

use std::time::Duration;

use futures::future::BoxFuture;
use timberline_proto::v1;

use crate::admin::Admin;
use crate::admin::backup::{RestorePoint, non_empty, point_of};
use crate::admin::restore::{RestorePlan, plan_of};
use crate::error::Result;

/// A cluster's part in a pair of a primary and a standby. Only a primary accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RoleState {
    /// Also the state of a cluster without a standby.
    Primary,
    /// The primary still accepts writes, while its standby verifies all objects for a switchover.
    Preparing,
    /// A switchover waits until the standby has the last restore point.
    Frozen,
    /// A switchover has asked the standby to take over.
    Offered,
    /// A switchover is being cancelled, and waits for the standby to confirm that.
    Withdrawn,
    /// A failover has replaced the cluster, which is saving its last state.
    Fenced,
    /// The cluster follows a primary.
    Standby,
    /// A state of a newer release.
    Unknown,
}

impl RoleState {
    /// The state in lowercase.
    pub fn as_str(self) -> &'static str {
        match self {
            RoleState::Primary => "primary",
            RoleState::Preparing => "preparing",
            RoleState::Frozen => "frozen",
            RoleState::Offered => "offered",
            RoleState::Withdrawn => "withdrawn",
            RoleState::Fenced => "fenced",
            RoleState::Standby => "standby",
            RoleState::Unknown => "unknown",
        }
    }
}

/// A cluster's role.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoleStatus {
    /// Whether the cluster is a primary or a standby.
    pub state: RoleState,
    /// The URL by which another cluster follows or registers this one. Empty without a store.
    pub url: String,
    /// The URL of this cluster's primary or standby.
    pub peer_url: Option<String>,
    /// The newest point that the standby has verified. A primary learns of it up to five seconds later.
    pub verified_point: Option<RestorePoint>,
    /// The age of that point, or of an earlier one with `backup.replication_delay`. A failover now would lose at most the writes of this period.
    pub loss: Option<Duration>,
    /// What keeps the cluster from following, or a switchover or failover from working.
    pub problems: Vec<String>,
    /// On a former primary, its point from which the new primary has continued.
    pub replaced_at: Option<RestorePoint>,
    /// After a failover, the former primary's pinned point with the records that were never copied.
    pub saved_point: Option<RestorePoint>,
    /// Why the last switchover was cancelled.
    pub cancellation: Option<String>,
}

/// The arguments of [`Admin::fail_over`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failover {
    /// Only describe the failover.
    pub validate_only: bool,
    /// Do not restore the users.
    pub without_users: bool,
    /// The number of the restore point. By default, the newest complete one.
    pub number: Option<u64>,
}

fn status_of(status: v1::RoleStatus) -> RoleStatus {
    let point = |point: Option<_>| point.map(|point| point_of(Some(point)));
    RoleStatus {
        state: match status.state() {
            v1::RoleState::Primary => RoleState::Primary,
            v1::RoleState::Preparing => RoleState::Preparing,
            v1::RoleState::Frozen => RoleState::Frozen,
            v1::RoleState::Offered => RoleState::Offered,
            v1::RoleState::Withdrawn => RoleState::Withdrawn,
            v1::RoleState::Fenced => RoleState::Fenced,
            v1::RoleState::Standby => RoleState::Standby,
            v1::RoleState::Unspecified => RoleState::Unknown,
        },
        url: status.url,
        peer_url: non_empty(status.peer_url),
        verified_point: point(status.verified_point),
        loss: (status.loss_ms).map(|ms| Duration::from_millis(ms.unsigned_abs())),
        problems: status.problems,
        replaced_at: point(status.replaced_at),
        saved_point: point(status.saved_point),
        cancellation: non_empty(status.cancellation),
    }
}

/// Makes a call of the standby service, and converts a field of the response.
macro_rules! call {
    ($admin:ident, $name:literal, $method:ident, $request:expr, $field:ident, $convert:ident) => {{
        let request = $request;
        Box::pin(async move {
            let make = |connection: crate::connection::Connection| {
                let request = Clone::clone(&request);
                async move { connection.standby().$method(request).await }
            };
            let response = $admin.client.call($name, make).await?;
            Ok($convert(response.$field.unwrap_or_default()))
        })
    }};
}

impl Admin {
    /// Describes the cluster's role.
    ///
    /// # Errors
    /// The cluster has no controller.
    pub fn describe_role(&self) -> BoxFuture<'_, Result<RoleStatus>> {
        call!(
            self,
            "DescribeRole",
            describe_role,
            v1::DescribeRoleRequest {},
            status,
            status_of
        )
    }

    /// Makes this empty cluster a standby of the primary whose restore points are at `url`.
    ///
    /// # Errors
    /// `WRONG_ROLE`, `INVALID_ARGUMENT`, or `NOT_SUPPORTED` below feature level 21.
    pub fn follow_primary(&self, url: &str) -> BoxFuture<'_, Result<RoleStatus>> {
        let url = url.to_owned();
        call!(
            self,
            "FollowPrimary",
            follow_primary,
            v1::FollowPrimaryRequest { url },
            status,
            status_of
        )
    }

    /// Makes this primary stop when the standby with this [`RoleStatus::url`] is promoted.
    ///
    /// # Errors
    /// As [`Admin::follow_primary`].
    pub fn register_standby(&self, url: &str) -> BoxFuture<'_, Result<RoleStatus>> {
        let request = v1::RegisterStandbyRequest {
            url: url.to_owned(),
        };
        call!(
            self,
            "RegisterStandby",
            register_standby,
            request,
            status,
            status_of
        )
    }

    /// Promotes this standby, which loses the writes after the newest complete point. See
    /// [`Admin::list_restores`] for the progress.
    ///
    /// # Errors
    /// `WRONG_ROLE`, `NO_RESTORE_POINT`, `RESTORE_REJECTED`.
    pub fn fail_over(&self, failover: Failover) -> BoxFuture<'_, Result<RestorePlan>> {
        let request = v1::FailOverRequest {
            validate_only: failover.validate_only,
            without_users: failover.without_users,
            number: failover.number,
        };
        call!(self, "FailOver", fail_over, request, plan, plan_of)
    }

    /// Starts handing this primary's role to its standby, without loss. [`Admin::describe_role`] then
    /// shows a standby, or a primary again if the switchover fails or would stop writes for longer than `timeout`.
    ///
    /// # Errors
    /// `WRONG_ROLE` if the standby or a broker is not ready.
    pub fn switch_over(&self, timeout: Duration) -> BoxFuture<'_, Result<RoleStatus>> {
        let request = v1::SwitchOverRequest {
            timeout_ms: i64::try_from(timeout.as_millis())
                .unwrap_or(i64::MAX)
                .max(1),
            cancel: false,
        };
        call!(self, "SwitchOver", switch_over, request, status, status_of)
    }

    /// Starts cancelling a switchover. It still completes if the standby has already taken over.
    ///
    /// # Errors
    /// The cluster has no controller.
    pub fn cancel_switchover(&self) -> BoxFuture<'_, Result<RoleStatus>> {
        let request = v1::SwitchOverRequest {
            timeout_ms: 0,
            cancel: true,
        };
        call!(self, "SwitchOver", switch_over, request, status, status_of)
    }

    /// Lets a primary that has returned from an outage accept writes without news of its standby. The
    /// caller must know that the standby has not been promoted.
    ///
    /// # Errors
    /// `WRONG_ROLE` if the cluster is known to have been replaced.
    pub fn resume_primary(&self) -> BoxFuture<'_, Result<RoleStatus>> {
        call!(
            self,
            "ResumePrimary",
            resume_primary,
            v1::ResumePrimaryRequest {},
            status,
            status_of
        )
    }

    /// Makes this cluster a primary that has no standby.
    ///
    /// # Errors
    /// `WRONG_ROLE` if the other cluster may accept writes to the same topics, unless `force` is set.
    pub fn detach_cluster(&self, force: bool) -> BoxFuture<'_, Result<RoleStatus>> {
        call!(
            self,
            "DetachCluster",
            detach_cluster,
            v1::DetachClusterRequest { force },
            status,
            status_of
        )
    }
}
