//! Storage errors.

use std::io;
use std::path::PathBuf;

/// A storage error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another process, or another store in this process, has locked the data directory.
    #[error(
        "data directory {dir} is in use by another process; stop it, or choose another --data-dir"
    )]
    Locked {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory was written by a newer version. Nothing in it was touched.
    #[error(
        "{what} has format version {found}, but this binary supports up to {known}; run the newer version"
    )]
    NewerFormat {
        /// The affected file.
        what: String,
        /// The version found.
        found: u32,
        /// The highest supported version.
        known: u32,
    },
    /// No space could be reserved. Nothing was written; retry when space was freed.
    #[error("no space left for {wanted} more bytes in the data directory")]
    StorageFull {
        /// Bytes that could not be reserved.
        wanted: u64,
    },
    /// A write or sync failed, or the journal is damaged. The directory is read-only until a
    /// restart.
    #[error("the data directory is read-only until a restart: {why}")]
    Poisoned {
        /// The first failure.
        why: String,
    },
    /// The offset is below the log start or above the high watermark.
    #[error("offset {offset} is outside {log_start}..={high_watermark}")]
    OffsetOutOfRange {
        /// The requested offset.
        offset: i64,
        /// The log start offset.
        log_start: i64,
        /// First offset that is not readable yet.
        high_watermark: i64,
    },
    /// The record is not stored locally and must be read from object storage.
    #[error("offset {offset} is only in tiered storage")]
    Evicted {
        /// The requested offset.
        offset: i64,
    },
    /// This replica has not compacted a range that all replicas had reported as compacted (INV-13).
    /// Retry later or use another replica.
    #[error("this replica cannot serve offsets below {below} until it has compacted them")]
    Uncleaned {
        /// First offset that is served.
        below: i64,
    },
    /// The index is not in the log (any more).
    #[error("entry {index} is not in the log")]
    IndexOutOfRange {
        /// The requested index.
        index: u64,
    },
    /// Offsets `from..to` are corrupt and have no other local copy. Later offsets are still served.
    #[error("offsets {from}..{to} are damaged: {what}")]
    Damaged {
        /// The first offset that cannot be served.
        from: i64,
        /// The first offset after the damage.
        to: i64,
        /// The check that failed.
        what: String,
    },
    /// The directory cannot be opened because the named file is damaged. Nothing was changed.
    #[error("{what} is damaged: {why}")]
    Corrupt {
        /// The affected file.
        what: String,
        /// The check that failed.
        why: String,
    },
    /// A read failed, and continuing without the data could lose acknowledged entries. Nothing was
    /// given up, so the operation succeeds once the disk works again.
    #[error(
        "{what} cannot be read (input/output error), and acknowledged records may depend on it. Check the disk. To give up what cannot be read, create the file {} and start the broker", .signal.display()
    )]
    Unreadable {
        /// The affected file.
        what: String,
        /// The file with which an operator accepts the loss.
        signal: PathBuf,
    },
    /// A directory cannot be listed, so no file in it can be given up or repaired.
    #[error(
        "the directory {what} cannot be read (input/output error). Repair the file system, or give a broker whose data is replicated an empty data directory"
    )]
    UnreadableDirectory {
        /// Its path.
        what: String,
    },
    /// The entry is larger than a frame can be.
    #[error("an entry of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// The entry's size in bytes.
        bytes: u64,
        /// The maximum size in bytes.
        limit: u64,
    },
    /// The frame does not continue this log's last entry, because it comes from a divergent log
    /// (INV-4).
    #[error(
        "entry {index} belongs to another history: its chain hash is {found:#018x}, expected {expected:#018x}"
    )]
    Diverged {
        /// Index of the frame.
        index: u64,
        /// The chain hash that the frame would have after this log's last entry.
        expected: u64,
        /// The chain hash in the frame.
        found: u64,
    },
    /// A received frame is malformed, or its header and payload do not match.
    #[error("entry {index} is not a valid frame: {fault}")]
    InvalidFrame {
        /// Index of the frame.
        index: u64,
        /// The defect in the frame.
        fault: FrameFault,
    },
    /// Readers of truncated entries still hold the segment's mapping. Retry later.
    #[error("{what} is still being read")]
    InUse {
        /// The affected file.
        what: String,
    },
    /// A snapshot's segments were released, because they exceeded the size limit or the replica was
    /// removed or replaced.
    #[error("{what} is no longer part of the snapshot")]
    Released {
        /// The affected file.
        what: String,
    },
    /// The caller violated a precondition, for example by truncating committed entries.
    #[error("refused: {0}")]
    Refused(String),
    /// An operating system call failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation, including the path.
        what: String,
        /// The underlying error.
        source: io::Error,
    },
}

