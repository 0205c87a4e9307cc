//! A scripted coordinator that records the messages it receives.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use timberline_client::{ApiError, Reason};
use timberline_proto::v1;
use timberline_proto::v1::group_service_server::GroupService;
use timberline_proto::v1::join_request::Kind as RequestKind;
use timberline_proto::v1::join_response::Kind as CoordinatorMessage;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::broker::TOPIC_ID;

/// A message received by the coordinator.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Received {
    /// A hello message with its member ID and partitions.
    Hello(Option<String>, Vec<i32>),
    Applied(i64),
    /// An offset commit with its partition, offset and rewind flag.
    Commit(i32, i64, bool),
    Leave(bool),
}

pub(crate) struct Script {
    pub(crate) received: Vec<Received>,
    pub(crate) hellos: Vec<v1::JoinHello>,
    pub(crate) committed: BTreeMap<i32, i64>,
    /// Errors for the next commits.
    pub(crate) reject_commits: VecDeque<ApiError>,
    /// Errors for the next committed-offset requests.
    pub(crate) reject_offset_fetches: VecDeque<ApiError>,
    /// Handshakes and heartbeats get no response.
    pub(crate) unresponsive: bool,
    pub(crate) since_poll_ms: i64,
    pub(crate) session_ms: i64,
    address: String,
    stream: Option<mpsc::UnboundedSender<Result<v1::JoinResponse, Status>>>,
    members: u32,
}

#[derive(Clone)]
pub(crate) struct Groups(pub(crate) Arc<Mutex<Script>>);

impl Groups {
    pub(crate) fn new(address: String) -> Groups {
        Groups(Arc::new(Mutex::new(Script {
            received: Vec::new(),
            hellos: Vec::new(),
            committed: BTreeMap::new(),
            reject_commits: VecDeque::new(),
            reject_offset_fetches: VecDeque::new(),
            unresponsive: false,
            since_poll_ms: 0,
            session_ms: 20_000,
            address,
            stream: None,
            members: 0,
        })))
    }

    pub(crate) fn script(&self, change: impl FnOnce(&mut Script)) {
        change(&mut self.0.lock());
    }

    pub(crate) fn received(&self) -> Vec<Received> {
        self.0.lock().received.clone()
    }

    pub(crate) fn send(&self, kind: CoordinatorMessage) {
        let script = self.0.lock();
        let stream = script.stream.as_ref().expect("nobody has joined");
        let _ = stream.send(Ok(v1::JoinResponse { kind: Some(kind) }));
    }

    /// Assigns `partitions`, with committed offsets for those in `new`.
    pub(crate) fn assign(&self, epoch: i64, partitions: &[i32], new: &[i32]) {
        let committed = self.0.lock().committed.clone();
        let start = |partition: &i32| v1::StartPosition {
            topic_id: TOPIC_ID.to_vec().into(),
            partition: *partition,
            offset: committed.get(partition).copied(),
            leader_epoch: None,
        };
        self.send(CoordinatorMessage::Assignment(v1::JoinAssignment {
            member_epoch: epoch,
            partitions: vec![v1::TopicPartitions {
                topic_id: TOPIC_ID.to_vec().into(),
                topic: "t".to_owned(),
                partitions: partitions.to_vec(),
            }],
            starts: new.iter().map(start).collect(),
        }));
    }

    /// Ends the membership and closes the stream gracefully.
    pub(crate) fn fail(&self, reason: Reason) {
        let error = Some(ApiError::new(reason, "scripted").to_item());
        self.send(CoordinatorMessage::Failure(v1::JoinFailure { error }));
        self.0.lock().stream = None;
    }

    pub(crate) fn break_stream(&self) {
        let stream = self.0.lock().stream.take();
        let lost = Err(Status::unavailable("stream lost"));
        let _ = stream.expect("nobody has joined").send(lost);
    }

    /// Waits until the condition holds.
    pub(crate) async fn until(&self, description: &str, holds: impl Fn(&Script) -> bool) {
        for _ in 0..10_000 {
            if holds(&self.0.lock()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("never: {description}; heard {:?}", self.received());
    }

    /// Waits for a total of `times` handshakes.
    pub(crate) async fn joined(&self, times: usize) {
        let joined = |script: &Script| script.hellos.len() >= times && script.stream.is_some();
        self.until("a hello", joined).await;
    }

    pub(crate) async fn applied(&self, epoch: i64) {
        let applied = Received::Applied(epoch);
        self.until("an assignment is applied", |script| {
            script.received.contains(&applied)
        })
        .await;
    }
}

fn unscripted<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not scripted"))
}

impl Script {
    fn receive(&mut self, kind: RequestKind) -> Option<CoordinatorMessage> {
        match kind {
            RequestKind::Hello(hello) => {
                let owned = hello.owned.iter();
                let owned = owned.flat_map(|topic| topic.partitions.clone()).collect();
                self.received
                    .push(Received::Hello(hello.member_id.clone(), owned));
                let member_id = hello.member_id.clone().unwrap_or_else(|| {
                    self.members += 1;
                    format!("m{}", self.members)
                });
                self.hellos.push(hello);
                let responds = !self.unresponsive;
                responds.then_some(CoordinatorMessage::Hello(v1::JoinHelloAck {
                    hello: None,
                    member_id,
                    assignor: "sticky".to_owned(),
                    heartbeat_interval_ms: self.session_ms / 40,
                    session_timeout_ms: self.session_ms,
                    rebalance_timeout_ms: 40_000,
                    max_poll_interval_ms: 60_000,
                    coordinator_epoch: 1,
                }))
            }
            RequestKind::Heartbeat(heartbeat) => {
                self.since_poll_ms = heartbeat.since_poll_ms;
                if let Some(epoch) = heartbeat.applied_epoch {
                    let applied = Received::Applied(epoch);
                    if self.received.last() != Some(&applied) {
                        self.received.push(applied);
                    }
                }
                (!self.unresponsive).then_some(CoordinatorMessage::Beat(v1::JoinBeat {}))
            }
            RequestKind::Leave(leave) => {
                self.received.push(Received::Leave(leave.will_return));
                self.stream = None;
                None
            }
            RequestKind::Subscription(_) => None,
        }
    }
}

#[tonic::async_trait]
impl GroupService for Groups {
    async fn find_coordinator(
        &self,
        _: Request<v1::FindCoordinatorRequest>,
    ) -> Result<Response<v1::FindCoordinatorResponse>, Status> {
        Ok(Response::new(v1::FindCoordinatorResponse {
            broker_id: 1,
            address: self.0.lock().address.clone(),
            coordinator_epoch: 1,
        }))
    }

