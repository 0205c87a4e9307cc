//! Decides whether an ID belongs to a consumer group or to a queue.
//!
//! **Invariant.** Either kind is created on the broker that coordinates the consumer group of that
//! ID, while the creator holds a [`Claim`] there, and only after it has found that the other kind
//! does not exist.

use timberline_coordinators::coordinator::moving;
use timberline_coordinators::groups::{Claim, GroupKind, Handle};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_state::groups::core::Groups;

use super::calls::describe;
use crate::session::Session;

fn wrong_type(group: &str, is: &str, is_not: &str) -> ApiError {
    let message = format!("`{group}` is a {is}, not a {is_not}");
    ApiError::new(Reason::WrongGroupType, message)
}

async fn is_consumer_group(handle: &Handle, group: &str) -> Result<bool, ApiError> {
    match describe(handle, group).await {
        Err(error) if error.reason == Some(Reason::UnknownGroup) => Ok(false),
        described => described.map(|_| true),
    }
}

impl Session {
    /// Permits a request that may create a consumer group. Keep the claim until it has ended.
    ///
    /// # Errors
    /// `WRONG_GROUP_TYPE`, or `NO_COORDINATOR` while it is unknown whether a new ID is a queue's.
    pub(in crate::session) async fn claim_consumer_group(
        &self,
        handle: &Handle,
        group: &str,
    ) -> Result<Claim, ApiError> {
        let claim = self.node.groups.claims.take(group, GroupKind::Consumer);
        let claim = claim.ok_or_else(moving::<Groups>)?;
        match self.node.queues.coordinators.exists(group).await {
            Some(false) => Ok(claim),
            Some(true) => Err(wrong_type(group, "queue", "consumer group")),
            // An existing group does not depend on the queues' coordinators.
            None if is_consumer_group(handle, group).await? => Ok(claim),
            None => {
                let message = format!(
                    "it is unknown whether `{group}` is a queue, because the queues' coordinator does not respond"
                );
                Err(ApiError::new(Reason::NoCoordinator, message))
            }
        }
    }

    /// Like [`Session::claim_consumer_group`], for frequent requests. An ID is checked until its
    /// group has been seen to exist.
    pub(in crate::session) async fn claim_unless_known(
        &self,
        handle: &Handle,
        group: &str,
    ) -> Result<Option<Claim>, ApiError> {
        let claims = &self.node.groups.claims;
        if claims.is_known_consumer_group(group, handle.term) {
            return Ok(None);
        }
        let claim = Box::pin(self.claim_consumer_group(handle, group)).await?;
        if is_consumer_group(handle, group).await? {
            claims.remember_consumer_group(group, handle.term);
        }
        Ok(Some(claim))
    }

    /// Sends a command that creates a queue, unless a consumer group has its ID.
    pub(in crate::session::calls) async fn create_queue(
        &self,
        command: pb::QueueCommand,
    ) -> Result<pb::QueueReply, ApiError> {
        let broker = Session::new(&self.node, crate::session::Caller::broker());
        broker.call(command).await
    }
}

/// Runs on the coordinator of the consumer group that would have the queue's ID.
pub(super) async fn create_queue(
    session: &Session,
    handle: &Handle,
    command: &pb::QueueCommand,
) -> Result<pb::QueueReply, ApiError> {
    let (groups, group) = (&session.node.groups, &command.group_id);
    let claim = groups.claims.take(group, GroupKind::Queue);
    if is_consumer_group(handle, group).await? {
        return Err(wrong_type(group, "consumer group", "queue"));
    }
    let is_sole_owner = claim.is_some() && groups.is_confirmed_for(group, handle.term).await;
    if !is_sole_owner {
        return Err(moving::<Groups>());
    }
    Box::pin(session.node.queues.coordinators.call(command.clone())).await
}
