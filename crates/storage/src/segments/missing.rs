//! Detects segments deleted by another process, such as a cleanup job, while the broker runs.
//!
//! A missing sealed segment is treated as damage: the rest of the log is served, and `repair`
//! restores the segment from other replicas. A missing unsealed segment may have held unsynced
//! entries, so it makes the store read-only. Open segments remain readable until they are closed.
//! A sealed segment that the disk cannot open counts as missing until it can be opened again.

use std::io::ErrorKind;
use std::sync::Arc;

use crate::disk::OpenMode;
use crate::error::is_unreadable;
use crate::segments::SegmentList;

impl SegmentList {
    /// Checks that every segment without an open handle still exists. Blocking.
    pub(crate) fn find_missing_files(&self) {
        let mut closed = self.files.read().clone();
        closed.retain(|file| !file.is_open() && !file.is_missing());
        for file in closed {
            let opened = self.shared.disk.open(&file.path, OpenMode::ReadOnly);
            let Err(error) = opened else { continue };
            let is_read_error = is_unreadable(&error) && file.is_sealed();
            let is_missing = error.kind() == ErrorKind::NotFound || is_read_error;
            // The broker deletes only segments that are no longer part of the log.
            if !is_missing
                || !self
                    .files
                    .read()
                    .iter()
                    .any(|segment| Arc::ptr_eq(segment, &file))
            {
                continue;
            }
            if is_read_error {
                file.set_inaccessible(self.offset_after(&file));
            } else if file.is_sealed() {
                file.set_missing(self.offset_after(&file));
            } else {
                self.shared.poison_for_deletion(&file.path);
            }
        }
    }
}
