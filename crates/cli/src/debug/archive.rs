//! A size-limited gzipped tar archive with a manifest of included and missing files.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::failure::Failure;

/// Maximum file size. Only the end of a larger file is kept.
pub(super) const FILE_BYTES_MAX: usize = 16 << 20;
/// Maximum total uncompressed size. Files beyond this limit are omitted and listed in the notes.
const BUNDLE_BYTES_MAX: usize = 512 << 20;
/// The archive's top-level directory.
const ROOT: &str = "timberline-debug";

pub(super) struct Archive {
    tar: tar::Builder<GzEncoder<NamedTempFile>>,
    output: PathBuf,
    created_at: u64,
    bytes: usize,
    /// File entries for the manifest.
    files: Vec<Value>,
    /// Omitted items and the reason for each.
    notes: Vec<(String, String)>,
}

/// Summary of a finished bundle.
pub(super) struct BundleSummary {
    pub(super) files: u64,
    /// Size of the archive.
    pub(super) bytes: u64,
    pub(super) notes: Vec<String>,
}

impl Archive {
    /// Starts a bundle in an owner-only temporary file, which is renamed to `output` on completion.
    pub(super) fn create(output: &Path) -> Result<Archive, Failure> {
        if output.exists() {
            let cause = format!("{} already exists", output.display());
            return Err(Failure::usage(cause)
                .next("Specify a different --output, or remove the existing file."));
        }
        let beside = output.parent().filter(|dir| !dir.as_os_str().is_empty());
        let file =
            NamedTempFile::new_in(beside.unwrap_or(Path::new("."))).map_err(failed_at(output))?;
        let made_at = SystemTime::now().duration_since(UNIX_EPOCH);
        Ok(Archive {
            tar: tar::Builder::new(GzEncoder::new(file, Compression::default())),
            output: output.to_owned(),
            created_at: made_at.map_or(0, |since| since.as_secs()),
            bytes: 0,
            files: Vec::new(),
            notes: Vec::new(),
        })
    }

    /// Adds a file, keeping only its end if it is too large.
    pub(super) fn add(&mut self, path: &str, bytes: &[u8]) -> Result<(), Failure> {
        let tail = &bytes[bytes.len().saturating_sub(FILE_BYTES_MAX)..];
        if self.bytes + tail.len() > BUNDLE_BYTES_MAX {
            self.note(
                path,
                format!("the bundle has reached its limit of {BUNDLE_BYTES_MAX} bytes"),
            );
            return Ok(());
        }
        if tail.len() < bytes.len() {
            let cut = bytes.len() - tail.len();
            self.note(path, format!("the first {cut} bytes"));
        }
        self.write(path, tail)?;
        self.bytes += tail.len();
        self.files.push(json!({"path": path, "bytes": tail.len()}));
        Ok(())
    }

    pub(super) fn add_json(&mut self, path: &str, value: &Value) -> Result<(), Failure> {
        self.add(path, format!("{value:#}\n").as_bytes())
    }

    /// Records that an item could not be collected.
    pub(super) fn note(&mut self, path: &str, reason: impl Display) {
        self.notes.push((path.to_owned(), reason.to_string()));
    }

    fn write(&mut self, path: &str, bytes: &[u8]) -> Result<(), Failure> {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.created_at);
        let written = self
            .tar
            .append_data(&mut header, format!("{ROOT}/{path}"), bytes);
        written.map_err(failed_at(&self.output))
    }

    /// Writes the manifest and moves the bundle to its final path.
    pub(super) fn finish(mut self, mut manifest: Value) -> Result<BundleSummary, Failure> {
        manifest["made_at_s"] = self.created_at.into();
        manifest["files"] = std::mem::take(&mut self.files).into();
        let missing = self.notes.iter();
        let missing = missing.map(|(path, reason)| json!({"path": path, "why": reason}));
        manifest["missing"] = missing.collect();
        let files = manifest["files"].as_array().map_or(0, Vec::len) as u64 + 1;
        self.write("manifest.json", format!("{manifest:#}\n").as_bytes())?;
        let failed = failed_at(&self.output);
        let persist = |tar: tar::Builder<GzEncoder<NamedTempFile>>| -> io::Result<File> {
            let mut file = tar.into_inner()?.finish()?;
            file.flush()?;
            file.as_file().sync_all()?;
            file.persist_noclobber(&self.output)
                .map_err(|error| error.error)
        };
        let file = persist(self.tar).map_err(failed)?;
        let bytes = file.metadata().map_or(0, |found| found.len());
        let notes = self
            .notes
            .iter()
            .map(|(path, reason)| format!("{path}: {reason}"));
        Ok(BundleSummary {
            files,
            bytes,
            notes: notes.collect(),
        })
    }
}

fn failed_at(output: &Path) -> impl FnOnce(io::Error) -> Failure + use<> {
    let output = output.display().to_string();
    move |error| Failure::failed(format!("writing {output}: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Read;

    use super::*;

    fn unpacked(path: &Path) -> BTreeMap<String, Vec<u8>> {
        let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(File::open(path).unwrap()));
        let entries = tar.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().display().to_string();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).unwrap();
            (path, bytes)
        });
        entries.collect()
    }

    #[test]
    fn files_round_trip_and_oversized_files_keep_their_tail() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b.tar.gz");
        let mut archive = Archive::create(&path).unwrap();
        archive.add("a/b.txt", b"text").unwrap();
        let mut large = vec![b'x'; FILE_BYTES_MAX + 3];
        large[FILE_BYTES_MAX + 2] = b'!';
        archive.add("large", &large).unwrap();
        archive.note("c", "nobody answers");
        assert!(!path.exists(), "it is there when it is complete");
        let made = archive.finish(json!({"tool": "t"})).unwrap();
        assert_eq!((made.files, made.notes.len()), (3, 2));
        let files = unpacked(&path);
        assert_eq!(files["timberline-debug/a/b.txt"], b"text");
        let tail = &files["timberline-debug/large"];
        assert_eq!((tail.len(), tail.last()), (FILE_BYTES_MAX, Some(&b'!')));
        let manifest: Value =
            serde_json::from_slice(&files["timberline-debug/manifest.json"]).unwrap();
        assert_eq!(manifest["files"][0], json!({"path": "a/b.txt", "bytes": 4}));
        assert_eq!(manifest["missing"][1]["why"], "nobody answers");
        assert_eq!(manifest["tool"], "t");
    }

    #[test]
    fn existing_output_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b.tar.gz");
        let archive = Archive::create(&path).unwrap();
        std::fs::write(&path, "mine").unwrap();
        assert!(Archive::create(&path).is_err());
        assert!(archive.finish(json!({})).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"mine");
    }
}
