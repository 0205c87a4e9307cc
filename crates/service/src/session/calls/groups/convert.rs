//! Conversions between API types and group state machine types.

use std::net::SocketAddr;
use std::sync::Arc;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    self, FetchOffsetsTopic, GroupMember, GroupState, GroupSummary, ItemError, JoinAssignment,
    JoinFailure, JoinHello, StartPosition, TopicPartitions, TopicRef, join_response,
};
use timberline_replication::leadership::Topology;
use timberline_replication::partition::Directory;
use timberline_state::groups::assign::Assignor;
use timberline_state::groups::core::api::{
    GroupPhase, Join, MemberView, Message, OffsetSelection, Start, Summary,
};
use timberline_state::groups::error::Error;
use timberline_state::groups::limits::{ITEMS_MAX, PARTITIONS_MAX, heartbeat_ms};
use timberline_state::groups::parts::{PartitionSet, TopicId, Tp};
use timberline_state::groups::subscription::Subscription;
use timberline_state::metadata::plan;
use timberline_state::metadata::table::{id_bytes, topic_id};
use uuid::Uuid;

use crate::node::Node;
use crate::session::hello::broker_hello;

/// Converts a state machine error to an API error.
pub(in crate::session) fn error(error: &Error) -> ApiError {
    let text = error.to_string();
    match error {
        Error::UnknownGroup(group) => {
            ApiError::new(Reason::UnknownGroup, text).with("group", group)
        }
        Error::UnknownTopicNamed(name) => {
            let mut error = plan::unknown_topic_named(name);
            error.message = text;
            error.with_field("subscription.topics")
        }
        Error::UnknownTopic(id) => plan::unknown_topic(uuid(*id)),
        Error::UnknownPartition { count, .. } => {
            ApiError::new(Reason::UnknownPartition, text).with("partitions", count)
        }
        Error::Fenced(_) => ApiError::new(Reason::MemberFenced, text),
        Error::InstanceFenced => ApiError::new(Reason::InstanceFenced, text),
        Error::PollTimeout { .. } => ApiError::new(Reason::PollTimeout, text),
        Error::NotAssigned => ApiError::new(Reason::NotAssigned, text),
        Error::CommitBehind { committed } => {
            ApiError::new(Reason::CommitBehind, text).with("committed_offset", committed)
        }
        Error::BeyondEnd { end, .. } => {
            ApiError::new(Reason::OffsetOutOfRange, text).with("high_watermark", end)
        }
        Error::TransactionOver => ApiError::new(Reason::NotInTransaction, text),
        Error::NotEmpty(members) => {
            ApiError::new(Reason::GroupNotEmpty, text).with("members", members)
        }
        Error::Full { limit, .. } => ApiError::new(Reason::GroupFull, text).with("limit", limit),
        Error::InconsistentAssignor(has) => {
            ApiError::new(Reason::InconsistentAssignor, text).with("assignor", has)
        }
        Error::OtherProtocol => ApiError::new(Reason::InconsistentAssignor, text),
        Error::Generation(generation) => {
            ApiError::new(Reason::IllegalGeneration, text).with("generation", generation)
        }
        // Retriable, because the group may be repaired.
        Error::Damaged(_) => ApiError::new(Reason::NoCoordinator, text),
        Error::Redriving => ApiError::new(Reason::Overloaded, text),
        Error::Rebalancing => ApiError::new(Reason::RebalanceInProgress, text),
        Error::InvalidPattern(_) => {
            ApiError::new(Reason::InvalidPattern, text).with_field("subscription.topic_pattern")
        }
        Error::Invalid { field, .. } => ApiError::invalid(*field, text),
    }
}

pub(in crate::session) fn uuid(topic: TopicId) -> Uuid {
    Uuid::from_u128(topic.0)
}

fn bytes(topic: TopicId) -> bytes::Bytes {
    id_bytes(uuid(topic))
}

pub(in crate::session) fn topic_name(directory: &Directory, topic: TopicId) -> String {
    let topic = directory.by_id(uuid(topic));
    topic.map_or_else(String::new, |topic| topic.name.clone())
}

/// The topic that a reference names.
///
/// # Errors
/// `UNKNOWN_TOPIC`, `INVALID_ARGUMENT`.
pub(in crate::session) fn topic(
    directory: &Directory,
    reference: Option<&TopicRef>,
) -> Result<TopicId, ApiError> {
    let topic = directory.resolve(reference)?;
    Ok(TopicId(topic.id.as_u128()))
}

