//! Lists a directory's segment files by name, without reading them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::RecoveryReport;
use crate::error::{Error, Result, is_unreadable};
use crate::files::Shared;
use crate::ids::FileId;

/// Segment files by ID.
pub(crate) type Paths = BTreeMap<FileId, PathBuf>;

/// Segment files and snapshot install files, by ID.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) files: Paths,
    /// The files that hold the checkpoint rows of snapshot installations.
    pub(crate) installs: BTreeMap<FileId, PathBuf>,
}

impl Listing {
    pub(crate) fn max_id(&self) -> u64 {
        let last = |of: &BTreeMap<FileId, _>| of.last_key_value().map_or(0, |(id, _)| id.0);
        last(&self.files).max(last(&self.installs))
    }
}

/// Lists `logs/*/*.seg` and `logs/*/*.ins`. Other files are reported and left untouched.
pub(crate) fn list(shared: &Shared, report: &mut RecoveryReport) -> Result<Listing> {
    let mut listing = Listing::default();
    let logs = shared.logs_dir();
    // Mark `logs/` for syncing, because a topic directory from the previous run may not be durable
    // yet.
    shared.dirs.changed(&logs);
    // No consent helps with an unreadable directory, because no file can be repaired in it.
    let context = |path: &PathBuf| {
        let name = path.display().to_string();
        move |error: std::io::Error| match is_unreadable(&error) {
            true => Error::UnreadableDirectory { what: name },
            false => Error::io(format!("listing {name}"))(error),
        }
    };
    let topics = match shared.disk.list(&logs) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            shared.disk.create_dir(&logs).map_err(context(&logs))?;
            shared.dirs.changed(&shared.dir);
            Vec::new()
        }
        other => other.map_err(context(&logs))?,
    };
    for topic in topics {
        let dir = logs.join(&topic.name);
        if !topic.is_dir {
            report.foreign.push(dir.display().to_string());
            continue;
        }
        let entries = shared.disk.list(&dir).map_err(context(&dir))?;
        for entry in entries {
            let path = dir.join(&entry.name);
            match parse(&entry.name).filter(|_| !entry.is_dir) {
                Some((id, true)) => {
                    listing.files.insert(id, path);
                }
                Some((id, false)) => {
                    listing.installs.insert(id, path);
                }
                None => report.foreign.push(path.display().to_string()),
            }
        }
    }
    Ok(listing)
}

/// Parses a file name into its ID and whether it is a segment.
pub(crate) fn parse(name: &str) -> Option<(FileId, bool)> {
    let (name, kind) = name.rsplit_once('.')?;
    let is_segment = match kind {
        "seg" => true,
        "ins" => false,
        _ => return None,
    };
    let (partition, file) = name.split_once('-')?;
    partition.parse::<u32>().ok()?;
    let id = u64::from_str_radix(file, 16)
        .ok()
        .filter(|_| file.len() == 16)?;
    Some((FileId(id), is_segment))
}
