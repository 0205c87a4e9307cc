//! A minimal group member that consumes no records. It follows the coordinator, applies assignments
//! immediately and rejoins with its ID.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::group_service_client::GroupServiceClient;
use timberline_proto::v1::*;
use timberline_runtime::sync::Mutex;
use timberline_test_cluster::*;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

pub(super) type Tp = (Bytes, i32);

pub(super) fn groups(channel: Channel) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(channel)
}

pub(super) fn api_error(status: &tonic::Status) -> ApiError {
    ApiError::from_status(status)
}

/// Opens a channel to a broker address.
pub(super) type Connect = Arc<dyn Fn(&str) -> Channel + Send + Sync>;

/// Finds a group's coordinator through any of these brokers.
pub(crate) async fn find(brokers: &[String], group: &str) -> Option<FindCoordinatorResponse> {
    find_by(&(Arc::new(channel) as Connect), brokers, group).await
}

async fn find_by(
    connect: &Connect,
    brokers: &[String],
    group: &str,
) -> Option<FindCoordinatorResponse> {
    for broker in brokers {
        let request = FindCoordinatorRequest {
            group_id: group.to_owned(),
        };
        if let Ok(found) = groups(connect(broker)).find_coordinator(request).await {
            return Some(found.into_inner());
        }
    }
    None
}

pub(crate) fn join_hello(group: &str, topics: &[&str]) -> JoinHello {
    JoinHello {
        hello: Some(Hello {
            software: "test".to_owned(),
            protocol_version: 1,
            rack: String::new(),
        }),
        group_id: group.to_owned(),
        subscription: Some(Subscription {
            topics: topics.iter().map(|topic| (*topic).to_owned()).collect(),
            topic_pattern: None,
            wait_for_topics: false,
        }),
        session_timeout_ms: 3_000,
        ..JoinHello::default()
    }
}

/// An open group membership stream.
pub(super) struct Link {
    pub(super) up: mpsc::Sender<JoinRequest>,
    pub(super) down: Streaming<JoinResponse>,
}

impl Link {
    /// Sends the first message and waits for the first response.
    pub(super) async fn open(
        to: Channel,
        first: join_request::Kind,
    ) -> Result<(Link, join_response::Kind), ApiError> {
        let (up, requests) = mpsc::channel(16);
        let first = JoinRequest { kind: Some(first) };
        up.send(first).await.unwrap();
        let down = groups(to).join(ReceiverStream::new(requests)).await;
        let mut down = down.map_err(|status| api_error(&status))?.into_inner();
        let response = down.message().await.map_err(|status| api_error(&status))?;
        let kind = response.and_then(|response| response.kind);
        let kind = kind.ok_or_else(|| ApiError::new(Reason::Draining, "the stream ended"))?;
        match kind {
            join_response::Kind::Failure(failure) => {
                // The error is sent in band; the stream then ends with status OK.
                assert!(matches!(down.message().await, Ok(None)));
                Err(ApiError::from_item(&failure.error.unwrap()))
            }
            kind => Ok((Link { up, down }, kind)),
        }
    }

    pub(super) async fn send_message(&self, kind: join_request::Kind) -> bool {
        let request = JoinRequest { kind: Some(kind) };
        self.up.send(request).await.is_ok()
    }
}

#[derive(Clone, Default)]
pub(super) struct ConsumerState {
    pub(super) member: Option<String>,
    pub(super) epoch: i64,
    pub(super) parts: BTreeMap<Tp, Option<i64>>,
    /// Number of assignments that revoked partitions.
    pub(super) revoked: usize,
    /// Number of times new partitions were assigned.
    pub(super) granted: usize,
    pub(super) rejoined: usize,
    pub(super) failed: Option<Reason>,
}

