//! Calls that another broker has to answer: it is handed its client's call, as it came, and who calls.
//!
//! - Changes of the metadata are made where they are led.
//! - What only a coordinator knows is asked there.
//! - Unary calls about records are made at the partition's leader. They are for scripts and by hand, and those follow no hint; a
//!   stream that reaches the wrong broker is refused and told where to go. A call goes on once: who does not lead any more says so.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;
use tokio::time::Instant;
use tonic::Code;

use super::{Call, Session};

/// How long a leader may take for a call that is handed on, beside what the call itself waits for.
pub(super) const LEADER_WAIT: Duration = Duration::from_secs(20);
/// How long a call waits for a controller; a client waits longer.
const CONTROLLER_WAIT: Duration = Duration::from_secs(5);
/// Between two looks for it; a change of what is known brings the next one sooner.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long a call waits for a coordinator; a client waits longer.
const COORDINATOR_WAIT: Duration = Duration::from_secs(5);
/// Between two looks for that one.
const COORDINATOR_EVERY: Duration = Duration::from_millis(20);
/// How long the coordinator may take for a call that was handed on.
const COORDINATOR_ANSWERS_WITHIN: Duration = Duration::from_secs(15);

/// What some calls are called between brokers beside their names: released brokers know them so.
const ALIASES: [(&str, &str); 2] = [
    ("internal.Console.Events", "ListEvents"),
    ("internal.Console.Produce", "ProduceOnce"),
];

/// The name of a call that another broker hands on.
pub(super) fn name_of(told: &str) -> &str {
    let known = ALIASES.iter().find(|(alias, _)| *alias == told);
    known.map_or(told, |(_, name)| name)
}

pub(super) fn decode<M: Message + Default>(payload: Bytes) -> Result<M, ApiError> {
    M::decode(payload).map_err(|error| ApiError::new(Reason::MalformedMessage, error.to_string()))
}

/// The broker that leads instead, as a refusal names it.
pub(super) fn leader_in(error: &ApiError) -> Option<i32> {
    let named = error.metadata.get("leader_id");
    let named = named.filter(|_| error.reason == Some(Reason::NotLeader));
    named?.parse().ok()
}

/// The broker that coordinates instead, as a refusal names it.
fn coordinator_in(error: &ApiError) -> Option<i32> {
    let named = error.metadata.get("coordinator_id");
    let named = named.filter(|_| error.reason == Some(Reason::NotCoordinator));
    named?.parse().ok()
}

/// Until when a call that begins now looks for its coordinator.
pub(super) fn coordinator_deadline() -> Instant {
    Instant::now() + COORDINATOR_WAIT
}

impl Session {
    /// A call, as another broker gets it.
    pub(super) fn handed_on<C: Call>(&self, request: &C) -> pb::ForwardRequest {
        pb::ForwardRequest {
            method: C::NAME.to_owned(),
            payload: request.encode_to_vec().into(),
            caller: Some(self.caller.told()),
        }
    }

    /// Hands a call on to the leader that a refusal names.
    ///
    /// # Errors
    /// Those of the call; the refusal when it is too large to be handed on, or that broker is not known. After `PEER_UNREACHABLE` and
    /// `TIMEOUT` the outcome is unknown.
    pub(super) async fn ask_leader<C: Call>(
        &self,
        (leader, refusal): (i32, &ApiError),
        request: &C,
        timeout: Duration,
    ) -> Result<C::Answer, ApiError> {
        let peers = self.core().cluster.peers().ok_or_else(|| refusal.clone())?;
        let answer = peers.ask_within(leader, self.handed_on(request), timeout);
        decode(
            answer
                .await
                .map_err(|error| match (error.reason, error.code) {
                    (Some(Reason::UnknownBroker), _) | (None, Code::OutOfRange) => refusal.clone(),
                    _ => error,
                })?,
        )
    }

