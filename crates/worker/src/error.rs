//! The error type of this crate.

use std::path::PathBuf;

use timberline_client::Reason;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error returned by application code.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error that stopped a worker. Each partition's last checkpoint remains valid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An option, or a setting of the job, is out of range.
    #[error("invalid option {option}: {message}")]
    InvalidOption {
        /// The option's name.
        option: &'static str,
        /// A description of the problem.
        message: String,
    },

    /// The cluster rejected a request or did not respond.
    #[error(transparent)]
    Client(#[from] timberline_client::Error),

    /// The snapshot store rejected a request, is full, or timed out.
    #[error("the snapshot store failed at {path}: {cause}")]
    SnapshotStore {
        /// The file or directory.
        path: String,
        /// The underlying error.
        cause: BoxError,
    },

    /// A file of the committed snapshot is missing or damaged.
    #[error(
        "the snapshot file {path} {problem}. Check the location, or restore the file from a backup"
    )]
    SnapshotDamaged {
        /// The file.
        path: String,
        /// A description of the problem.
        problem: &'static str,
    },

    /// The snapshots belong to a different job, topic or state type, or to a newer version.
    #[error("the snapshots do not fit this job: {0}")]
    Incompatible(String),

    /// Snapshots exist, but no checkpoint references any of them.
    #[error(
        "partition {partition} has snapshots but no checkpoint: its offset expired, was deleted or was set by hand. \
         Set `adopt_snapshots` to continue from the newest snapshot, or choose an empty location to start without state"
    )]
    CheckpointLost {
        /// The partition.
        partition: i32,
    },

    /// The local store cannot be opened, read or written.
    #[error("the local store {} failed: {cause}", path.display())]
    LocalStore {
        /// The store's file.
        path: PathBuf,
        /// The underlying error.
        cause: BoxError,
    },

    /// The state of a key cannot be encoded or decoded, or is too large.
    #[error("the state of key {key:?} cannot be used: {cause}")]
    State {
        /// The key; bytes that are not UTF-8 are replaced.
        key: String,
        /// The underlying error.
        cause: BoxError,
    },

    /// The application's [`Database`](crate::Database) failed.
    #[error("the database failed: {0}")]
    Database(BoxError),

    /// Another worker has taken over this partition.
    #[error(
        "another worker has taken partition {partition}. Check that no other job has the same name or table of checkpoints"
    )]
    Fenced {
        /// The partition.
        partition: i32,
    },

    /// A thread could not be started, or panicked.
    #[error("a thread of partition {partition} failed: {message}")]
    Thread {
        /// The partition.
        partition: i32,
        /// The system error or panic message.
        message: String,
    },

    /// Ends a task after a stop request. Never returned by a worker.
    #[doc(hidden)]
    #[error("stopped")]
    Stopped,
}

impl Error {
    /// Whether opening the task again may help.
    pub(crate) fn is_transient(&self) -> bool {
        use timberline_client::Error as Client;
        match self {
            Error::Client(
                Client::InvalidRecord { .. }
                | Client::InvalidOption { .. }
                | Client::CorruptBatch { .. }
                | Client::DataDamaged { .. }
                | Client::OffsetOutOfRange { .. },
            ) => false,
            Error::Client(error) => !matches!(
                error.reason(),
                Some(
                    Reason::UnknownTopic
                        | Reason::UnknownPartition
                        | Reason::PermissionDenied
                        | Reason::InvalidArgument
                        | Reason::InvalidTopicName
                        | Reason::RecordTooLarge
                )
            ),
            Error::SnapshotStore { .. }
            | Error::LocalStore { .. }
            | Error::Database(_)
            | Error::Fenced { .. } => true,
            _ => false,
        }
    }

    pub(crate) fn panicked(partition: i32, panic: &(dyn std::any::Any + Send)) -> Error {
        let literal = panic.downcast_ref::<&str>().copied();
        let message = literal.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        let message = message.unwrap_or("it panicked").to_owned();
        Error::Thread { partition, message }
    }
}

/// Rejects an option unless the condition holds.
pub(crate) fn ensure(holds: bool, option: &'static str, message: &str) -> Result<()> {
    holds.ok_or_else(|| Error::InvalidOption {
        option,
        message: message.to_owned(),
    })
}
