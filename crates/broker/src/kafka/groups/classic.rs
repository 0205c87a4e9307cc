//! The classic group protocol, in which members compute the assignment.

use std::sync::Arc;

use timberline_kafka::messages::{heartbeat, join_group, leave_group, sync_group};
use timberline_kafka::{Code, consumer};
use timberline_proto::error::Reason;
use timberline_state::groups::core::classic::api::{
    ClassicRequest, Join, MemberAssignment, MemberIdentity, Reply,
};
use uuid::Uuid;

use super::{assigned, code};
use crate::kafka::Client;
use crate::kafka::response::HandlerResult;

/// The first version in which a new member receives an ID and must rejoin with it.
const MEMBER_ID_REQUIRED_VERSION: i16 = 4;
/// The first version with `skip_assignment`.
const SKIP_ASSIGNMENT_VERSION: i16 = 9;
/// The first LeaveGroup version with several members per request.
const BATCH_LEAVE_VERSION: i16 = 3;
/// The first version in which a response's protocol name may be null.
const NULLABLE_PROTOCOL_VERSION: i16 = 7;

/// Longer client IDs are omitted from member IDs.
const CLIENT_ID_LEN_MAX: usize = 200;

fn named(id: &str, instance: Option<&String>, generation: i32) -> MemberIdentity {
    MemberIdentity {
        id: id.into(),
        instance: instance.map(|instance| instance.as_str().into()),
        generation,
    }
}

pub(in crate::kafka) async fn join(
    client: &Client,
    request: join_group::Request,
    version: i16,
) -> HandlerResult<join_group::Response> {
    let id = Uuid::new_v4();
    let wanted = assigned::subscription(&request);
    client.session.record_member_reason(
        &request.group_id,
        &request.member_id,
        request.reason.as_deref(),
    );
    // Old versions use the session timeout as the rebalance timeout.
    let rebalance_ms = match request.rebalance_timeout_ms {
        -1 => request.session_timeout_ms,
        rebalance_ms => rebalance_ms,
    };
    let new_id = match request.group_instance_id.as_deref() {
        Some(instance) => format!("{instance}-{id}"),
        // The same format as in Kafka, whose tools display member IDs.
        None if client.name().len() <= CLIENT_ID_LEN_MAX => format!("{}-{id}", client.name()),
        None => id.to_string(),
    };
    let join = Join {
        member: named(&request.member_id, request.group_instance_id.as_ref(), -1),
        new_id: new_id.into(),
        client_id: client.short_name().into(),
        address: client.session.caller_address().into(),
        session_ms: request.session_timeout_ms.into(),
        rebalance_ms: super::rebalance_timeout_ms(rebalance_ms),
        kind: request.protocol_type.as_str().into(),
        protocols: request
            .protocols
            .iter()
            .map(|protocol| (protocol.name.as_str().into(), protocol.metadata.clone()))
            .collect(),
        topics: wanted
            .iter()
            .flat_map(|wanted| wanted.topics.iter())
            .map(|name| name.as_str().into())
            .collect(),
        requires_member_id: version >= MEMBER_ID_REQUIRED_VERSION,
        may_skip: version >= SKIP_ASSIGNMENT_VERSION,
    };
    let group_request = ClassicRequest::Join(Box::new(join));
    let mut response = join_group::Response {
        member_id: request.member_id.clone(),
        protocol_name: (version < NULLABLE_PROTOCOL_VERSION).then(String::new),
        ..join_group::Response::default()
    };
    match client
        .session
        .classic_request(&request.group_id, group_request)
        .await
    {
        Ok(Reply::ServerAssigned) => {
            let topics = Vec::from_iter(wanted.iter().flat_map(|wanted| wanted.topics.clone()));
            match assigned::join(client, &request, wanted).await {
                Ok(joined) => response = joined,
                Err(cause) => {
                    let instance = request.group_instance_id.as_deref();
                    (client.session).record_rejection(
                        &request.group_id,
                        instance,
                        (&topics, false),
                        &cause,
                    );
                    response.error_code = code(&cause).number();
                }
            }
        }
        Ok(Reply::MemberIdRequired(id)) => {
            response.error_code = Code::MemberIdRequired.number();
            response.member_id = id.to_string();
        }
        Ok(Reply::Joined {
            member,
            generation,
            kind,
            protocol,
            leader,
            members: fellows,
            skip_assignment: skips,
        }) => {
            response.generation_id = generation;
            response.protocol_type = Some(kind.to_string());
            response.protocol_name = Some(protocol.to_string());
            response.leader = leader.to_string();
            response.member_id = member.to_string();
            response.skip_assignment = skips;
            let fellows = fellows
                .into_iter()
                .map(|fellow| join_group::JoinGroupResponseMember {
                    member_id: fellow.id.to_string(),
                    group_instance_id: fellow.instance.map(|instance| instance.to_string()),
                    metadata: fellow.metadata,
                });
            response.members = fellows.collect();
        }
        Ok(_) => response.error_code = Code::UnknownServerError.number(),
        Err(cause) if cause.reason == Some(Reason::WrongGroupType) => {
            response.error_code = Code::InconsistentGroupProtocol.number();
        }
        Err(cause) => response.error_code = code(&cause).number(),
    }
    Ok(response)
}

