//! What comes of a request.

use std::pin::Pin;

use bytes::Bytes;
use timberline_proto::error::ApiError;

/// An answer, or a refusal of the whole request that its answer has no place for.
pub(super) type Answered<R> = Result<R, ApiError>;

/// An answer on its way.
pub(super) type Answer = Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// A request that waits until the answers before it are out.
pub(super) enum Pending {
    Answer(Answer),
    /// Commits that follow each other are begun together, and share a write.
    Commit(Pin<Box<dyn Future<Output = Begun> + Send>>),
}

/// A commit whose turn has come.
pub(super) struct Begun {
    pub(super) answer: Answer,
    /// Its place among the group's commits is fixed, so the next one may begin. Otherwise nothing is done yet.
    pub(super) is_queued: bool,
}

/// What is sent.
pub(super) enum Outcome {
    Send(Vec<Bytes>),
    /// Nothing comes after it.
    Last(Vec<Bytes>),
    /// Nothing is said.
    Silence,
    /// Nothing sensible can be said: the client finds out by the end of the connection.
    Close,
}
