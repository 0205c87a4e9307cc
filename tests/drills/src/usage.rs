//! Resource usage of processes and directories.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use timberline_workload::{Error, Result};

/// The block size used by `stat`, in bytes.
const BLOCK_BYTES: u64 = 512;

/// CPU time per thread in nanoseconds. Differences are computed per thread, because exited threads
/// disappear.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CpuTime(BTreeMap<String, u64>);

impl CpuTime {
    pub(crate) fn of(pid: u32) -> Result<CpuTime> {
        let tasks = format!("/proc/{pid}/task");
        let entries = std::fs::read_dir(&tasks).map_err(Error::io(format!("reading {tasks}")))?;
        let thread = |entry: std::fs::DirEntry| {
            // The thread may have exited.
            let text = std::fs::read_to_string(entry.path().join("schedstat")).ok()?;
            let spent = text.split_whitespace().next()?.parse().ok()?;
            Some((entry.file_name().to_string_lossy().into_owned(), spent))
        };
        let threads: BTreeMap<_, _> = entries.flatten().filter_map(thread).collect();
        match threads.is_empty() {
            true => Err(Error::Invalid(format!("{tasks} does not report CPU time"))),
            false => Ok(CpuTime(threads)),
        }
    }

    /// CPU time used since an earlier sample.
    pub(crate) fn since(&self, before: &CpuTime) -> Duration {
        let spent = self.0.iter().map(|(thread, spent)| {
            let before = before.0.get(thread).copied().unwrap_or_default();
            spent.saturating_sub(before)
        });
        Duration::from_nanos(spent.sum())
    }
}

/// A process's private memory in bytes. Excludes mapped files, whose pages the kernel can reclaim.
pub(crate) fn memory_bytes(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(&path).map_err(Error::io(format!("reading {path}")))?;
    own_memory(&text).ok_or_else(|| Error::Invalid(format!("{path} does not report memory usage")))
}

fn own_memory(status: &str) -> Option<u64> {
    let mut lines = status.lines();
    let line = lines.find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Counts a process's open file descriptors.
pub(crate) fn open_files(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/fd");
    let open = std::fs::read_dir(&path).map_err(Error::io(format!("reading {path}")))?;
    Ok(open.count() as u64)
}

/// Disk usage in bytes and files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OnDisk {
    pub(crate) bytes: u64,
    pub(crate) files: u64,
}

/// Disk usage of a directory, excluding `skip` matches and concurrently deleted files.
pub(crate) fn on_disk(dir: &Path, skip: &dyn Fn(&Path) -> bool) -> Result<OnDisk> {
    let failed = |error: std::io::Error| Error::io(format!("reading {}", dir.display()))(error);
    let mut found = OnDisk::default();
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(found),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let path = entry.map_err(failed)?.path();
        if skip(&path) {
            continue;
        }
        match std::fs::symlink_metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
            Ok(metadata) if metadata.is_dir() => {
                let below = on_disk(&path, skip)?;
                found.bytes += below.bytes;
                found.files += below.files;
            }
            Ok(metadata) => {
                found.bytes += metadata.blocks() * BLOCK_BYTES;
                found.files += 1;
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_counted_thread_by_thread() {
        let sample = |threads: &[(&str, u64)]| {
            let threads = threads
                .iter()
                .map(|(name, spent)| (name.to_string(), *spent));
            CpuTime(threads.collect())
        };
        let before = sample(&[("1", 100), ("2", 1_000)]);
        let after = sample(&[("1", 150), ("3", 7)]);
        assert_eq!(after.since(&before), Duration::from_nanos(57));
        assert!(CpuTime::of(std::process::id()).is_ok());
    }

    #[test]
    fn only_private_memory_is_counted() {
        let status = "VmRSS:\t   900 kB\nRssAnon:\t   300 kB\nRssFile:\t   600 kB\n";
        assert_eq!(own_memory(status), Some(300 << 10));
        assert_eq!(own_memory("VmRSS: 1 kB\n"), None);
        assert!(memory_bytes(std::process::id()).unwrap() > 0);
        assert!(open_files(std::process::id()).unwrap() > 2);
    }

    #[test]
    fn skipped_files_are_not_counted() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str| {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, vec![1; 10_000]).unwrap();
        };
        let names = ["a", "logs/x/1", "logs/y/1", "logs/y/2"];
        names.iter().for_each(|name| write(name));
        let all = on_disk(dir.path(), &|_| false).unwrap();
        assert_eq!(all.files, 4);
        assert!(all.bytes >= 40_000, "{all:?}");
        let filtered = on_disk(dir.path(), &|path| path.ends_with("logs/y")).unwrap();
        assert_eq!(filtered.files, 2);
        assert_eq!(
            on_disk(&dir.path().join("no"), &|_| false).unwrap().files,
            0
        );
    }
}
