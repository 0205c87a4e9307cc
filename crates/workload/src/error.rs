//! This crate's error type.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// This crate's result type.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error that prevented a workload from completing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The client library returned an error.
    #[error(transparent)]
    Client(#[from] timberline_client::Error),
    /// The workload options are invalid.
    #[error("{0}")]
    Invalid(String),
    /// The consumer timed out before receiving all expected records.
    #[error(
        "{read} of {wanted} records were received, then none for {after:?}: the topic has too few records, or no producer is running"
    )]
    Starved {
        /// Records read.
        read: u64,
        /// Records expected.
        wanted: u64,
        /// Time spent waiting for the next record.
        after: Duration,
    },
    /// Some partitions have stopped acknowledging records.
    #[error("{partitions} partitions have acknowledged nothing for {after:?}")]
    Stalled {
        /// Number of affected partitions.
        partitions: usize,
        /// Time without an acknowledgement.
        after: Duration,
    },
    /// Some partitions are not being consumed.
    #[error(
        "{partitions} partitions are not being read by their assigned consumers after {after:?}"
    )]
    Unread {
        /// Number of unconsumed partitions.
        partitions: usize,
        /// Time spent waiting.
        after: Duration,
    },
    /// Some partitions have no leader.
    #[error("not all partitions have a leader after {after:?}")]
    Leaderless {
        /// Time spent waiting.
        after: Duration,
    },
    /// Replicas are not up to date.
    #[error("some replicas are missing or out of sync after {after:?}")]
    NotInSync {
        /// Time spent waiting.
        after: Duration,
    },
    /// The cluster did not become healthy.
    #[error("the cluster is not healthy after {after:?}: {trouble}")]
    Unhealthy {
        /// Time spent waiting.
        after: Duration,
        /// The output of `timberline cluster health`.
        trouble: String,
    },
    /// A cluster operation did not complete.
    #[error("{what} is {state}: {message}")]
    Operation {
        /// A description of the cluster operation.
        what: String,
        /// The operation's state.
        state: &'static str,
        /// The message reported by the cluster.
        message: String,
    },
    /// A broker process failed to start or exited unexpectedly.
    #[error("{what}; its log is {log}:\n{tail}")]
    Process {
        /// A description of the failure.
        what: String,
        /// Path of the broker's log file.
        log: PathBuf,
        /// The last lines of the log.
        tail: String,
    },
    /// A drill's external client failed.
    #[error("the client program: {0}")]
    ClientProgram(String),
    /// A file cannot be read or written.
    #[error("{what}: {source}")]
    Io {
        /// The failed operation, including the path.
        what: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A task of the workload panicked.
    #[error("a task of the workload ended early: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl Error {
    /// Creates a broker process error that includes the tail of its log.
    pub fn process(what: String, log: &Path) -> Error {
        Error::Process {
            what,
            log: log.to_owned(),
            tail: tail_of(log),
        }
    }

    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }
}

/// The last lines of a log.
pub fn tail_of(log: &Path) -> String {
    use std::io::{Read, Seek, SeekFrom};
    let mut bytes = Vec::new();
    let read = File::open(log).and_then(|mut file| {
        let end = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(end.saturating_sub(TAIL_BYTES)))?;
        file.take(TAIL_BYTES).read_to_end(&mut bytes)
    });
    if read.is_err() {
        return String::new();
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

/// Number of broker log lines included in an error.
const TAIL_LINES: usize = 12;

/// Number of bytes read from the end of the log to find its last lines.
const TAIL_BYTES: u64 = 16 << 10;
