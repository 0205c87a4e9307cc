//! What the store does when the process has few file descriptors left.
//!
//! A segment with unsynced bytes keeps its descriptor: an error of the write-back would be lost with it. So where closing
//! the others does not help, some are synced for the purpose. That costs a caller syncs, and nobody a record.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::disk::{DiskFile, OpenMode};
use crate::segment::Segment;
use crate::shared::Shared;

/// Segments that are synced and closed at a time.
const CLOSED_AT_ONCE: usize = 16;
/// How long opening a file waits for a descriptor: a shard or a reader waits with it, and asks again later.
const OPEN_PATIENCE: Duration = Duration::from_secs(1);
/// How long the sync of a directory does: without it the whole directory takes no more writes.
const SYNC_PATIENCE: Duration = Duration::from_secs(60);
/// Between two tries, where nothing could be closed.
const TRY_EVERY: Duration = Duration::from_millis(10);

/// Whether a call failed for want of a file descriptor, the process's or the host's. Nothing was tried then.
pub(crate) fn are_exhausted(error: &io::Error) -> bool {
    let exhausted = [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE];
    exhausted
        .iter()
        .any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Raises the number of files that this process may open to what the host allows it, and returns that. Service managers and
/// container engines begin with 1,024 for the sake of programs that can't handle more, and allow far more.
pub fn raise_limit() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let current = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    current.map_or(usize::MAX, |files| files as usize)
}

/// The number that the next file or connection of this process gets: the lowest that is free. As many are in use, at least.
pub fn next_descriptor() -> usize {
    match std::io::stdin().as_fd().try_clone_to_owned() {
        Ok(copy) => usize::try_from(copy.as_raw_fd()).unwrap_or(0),
        Err(error) if are_exhausted(&error) => usize::MAX,
        // Nothing can be told without standard input.
        Err(_) => 0,
    }
}

impl Shared {
    /// Opens a file, and closes segments for it where there is no descriptor left.
    pub(crate) fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.with_descriptor(OPEN_PATIENCE, || self.disk.open(path, mode))
    }

    /// Makes the entries of a directory durable, which takes a descriptor for a moment.
    pub(crate) fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.with_descriptor(SYNC_PATIENCE, || self.disk.sync_dir(path))
    }

    /// Repeats a call that needs a descriptor until there is one.
    fn with_descriptor<T>(
        &self,
        patience: Duration,
        mut call: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut until = None;
        loop {
            let error = match call() {
                Err(error) if are_exhausted(&error) => error,
                other => return other,
            };
            let until = *until.get_or_insert_with(|| {
                tracing::warn!(%error, "out of file descriptors, closing segments; raise the limit of open files");
                Instant::now() + patience
            });
            if Instant::now() >= until {
                return Err(error);
            }
            if !self.handles.close_unused(CLOSED_AT_ONCE) && !self.close_unsynced(None) {
                std::thread::sleep(TRY_EVERY);
            }
        }
    }

    /// Counts a segment that was just opened, and keeps within the bounds.
    pub(crate) fn count_open(&self, segment: &Arc<Segment>) {
        let open = self.handles.register(segment);
        let most = self.options.descriptors_max;
        if open > self.options.open_files_max && open > most / 4 * 3 {
            // All that are left have unsynced bytes, and it changes that.
            self.want_checkpoint();
        }
        let below = self.options.descriptors_below;
        let is_scarce = below < usize::MAX && next_descriptor() >= below;
        if is_scarce && self.handles.close_unused(CLOSED_AT_ONCE) {
            return;
        }
        if open > most || is_scarce {
            self.close_unsynced(Some(segment));
        }
    }

    /// Syncs some of the segments that were opened first, and closes them. False: there was none.
    fn close_unsynced(&self, but: Option<&Arc<Segment>>) -> bool {
        let mut closed = false;
        for segment in self.handles.take(CLOSED_AT_ONCE, but) {
            let upto = segment.end();
            if segment.sync(self).is_ok() {
                segment.synced_to(upto);
            }
            match segment.close() {
                true => closed = true,
                // Somebody writes to it.
                false => self.handles.put_back(&segment),
            }
        }
        closed
    }
}
