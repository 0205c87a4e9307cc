//! A handle for committing offsets from other tasks.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::lost_commits::ReadFlag;
use super::shared::{Command, Commands};
use super::types::{OffsetCommit, TopicPartition};
use crate::error::{Error, Result};
use crate::group::shared::Reply;

/// Maximum number of pending commits per member.
const PENDING_MAX: usize = 10_000;
const TOO_MANY: Error = Error::TooManyCommits { limit: PENDING_MAX };

/// A cloneable handle that commits offsets for a group member from any task.
#[derive(Clone, Debug)]
pub struct Committer {
    commands: Commands,
    pending: Arc<AtomicUsize>,
    /// The partitions whose last commit exceeded [`PENDING_MAX`], and so never reached the driver.
    refused: Arc<Mutex<BTreeMap<TopicPartition, ReadFlag>>>,
}

impl Committer {
    pub(crate) fn new(commands: Commands) -> Committer {
        Committer {
            commands,
            pending: Arc::default(),
            refused: Arc::default(),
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

    /// Starts committing the given offsets. Awaiting the result is optional, because
    /// [`close`](crate::GroupConsumer::close) reports a lost commit. If several commits of a
    /// partition are queued, only the last is sent, and all share its result.
    pub fn commit_async(&self, offsets: impl IntoIterator<Item = OffsetCommit>) -> PendingCommit {
        let items: Vec<OffsetCommit> = offsets.into_iter().collect();
        let partitions = items.iter();
        let partitions =
            partitions.map(|item| TopicPartition::new(item.topic.clone(), item.partition));
        let mut refused = self.refused.lock();
        if self.pending.fetch_add(1, Ordering::Relaxed) >= PENDING_MAX {
            self.pending.fetch_sub(1, Ordering::Relaxed);
            let read = ReadFlag::default();
            refused.extend(partitions.map(|partition| (partition, read.clone())));
            let state = CommitState::Failed(TOO_MANY);
            return PendingCommit { state, read };
        }
        if !refused.is_empty() {
            partitions.for_each(|partition| drop(refused.remove(&partition)));
        }
        let (reply, result) = Reply::new(self.pending.clone());
        let read = reply.read.clone();
        let state = match self.commands.send(Command::Commit { items, reply }) {
            Ok(()) => CommitState::Waiting(result),
            Err(_) => CommitState::Failed(Error::Closed),
        };
        PendingCommit { state, read }
    }

    /// Fails if a partition's last commit was refused without the application's knowledge.
    pub(crate) fn check_refused(&self) -> Result<()> {
        match self.refused.lock().values().all(ReadFlag::is_set) {
            true => Ok(()),
            false => Err(TOO_MANY),
        }
    }
}

/// A future for the result of a commit. Dropping it does not cancel the commit.
#[derive(Debug)]
#[must_use = "the commit runs in the background; await this to learn whether it succeeded"]
pub struct PendingCommit {
    state: CommitState,
    read: ReadFlag,
}

#[derive(Debug)]
enum CommitState {
    Waiting(oneshot::Receiver<Result<()>>),
    Failed(Error),
}

impl Future for PendingCommit {
    type Output = Result<()>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let result = match &mut self.state {
            CommitState::Waiting(result) => {
                ready!(Pin::new(result).poll(cx)).unwrap_or(Err(Error::Closed))
            }
            CommitState::Failed(error) => Err(error.clone()),
        };
        Poll::Ready(result.inspect_err(|_| self.read.set()))
    }
}
