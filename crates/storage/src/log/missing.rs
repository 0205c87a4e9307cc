//! Segment files that somebody deletes while the broker runs, such as a cleanup job.
//!
//! A sealed one is damage, as if a start had missed it: the rest of the log is served, and other replicas give it back. One that is
//! still written to may have had entries that no sync has covered, and makes the store read-only.
//!
//! Not here: files that are open, which serve on until they are closed; the repair (`mend`).

use std::io::ErrorKind;
use std::sync::Arc;

use super::Log;
use crate::disk::OpenMode;

impl Log {
    /// Looks for all its files that are not open. Blocking.
    pub(crate) fn find_missing_files(&self) {
        let mut closed = self.files.read().clone();
        closed.retain(|file| !file.is_open() && !file.is_missing());
        for file in closed {
            let opened = self.shared.disk.open(&file.path, OpenMode::ReadOnly);
            let is_gone = opened.is_err_and(|error| error.kind() == ErrorKind::NotFound);
            // The broker deletes a file only after it has left the log.
            if !is_gone || !self.files.read().iter().any(|one| Arc::ptr_eq(one, &file)) {
                continue;
            }
            if file.is_sealed() {
                file.set_missing(self.offset_after(&file));
            } else {
                self.shared.poison_for_deletion(&file.path);
            }
        }
    }
}
