//! A test broker that records its callbacks.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicI32;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use timberline_base::lifecycle::Lifecycle;
use timberline_base::metrics::Metrics;
use timberline_consensus::{Append, Body, Envelope, Frame};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use timberline_runtime::sync::{Condvar, Mutex};
use timberline_storage::{EntryKind, FrameHeader};
use tokio::runtime::Runtime;
use uuid::Uuid;

use super::super::*;

pub(super) const CLUSTER: &str = "c1";
/// A test fails if it waits longer than this.
const TIMEOUT: Duration = Duration::from_secs(30);
/// An event that does not occur within this time is assumed never to occur.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Event {
    Connected(i32),
    Lost(i32, bool),
    Unreachable(i32),
    CapacityAvailable(u16),
    Message(i32, Box<Envelope>),
    Leaderships(i32, Vec<pb::Leadership>),
    ShardHeartbeats(i32, ShardHeartbeats),
}

impl Event {
    pub(super) fn message(&self) -> Option<&Envelope> {
        match self {
            Event::Message(_, envelope) => Some(envelope),
            _ => None,
        }
    }

    pub(super) fn leaderships(&self) -> Vec<pb::Leadership> {
        match self {
            Event::Leaderships(_, leaderships) => leaderships.clone(),
            _ => Vec::new(),
        }
    }
}

/// The commit indexes of a group's messages, in arrival order.
pub(super) fn commits(events: &[Event], group: u64) -> Vec<u64> {
    let of_group = events
        .iter()
        .filter_map(Event::message)
        .filter(|m| m.group == group);
    of_group
        .map(|message| match &message.body {
            Body::Heartbeat { commit, .. } => *commit,
            Body::Append(append) => append.commit,
            other => panic!("not sent: {other:?}"),
        })
        .collect()
}

/// A priority message of group 1.
pub(super) fn heartbeat(commit: u64) -> Envelope {
    Envelope {
        group: 1,
        from: 1,
        to: 2,
        term: 1,
        body: Body::Heartbeat {
            commit,
            quiesce: false,
        },
    }
}

/// Builds an append message with one entry for a shard's Raft group.
pub(super) fn append(group: u64, commit: u64, bytes: usize) -> Envelope {
    let payload = vec![commit as u8; bytes];
    let header = FrameHeader {
        kind: EntryKind::Command,
        payload_len: bytes as u32,
        payload_crc: timberline_record::crc32c(&payload),
        term: 1,
        index: commit + 1,
        base_offset: 0,
        record_count: 0,
        append_time_ms: 0,
        chain: 0,
    };
    let frames = vec![Frame {
        header,
        payload: payload.into(),
    }];
    let append = Append {
        prev_index: commit,
        prev_term: 1,
        commit,
        frames,
    };
    Envelope {
        group,
        body: Body::Append(append),
        ..heartbeat(0)
    }
}

#[derive(Default)]
pub(super) struct Recorder {
    events: Mutex<Vec<Event>>,
    changed: Condvar,
    stalled: Mutex<bool>,
    released: Condvar,
    /// Whether reading of entries is paused.
    held: tokio::sync::watch::Sender<bool>,
    /// The ID of a broker removed from the cluster, or 0 for none.
    removed: AtomicI32,
    /// The identity in status responses.
    pub(super) identity: Mutex<pb::PeerIdentity>,
}

impl Recorder {
    fn record(&self, event: Event) {
        self.events.lock().push(event);
        self.changed.notify_all();
    }

    pub(super) fn events(&self) -> Vec<Event> {
        self.events.lock().clone()
    }

    pub(super) fn clear(&self) {
        self.events.lock().clear();
    }

    pub(super) fn count(&self, event: &Event) -> usize {
        self.events.lock().iter().filter(|e| *e == event).count()
    }

    /// While stalled, the handler blocks any thread that delivers entries.
    pub(super) fn stall(&self, stalled: bool) {
        *self.stalled.lock() = stalled;
        self.released.notify_all();
    }

    /// While held, entries remain unread in the transport.
    pub(super) fn hold(&self, held: bool) {
        self.held.send_replace(held);
    }

    /// Rejects the given broker from now on.
    pub(super) fn remove(&self, broker: i32) {
        self.removed.store(broker, Ordering::Relaxed);
    }

    /// Whether the event occurs within a short timeout.
    pub(super) fn occurs_soon(&self, event: &Event) -> bool {
        let deadline = Instant::now() + SHORT_TIMEOUT;
        let mut events = self.events.lock();
        while !events.contains(event) {
            if self.changed.wait_until(&mut events, deadline).timed_out() {
                return events.contains(event);
            }
        }
        true
    }

