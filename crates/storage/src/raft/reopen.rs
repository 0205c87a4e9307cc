//! Decides whether appends can resume in the last segment after an unclean shutdown.
//!
//! Live segments are never overwritten, and stray bytes may follow the last verified entry. Reuse
//! is safe if that space is zero both on the device and in the page cache after journal replay.
//! This avoids creating a segment for the election entry that follows every crash.
//!
//! Recovery sets `may_reopen` only if its checkpoint table and the subsequent journal leave the
//! segment open. Both are replayed again if the newer table is lost, and entries after a truncation
//! point would then be ignored.
//!
//! The check runs at the first append. Until then, checkpoints record the segment as open, except
//! for the final checkpoint of a clean shutdown, which the next startup trusts.

use std::sync::Arc;

use super::{LogState, RaftLog};
use crate::files::segment::Segment;
use crate::format::file_header::{ENCODED_LEN, FileHeader};

/// Maximum bytes to check after the last entry. A segment with more trailing space is not reopened.
const CHECKED_BYTES_MAX: u64 = 64 << 10;

impl RaftLog {
    /// At the first append, reopens the segment that recovery closed, if that is safe.
    pub(super) fn reopen_tail(&self, state: &mut LogState) {
        if !std::mem::take(&mut state.closed_at_start) || !state.tail_closed {
            return;
        }
        let last = self.segments.read().last().cloned();
        let can_reopen = last.is_some_and(|last| {
            last.id == state.tail.file
                && last.end() == state.tail.pos
                && !last.is_sealed()
                && !state.seals.sealing.contains(&last.id)
                && last.damage().is_empty()
                && self.is_blank_after_end(&last).unwrap_or(false)
        });
        state.tail_closed = !can_reopen;
    }

    /// Whether the next append is known to start a new segment.
    pub(crate) fn is_tail_closed(&self) -> bool {
        self.state.lock().tail_closed
    }

    /// Whether the segment belongs to this replica and contains only zeros after its last entry.
    fn is_blank_after_end(&self, segment: &Arc<Segment>) -> std::io::Result<bool> {
        let handle = segment.handle(&self.shared);
        let handle = handle.map_err(std::io::Error::other)?;
        let mut header = [0; ENCODED_LEN];
        handle.file.read_at(0, &mut header)?;
        if !FileHeader::decode(&header).is_ok_and(|header| header.spec == self.spec) {
            return Ok(false);
        }
        let (end, len) = (segment.end(), handle.file.len()?);
        let trailing = len.saturating_sub(end);
        // A sealed or transferred segment has no trailing space.
        if trailing == 0 || trailing > CHECKED_BYTES_MAX {
            return Ok(false);
        }
        let mut bytes = vec![0; trailing as usize];
        let is_blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        handle.file.read_at(end, &mut bytes)?;
        if !is_blank(&bytes) {
            return Ok(false);
        }
        // After a failed sync, the page cache and the device may each hold data that the other
        // lacks.
        handle.file.read_device_at(end, &mut bytes)?;
        Ok(is_blank(&bytes))
    }
}
