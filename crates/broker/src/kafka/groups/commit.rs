//! OffsetCommit and TxnOffsetCommit.

use std::sync::Arc;

use timberline_kafka::messages::{offset_commit, txn_offset_commit};
use timberline_kafka::{Code, Head, frame};
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{CommitItem, CommitRequest, CommitResponse};
use timberline_service::{Epochs, ProducerIdentity};
use timberline_state::groups::core::classic::api::{ClassicRequest, MemberIdentity};

use super::code;
use super::offsets::{TOPIC_IDS_VERSION, reference};
use crate::kafka::cluster::named;
use crate::kafka::response::{HandlerResult, Outcome, ResponseFuture};
use crate::kafka::{Client, error};

/// The first version of TxnOffsetCommit whose clients know `TRANSACTION_ABORTABLE`.
const ABORTABLE_VERSION: i16 = 4;
/// The first TxnOffsetCommit version that adds the group to the transaction implicitly.
const IMPLICIT_ADD_VERSION: i16 = 5;

/// The error code for one partition of a commit.
fn commit_code(cause: &ApiError, by_id: bool) -> Code {
    match cause.reason {
        // A non-member may commit only while the group is empty.
        Some(Reason::GroupNotEmpty) => Code::UnknownMemberId,
        Some(Reason::UnknownTopic) if by_id => Code::UnknownTopicId,
        Some(Reason::InvalidArgument) if cause.field.as_deref() == Some("metadata") => {
            Code::OffsetMetadataTooLarge
        }
        _ => code(cause),
    }
}

/// Whether another member has taken over this member's instance ID. The member must then be fenced:
/// after UNKNOWN_MEMBER_ID it would rejoin, and the two would replace each other forever.
async fn is_replaced(client: &Client, group: &str, member: MemberIdentity) -> bool {
    if member.instance.is_none() {
        return false;
    }
    let query = client
        .session
        .classic_request(group, ClassicRequest::Heartbeat(member))
        .await;
    query.is_err_and(|cause| cause.reason == Some(Reason::InstanceFenced))
}

/// The code for a commit with an outdated epoch, which depends on the member's protocol.
async fn stale_epoch_code(client: &Client, group: &str, member: &MemberIdentity) -> Code {
    match client
        .members()
        .get(&(group.to_owned(), member.id.to_string()))
    {
        Some(consumer) if consumer.lock().await.is_classic => Code::IllegalGeneration,
        Some(_) => Code::StaleMemberEpoch,
        None => Code::UnknownMemberId,
    }
}

/// A Kafka commit request and its translation for the coordinator.
struct Commit {
    topics: Vec<offset_commit::OffsetCommitRequestTopic>,
    by_id: bool,
    member: MemberIdentity,
    request: CommitRequest,
}

impl Commit {
    fn of(request: offset_commit::Request, version: i16) -> Commit {
        let items = request.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|entry| CommitItem {
                topic: Some(reference(&topic.name, topic.topic_id)),
                partition: entry.partition_index,
                offset: entry.committed_offset,
                leader_epoch: (entry.committed_leader_epoch >= 0)
                    .then_some(entry.committed_leader_epoch),
                metadata: entry.committed_metadata.clone().unwrap_or_default(),
                rewind: true,
                anywhere: true,
            })
        });
        let items: Vec<CommitItem> = items.collect();
        let is_member = !request.member_id.is_empty() || request.generation_id_or_member_epoch >= 0;
        let instance = request.group_instance_id.filter(|_| is_member);
        let member = MemberIdentity {
            id: request.member_id.as_str().into(),
            instance: instance.map(Arc::from),
            generation: request.generation_id_or_member_epoch,
        };
        let query = CommitRequest {
            group_id: request.group_id,
            member_id: is_member.then_some(request.member_id),
            member_epoch: is_member.then_some(request.generation_id_or_member_epoch.into()),
            items,
        };
        Commit {
            topics: request.topics,
            by_id: version >= TOPIC_IDS_VERSION,
            member,
            request: query,
        }
    }

    async fn response(
        self,
        client: &Client,
        done: Result<CommitResponse, ApiError>,
    ) -> offset_commit::Response {
        let Commit {
            topics,
            by_id,
            member,
            request: query,
        } = self;
        let mut codes = match done {
            Ok(done) => {
                let mut codes = Vec::with_capacity(done.results.len());
                for result in done.results {
                    let code = match result.error.as_ref().map(ApiError::from_item) {
                        None => Code::None,
                        Some(cause) if cause.reason == Some(Reason::NotAssigned) => {
                            stale_epoch_code(client, &query.group_id, &member).await
                        }
                        Some(cause) => commit_code(&cause, by_id),
                    };
                    codes.push(code.number());
                }
                codes
            }
            Err(cause) => {
                let mut code = commit_code(&cause, by_id);
                if code == Code::UnknownMemberId
                    && is_replaced(client, &query.group_id, member).await
                {
                    code = Code::FencedInstanceId;
                }
                vec![code.number(); query.items.len()]
            }
        }
        .into_iter();
        let topics = topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter();
            let partitions = partitions.map(|entry| offset_commit::OffsetCommitResponsePartition {
                partition_index: entry.partition_index,
                error_code: codes.next().unwrap_or(Code::UnknownServerError.number()),
            });
            offset_commit::OffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name,
                topic_id: topic.topic_id,
            }
        });
        offset_commit::Response {
            topics: topics.collect(),
            ..offset_commit::Response::default()
        }
    }
}

