//! Describes, alters and deletes the start offsets of share groups.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    alter_share_group_offsets as alter, delete_share_group_offsets as delete,
    describe_share_group_offsets as describe,
};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    DeleteQueueRequest, DescribeQueueRequest, QueuePartition, ResetOffsetsItem, ResetQueueRequest,
    reset_offsets_item::To,
};
use timberline_service::{Operation, Resource};

use super::failure;
use crate::kafka::cluster::{named, uuid};
use crate::kafka::lists::read_each;
use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

async fn partitions(
    client: &Client,
    group: &str,
    no_lag: bool,
) -> Result<Vec<QueuePartition>, ApiError> {
    let group_id = group.to_owned();
    let queue = client
        .session
        .call(DescribeQueueRequest { group_id, no_lag })
        .await?;
    // As in Kafka, a partition without state has no start offset.
    let partitions = queue.partitions.into_iter();
    Ok(partitions
        .filter(|partition| partition.totals.is_some())
        .collect())
}

fn described(known: &QueuePartition) -> describe::ResponsePartition {
    describe::ResponsePartition {
        partition_index: known.partition,
        start_offset: known.start_offset,
        lag: known.lag.unwrap_or(-1),
        ..describe::ResponsePartition::default()
    }
}

/// Describes the requested partitions of a topic. `known` is ordered by topic name and partition.
fn describe_topic(
    client: &Client,
    topic: describe::RequestTopic,
    known: &[QueuePartition],
) -> describe::ResponseTopic {
    let name = topic.topic_name;
    let denial = client
        .session
        .allow(Operation::Describe, Resource::Topic(&name))
        .err();
    let partitions = topic.partitions.into_iter().map(|number| {
        match known.binary_search_by(|known| (&known.topic, known.partition).cmp(&(&name, number)))
        {
            Ok(index) => described(&known[index]),
            Err(_) => describe::ResponsePartition {
                partition_index: number,
                error_code: denial.as_ref().map_or(0, error::number),
                ..describe::ResponsePartition::default()
            },
        }
    });
    describe::ResponseTopic {
        partitions: partitions.collect(),
        topic_id: client
            .session
            .topic_id(&name)
            .filter(|_| denial.is_none())
            .unwrap_or_default(),
        topic_name: name,
    }
}

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe::Request,
    version: i16,
) -> HandlerResult<describe::Response> {
    let mut response = describe::Response::default();
    let results = read_each(request.groups, |group| async move {
        let known = match partitions(client, &group.group_id, version == 0).await {
            Err(cause) if cause.reason == Some(Reason::UnknownGroup) => Ok(Vec::new()),
            known => known,
        };
        let mut result = describe::ResponseGroup {
            group_id: group.group_id,
            ..describe::ResponseGroup::default()
        };
        match (known, group.topics) {
            (Err(cause), _) => (result.error_code, result.error_message) = failure(&cause),
            (Ok(known), Some(topics)) => {
                result.topics = topics
                    .into_iter()
                    .map(|topic| describe_topic(client, topic, &known))
                    .collect();
            }
            (Ok(known), None) => {
                let topics = known.chunk_by(|a, b| a.topic_id == b.topic_id);
                let topics = topics.map(|of_topic| describe::ResponseTopic {
                    topic_name: of_topic[0].topic.clone(),
                    topic_id: uuid(&of_topic[0].topic_id),
                    partitions: of_topic.iter().map(described).collect(),
                });
                result.topics = topics.collect();
            }
        }
        result
    });
    response.groups = results.await;
    Ok(response)
}

pub(in crate::kafka) async fn alter(
    client: &Client,
    request: alter::Request,
    _: i16,
) -> HandlerResult<alter::Response> {
    let (mut topics, mut items) = (Vec::new(), Vec::new());
    for topic in request.topics {
        let denial = client
            .session
            .allow(Operation::Read, Resource::Topic(&topic.topic_name))
            .err();
        let mut partitions = Vec::new();
        for partition in topic.partitions {
            let (error_code, error_message) =
                denial.as_ref().map_or((0, None), error::code_and_message);
            partitions.push(alter::ResponsePartition {
                partition_index: partition.partition_index,
                error_code,
                error_message,
            });
            items.extend(denial.is_none().then(|| ResetOffsetsItem {
                topic: Some(named(&topic.topic_name)),
                partitions: vec![partition.partition_index],
                to: Some(To::Offset(partition.start_offset)),
            }));
        }
        topics.push(alter::ResponseTopic {
            topic_name: topic.topic_name,
            partitions,
            ..alter::ResponseTopic::default()
        });
    }
    let reset = ResetQueueRequest {
        group_id: request.group_id,
        items,
        validate_only: false,
        any_offset: true,
        only_missing: false,
    };
    let results = match reset.items.is_empty() {
        true => client
            .session
            .allow(Operation::Read, Resource::Group(&reset.group_id))
            .map(|()| Vec::new()),
        false => client.session.call(reset).await.map(|done| done.results),
    };
    let mut response = alter::Response::default();
    let mut results = match results {
        Ok(results) => results.into_iter(),
        Err(cause) => {
            (response.error_code, response.error_message) = failure(&cause);
            return Ok(response);
        }
    };
    for topic in &mut topics {
        let attempted = topic
            .partitions
            .iter_mut()
            .filter(|partition| partition.error_code == 0);
        for (partition, result) in attempted.zip(results.by_ref()) {
            topic.topic_id = client
                .session
                .topic_id(&topic.topic_name)
                .unwrap_or_default();
            if let Some(cause) = result.error.as_ref().map(ApiError::from_item) {
                (partition.error_code, partition.error_message) = error::code_and_message(&cause);
            }
        }
    }
    response.responses = topics;
    Ok(response)
}

pub(in crate::kafka) async fn delete(
    client: &Client,
    request: delete::Request,
    _: i16,
) -> HandlerResult<delete::Response> {
    let deleted = async {
        let (session, group_id) = (&client.session, request.group_id);
        session.allow(Operation::Delete, Resource::Group(&group_id))?;
        let known = partitions(client, &group_id, true).await?;
        let (mut responses, mut topics) = (Vec::new(), Vec::new());
        for delete::RequestTopic { topic_name } in request.topics {
            let mut result = delete::ResponseTopic::default();
            let state = known.iter().find(|known| known.topic == topic_name);
            match (
                session.allow(Operation::Read, Resource::Topic(&topic_name)),
                state,
            ) {
                (Err(cause), _) => {
                    (result.error_code, result.error_message) = error::code_and_message(&cause)
                }
                (Ok(()), None) => {
                    result.error_code = Code::UnknownTopicOrPartition.number();
                    result.error_message =
                        Some("the group has no offsets for this topic".to_owned());
                }
                (Ok(()), Some(state)) => {
                    result.topic_id = uuid(&state.topic_id);
                    topics.push(topic_name.clone());
                }
            }
            responses.push(delete::ResponseTopic {
                topic_name,
                ..result
            });
        }
        // Without topics, the call would delete the group.
        if !topics.is_empty() {
            session
                .call(DeleteQueueRequest { group_id, topics })
                .await?;
        }
        Ok(responses)
    };
    let mut response = delete::Response::default();
    match deleted.await {
        Ok(responses) => response.responses = responses,
        Err(cause) => (response.error_code, response.error_message) = failure(&cause),
    }
    Ok(response)
}
