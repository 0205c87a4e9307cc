//! Locates coordinators and sends requests to local ones.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use timberline_proto::error::{ApiError, Reason};
use timberline_state::machine::StateMachine;
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

use super::MachineTopic;
use crate::core::Core;

/// Capacity of a coordinator's inbox. Senders wait while it is full.
const INBOX_MAX: usize = 8192;
/// How long a call waits for room in an inbox.
const ROOM_WAIT: Duration = Duration::from_secs(1);
/// The retry delay suggested while there is no coordinator.
const RETRY_WITHOUT: Duration = Duration::from_millis(20);

/// A state machine that serves requests.
pub(crate) trait Coordinator: StateMachine<Input: Send> + 'static {
    type Answer: Send;
    /// The destination of an input's result. The default discards it.
    type Reply: From<oneshot::Sender<Self::Answer>> + Default + Send;
    /// The coordinated entity's name in error messages.
    const OF: &'static str;
}

/// An input and its reply channel.
pub(crate) struct Ask<M: Coordinator> {
    pub(crate) input: M::Input,
    pub(crate) reply: M::Reply,
}

/// A handle to a local coordinator.
pub(crate) struct Handle<M: Coordinator> {
    inbox: mpsc::Sender<Ask<M>>,
    pub(crate) term: u64,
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
    pub(crate) fn new(term: u64) -> (Handle<M>, mpsc::Receiver<Ask<M>>) {
        let (inbox, asks) = mpsc::channel(INBOX_MAX);
        (Handle { inbox, term }, asks)
    }

    /// # Errors
    /// `NO_COORDINATOR` if the coordinator has stepped down, `OVERLOADED` if its inbox stays full.
    pub(crate) async fn send(&self, ask: Ask<M>) -> Result<(), ApiError> {
        let sent = self.inbox.send_timeout(ask, ROOM_WAIT).await;
        sent.map_err(|error| match error {
            mpsc::error::SendTimeoutError::Closed(_) => moving::<M>(),
            mpsc::error::SendTimeoutError::Timeout(_) => {
                let why = format!("{}'s coordinator is overloaded", M::OF);
                ApiError::new(Reason::Overloaded, why).with_retry_after(ROOM_WAIT)
            }
        })
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// See [`Handle::send`]. `TIMEOUT` means that the coordinator stepped down and the outcome is
    /// unknown.
    pub(crate) async fn call(
        &self,
        input: impl FnOnce(u64) -> M::Input,
    ) -> Result<M::Answer, ApiError> {
        self.queue(input).await?.answer().await
    }

    /// Queues a request. Requests are applied in queue order.
    ///
    /// # Errors
    /// See [`Handle::send`].
    pub(crate) async fn queue(
        &self,
        input: impl FnOnce(u64) -> M::Input,
    ) -> Result<Queued<M>, ApiError> {
        let (reply, answer) = oneshot::channel();
        let input = input(fresh_id());
        let reply = reply.into();
        self.send(Ask { input, reply }).await?;
        Ok(Queued(answer))
    }

    /// Sends an input that needs no reply, waiting indefinitely for inbox space. Returns false if
    /// the coordinator has stopped.
    pub(crate) async fn tell(&self, input: M::Input) -> bool {
        let reply = M::Reply::default();
        self.inbox.send(Ask { input, reply }).await.is_ok()
    }

    /// Like [`Handle::tell`], for callers that cannot wait.
    pub(crate) fn tell_later(&self, input: M::Input) {
        let reply = M::Reply::default();
        let refused = self.inbox.try_send(Ask { input, reply });
        if let Err(mpsc::error::TrySendError::Full(ask)) = refused
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let inbox = self.inbox.clone();
            runtime.spawn(async move {
                let _ = inbox.send(ask).await;
            });
        }
    }

    pub(crate) fn has_gone(&self) -> bool {
        self.inbox.is_closed()
    }
}

/// A call in a coordinator's inbox.
pub(crate) struct Queued<M: Coordinator>(oneshot::Receiver<M::Answer>);

impl<M: Coordinator> Queued<M> {
    /// # Errors
    /// `TIMEOUT`: the coordinator stepped down meanwhile, and the outcome is unknown.
    pub(crate) async fn answer(self) -> Result<M::Answer, ApiError> {
        self.0.await.map_err(|_| {
            let why = "coordinator moved before it could respond; the outcome is unknown";
            ApiError::new(Reason::Timeout, format!("{}'s {why}", M::OF))
        })
    }
}

