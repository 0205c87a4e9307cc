//! Replaces the log with a staged snapshot: immediately in memory, and on disk with one journal
//! record.
//!
//! The record is written by the next group commit, before any later append. The snapshot must not
//! be acknowledged until that commit is synced and the durable index advances. An earlier crash
//! recovers the previously committed entries, which the snapshot also contains.
//!
//! An intervening checkpoint lists the new segments, and replaying the record then finds them in
//! the table.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Log, LogState};
use crate::bugs::Bug;
use crate::error::{Error, Result};
use crate::ids::FileId;
use crate::install::Install;
use crate::log::snapshot::Sealed;
use crate::membership::Memberships;
use crate::snapshot::EntryPosition;

/// A snapshot installation's journal record, waiting for a group commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InstallRecord {
    /// The file that holds the checkpoint row.
    pub(crate) file: FileId,
    /// The last installed segment.
    pub(crate) last_file: FileId,
    /// The index of the snapshot's last entry.
    pub(crate) last_index: u64,
}

impl Log {
    /// Replaces the log with a finished snapshot, discarding uncommitted entries and damage. The
    /// commit index and term rise to those of its last entry. The snapshot is durable when
    /// [`Log::durability`] reaches that entry. Performs no I/O.
    ///
    /// # Errors
    /// [`Error::Refused`] if the snapshot is unfinished, belongs to another log or is already
    /// committed locally; [`Error::Poisoned`]. The log is then unchanged and the staged files are
    /// deleted.
    pub fn install(self: &Arc<Self>, install: Install) -> Result<()> {
        self.shared.check_poison()?;
        if !Arc::ptr_eq(install.log(), self) {
            return Err(Error::Refused("the snapshot belongs to another log".into()));
        }
        let mut state = self.state.lock();
        if state.removed {
            return Err(Error::Refused("the replica was removed".into()));
        }
        if install.end().0 <= state.committed.index {
            return Err(Error::Refused(format!(
                "entry {} is committed, the snapshot ends at {}",
                state.committed.index,
                install.end().0
            )));
        }
        let Some((holder, live, files)) = install.into_live() else {
            return Err(Error::Refused("the snapshot is not finished".into()));
        };
        let (row, producers) = (live.row, live.producers);
        state.install = Some(InstallRecord {
            file: holder.id,
            last_file: row.tail.file,
            last_index: row.tail.index,
        });
        // Only committed entries are known to be in both the old log and the snapshot.
        state.durable = state.durable.min(state.committed.index);
        // Prevent a reader in an old segment from continuing into uncommitted entries.
        let committed = state.committed;
        if let Some(file) = self.files.read().iter().find(|f| f.id == committed.file) {
            file.truncate_at(committed.pos);
        }
        state.clear_tail();
        if state.hard.term < row.tail.term {
            state.hard.term = row.tail.term;
            state.hard.vote = 0;
            state.hard_version += 1;
        }
        state.hard.commit = row.tail.index;
        state.tail = row.tail;
        state.tail_closed = true;
        state.closed_at_start = false;
        state.committed = row.committed;
        state.producers = producers.clone();
        state.producers_committed = producers;
        state.producers_encoded = Some(row.producers);
        state.terms = row.terms;
        state.sealed = Some(Sealed {
            last: row.tail,
            membership: row.membership.clone(),
        });
        state.memberships = Memberships::new(row.membership);
        state.unverified = None;
        state.broken = None;
        let size = files.iter().map(|f| f.end()).sum();
        // Replaced segments count towards the size until a checkpoint drops them.
        self.size_bytes.fetch_add(size, Ordering::Relaxed);
        let replaced = std::mem::replace(&mut *self.files.write(), files);
        replaced.iter().for_each(|file| file.set_replaced());
        self.install_compaction(row.compaction);
        state.pins.release();
        state.dead.extend(replaced);
        state.dead.push(holder);
        self.hints.invalidate_after(0);
        self.end_offset
            .store(row.tail.next_offset, Ordering::Release);
        self.high_watermark
            .fetch_max(row.tail.next_offset, Ordering::AcqRel);
        self.publish_stable_offset(&state);
        self.log_start.fetch_max(row.log_start, Ordering::AcqRel);
        self.enqueue(&mut state);
        drop(state);
        self.shared.want_checkpoint();
        Ok(())
    }

    /// Injected bug: journals a staged segment like a regular new one.
    pub(crate) fn journal_staged(self: &Arc<Self>, id: FileId, first: &EntryPosition) {
        if self.shared.has_bug(Bug::StagedLive) {
            let first = first.within(FileId::NONE, 0);
            let path = self.shared.segment_path(&self.spec, id);
            let segment = crate::segment::Segment::existing(id, first, path, 0, false, 0);
            let mut state = self.state.lock();
            state.new_files.push(Arc::new(segment));
            self.enqueue(&mut state);
        }
    }
}

impl LogState {
    /// Discards all pending work for the replaced segments.
    fn clear_tail(&mut self) {
        self.entries.clear();
        self.pending.clear();
        self.pending_bytes = 0;
        self.new_files.clear();
        self.pending_syncs.clear();
        self.complete.clear();
        self.active_since_ms = None;
    }
}