    /// Waits until the closure returns `Some` for the recorded events.
    pub(super) fn wait<T>(&self, description: &str, check: impl Fn(&[Event]) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut events = self.events.lock();
        loop {
            if let Some(found) = check(&events) {
                return found;
            }
            let late = self.changed.wait_until(&mut events, deadline).timed_out();
            assert!(!late, "no {description} among {} events", events.len());
        }
    }
}

#[tonic::async_trait]
impl PeerHandler for Recorder {
    fn hello(&self, hello: &Hello) -> Result<(), ApiError> {
        let is_removed = self.removed.load(Ordering::Relaxed) == hello.broker_id;
        let registered = (1..=3).contains(&hello.broker_id) && !is_removed;
        let reason = if hello.cluster_id != CLUSTER {
            Reason::WrongCluster
        } else if !registered {
            Reason::UnknownBroker
        } else if hello.directory != Node::identity(hello.broker_id).directory {
            Reason::DuplicateBroker
        } else {
            return Ok(());
        };
        Err(ApiError::new(reason, "not you"))
    }

    fn messages(&self, from: i32, batch: Vec<Envelope>) {
        if batch
            .iter()
            .any(|message| matches!(message.body, Body::Append(_)))
        {
            // The thread's other tasks move to another worker.
            tokio::task::block_in_place(|| {
                let mut stalled = self.stalled.lock();
                while *stalled {
                    self.released.wait(&mut stalled);
                }
            });
        }
        let mut events = self.events.lock();
        events.extend(batch.into_iter().map(|m| Event::Message(from, Box::new(m))));
        self.changed.notify_all();
    }

    fn shard_heartbeats(&self, from: i32, heartbeats: ShardHeartbeats) {
        self.record(Event::ShardHeartbeats(from, heartbeats));
    }

    fn leaderships(&self, from: i32, leaderships: Vec<pb::Leadership>) {
        self.record(Event::Leaderships(from, leaderships));
    }

    fn connected(&self, broker: i32) {
        self.record(Event::Connected(broker));
    }

    fn lost(&self, broker: i32, rejected: bool) {
        self.record(Event::Lost(broker, rejected));
    }

    fn unreachable(&self, broker: i32) {
        self.record(Event::Unreachable(broker));
    }

    fn capacity_available(&self, shard: u16) {
        self.record(Event::CapacityAvailable(shard));
    }

    async fn ready_for_entries(&self) {
        // The sender lives as long as `self`.
        let _ = self.held.subscribe().wait_for(|held| !held).await;
    }

    async fn status(&self, _: pb::StatusRequest) -> Result<pb::StatusResponse, ApiError> {
        Ok(pb::StatusResponse {
            founded: CLUSTER.to_owned(),
            answerer: Some(self.identity.lock().clone()),
            ..Default::default()
        })
    }

    async fn forward(&self, request: pb::ForwardRequest) -> Result<pb::ForwardResponse, ApiError> {
        match request.method.as_str() {
            "echo" => Ok(pb::ForwardResponse {
                revision: request.payload.len() as u64,
                outcome: Some(pb::forward_response::Outcome::Payload(request.payload)),
            }),
            "large" => Ok(pb::ForwardResponse {
                revision: 1,
                outcome: Some(pb::forward_response::Outcome::Payload(
                    vec![0; 5 << 20].into(),
                )),
            }),
            "never" => std::future::pending().await,
            _ => Err(ApiError::new(Reason::NotLeader, "ask another").with("leader_id", 3)),
        }
    }

    async fn join(&self, _: pb::JoinRequest) -> Result<pb::JoinResponse, ApiError> {
        Ok(pb::JoinResponse {
            cluster_id: CLUSTER.to_owned(),
            ..Default::default()
        })
    }

    async fn snapshot(
        &self,
        _request: pb::SnapshotRequest,
    ) -> Result<pb::SnapshotResponse, ApiError> {
        Ok(pb::SnapshotResponse::default())
    }
}

/// Signaled when the listener's task has ended.
pub(super) struct Serving(mpsc::Receiver<()>);

impl Serving {
    pub(super) fn wait_end(&self) {
        // A disconnect also means that the task ended, since it owned the sender.
        let timed_out = self.0.recv_timeout(TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout);
        assert!(!timed_out, "the listener goes on");
    }
}

pub(super) struct Node {
    pub(super) peers: Peers,
    pub(super) seen: Arc<Recorder>,
    pub(super) address: String,
    pub(super) serving: Serving,
    runtime: Option<Runtime>,
    identity: PeerIdentity,
    known: BTreeMap<i32, PeerInfo>,
}

impl Node {
    pub(super) fn identity(broker_id: i32) -> PeerIdentity {
        PeerIdentity {
            broker_id,
            rack: "r".to_owned(),
            directory: Uuid::from_u128(broker_id as u128),
            boot: 1,
            boot_id: 0,
            recovered_group_commit: 0,
            address: String::new(),
            listener: ([127, 0, 0, 1], 0).into(),
            version: VERSION_MAX,
        }
    }

