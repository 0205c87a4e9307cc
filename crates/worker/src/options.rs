//! Worker options: state locations and resource limits.

use std::path::PathBuf;
use std::time::Duration;

use timberline_client::Position;

use crate::error::{Result, ensure};
use crate::snapshot::SnapshotStore;

/// Worker options. All workers of a job must share `snapshots`; other options may differ.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// This worker's private directory for local stores, one file per partition. It may be deleted
    /// while the worker is stopped.
    pub directory: PathBuf,
    /// The store for the job's snapshots.
    pub snapshots: SnapshotStore,
    /// A worker that restarts with this ID before its session expires regains its partitions
    /// immediately. Default: none.
    pub instance_id: Option<String>,
    /// How long a worker keeps its partitions without a heartbeat. Default zero, which selects the
    /// broker's setting.
    pub session_timeout: Duration,
    /// Interval between checkpoints. Output becomes visible at each checkpoint. Default 5 s.
    pub checkpoint_interval: Duration,
    /// Size of the state cache, shared by the worker's partitions. Default 256 MiB.
    pub cache_bytes: usize,
    /// Bytes of pending output and dead letters per partition that trigger an early checkpoint.
    /// Default 16 MiB.
    pub output_bytes: usize,
    /// Timeout for a snapshot store request, which transfers at most 4 MiB plus one state value.
    /// Default 60 s.
    pub store_timeout: Duration,
    /// How long a partition may keep failing before the worker ends with the error. Default 5 min.
    pub retry_timeout: Duration,
    /// Where a partition without a checkpoint starts. Default: at its first record.
    pub start: Position,
    /// Whether to resume from the newest snapshot if the checkpoint is lost. No output is lost or
    /// duplicated after a clean stop; after a crash, one checkpoint's output may be missing.
    /// Default false.
    pub adopt_snapshots: bool,
    /// Whether to continue after partitions were added. Keys that moved to another partition
    /// restart without state. Default false.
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
    /// Sets how long a partition may keep failing before the worker exits.
    #[must_use]
    pub fn with_retry_timeout(mut self, timeout: Duration) -> Self {
        self.retry_timeout = timeout;
        self
    }

    /// Creates the default options, with local stores in `directory`.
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
            retry_timeout: Duration::from_mins(5),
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
        start: Position,
        adopt_snapshots: bool,
        accept_added_partitions: bool,
    }

    pub(crate) fn check(&self) -> Result<()> {
        let span = Duration::from_millis(10)..=Duration::from_hours(24);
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