/// # Errors
/// `INVALID_ARGUMENT` if the partition number is out of range.
pub(in crate::session) fn partition(number: i32) -> Result<u32, ApiError> {
    let number = u32::try_from(number).ok();
    let number = number.filter(|number| *number < PARTITIONS_MAX);
    number.ok_or_else(|| ApiError::invalid("partition", "the partition number is out of range"))
}

pub(in crate::session) fn subscription(
    wanted: Option<v1::Subscription>,
) -> Result<Subscription, ApiError> {
    let wanted = wanted.unwrap_or_default();
    // A client-side pattern that matches no topic yet.
    if wanted.wait_for_topics && wanted.topics.is_empty() && wanted.topic_pattern.is_none() {
        return Ok(Subscription::default());
    }
    Subscription::new(wanted.topics, wanted.topic_pattern).map_err(|cause| error(&cause))
}

/// Converts a member's join request.
///
/// # Errors
/// `INVALID_ARGUMENT`, `INVALID_PATTERN`.
pub(in crate::session) fn join(hello: JoinHello, address: String) -> Result<Join, ApiError> {
    let assignor = match hello.assignor.as_str() {
        "" => None,
        name => Some(Assignor::parse(name).ok_or_else(|| {
            let known = Assignor::ALL.map(Assignor::name).join(", ");
            ApiError::invalid("assignor", format!("assignors are {known}"))
        })?),
    };
    let returning = match (hello.member_id, hello.member_epoch) {
        (None, None) => None,
        (Some(id), epoch) if !id.is_empty() => Some((Arc::from(id), epoch.unwrap_or(0))),
        _ => {
            return Err(ApiError::invalid(
                "member_id",
                "a returning member must send its ID and epoch; a new member must send neither",
            ));
        }
    };
    Ok(Join {
        group: hello.group_id.into(),
        returning,
        new_id: match hello.new_member_id {
            Some(id) => id.into(),
            None => Uuid::new_v4().to_string().into(),
        },
        instance: hello.instance_id.map(Arc::from),
        allows_missing_topics: (hello.subscription.as_ref())
            .is_some_and(|wanted| wanted.wait_for_topics),
        subscription: subscription(hello.subscription)?,
        assignor,
        votes: false,
        session_ms: hello.session_timeout_ms,
        rebalance_ms: hello.rebalance_timeout_ms,
        poll_ms: hello.max_poll_interval_ms,
        client_id: hello.client_id.into(),
        address: address.into(),
        rack: hello.hello.unwrap_or_default().rack.into(),
        owned: parts(&hello.owned)?,
    })
}

pub(in crate::session) fn parts(topics: &[TopicPartitions]) -> Result<PartitionSet, ApiError> {
    let count: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    if count > ITEMS_MAX {
        return Err(ApiError::invalid("owned", "too many partitions"));
    }
    let mut parts = PartitionSet::default();
    for of_topic in topics {
        let topic = topic_id(&of_topic.topic_id)
            .ok_or_else(|| ApiError::invalid("owned.topic_id", "a topic ID must have 16 bytes"))?;
        let topic = TopicId(topic.as_u128());
        for number in &of_topic.partitions {
            let partition = partition(*number)?;
            parts.insert(Tp { topic, partition });
        }
    }
    Ok(parts)
}

pub(in crate::session) fn topic_partitions(
    directory: &Directory,
    parts: &PartitionSet,
) -> Vec<TopicPartitions> {
    let topics = parts.topics().map(|(topic, numbers)| TopicPartitions {
        topic_id: bytes(topic),
        topic: topic_name(directory, topic),
        partitions: numbers.iter().map(|number| *number as i32).collect(),
    });
    topics.collect()
}

fn start(start: Start) -> StartPosition {
    StartPosition {
        topic_id: bytes(start.tp.topic),
        partition: start.tp.partition as i32,
        offset: start.committed.map(|(offset, _)| offset),
        leader_epoch: start.committed.and_then(|(_, epoch)| epoch),
    }
}

