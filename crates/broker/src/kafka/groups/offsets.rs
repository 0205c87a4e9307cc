//! OffsetFetch and OffsetDelete.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use timberline_kafka::Code;
use timberline_kafka::messages::{offset_delete, offset_fetch};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    CommittedOffset, DeleteOffsetsRequest, FetchOffsetsRequest, FetchOffsetsResponse,
    FetchOffsetsTopic, TopicRef,
};
use timberline_service::{Operation, Resource};
use uuid::Uuid;

use super::code;
use crate::kafka::cluster::{by_id, named, uuid};
use crate::kafka::lists::fill_missing;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// The first version that identifies topics by ID.
pub(super) const TOPIC_IDS_VERSION: i16 = 10;
/// Timeout and polling interval for `require_stable` requests that wait for a transaction to end.
const STABLE_TIMEOUT: Duration = Duration::from_millis(100);
const STABLE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The first version with many groups in one request.
const MULTI_GROUP_VERSION: i16 = 8;
/// The first version of OffsetFetch whose response has an error code for the whole group.
const GROUP_ERROR_VERSION: i16 = 2;

pub(super) fn reference(name: &str, id: Uuid) -> TopicRef {
    match id.is_nil() {
        true => named(name),
        false => by_id(id),
    }
}

/// Partitions that still have offsets pending in a transaction after a short wait.
async fn pending(client: &Client, group: &str) -> Result<HashSet<(Uuid, i32)>, Code> {
    let until = Instant::now() + STABLE_TIMEOUT;
    loop {
        let pending = client.session.pending_offsets(group).await;
        let pending = pending.map_err(|cause| code(&cause))?;
        if pending.is_empty() || Instant::now() >= until {
            return Ok(pending.into_iter().collect());
        }
        tokio::time::sleep(STABLE_POLL_INTERVAL).await;
    }
}

/// The requested topics and partitions; `None` for all.
type RequestedPartitions = Option<Vec<(String, Uuid, Vec<i32>)>>;

/// Each topic's partitions with their committed offset or error.
type TopicOffsets = Vec<(String, Uuid, Vec<(i32, Result<Position, Code>)>)>;

/// A committed offset as a response has it.
struct Position {
    offset: i64,
    leader_epoch: i32,
    metadata: String,
}

impl From<CommittedOffset> for Position {
    fn from(committed: CommittedOffset) -> Position {
        Position {
            offset: committed.offset.unwrap_or(-1),
            leader_epoch: committed.leader_epoch.unwrap_or(-1),
            metadata: committed.metadata,
        }
    }
}

/// Reads the requested offsets of each group.
async fn read_all(
    client: &Client,
    groups: &[(String, RequestedPartitions)],
    stable_only: bool,
) -> impl Iterator<Item = Result<TopicOffsets, Code>> + use<> {
    let ids: Vec<&str> = groups.iter().map(|(id, _)| id.as_str()).collect();
    let local = client.session.fetch_local_offsets(&ids, stable_only).await;
    let local = local.zip(groups).map(|(found, (_, wanted))| {
        let select =
            |found: FetchOffsetsResponse| select(client, found.offsets, &HashSet::new(), wanted);
        Some(found?.map(select).map_err(|cause| code(&cause)))
    });
    let local: Vec<_> = local.collect();
    let read = |at: usize| read(client, &groups[at].0, &groups[at].1, stable_only);
    Vec::from_iter(fill_missing(local, read).await).into_iter()
}

async fn read(
    client: &Client,
    group: &str,
    wanted: &RequestedPartitions,
    stable_only: bool,
) -> Result<TopicOffsets, Code> {
    // Check pending offsets first. A transaction that starts later does not matter.
    let pending = match stable_only {
        true => pending(client, group).await?,
        false => HashSet::new(),
    };
    // Fetch all of the group's offsets, so that a deleted topic does not fail the request.
    let query = FetchOffsetsRequest {
        settled: false,
        group_id: group.to_owned(),
        topics: Vec::new(),
    };
    let known = match client.session.call(query).await {
        Ok(known) => known.offsets,
        Err(cause) if cause.reason == Some(Reason::UnknownGroup) => Vec::new(),
        Err(cause) => return Err(code(&cause)),
    };
    Ok(select(client, known, &pending, wanted))
}

