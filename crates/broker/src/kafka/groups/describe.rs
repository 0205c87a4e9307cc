//! Lists, describes and deletes groups.

use timberline_kafka::messages::{
    consumer_group_describe, delete_groups, describe_groups, list_groups,
};
use timberline_kafka::{Code, consumer};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    DeleteGroupRequest, DeleteQueueRequest, DescribeGroupRequest, DescribeGroupResponse,
    GroupState, ListGroupsRequest, TopicPartitions,
};
use timberline_service::Resource;

use super::code;
use super::consumer::kafka_assignor;
use crate::kafka::cluster::uuid;
use crate::kafka::error::list_code;
use crate::kafka::lists::{change_each, fill_missing, read_each};
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, shares};

/// The first version that can return GROUP_ID_NOT_FOUND.
const NOT_FOUND_VERSION: i16 = 6;
const DEAD: &str = "Dead";
/// The group type and the protocol type of a share group.
const SHARE: &str = "share";

/// Kafka's name for a group state.
fn state(state: i32, is_classic: bool) -> &'static str {
    match (GroupState::try_from(state), is_classic) {
        (Ok(GroupState::Empty), _) => "Empty",
        (Ok(GroupState::Stable), _) => "Stable",
        (Ok(GroupState::Assigning), true) => "PreparingRebalance",
        (Ok(GroupState::Reconciling), true) => "CompletingRebalance",
        (Ok(GroupState::Assigning), false) => "Assigning",
        (Ok(GroupState::Reconciling), false) => "Reconciling",
        _ => "Unknown",
    }
}

/// Kafka's name for the group type. An empty group may have either type.
fn kind(classic: Option<&String>) -> &'static str {
    match classic {
        Some(_) => "classic",
        None => "consumer",
    }
}

/// A member's host in Kafka's format, without the port.
fn host(address: &str) -> String {
    let host = address.parse::<std::net::SocketAddr>();
    host.map_or_else(|_| format!("/{address}"), |host| format!("/{}", host.ip()))
}

pub(in crate::kafka) async fn list(
    client: &Client,
    request: list_groups::Request,
    _: i16,
) -> HandlerResult<list_groups::Response> {
    let mut response = list_groups::Response::default();
    let found = match client.session.call(ListGroupsRequest::default()).await {
        Ok(found) => found,
        Err(cause) => {
            response.error_code = list_code(&cause);
            return Ok(response);
        }
    };
    // Clients query every broker, so report only failures of this broker's coordinators.
    if let Some(cause) = found.errors.first()
        && !client
            .session
            .includes_all_local_coordinators(&found.coordinators)
    {
        response.error_code = list_code(&ApiError::from_item(cause));
    }
    let local_id = client.session.local_broker().0;
    let groups = found.groups.into_iter();
    let groups = groups.filter(|entry| entry.coordinator_id == local_id);
    let groups = groups.map(|entry| list_groups::ListedGroup {
        group_state: state(entry.state, entry.classic_kind.is_some()).to_owned(),
        group_type: kind(entry.classic_kind.as_ref()).to_owned(),
        protocol_type: entry.classic_kind.unwrap_or(consumer::TYPE.to_owned()),
        group_id: entry.group_id,
    });
    let wanted = |wanted: &[String], has: &str| {
        wanted.is_empty() || wanted.iter().any(|entry| entry.eq_ignore_ascii_case(has))
    };
    let queues = match wanted(&request.types_filter, SHARE) {
        true => client.session.list_local_queues().await,
        false => Default::default(),
    };
    if let Some(cause) = queues.errors.first() {
        response.error_code = list_code(&ApiError::from_item(cause));
    }
    let groups = groups.chain(
        queues
            .queues
            .into_iter()
            .map(|queue| list_groups::ListedGroup {
                group_state: shares::state(queue.workers).to_owned(),
                group_type: SHARE.to_owned(),
                protocol_type: SHARE.to_owned(),
                group_id: queue.group_id,
            }),
    );
    let groups = groups.filter(|entry| {
        wanted(&request.states_filter, &entry.group_state)
            && wanted(&request.types_filter, &entry.group_type)
    });
    response.groups = groups.collect();
    Ok(response)
}

async fn describe_all(
    client: &Client,
    groups: &[String],
) -> Vec<Result<DescribeGroupResponse, ApiError>> {
    let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
    let local = client.session.describe_local_groups(&groups).await;
    let describe = |at: usize| {
        client.session.call(DescribeGroupRequest {
            group_id: groups[at].to_owned(),
            no_lag: true,
        })
    };
    fill_missing(local, describe).await.collect()
}

