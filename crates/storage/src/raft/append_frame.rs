//! Validates replicated frames and appends them unchanged.

use std::sync::Arc;

use bytes::Bytes;

use super::append::Parts;
use super::tail::HEAD_MAX;
use super::{Appended, LogState, RaftLog};
use crate::error::{Error, Result};
use crate::format::effects::validate_frame;
use crate::format::frame::{FRAME_HEADER_LEN, FrameHeader};

impl RaftLog {
    /// Appends a frame exactly as the leader stored it. It must be the next entry and continue the
    /// hash chain. Producer state, log start and membership are updated as for a local append.
    ///
    /// # Errors
    /// These leave the log unchanged: [`Error::Refused`] for an unexpected index or a stale term,
    /// [`Error::Diverged`] (INV-4), [`Error::InvalidFrame`] (INV-11), [`Error::TooLarge`] and
    /// [`Error::StorageFull`]. Also [`Error::Poisoned`].
    pub fn append_frame(
        self: &Arc<Self>,
        header: &FrameHeader,
        payload: Bytes,
    ) -> Result<Appended> {
        // Validate before taking the lock.
        validate_frame(header, &payload).map_err(|fault| Error::InvalidFrame {
            index: header.index,
            fault,
        })?;
        let mut state = self.state.lock();
        let state = &mut *state;
        self.check_append(state, header.kind, header.term, payload.len())?;
        check_next(state, header)?;
        let segment = self.file_for(state, header.kind, &payload, header.frame_len())?;
        let mut head = [0; HEAD_MAX];
        head[..FRAME_HEADER_LEN].copy_from_slice(&header.encode());
        let parts = Parts {
            head,
            head_len: FRAME_HEADER_LEN,
            body: payload,
        };
        self.write(state, &segment, header, parts)
    }
}

/// Checks that the frame directly follows this log's last entry.
fn check_next(state: &LogState, header: &FrameHeader) -> Result<()> {
    let tail = &state.tail;
    if header.index != tail.index + 1 {
        return Err(Error::Refused(format!(
            "entry {} does not directly follow entry {}",
            header.index, tail.index
        )));
    }
    // The hash chain covers offset and time, so a mismatch implies that the logs have diverged.
    let follows = header
        .check_follows(tail.index, tail.next_offset, tail.chain)
        .is_ok();
    if follows && header.append_time_ms >= tail.time_ms {
        return Ok(());
    }
    Err(Error::Diverged {
        index: header.index,
        expected: header.chain_after(tail.chain),
        found: header.chain,
    })
}