/// Converts a message for a member. `Left` ends the stream without a message.
pub(in crate::session) fn message(
    node: &Node,
    message: Message,
    coordinator_epoch: u64,
) -> Option<join_response::Kind> {
    Some(match message {
        Message::Welcome {
            member,
            assignor,
            session_ms,
            rebalance_ms,
            poll_ms,
        } => join_response::Kind::Hello(v1::JoinHelloAck {
            hello: Some(broker_hello(&node.config)),
            member_id: member.to_string(),
            assignor: assignor.name().to_owned(),
            heartbeat_interval_ms: heartbeat_ms(session_ms),
            session_timeout_ms: session_ms,
            rebalance_timeout_ms: rebalance_ms,
            max_poll_interval_ms: poll_ms,
            coordinator_epoch: coordinator_epoch as i64,
        }),
        Message::Heartbeat => join_response::Kind::Beat(v1::JoinBeat {}),
        Message::Assignment {
            epoch,
            partitions: parts,
            starts,
        } => join_response::Kind::Assignment(JoinAssignment {
            member_epoch: epoch,
            partitions: topic_partitions(&node.directory, &parts),
            starts: starts.into_iter().map(start).collect(),
        }),
        Message::End(cause) => failure(&error(&cause)),
        Message::Left => return None,
    })
}

pub(in crate::session) fn failure(error: &ApiError) -> join_response::Kind {
    let error = Some(error.to_item());
    join_response::Kind::Failure(JoinFailure { error })
}

/// The offsets that a request selects.
///
/// # Errors
/// `UNKNOWN_TOPIC`, `INVALID_ARGUMENT`.
pub(in crate::session) fn selection(
    directory: &Directory,
    topics: &[FetchOffsetsTopic],
) -> Result<OffsetSelection, ApiError> {
    if topics.is_empty() {
        return Ok(OffsetSelection::All);
    }
    let count: usize = topics
        .iter()
        .map(|entry| entry.partitions.len().max(1))
        .sum();
    if count > ITEMS_MAX {
        let cause = format!("a request can contain at most {ITEMS_MAX} partitions");
        return Err(ApiError::invalid("topics", cause));
    }
    let mut selected = Vec::with_capacity(topics.len());
    for wanted in topics {
        let topic = topic(directory, wanted.topic.as_ref())?;
        let numbers = wanted.partitions.iter().map(|number| partition(*number));
        let numbers: Vec<u32> = numbers.collect::<Result<_, _>>()?;
        selected.push((topic, (!numbers.is_empty()).then_some(numbers)));
    }
    Ok(OffsetSelection::Selected(selected))
}

/// The coordinator's decision on an item.
pub(in crate::session) fn item_outcome(result: Result<Tp, (Tp, Error)>) -> Result<(), ItemError> {
    result
        .map(drop)
        .map_err(|(_, cause)| error(&cause).to_item())
}

fn state(state: GroupPhase) -> i32 {
    let state = match state {
        GroupPhase::Empty => GroupState::Empty,
        GroupPhase::Assigning => GroupState::Assigning,
        GroupPhase::Reconciling => GroupState::Reconciling,
        GroupPhase::Stable => GroupState::Stable,
        GroupPhase::Damaged => GroupState::Damaged,
    };
    state.into()
}

pub(in crate::session) fn summary(topology: &Topology, summary: &Summary) -> GroupSummary {
    let classic = summary.classic.as_ref();
    let assignor = classic.map_or(summary.assignor.name(), |(_, protocol)| protocol);
    GroupSummary {
        group_id: summary.group.to_string(),
        state: state(summary.state),
        classic_kind: classic.map(|(kind, _)| kind.to_string()),
        assignor: assignor.to_owned(),
        members: summary.members as i32,
        coordinator_id: topology.me(),
    }
}

pub(in crate::session) fn member(directory: &Directory, member: &MemberView) -> GroupMember {
    let topics = member.subscription.topics.iter();
    let pattern = member.subscription.pattern.as_deref();
    // Classic members are described without a port, as in Kafka.
    let client_address = match member.address.parse::<SocketAddr>() {
        Ok(address) if member.classic.is_some() => address.ip().to_string(),
        _ => member.address.to_string(),
    };
    GroupMember {
        member_id: member.id.to_string(),
        instance_id: member.instance.as_deref().map(str::to_owned),
        client_id: member.client_id.to_string(),
        client_address,
        rack: member.rack.to_string(),
        member_epoch: member.epoch,
        subscription: Some(v1::Subscription {
            topics: topics.map(|name| name.to_string()).collect(),
            topic_pattern: pattern.map(str::to_owned),
            wait_for_topics: false,
        }),
        assigned: topic_partitions(directory, &member.held),
        target: topic_partitions(directory, &member.target),
        connected: member.connected,
        session_timeout_ms: member.session_ms,
        classic_metadata: member
            .classic
            .as_ref()
            .map(|(reported, _)| reported.clone()),
        classic_assignment: member.classic.as_ref().map(|(_, given)| given.clone()),
    }
}
