//! Appends the audit trail's lines to its file, across log rotation and a full disk.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use timberline_base::tasks::Task;
use timberline_runtime::sync::mpsc::{Receiver, RecvTimeoutError};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of lines per write.
const LINES_MAX: usize = 1024;

pub(super) struct AuditFile {
    path: PathBuf,
    file: File,
    /// Lines that are not completely written, and how many of their bytes the file has.
    pending: Vec<u8>,
    written: usize,
    /// Whether the file ends within a line that an earlier process has left incomplete.
    is_torn: bool,
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

fn ends_within_line(path: &Path) -> io::Result<bool> {
    let (metadata, mut last) = (path.metadata()?, *b"\n");
    if metadata.is_file() && metadata.len() > 0 {
        File::open(path)?.read_exact_at(&mut last, metadata.len() - 1)?;
    }
    Ok(last != *b"\n")
}

impl AuditFile {
    pub(super) fn open(path: &Path) -> io::Result<AuditFile> {
        Ok(AuditFile {
            path: path.to_owned(),
            file: open(path)?,
            pending: Vec::new(),
            written: 0,
            // The broker may be allowed only to append.
            is_torn: ends_within_line(path).unwrap_or(false),
        })
    }

    /// Writes lines until their sender is dropped. A failed write is retried, while later lines wait.
    pub(super) fn write_all(
        mut self,
        lines: &Receiver<String>,
        queued: &Arc<AtomicU64>,
        task: &Task,
    ) {
        task.reports_every(RETRY_INTERVAL);
        let mut is_failing = false;
        loop {
            if self.pending.is_empty() {
                let first = match lines.recv_timeout(RETRY_INTERVAL) {
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) if !is_failing && !self.is_deleted() => {
                        task.works();
                        continue;
                    }
                    first => first.ok(),
                };
                let batch = first.into_iter().chain(lines.try_iter().take(LINES_MAX));
                self.pending = String::from_iter(batch).into_bytes();
            } else if Arc::strong_count(queued) == 1 {
                return;
            } else {
                timberline_runtime::thread::sleep(RETRY_INTERVAL);
            }
            let (reopened, written) = self.reopen_and_write();
            if written.is_ok() {
                queued.fetch_sub(
                    std::mem::take(&mut self.pending).len() as u64,
                    Ordering::Relaxed,
                );
                self.written = 0;
            }
            let error = written.and(reopened).err();
            is_failing = error.is_some();
            task.report(error.map(|error| format!("the audit trail cannot be written: {error}")));
        }
    }

    fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|at| at.nlink() == 0)
    }

    /// If the path cannot be opened, the old file is better than none, unless it is deleted.
    fn reopen_and_write(&mut self) -> (io::Result<()>, io::Result<()>) {
        match self.follow_rotation() {
            Err(error) if self.is_deleted() => (Ok(()), Err(error)),
            reopened => (reopened, self.write_pending()),
        }
    }

    fn follow_rotation(&mut self) -> io::Result<()> {
        let open_file = self.file.metadata()?;
        let at_path = self.path.metadata();
        if !at_path.is_ok_and(|at| (at.dev(), at.ino()) == (open_file.dev(), open_file.ino())) {
            self.file = open(&self.path)?;
        } else if open_file.len() > 0 || !open_file.is_file() {
            return Ok(());
        }
        // A new or truncated file must not begin with the rest of a line.
        let line_end = self.pending[..self.written]
            .iter()
            .rposition(|byte| *byte == b'\n');
        (self.written, self.is_torn) = (line_end.map_or(0, |at| at + 1), false);
        Ok(())
    }

    fn write_pending(&mut self) -> io::Result<()> {
        if self.is_torn {
            self.file.write_all(b"\n")?;
            self.is_torn = false;
        }
        while self.written < self.pending.len() {
            match self.file.write(&self.pending[self.written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => self.written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_wait_while_the_file_is_deleted_and_cannot_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let (parent, path) = (dir.path().join("log"), dir.path().join("log/audit"));
        std::fs::create_dir(&parent).unwrap();
        let mut file = AuditFile::open(&path).unwrap();
        file.pending = b"one\n".to_vec();
        std::fs::remove_dir_all(&parent).unwrap();
        assert!(file.reopen_and_write().1.is_err());
        std::fs::create_dir(&parent).unwrap();
        file.reopen_and_write().1.unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\n");
    }

    #[test]
    fn a_line_does_not_continue_that_of_an_earlier_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        std::fs::write(&path, "on").unwrap();
        let mut file = AuditFile::open(&path).unwrap();
        file.pending = b"two\n".to_vec();
        file.reopen_and_write().1.unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "on\ntwo\n");
    }

    #[test]
    fn a_line_that_was_cut_short_is_completed_or_repeated_whole() {
        for (is_rotated, expected) in [(false, "one\ntwo\n"), (true, "two\n")] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("audit");
            let mut file = AuditFile::open(&path).unwrap();
            std::fs::write(&path, "one\ntw").unwrap();
            (file.pending, file.written) = (b"one\ntwo\n".to_vec(), 6);
            if is_rotated {
                std::fs::rename(&path, dir.path().join("old")).unwrap();
                std::fs::write(&path, "").unwrap();
            }
            file.follow_rotation().unwrap();
            file.write_pending().unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
        }
    }
}
