//! Forwards a call, with its caller's identity, to the broker that must serve it.
//!
//! - Metadata changes go to the controller.
//! - Group and transaction calls go to the coordinator.
//! - Unary record calls go to the partition's leader, because scripts do not follow redirects.
//!   Streams are redirected instead.
//!
//! A call is forwarded only once. A receiver that no longer leads returns an error.
//! Without forwarding, every client and script would have to follow the controller.

use std::time::Duration;

use bytes::Bytes;
use timberline_coordinators::coordinator::Wait;
use timberline_peer::calls::Payload;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::{detail, internal as pb};
use tokio::time::Instant;
use tonic::Code;

use super::{Call, Session};

/// Timeout for a call forwarded to a leader, in addition to the call's own wait.
pub(super) const LEADER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a call waits for a controller; a client waits longer.
const CONTROLLER_WAIT: Duration = Duration::from_secs(5);
/// Interval between attempts to reach the controller. A cluster change triggers one sooner.
const CONTROLLER_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a call forwarded to a coordinator.
const COORDINATOR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Names under which brokers of release 0.1.5 forward the console's calls. They accept both names.
const ALIASES: [(&str, &str); 2] = [
    ("internal.Console.Events", "ListEvents"),
    ("internal.Console.Produce", "ProduceOnce"),
];

/// Resolves a forwarded call's alias.
pub(super) fn name_of(method: &str) -> &str {
    let known = ALIASES.iter().find(|(alias, _)| *alias == method);
    known.map_or(method, |(_, name)| name)
}

/// The leader named in a `NOT_LEADER` error.
pub(super) fn leader_in(error: &ApiError) -> Option<i32> {
    error
        .detail(detail::LEADER_ID)
        .filter(|_| error.reason == Some(Reason::NotLeader))
}

/// The coordinator named in a `NOT_COORDINATOR` error.
fn coordinator_in(error: &ApiError) -> Option<i32> {
    error
        .detail(detail::COORDINATOR_ID)
        .filter(|_| error.reason == Some(Reason::NotCoordinator))
}

impl Session {
    /// Wraps a call for forwarding.
    pub(super) fn forward_request<C: Call>(&self, request: &C) -> pb::ForwardRequest {
        pb::ForwardRequest {
            method: C::NAME.to_owned(),
            payload: request.encode_to_vec().into(),
            caller: Some(self.caller.to_proto()),
        }
    }

    /// Forwards a call to the leader named in a `NOT_LEADER` error.
    ///
    /// # Errors
    /// Any error from the call, `MESSAGE_TOO_LARGE` with the leader's address, or the original error
    /// if the response is too large to forward or the leader is unknown. After `PEER_UNREACHABLE` or `TIMEOUT`, the outcome is unknown.
    pub(super) async fn forward_to_leader<C: Call>(
        &self,
        (leader, redirect): (i32, &ApiError),
        request: &C,
        timeout: Duration,
    ) -> Result<C::Response, ApiError> {
        let peers = self.node.topology.peers().ok_or_else(|| redirect.clone())?;
        let response = peers.request_within(leader, self.forward_request(request), timeout);
        Payload::from_bytes(
            response
                .await
                .map_err(|error| match (error.reason, error.code) {
                    (Some(Reason::UnknownBroker), _) | (None, Code::OutOfRange) => redirect.clone(),
                    (Some(Reason::MessageTooLarge), _) => ApiError {
                        metadata: redirect.metadata.clone(),
                        ..error
                    },
                    _ => error,
                })?,
        )
    }

    /// Forwards a broker-specific call to that broker.
    ///
    /// # Errors
    /// Any error from the call or the transport.
    pub(super) async fn forward_to_broker<C: Call>(
        &self,
        broker: i32,
        request: &C,
        timeout: Duration,
    ) -> Result<C::Response, ApiError> {
        let peers = self.node.topology.peers().ok_or_else(|| {
            ApiError::new(Reason::UnknownBroker, "no other brokers are available")
        })?;
        let forwarded = self.forward_request(request);
        Payload::from_bytes(peers.request_within(broker, forwarded, timeout).await?)
    }

    /// Forwards a call to the controller and waits until its effect is visible locally. Retries
    /// briefly if there is no controller.
    ///
    /// # Errors
    /// `NO_LEADER` or any error from the call. After `PEER_UNREACHABLE` or `TIMEOUT`, the outcome
    /// is unknown.
    pub(super) async fn forward_to_controller(
        &self,
        request: pb::ForwardRequest,
    ) -> Result<Bytes, ApiError> {
        let node = &self.node;
        let deadline = Instant::now() + CONTROLLER_WAIT;
        let mut changes = node.topology.changes();
        loop {
            let error = match node.controller.forward(request.clone()).await {
                Ok(payload) => return Ok(payload),
                Err(error) => error,
            };
            // Only these errors guarantee that the call had no effect.
            let retry = matches!(error.reason, Some(Reason::NotLeader | Reason::NoLeader));
            if !retry || node.metadata.is_controller() {
                return Err(error);
            }
            let _ = tokio::time::timeout(CONTROLLER_RETRY_INTERVAL, changes.changed()).await;
            if Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    /// Runs a call at its coordinator. The closure runs the call locally, or fails with
    /// `NOT_COORDINATOR`.
    ///
    /// # Errors
    /// Any error from the call, or `NO_COORDINATOR` after the deadline. After `PEER_UNREACHABLE` or
    /// `TIMEOUT`, the outcome is unknown.
    pub(super) async fn at_coordinator<C: Call>(
        &self,
        request: &C,
        run_locally: impl AsyncFn(&Session, &C) -> Result<C::Response, ApiError>,
    ) -> Result<C::Response, ApiError> {
        let wait = Wait::of_client();
        loop {
            let response = run_locally(self, request).await;
            if let Some(response) = self.forward_if_redirected(request, response, &wait).await {
                return response;
            }
        }
    }

    /// Returns the local result, or forwards the call if that result is a redirect. `None` means
    /// retry.
    pub(super) async fn forward_if_redirected<C: Call>(
        &self,
        request: &C,
        mut response: Result<C::Response, ApiError>,
        wait: &Wait,
    ) -> Option<Result<C::Response, ApiError>> {
        let elsewhere = response.as_ref().err().and_then(coordinator_in);
        if let Some(broker) = elsewhere.filter(|_| !self.is_from_peer()) {
            response = Box::pin(self.forward_to_coordinator(broker, request)).await;
        }
        let retries = !self.is_from_peer() && wait.retries(response.as_ref().err()).await;
        (!retries).then_some(response)
    }

    /// Forwards a call to a coordinator's broker.
    pub(super) async fn forward_to_coordinator<C: Call>(
        &self,
        broker: i32,
        request: &C,
    ) -> Result<C::Response, ApiError> {
        let peers = self.node.topology.peers();
        let peers = peers.ok_or_else(|| {
            ApiError::new(Reason::NoCoordinator, "no other brokers are available")
        })?;
        let response = peers.request_within(
            broker,
            self.forward_request(request),
            COORDINATOR_RESPONSE_TIMEOUT,
        );
        Payload::from_bytes(response.await?)
    }
}
