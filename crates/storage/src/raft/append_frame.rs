//! Validates replicated frames and appends them unchanged.

use std::sync::Arc;

use bytes::Bytes;

use super::append::{Parts, position_after};
use super::tail::HEAD_MAX;
use super::{Appended, RaftLog};
use crate::error::{Error, Result};
use crate::format::effects::validate_frame;
use crate::format::frame::{EntryKind, FRAME_HEADER_LEN, FrameHeader};
use crate::format::position::LogPosition;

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
        self.append_frames(&[(header, payload)])
    }

    /// Like [`RaftLog::append_frame`] for each frame, with one write to one segment. Appends all or none,
    /// and returns the location of the last.
    ///
    /// # Errors
    /// As [`RaftLog::append_frame`]; [`Error::Refused`] unless there is one frame, or all are batches of one term.
    pub fn append_frames(self: &Arc<Self>, frames: &[(&FrameHeader, Bytes)]) -> Result<Appended> {
        let is_batch_of = |term| {
            move |(header, _): &(&FrameHeader, Bytes)| {
                (header.kind, header.term) == (EntryKind::Data, term)
            }
        };
        let first = frames
            .first()
            .filter(|(first, _)| frames.len() == 1 || frames.iter().all(is_batch_of(first.term)));
        let Some((first, first_payload)) = first else {
            return Err(Error::Refused(
                "only batches of one term share a write".into(),
            ));
        };
        // Validate before taking the lock.
        for (header, payload) in frames {
            let index = header.index;
            validate_frame(header, payload)
                .map_err(|fault| Error::InvalidFrame { index, fault })?;
        }
        let state = &mut *self.state.lock();
        let (mut tail, mut len) = (state.tail, 0);
        let mut encoded = Vec::with_capacity(frames.len());
        for (header, payload) in frames {
            self.check_append(state, header.kind, header.term, payload.len())?;
            check_next(&tail, header)?;
            (tail, len) = (
                position_after(header, tail.file, 0),
                len + header.frame_len(),
            );
            let mut head = [0; HEAD_MAX];
            head[..FRAME_HEADER_LEN].copy_from_slice(&header.encode());
            let parts = Parts {
                head,
                head_len: FRAME_HEADER_LEN,
                body: payload.clone(),
            };
            encoded.push((**header, parts));
        }
        let segment = self.file_for(state, first.kind, first_payload, len)?;
        self.write(state, &segment, encoded)
    }
}

/// Checks that the frame directly follows the entry that ends at `tail`.
fn check_next(tail: &LogPosition, header: &FrameHeader) -> Result<()> {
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