/// A unique ID for a link or call.
pub(crate) fn fresh_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The error returned while a coordinator is moving or replaying its log.
pub(crate) fn moving<M: Coordinator>() -> ApiError {
    let why = format!("{}'s coordinator is changing", M::OF);
    ApiError::new(Reason::NoCoordinator, why).with_retry_after(RETRY_WITHOUT)
}

/// A coordinator's location.
pub(crate) enum Location<M: Coordinator> {
    Here(Handle<M>),
    Elsewhere(OtherBroker),
}

/// A remote coordinator's broker and term.
pub(crate) struct OtherBroker {
    pub(crate) id: i32,
    /// The broker's gRPC address.
    pub(crate) address: String,
    pub(crate) term: u64,
}

impl<M: Coordinator> Location<M> {
    /// Returns the coordinator if it is local.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, with the coordinator's address.
    pub(crate) fn here(self) -> Result<Handle<M>, ApiError> {
        match self {
            Location::Here(handle) => Ok(handle),
            Location::Elsewhere(broker) => Err(broker.refusal::<M>()),
        }
    }
}

impl OtherBroker {
    /// A `NOT_COORDINATOR` error that redirects to this broker.
    pub(crate) fn refusal<M: Coordinator>(&self) -> ApiError {
        let why = format!("{} is coordinated by broker {}", M::OF, self.id);
        ApiError::new(Reason::NotCoordinator, why)
            .with("coordinator_id", self.id)
            .with("coordinator_address", &self.address)
            .with("coordinator_epoch", self.term)
    }
}

/// The local coordinators of one kind, by partition.
pub(crate) struct Running<M: Coordinator> {
    handles: Arc<Mutex<HashMap<i32, Handle<M>>>>,
    /// Partitions whose coordinator cannot start, with the error.
    unreadable: Mutex<BTreeMap<i32, String>>,
}

impl<M: Coordinator> Default for Running<M> {
    fn default() -> Running<M> {
        Running {
            handles: Arc::default(),
            unreadable: Mutex::default(),
        }
    }
}

impl<M: Coordinator> Running<M> {
    /// Registers a coordinator until the returned guard is dropped.
    pub(crate) fn enter(&self, number: i32, handle: &Handle<M>) -> Entered<M> {
        self.handles.lock().insert(number, handle.clone());
        Entered {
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
    pub(crate) fn unreadable(&self) -> BTreeMap<i32, String> {
        self.unreadable.lock().clone()
    }

    pub(crate) fn at(&self, number: i32) -> Option<Handle<M>> {
        self.handles.lock().get(&number).cloned()
    }

    pub(crate) fn all(&self) -> Vec<(i32, Handle<M>)> {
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
        core: &Core,
        topic: Uuid,
        number: i32,
    ) -> Result<Location<M>, ApiError> {
        if let Some(handle) = self.at(number) {
            return Ok(Location::Here(handle));
        }
        if let Some(error) = self.unreadable.lock().get(&number) {
            return Err(ApiError::new(Reason::NoCoordinator, error.clone()));
        }
        let leader = core.cluster.leader_of(topic, number);
        let leader = leader.filter(|(_, broker)| *broker != core.cluster.me());
        let Some((term, id)) = leader else {
            return Err(core.poisoned_first(moving::<M>()));
        };
        let address = core.cluster.brokers().get(&id).map(|one| one.grpc.clone());
        Ok(Location::Elsewhere(OtherBroker {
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
        core: &Core,
        (topic, count): (Uuid, i32),
        key: &str,
    ) -> Result<Location<M>, ApiError> {
        self.locate(core, topic, MachineTopic::partition_of(key, count))
    }
}

/// Unregisters a coordinator on drop.
pub(crate) struct Entered<M: Coordinator> {
    all: Arc<Mutex<HashMap<i32, Handle<M>>>>,
    number: i32,
    term: u64,
}

impl<M: Coordinator> Drop for Entered<M> {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        // A successor with a later term may already be registered.
        if all
            .get(&self.number)
            .is_some_and(|one| one.term == self.term)
        {
            all.remove(&self.number);
        }
    }
}
