//! The one way into a broker, whatever protocol a caller speaks.
//!
//! ```text
//!  grpc ──┐                 ┌─ call      any question with one answer: `calls` has them all in one table
//! kafka ──┤                 ├─ produce   a batch for a partition that is led here; its answer comes later
//!  http ──┼─► Session ──────┼─ read      a place in a partition, from which to read on
//!  peer ──┘   allow, count  ├─ join      a member of a consumer group
//!                           ├─ watch     the metadata, again whenever they change
//!                           └─ overview  the cluster as this broker sees it, for the console
//! ```
//!
//! - `caller`: who calls. `transactions`: what is written together or not at all. `login`: how it shows that. `access`: who may do what, asked here and nowhere else. `certain`: what may be denied. `hand_on`: calls that another broker has
//!   to answer. `places`: where things are, from memory. `calls`: the calls themselves.
//!
//! **Invariants.** Nobody gets past [`Session::allow`]: a front has no other way to a log, a group or the metadata. What a [`Node`] tells of its
//! own broker (metrics, replicas, configuration) the HTTP front sends itself, after asking the session. A call that one broker hands to
//! another carries its caller, and is handed on once.

mod access;
mod caller;
pub(crate) mod calls;
mod certain;
mod classic;
mod hand_on;
mod hello;
mod login;
mod member;
mod overview;
mod places;
mod produce;
mod reader;
mod transactions;
mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use prost::Message;
use timberline_proto::error::ApiError;
use tonic::Code;

use crate::config::BrokerConfig;
use crate::connected::{self, ConnectedClient, CountedConnection};
use crate::core::Core;
use crate::lifecycle::{Active, Phase};
use crate::node::Node;
use crate::refusals;

pub use access::{Operation, Resource};
pub use caller::{Caller, Via};
pub use calls::groups::commit::QueuedCommit;
pub use certain::Doubt;
pub use login::Asked;
pub use member::{Member, Said};
pub use overview::Overview;
pub use places::EpochEnd;
pub use produce::{AnswerTo, Sending};
pub use reader::{Cold, Isolation, Next, Reader, Reading};
pub use timberline_state::access::Flow;
pub use transactions::{Epochs, ProducerIdentity, TransactionEnd};
pub use watch::Watch;

/// Who has not logged in, as limits name it: so does Kafka.
const ANONYMOUS: &str = "ANONYMOUS";

/// A question with one answer. Its messages are those of the API for clients; other protocols translate into them.
pub trait Call: Message + Default + Clone + 'static {
    /// What it is answered with.
    type Answer: Message + Default;
    /// In metrics, and between brokers.
    const NAME: &'static str;
    /// It is answered where the metadata are led.
    const IS_LED: bool;

    /// What its caller must be allowed. What it says of single topics is asked when it comes to them.
    fn needs(&self) -> (Operation, Resource<'_>);

    /// Answers it here.
    fn answer(
        self,
        session: &Session,
    ) -> impl Future<Output = Result<Self::Answer, ApiError>> + Send;

    /// As [`Session::call`]. Boxed where the call is known: the crates that make calls need not compile how each is answered.
    fn call_boxed(self, session: &Session) -> BoxFuture<'_, Result<Self::Answer, ApiError>>;
}

/// What one caller may do with this broker.
#[derive(Clone)]
pub struct Session {
    node: Arc<Node>,
    caller: Arc<Caller>,
}

impl Session {
    /// For what this caller wants of the broker.
    pub fn new(node: &Arc<Node>, caller: Caller) -> Session {
        Session {
            node: Arc::clone(node),
            caller: Arc::new(caller),
        }
    }

    fn core(&self) -> &Arc<Core> {
        &self.node.core
    }

    fn is_of_client(&self) -> bool {
        self.caller.via == Via::Client
    }

    fn is_of_peer(&self) -> bool {
        self.caller.via == Via::Peer
    }

    /// What the caller calls itself, for logs and the audit trail. Only what it says first counts.
    pub fn name_caller(&self, name: &str) {
        let name = || connected::shown(name);
        self.caller.name.get_or_init(name);
    }

    /// Counts a connection of Kafka's protocol for those who ask who is there, until the guard is dropped.
    pub fn count_client(&self, client: ConnectedClient) -> CountedConnection {
        self.core().connected.count(client)
    }

    /// Whether a client that calls itself so is connected by Kafka's protocol.
    pub fn has_client(&self, client_id: &str) -> bool {
        self.core().connected.has(client_id)
    }

    /// Counts what the caller takes against its limit. How long it has to wait before more of the same.
    pub fn pace(&self, flow: Flow, client_id: &str, amount: usize) -> Duration {
        let core = self.core();
        let rights = core.metadata.rights();
        let user = self.caller.user();
        let user = user.as_ref().map_or(ANONYMOUS, |user| &*user.name);
        let who = (user, client_id);
        core.access.paces.take(rights.access(), who, flow, amount)
    }