pub(in crate::kafka) async fn sync(
    client: &Client,
    request: sync_group::Request,
    _: i16,
) -> HandlerResult<sync_group::Response> {
    let shares = request.assignments.into_iter().map(|entry| {
        // Assignments of other protocol types are opaque to the broker.
        let decoded = consumer::read::<consumer::Assignment>(entry.assignment.clone());
        let held = decoded.unwrap_or_default().assigned_partitions.into_iter();
        let held = held.map(|of| {
            let numbers = of.partitions.iter();
            let numbers = numbers.filter_map(|number| u32::try_from(*number).ok());
            (of.topic.into(), numbers.collect())
        });
        MemberAssignment {
            member: entry.member_id.into(),
            assignment: entry.assignment,
            held: held.collect(),
        }
    });
    let group_request = ClassicRequest::Sync {
        member: named(
            &request.member_id,
            request.group_instance_id.as_ref(),
            request.generation_id,
        ),
        expects: (
            request.protocol_type.map(Arc::from),
            request.protocol_name.map(Arc::from),
        ),
        assignments: shares.collect(),
    };
    let mut response = sync_group::Response::default();
    let (id, generation) = (request.member_id, request.generation_id);
    match client
        .session
        .classic_request(&request.group_id, group_request)
        .await
    {
        Ok(Reply::ServerAssigned) => {
            match assigned::sync(client, (request.group_id, id), generation).await {
                Ok(synced) => response = synced,
                Err(cause) => response.error_code = code(&cause).number(),
            }
        }
        Ok(Reply::Synced {
            kind,
            protocol,
            assignment,
        }) => {
            response.protocol_type = Some(kind.to_string());
            response.protocol_name = Some(protocol.to_string());
            response.assignment = assignment;
        }
        Ok(_) => response.error_code = Code::UnknownServerError.number(),
        Err(cause) => response.error_code = code(&cause).number(),
    }
    Ok(response)
}

pub(in crate::kafka) async fn heartbeat(
    client: &Client,
    request: heartbeat::Request,
    _: i16,
) -> HandlerResult<heartbeat::Response> {
    let group_request = ClassicRequest::Heartbeat(named(
        &request.member_id,
        request.group_instance_id.as_ref(),
        request.generation_id,
    ));
    let mut reply = client
        .session
        .classic_request(&request.group_id, group_request)
        .await;
    if let Ok(Reply::ServerAssigned) = reply {
        let name = (request.group_id, request.member_id);
        let result = assigned::heartbeat(client, name, request.generation_id).await;
        reply = result.map(|()| Reply::Success);
    }
    Ok(heartbeat::Response {
        error_code: reply.err().map_or(0, |cause| code(&cause).number()),
        ..heartbeat::Response::default()
    })
}

pub(in crate::kafka) async fn leave(
    client: &Client,
    request: leave_group::Request,
    version: i16,
) -> HandlerResult<leave_group::Response> {
    let members = match version >= BATCH_LEAVE_VERSION {
        true => request.members,
        false => vec![leave_group::MemberIdentity {
            member_id: request.member_id,
            ..leave_group::MemberIdentity::default()
        }],
    };
    for member in &members {
        client.session.record_member_reason(
            &request.group_id,
            &member.member_id,
            member.reason.as_deref(),
        );
    }
    let leaving = members
        .iter()
        .map(|entry| named(&entry.member_id, entry.group_instance_id.as_ref(), -1));
    // An administrator knows no member ID of a static member, and Kafka's gives this reason.
    let is_removal = members.iter().any(|member| {
        member.member_id.is_empty()
            || (member.reason.as_ref()).is_some_and(|reason| reason.contains("admin"))
    });
    let (session, group) = (&client.session, &request.group_id);
    let reply = match is_removal {
        true => session.remove_members(group, leaving.collect()).await,
        false => {
            session
                .classic_request(group, ClassicRequest::Leave(leaving.collect()))
                .await
        }
    };
    let mut response = leave_group::Response::default();
    let codes: Result<Vec<i16>, Code> = match reply {
        Ok(Reply::Left(results)) => {
            let codes = results.into_iter().map(|result| match result {
                Ok(()) => 0,
                Err(timberline_state::groups::error::Error::InstanceFenced) => {
                    Code::FencedInstanceId.number()
                }
                Err(_) => Code::UnknownMemberId.number(),
            });
            Ok(codes.collect())
        }
        Ok(_) => Err(Code::UnknownServerError),
        // The group does not exist.
        Err(cause) if code(&cause) == Code::UnknownMemberId => {
            Ok(vec![Code::UnknownMemberId.number(); members.len()])
        }
        Err(cause) => Err(code(&cause)),
    };
    for entry in members.iter().filter(|_| codes.is_ok()) {
        client
            .members()
            .remove(&(request.group_id.clone(), entry.member_id.clone()));
    }
    match codes {
        Ok(codes) => {
            let members = members.into_iter().zip(codes);
            let members = members.map(|(entry, error_code)| leave_group::MemberResponse {
                member_id: entry.member_id,
                group_instance_id: entry.group_instance_id,
                error_code,
            });
            response.members = members.collect();
            if version < BATCH_LEAVE_VERSION {
                response.error_code = response.members.first().map_or(0, |entry| entry.error_code);
            }
        }
        Err(code) => response.error_code = code.number(),
    }
    Ok(response)
}
