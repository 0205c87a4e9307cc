//! The one error type of this crate.

use std::path::PathBuf;

use timberline_client::Reason;

/// What an operation of this crate returns.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the application's code.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a worker ended. The last checkpoint of each partition stands.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An option, or a setting of the job, is out of range.
    #[error("invalid option {option}: {message}")]
    InvalidOption {
        /// Its name.
        option: &'static str,
        /// What is wrong with it.
        message: String,
    },

    /// The cluster refused, or did not answer.
    #[error(transparent)]
    Client(#[from] timberline_client::Error),

    /// The snapshot store refused, is full, or did not answer in time.
    #[error("the snapshot store failed at {path}: {cause}")]
    SnapshotStore {
        /// The file or directory.
        path: String,
        /// What the store said.
        cause: BoxError,
    },

    /// A file of the committed snapshot is missing or damaged.
    #[error(
        "the snapshot file {path} {problem}. Check the location, or restore the file from a backup"
    )]
    SnapshotDamaged {
        /// The file.
        path: String,
        /// What is wrong with it.
        problem: &'static str,
    },

    /// The snapshots are of another job, topic, kind of state, or of a newer version.
    #[error("the snapshots do not fit this job: {0}")]
    Incompatible(String),

    /// There are snapshots, but no checkpoint that names one.
    #[error(
        "partition {partition} has snapshots but no checkpoint: its offset expired, was deleted or was set by hand. \
         Set `adopt_snapshots` to continue from the newest snapshot, or choose an empty location to start without state"
    )]
    CheckpointLost {
        /// The partition.
        partition: i32,
    },

    /// The local store can't be opened, read or written.
    #[error("the local store {} failed: {cause}", path.display())]
    LocalStore {
        /// Its file.
        path: PathBuf,
        /// What the store said.
        cause: BoxError,
    },

    /// The state of a key can't be encoded or decoded, or is too large.
    #[error("the state of key {key:?} cannot be used: {cause}")]
    State {
        /// The key; bytes that are not UTF-8 are replaced.
        key: String,
        /// Why.
        cause: BoxError,
    },

    /// The application's [`Database`](crate::Database) failed.
    #[error("the database failed: {0}")]
    Database(BoxError),

    /// Another worker commits this partition.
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
        /// What the system or the panic said.
        message: String,
    },

    /// Ends a task that was told to stop. A worker does not return it.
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

/// Refuses an option unless the condition holds.
pub(crate) fn ensure(holds: bool, option: &'static str, message: &str) -> Result<()> {
    match holds {
        true => Ok(()),
        false => Err(Error::InvalidOption {
            option,
            message: message.to_owned(),
        }),
    }
}