    /// The largest fetch response under the caller's quota: the bytes that it allows in a second.
    pub fn fetch_bytes_max(&self, client_id: &str) -> usize {
        let rights = self.core().metadata.rights();
        let quotas = &rights.access().quotas;
        if quotas.is_empty() {
            return usize::MAX;
        }
        let user = self.caller.user();
        let user = user.as_ref().map_or(ANONYMOUS, |user| &*user.name);
        let quota = timberline_state::access::limit(quotas, user, client_id, Flow::Consume);
        quota.map_or(usize::MAX, |(_, rate)| rate.max(1) as usize)
    }

    /// Waits until the caller owes nothing for what it took before. A call that is given up costs it nothing.
    pub async fn settle(&self, flow: Flow, client_id: &str) {
        while !self.is_of_peer() {
            let owed = self.pace(flow, client_id, 0);
            if owed.is_zero() {
                return;
            }
            tokio::time::sleep(owed).await;
        }
    }

    /// Counts a call or a stream that begins, until the guard is dropped: a broker that stops waits for them.
    ///
    /// # Errors
    /// `DRAINING` when none may begin any more.
    pub fn begin(&self) -> Result<Active, ApiError> {
        let lifecycle = &self.core().lifecycle;
        if lifecycle.phase() >= Phase::Draining {
            return Err(refusals::draining());
        }
        Ok(lifecycle.active())
    }

    /// Any question with one answer, wherever it must be answered.
    ///
    /// # Errors
    /// Those of the call, and of the way to who answers it.
    pub fn call<C: Call>(&self, request: C) -> BoxFuture<'_, Result<C::Answer, ApiError>> {
        request.call_boxed(self)
    }

    async fn call_unboxed<C: Call>(&self, request: C) -> Result<C::Answer, ApiError> {
        let started = Instant::now();
        let change = self.change_of(&request);
        self.count_request(&request);
        let result = self.perform(request).await;
        self.count_answer::<C>(&result, started);
        if let Some(change) = change {
            self.note_change(change, result.as_ref().err());
        }
        result.inspect_err(|error| tracing::debug!(api = C::NAME, %error, "refused"))
    }

    fn count_request(&self, request: &impl Call) {
        if self.is_of_client() {
            self.count_bytes(request.encoded_len(), 0);
        }
    }

    fn count_answer<C: Call>(&self, result: &Result<C::Answer, ApiError>, started: Instant) {
        if !self.is_of_client() {
            return;
        }
        let code = result
            .as_ref()
            .map_or_else(|error| error.code, |_| Code::Ok);
        self.core()
            .metrics
            .answered(C::NAME, code, started.elapsed());
        if let Ok(answer) = result {
            self.count_bytes(0, answer.encoded_len());
        }
    }

    async fn perform<C: Call>(&self, request: C) -> Result<C::Answer, ApiError> {
        let _active = self.begin()?;
        let (operation, resource) = request.needs();
        self.allow(operation, resource)?;
        // What another broker hands on has nowhere else to go, and a controller can commit without its own disk.
        if C::IS_LED && !self.is_of_peer() {
            let follows = self.core().check_follows();
            follows.map_err(|error| self.core().poisoned_first(error))?;
        }
        if C::IS_LED && !self.is_of_peer() && !self.core().metadata.is_controller() {
            return self.ask_controller(&request).await;
        }
        match request.clone().answer(self).await {
            // Final only on metadata that are confirmed. Nothing was done.
            Err(error) if certain::denies(&error) => match self.core().certain().await {
                Ok(()) => request.answer(self).await,
                Err(unsure) => Err(unsure),
            },
            answered => answered,
        }
    }

    /// Ends when the broker begins to stop: streams say goodbye then.
    pub fn draining(&self) -> impl Future<Output = ()> + Send + 'static {
        self.core().lifecycle.reached(Phase::Draining)
    }

    /// A produce stream was not read for so long, because it has as much unacknowledged as it may.
    pub fn count_held(&self, span: Duration) {
        self.core().metrics.throttled_produce(span);
    }

    /// A batch of a stream was refused before it came to a partition.
    pub fn count_refusal(&self, error: &ApiError) {
        self.core().metrics.committed(error.code, Duration::ZERO);
    }

    /// What this broker was told.
    pub fn config(&self) -> &BrokerConfig {
        &self.core().config
    }

    /// Bytes of a stream's messages.
    pub fn count_bytes(&self, request: usize, response: usize) {
        let metrics = &self.core().metrics;
        metrics.request_bytes.inc_by(request as u64);
        metrics.response_bytes.inc_by(response as u64);
    }
}

/// Runs work that blocks off the network's threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| refusals::gone())
}