impl Error {
    /// Whether disk space or file descriptors ran out. Nothing was written, and the operation can
    /// be retried.
    pub fn is_shortage(&self) -> bool {
        match self {
            Error::StorageFull { .. } => true,
            Error::Io { source, .. } => is_out_of_descriptors(source),
            _ => false,
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the device could not read a sector.
    pub(crate) fn is_read_error(&self) -> bool {
        matches!(self, Error::Io { source, .. } if is_unreadable(source))
    }

    /// Wraps an I/O error with a description of the operation.
    pub(crate) fn io(context: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
        let context = context.into();
        move |source| Error::Io {
            what: context,
            source,
        }
    }

    /// Creates the error for a damaged part of the data directory.
    pub(crate) fn corrupt(context: impl Into<String>, reason: impl Into<String>) -> Error {
        Error::Corrupt {
            what: context.into(),
            why: reason.into(),
        }
    }
}

/// Results of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// `StorageFull` for a full disk, otherwise the I/O error.
pub(crate) fn full_or(
    error: std::io::Error,
    wanted: u64,
    other: impl FnOnce(std::io::Error) -> Error,
) -> Error {
    if error.kind() == std::io::ErrorKind::StorageFull {
        Error::StorageFull { wanted }
    } else {
        other(error)
    }
}

/// Treats an unreadable sector as empty. Only for data that can be derived again.
pub(crate) fn unreadable_is_empty(error: std::io::Error) -> std::io::Result<usize> {
    if is_unreadable(&error) {
        Ok(0)
    } else {
        Err(error)
    }
}

/// Whether the device or the file system could not supply the data. A direct read gets the block
/// layer's own codes, such as `ENODATA` for a medium error, and a failed checksum has its own too.
pub(crate) fn is_unreadable(error: &std::io::Error) -> bool {
    use rustix::io::Errno;
    let codes = [
        Errno::IO,
        Errno::BADMSG,
        Errno::ILSEQ,
        Errno::TIMEDOUT,
        #[cfg(target_os = "linux")]
        Errno::NODATA,
        #[cfg(target_os = "linux")]
        Errno::NOLINK,
        #[cfg(target_os = "linux")]
        Errno::REMOTEIO,
        #[cfg(target_os = "linux")]
        Errno::UCLEAN,
    ];
    Errno::from_io_error(error).is_some_and(|code| codes.contains(&code))
}

/// Whether a call failed because the process or host ran out of file descriptors. Such a call had
/// no effect.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    let exhausted = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE];
    exhausted
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// The reason that a frame is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameFault {
    /// The header checksum does not match: the header is torn, corrupt or unwritten.
    #[error("header checksum does not match")]
    Header,
    /// The frame was written in a newer format version.
    #[error("format version {0} is newer than this binary supports")]
    Version(u8),
    /// The entry kind is unknown because a newer version wrote the frame. Such a frame must never
    /// be skipped.
    #[error("unknown entry kind {0}")]
    Kind(u8),
    /// The header contains values that no writer produces.
    #[error("impossible length or count")]
    Shape,
    /// The payload's checksum does not match.
    #[error("payload checksum does not match")]
    Payload,
    /// The first 21 bytes of the batch, which its own checksum does not cover, disagree with the
    /// frame.
    #[error("batch header disagrees with the frame")]
    BatchHeader,
    /// The frame does not continue the entry before it.
    #[error("does not continue the entry before it")]
    Chain,
    /// The device cannot read the frame. Unlike the other faults, this one may pass.
    #[error("the disk cannot read it (input/output error)")]
    Unreadable,
    /// The file ends inside the frame.
    #[error("the file ends inside the frame")]
    Short,
}
