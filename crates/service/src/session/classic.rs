//! Sends classic group protocol requests to the coordinator, which may respond much later.

use std::sync::Arc;

use timberline_base::activity::Rejection;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::groups::core::api::{GroupResponse, Input};
use timberline_state::groups::core::check_group_id;
use timberline_state::groups::core::classic::api::{ClassicRequest, MemberIdentity, Reply};

use super::audit::{Change, list};
use super::calls::groups::convert;
use super::{Operation, Resource, Session};

/// The number of a rejected client's topics that are remembered.
const REJECTED_TOPICS_MAX: usize = 8;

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

    /// Records for `group explain` that a join or a subscription was rejected, or that an instance ID
    /// is in use. Errors that clients retry are ignored. The caller must have been authorized for
    /// the group.
    pub fn record_rejection(
        &self,
        group: &str,
        instance: Option<&str>,
        (topics, has_pattern): (&[impl AsRef<str>], bool),
        error: &ApiError,
    ) {
        let duplicate = match (error.reason, instance) {
            (Some(Reason::InstanceFenced), Some(instance)) => Some(instance),
            (
                Some(
                    Reason::InconsistentAssignor
                    | Reason::GroupFull
                    | Reason::InvalidArgument
                    | Reason::InvalidPattern
                    | Reason::UnknownTopic,
                ),
                _,
            ) => None,
            _ => return,
        };
        let client = (self.caller.source().client, self.caller.address.as_str());
        let existing = topics.iter().take(REJECTED_TOPICS_MAX);
        let existing = existing.filter(|name| self.node.directory.by_name(name.as_ref()).is_some());
        let rejection = Rejection {
            topics: existing.map(|name| name.as_ref().into()).collect(),
            has_pattern,
            ..Rejection::new(client, duplicate, &error.message)
        };
        self.node
            .groups
            .histories
            .record_rejection(group, rejection);
    }

    /// Like [`Session::classic_request`], for an administrator who removes members. Is audited.
    ///
    /// # Errors
    /// As [`Session::classic_request`].
    pub async fn remove_members(
        &self,
        group: &str,
        members: Vec<MemberIdentity>,
    ) -> Result<Reply, ApiError> {
        let change = self.begin_change("RemoveMembers", || {
            let names = members
                .iter()
                .map(|at| at.instance.as_ref().unwrap_or(&at.id));
            Some(Change {
                objects: group.to_owned(),
                details: list(names),
            })
        });
        let reply = self
            .classic_request(group, ClassicRequest::Leave(members))
            .await;
        let mut errors = Vec::new();
        if let Ok(Reply::Left(results)) = &reply {
            errors.extend(
                results
                    .iter()
                    .map(|at| Some(convert::error(at.as_ref().err()?).to_item())),
            );
        }
        if let Some(change) = change {
            change.finish(reply.as_ref().map(|_| errors.clone()));
        }
        reply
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
        let (member, is_join) = match &question {
            ClassicRequest::Join(join) => (Some(&join.member), true),
            ClassicRequest::Sync { member, .. } | ClassicRequest::Heartbeat(member) => {
                (Some(member), false)
            }
            ClassicRequest::Leave(_) => (None, false),
        };
        let instance = member.and_then(|member| member.instance.clone());
        let topics = match &question {
            ClassicRequest::Join(join) => {
                Vec::from_iter(join.topics.iter().take(REJECTED_TOPICS_MAX).cloned())
            }
            _ => Vec::new(),
        };
        let _claim = match is_join {
            true => self.claim_unless_known(&handle, group).await?,
            false => None,
        };
        let response = handle.call(|call| Input::Classic {
            call,
            group: Arc::from(group),
            request: question,
        });
        match response.await? {
            GroupResponse::Classic(reply) => Ok(reply),
            GroupResponse::Failed(error) => {
                let error = convert::error(&error);
                if is_join || error.reason == Some(Reason::InstanceFenced) {
                    self.record_rejection(group, instance.as_deref(), (&topics, false), &error);
                }
                Err(error)
            }
            _ => Err(ApiError::new(
                Reason::Internal,
                "unexpected response from the coordinator",
            )),
        }
    }
}
