//! Commits output together with each partition's checkpoint. This commit is the single source of
//! truth.

mod database;
mod dead_letter;
mod topics;

use std::sync::Arc;

#[cfg(test)]
pub(crate) use database::DatabaseLedger;
pub use database::{Commit, Database};
pub use dead_letter::{DeadLetter, DeadLetterKind};
use timberline_client::{Client, Committer, MemberState, OffsetCommit, ProducerRecord};
use tokio::sync::watch;

use crate::error::Result;
use crate::io::Io;

/// A partition's committed progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The offset of the next record to read.
    pub offset: i64,
    /// Identifies the snapshot and the partition's owner in less than 128 bytes. Only the worker
    /// interprets this value.
    pub snapshot: String,
}

/// Output waiting for the next checkpoint.
pub(crate) struct Pending<O> {
    pub(crate) outputs: Vec<O>,
    pub(crate) dead_letters: Vec<DeadLetter>,
    pub(crate) bytes: usize,
}

impl<O> Default for Pending<O> {
    fn default() -> Self {
        Pending {
            outputs: Vec::new(),
            dead_letters: Vec::new(),
            bytes: 0,
        }
    }
}

/// Reads and commits one partition's checkpoints for a worker that owns or is claiming the
/// partition.
pub(crate) trait Ledger<O> {
    fn read(&mut self) -> Result<Option<Checkpoint>>;

    /// Commits the output and checkpoint atomically, unless another worker has committed since
    /// `previous` was read or written. After an error the outcome is unknown.
    fn commit(
        &mut self,
        previous: Option<&Checkpoint>,
        next: &Checkpoint,
        pending: Pending<O>,
    ) -> Result<()>;
}

/// A worker's membership in its job's group.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) client: Client,
    pub(crate) group: String,
    pub(crate) topic: Arc<str>,
    pub(crate) state: watch::Receiver<MemberState>,
    pub(crate) committer: Committer,
}

type OpenLedger<O> = dyn Fn(&Member, i32, &Io) -> Result<Box<dyn Ledger<O>>> + Send + Sync;

/// Where a job's output and dead letters are committed.
pub struct Output<O> {
    pub(crate) open: Box<OpenLedger<O>>,
    pub(crate) output_size: fn(&O) -> usize,
    /// A topic that must exist when the worker starts.
    pub(crate) required_topic: Option<Arc<str>>,
}

impl Output<ProducerRecord> {
    /// Writes the output in transactions. Each record goes to the topic that it names, and dead
    /// letters go to the topic `dead_letters`. Checkpoints are stored as the offsets of the job's
    /// group. Partition 3 of the job `billing` uses the transactional ID `billing/3`.
    pub fn topics(dead_letters: impl Into<Arc<str>>) -> Self {
        let dead_letters = dead_letters.into();
        Output {
            required_topic: Some(Arc::clone(&dead_letters)),
            open: Box::new(move |member, partition, io| {
                let ledger = topics::TopicLedger::open(member, partition, &dead_letters, io)?;
                Ok(Box::new(ledger))
            }),
            output_size: topics::size_bytes,
        }
    }
}

impl<O: 'static> Output<O> {
    /// Writes rows, dead letters and checkpoints to a database. Group offsets are committed
    /// afterward, only for lag monitoring.
    pub fn database<D: Database<Row = O>>(database: D) -> Self {
        let database = Arc::new(database);
        Output {
            required_topic: None,
            open: Box::new(move |member, partition, _| {
                let (topic, committer) = (Arc::clone(&member.topic), member.committer.clone());
                let report = move |offset| {
                    let commit = OffsetCommit::new(Arc::clone(&topic), partition, offset);
                    drop(committer.commit_async([commit.rewind()]));
                };
                Ok(Box::new(database::DatabaseLedger {
                    database: Arc::clone(&database),
                    partition,
                    report: Box::new(report),
                }))
            }),
            output_size: D::size_bytes,
        }
    }
}
