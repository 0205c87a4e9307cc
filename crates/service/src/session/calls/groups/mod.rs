//! Routes consumer group calls to the local or remote coordinator.
//!
//! `calls` and `commit` hold the handlers. `lag` computes lag and reset targets. `convert` maps
//! between API and state machine types.

pub(super) mod calls;
mod claims;
pub(in crate::session) mod commit;
pub(in crate::session) mod convert;
mod evidence;
pub(super) mod lag;
mod many;
mod recreated;
mod redrives;

use std::time::Duration;

use timberline_coordinators::coordinator::Wait;
use timberline_coordinators::coordinator::{Location, OtherBroker, moving};
use timberline_coordinators::groups::Handle;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{
    CommitRequest, CommitResponse, DeleteGroupRequest, DeleteGroupResponse, DeleteOffsetsRequest,
    DeleteOffsetsResponse, DescribeGroupRequest, DescribeGroupResponse, ExplainGroupRequest,
    ExplainGroupResponse, FetchOffsetsRequest, FetchOffsetsResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, ListGroupsRequest, ListGroupsResponse, RepairGroupRequest,
    RepairGroupResponse, ReportHandlersRequest, ReportHandlersResponse, ResetOffsetsRequest,
    ResetOffsetsResponse,
};
use timberline_state::groups::core::{Groups, check_group_id};
use timberline_state::groups::topic::TOPIC;
use tokio::time::Instant;

pub(super) use self::evidence::activity;
use crate::session::{Call, Session};

/// How long a listing waits for missing coordinators before reporting them. Must be shorter than
/// client timeouts.
const LIST_WAIT: Duration = Duration::from_secs(2);
/// Delay between attempts to list groups on all brokers.
const LIST_RETRY_INTERVAL: Duration = Duration::from_millis(100);
impl Session {
    /// Runs a call at the group's coordinator. If the call reads state, the coordinator's
    /// leadership is confirmed before responding.
    async fn coordinated<C: Call>(
        &self,
        group: &str,
        request: &C,
        reads_state: bool,
        work: impl AsyncFn(&Session, &Handle, &C) -> Result<C::Response, ApiError>,
    ) -> Result<C::Response, ApiError> {
        check_group_id(group).map_err(|error| convert::error(&error))?;
        let coordinators = &self.node.groups;
        let wait = Wait::of_client();
        loop {
            let result = match coordinators
                .find(group)
                .await
                .and_then(Location::require_local)
            {
                Ok(handle) => {
                    let result = work(self, &handle, request).await;
                    let reads_state = match &result {
                        Ok(_) => reads_state,
                        Err(error) => error.reason == Some(Reason::UnknownGroup),
                    };
                    // A newer coordinator may have more recent state.
                    match reads_state && !coordinators.is_confirmed_for(group, handle.term).await {
                        true => Err(moving::<Groups>()),
                        false => result,
                    }
                }
                Err(error) => Err(error),
            };
            if let Some(result) = self.forward_if_redirected(request, result, &wait).await {
                return result;
            }
        }
    }
}

pub(super) async fn find_coordinator(
    session: &Session,
    request: FindCoordinatorRequest,
) -> Result<FindCoordinatorResponse, ApiError> {
    check_group_id(&request.group_id).map_err(|error| convert::error(&error))?;
    session.record_group(&request.group_id);
    let node = &session.node;
    let broker = match session.node.groups.find(&request.group_id).await? {
        Location::Local(handle) => OtherBroker {
            id: node.topology.me(),
            address: session.address_for_caller(&node.addresses.grpc),
            term: handle.term,
        },
        Location::Remote(broker) => broker,
    };
    Ok(FindCoordinatorResponse {
        broker_id: broker.id,
        address: broker.address,
        coordinator_epoch: broker.term as i64,
    })
}

impl Session {
    /// Whether the list includes every partition of the groups topic that this broker leads.
    pub fn includes_all_local_coordinators(&self, responded: &[i32]) -> bool {
        let topic = self.node.directory.by_name(TOPIC);
        let hosted = topic.map_or_else(Vec::new, |topic| topic.hosted());
        let mut led = hosted
            .iter()
            .filter(|partition| partition.leader_state().is_local);
        led.all(|partition| responded.contains(&partition.number))
    }
}

