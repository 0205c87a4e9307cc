//! Questions that one broker asks another, by name.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal as pb;

use super::connection::unreachable;
use super::{PeerState, Peers};

/// How long another broker may take to make a change for us.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(35);

/// A question of this broker's own.
pub(crate) fn question(method: &str, payload: Bytes) -> pb::ForwardRequest {
    pb::ForwardRequest {
        method: method.to_owned(),
        payload,
        caller: None,
    }
}

impl Peers {
    /// Has another broker do something, and gives back its answer and the revision that shows it.
    ///
    /// # Errors
    /// Those of the transport and of the other broker.
    pub(crate) async fn ask(
        &self,
        broker: i32,
        request: pb::ForwardRequest,
    ) -> Result<(Bytes, u64), ApiError> {
        answered(self.forward(broker, request, FORWARD_TIMEOUT).await?)
    }

    /// As [`Peers::ask`], in less time, and for what changes no metadata. One that hangs is waited for until its prompt connection ends.
    ///
    /// # Errors
    /// As [`Peers::ask`].
    pub(crate) fn ask_within(
        &self,
        broker: i32,
        request: pb::ForwardRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, ApiError>> {
        Box::pin(async move {
            let link = self.link(broker)?;
            // One that refuses this broker's streams answers questions all the same, also why it does.
            let is_away = |state: PeerState| {
                let refused = state
                    .last_error
                    .is_some_and(|why| why.reason != Some(Reason::PeerUnreachable));
                !state.prompt && !refused
            };
            if self.state(broker).is_some_and(is_away) {
                return Err(unreachable(&link.address, "the broker is not connected"));
            }
            let answer = tokio::select! {
                answer = self.forward(broker, request, timeout) => answer?,
                () = link.lost() => return Err(unreachable(&link.address, "it stopped responding")),
            };
            answered(answer).map(|(payload, _)| payload)
        })
    }
}

fn answered(answer: pb::ForwardResponse) -> Result<(Bytes, u64), ApiError> {
    use pb::forward_response::Outcome;
    match answer.outcome {
        Some(Outcome::Payload(payload)) => Ok((payload, answer.revision)),
        Some(Outcome::Error(error)) => Err(ApiError::from_item(&error)),
        None => Err(ApiError::new(
            Reason::Internal,
            "the response has no outcome",
        )),
    }
}