/// Picks the requested partitions from all of a group's offsets.
fn select(
    client: &Client,
    known: Vec<CommittedOffset>,
    pending: &HashSet<(Uuid, i32)>,
    wanted: &RequestedPartitions,
) -> TopicOffsets {
    let Some(wanted) = wanted else {
        let mut found: TopicOffsets = Vec::new();
        for mut one in known {
            let (name, id) = (std::mem::take(&mut one.topic), uuid(&one.topic_id));
            let number = one.partition;
            let entry = match pending.contains(&(id, number)) {
                true => Err(Code::UnstableOffsetCommit),
                false => Ok(one.into()),
            };
            match found.last_mut() {
                Some((_, last, partitions)) if *last == id => partitions.push((number, entry)),
                _ => found.push((name, id, vec![(number, entry)])),
            }
        }
        return found;
    };
    let known = known.into_iter();
    let known = known.map(|one| ((uuid(&one.topic_id), one.partition), one));
    let known: HashMap<(Uuid, i32), CommittedOffset> = known.collect();
    let found = wanted.iter().map(|(name, id, partitions)| {
        let id = *id;
        let known_id = match id.is_nil() {
            true => client.session.topic_id(name),
            false => client.session.topic_name(id).map(|_| id),
        };
        let is_hidden = id.is_nil() && !client.session.may_describe_topic(name);
        let partitions = partitions.iter().map(|&number| {
            let committed = match known_id {
                _ if is_hidden => Err(Code::TopicAuthorizationFailed),
                None if !id.is_nil() => Err(Code::UnknownTopicId),
                None => Ok(CommittedOffset::default()),
                Some(id) if pending.contains(&(id, number)) => Err(Code::UnstableOffsetCommit),
                Some(id) => Ok(known.get(&(id, number)).cloned().unwrap_or_default()),
            };
            (number, committed.map(Position::from))
        });
        (name.clone(), id, partitions.collect())
    });
    found.collect()
}