    /// Has another broker answer what each answers for itself.
    ///
    /// # Errors
    /// Those of the call and of the transport.
    pub(super) async fn ask_broker<C: Call>(
        &self,
        broker: i32,
        request: &C,
        timeout: Duration,
    ) -> Result<C::Answer, ApiError> {
        let peers = self.core().cluster.peers().ok_or_else(|| {
            ApiError::new(Reason::UnknownBroker, "no other brokers are available")
        })?;
        let mut question = self.handed_on(request);
        if let Some((alias, _)) = ALIASES.iter().find(|(_, name)| *name == C::NAME) {
            question.method = (*alias).to_owned();
        }
        decode(peers.ask_within(broker, question, timeout).await?)
    }

    /// Hands a call on, and waits until its effect shows here too. While nobody leads the metadata it waits a little.
    ///
    /// # Errors
    /// Those of the call; `NO_LEADER`. After `PEER_UNREACHABLE` and `TIMEOUT` the outcome is unknown.
    pub(super) async fn ask_controller<C: Call>(&self, request: &C) -> Result<C::Answer, ApiError> {
        let core = self.core();
        let deadline = Instant::now() + CONTROLLER_WAIT;
        let mut changes = core.cluster.changes();
        loop {
            let error = match core.at_controller(self.handed_on(request)).await {
                Ok(payload) => return decode(payload),
                Err(error) => error,
            };
            // Only these say for certain that nothing was done.
            let again = matches!(error.reason, Some(Reason::NotLeader | Reason::NoLeader));
            if !again || core.metadata.is_controller() {
                return Err(error);
            }
            let _ = tokio::time::timeout(LOOK_EVERY, changes.changed()).await;
            if Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    /// Makes a call at its coordinator. `here` makes it on this broker, and refuses it with `NOT_COORDINATOR` where that is another one.
    ///
    /// # Errors
    /// Those of the call; `NO_COORDINATOR` when there is none for long. After `PEER_UNREACHABLE` and `TIMEOUT` the outcome is unknown.
    pub(super) async fn at_coordinator<C: Call>(
        &self,
        request: &C,
        here: impl AsyncFn(&Session, &C) -> Result<C::Answer, ApiError>,
    ) -> Result<C::Answer, ApiError> {
        let deadline = coordinator_deadline();
        loop {
            let answer = here(self, request).await;
            if let Some(answer) = self.or_coordinator(request, answer, deadline).await {
                return answer;
            }
        }
    }

    /// What comes of an answer that was made here: the other broker's, if that coordinates. `None`: it is to be made again.
    pub(super) async fn or_coordinator<C: Call>(
        &self,
        request: &C,
        mut answer: Result<C::Answer, ApiError>,
        deadline: Instant,
    ) -> Option<Result<C::Answer, ApiError>> {
        let elsewhere = answer.as_ref().err().and_then(coordinator_in);
        if let Some(broker) = elsewhere.filter(|_| !self.is_of_peer()) {
            answer = self.ask_coordinator(broker, request).await;
        }
        let reason = answer.as_ref().err().and_then(|error| error.reason);
        // Only these say for certain that nothing was done.
        let again = matches!(reason, Some(Reason::NotCoordinator | Reason::NoCoordinator));
        if !again || self.is_of_peer() || Instant::now() >= deadline {
            return Some(answer);
        }
        tokio::time::sleep(COORDINATOR_EVERY).await;
        None
    }

    /// Has another broker answer for what it coordinates.
    pub(super) async fn ask_coordinator<C: Call>(
        &self,
        broker: i32,
        request: &C,
    ) -> Result<C::Answer, ApiError> {
        let peers = self.core().cluster.peers();
        let peers = peers.ok_or_else(|| {
            ApiError::new(Reason::NoCoordinator, "no other brokers are available")
        })?;
        let answer = peers.ask_within(broker, self.handed_on(request), COORDINATOR_ANSWERS_WITHIN);
        decode(answer.await?)
    }
}
