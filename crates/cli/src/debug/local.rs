//! Diagnostics for an offline data directory: file list, verification result and recent log lines.

use std::fs;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};
use timberline_storage::disk::RealDisk;
use timberline_storage::verify_directory;

use super::archive::Archive;
use crate::failure::Failure;
use crate::verify;

/// Maximum number of files listed.
const FILES_MAX: usize = 100_000;
/// Maximum bytes included from the end of a log file.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// Adds diagnostics for a data directory without modifying it. A directory that is in use is only
/// listed.
pub(super) async fn add(mut archive: Archive, dir: PathBuf) -> Result<Archive, Failure> {
    let work = tokio::task::spawn_blocking(move || {
        files(&mut archive, &dir)?;
        match verify_directory(Arc::new(RealDisk::new()), &dir) {
            Ok(report) => archive.add_json("local/verify.json", &verify::value(&report))?,
            Err(error) => archive.note("local/verify.json", error),
        }
        log(&mut archive, &dir)?;
        Ok(archive)
    });
    work.await
        .map_err(|error| Failure::failed(format!("reading the data directory: {error}")))?
}

fn files(archive: &mut Archive, dir: &Path) -> Result<(), Failure> {
    let file = "local/files.json";
    let mut found = Vec::new();
    let mut open = vec![dir.to_owned()];
    while let Some(next) = open.pop() {
        let entries = match fs::read_dir(&next) {
            Ok(entries) => entries,
            Err(error) => {
                archive.note(file, format!("{}: {error}", next.display()));
                continue;
            }
        };
        for entry in entries.flatten() {
            let Ok(about) = entry.metadata() else {
                continue;
            };
            match about.is_dir() {
                true => open.push(entry.path()),
                false if found.len() < FILES_MAX => found.push((entry.path(), about.len())),
                false => {
                    archive.note(file, format!("files after the first {FILES_MAX}"));
                    open.clear();
                    break;
                }
            }
        }
    }
    found.sort();
    let files = found.iter().map(|(path, bytes)| {
        let path = path.strip_prefix(dir).unwrap_or(path);
        json!({"path": path.display().to_string(), "bytes": bytes})
    });
    let files: Vec<Value> = files.collect();
    archive.add_json(
        file,
        &json!({"dir": dir.display().to_string(), "files": files}),
    )
}

/// `timberline dev` and drills keep a broker's log beside its data.
fn log(archive: &mut Archive, dir: &Path) -> Result<(), Failure> {
    let Some(path) = dir.parent().map(|home| home.join("log")) else {
        return Ok(());
    };
    let end = fs::File::open(&path).and_then(|mut file| {
        let len = file.seek(SeekFrom::End(0))?;
        file.seek(SeekFrom::Start(len.saturating_sub(LOG_BYTES_MAX)))?;
        let mut bytes = Vec::new();
        file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    });
    match end {
        Ok(bytes) => archive.add("local/log.txt", &bytes),
        // The log file is optional.
        Err(_) => Ok(()),
    }
}