pub(in crate::kafka) async fn commit(
    client: &Client,
    request: offset_commit::Request,
    version: i16,
) -> HandlerResult<offset_commit::Response> {
    let commit = Commit::of(request, version);
    let done = match commit.request.items.is_empty() {
        true => Ok(CommitResponse::default()),
        false => client.session.call(commit.request.clone()).await,
    };
    Ok(commit.response(client, done).await)
}

/// Starts [`commit`] at the local coordinator without waiting for the write. Returns `None` if
/// nothing was done.
pub(in crate::kafka) async fn queue(
    client: &Arc<Client>,
    request: offset_commit::Request,
    head: &Head,
) -> Option<ResponseFuture> {
    let (version, correlation_id) = (head.version, head.correlation_id);
    let commit = Commit::of(request, version);
    let queued = client.session.queue_commit(&commit.request).await?;
    let client = Arc::clone(client);
    Some(Box::pin(async move {
        let response = commit.response(&client, queued.await).await;
        Outcome::Send(frame::response::<offset_commit::Request>(
            &response,
            version,
            correlation_id,
        ))
    }))
}

/// Like [`commit`], but the offsets take effect only if the transaction commits.
pub(in crate::kafka) async fn commit_in_transaction(
    client: &Client,
    request: txn_offset_commit::Request,
    version: i16,
) -> HandlerResult<txn_offset_commit::Response> {
    let items = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|entry| CommitItem {
            topic: Some(named(&topic.name)),
            partition: entry.partition_index,
            offset: entry.committed_offset,
            leader_epoch: (entry.committed_leader_epoch >= 0)
                .then_some(entry.committed_leader_epoch),
            metadata: entry.committed_metadata.clone().unwrap_or_default(),
            rewind: true,
            anywhere: true,
        })
    });
    let items: Vec<CommitItem> = items.collect();
    let count = items.len();
    let is_member = !request.member_id.is_empty() || request.generation_id >= 0;
    let instance = request.group_instance_id.filter(|_| is_member);
    let member = MemberIdentity {
        id: request.member_id.as_str().into(),
        instance: instance.map(Arc::from),
        generation: request.generation_id,
    };
    let query = CommitRequest {
        group_id: request.group_id.clone(),
        member_id: is_member.then_some(request.member_id),
        member_epoch: is_member.then_some(request.generation_id.into()),
        items,
    };
    let producer = ProducerIdentity {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let id = &request.transactional_id;
    let epochs = match version >= IMPLICIT_ADD_VERSION {
        true => Epochs::PerTransaction,
        false => Epochs::PerProducer,
    };
    let session = &client.session;
    let committed = session.commit_in_transaction(id, producer, query, epochs);
    let codes: Vec<i16> = match committed.await {
        Ok(done) => {
            let results = done.results.into_iter().map(|entry| {
                let cause = entry.error.as_ref().map(ApiError::from_item);
                cause.map_or(0, |cause| commit_code(&cause, false).number())
            });
            results.collect()
        }
        Err(cause) => {
            let mut code = match cause.reason {
                Some(Reason::ProducerFenced) => Code::InvalidProducerEpoch,
                // As in Kafka, where the abort bumps the epoch. Kafka Streams recovers from this
                // code but not from INVALID_TXN_STATE.
                _ if cause.has_detail(detail::TIMED_OUT) => Code::InvalidProducerEpoch,
                // Some clients do not expect CONCURRENT_TRANSACTIONS from this API.
                Some(Reason::ConcurrentTransactions) => Code::CoordinatorLoadInProgress,
                Some(Reason::NotInTransaction) if version >= ABORTABLE_VERSION => {
                    Code::TransactionAbortable
                }
                Some(Reason::NotInTransaction | Reason::InvalidTransactionState) => {
                    Code::InvalidTxnState
                }
                _ if error::is_unavailable(&cause) => Code::CoordinatorNotAvailable,
                _ => commit_code(&cause, false),
            };
            if code == Code::UnknownMemberId && is_replaced(client, &request.group_id, member).await
            {
                code = Code::FencedInstanceId;
            }
            vec![code.number(); count]
        }
    };
    let mut codes = codes.into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter();
        let partitions =
            partitions.map(
                |entry| txn_offset_commit::TxnOffsetCommitResponsePartition {
                    partition_index: entry.partition_index,
                    error_code: codes.next().unwrap_or(Code::UnknownServerError.number()),
                },
            );
        txn_offset_commit::TxnOffsetCommitResponseTopic {
            partitions: partitions.collect(),
            name: topic.name,
        }
    });
    Ok(txn_offset_commit::Response {
        topics: topics.collect(),
        ..txn_offset_commit::Response::default()
    })
}
