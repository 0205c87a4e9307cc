//! The operating system's file system (Linux): `pwritev`, `fdatasync`, `fallocate`, `O_DIRECT`,
//! `flock`, `mmap`.
//!
//! System errors are returned unchanged, so `raw_os_error` is available, and the caller must add
//! the path. Interrupted calls are retried. A failed sync is never retried.

mod file;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::{AtFlags, OFlags, StatxFlags};
use rustix::io::Errno;

use self::file::RealFile;
use super::quota::Quota;
use super::{DirEntry, DirLock, Disk, DiskFile, OpenMode};

/// The largest unit in which the kernel allocates the page cache.
const CACHE_UNIT_MAX: u64 = 2 << 20;
/// Files contain user data, so they are not world-accessible.
const FILE_MODE: u32 = 0o640;
/// As [`FILE_MODE`], for directories.
const DIR_MODE: u32 = 0o750;

/// The operating system's disk. Clones share the direct I/O and quota status.
#[derive(Clone, Debug, Default)]
pub struct RealDisk {
    direct_unsupported: Arc<AtomicBool>,
    quota: Arc<Quota>,
}

impl RealDisk {
    /// Creates a disk with access to all paths that the process can access.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether a file system has rejected direct reads. If so, [`DiskFile::read_device_at`] cannot
    /// bypass the page cache.
    #[must_use]
    pub fn direct_reads_refused(&self) -> bool {
        self.direct_unsupported.load(Ordering::Relaxed)
    }
}

impl Disk for RealDisk {
    fn cache_id(&self, path: &Path) -> Option<Vec<u8>> {
        super::cache_id::of(path).map(String::into_bytes)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match mode {
            OpenMode::Existing => options.write(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
            OpenMode::CreateOrOpen => options.write(true).create(true),
            OpenMode::ReadOnly => &mut options,
        };
        let file = options
            .open(path)
            .map_err(|error| self.quota.as_full(error))?;
        if mode == OpenMode::ReadOnly && file.metadata()?.is_dir() {
            return Err(Errno::ISDIR.into());
        }
        Ok(Arc::new(RealFile {
            file: Arc::new(file),
            direct_writer: match mode {
                OpenMode::ReadOnly => OnceLock::from(None),
                _ => OnceLock::new(),
            },
            direct_unsupported: Arc::clone(&self.direct_unsupported),
            quota: Arc::clone(&self.quota),
        }))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        match DirBuilder::new().mode(DIR_MODE).create(path) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists && fs::metadata(path)?.is_dir() => {
                Ok(())
            }
            other => other.map_err(|error| self.quota.as_full(error)),
        }
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let meta = match fs::metadata(entry.path()) {
                Ok(meta) => meta,
                // The entry was removed after the directory was read, or is a dangling link.
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                Err(e) => return Err(e),
            };
            entries.push(DirEntry {
                name: entry.file_name().to_string_lossy().into_owned(),
                is_dir: meta.is_dir(),
                len: if meta.is_dir() { 0 } else { meta.len() },
            });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let dir = OpenOptions::new()
            .read(true)
            .custom_flags(OFlags::DIRECTORY.bits() as i32)
            .open(path)?;
        dir.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<DirLock> {
        let created = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path);
        let file = match created {
            Err(e) if e.kind() == ErrorKind::IsADirectory => File::open(path)?,
            other => other?,
        };
        // flock belongs to the open file, not to the process: a second lock in this process
        // conflicts too.
        file.try_lock()?;
        let locked = file.metadata()?;
        let path = path.to_owned();
        let presence_check = move || match std::fs::metadata(&path) {
            Ok(found) => (found.dev(), found.ino()) == (locked.dev(), locked.ino()),
            // Other errors do not imply that the path was removed.
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        Ok(DirLock::with_presence_check(file, presence_check))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        // A new segment needs an inode. File systems without an inode limit report 0 of 0.
        match stat.f_files > 0 && stat.f_favail == 0 || self.quota.recently_exceeded() {
            true => Ok(0),
            false => Ok(stat.f_bavail.saturating_mul(stat.f_frsize)),
        }
    }

    fn total_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }
}

/// Whether a path is on tmpfs or ramfs, where a sync succeeds without persisting anything.
pub fn is_in_memory(path: &Path) -> bool {
    // File system type numbers from statfs(2).
    const TMPFS: u32 = 0x0102_1994;
    const RAMFS: u32 = 0x8584_58f6;
    rustix::fs::statfs(path).is_ok_and(|stat| matches!(stat.f_type as u32, TMPFS | RAMFS))
}

/// The mount option with which the file system of a path ignores syncs or does not flush the drive.
pub fn ignores_syncs(path: &Path) -> Option<&'static str> {
    let mount = rustix::fs::statx(rustix::fs::CWD, path, AtFlags::empty(), StatxFlags::MNT_ID);
    let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
    unsafe_option(&mounts, mount.ok()?.stx_mnt_id)
}

fn unsafe_option(mounts: &str, mount_id: u64) -> Option<&'static str> {
    let id = format!("{mount_id} ");
    let line = mounts.lines().find(|line| line.starts_with(&id))?;
    let options = line.rsplit(' ').next()?;
    [
        "volatile",
        "fsync=volatile",
        "nobarrier",
        "barrier=0",
        "fsync_mode=nobarrier",
    ]
    .into_iter()
    .find(|name| options.split(',').any(|option| option == *name))
}

/// Repeats a call that a signal interrupted.
fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retried_read_leaves_cached_neighbors_in_memory() {
        const LEN: usize = 256 << 10;
        let file = RealFile {
            file: Arc::new(tempfile::tempfile().unwrap()),
            direct_writer: OnceLock::new(),
            direct_unsupported: Arc::default(),
            quota: Arc::default(),
        };
        file.write_at(0, &[&vec![7; LEN]]).unwrap();
        file.sync().unwrap();
        let map = file.map(CACHE_UNIT_MAX).unwrap();
        assert!(map.is_resident(0, LEN));

        let mut byte = [0];
        assert_eq!(file.read_without_neighbors(0, &mut byte).unwrap(), 1);
        assert_eq!(byte, [7]);
        assert!(map.is_resident(0, LEN));
    }
}
