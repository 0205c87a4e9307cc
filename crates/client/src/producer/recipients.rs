//! Tracks the callers to which `flush` or `close` must still report a batch's failure. The failures
//! themselves are in `failures`.
//!
//! **Invariant.** A report to one caller does not count for the clones and tasks that sent the records.
//! Otherwise, a task that shares the producer would get `Ok` for its lost record after another task's
//! flush.

use std::sync::{Arc, Weak};

use tokio::task;

/// Identifies one clone of a producer.
#[derive(Debug, Default)]
pub(crate) struct Sender(Arc<()>);

/// A caller of `flush`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Recipient {
    /// The next caller, because the clone or task that sent the record may never flush.
    AnyCaller,
    Clone(usize),
    Task(task::Id),
}

impl Sender {
    /// The clone and the task on whose behalf the current call is made.
    pub(crate) fn caller(&self) -> (usize, Option<task::Id>) {
        (Arc::as_ptr(&self.0).addr(), task::try_id())
    }

    pub(crate) fn is(&self, recipient: Recipient) -> bool {
        match recipient {
            Recipient::AnyCaller => true,
            Recipient::Clone(clone) => clone == self.caller().0,
            Recipient::Task(id) => Some(id) == self.caller().1,
        }
    }
}

/// The callers that have not received the failure. Has at most one clone and one task for each record.
#[derive(Debug, Default)]
pub(crate) struct Recipients {
    is_reported: bool,
    clones: Vec<Weak<()>>,
    tasks: Vec<task::Id>,
}

impl Recipients {
    pub(crate) fn add(&mut self, sender: &Sender) {
        self.clones.push(Arc::downgrade(&sender.0));
        self.tasks.extend(task::try_id());
    }

    pub(crate) fn pending(&self) -> impl Iterator<Item = Recipient> {
        let clones = self.clones.iter().filter(|clone| clone.strong_count() > 0);
        let clones = clones.map(|clone| Recipient::Clone(clone.as_ptr().addr()));
        let any_caller = (!self.is_reported).then_some(Recipient::AnyCaller);
        any_caller
            .into_iter()
            .chain(clones)
            .chain(self.tasks.iter().copied().map(Recipient::Task))
    }

    pub(crate) fn mark_reported(&mut self, sender: &Sender) {
        let (own, task) = sender.caller();
        self.is_reported = true;
        self.clones.retain(|clone| clone.as_ptr().addr() != own);
        self.tasks.retain(|id| Some(*id) != task);
    }
}