pub(in crate::kafka) async fn classic(
    client: &Client,
    request: describe_groups::Request,
    version: i16,
) -> HandlerResult<describe_groups::Response> {
    let mut response = describe_groups::Response::default();
    let found = describe_all(client, &request.groups).await;
    let results = request
        .groups
        .into_iter()
        .zip(found)
        .map(|(group_id, found)| {
            let mut described = describe_groups::DescribedGroup {
                group_id,
                ..describe_groups::DescribedGroup::default()
            };
            if request.include_authorized_operations {
                described.authorized_operations =
                    client.operations(Resource::Group(&described.group_id));
            }
            match found {
                Ok(found) => {
                    let is_classic = found.classic_kind.is_some();
                    if !is_classic && !found.members.is_empty() {
                        // Clients must use ConsumerGroupDescribe for a group with server-side
                        // assignment.
                        described.error_code = match version >= NOT_FOUND_VERSION {
                            true => Code::GroupIdNotFound.number(),
                            false => 0,
                        };
                        described.error_message =
                            Some("the group does not use the classic protocol".to_owned());
                        described.group_state = DEAD.to_owned();
                        return described;
                    }
                    described.group_state = state(found.state, true).to_owned();
                    described.protocol_type =
                        found.classic_kind.unwrap_or(consumer::TYPE.to_owned());
                    described.protocol_data = if is_classic {
                        found.assignor
                    } else {
                        String::new()
                    };
                    let members = found.members.into_iter();
                    let members = members.map(|entry| describe_groups::DescribedGroupMember {
                        member_id: entry.member_id,
                        group_instance_id: entry.instance_id,
                        client_id: entry.client_id,
                        client_host: host(&entry.client_address),
                        member_metadata: entry.classic_metadata.unwrap_or_default(),
                        member_assignment: entry.classic_assignment.unwrap_or_default(),
                    });
                    described.members = members.collect();
                }
                Err(cause) if cause.reason == Some(Reason::UnknownGroup) => {
                    described.group_state = DEAD.to_owned();
                    if version >= NOT_FOUND_VERSION {
                        described.error_code = Code::GroupIdNotFound.number();
                        described.error_message = Some(cause.message);
                    }
                }
                Err(cause) => described.error_code = code(&cause).number(),
            }
            described
        });
    response.groups = results.collect();
    Ok(response)
}

pub(in crate::kafka) async fn delete(
    client: &Client,
    request: delete_groups::Request,
    _: i16,
) -> HandlerResult<delete_groups::Response> {
    let mut response = delete_groups::Response::default();
    let results = change_each(request.groups_names, String::clone, |group_id| async move {
        let query = DeleteGroupRequest {
            group_id: group_id.clone(),
        };
        let done = match client.session.call(query).await {
            Err(cause) if cause.reason == Some(Reason::UnknownGroup) => {
                let queue = DeleteQueueRequest {
                    group_id: group_id.clone(),
                    topics: Vec::new(),
                };
                client.session.call(queue).await.map(drop)
            }
            done => done.map(drop),
        };
        delete_groups::DeletableGroupResult {
            group_id,
            error_code: done.err().map_or(0, |cause| code(&cause).number()),
        }
    });
    response.results = results.await;
    Ok(response)
}

fn assignment(parts: Vec<TopicPartitions>) -> consumer_group_describe::Assignment {
    let parts = parts.into_iter();
    let parts = parts.map(|entry| consumer_group_describe::TopicPartitions {
        topic_id: uuid(&entry.topic_id),
        topic_name: entry.topic,
        partitions: entry.partitions,
    });
    consumer_group_describe::Assignment {
        topic_partitions: parts.collect(),
    }
}

/// ConsumerGroupDescribe: describes groups with server-side assignment.
pub(in crate::kafka) async fn assigned(
    client: &Client,
    request: consumer_group_describe::Request,
    _: i16,
) -> HandlerResult<consumer_group_describe::Response> {
    let mut response = consumer_group_describe::Response::default();
    let found = describe_all(client, &request.group_ids).await;
    let found = request.group_ids.into_iter().zip(found).collect();
    let results = read_each(found, |(group_id, found)| async move {
        let mut described = consumer_group_describe::DescribedGroup {
            group_id,
            ..consumer_group_describe::DescribedGroup::default()
        };
        if request.include_authorized_operations {
            described.authorized_operations =
                client.operations(Resource::Group(&described.group_id));
        }
        match found {
            Ok(found) if found.classic_kind.is_some() => {
                // This error makes clients fall back to DescribeGroups.
                described.error_code = Code::GroupIdNotFound.number();
                described.error_message = Some("the group uses the classic protocol".to_owned());
            }
            Ok(found) => {
                let epoch = i32::try_from(found.group_epoch).unwrap_or(i32::MAX);
                described.group_state = state(found.state, false).to_owned();
                (described.group_epoch, described.assignment_epoch) = (epoch, epoch);
                described.assignor_name = kafka_assignor(&found.assignor).to_owned();
                let classic = client.members().classic_ids(&described.group_id).await;
                let members = found.members.into_iter().map(|entry| {
                    let wanted = entry.subscription.unwrap_or_default();
                    consumer_group_describe::Member {
                        member_type: (!classic.contains(&entry.member_id)).into(),
                        member_id: entry.member_id,
                        instance_id: entry.instance_id,
                        rack_id: Some(entry.rack).filter(|rack| !rack.is_empty()),
                        member_epoch: i32::try_from(entry.member_epoch).unwrap_or(i32::MAX),
                        client_id: entry.client_id,
                        client_host: host(&entry.client_address),
                        subscribed_topic_names: wanted.topics,
                        subscribed_topic_regex: wanted.topic_pattern,
                        assignment: assignment(entry.assigned),
                        target_assignment: assignment(entry.target),
                    }
                });
                described.members = members.collect();
            }
            Err(cause) => {
                described.error_code = code(&cause).number();
                described.error_message = Some(cause.message);
            }
        }
        described
    });
    response.groups = results.await;
    Ok(response)
}
