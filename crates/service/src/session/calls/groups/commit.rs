//! Offset commits at the group's coordinator.
//!
//! Queueing a commit is separate from awaiting it, so that ordered commits can share a write.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_coordinators::coordinator::{Location, Queued};
use timberline_coordinators::groups::Handle;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_proto::v1::{self, CommitRequest, CommitResponse, CommitResult};
use timberline_state::groups::core::api::{CommitItem, GroupResponse, Input};
use timberline_state::groups::core::transactions::InTransaction;
use timberline_state::groups::core::{Groups, check_group_id};
use timberline_state::groups::parts::Tp;
use timberline_state::metadata::table::id_bytes;

use super::calls::{check_count, unexpected};
use super::{convert, lag};
use crate::session::confirm::is_known;
use crate::session::outcomes::Outcomes;
use crate::session::{Call, Operation, Resource, Session};

/// The pending response to a queued commit.
pub type QueuedCommit = BoxFuture<'static, Result<CommitResponse, ApiError>>;

impl Session {
    /// Queues a commit at the local coordinator, ahead of any later request for the group. Returns
    /// `None` if nothing was done; use [`Session::call`] then.
    pub fn queue_commit<'a>(
        &'a self,
        request: &'a CommitRequest,
    ) -> BoxFuture<'a, Option<QueuedCommit>> {
        Box::pin(async move {
            if request.member_id.is_none() && self.is_audited() {
                return None;
            }
            let (started, active) = (Instant::now(), self.begin().ok()?);
            let (operation, resource) = request.required_permission();
            if let Err(rejection) = self.allow(operation, resource) {
                // Fail now: falling back would audit the denial twice.
                return Some(self.counted_commit(request, started, async { Err(rejection) }));
            }
            check_group_id(&request.group_id).ok()?;
            let found = self.node.groups.find(&request.group_id).await;
            let handle = found.and_then(Location::require_local).ok()?;
            let committing = queue(self, &handle, request, None).await.ok()?;
            let (session, group) = (self.clone(), request.group_id.clone());
            let is_of_member = request.member_id.is_some();
            Some(self.counted_commit(request, started, async move {
                let _active = active;
                let response = committing.response().await;
                note_outcome(&session, &group, is_of_member, &response);
                response
            }))
        })
    }

    fn counted_commit(
        &self,
        request: &CommitRequest,
        started: Instant,
        response: impl Future<Output = Result<CommitResponse, ApiError>> + Send + 'static,
    ) -> QueuedCommit {
        self.count_request(request);
        let session = self.clone();
        Box::pin(async move {
            let result = response.await;
            session.count_response::<CommitRequest>(&result, started);
            result
        })
    }
}

/// A commit in progress.
struct Committing {
    /// Each item's topic ID, if it is known, and partition.
    partitions: Vec<(Bytes, i32)>,
    /// Already decided for rejected items.
    outcomes: Outcomes<()>,
    /// The result indexes of the queued items.
    indexes: Vec<usize>,
    /// The request queued at the coordinator, or `None` if no item was queued.
    queued: Option<Queued<Groups>>,
}

impl Committing {
    async fn response(mut self) -> Result<CommitResponse, ApiError> {
        if let Some(queued) = self.queued {
            let decided = match queued.response().await? {
                GroupResponse::Items(decided) => decided,
                other => return Err(unexpected(other)),
            };
            let decided = decided.into_iter().map(convert::item_outcome);
            self.outcomes.set(&self.indexes, decided);
        }
        let results = self.outcomes.finish().zip(self.partitions);
        let results = results.map(|(outcome, (topic_id, partition))| CommitResult {
            topic_id,
            partition,
            error: outcome.err(),
        });
        Ok(CommitResponse {
            results: results.collect(),
        })
    }
}

pub(super) async fn commit(
    session: &Session,
    handle: &Handle,
    request: &CommitRequest,
) -> Result<CommitResponse, ApiError> {
    complete(session, handle, request, None).await
}

/// Queues a commit and waits for its response. `of` is its transaction, if any.
async fn complete(
    session: &Session,
    handle: &Handle,
    request: &CommitRequest,
    of: Option<InTransaction>,
) -> Result<CommitResponse, ApiError> {
    let response = async { queue(session, handle, request, of).await?.response().await }.await;
    note_outcome(
        session,
        &request.group_id,
        request.member_id.is_some(),
        &response,
    );
    response
}

