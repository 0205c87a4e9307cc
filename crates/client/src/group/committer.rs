//! A handle for committing offsets from other tasks.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use super::shared::{Command, Commands};
use super::types::OffsetCommit;
use crate::error::{Error, Result};
use crate::group::shared::Reply;

/// Maximum number of pending commits per member.
const PENDING_MAX: usize = 10_000;

/// A cloneable handle that commits offsets for a group member from any task.
#[derive(Clone, Debug)]
pub struct Committer {
    commands: Commands,
    pending: Arc<AtomicUsize>,
}

impl Committer {
    pub(crate) fn new(commands: Commands) -> Committer {
        Committer {
            commands,
            pending: Arc::default(),
        }
    }

    pub(crate) fn commands(&self) -> &Commands {
        &self.commands
    }

    /// Commits the given offsets and waits for the response.
    ///
    /// Cancel-safe: the commit continues if the future is dropped.
    ///
    /// # Errors
    /// See [`GroupConsumer::commit_offsets`](crate::GroupConsumer::commit_offsets). Returns
    /// [`Error::Closed`] after the consumer has closed.
    pub async fn commit(&self, offsets: impl IntoIterator<Item = OffsetCommit>) -> Result<()> {
        self.commit_async(offsets).await
    }

    /// Starts committing the given offsets. Awaiting the result is optional. If several commits of
    /// a partition are queued, only the last is sent, and all share its result.
    pub fn commit_async(&self, offsets: impl IntoIterator<Item = OffsetCommit>) -> PendingCommit {
        if self.pending.fetch_add(1, Ordering::Relaxed) >= PENDING_MAX {
            self.pending.fetch_sub(1, Ordering::Relaxed);
            return PendingCommit {
                state: CommitState::Failed(Error::TooManyCommits { limit: PENDING_MAX }),
            };
        }
        let (reply, result) = Reply::new(self.pending.clone());
        let items = offsets.into_iter().collect();
        let command = Command::Commit { items, reply };
        match self.commands.send(command) {
            Ok(()) => PendingCommit {
                state: CommitState::Waiting(result),
            },
            Err(_) => PendingCommit {
                state: CommitState::Failed(Error::Closed),
            },
        }
    }
}

/// A future for the result of a commit. Dropping it does not cancel the commit.
#[derive(Debug)]
#[must_use = "the commit runs in the background; await this to learn whether it succeeded"]
pub struct PendingCommit {
    state: CommitState,
}

#[derive(Debug)]
enum CommitState {
    Waiting(oneshot::Receiver<Result<()>>),
    Failed(Error),
}

impl Future for PendingCommit {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        match &mut self.state {
            CommitState::Waiting(result) => {
                let result = ready!(Pin::new(result).poll(cx));
                Poll::Ready(result.unwrap_or(Err(Error::Closed)))
            }
            CommitState::Failed(error) => Poll::Ready(Err(error.clone())),
        }
    }
}
