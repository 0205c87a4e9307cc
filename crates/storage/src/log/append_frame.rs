//! Validates replicated frames and appends them unchanged.

use std::sync::Arc;

use bytes::Bytes;
use timberline_record::BatchHeader;

use super::append::Parts;
use super::tail::HEAD_MAX;
use super::{Appended, Log, LogState};
use crate::compaction::Decision;
use crate::error::{Error, Result};
use crate::frame::{EntryKind, FRAME_HEADER_LEN, FrameFault, FrameHeader};

impl Log {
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

/// Checks that the frame is well formed and that the payload matches the header.
pub(crate) fn validate_frame(header: &FrameHeader, payload: &[u8]) -> Result<(), FrameFault> {
    header.check_shape()?;
    header.check_payload(payload)?;
    match header.kind {
        EntryKind::Data | EntryKind::Compacted => {
            let batch = BatchHeader::decode(payload).map_err(|_| FrameFault::BatchHeader)?;
            let agrees = i64::from(batch.last_offset_delta) + 1 == i64::from(header.record_count);
            agrees.then_some(()).ok_or(FrameFault::BatchHeader)
        }
        EntryKind::Decision => match Decision::decode(payload) {
            Some(decision) if decision.goal.compact_below <= header.base_offset => Ok(()),
            _ => Err(FrameFault::Shape),
        },
        EntryKind::LogStart if payload.len() != 8 => Err(FrameFault::Shape),
        _ => Ok(()),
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
