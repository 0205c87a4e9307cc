//! Locates coordinators and sends requests to local ones.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use timberline_base::api_errors::prefer_storage_error;
use timberline_proto::detail;
use timberline_proto::error::{ApiError, Reason};
use timberline_replication::leadership::Topology;
use timberline_runtime::sync::Mutex;
use timberline_state::machine::StateMachine;
use timberline_storage::Store;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use uuid::Uuid;

use super::StateMachineTopic;

/// Capacity of a coordinator's inbox. Senders wait while it is full.
const INBOX_MAX: usize = 8192;
/// How long a call waits for room in an inbox.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts while there is no coordinator.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long the health report shows a panic.
const PANIC_REPORT_TIME: Duration = Duration::from_mins(10);

/// A state machine that serves requests.
pub trait Coordinator: StateMachine<Input: Send> + 'static {
    type Response: Send;
    /// The destination of an input's result. The default discards it.
    type Reply: From<oneshot::Sender<Self::Response>> + Default + Send;
    /// The coordinated entity's name in error messages.
    const ENTITY_NAME: &'static str;
}

/// An input and its reply channel.
pub struct Envelope<M: Coordinator> {
    pub input: M::Input,
    pub reply: M::Reply,
}

/// A handle to a local coordinator.
pub struct Handle<M: Coordinator> {
    inbox: mpsc::Sender<Envelope<M>>,
    pub term: u64,
}

impl<M: Coordinator> Clone for Handle<M> {
    fn clone(&self) -> Handle<M> {
        Handle {
            inbox: self.inbox.clone(),
            term: self.term,
        }
    }
}

impl<M: Coordinator> Handle<M> {
    pub fn new(term: u64) -> (Handle<M>, mpsc::Receiver<Envelope<M>>) {
        let (inbox, envelopes) = mpsc::channel(INBOX_MAX);
        (Handle { inbox, term }, envelopes)
    }

    /// # Errors
    /// `NO_COORDINATOR` if the coordinator has stepped down, `OVERLOADED` if its inbox stays full.
    pub async fn send(&self, envelope: Envelope<M>) -> Result<(), ApiError> {
        let Err(rejected) = self.inbox.try_send(envelope) else {
            return Ok(());
        };
        let sent = Box::pin(self.inbox.send_timeout(rejected.into_inner(), SEND_TIMEOUT)).await;
        sent.map_err(|error| match error {
            mpsc::error::SendTimeoutError::Closed(_) => moving::<M>(),
            mpsc::error::SendTimeoutError::Timeout(_) => {
                let message = format!("{}'s coordinator is overloaded", M::ENTITY_NAME);
                ApiError::new(Reason::Overloaded, message).with_retry_after(SEND_TIMEOUT)
            }
        })
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// See [`Handle::send`]. `TIMEOUT` means that the coordinator stepped down and the outcome is
    /// unknown.
    pub async fn call(&self, input: impl FnOnce(u64) -> M::Input) -> Result<M::Response, ApiError> {
        self.queue(input).await?.response().await
    }

    /// Queues a request. Requests are applied in queue order.
    ///
    /// # Errors
    /// See [`Handle::send`].
    pub async fn queue(&self, input: impl FnOnce(u64) -> M::Input) -> Result<Queued<M>, ApiError> {
        let (reply, response) = oneshot::channel();
        let input = input(fresh_id());
        let reply = reply.into();
        self.send(Envelope { input, reply }).await?;
        Ok(Queued(response))
    }

    /// Sends an input that needs no reply, waiting indefinitely for inbox space. Returns false if
    /// the coordinator has stopped.
    pub async fn notify(&self, input: M::Input) -> bool {
        let reply = M::Reply::default();
        self.inbox.send(Envelope { input, reply }).await.is_ok()
    }

    /// Like [`Handle::notify`], for callers that cannot wait.
    pub fn notify_later(&self, input: M::Input) {
        let reply = M::Reply::default();
        let rejected = self.inbox.try_send(Envelope { input, reply });
        if let Err(mpsc::error::TrySendError::Full(envelope)) = rejected
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let inbox = self.inbox.clone();
            runtime.spawn(async move {
                let _ = inbox.send(envelope).await;
            });
        }
    }

    pub fn is_closed(&self) -> bool {
        self.inbox.is_closed()
    }
}

/// A call in a coordinator's inbox.
pub struct Queued<M: Coordinator>(oneshot::Receiver<M::Response>);

impl<M: Coordinator> Queued<M> {
    /// # Errors
    /// `TIMEOUT`: the coordinator stepped down meanwhile, and the outcome is unknown.
    pub async fn response(self) -> Result<M::Response, ApiError> {
        self.0.await.map_err(|_| {
            let message = "coordinator moved before it could respond; the outcome is unknown";
            ApiError::new(Reason::Timeout, format!("{}'s {message}", M::ENTITY_NAME))
        })
    }
}

/// Returns a unique ID for a member connection or a call.
pub fn fresh_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The error returned while a coordinator is moving or replaying its log.
pub fn moving<M: Coordinator>() -> ApiError {
    let message = format!("{}'s coordinator is changing", M::ENTITY_NAME);
    ApiError::new(Reason::NoCoordinator, message).with_retry_after(RETRY_DELAY)
}

/// A call's wait for a coordinator that is being elected or is moving.
pub struct Wait(Instant);

impl Wait {
    /// Clients wait longer than this.
    pub fn of_client() -> Wait {
        Wait::of(Duration::from_secs(5))
    }

    pub fn of(limit: Duration) -> Wait {
        Wait(Instant::now() + limit)
    }

