//! Handles file descriptor exhaustion.
//!
//! A segment with unsynced bytes stays open, because closing it could lose a write-back error. If
//! closing other segments is not enough, some are synced and then closed. This adds latency but
//! loses no records.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::disk::{DiskFile, OpenMode};
use crate::error::is_out_of_descriptors;
use crate::files::Shared;
use crate::files::segment::Segment;

/// The number of segments that are synced and closed at a time.
const CLOSE_BATCH_SIZE: usize = 16;
/// How long opening a file waits for a descriptor. The calling shard or reader blocks, and retries
/// after a timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a directory sync waits for a descriptor. A failure stops all writes to the data
/// directory.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry interval when no segment could be closed.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Raises the process's open file limit to the hard limit and returns it. Service managers and
/// container engines set a soft limit of 1,024 for programs that cannot handle more, but allow a
/// much higher value.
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

/// Returns the lowest free file descriptor, which is a lower bound on the number in use.
pub fn next_descriptor() -> usize {
    match std::io::stdin().as_fd().try_clone_to_owned() {
        Ok(copy) => usize::try_from(copy.as_raw_fd()).unwrap_or(0),
        Err(error) if is_out_of_descriptors(&error) => usize::MAX,
        // The probe requires standard input.
        Err(_) => 0,
    }
}

impl Shared {
    /// Opens a file, closing segments first if no file descriptor is available.
    pub(crate) fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.with_descriptor(OPEN_TIMEOUT, || self.disk.open(path, mode))
    }

    /// Makes a directory's entries durable. This briefly uses a file descriptor.
    pub(crate) fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.with_descriptor(SYNC_TIMEOUT, || self.disk.sync_dir(path))
    }

    /// Retries a call until a file descriptor is available or the timeout expires.
    fn with_descriptor<T>(
        &self,
        timeout: Duration,
        mut call: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut until = None;
        loop {
            let error = match call() {
                Err(error) if is_out_of_descriptors(&error) => error,
                other => return other,
            };
            let until = *until.get_or_insert_with(|| {
                tracing::warn!(%error, "out of file descriptors, closing segments; raise the limit of open files");
                Instant::now() + timeout
            });
            if Instant::now() >= until {
                return Err(error);
            }
            if !self.handles.close_unused(CLOSE_BATCH_SIZE) && !self.close_unsynced(None) {
                timberline_runtime::thread::sleep(RETRY_INTERVAL);
            }
        }
    }

    /// Registers a newly opened segment and enforces the open-file limits.
    pub(crate) fn register_open(&self, segment: &Arc<Segment>) {
        let open = self.handles.register(segment);
        let limit = self.options.descriptors_max;
        if open > self.options.open_files_max && open > limit / 4 * 3 {
            // All remaining segments have unsynced bytes. A checkpoint allows them to be closed.
            self.want_checkpoint();
        }
        let below = self.options.descriptors_below;
        let is_scarce = below < usize::MAX && next_descriptor() >= below;
        if is_scarce && self.handles.close_unused(CLOSE_BATCH_SIZE) {
            return;
        }
        if open > limit || is_scarce {
            self.close_unsynced(Some(segment));
        }
    }

    /// Syncs and closes some of the longest-open segments. Returns whether any was closed.
    fn close_unsynced(&self, except: Option<&Arc<Segment>>) -> bool {
        let mut closed = false;
        for segment in self.handles.take(CLOSE_BATCH_SIZE, except) {
            let upto = segment.end();
            if segment.sync(self).is_ok() {
                segment.synced_to(upto);
            }
            match segment.close() {
                true => closed = true,
                // The segment is being written.
                false => self.handles.put_back(&segment),
            }
        }
        closed
    }
}