pub(super) async fn list(
    session: &Session,
    request: ListGroupsRequest,
) -> Result<ListGroupsResponse, ApiError> {
    if session.is_from_peer() {
        return calls::list_locally(session, &request).await;
    }
    // Kafka clients ask every broker for its own groups.
    if session.caller.is_kafka() {
        let local = calls::list_locally(session, &request).await?;
        if session.node.groups.are_others_remote(&local.coordinators)
            && session.includes_all_local_coordinators(&local.coordinators)
        {
            return Ok(local);
        }
    }
    session.confirm_metadata().await?;
    // Just after a broker fails, some groups have no coordinator. Wait, so that a partial list is
    // not mistaken for a complete one.
    let deadline = Instant::now() + LIST_WAIT;
    loop {
        let mut response = calls::list_cluster_wide(session, &request).await?;
        let missing = session
            .node
            .groups
            .missing_partitions(&response.coordinators);
        if missing.is_empty() {
            response.errors.clear();
            return Ok(response);
        }
        let node = &session.node;
        let is_electable = |number: &i32| node.replicas.can_elect_leader(TOPIC, *number);
        if Instant::now() >= deadline || !missing.iter().any(is_electable) {
            let message = format!("no coordinator responds for partitions {missing:?} of {TOPIC}");
            let error = ApiError::new(Reason::NoCoordinator, message);
            response.errors.push(error.to_item());
            return Ok(response);
        }
        tokio::time::sleep(LIST_RETRY_INTERVAL).await;
    }
}

pub(super) async fn commit(
    session: &Session,
    request: CommitRequest,
) -> Result<CommitResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, false, commit::commit)
        .await
}

pub(super) async fn commit_in_transaction(
    session: &Session,
    request: pb::CommitInTransactionRequest,
) -> Result<CommitResponse, ApiError> {
    let group = request.commit.as_ref().map_or("", |one| &one.group_id);
    let commit = commit::commit_in_transaction;
    session.coordinated(group, &request, false, commit).await
}

pub(super) async fn report_failed_commit(
    session: &Session,
    request: pb::ReportFailedCommitRequest,
) -> Result<pb::ReportFailedCommitResponse, ApiError> {
    let (group, report) = (&request.group_id, commit::report_failed_commit);
    session.coordinated(group, &request, true, report).await
}

pub(super) async fn pending_offsets(
    session: &Session,
    request: pb::PendingOffsetsRequest,
) -> Result<pb::PendingOffsetsResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, true, calls::pending_offsets)
        .await
}

pub(super) async fn fetch_offsets(
    session: &Session,
    request: FetchOffsetsRequest,
) -> Result<FetchOffsetsResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, true, calls::fetch_offsets)
        .await
}

pub(super) async fn reset_offsets(
    session: &Session,
    request: ResetOffsetsRequest,
) -> Result<ResetOffsetsResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, false, calls::reset_offsets)
        .await
}

pub(super) async fn create_queue(
    session: &Session,
    command: pb::QueueCommand,
) -> Result<pb::QueueReply, ApiError> {
    let group = &command.group_id;
    session
        .coordinated(group, &command, false, claims::create_queue)
        .await
}

pub(super) async fn describe(
    session: &Session,
    request: DescribeGroupRequest,
) -> Result<DescribeGroupResponse, ApiError> {
    let group = &request.group_id;
    match session
        .coordinated(group, &request, true, calls::describe_group)
        .await
    {
        Err(mut error)
            if error.reason == Some(Reason::UnknownGroup) && session.is_from_client() =>
        {
            if session.node.queues.coordinators.exists(group).await == Some(true) {
                error.message = format!(
                    "`{group}` is a queue, not a consumer group; see `timberline queue describe`"
                );
            }
            Err(error)
        }
        described => described,
    }
}

pub(super) async fn explain(
    session: &Session,
    request: ExplainGroupRequest,
) -> Result<ExplainGroupResponse, ApiError> {
    if session
        .node
        .queues
        .coordinators
        .exists(&request.group_id)
        .await
        == Some(true)
    {
        return evidence::explain_queue(session, &request).await;
    }
    session
        .coordinated(&request.group_id, &request, true, evidence::explain_group)
        .await
}

pub(super) async fn delete(
    session: &Session,
    request: DeleteGroupRequest,
) -> Result<DeleteGroupResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, false, calls::delete_group)
        .await
}

pub(super) async fn repair(
    session: &Session,
    request: RepairGroupRequest,
) -> Result<RepairGroupResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, true, calls::repair_group)
        .await
}

pub(super) async fn delete_offsets(
    session: &Session,
    request: DeleteOffsetsRequest,
) -> Result<DeleteOffsetsResponse, ApiError> {
    let group = &request.group_id;
    session
        .coordinated(group, &request, false, calls::delete_offsets)
        .await
}

pub(super) async fn report_handlers(
    session: &Session,
    request: ReportHandlersRequest,
) -> Result<ReportHandlersResponse, ApiError> {
    let (group, report) = (&request.group_id, redrives::report_handlers);
    session.coordinated(group, &request, false, report).await
}

pub(super) async fn redrive(
    session: &Session,
    request: pb::GroupRedriveRequest,
) -> Result<pb::GroupRedriveResponse, ApiError> {
    let (group, step) = (&request.group_id, redrives::step);
    session.coordinated(group, &request, true, step).await
}