pub(in crate::kafka) async fn fetch(
    client: &Client,
    request: offset_fetch::Request,
    version: i16,
) -> HandlerResult<offset_fetch::Response> {
    let mut response = offset_fetch::Response::default();
    if version < MULTI_GROUP_VERSION {
        let wanted = request.topics.map(|topics| {
            let topics = topics.into_iter();
            topics
                .map(|one| (one.name, Uuid::nil(), one.partition_indexes))
                .collect()
        });
        let group = [(request.group_id, wanted)];
        let found = read_all(client, &group, request.require_stable)
            .await
            .next();
        let [(_, wanted)] = group;
        let found = match found.unwrap_or(Err(Code::UnknownServerError)) {
            // Without an error, the client would reset its offsets.
            Err(code) if version < GROUP_ERROR_VERSION => {
                let topics = wanted.into_iter().flatten().map(|(name, id, partitions)| {
                    let failed = partitions.into_iter().map(|number| (number, Err(code)));
                    (name, id, failed.collect())
                });
                Ok(topics.collect())
            }
            found => found,
        };
        match found {
            Err(code) => response.error_code = code.number(),
            Ok(found) => {
                let topics = found.into_iter().map(|(name, _, partitions)| {
                    let partitions = partitions.into_iter().map(|(number, one)| {
                        let (error_code, one) = response_fields(one);
                        offset_fetch::OffsetFetchResponsePartition {
                            partition_index: number,
                            committed_offset: one.offset,
                            committed_leader_epoch: one.leader_epoch,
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
    let groups = request.groups.into_iter().map(|group| {
        let wanted = group.topics.map(|topics| {
            let topics = topics.into_iter();
            topics
                .map(|one| (one.name, one.topic_id, one.partition_indexes))
                .collect()
        });
        (group.group_id, wanted)
    });
    let groups: Vec<_> = groups.collect();
    let found = read_all(client, &groups, request.require_stable).await;
    let results = groups.into_iter().zip(found).map(|((group_id, _), found)| {
        let mut entry = offset_fetch::OffsetFetchResponseGroup {
            group_id,
            ..offset_fetch::OffsetFetchResponseGroup::default()
        };
        match found {
            Err(code) => entry.error_code = code.number(),
            Ok(found) => {
                let topics = found.into_iter().map(|(name, topic_id, partitions)| {
                    let partitions = partitions.into_iter().map(|(number, one)| {
                        let (error_code, one) = response_fields(one);
                        offset_fetch::OffsetFetchResponsePartitions {
                            partition_index: number,
                            committed_offset: one.offset,
                            committed_leader_epoch: one.leader_epoch,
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
                entry.topics = topics.collect();
            }
        }
        entry
    });
    response.groups = results.collect();
    Ok(response)
}

fn response_fields(entry: Result<Position, Code>) -> (i16, Position) {
    match entry {
        Ok(entry) => (0, entry),
        Err(code) => (code.number(), CommittedOffset::default().into()),
    }
}

/// Checks that a group exists and that the client may delete its offsets.
async fn check_group(client: &Client, group_id: String) -> Result<(), ApiError> {
    (client.session).allow(Operation::Delete, Resource::Group(&group_id))?;
    let query = FetchOffsetsRequest {
        group_id,
        ..FetchOffsetsRequest::default()
    };
    client.session.call(query).await.map(drop)
}

pub(in crate::kafka) async fn delete(
    client: &Client,
    request: offset_delete::Request,
    _: i16,
) -> HandlerResult<offset_delete::Response> {
    // Authorize by name first, so that errors do not reveal whether a topic exists.
    let rejected = |name: &str| {
        let allowed = client.session.allow(Operation::Read, Resource::Topic(name));
        match allowed {
            Err(cause) => Some(error::number(&cause)),
            Ok(()) if client.session.topic_id(name).is_none() => {
                Some(Code::UnknownTopicOrPartition.number())
            }
            Ok(()) => None,
        }
    };
    let rejected: Vec<Option<i16>> = request
        .topics
        .iter()
        .map(|topic| rejected(&topic.name))
        .collect();
    let query = request.topics.iter().zip(&rejected);
    // The session would interpret an empty partition list as all of the topic's partitions.
    let query =
        query.filter(|(topic, rejected)| rejected.is_none() && !topic.partitions.is_empty());
    let topics = query.map(|(topic, _)| FetchOffsetsTopic {
        topic: Some(named(&topic.name)),
        partitions: topic
            .partitions
            .iter()
            .map(|entry| entry.partition_index)
            .collect(),
    });
    let query = DeleteOffsetsRequest {
        group_id: request.group_id,
        topics: topics.collect(),
    };
    let mut response = offset_delete::Response::default();
    let results = match query.topics.is_empty() {
        true => check_group(client, query.group_id)
            .await
            .map(|()| Vec::new()),
        false => client.session.call(query).await.map(|done| done.results),
    };
    let results = match results {
        Ok(results) => results,
        Err(cause) => {
            response.error_code = code(&cause).number();
            return Ok(response);
        }
    };
    let mut results = results.into_iter();
    let topics = request.topics.into_iter().zip(rejected);
    let topics = topics.filter(|(topic, _)| !topic.partitions.is_empty());
    let topics = topics.map(|(topic, rejected)| {
        let partitions = topic.partitions.iter().map(|entry| {
            if let Some(error_code) = rejected {
                return offset_delete::OffsetDeleteResponsePartition {
                    partition_index: entry.partition_index,
                    error_code,
                };
            }
            let result = results.next();
            let cause = result.and_then(|result| result.error);
            let cause = cause.as_ref().map(ApiError::from_item);
            offset_delete::OffsetDeleteResponsePartition {
                partition_index: entry.partition_index,
                error_code: cause.map_or(0, |cause| match cause.reason {
                    Some(Reason::GroupNotEmpty) => Code::GroupSubscribedToTopic.number(),
                    _ => error::number(&cause),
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
