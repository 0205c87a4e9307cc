//! Sends classic group protocol requests to the coordinator, which may respond much later.

use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_state::groups::core::api::{GroupResponse, Input};
use timberline_state::groups::core::check_group_id;
use timberline_state::groups::core::classic::api::{ClassicRequest, Reply};

use super::calls::groups::convert;
use super::{Operation, Resource, Session};

impl Session {
    /// Records the reason that a member gives for rejoining or leaving, before the request is sent.
    pub fn record_member_reason(&self, group: &str, member: &str, reason: Option<&str>) {
        if let Some(reason) = reason
            && self.may(Operation::Read, Resource::Group(group))
        {
            self.node
                .groups
                .histories
                .record_reason(group, member, reason);
        }
    }

    /// Sends a request to the group's coordinator, which must be local.
    ///
    /// # Errors
    /// `NOT_COORDINATOR` with the coordinator's address, `NO_COORDINATOR`, `MEMBER_FENCED`,
    /// `INSTANCE_FENCED`, `ILLEGAL_GENERATION`, `REBALANCE_IN_PROGRESS`, `INCONSISTENT_ASSIGNOR`,
    /// `GROUP_FULL`, `INVALID_ARGUMENT`.
    pub async fn classic_request(
        &self,
        group: &str,
        question: ClassicRequest,
    ) -> Result<Reply, ApiError> {
        check_group_id(group).map_err(|cause| convert::error(&cause))?;
        self.allow(Operation::Read, Resource::Group(group))?;
        self.record_group(group);
        let _active = self.begin()?;
        self.node.controller.raise_level_for_groups().await;
        let handle = self.node.groups.find(group).await?.require_local()?;
        if matches!(&question, ClassicRequest::Join(join) if join.member.id.is_empty()) {
            self.check_not_queue(group).await?;
        }
        let group = Arc::from(group);
        let response = handle.call(|call| Input::Classic {
            call,
            group,
            request: question,
        });
        match response.await? {
            GroupResponse::Classic(reply) => Ok(reply),
            GroupResponse::Failed(error) => Err(convert::error(&error)),
            _ => Err(ApiError::new(
                Reason::Internal,
                "unexpected response from the coordinator",
            )),
        }
    }
}
