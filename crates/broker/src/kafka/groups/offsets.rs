//! Committed offsets.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use timberline_kafka::Code;
use timberline_kafka::messages::{offset_commit, offset_delete, offset_fetch, txn_offset_commit};
use timberline_node::{Epochs, Operation, ProducerIdentity, Resource, TIMED_OUT};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    CommitItem, CommitRequest, CommittedOffset, DeleteOffsetsRequest, FetchOffsetsRequest,
    FetchOffsetsTopic, TopicRef,
};
use timberline_state::groups::core::classic::api::{Named, Question};
use uuid::Uuid;

use super::code;
use crate::kafka::answer::Answered;
use crate::kafka::cluster::{by_id, named, uuid};
use crate::kafka::{Client, error};

/// The first version that names topics by their ids.
const KNOWS_IDS: i16 = 10;
/// How long a client that wants no offset of an open transaction waits for its end, and how often that is looked at.
const STABLE_WITHIN: Duration = Duration::from_millis(100);
const STABLE_EVERY: Duration = Duration::from_millis(10);
/// The first version of a commit that begins a transaction: its clients add no groups.
const OFFSETS_BEGIN_TRANSACTIONS: i16 = 5;
/// The first version with many groups in one request.
const KNOWS_GROUPS: i16 = 8;

fn reference(name: &str, id: Uuid) -> TopicRef {
    match id.is_nil() {
        true => named(name),
        false => by_id(id),
    }
}

/// What is told of one partition of a commit.
fn of_commit(why: &ApiError, by_id: bool) -> Code {
    match why.reason {
        // A member that is none may commit while the group has no other.
        Some(Reason::GroupNotEmpty) => Code::UnknownMemberId,
        Some(Reason::UnknownTopic) if by_id => Code::UnknownTopicId,
        Some(Reason::InvalidArgument) if why.field.as_deref() == Some("metadata") => {
            Code::OffsetMetadataTooLarge
        }
        _ => code(why),
    }
}

/// Whether another member has come with the instance id of this one. It is told so and ends; as a member that is not known it would come again, and
/// the other one with it, for ever.
async fn is_replaced(client: &Client, group: &str, member: Named) -> bool {
    if member.instance.is_none() {
        return false;
    }
    let asked = client
        .session
        .ask_group(group, Question::Heartbeat(member))
        .await;
    asked.is_err_and(|why| why.reason == Some(Reason::InstanceFenced))
}

pub(in crate::kafka) async fn commit(
    client: &Client,
    request: offset_commit::Request,
    version: i16,
) -> Answered<offset_commit::Response> {
    let items = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|one| CommitItem {
            topic: Some(reference(&topic.name, topic.topic_id)),
            partition: one.partition_index,
            offset: one.committed_offset,
            leader_epoch: (one.committed_leader_epoch >= 0).then_some(one.committed_leader_epoch),
            metadata: one.committed_metadata.clone().unwrap_or_default(),
            rewind: true,
            anywhere: true,
        })
    });
    let items: Vec<CommitItem> = items.collect();
    let is_member = !request.member_id.is_empty() || request.generation_id_or_member_epoch >= 0;
    let instance = request.group_instance_id.filter(|_| is_member);
    let member = Named {
        id: request.member_id.as_str().into(),
        instance: instance.map(Arc::from),
        generation: request.generation_id_or_member_epoch,
    };
    let asked = CommitRequest {
        group_id: request.group_id,
        member_id: is_member.then_some(request.member_id),
        member_epoch: is_member.then_some(request.generation_id_or_member_epoch.into()),
        items,
    };
    let by_id = version >= KNOWS_IDS;
    let mut codes = match asked.items.is_empty() {
        true => Vec::new(),
        false => match client.session.call(asked.clone()).await {
            Ok(done) => {
                let results = done.results.into_iter().map(|one| {
                    let why = one.error.as_ref().map(ApiError::from_item);
                    why.map_or(0, |why| of_commit(&why, by_id).number())
                });
                results.collect()
            }
            Err(why) => {
                let mut code = of_commit(&why, by_id);
                if code == Code::UnknownMemberId
                    && is_replaced(client, &asked.group_id, member).await
                {
                    code = Code::FencedInstanceId;
                }
                vec![code.number(); asked.items.len()]
            }
        },
    }
    .into_iter();
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter();
        let partitions = partitions.map(|one| offset_commit::OffsetCommitResponsePartition {
            partition_index: one.partition_index,
            error_code: codes.next().unwrap_or(Code::UnknownServerError.number()),
        });
        offset_commit::OffsetCommitResponseTopic {
            partitions: partitions.collect(),
            name: topic.name,
            topic_id: topic.topic_id,
        }
    });
    Ok(offset_commit::Response {
        topics: topics.collect(),
        ..offset_commit::Response::default()
    })
}

