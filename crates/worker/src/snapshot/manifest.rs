//! Snapshot manifests and file names.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies a manifest or a run. IDs increase with a partition's checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FileId {
    /// The epoch of the owner that wrote the file.
    pub(crate) epoch: u64,
    pub(crate) number: u64,
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:010}", self.epoch, self.number)
    }
}

impl FileId {
    /// Parses the ID from a file name, including the temporary name of an upload.
    pub(crate) fn parse(name: &str) -> Option<FileId> {
        let id = name.trim_start_matches('.').split('.').next()?;
        let (epoch, number) = id.split_once('-').filter(|(epoch, _)| epoch.len() >= 10)?;
        Some(FileId {
            epoch: epoch.parse().ok()?,
            number: number.parse().ok()?,
        })
    }

    pub(super) fn manifest(self) -> String {
        format!("{self}.manifest")
    }

    pub(super) fn part(self, part: u32) -> String {
        format!("{self}.{part}")
    }
}

/// A sorted sequence of entries with unique keys: the changes of one checkpoint, or the result of
/// merging several runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(super) id: FileId,
    /// The newest checkpoint whose changes the run includes.
    pub(super) newest: FileId,
    pub(super) parts: u32,
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

/// Describes a partition's snapshot at one checkpoint. Stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) layout: String,
    pub(crate) state_version: u8,
    /// The offset of the next record to read.
    pub(crate) offset: i64,
    pub(crate) watermark_ms: i64,
    /// The runs, oldest first. A key's newest entry wins. The first run is the *base*, which needs
    /// no tombstones.
    pub(crate) runs: Vec<Run>,
}
