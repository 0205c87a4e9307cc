//! Defers the no-op entry that starts a sole voter's term.
//!
//! A sole voter needs the no-op only for the bookkeeping of raft-rs. Writing it immediately would
//! cost each idle partition one entry per start and one segment per crash, so it is written with
//! the next entry instead. Losing an unwritten no-op is safe because no peer has seen it. Adding a
//! member writes an entry, so new members always find the no-op in the log. The no-op is committed
//! once it is durable.

use timberline_storage::{EntryKind, Error};

use super::Group;
use crate::log_store::LogStore;

impl<S: LogStore> Group<S> {
    /// Defers a no-op that follows the last entry, if allowed.
    pub(super) fn defer(&mut self, index: u64, term: u64) -> bool {
        // The no-op cannot be deferred if a pending membership change could add members.
        let stays_so = self.next_config(u64::MAX).is_none();
        let alone = self.is_sole_voter() && self.membership.learners.is_empty() && stays_so;
        let defers = alone && index == self.log().last_index() + 1;
        if defers {
            self.raw.raft.mut_store().deferred = Some((index, term));
        }
        defers
    }

    /// Writes or discards the deferred no-op before an entry is written. Returns whether the entry
    /// is that no-op.
    pub(super) fn resolve_deferred(
        &mut self,
        index: u64,
        term: u64,
        now_ms: i64,
    ) -> Result<bool, String> {
        match self.raw.raft.raft_log.store.deferred {
            None => return Ok(false),
            Some(deferred) if deferred == (index, term) => return Ok(true),
            Some((at, _)) if index <= at => self.raw.raft.mut_store().deferred = None,
            Some((at, _)) => {
                let written = self.write_deferred(now_ms);
                let written = self.record_write_result(written);
                written.map_err(|error| format!("appending entry {at}: {error}"))?;
            }
        }
        Ok(false)
    }

    /// Writes the deferred no-op, if any, so that another entry can follow.
    pub(super) fn write_deferred(&mut self, now_ms: i64) -> Result<(), Error> {
        if let Some((index, term)) = self.raw.raft.raft_log.store.deferred {
            self.write_noop(term, now_ms)?;
            self.raw.raft.mut_store().deferred = None;
            self.unsynced_noop = Some(index);
        }
        Ok(())
    }

    pub(super) fn write_noop(&self, term: u64, now_ms: i64) -> Result<(), Error> {
        let noop = bytes::Bytes::new();
        let log = self.log();
        log.append_internal(term, EntryKind::Noop, noop, now_ms)
            .map(drop)
    }
}
