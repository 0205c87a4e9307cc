//! Who must learn of a batch's failure from `flush` or `close`.
//!
//! One report satisfies only the caller that gets it. Otherwise, a task that shares the producer would
//! get `Ok` for its lost record, because another task has flushed first.

use std::sync::{Arc, Weak};

use tokio::task;

/// Identifies one clone of a producer.
#[derive(Debug, Default)]
pub(crate) struct Sender(Arc<()>);

/// A caller of `flush`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Party {
    /// Whoever calls first, because the senders may never call.
    Anyone,
    Clone(usize),
    Task(task::Id),
}

impl Sender {
    /// The clone and the task on whose behalf the current call is made.
    pub(crate) fn caller(&self) -> (usize, Option<task::Id>) {
        (Arc::as_ptr(&self.0).addr(), task::try_id())
    }

    pub(crate) fn is(&self, party: Party) -> bool {
        match party {
            Party::Anyone => true,
            Party::Clone(clone) => clone == self.caller().0,
            Party::Task(id) => Some(id) == self.caller().1,
        }
    }
}

/// The parties that have not been told. Has at most one clone and one task for each record.
#[derive(Debug, Default)]
pub(crate) struct Audience {
    is_anyone_told: bool,
    clones: Vec<Weak<()>>,
    tasks: Vec<task::Id>,
}

impl Audience {
    pub(crate) fn add(&mut self, sender: &Sender) {
        self.clones.push(Arc::downgrade(&sender.0));
        self.tasks.extend(task::try_id());
    }

    pub(crate) fn untold(&self) -> impl Iterator<Item = Party> {
        let clones = self.clones.iter().filter(|clone| clone.strong_count() > 0);
        let clones = clones.map(|clone| Party::Clone(clone.as_ptr().addr()));
        let anyone = (!self.is_anyone_told).then_some(Party::Anyone);
        anyone
            .into_iter()
            .chain(clones)
            .chain(self.tasks.iter().copied().map(Party::Task))
    }

    pub(crate) fn tell(&mut self, sender: &Sender) {
        let (own, task) = sender.caller();
        self.is_anyone_told = true;
        self.clones.retain(|clone| clone.as_ptr().addr() != own);
        self.tasks.retain(|id| Some(*id) != task);
    }
}
