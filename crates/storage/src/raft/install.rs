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

use timberline_runtime::RarePath;

use super::{LogState, RaftLog};
use crate::files::segment::Segment;
use crate::format::membership::Memberships;
use crate::format::producers::Producers;
use crate::format::table::TableReplica;
use crate::ids::FileId;
use crate::raft::boundary::Sealed;
use crate::raft::producers::ProducerState;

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

impl RaftLog {
    /// Replaces the state with the checkpoint row of a snapshot. `holder` is the file that stores
    /// the row.
    pub(crate) fn replace_with(
        self: &Arc<Self>,
        state: &mut LogState,
        (row, producers): (TableReplica, Producers),
        holder: Arc<Segment>,
        files: Vec<Arc<Segment>>,
    ) {
        RarePath::Snapshot.reach();
        if row.log_start > 0 {
            RarePath::SnapshotOfTrimmedLog.reach();
        }
        state.unsynced.install = Some(InstallRecord {
            file: holder.id,
            last_file: row.tail.file,
            last_index: row.tail.index,
        });
        // Only committed entries are known to be in both the old log and the snapshot.
        state.unsynced.durable = state.unsynced.durable.min(state.committed.index);
        // Prevent a reader in an old segment from continuing into uncommitted entries.
        let committed = state.committed;
        if let Some(file) = self.segments.read().iter().find(|f| f.id == committed.file) {
            file.truncate_at(committed.pos);
        }
        state.entries.clear();
        self.records.set_proposed_start(0);
        state.unsynced.discard();
        state.unsynced.pending_syncs.clear();
        state.seals.complete.clear();
        state.active_since_ms = None;
        if state.hard.term < row.tail.term {
            state.hard.term = row.tail.term;
            state.hard.vote = 0;
            state.unsynced.hard_version += 1;
        }
        state.hard.commit = row.tail.index;
        state.tail = row.tail;
        state.tail_closed = true;
        state.closed_at_start = false;
        state.committed = row.committed;
        state.producers = ProducerState::new(producers.clone(), producers);
        state.terms = row.terms;
        state.seals.sealed = Some(Sealed {
            last: row.tail,
            membership: row.membership.clone(),
        });
        state.memberships = Memberships::new(row.membership);
        state.unverified = None;
        state.broken = None;
        let size = files.iter().map(|f| f.end()).sum();
        // Replaced segments count towards the size until a checkpoint drops them.
        self.segments.grow(size);
        // Before the segments change, so that readers never miss the records that precede them.
        self.segments.set_uploaded(row.tier.pointer.uploaded);
        let replaced = std::mem::replace(&mut *self.segments.write(), files);
        replaced.iter().for_each(|file| file.set_replaced());
        self.install_compaction(row.compaction);
        state.pins.release();
        state.dead.extend(replaced);
        state.dead.push(holder);
        self.reader.hints.invalidate_after(0);
        self.segments.set_end(row.tail.next_offset);

        self.publish(state);
        self.segments.advance_start(row.log_start);
        self.change_tier(|tier| *tier = row.tier);
        self.enqueue(state);
    }
}
