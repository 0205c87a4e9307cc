//! After an unclean stop: whether a log may go on in its last file.
//!
//! No position of a live file is ever given new content, and bytes may lie behind the last proven entry. Where none do, on the device
//! and in the page cache, nothing was ever written there that could still turn up: recovery has put back what the journal has of
//! the file. So a log that gets an entry after every crash, an election's, does not get a file each time.
//!
//! Recovery says whether the file is one to look at (`may_reopen`): the table that it began with, and the journal from there on,
//! must leave it open. They are replayed again when the newer table is lost, and entries behind a cut don't count.
//!
//! Nobody looks before there is an entry. Until then checkpoints have the file as one that may go on, but for the last one of a clean
//! stop: the next start takes its word.

use std::sync::Arc;

use super::{Log, LogState};
use crate::file_header::{ENCODED_LEN, FileHeader};
use crate::segment::Segment;

/// Space behind the end that is looked at, bytes at most: an active file of more than this goes on in another one.
const LOOKED_AT_MAX: u64 = 64 << 10;

impl Log {
    /// Opens the file again that recovery closed, at the first entry after it.
    pub(super) fn reopen_tail(&self, state: &mut LogState) {
        if !std::mem::take(&mut state.closed_at_start) || !state.tail_closed {
            return;
        }
        let last = self.files.read().last().cloned();
        let goes_on = last.is_some_and(|last| {
            last.id == state.tail.file
                && last.end() == state.tail.pos
                && !last.is_sealed()
                && !state.sealing.contains(&last.id)
                && last.damage().is_empty()
                && self.is_blank_behind(&last).unwrap_or(false)
        });
        state.tail_closed = !goes_on;
    }

    /// Whether the next append starts a file, as far as that is known.
    pub(crate) fn is_tail_closed(&self) -> bool {
        self.state.lock().tail_closed
    }

    /// Whether a file is this replica's own, and has nothing but zeros behind its end.
    fn is_blank_behind(&self, segment: &Arc<Segment>) -> std::io::Result<bool> {
        let handle = segment.handle(&self.shared);
        let handle = handle.map_err(std::io::Error::other)?;
        let mut header = [0; ENCODED_LEN];
        handle.file.read_at(0, &mut header)?;
        if !FileHeader::decode(&header).is_ok_and(|header| header.spec == self.spec) {
            return Ok(false);
        }
        let (end, len) = (segment.end(), handle.file.len()?);
        let behind = len.saturating_sub(end);
        // A sealed or shipped file ends where its content does.
        if behind == 0 || behind > LOOKED_AT_MAX {
            return Ok(false);
        }
        let mut bytes = vec![0; behind as usize];
        let is_blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        handle.file.read_at(end, &mut bytes)?;
        if !is_blank(&bytes) {
            return Ok(false);
        }
        // After a failed sync the cache may show less than the device has, or more.
        handle.file.read_device_at(end, &mut bytes)?;
        Ok(is_blank(&bytes))
    }
}
