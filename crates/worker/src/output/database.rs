//! Output into a database that keeps each partition's checkpoint beside the rows.

use std::sync::Arc;

use super::{Checkpoint, DeadLetter, Ledger, Pending};
use crate::error::{BoxError, Error, Result};

/// One transaction of a [`Database`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Commit<'a, R> {
    /// The input partition.
    pub partition: i32,
    /// The checkpoint that the database must currently hold, or `None` if it must hold none.
    pub previous: Option<&'a Checkpoint>,
    /// The checkpoint to store.
    pub next: &'a Checkpoint,
    /// The emitted rows, in order.
    pub rows: Vec<R>,
    /// Records that the job could not use.
    pub dead_letters: Vec<DeadLetter>,
}

/// A transactional database that all workers of a job share.
///
/// Each partition calls these methods from its own thread, in the context of the worker's runtime.
/// They may block, including with `Handle::current().block_on`. Set a timeout on database calls,
/// because the worker cannot interrupt them.
pub trait Database: Send + Sync + 'static {
    /// The type of row that the job emits.
    type Row;

    /// Returns the partition's last committed checkpoint.
    ///
    /// # Errors
    /// After an error, the worker retries for the duration set in
    /// [`retry_timeout`](crate::Options#structfield.retry_timeout).
    fn checkpoint(&self, partition: i32) -> Result<Option<Checkpoint>, BoxError>;

    /// In one durable transaction: if the partition's checkpoint equals `previous`, replaces it
    /// with `next`, writes rows and dead letters, and returns true. Otherwise changes nothing and
    /// returns false, which fences a worker that has lost the partition.
    ///
    /// # Errors
    /// After an error, the transaction may or may not have been committed. The worker resumes from
    /// the result of [`checkpoint`](Self::checkpoint).
    fn commit(&self, commit: Commit<'_, Self::Row>) -> Result<bool, BoxError>;

    /// Returns a row's memory size, which counts toward
    /// [`output_bytes`](crate::Options#structfield.output_bytes). The default implementation
    /// assumes 64 bytes of heap data.
    fn size_bytes(row: &Self::Row) -> usize {
        size_of_val(row) + 64
    }
}

pub(crate) struct DatabaseLedger<D> {
    pub(crate) database: Arc<D>,
    pub(crate) partition: i32,
    /// Called with each committed offset.
    pub(crate) report: Box<dyn Fn(i64)>,
}

impl<D: Database> Ledger<D::Row> for DatabaseLedger<D> {
    fn read(&mut self) -> Result<Option<Checkpoint>> {
        self.database
            .checkpoint(self.partition)
            .map_err(Error::Database)
    }

    fn commit(
        &mut self,
        previous: Option<&Checkpoint>,
        next: &Checkpoint,
        pending: Pending<D::Row>,
    ) -> Result<()> {
        let partition = self.partition;
        let commit = Commit {
            partition,
            previous,
            next,
            rows: pending.outputs,
            dead_letters: pending.dead_letters,
        };
        if !self.database.commit(commit).map_err(Error::Database)? {
            return Err(Error::Fenced { partition });
        }
        (self.report)(next.offset);
        Ok(())
    }
}
