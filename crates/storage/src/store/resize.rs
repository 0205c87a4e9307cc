//! Changes the size of an existing journal.
//!
//! Invariants:
//! - The size changes only while neither checkpoint table needs anything in the journal.
//! - The file is at least as long as either table says, or recovery would report a loss.
//!
//! The journal never grows by itself, because its size bounds the time and memory of recovery.

use std::ops::Range;

use crate::error::{Error, Result};
use crate::format::journal::ring::Ring;
use crate::store::Store;
use crate::store::erase::STEP_BYTES;
use crate::store::recovery::format::{journal_bytes, reserve_journal};

impl Store {
    /// Gives the journal the configured size. Must be called before any write. Blocking.
    ///
    /// # Errors
    /// After [`Error::StorageFull`], the journal is unchanged and the store can be used. Other errors
    /// require opening it again.
    pub fn resize_journal(&self) -> Result<()> {
        let (shared, io) = (self.shared(), || Error::io("resizing the journal"));
        let (file, old, head) = {
            let journal = self.inner.journal.lock();
            (
                journal.ring.file().clone(),
                journal.ring.len(),
                journal.head,
            )
        };
        let new = journal_bytes(shared);
        if new != old {
            let (wanted, space) = (new.saturating_sub(old), self.space());
            if wanted > space.free_bytes.saturating_sub(2 * space.margin_bytes)
                && space.total_bytes > 0
                && self.external_journal().is_none()
            {
                return Err(Error::StorageFull { wanted });
            }
            // Recovery has written the other table.
            self.checkpoint_now(false)?;
            reserve_journal(shared, &*file, new)?;
            // Old group commits would be out of order in the new ring.
            erase(
                Ring::new(file.clone(), old, head),
                head.saturating_sub(old)..head,
            )?;
            // The ring itself initializes only the blocks after its head, in its first lap.
            erase(Ring::new(file.clone(), new, head), old..head.min(new))?;
            file.sync().map_err(io())?;
            self.inner.journal.lock().ring = Ring::new(file.clone(), new, head);
            let written = self
                .checkpoint_now(false)
                .and_then(|()| self.checkpoint_now(false));
            shared.fatal(written).or_else(|_| shared.check_poison())?;
            tracing::info!(from = old, to = new, "the journal was resized");
        }
        // This also completes an interrupted change.
        if file.len().map_err(io())? > new {
            file.set_len(new).and_then(|()| file.sync()).map_err(io())?;
        }
        Ok(())
    }
}

pub(super) fn erase(ring: Ring, positions: Range<u64>) -> Result<()> {
    let mut steps = positions.clone().step_by(STEP_BYTES as usize);
    steps.try_for_each(|at| ring.erase(at, STEP_BYTES.min(positions.end - at)))
}