    type JoinStream = UnboundedReceiverStream<Result<v1::JoinResponse, Status>>;

    async fn join(
        &self,
        request: Request<Streaming<v1::JoinRequest>>,
    ) -> Result<Response<Self::JoinStream>, Status> {
        let mut requests = request.into_inner();
        let (sender, receiver) = mpsc::unbounded_channel();
        let script = self.0.clone();
        tokio::spawn(async move {
            // The script holds the only strong sender, so dropping it ends the stream.
            let weak = sender.downgrade();
            let mut first = Some(sender);
            while let Ok(Some(request)) = requests.message().await {
                let mut script = script.lock();
                let response = script.receive(request.kind.unwrap());
                if let Some(sender) = first.take() {
                    script.stream = Some(sender);
                }
                let (Some(sender), Some(kind)) = (weak.upgrade(), response) else {
                    continue;
                };
                let _ = sender.send(Ok(v1::JoinResponse { kind: Some(kind) }));
            }
        });
        Ok(Response::new(UnboundedReceiverStream::new(receiver)))
    }

    async fn commit(
        &self,
        request: Request<v1::CommitRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        let mut script = self.0.lock();
        if let Some(error) = script.reject_commits.pop_front() {
            return Err(error.into());
        }
        let mut results = Vec::new();
        for item in request.into_inner().items {
            let (partition, offset) = (item.partition, item.offset);
            let known = script.committed.get(&partition).copied().unwrap_or(-1);
            let error = (offset < known && !item.rewind).then(|| {
                let error = ApiError::new(Reason::CommitBehind, "behind");
                error.with("committed_offset", known).to_item()
            });
            if error.is_none() {
                script.committed.insert(partition, offset);
                script
                    .received
                    .push(Received::Commit(partition, offset, item.rewind));
            }
            results.push(v1::CommitResult {
                topic_id: TOPIC_ID.to_vec().into(),
                partition,
                error,
            });
        }
        Ok(Response::new(v1::CommitResponse { results }))
    }

    async fn fetch_offsets(
        &self,
        request: Request<v1::FetchOffsetsRequest>,
    ) -> Result<Response<v1::FetchOffsetsResponse>, Status> {
        if let Some(error) = self.0.lock().reject_offset_fetches.pop_front() {
            return Err(error.into());
        }
        let committed = self.0.lock().committed.clone();
        let topics = request.into_inner().topics;
        let requested = topics.into_iter().flat_map(|topic| topic.partitions);
        let offset = |partition: i32| v1::CommittedOffset {
            topic_id: TOPIC_ID.to_vec().into(),
            topic: "t".to_owned(),
            partition,
            offset: committed.get(&partition).copied(),
            ..Default::default()
        };
        Ok(Response::new(v1::FetchOffsetsResponse {
            offsets: requested.map(offset).collect(),
        }))
    }

    async fn reset_offsets(
        &self,
        _: Request<v1::ResetOffsetsRequest>,
    ) -> Result<Response<v1::ResetOffsetsResponse>, Status> {
        unscripted()
    }

    async fn list_groups(
        &self,
        _: Request<v1::ListGroupsRequest>,
    ) -> Result<Response<v1::ListGroupsResponse>, Status> {
        unscripted()
    }

    async fn describe_group(
        &self,
        _: Request<v1::DescribeGroupRequest>,
    ) -> Result<Response<v1::DescribeGroupResponse>, Status> {
        unscripted()
    }

    async fn delete_group(
        &self,
        _: Request<v1::DeleteGroupRequest>,
    ) -> Result<Response<v1::DeleteGroupResponse>, Status> {
        unscripted()
    }

    async fn delete_offsets(
        &self,
        _: Request<v1::DeleteOffsetsRequest>,
    ) -> Result<Response<v1::DeleteOffsetsResponse>, Status> {
        unscripted()
    }

    async fn report_handlers(
        &self,
        _: Request<v1::ReportHandlersRequest>,
    ) -> Result<Response<v1::ReportHandlersResponse>, Status> {
        unscripted()
    }

    async fn explain_group(
        &self,
        _: Request<v1::ExplainGroupRequest>,
    ) -> Result<Response<v1::ExplainGroupResponse>, Status> {
        unscripted()
    }

    async fn repair_group(
        &self,
        _: Request<v1::RepairGroupRequest>,
    ) -> Result<Response<v1::RepairGroupResponse>, Status> {
        unscripted()
    }
}
