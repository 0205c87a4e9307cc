//! ShareGroupHeartbeat and ShareGroupDescribe.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    share_group_describe as describe, share_group_heartbeat as heartbeat,
};
use timberline_proto::error::Reason;
use timberline_proto::internal::ShareMember;
use timberline_proto::v1::{DescribeQueueRequest, QueueMember};
use timberline_service::Resource;

use super::{failure, state};
use crate::kafka::Client;
use crate::kafka::cluster::uuid;
use crate::kafka::lists::read_each;
use crate::kafka::response::HandlerResult;

pub(in crate::kafka) async fn heartbeat(
    client: &Client,
    request: heartbeat::Request,
    _: i16,
) -> HandlerResult<heartbeat::Response> {
    let member = ShareMember {
        member_id: request.member_id.clone(),
        epoch: request.member_epoch,
        client_id: client.short_name().to_owned(),
        host: client.host.clone(),
        rack: request.rack_id,
        ..ShareMember::default()
    };
    let topics = request.subscribed_topic_names;
    let reply = match client
        .session
        .queue_heartbeat(&request.group_id, member, topics)
        .await
    {
        Ok(reply) => reply,
        Err(cause) => {
            let (error_code, error_message) = failure(&cause);
            return Ok(heartbeat::Response {
                error_code: match cause.reason {
                    Some(Reason::IllegalGeneration) => Code::FencedMemberEpoch.number(),
                    Some(Reason::InvalidArgument) => Code::InvalidRequest.number(),
                    _ => error_code,
                },
                error_message,
                ..heartbeat::Response::default()
            });
        }
    };
    let assignment = reply.assignment.map(|topics| {
        let topics = topics.into_iter().map(|topic| heartbeat::TopicPartitions {
            topic_id: uuid(&topic.topic_id),
            partitions: topic.partitions,
        });
        heartbeat::Assignment {
            topic_partitions: topics.collect(),
        }
    });
    Ok(heartbeat::Response {
        member_id: Some(request.member_id),
        member_epoch: reply.member_epoch,
        heartbeat_interval_ms: if reply.member_epoch < 0 {
            0
        } else {
            reply.interval_ms as i32
        },
        assignment,
        ..heartbeat::Response::default()
    })
}

fn member(member: QueueMember) -> describe::Member {
    let assigned = member
        .assigned
        .into_iter()
        .map(|topic| describe::TopicPartitions {
            topic_id: uuid(&topic.topic_id),
            topic_name: topic.topic,
            partitions: topic.partitions,
        });
    describe::Member {
        member_id: member.member_id,
        rack_id: member.rack,
        member_epoch: member.member_epoch,
        client_id: member.client_id,
        client_host: format!("/{}", member.host),
        subscribed_topic_names: member.topics,
        assignment: describe::Assignment {
            topic_partitions: assigned.collect(),
        },
    }
}

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe::Request,
    _: i16,
) -> HandlerResult<describe::Response> {
    let mut response = describe::Response::default();
    let results = read_each(request.group_ids, |group_id| async move {
        let query = DescribeQueueRequest {
            group_id: group_id.clone(),
            no_lag: true,
        };
        let mut described = describe::DescribedGroup {
            group_id,
            ..describe::DescribedGroup::default()
        };
        match client.session.call(query).await {
            Ok(queue) => {
                described.group_state = state(queue.workers).to_owned();
                (described.group_epoch, described.assignment_epoch) =
                    (queue.group_epoch, queue.group_epoch);
                described.assignor_name = "simple".to_owned();
                described.members = queue.members.into_iter().map(member).collect();
                if request.include_authorized_operations {
                    described.authorized_operations =
                        client.operations(Resource::Group(&described.group_id));
                }
            }
            Err(cause) => (described.error_code, described.error_message) = failure(&cause),
        }
        described
    });
    response.groups = results.await;
    Ok(response)
}
