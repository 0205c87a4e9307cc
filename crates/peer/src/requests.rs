//! Requests between brokers, identified by method name.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;

use super::connection::unreachable;
use super::{PeerState, Peers};
use crate::calls::{Payload, PeerCall};

/// Timeout for a change forwarded to another broker.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(35);

impl Peers {
    /// Makes a call that changes no metadata. See [`Peers::request_within`].
    pub async fn call<Q: Message, R: Payload>(
        &self,
        broker: i32,
        call: &PeerCall<Q, R>,
        request: &Q,
        timeout: Duration,
    ) -> Result<R, ApiError> {
        R::from_bytes(
            self.request_within(broker, call.request(request), timeout)
                .await?,
        )
    }

    /// Sends a request and returns the response with the metadata revision that reflects it.
    ///
    /// # Errors
    /// A transport error or the peer's error.
    pub async fn request(
        &self,
        broker: i32,
        request: pb::ForwardRequest,
    ) -> Result<(Bytes, u64), ApiError> {
        unpack_response(self.forward(broker, request, FORWARD_TIMEOUT).await?)
    }

    /// Like [`Peers::request`], with a custom timeout, for requests that change no metadata. Fails
    /// early if the priority connection is lost.
    ///
    /// # Errors
    /// See [`Peers::request`].
    pub fn request_within(
        &self,
        broker: i32,
        request: pb::ForwardRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, ApiError>> {
        Box::pin(async move {
            let link = self.link(broker)?;
            // A peer that rejects this broker's streams still serves requests, including the
            // request for the reason for the rejection.
            let is_disconnected = |state: PeerState| {
                let rejected = state
                    .last_error
                    .is_some_and(|error| error.reason != Some(Reason::PeerUnreachable));
                !state.priority && !rejected
            };
            if self.state(broker).is_some_and(is_disconnected) {
                return Err(unreachable(&link.address, "the broker is not connected"));
            }
            let response = tokio::select! {
                response = self.forward(broker, request, timeout) => response?,
                () = link.lost() => return Err(unreachable(&link.address, "it stopped responding")),
            };
            unpack_response(response).map(|(payload, _)| payload)
        })
    }
}

fn unpack_response(response: pb::ForwardResponse) -> Result<(Bytes, u64), ApiError> {
    use pb::forward_response::Outcome;
    match response.outcome {
        Some(Outcome::Payload(payload)) => Ok((payload, response.revision)),
        Some(Outcome::Error(error)) => Err(ApiError::from_item(&error)),
        None => Err(ApiError::new(
            Reason::Internal,
            "the response has no outcome",
        )),
    }
}
