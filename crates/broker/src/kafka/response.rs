//! Request outcomes.

use std::pin::Pin;

use bytes::Bytes;
use timberline_proto::error::ApiError;

/// A response, or a request-level error that the response format cannot express.
pub(super) type HandlerResult<R> = Result<R, ApiError>;

/// A pending response.
pub(super) type ResponseFuture = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// A request waiting for earlier responses to be sent.
pub(super) enum Pending {
    Response(ResponseFuture),
    /// Consecutive offset commits start together and share a write.
    Commit(Pin<Box<dyn Future<Output = StartedCommit> + Send>>),
}

/// An offset commit that has reached the front of the queue.
pub(super) struct StartedCommit {
    pub(super) response: ResponseFuture,
    /// Whether the commit is queued at its coordinator, so that the next may start. If false,
    /// nothing has been done yet.
    pub(super) is_queued: bool,
}

/// What the connection does when a request completes.
pub(super) enum Outcome {
    Send(Vec<Bytes>),
    /// Send the response, then close the connection.
    SendAndClose(Vec<Bytes>),
    /// Send no response.
    NoResponse,
    /// Close the connection, because no response can express the error.
    Close,
}
