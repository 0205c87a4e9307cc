//! One partition with its snapshot store, its database, and machines that can own it.

use std::path::PathBuf;
use std::sync::Arc;

use futures::TryStreamExt;
use object_store::memory::InMemory;
use object_store::{ObjectMeta, ObjectStore};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::faults::{Committed, Faults, Objects, Table};
use crate::io::{Io, TaskCommand};
use crate::metrics::Recorder;
use crate::output::{DatabaseLedger, Ledger};
use crate::task::{Setup, Task};
use crate::{BoxError, Event, Job, Metrics, Options, Record, Result, SnapshotStore};

/// The worker's clock, ahead of all events.
pub(super) const NOW_MS: i64 = 1 << 40;
/// A cache size that no test exceeds.
pub(super) const LARGE_CACHE_BYTES: usize = 1 << 30;

pub(super) struct World {
    pub(super) faults: Arc<Faults>,
    pub(super) files: Arc<InMemory>,
    pub(super) table: Arc<Table>,
    pub(super) options: Options,
    pub(super) recorder: Recorder,
    pub(super) io: Io,
    _commands: watch::Sender<TaskCommand>,
    pub(super) runtime: Runtime,
    directory: TempDir,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_time()
            .build()
            .unwrap();
        let (sender, orders) = watch::channel(TaskCommand::Run);
        let (faults, files) = (Arc::new(Faults::new(seed)), Arc::new(InMemory::new()));
        let objects = Objects {
            files: files.clone(),
            written: Default::default(),
            faults: faults.clone(),
        };
        World {
            table: Arc::new(Table {
                committed: Default::default(),
                faults: faults.clone(),
            }),
            options: Options::new("", SnapshotStore::new(Arc::new(objects), "job")),
            recorder: Metrics::new("job").add(0),
            io: Io {
                runtime: runtime.handle().clone(),
                commands: orders,
            },
            _commands: sender,
            directory: TempDir::new().unwrap(),
            faults,
            files,
            runtime,
        }
    }

    /// A machine's local store.
    pub(super) fn local(&self, machine: usize) -> PathBuf {
        self.directory
            .path()
            .join(machine.to_string())
            .join("job-0.redb")
    }

    pub(super) fn ledger(&self) -> Box<dyn Ledger<String>> {
        Box::new(DatabaseLedger {
            database: self.table.clone(),
            partition: 0,
            report: Box::new(drop),
        })
    }

    pub(super) fn open(&self, machine: usize, job: Job<String>) -> Result<Task<String>> {
        self.open_with(machine, job, self.ledger())
    }

    pub(super) fn open_with(
        &self,
        machine: usize,
        job: Job<String>,
        ledger: Box<dyn Ledger<String>>,
    ) -> Result<Task<String>> {
        let mut options = self.options.clone();
        options.directory = self.local(machine).parent().unwrap().to_owned();
        let setup = Arc::new(Setup {
            job,
            options,
            output_size: String::len,
        });
        Task::open(&setup, ledger, || Ok(0), &self.io, &self.recorder)
    }

    pub(super) fn committed(&self) -> Committed {
        self.table.committed.lock().clone()
    }

    pub(super) fn files(&self) -> Vec<ObjectMeta> {
        self.runtime
            .block_on(self.files.list(None).try_collect())
            .unwrap()
    }
}

pub(super) fn record(offset: i64, time_ms: i64, key: &str, value: &str) -> Record {
    Record::new(
        offset,
        time_ms,
        Some(key.to_owned().into()),
        Some(value.to_owned().into()),
    )
}

/// Parses the record's value as a number.
pub(super) fn parse(record: &Record) -> Result<Event<u64>, BoxError> {
    let value = str::from_utf8(record.value.as_deref().unwrap_or_default())?;
    Ok(Event::of(record, value.parse()?))
}

pub(super) fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).unwrap()
}