pub(crate) struct Consumer {
    pub(super) held: Arc<Mutex<ConsumerState>>,
    leave: watch::Sender<bool>,
    pub(super) brokers: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl Drop for Consumer {
    /// Simulates a process crash.
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Consumer {
    pub(crate) fn start(cluster: &Cluster, hello: JoinHello) -> Consumer {
        Consumer::start_by(Arc::new(channel), cluster.addresses(), hello)
    }

    pub(super) fn start_by(connect: Connect, brokers: Vec<String>, hello: JoinHello) -> Consumer {
        let held = Arc::new(Mutex::new(ConsumerState::default()));
        let brokers = Arc::new(Mutex::new(brokers));
        let (leave, leaving) = watch::channel(false);
        let task = tokio::spawn(run(
            connect,
            hello,
            Arc::clone(&held),
            Arc::clone(&brokers),
            leaving,
        ));
        Consumer {
            held,
            leave,
            brokers,
            task,
        }
    }

    pub(super) fn now(&self) -> ConsumerState {
        self.held.lock().clone()
    }

    /// Leaves the group and waits for the coordinator's acknowledgement.
    pub(super) async fn leave(mut self) {
        self.leave.send_replace(true);
        (&mut self.task).await.unwrap();
    }
}

async fn run(
    connect: Connect,
    hello: JoinHello,
    held: Arc<Mutex<ConsumerState>>,
    brokers: Arc<Mutex<Vec<String>>>,
    mut leaving: watch::Receiver<bool>,
) {
    loop {
        let known = brokers.lock().clone();
        if let Some(found) = find_by(&connect, &known, &hello.group_id).await {
            match stream(connect(&found.address), &hello, &held, &mut leaving).await {
                Ok(true) => return,
                Ok(false) => held.lock().rejoined += 1,
                Err(error) => {
                    let mut held = held.lock();
                    match error.reason {
                        Some(Reason::MemberFenced) => *held = ConsumerState::default(),
                        Some(reason) if !reason.is_retriable() => {
                            held.failed = Some(reason);
                            return;
                        }
                        _ => {}
                    }
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs one stream. Returns whether the member has left.
async fn stream(
    to: Channel,
    hello: &JoinHello,
    held: &Mutex<ConsumerState>,
    leaving: &mut watch::Receiver<bool>,
) -> Result<bool, ApiError> {
    let mut hello = hello.clone();
    {
        let held = held.lock();
        if let Some(member) = &held.member {
            hello.member_id = Some(member.clone());
            hello.member_epoch = Some(held.epoch);
            let mut owned: BTreeMap<Bytes, Vec<i32>> = BTreeMap::new();
            for (topic, partition) in held.parts.keys() {
                owned.entry(topic.clone()).or_default().push(*partition);
            }
            hello.owned = owned
                .into_iter()
                .map(|(topic_id, partitions)| TopicPartitions {
                    topic_id,
                    topic: String::new(),
                    partitions,
                })
                .collect();
        }
    }
    let first = join_request::Kind::Hello(hello);
    let (mut link, response) = Link::open(to, first).await?;
    let join_response::Kind::Hello(welcome) = response else {
        return Ok(false);
    };
    held.lock().member = Some(welcome.member_id);
    let heartbeat_interval = Duration::from_millis(welcome.heartbeat_interval_ms as u64);
    let mut heartbeats = tokio::time::interval(heartbeat_interval);
    let mut applied = None;
    loop {
        tokio::select! {
            _ = heartbeats.tick() => {
                let heartbeat_interval = JoinHeartbeat { applied_epoch: applied, since_poll_ms: 0 };
                if !link.send_message(join_request::Kind::Heartbeat(heartbeat_interval)).await {
                    return Ok(false);
                }
            }
            changed = leaving.changed() => {
                if changed.is_ok() {
                    link.send_message(join_request::Kind::Leave(JoinLeave::default())).await;
                }
            }
            message = link.down.message() => match message {
                Ok(Some(JoinResponse { kind: Some(kind) })) => match kind {
                    join_response::Kind::Assignment(assignment) => {
                        applied = Some(assignment.member_epoch);
                        apply(&mut held.lock(), assignment);
                        heartbeats.reset_immediately();
                    }
                    join_response::Kind::Failure(failure) => {
                        return Err(ApiError::from_item(&failure.error.unwrap()));
                    }
                    join_response::Kind::GoAway(_) => return Ok(false),
                    join_response::Kind::Beat(_) | join_response::Kind::Hello(_) => {}
                },
                Ok(_) => return Ok(*leaving.borrow()),
                Err(_) => return Ok(false),
            },
        }
    }
}

fn apply(held: &mut ConsumerState, assignment: JoinAssignment) {
    let named: Vec<Tp> = assignment
        .partitions
        .iter()
        .flat_map(|topic| {
            let id = topic.topic_id.clone();
            topic
                .partitions
                .iter()
                .map(move |entry| (id.clone(), *entry))
        })
        .collect();
    let before = held.parts.len();
    held.parts.retain(|tp, _| named.contains(tp));
    held.revoked += usize::from(held.parts.len() < before);
    held.granted += usize::from(!assignment.starts.is_empty());
    for start in assignment.starts {
        let tp = (start.topic_id, start.partition);
        held.parts.insert(tp, start.offset);
    }
    held.epoch = assignment.member_epoch;
    assert_eq!(held.parts.len(), named.len());
}

/// Waits until the partitions are evenly assigned, each to exactly one consumer.
pub(super) async fn await_balanced(consumers: &[&Consumer], partitions: usize) {
    until("the partitions are shared", async || {
        let held: Vec<_> = consumers.iter().map(|entry| entry.now().parts).collect();
        let mut all: Vec<&Tp> = held.iter().flat_map(BTreeMap::keys).collect();
        all.sort();
        all.dedup();
        let counts = held.iter().map(BTreeMap::len);
        let even = counts.clone().max()? - counts.clone().min()? <= 1;
        (all.len() == partitions && counts.sum::<usize>() == partitions && even).then_some(())
    })
    .await;
}