/// Keeps `group explain` from blaming a member whose commits fail, and from taking a reset for
/// progress.
fn note_outcome(
    session: &Session,
    group: &str,
    is_of_member: bool,
    response: &Result<CommitResponse, ApiError>,
) {
    let histories = &session.node.groups.histories;
    let mut results = response.iter().flat_map(|done| &done.results);
    if !is_of_member && results.any(|item| item.error.is_none()) {
        histories.record_outside_commit(group);
    }
    let failure = match response {
        Ok(done) => {
            (done.results.iter()).find_map(|item| item.error.as_ref().map(ApiError::from_item))
        }
        Err(error) => Some(error.clone()),
    };
    if let Some(error) = failure {
        histories.record_failed_commit(group, &error);
    }
}

pub(super) async fn report_failed_commit(
    session: &Session,
    _: &Handle,
    request: &pb::ReportFailedCommitRequest,
) -> Result<pb::ReportFailedCommitResponse, ApiError> {
    let error = ApiError::new(Reason::InvalidTransactionState, request.cause.clone());
    (session.node.groups.histories).record_failed_commit(&request.group_id, &error);
    Ok(pb::ReportFailedCommitResponse {})
}

pub(super) async fn commit_in_transaction(
    session: &Session,
    handle: &Handle,
    request: &pb::CommitInTransactionRequest,
) -> Result<CommitResponse, ApiError> {
    let of = InTransaction {
        producer: request.producer_id,
        number: request.number,
    };
    let commit = request.commit.clone().unwrap_or_default();
    complete(session, handle, &commit, Some(of)).await
}

/// Validates a commit and queues it at the coordinator. `of` is its transaction, if any.
async fn queue(
    session: &Session,
    handle: &Handle,
    request: &CommitRequest,
    of: Option<InTransaction>,
) -> Result<Committing, ApiError> {
    let node = &session.node;
    check_count(request.items.len())?;
    let member = match (&request.member_id, request.member_epoch) {
        (None, None) => None,
        (Some(id), Some(epoch)) => Some((Arc::from(id.as_str()), epoch)),
        _ => {
            return Err(ApiError::invalid(
                "member_epoch",
                "member_id and member_epoch must be set together",
            ));
        }
    };
    // The coordinator handles its inputs in order, so the claim may end once the commit is queued.
    let _claim = match member {
        None => {
            session
                .claim_unless_known(handle, &request.group_id)
                .await?
        }
        Some(_) => None,
    };
    let known = |item: &v1::CommitItem| {
        is_known(&node.directory, item.topic.as_ref(), Some(item.partition))
    };
    if !request.items.iter().all(known) {
        node.controller.await_current_metadata().await?;
    }
    // Reject invalid and unauthorized items now; the coordinator handles the rest.
    let mut outcomes = Outcomes::new(request.items.len());
    let mut partitions = Vec::with_capacity(request.items.len());
    let mut indexes = Vec::with_capacity(request.items.len());
    let mut items = Vec::with_capacity(request.items.len());
    let mut anywhere = Vec::with_capacity(request.items.len());
    for (at, item) in request.items.iter().enumerate() {
        let named = session
            .allow(Operation::Read, Resource::Named(item.topic.as_ref()))
            .and_then(|()| convert::topic(&node.directory, item.topic.as_ref()))
            .and_then(|topic| Ok((topic, convert::partition(item.partition)?)));
        match named {
            Ok((topic, partition)) => {
                partitions.push((id_bytes(convert::uuid(topic)), item.partition));
                indexes.push(at);
                items.push(CommitItem {
                    tp: Tp { topic, partition },
                    offset: item.offset,
                    leader_epoch: item.leader_epoch,
                    metadata: item.metadata.as_str().into(),
                    rewind: item.rewind,
                    // Kafka clients commit a negative offset to clear their position.
                    deletes: item.offset < 0 && item.rewind && item.anywhere,
                    allows_unassigned: session.caller.is_kafka(),
                    validation_error: None,
                });
                anywhere.push(item.anywhere);
            }
            Err(error) => {
                partitions.push((Bytes::new(), item.partition));
                outcomes.fail(&[at], &error);
            }
        }
    }
    if items.is_empty() {
        return Ok(Committing {
            partitions,
            outcomes,
            indexes,
            queued: None,
        });
    }
    lag::reject_beyond_end(node, &mut items, &anywhere).await;
    let group = Arc::from(request.group_id.as_str());
    let queued = handle.queue(|call| match of {
        Some(of) => Input::CommitInTransaction {
            call,
            group,
            transaction: member,
            of,
            items,
        },
        None => Input::Commit {
            call,
            group,
            member,
            items,
        },
    });
    Ok(Committing {
        partitions,
        outcomes,
        indexes,
        queued: Some(queued.await?),
    })
}