    /// A broker that listens and belongs to no cluster.
    pub(super) fn prepare(broker_id: i32) -> Node {
        Node::open(Node::identity(broker_id), "127.0.0.1:0")
    }

    pub(super) fn start(broker_id: i32) -> Node {
        Node::start_as(Node::identity(broker_id))
    }

    pub(super) fn start_as(identity: PeerIdentity) -> Node {
        let node = Node::open(identity, "127.0.0.1:0");
        node.peers.set_cluster(CLUSTER);
        node
    }

    fn open(identity: PeerIdentity, address: &str) -> Node {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(3)
            .enable_all()
            .build()
            .unwrap();
        let seen = Arc::new(Recorder::default());
        *seen.identity.lock() = pb::PeerIdentity {
            broker_id: identity.broker_id,
            directory_id: identity.directory.as_bytes().to_vec().into(),
            version: "0.1.5".to_owned(),
            ..Default::default()
        };
        let (ended, serving) = mpsc::channel();
        let (peers, bound) = runtime.block_on(async {
            let lifecycle = Lifecycle::new();
            let opened = Listener::open(
                (address.parse().unwrap(), "listen.peer"),
                100,
                Duration::from_secs(10),
                Metrics::new().unwrap().connections("peer"),
                &lifecycle,
            );
            let (listener, bound) = opened.await.unwrap();
            let address = bound.to_string();
            let peers = Peers::new(
                PeerIdentity {
                    address,
                    ..identity.clone()
                },
                2,
                None,
            );
            peers.start(Arc::clone(&seen) as Arc<dyn PeerHandler>);
            let task = peers.serve(listener).unwrap();
            tokio::spawn(async move {
                let _ = task.await;
                let _ = ended.send(());
            });
            (peers, bound)
        });
        let address = bound.to_string();
        Node {
            peers,
            seen,
            address,
            serving: Serving(serving),
            runtime: Some(runtime),
            identity,
            known: BTreeMap::new(),
        }
    }

    pub(super) fn know(&mut self, brokers: &[(i32, &str)]) {
        let info = |address: &str| PeerInfo {
            address: address.to_owned(),
            rack: "r".to_owned(),
        };
        self.known = brokers.iter().map(|(id, a)| (*id, info(a))).collect();
        self.peers.set_known(self.known.clone());
    }

    /// Stops everything at once, like a process crash.
    pub(super) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(TIMEOUT);
        }
    }

    /// Restarts the broker at the same address.
    pub(super) fn restart(mut self) -> Node {
        self.kill();
        self.identity.boot += 1;
        let mut node = Node::open(self.identity.clone(), &self.address);
        node.peers.set_cluster(CLUSTER);
        node.known = self.known.clone();
        node.peers.set_known(node.known.clone());
        node
    }

    /// Restarts the broker with the newest protocol version.
    pub(super) fn upgrade(mut self) -> Node {
        self.identity.version = VERSION_MAX;
        self.restart()
    }

    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.as_ref().unwrap().block_on(work)
    }

    /// Polls until a link reaches the desired state, because not every state change emits an event.
    pub(super) fn wait_state<T>(&self, broker: i32, check: impl Fn(PeerState) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let state = self.peers.state(broker).unwrap();
            if let Some(found) = check(state.clone()) {
                return found;
            }
            assert!(Instant::now() < deadline, "{state:?}");
            std::thread::yield_now();
        }
    }

    pub(super) fn wait_connected(&self, broker: i32) {
        self.wait_state(broker, |state| (state.priority && state.bulk).then_some(()));
    }

    /// Waits until a reconnect attempt has failed on both the priority and the bulk connection.
    pub(super) fn wait_down(&self, broker: i32) {
        let links = self.peers.shared.links.load();
        let link = &links[&broker];
        let deadline = Instant::now() + TIMEOUT;
        let is_down = |line: &super::super::link::LinkConnection| {
            line.last_error
                .lock()
                .as_ref()
                .is_some_and(|error| error.message.contains("refused"))
        };
        while !(is_down(&link.priority) && is_down(&link.bulk)) {
            assert!(Instant::now() < deadline, "not down");
            std::thread::yield_now();
        }
    }

    pub(super) fn wait_rejected(&self, broker: i32) -> ApiError {
        self.wait_state(broker, |state| {
            state
                .last_error
                .filter(|e| e.reason != Some(Reason::PeerUnreachable))
        })
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.seen.stall(false);
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Brokers 1 and 2, connected both ways.
pub(super) fn pair() -> (Node, Node) {
    let (mut a, mut b) = (Node::start(1), Node::start(2));
    a.know(&[(2, &b.address)]);
    b.know(&[(1, &a.address)]);
    a.wait_connected(2);
    b.wait_connected(1);
    (a, b)
}
