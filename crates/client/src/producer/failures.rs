//! Failed batches of which the application does not know yet.
//!
//! A failure is reported once, because repeating it would break programs that handle errors. The
//! task and the clone that sent the record get it even after another caller has, or they would
//! confirm a lost record.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::Result;
use crate::producer::delivery::Completion;
use crate::producer::recipients::{Recipient, Sender};

/// The length at which the list is first pruned.
const PRUNE_AT_MIN: usize = 16;
/// Above this length, failures whose only remaining recipients are tasks are dropped.
const BATCHES_MAX: usize = 1024;

/// The list is bounded by [`BATCHES_MAX`], and by the deliveries and clones that the application holds.
#[derive(Default)]
pub(crate) struct Failures(Mutex<List>);

#[derive(Default)]
struct List {
    /// Oldest first.
    batches: Vec<Arc<Completion>>,
    prune_at: usize,
}

impl List {
    fn prune(&mut self) {
        let mut covered = HashSet::<Recipient>::new();
        let mut excess = self.batches.len().saturating_sub(BATCHES_MAX);
        self.batches.retain(|batch| {
            if batch.is_read() {
                return false;
            }
            let recipients = batch.recipients.lock();
            if Arc::strong_count(batch) > 1 {
                return recipients.pending().next().is_some();
            }
            // Once no delivery or flush refers to a batch, only a later flush can report it. That
            // flush returns one error, so the oldest such batch stands for all.
            let pending = recipients
                .pending()
                .filter(|recipient| !covered.contains(recipient));
            let pending = Vec::from_iter(pending);
            // The producer cannot detect that a task has ended, so it drops the oldest such failures.
            if excess > 0
                && pending
                    .iter()
                    .all(|recipient| matches!(recipient, Recipient::Task(_)))
            {
                excess -= 1;
                return false;
            }
            covered.extend(&pending);
            !pending.is_empty()
        });
        self.prune_at = self.batches.len() * 2;
    }
}

impl Failures {
    /// Call this before the batch's outcome is published.
    pub(crate) fn add(&self, batch: &Arc<Completion>) {
        let mut list = self.0.lock();
        if list.batches.len() >= list.prune_at.max(PRUNE_AT_MIN) {
            list.prune();
        }
        // A split batch is listed when its first part fails.
        if !batch.has_failed_part() {
            list.batches.push(Arc::clone(batch));
        }
    }

    /// The batches that have failed so far, unless the application knows.
    pub(crate) fn unknown(&self) -> Vec<Arc<Completion>> {
        let mut list = self.0.lock();
        list.prune();
        list.batches.clone()
    }
}

/// The batches that a flush covers.
pub(crate) struct Flushed {
    /// Batches that had failed when the flush began.
    pub(crate) earlier: Vec<Arc<Completion>>,
    /// Batches for which the flush has waited. Their failures are reported even if another task has
    /// read them meanwhile.
    pub(crate) pending: Vec<Arc<Completion>>,
}

impl Flushed {
    /// Returns the first failure, after which this caller knows of all. It must not wait before it
    /// returns the result, or a cancellation would lose it.
    pub(crate) fn report(self, to: &Sender) -> Result<()> {
        let earlier = self.earlier.iter().filter(|batch| {
            !batch.is_read()
                && batch
                    .recipients
                    .lock()
                    .pending()
                    .any(|recipient| to.is(recipient))
        });
        let mut first = None;
        for batch in earlier.chain(&self.pending) {
            if let Some(error) = batch.failure() {
                first.get_or_insert(error);
                batch.recipients.lock().mark_reported(to);
            }
        }
        first.cloned().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;
    use crate::producer::delivery::{Delivery, Part};

    /// Fails a batch of two records with an error that contains `number`.
    fn fail(failures: &Failures, number: usize) -> [Delivery; 2] {
        let batch = Completion::new(0);
        failures.add(&batch);
        batch.complete(Part::whole(2), Err(error(number)));
        [0, 1].map(|index| Delivery::new(Arc::clone(&batch), index, 0))
    }

    fn error(limit: usize) -> Error {
        Error::TooManyCommits { limit }
    }

    fn flush(failures: &Failures) -> Flushed {
        Flushed {
            earlier: failures.unknown(),
            pending: Vec::new(),
        }
    }

    #[test]
    fn each_record_of_a_batch_must_be_read() {
        let failures = Failures::default();
        for delivery in fail(&failures, 1) {
            assert_eq!(delivery.try_result(), Some(Err(error(1))));
        }
        assert_eq!(flush(&failures).report(&Sender::default()), Ok(()));
        let [first, _] = fail(&failures, 2);
        for _ in 0..2 {
            assert_eq!(first.try_result(), Some(Err(error(2))));
        }
        assert_eq!(flush(&failures).report(&Sender::default()), Err(error(2)));
        assert_eq!(flush(&failures).report(&Sender::default()), Ok(()));
    }

    #[test]
    fn dropped_deliveries_take_bounded_memory() {
        let failures = Failures::default();
        for number in 0..10_000 {
            drop(fail(&failures, number));
            assert!(failures.0.lock().batches.len() <= PRUNE_AT_MIN);
        }
        assert_eq!(flush(&failures).report(&Sender::default()), Err(error(0)));
        assert!(failures.unknown().is_empty());
    }

    #[test]
    fn each_clone_learns_of_its_own_failures() {
        let (failures, clones) = (Failures::default(), <[Sender; 3]>::default());
        for number in 0..1000 {
            let batch = Completion::new(0);
            batch.recipients.lock().add(&clones[number / 500]);
            failures.add(&batch);
            batch.complete(Part::whole(1), Err(error(number)));
        }
        assert!(failures.unknown().len() <= 2);
        for (clone, expected) in [(2, 0), (1, 500), (0, 0)] {
            assert_eq!(
                flush(&failures).report(&clones[clone]),
                Err(error(expected))
            );
            assert_eq!(flush(&failures).report(&clones[clone]), Ok(()));
        }
        assert!(failures.unknown().is_empty());
    }

    #[tokio::test]
    async fn tasks_that_never_flush_take_bounded_memory() {
        let failures = Arc::new(Failures::default());
        for number in 0..3 * BATCHES_MAX {
            let failures = Arc::clone(&failures);
            let task = tokio::spawn(async move {
                let batch = Completion::new(0);
                batch.recipients.lock().add(&Sender::default());
                failures.add(&batch);
                batch.complete(Part::whole(1), Err(error(number)));
            });
            task.await.unwrap();
        }
        assert_eq!(failures.unknown().len(), BATCHES_MAX);
        assert_eq!(flush(&failures).report(&Sender::default()), Err(error(0)));
    }

    #[test]
    fn failures_outlast_a_cancelled_or_concurrent_flush() {
        let failures = Failures::default();
        drop(fail(&failures, 0));
        drop(flush(&failures));
        let concurrent = flush(&failures);
        for number in 1..100 {
            drop(fail(&failures, number));
        }
        assert_eq!(concurrent.report(&Sender::default()), Err(error(0)));
        assert_eq!(flush(&failures).report(&Sender::default()), Err(error(1)));
    }
}
