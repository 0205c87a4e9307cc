//! The callbacks that report changes of an assignment.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use crate::group::committer::Committer;
use crate::group::types::{AssignedPartition, TopicPartition};

/// Partitions that are being revoked from this member.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Revocation {
    /// The revoked partitions. They yield no more records.
    pub partitions: Vec<TopicPartition>,
    /// When the revocation proceeds even if the listener has not returned.
    pub deadline: Instant,
    /// A handle for final commits while the member still owns the partitions.
    pub committer: Committer,
}

/// The future returned by a listener callback.
pub type ListenerFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Callbacks for assignment changes. Unaffected partitions continue to be consumed while a callback
/// runs.
///
/// Callbacks run sequentially on a background task, never inside `recv`, so use shared state to
/// coordinate with the application. A callback that times out is cancelled. One that panics does not
/// prevent later callbacks, and causes [`Error::ListenerUnfinished`](crate::Error::ListenerUnfinished):
/// from `recv` for `assigned`, and otherwise from `close`.
pub trait RebalanceListener: Send + Sync + 'static {
    /// Called before any record of newly assigned partitions is returned. Set
    /// [`start`](AssignedPartition::start) to override a position, for example with an externally
    /// stored offset. After 30 s the callback is cancelled and `recv` returns
    /// [`Error::Timeout`](crate::Error::Timeout) for each partition. The partitions then stay
    /// paused until a seek, because the committed offset might be wrong.
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        let _ = partitions;
        Box::pin(std::future::ready(()))
    }

    /// Called before partitions are released, once the application has polled again or the deadline
    /// is near. The release proceeds when the callback returns or the deadline passes. Auto-commit
    /// then commits the processed records.
    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        let _ = revocation;
        Box::pin(std::future::ready(()))
    }

    /// Called when partitions were lost because the member was removed or its session expired.
    /// Their offsets can no longer be committed.
    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        let _ = partitions;
        Box::pin(std::future::ready(()))
    }
}

/// Lets the application keep a shared reference to its listener.
impl<L: RebalanceListener + ?Sized> RebalanceListener for Arc<L> {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        (**self).assigned(partitions)
    }

    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        (**self).revoked(revocation)
    }

    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        (**self).lost(partitions)
    }
}
