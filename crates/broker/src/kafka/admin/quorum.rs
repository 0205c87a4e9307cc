//! DescribeQuorum: the replicas of the metadata log.

use timberline_kafka::Code;
use timberline_kafka::messages::describe_quorum;
use timberline_proto::internal::{QuorumReplica, QuorumRequest, QuorumResponse};

use crate::kafka::response::HandlerResult;
use crate::kafka::{Client, error};

/// Kafka's name for the metadata log.
const TOPIC: &str = "__cluster_metadata";
const LISTENER: &str = "KAFKA";

pub(in crate::kafka) async fn describe(
    client: &Client,
    request: describe_quorum::Request,
    _: i16,
) -> HandlerResult<describe_quorum::Response> {
    let is_metadata_log = |topic: &describe_quorum::TopicData| {
        let mut partitions = topic.partitions.iter();
        topic.topic_name == TOPIC && partitions.all(|entry| entry.partition_index == 0)
    };
    if !request.topics.iter().all(is_metadata_log) {
        return Ok(no_quorum(request));
    }
    let found = match client.session.call(QuorumRequest {}).await {
        Ok(found) => found,
        Err(cause) => {
            let (error_code, error_message) = error::code_and_message(&cause);
            return Ok(describe_quorum::Response {
                error_code,
                error_message,
                ..describe_quorum::Response::default()
            });
        }
    };
    let nodes = found.replicas.iter().map(|entry| describe_quorum::Node {
        node_id: entry.broker_id,
        listeners: listeners(client, entry.broker_id),
    });
    Ok(describe_quorum::Response {
        nodes: nodes.collect(),
        topics: vec![describe_quorum::QuorumTopic {
            topic_name: TOPIC.to_owned(),
            partitions: vec![partition(client, found)],
        }],
        ..describe_quorum::Response::default()
    })
}

/// The error response for any other topic.
fn no_quorum(request: describe_quorum::Request) -> describe_quorum::Response {
    let unknown = |entry: describe_quorum::PartitionData| describe_quorum::QuorumPartition {
        partition_index: entry.partition_index,
        error_code: Code::UnknownTopicOrPartition.number(),
        ..describe_quorum::QuorumPartition::default()
    };
    let topics = request.topics.into_iter();
    let topics = topics.map(|topic| describe_quorum::QuorumTopic {
        topic_name: topic.topic_name,
        partitions: topic.partitions.into_iter().map(unknown).collect(),
    });
    describe_quorum::Response {
        topics: topics.collect(),
        ..describe_quorum::Response::default()
    }
}

fn listeners(client: &Client, broker: i32) -> Vec<describe_quorum::Listener> {
    let endpoint = client.endpoint_of(broker).into_iter();
    let listeners = endpoint.map(|endpoint| describe_quorum::Listener {
        name: LISTENER.to_owned(),
        port: u16::try_from(endpoint.port).unwrap_or_default(),
        host: endpoint.host,
    });
    listeners.collect()
}

fn partition(client: &Client, found: QuorumResponse) -> describe_quorum::QuorumPartition {
    let brokers = client.session.brokers();
    // Kafka's end offsets are one past the last entry.
    let end = |index: u64| i64::try_from(index).map_or(i64::MAX, |index| index + 1);
    let replica_state = |entry: QuorumReplica| describe_quorum::ReplicaState {
        replica_id: entry.broker_id,
        replica_directory_id: brokers
            .get(&entry.broker_id)
            .map(|broker| broker.directory)
            .unwrap_or_default(),
        log_end_offset: end(entry.last_index),
        ..describe_quorum::ReplicaState::default()
    };
    let (voters, observers): (Vec<_>, Vec<_>) =
        found.replicas.into_iter().partition(|entry| entry.voter);
    describe_quorum::QuorumPartition {
        leader_id: found.leader_id,
        leader_epoch: i32::try_from(found.term).unwrap_or(i32::MAX),
        high_watermark: end(found.commit_index),
        current_voters: voters.into_iter().map(replica_state).collect(),
        observers: observers.into_iter().map(replica_state).collect(),
        ..describe_quorum::QuorumPartition::default()
    }
}
