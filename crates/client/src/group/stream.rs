//! One `Join` stream: connects and forwards the coordinator's messages to the driver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use timberline_proto::error::ApiError;
use timberline_proto::v1;
use timberline_proto::v1::join_response::Kind;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::core::{CoordinatorMessage, TopicIdPartition, Welcome};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::ids::TopicId;

/// Capacity of the outgoing queue. It mostly holds heartbeats, of which few are outstanding.
pub(crate) const OUTGOING_MAX: usize = 64;

#[derive(Debug)]
pub(crate) enum StreamEvent {
    Message(CoordinatorMessage),
    /// The names of the topics in the next message.
    Names(Vec<(TopicId, Arc<str>)>),
    /// The last event. True if the stream ended gracefully.
    Ended(bool),
}

/// Runs a stream until it ends. `generation` distinguishes it from earlier streams.
pub(crate) async fn run(
    client: Client,
    address: Arc<str>,
    requests: mpsc::Receiver<v1::JoinRequest>,
    generation: u64,
    events: mpsc::Sender<(u64, StreamEvent)>,
) {
    let graceful = match run_stream(&client, &address, requests, generation, &events).await {
        Ok(()) => true,
        Err(error) => {
            tracing::debug!(%error, %address, "the stream to the group's coordinator ended");
            client.avoid_broker(&address);
            false
        }
    };
    // The driver may already have stopped.
    let _ = events
        .send((generation, StreamEvent::Ended(graceful)))
        .await;
}

async fn run_stream(
    client: &Client,
    address: &str,
    requests: mpsc::Receiver<v1::JoinRequest>,
    generation: u64,
    events: &mpsc::Sender<(u64, StreamEvent)>,
) -> Result<()> {
    let failed = |status: tonic::Status| Error::from_status(address, &status);
    let connection = Connection::open(address, client.options()).await?;
    let mut service = connection.group();
    let joined = service.join(ReceiverStream::new(requests)).await;
    let mut incoming = joined.map_err(failed)?.into_inner();
    while let Some(message) = incoming.message().await.map_err(failed)? {
        let Some(kind) = message.kind else { continue };
        let (names, decoded) = read(kind);
        if !names.is_empty()
            && events
                .send((generation, StreamEvent::Names(names)))
                .await
                .is_err()
        {
            return Ok(());
        }
        if events
            .send((generation, StreamEvent::Message(decoded)))
            .await
            .is_err()
        {
            return Ok(());
        }
    }
    Ok(())
}

fn millis(ms: i64) -> Duration {
    // Clamp, so that an invalid value cannot cause a busy loop.
    Duration::from_millis(ms.clamp(10, 86_400_000) as u64)
}

fn read(kind: Kind) -> (Vec<(TopicId, Arc<str>)>, CoordinatorMessage) {
    let decoded = match kind {
        Kind::Hello(hello) => CoordinatorMessage::Welcome(Welcome {
            member: hello.member_id,
            heartbeat_interval: millis(hello.heartbeat_interval_ms),
            session_timeout: millis(hello.session_timeout_ms),
            rebalance_timeout: millis(hello.rebalance_timeout_ms),
        }),
        Kind::Beat(_) => CoordinatorMessage::HeartbeatAck,
        Kind::Assignment(assignment) => return read_assignment(assignment),
        Kind::Failure(failure) => {
            CoordinatorMessage::Failure(ApiError::from_item(&failure.error.unwrap_or_default()))
        }
        Kind::GoAway(_) => CoordinatorMessage::GoAway,
    };
    (Vec::new(), decoded)
}

fn read_assignment(
    assignment: v1::JoinAssignment,
) -> (Vec<(TopicId, Arc<str>)>, CoordinatorMessage) {
    let mut names = Vec::new();
    let mut partitions = BTreeSet::new();
    for of_topic in assignment.partitions {
        let Some(topic) = TopicId::from_wire(&of_topic.topic_id) else {
            continue;
        };
        names.push((topic, of_topic.topic.into()));
        let parts = of_topic.partitions.into_iter();
        partitions.extend(parts.map(|partition| TopicIdPartition { topic, partition }));
    }
    let start = |start: v1::StartPosition| {
        let topic = TopicId::from_wire(&start.topic_id)?;
        let partition = start.partition;
        Some((TopicIdPartition { topic, partition }, start.offset))
    };
    let starts: BTreeMap<_, _> = assignment.starts.into_iter().filter_map(start).collect();
    let decoded = CoordinatorMessage::Assignment {
        epoch: assignment.member_epoch,
        partitions,
        starts,
    };
    (names, decoded)
}

/// Groups partitions by topic for the protocol.
pub(crate) fn by_topic(parts: &[TopicIdPartition]) -> Vec<v1::TopicPartitions> {
    let mut topics: BTreeMap<TopicId, Vec<i32>> = BTreeMap::new();
    for tp in parts {
        topics.entry(tp.topic).or_default().push(tp.partition);
    }
    let topics = topics.into_iter();
    let topics = topics.map(|(topic, partitions)| v1::TopicPartitions {
        topic_id: topic.0.to_vec().into(),
        topic: String::new(),
        partitions,
    });
    topics.collect()
}
