//! What a snapshot consists of, and the names of its files.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Names a manifest or a run. Ids rise along a partition's checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct FileId {
    /// Of the owner that wrote it.
    pub(crate) epoch: u64,
    pub(crate) number: u64,
}

impl fmt::Display for FileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:010}", self.epoch, self.number)
    }
}

impl FileId {
    /// The id in a file's name, also in the temporary name that a store gives to an upload.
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

/// Entries in the order of their keys, each key once: the changes of one checkpoint, or several runs merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(super) id: FileId,
    /// The last checkpoint whose changes it has.
    pub(super) newest: FileId,
    pub(super) parts: u32,
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

/// A partition at one checkpoint; stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) layout: String,
    pub(crate) state_version: u8,
    /// The next record to read.
    pub(crate) offset: i64,
    pub(crate) watermark_ms: i64,
    /// Oldest first; of a key the newest entry counts. The first is the *base*, which need not have deletions.
    pub(crate) runs: Vec<Run>,
}