/// As [`commit`], of which the end of the producer's transaction decides.
pub(in crate::kafka) async fn commit_in_transaction(
    client: &Client,
    request: txn_offset_commit::Request,
    version: i16,
) -> Answered<txn_offset_commit::Response> {
    let items = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|one| CommitItem {
            topic: Some(named(&topic.name)),
            partition: one.partition_index,
            offset: one.committed_offset,
            leader_epoch: (one.committed_leader_epoch >= 0).then_some(one.committed_leader_epoch),
            metadata: one.committed_metadata.clone().unwrap_or_default(),
            rewind: true,
            anywhere: true,
        })
    });
    let items: Vec<CommitItem> = items.collect();
    let count = items.len();
    let is_member = !request.member_id.is_empty() || request.generation_id >= 0;
    let instance = request.group_instance_id.filter(|_| is_member);
    let member = Named {
        id: request.member_id.as_str().into(),
        instance: instance.map(Arc::from),
        generation: request.generation_id,
    };
    let asked = CommitRequest {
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
    let epochs = match version >= OFFSETS_BEGIN_TRANSACTIONS {
        true => Epochs::OfTransactions,
        false => Epochs::OfProducers,
    };
    let session = &client.session;
    let committed = session.commit_in_transaction(id, producer, asked, epochs);
    let codes: Vec<i16> = match committed.await {
        Ok(done) => {
            let results = done.results.into_iter().map(|one| {
                let why = one.error.as_ref().map(ApiError::from_item);
                why.map_or(0, |why| of_commit(&why, false).number())
            });
            results.collect()
        }
        Err(why) => {
            let mut code = match why.reason {
                Some(Reason::ProducerFenced) => Code::InvalidProducerEpoch,
                // As Kafka, whose abort raises the epoch. Streams survives that, and no invalid state.
                _ if why.metadata.contains_key(TIMED_OUT) => Code::InvalidProducerEpoch,
                // Not all clients expect here that the last transaction is still ending.
                Some(Reason::ConcurrentTransactions) => Code::CoordinatorLoadInProgress,
                Some(Reason::NotInTransaction | Reason::InvalidTransactionState) => {
                    Code::InvalidTxnState
                }
                Some(Reason::NoCoordinator | Reason::Timeout | Reason::Overloaded) => {
                    Code::CoordinatorNotAvailable
                }
                _ => of_commit(&why, false),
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
            partitions.map(|one| txn_offset_commit::TxnOffsetCommitResponsePartition {
                partition_index: one.partition_index,
                error_code: codes.next().unwrap_or(Code::UnknownServerError.number()),
            });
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

/// Partitions whose offset an open transaction may change, for clients that wait for its end. A moment is waited here.
async fn pending(client: &Client, group: &str) -> Result<HashSet<(Uuid, i32)>, Code> {
    let until = Instant::now() + STABLE_WITHIN;
    loop {
        let pending = client.session.pending_offsets(group).await;
        let pending = pending.map_err(|why| code(&why))?;
        if pending.is_empty() || Instant::now() >= until {
            return Ok(pending.into_iter().collect());
        }
        tokio::time::sleep(STABLE_EVERY).await;
    }
}

/// Topics that a group is asked for, with their partitions; `None`: all.
type Wanted = Option<Vec<(String, Uuid, Vec<i32>)>>;

/// A topic, and each partition with what is committed or refused.
type TopicOffsets = Vec<(String, Uuid, Vec<(i32, Result<CommittedOffset, Code>)>)>;

async fn read(
    client: &Client,
    group: &str,
    wanted: Wanted,
    stable_only: bool,
) -> Result<TopicOffsets, Code> {
    // Before what is committed: one that begins later does not matter.
    let pending = match stable_only {
        true => pending(client, group).await?,
        false => HashSet::new(),
    };
    // All of the group's: a topic that is gone must not fail the others.
    let asked = FetchOffsetsRequest {
        settled: false,
        group_id: group.to_owned(),
        topics: Vec::new(),
    };
    let known = match client.session.call(asked).await {
        Ok(known) => known.offsets,
        Err(why) if why.reason == Some(Reason::UnknownGroup) => Vec::new(),
        Err(why) => return Err(code(&why)),
    };
    let Some(wanted) = wanted else {
        let mut found: TopicOffsets = Vec::new();
        for one in known {
            let (name, id) = (one.topic.clone(), uuid(&one.topic_id));
            let number = one.partition;
            let told = match pending.contains(&(id, number)) {
                true => Err(Code::UnstableOffsetCommit),
                false => Ok(one),
            };
            match found.last_mut() {
                Some((_, last, partitions)) if *last == id => partitions.push((number, told)),
                _ => found.push((name, id, vec![(number, told)])),
            }
        }
        return Ok(found);
    };
    let known = known.into_iter();
    let known = known.map(|one| ((uuid(&one.topic_id), one.partition), one));
    let mut known: HashMap<(Uuid, i32), CommittedOffset> = known.collect();
    let found = wanted.into_iter().map(|(name, id, partitions)| {
        let known_id = match id.is_nil() {
            true => client.session.topic_id(&name),
            false => client.session.topic_name(id).map(|_| id),
        };
        let is_hidden = id.is_nil() && !client.session.sees(&name);
        let partitions = partitions.into_iter().map(|number| {
            let committed = match known_id {
                _ if is_hidden => Err(Code::TopicAuthorizationFailed),
                None if !id.is_nil() => Err(Code::UnknownTopicId),
                None => Ok(CommittedOffset::default()),
                Some(id) if pending.contains(&(id, number)) => Err(Code::UnstableOffsetCommit),
                Some(id) => Ok(known.remove(&(id, number)).unwrap_or_default()),
            };
            (number, committed)
        });
        (name, id, partitions.collect())
    });
    Ok(found.collect())
}

pub(in crate::kafka) async fn fetch(
    client: &Client,
    request: offset_fetch::Request,
    version: i16,
) -> Answered<offset_fetch::Response> {
    let mut response = offset_fetch::Response::default();
    if version < KNOWS_GROUPS {
        let wanted = request.topics.map(|topics| {
            let topics = topics.into_iter();
            topics
                .map(|one| (one.name, Uuid::nil(), one.partition_indexes))
                .collect()
        });
        match read(client, &request.group_id, wanted, request.require_stable).await {
            Err(code) => response.error_code = code.number(),
            Ok(found) => {
                let topics = found.into_iter().map(|(name, _, partitions)| {
                    let partitions = partitions.into_iter().map(|(number, one)| {
                        let (error_code, one) = parts(one);
                        offset_fetch::OffsetFetchResponsePartition {
                            partition_index: number,
                            committed_offset: one.offset.unwrap_or(-1),
                            committed_leader_epoch: one.leader_epoch.unwrap_or(-1),
                            metadata: Some(one.metadata),
                            error_code,
                        }
                    });
                    offset_fetch::OffsetFetchResponseTopic {
                        name,
                        partitions: partitions.collect(),
                    }
                });
                response.topics = topics.collect();
            }
        }
        return Ok(response);
    }
    for group in request.groups {
        let wanted = group.topics.map(|topics| {
            let topics = topics.into_iter();
            topics
                .map(|one| (one.name, one.topic_id, one.partition_indexes))
                .collect()
        });
        let mut told = offset_fetch::OffsetFetchResponseGroup {
            group_id: group.group_id,
            ..offset_fetch::OffsetFetchResponseGroup::default()
        };
        match read(client, &told.group_id, wanted, request.require_stable).await {
            Err(code) => told.error_code = code.number(),
            Ok(found) => {
                let topics = found.into_iter().map(|(name, topic_id, partitions)| {
                    let partitions = partitions.into_iter().map(|(number, one)| {
                        let (error_code, one) = parts(one);
                        offset_fetch::OffsetFetchResponsePartitions {
                            partition_index: number,
                            committed_offset: one.offset.unwrap_or(-1),
                            committed_leader_epoch: one.leader_epoch.unwrap_or(-1),
                            metadata: Some(one.metadata),
                            error_code,
                        }
                    });
                    offset_fetch::OffsetFetchResponseTopics {
                        name,
                        topic_id,
                        partitions: partitions.collect(),
                    }
                });
                told.topics = topics.collect();
            }
        }
        response.groups.push(told);
    }
    Ok(response)
}

fn parts(one: Result<CommittedOffset, Code>) -> (i16, CommittedOffset) {
    match one {
        Ok(one) => (0, one),
        Err(code) => (code.number(), CommittedOffset::default()),
    }
}

pub(in crate::kafka) async fn delete(
    client: &Client,
    request: offset_delete::Request,
    _: i16,
) -> Answered<offset_delete::Response> {
    // By name first: what is there and what is not are refused alike.
    let refused = |name: &str| {
        let allowed = client.session.allow(Operation::Read, Resource::Topic(name));
        match allowed {
            Err(why) => Some(error::number(&why)),
            Ok(()) if client.session.topic_id(name).is_none() => {
                Some(Code::UnknownTopicOrPartition.number())
            }
            Ok(()) => None,
        }
    };
    let refused: Vec<Option<i16>> = request
        .topics
        .iter()
        .map(|topic| refused(&topic.name))
        .collect();
    let asked = request.topics.iter().zip(&refused);
    let asked = asked.filter(|(_, refused)| refused.is_none());
    let topics = asked.map(|(topic, _)| FetchOffsetsTopic {
        topic: Some(named(&topic.name)),
        partitions: topic
            .partitions
            .iter()
            .map(|one| one.partition_index)
            .collect(),
    });
    let asked = DeleteOffsetsRequest {
        group_id: request.group_id,
        topics: topics.collect(),
    };
    let mut response = offset_delete::Response::default();
    let results = match client.session.call(asked).await {
        Ok(done) => done.results,
        Err(why) => {
            response.error_code = code(&why).number();
            return Ok(response);
        }
    };
    let mut results = results.into_iter();
    let topics = request.topics.into_iter().zip(refused);
    let topics = topics.map(|(topic, refused)| {
        let partitions = topic.partitions.iter().map(|one| {
            if let Some(error_code) = refused {
                return offset_delete::OffsetDeleteResponsePartition {
                    partition_index: one.partition_index,
                    error_code,
                };
            }
            let result = results.next();
            let why = result.and_then(|result| result.error);
            let why = why.as_ref().map(ApiError::from_item);
            offset_delete::OffsetDeleteResponsePartition {
                partition_index: one.partition_index,
                error_code: why.map_or(0, |why| match why.reason {
                    Some(Reason::GroupNotEmpty) => Code::GroupSubscribedToTopic.number(),
                    _ => error::number(&why),
                }),
            }
        });
        offset_delete::OffsetDeleteResponseTopic {
            partitions: partitions.collect(),
            name: topic.name,
        }
    });
    response.topics = topics.collect();
    Ok(response)
}
