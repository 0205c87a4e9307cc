//! Where a worker keeps state, and its bounds.

use std::path::PathBuf;
use std::time::Duration;

use timberline_client::Position;

use crate::error::{Result, ensure};
use crate::snapshot::SnapshotStore;

/// How a worker runs. Workers of a job must have the same `snapshots`; all else may differ.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// For the local stores, one file for each partition. Each worker has its own. It may be deleted while the worker is stopped.
    pub directory: PathBuf,
    /// Where the job's snapshots are.
    pub snapshots: SnapshotStore,
    /// A worker that restarts with this id within its session gets its partitions back at once. Default: none.
    pub instance_id: Option<String>,
    /// How long a silent worker keeps its partitions. Default zero: the broker's.
    pub session_timeout: Duration,
    /// Between checkpoints; output becomes visible with each. Default 5 s.
    pub checkpoint_interval: Duration,
    /// For cached state, shared among the partitions that the worker holds. Default 256 MiB.
    pub cache_bytes: usize,
    /// Output and dead letters of a partition that bring a checkpoint forward. Default 16 MiB.
    pub output_bytes: usize,
    /// For one request to the snapshot store, of at most 4 MiB and one state. Default 60 s.
    pub store_timeout: Duration,
    /// How long a partition may keep failing before the worker ends with the error. Default 5 min.
    pub patience: Duration,
    /// Where a partition without a checkpoint starts. Default: at its first record.
    pub start: Position,
    /// Continue from the newest snapshot where the checkpoint is lost. Exact after a clean stop; after a kill, the output of one
    /// checkpoint may be missing. Default false.
    pub adopt_snapshots: bool,
    /// Continue although partitions were added. Keys that have moved start again without state. Default false.
    pub accept_added_partitions: bool,
}

macro_rules! setters {
    ($($name:ident: $type:ty,)*) => {$(
        #[doc = concat!("Sets [`", stringify!($name), "`](Self#structfield.", stringify!($name), ").")]
        #[must_use]
        pub fn $name(mut self, value: $type) -> Options {
            self.$name = value;
            self
        }
    )*};
}

impl Options {
    /// The defaults, with local stores in `directory`.
    pub fn new(directory: impl Into<PathBuf>, snapshots: SnapshotStore) -> Options {
        Options {
            directory: directory.into(),
            snapshots,
            instance_id: None,
            session_timeout: Duration::ZERO,
            checkpoint_interval: Duration::from_secs(5),
            cache_bytes: 256 << 20,
            output_bytes: 16 << 20,
            store_timeout: Duration::from_secs(60),
            patience: Duration::from_secs(300),
            start: Position::Earliest,
            adopt_snapshots: false,
            accept_added_partitions: false,
        }
    }

    setters! {
        instance_id: Option<String>,
        session_timeout: Duration,
        checkpoint_interval: Duration,
        cache_bytes: usize,
        output_bytes: usize,
        store_timeout: Duration,
        patience: Duration,
        start: Position,
        adopt_snapshots: bool,
        accept_added_partitions: bool,
    }

    pub(crate) fn check(&self) -> Result<()> {
        let span = Duration::from_millis(10)..=Duration::from_secs(86_400);
        let within = "must be 10 ms to 24 h";
        ensure(
            span.contains(&self.checkpoint_interval),
            "checkpoint_interval",
            within,
        )?;
        ensure(span.contains(&self.store_timeout), "store_timeout", within)?;
        ensure(
            self.cache_bytes >= 1 << 20,
            "cache_bytes",
            "must be at least 1 MiB",
        )?;
        ensure(
            self.output_bytes >= 1 << 10,
            "output_bytes",
            "must be at least 1 KiB",
        )
    }
}