    /// Returns whether to repeat a call that ended like this, and pauses if so.
    pub async fn retries(&self, error: Option<&ApiError>) -> bool {
        // Only these errors guarantee that the call had no effect.
        let reason = error.and_then(|error| error.reason);
        let retries = matches!(reason, Some(Reason::NotCoordinator | Reason::NoCoordinator))
            && Instant::now() < self.0;
        if retries {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        retries
    }
}

/// A coordinator's location.
pub enum Location<M: Coordinator> {
    Local(Handle<M>),
    Remote(OtherBroker),
}

/// A remote coordinator's broker and term.
pub struct OtherBroker {
    pub id: i32,
    /// The broker's gRPC address.
    pub address: String,
    pub term: u64,
}

impl<M: Coordinator> Location<M> {
    /// Returns the coordinator if it is local.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, with the coordinator's address.
    pub fn require_local(self) -> Result<Handle<M>, ApiError> {
        match self {
            Location::Local(handle) => Ok(handle),
            Location::Remote(broker) => Err(broker.redirect::<M>()),
        }
    }
}

impl OtherBroker {
    /// A `NOT_COORDINATOR` error that redirects to this broker.
    pub fn redirect<M: Coordinator>(&self) -> ApiError {
        let message = format!("{} is coordinated by broker {}", M::ENTITY_NAME, self.id);
        ApiError::new(Reason::NotCoordinator, message)
            .with_detail(detail::COORDINATOR_ID, self.id)
            .with("coordinator_address", &self.address)
            .with("coordinator_epoch", self.term)
    }
}

/// The local coordinators of one kind, by partition.
pub struct Running<M: Coordinator> {
    handles: Arc<Mutex<HashMap<i32, Handle<M>>>>,
    /// Partitions whose coordinator cannot start, with the error.
    unreadable: Mutex<BTreeMap<i32, String>>,
    last_panic: Mutex<Option<(Instant, (i32, String))>>,
}

impl<M: Coordinator> Default for Running<M> {
    fn default() -> Running<M> {
        Running {
            handles: Arc::default(),
            unreadable: Mutex::default(),
            last_panic: Mutex::default(),
        }
    }
}

impl<M: Coordinator> Running<M> {
    /// Registers a coordinator until the returned guard is dropped.
    pub fn register(&self, number: i32, handle: &Handle<M>) -> Registration<M> {
        self.handles.lock().insert(number, handle.clone());
        Registration {
            all: Arc::clone(&self.handles),
            number,
            term: handle.term,
        }
    }

    pub(super) fn set_unreadable(&self, number: i32, error: Option<String>) {
        match error {
            Some(error) => self.unreadable.lock().insert(number, error),
            None => self.unreadable.lock().remove(&number),
        };
    }

    /// Partitions led by this broker whose log cannot be read, with the error.
    pub fn unreadable(&self) -> BTreeMap<i32, String> {
        self.unreadable.lock().clone()
    }

    pub(super) fn record_panic(&self, number: i32, message: String) {
        *self.last_panic.lock() = Some((Instant::now(), (number, message)));
    }

    /// A partition whose coordinator cannot start or has recently panicked, with the error.
    pub(super) fn failure(&self) -> Option<(i32, String)> {
        let panic = self.last_panic.lock().clone();
        let panic = panic.filter(|(at, _)| at.elapsed() < PANIC_REPORT_TIME);
        self.unreadable()
            .pop_first()
            .or(panic.map(|(_, panic)| panic))
    }

    pub fn at(&self, number: i32) -> Option<Handle<M>> {
        self.handles.lock().get(&number).cloned()
    }

    pub fn all(&self) -> Vec<(i32, Handle<M>)> {
        let all = self.handles.lock();
        let all = all.iter();
        all.map(|(number, handle)| (*number, handle.clone()))
            .collect()
    }

    /// Locates the coordinator for a partition of the internal topic.
    ///
    /// # Errors
    /// `NO_COORDINATOR` while the partition has no coordinator.
    pub(crate) fn locate(
        &self,
        store: &Store,
        topology: &Topology,
        topic: Uuid,
        number: i32,
    ) -> Result<Location<M>, ApiError> {
        if let Some(handle) = self.at(number).filter(|_| !topology.is_withdrawn()) {
            return Ok(Location::Local(handle));
        }
        if let Some(error) = self.unreadable.lock().get(&number) {
            return Err(ApiError::new(Reason::NoCoordinator, error.clone()));
        }
        let leader = topology.leader_of(topic, number);
        let leader = leader.filter(|(_, broker)| *broker != topology.me());
        let Some((term, id)) = leader else {
            return Err(prefer_storage_error(store, moving::<M>()));
        };
        let address = topology.brokers().get(&id).map(|entry| entry.grpc.clone());
        Ok(Location::Remote(OtherBroker {
            id,
            address: address.unwrap_or_default(),
            term,
        }))
    }

    /// As [`Running::locate`], for a key.
    ///
    /// # Errors
    /// As [`Running::locate`].
    pub(crate) fn locate_key(
        &self,
        store: &Store,
        topology: &Topology,
        (topic, count): (Uuid, i32),
        key: &str,
    ) -> Result<Location<M>, ApiError> {
        self.locate(
            store,
            topology,
            topic,
            StateMachineTopic::partition_of(key, count),
        )
    }
}

/// Unregisters a coordinator on drop.
pub struct Registration<M: Coordinator> {
    all: Arc<Mutex<HashMap<i32, Handle<M>>>>,
    number: i32,
    term: u64,
}

impl<M: Coordinator> Drop for Registration<M> {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        // A successor with a later term may already be registered.
        if all
            .get(&self.number)
            .is_some_and(|entry| entry.term == self.term)
        {
            all.remove(&self.number);
        }
    }
}
