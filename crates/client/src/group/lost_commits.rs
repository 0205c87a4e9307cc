//! Offsets that a member should have committed but has not, which `close` reports. No I/O.
//!
//! A loss is forgotten when the application has read its error, or when a later commit of the
//! partition succeeds. The loss in a partition that has moved is also forgotten once the application
//! consumes as a member again, because the group then receives those records again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::core::TopicIdPartition;
use crate::consumer::shared::Progress;
use crate::error::Error;

/// Whether the application has read the failure of a commit. It cannot read an automatic commit's.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadFlag(Arc<AtomicBool>);

impl ReadFlag {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

struct FailedCommit {
    error: Error,
    read: ReadFlag,
}

/// A partition of a member with auto-commit, after it has moved. The application may still finish a
/// record of it.
struct Unassigned {
    progress: Arc<Progress>,
    committed: Option<i64>,
    cause: Error,
}

#[derive(Default)]
pub(crate) struct LostCommits {
    /// The last commit of each assigned partition, if it has failed.
    assigned: BTreeMap<TopicIdPartition, FailedCommit>,
    /// The same for partitions that have moved. `None` is a topic of which none is assigned.
    moved: BTreeMap<Option<TopicIdPartition>, FailedCommit>,
    unassigned: BTreeMap<TopicIdPartition, Unassigned>,
}

impl LostCommits {
    pub(crate) fn on_success(&mut self, tp: TopicIdPartition) {
        self.assigned.remove(&tp);
        self.moved.remove(&Some(tp));
        self.unassigned.remove(&tp);
    }

    pub(crate) fn on_failure(&mut self, tp: TopicIdPartition, error: Error, read: ReadFlag) {
        self.assigned.insert(tp, FailedCommit { error, read });
    }

    /// Records a commit that was not sent, because the partition is not assigned.
    pub(crate) fn on_refusal(
        &mut self,
        tp: Option<TopicIdPartition>,
        error: Error,
        read: ReadFlag,
    ) {
        self.moved.insert(tp, FailedCommit { error, read });
    }

    pub(crate) fn on_moved(&mut self, tp: TopicIdPartition) {
        self.moved
            .extend(self.assigned.remove(&tp).map(|failed| (Some(tp), failed)));
    }

    /// Keeps comparing a moved partition's processed records with its committed offset.
    pub(crate) fn watch(
        &mut self,
        tp: TopicIdPartition,
        progress: Arc<Progress>,
        (committed, cause): (Option<i64>, Error),
    ) {
        let entry = Unassigned {
            progress,
            committed,
            cause,
        };
        self.unassigned.insert(tp, entry);
    }

    pub(crate) fn forget_moved(&mut self) {
        self.moved.clear();
        self.unassigned.clear();
    }

    /// The cause of a loss, if there is any.
    pub(crate) fn first(&self) -> Option<&Error> {
        let mut failed = self.assigned.values().chain(self.moved.values());
        let failed = failed.find(|failed| !failed.read.is_set());
        let uncommitted = self
            .unassigned
            .values()
            .find(|entry| entry.progress.committable() > entry.committed.unwrap_or(0));
        (failed.map(|failed| &failed.error)).or(uncommitted.map(|entry| &entry.cause))
    }
}
