//! Classic members in a group with server-side assignment, so that a group can migrate between
//! protocols one member at a time (KIP-848).
//!
//! Each classic member is backed by an ordinary membership. A new assignment makes the member
//! rejoin. The member then gets a new membership and lists the partitions it still owns, which
//! releases its other partitions.

use timberline_kafka::consumer;
use timberline_kafka::messages::{consumer_group_heartbeat as beat, join_group, sync_group};
use timberline_proto::error::{ApiError, Reason};
use timberline_state::groups::core::classic::REPLACEABLE;
use uuid::Uuid;

use super::consumer::{Consumer, MemberKey, begin};
use crate::kafka::Client;

/// A classic member's subscription and owned partitions, if it is a consumer.
pub(super) fn subscription(request: &join_group::Request) -> Option<consumer::Subscription> {
    let first = request.protocols.first();
    let first = first.filter(|_| request.protocol_type == consumer::TYPE)?;
    consumer::read(first.metadata.clone()).ok()
}

fn rebalancing() -> ApiError {
    let cause = "the assignment has changed: the member must rejoin";
    ApiError::new(Reason::RebalanceInProgress, cause)
}

fn fenced() -> ApiError {
    ApiError::new(
        Reason::MemberFenced,
        "the member's session expired, or it left the group",
    )
}

pub(super) async fn join(
    client: &Client,
    request: &join_group::Request,
    wanted: Option<consumer::Subscription>,
) -> Result<join_group::Response, ApiError> {
    let mut protocols = request.protocols.iter();
    let wanted = wanted.filter(|_| protocols.all(|entry| REPLACEABLE.contains(&&*entry.name)));
    let wanted = wanted.ok_or_else(|| {
        let cause = "this group uses broker-side assignment, which is incompatible with the member's assignor";
        ApiError::new(Reason::InconsistentAssignor, cause)
    })?;
    // A request with a member ID comes from a current or former member.
    let returning = (!request.member_id.is_empty()).then_some(0);
    let id = match returning {
        Some(_) => request.member_id.clone(),
        None => Uuid::new_v4().to_string(),
    };
    let name = (request.group_id.clone(), id.clone());
    let owned = wanted.owned_partitions.into_iter().filter_map(|entry| {
        Some(beat::TopicPartitions {
            topic_id: client.session.topic_id(&entry.topic)?,
            partitions: entry.partitions,
        })
    });
    let join_request = beat::Request {
        group_id: request.group_id.clone(),
        instance_id: request.group_instance_id.clone(),
        rack_id: wanted.rack_id,
        rebalance_timeout_ms: request.rebalance_timeout_ms.max(request.session_timeout_ms),
        subscribed_topic_names: Some(wanted.topics),
        topic_partitions: Some(owned.collect()),
        ..beat::Request::default()
    };
    client.members().remove(&name);
    begin(
        client,
        &join_request,
        &name,
        (returning, request.session_timeout_ms),
    )
    .await?;
    let consumer = client.members().get(&name).ok_or_else(fenced)?;
    let consumer = consumer.lock().await;
    let protocol = request.protocols.first().map(|entry| entry.name.clone());
    Ok(join_group::Response {
        generation_id: consumer.epoch(),
        protocol_type: Some(consumer::TYPE.to_owned()),
        protocol_name: protocol,
        member_id: id,
        ..join_group::Response::default()
    })
}

/// Sends a heartbeat and returns the member's assignment if its generation is current.
async fn current(
    client: &Client,
    name: &MemberKey,
    generation: i32,
    applied: impl Fn(&Consumer) -> bool,
) -> Result<beat::Assignment, ApiError> {
    // The member may have joined through another broker, or before the group changed protocol.
    let entry = client.members().get(name).ok_or_else(rebalancing)?;
    let mut consumer = entry.lock().await;
    let mut result = consumer.heartbeat(None).await;
    if result.is_ok() && consumer.epoch() == generation && applied(&consumer) {
        result = consumer.heartbeat(Some(generation.into())).await;
    }
    if let Err(cause) = result {
        drop(consumer);
        client.members().remove_if_current(name, &entry);
        return Err(cause);
    }
    match consumer.epoch() == generation {
        true => Ok(consumer.latest_assignment()),
        false => Err(rebalancing()),
    }
}

pub(super) async fn sync(
    client: &Client,
    name: MemberKey,
    generation: i32,
) -> Result<sync_group::Response, ApiError> {
    // The assignment applies at once if it revokes nothing. Otherwise the member rejoins after
    // revoking.
    let assignment = current(client, &name, generation, Consumer::keeps_all).await?;
    let parts = assignment.topic_partitions.into_iter().filter_map(|entry| {
        Some(consumer::TopicPartitions {
            topic: client.session.topic_name(entry.topic_id)?,
            partitions: entry.partitions,
        })
    });
    Ok(sync_group::Response {
        protocol_type: Some(consumer::TYPE.to_owned()),
        assignment: consumer::write(&consumer::Assignment {
            assigned_partitions: parts.collect(),
            ..consumer::Assignment::default()
        }),
        ..sync_group::Response::default()
    })
}

pub(super) async fn heartbeat(
    client: &Client,
    name: MemberKey,
    generation: i32,
) -> Result<(), ApiError> {
    let assignment = current(client, &name, generation, |_| false).await;
    assignment.map(drop)
}
