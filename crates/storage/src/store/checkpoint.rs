//! Checkpoints sync the journaled segments, write the checkpoint table of all replicas, free
//! journal space and delete obsolete segments.
//!
//! A table includes every group commit that precedes its start. Journal space is freed when both
//! tables cover it, and a segment is deleted when neither lists it, so one corrupt slot loses no
//! data.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::bugs::Bug;
use crate::disk::DiskFile;
use crate::error::{Error, Result};
use crate::files::SyncKind;
use crate::files::policy::Priority;
use crate::files::segment::Segment;
use crate::format::table::incremental::{Incremental, Update};
use crate::format::table::{Table, TableReplica};
use crate::raft::unsynced::WriteBack;
use crate::store::Store;
use crate::store::group_commit::{self, Journal};

/// Minimum number of segments for syncing in parallel.
const PARALLEL_SYNC_MIN: usize = 64;

/// Directly synced bytes that justify an early checkpoint. Crash recovery scans every frame written
/// since the last checkpoint.
const EARLY_BYTES: u64 = 32 << 20;
/// Minimum interval before an early checkpoint.
const EARLY_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval before an early checkpoint, as a multiple of the last checkpoint's duration.
const EARLY_INTERVAL_FACTOR: u32 = 20;

/// After a checkpoint with at least this many syncs, deletions wait for a multiple of its duration.
const POSTPONE_SYNCS_MIN: usize = 32;
const POSTPONE_FACTOR: u32 = 8;
const POSTPONE_MAX: Duration = Duration::from_secs(30);
/// Deletions do not wait while less than 1/N of the disk is free.
const POSTPONE_FREE_DIVISOR: u64 = 10;
/// A table is written whole while it is smaller than 1/N of the journal.
const WHOLE_TABLE_DIVISOR: u64 = 1024;

/// Tracks the latest checkpoint table and the journal range that it covers.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    pub(crate) generation: u64,
    /// Which of the two checkpoint table files was written last.
    pub(crate) slot: usize,
    pub(crate) slots: [Arc<dyn DiskFile>; 2],
    /// What this process has written to each file in the incremental format.
    pub(crate) incremental: [Option<Incremental>; 2],
    pub(crate) allows_incremental: bool,
    /// The number of segments that the last checkpoint synced.
    pub(crate) last_syncs: usize,
    /// The journal position at which replay starts for the latest checkpoint table.
    pub(crate) replay_from: u64,
    pub(crate) running: bool,
    /// Checkpoints completed, for statistics.
    pub(crate) done: u64,
    /// Start and end time of the last checkpoint.
    pub(crate) last: (Instant, Instant),
    /// Segments of removed replicas. The next checkpoint schedules them for deletion.
    pub(crate) removed_segments: Vec<Arc<Segment>>,
    /// Segments that only the older checkpoint table may list. The next checkpoint deletes them.
    pub(crate) pending_deletion: Vec<Arc<Segment>>,
    /// The rows last written, for the injected bug that omits idle replicas.
    pub(crate) last_rows: Vec<TableReplica>,
}

/// A checkpoint in progress.
#[derive(Debug)]
pub struct Checkpoint {
    table: Table,
    previous_replay_from: u64,
    /// The sequence number of this checkpoint's capture of the replica state.
    number: u64,
    unsynced: Vec<(Arc<Segment>, u64)>,
    deletable: Vec<Arc<Segment>>,
}

/// One file that is synced for a checkpoint.
#[derive(Debug)]
pub struct CheckpointSync {
    pub(crate) segment: Arc<Segment>,
    pub(crate) upto: u64,
}

impl CheckpointSync {
    pub(crate) fn write_back(&self) -> WriteBack {
        WriteBack {
            segment: self.segment.clone(),
            from: self.segment.synced_pos(),
            to: self.segment.end(),
        }
    }
}

impl Store {
    /// Lets checkpoints write table version 6, which older releases cannot read.
    pub fn allow_incremental_tables(&self) {
        self.inner.checkpoints.lock().allows_incremental = true;
    }

    /// Until when a requested checkpoint waits. Each deletion needs two checkpoints, so with many
    /// active logs they would otherwise run continuously.
    pub(crate) fn checkpoint_postponed_until(&self, now: Instant) -> Option<Instant> {
        let ((started, ended), syncs) = {
            let checkpoints = self.inner.checkpoints.lock();
            (checkpoints.last, checkpoints.last_syncs)
        };
        let until =
            ended + (POSTPONE_FACTOR * ended.saturating_duration_since(started)).min(POSTPONE_MAX);
        let space = self.space();
        let waits = syncs >= POSTPONE_SYNCS_MIN
            && now < until
            && space.free_bytes >= space.total_bytes / POSTPONE_FREE_DIVISOR
            && !self.is_journal_space_low()
            && !self.checkpoint_is_due(&self.inner.journal.lock());
        waits.then_some(until)
    }

    pub(crate) fn checkpoint_is_due(&self, journal: &Journal) -> bool {
        let journaled = journal.head - self.inner.checkpoints.lock().replay_from;
        journaled >= journal.ring.len() / 4
            || journal.direct_bytes >= self.shared().options.checkpoint_bytes
    }

    /// Whether an early checkpoint would shorten recovery significantly at little cost.
    pub(crate) fn should_checkpoint_early(&self, now: Instant) -> bool {
        if self.inner.journal.lock().direct_bytes < EARLY_BYTES {
            return false;
        }
        let checkpoints = self.inner.checkpoints.lock();
        let (started, ended) = checkpoints.last;
        let distance =
            EARLY_INTERVAL.max(EARLY_INTERVAL_FACTOR * ended.saturating_duration_since(started));
        !checkpoints.running && now.saturating_duration_since(ended) >= distance
    }

    /// Whether the journal is more than two thirds full. It is up to half full when a checkpoint
    /// becomes due.
    pub(crate) fn is_journal_space_low(&self) -> bool {
        let journal = self.inner.journal.lock();
        (journal.head - journal.tail) * 3 > journal.ring.len() * 2
    }

    /// Starts a checkpoint by capturing the state of all replicas. Returns `None` while another
    /// checkpoint runs or the directory is poisoned.
    pub fn begin_checkpoint(&self) -> Option<Checkpoint> {
        self.capture(false)
    }

    pub(crate) fn capture(&self, clean: bool) -> Option<Checkpoint> {
        let shared = self.shared();
        if shared.poisoned().is_some() {
            return None;
        }
        let _capturing = shared.capturing.lock();
        let (from, seq, journal_bytes) = {
            let mut journal = self.inner.journal.lock();
            let mut checkpoints = self.inner.checkpoints.lock();
            if checkpoints.running {
                return None;
            }
            checkpoints.running = true;
            checkpoints.last.0 = Instant::now();
            journal.direct_bytes = 0;
            if shared.has_bug(Bug::FreeEarly) {
                journal.tail = journal.head;
            }
            (journal.head, journal.seq, journal.ring.len())
        };
        let number = shared.captures.fetch_add(1, Ordering::AcqRel) + 1;
        // Read the counter first. A log stays locked from allocating a file ID until it has added
        // the segment.
        let next_file = shared.next_file();
        let (mut unsynced, mut rows) = (Vec::new(), Vec::new());
        let mut deletable = std::mem::take(&mut self.inner.checkpoints.lock().removed_segments);
        for log in self.logs() {
            let mut capture = log.capture();
            if clean {
                capture.row.tail_closed = log.is_tail_closed();
            }
            unsynced.append(&mut capture.unsynced);
            deletable.append(&mut capture.deletable);
            rows.push(capture.row);
        }
        let mut checkpoints = self.inner.checkpoints.lock();
        checkpoints.last_syncs = unsynced.len();
        if shared.has_bug(Bug::ForgetIdle) {
            let before = std::mem::replace(&mut checkpoints.last_rows, rows.clone());
            rows.retain(|row| {
                !before
                    .iter()
                    .any(|b| b.spec == row.spec && b.tail == row.tail)
            });
        }
        if shared.has_bug(Bug::DeleteEarly) {
            let _ = self.delete(std::mem::take(&mut deletable));
        }
        Some(Checkpoint {
            table: Table {
                generation: checkpoints.generation + 1,
                directory: self.inner.directory,
                boot: self.inner.boot,
                journal_from: from,
                journal_seq: seq,
                journal_bytes,
                next_file,
                clean,
                replicas: rows,
            },
            previous_replay_from: checkpoints.replay_from,
            number,
            unsynced,
            deletable,
        })
    }

    /// Syncs one file of a checkpoint. Blocking.
    ///
    /// # Errors
    /// Any error poisons the directory.
    pub fn run_checkpoint_sync(&self, sync: &CheckpointSync) -> Result<()> {
        let shared = self.shared();
        if sync.segment.synced_pos() < sync.upto {
            shared.fatal(group_commit::sync_segment(
                shared,
                &sync.segment,
                SyncKind::Checkpoint,
            ))?;
            sync.segment.synced_to(sync.upto);
            sync.segment.drop_synced_pages(shared);
        }
        Ok(())
    }

    /// Syncs all segments of a checkpoint without the thread pool. Large sets are synced in
    /// parallel, because file systems combine concurrent syncs into one commit. Blocking.
    ///
    /// # Errors
    /// As [`Store::run_checkpoint_sync`].
    pub(crate) fn run_checkpoint_syncs(&self, syncs: &[CheckpointSync]) -> Result<()> {
        let threads = match syncs.len() {
            0..PARALLEL_SYNC_MIN => 1,
            _ => self.shared().options.sync_threads.max(1),
        };
        let each = |part: &[CheckpointSync]| {
            let mut syncs = part.iter();
            syncs.try_for_each(|sync| self.run_checkpoint_sync(sync))
        };
        let parts = syncs.chunks(syncs.len().div_ceil(threads).max(1));
        timberline_runtime::thread::map_parallel(parts, each)
            .into_iter()
            .collect()
    }

    /// Writes the checkpoint table, frees journal space and deletes obsolete segments. All syncs
    /// must have completed. Blocking.
    ///
    /// # Errors
    /// [`Error::StorageFull`] if the table does not fit; the previous table stays valid, so retry
    /// after freeing space. Any other error before the table is durable poisons the directory. A
    /// failed deletion is only logged.
    pub fn finish_checkpoint(&self, checkpoint: Checkpoint) -> Result<()> {
        let shared = self.shared();
        debug_assert!(checkpoint.unsynced.is_empty());
        shared.fatal(shared.dirs.sync_all(shared))?;
        // A concurrent failed sync may have lost bytes that this checkpoint covers.
        shared.check_poison()?;
        let slot = {
            let checkpoints = self.inner.checkpoints.lock();
            1 - checkpoints.slot
        };
        let started = Instant::now();
        if let Err(error) = self.write_table(slot, &checkpoint.table) {
            let mut checkpoints = self.inner.checkpoints.lock();
            checkpoints.running = false;
            checkpoints.removed_segments.extend(checkpoint.deletable);
            return Err(error);
        }
        shared.report_sync(SyncKind::Table, started.elapsed());
        if let Some(external) = self.external_journal() {
            let writer = self.inner.journal.lock().ring.writer().clone();
            shared.fatal(external.relabel(&writer, |label| {
                label.generation = checkpoint.table.generation
            }))?;
        }
        shared
            .captured_durably
            .store(checkpoint.number, Ordering::Release);
        let (due, more) = {
            let mut journal = self.inner.journal.lock();
            let mut checkpoints = self.inner.checkpoints.lock();
            checkpoints.slot = slot;
            checkpoints.generation = checkpoint.table.generation;
            checkpoints.replay_from = checkpoint.table.journal_from;
            checkpoints.running = false;
            checkpoints.done += 1;
            checkpoints.last.1 = Instant::now();
            journal.tail = journal.tail.max(checkpoint.previous_replay_from);
            // Defer deletion: recovery from the older checkpoint table needs these segments to
            // rebuild producer state.
            let due = std::mem::replace(&mut checkpoints.pending_deletion, checkpoint.deletable);
            if !due.is_empty() {
                let tail = journal.tail;
                journal.erasure.request(tail);
            }
            (due, !checkpoints.pending_deletion.is_empty())
        };
        if more {
            shared.want_checkpoint();
        }
        self.scheduler().wake.notify_one();
        self.delete(due)
    }

    /// Writes and syncs one of the two table files. A lack of space changes nothing.
    fn write_table(&self, slot: usize, table: &Table) -> Result<()> {
        let shared = self.shared();
        let (file, written, is_allowed) = {
            let mut checkpoints = self.inner.checkpoints.lock();
            (
                checkpoints.slots[slot].clone(),
                checkpoints.incremental[slot].take(),
                checkpoints.allows_incremental,
            )
        };
        if is_allowed && table.estimated_bytes() > table.journal_bytes / WHOLE_TABLE_DIVISOR {
            let update = Update::new(written, table);
            // The whole table takes less space.
            if Table::reserve(&*file, update.end()).is_ok() {
                let written = shared.fatal(update.write(&*file))?;
                self.inner.checkpoints.lock().incremental[slot] = Some(written);
                return Ok(());
            }
        }
        let bytes = table.encode();
        // Deletions need a checkpoint to complete, so all spare space may be used.
        let reserve = || Table::reserve(&*file, bytes.len() as u64);
        match shared.with_spare(Priority::Essential, reserve) {
            Err(full @ Error::StorageFull { .. }) => Err(full),
            _ => shared.fatal(Table::put(&*file, &bytes)),
        }
    }

    /// Deletes the segments that no checkpoint table needs, or moves them to the pool. Also removes
    /// directories that become empty.
    pub(crate) fn delete(&self, segments: Vec<Arc<Segment>>) -> Result<()> {
        let shared = self.shared();
        let mut dirs = BTreeSet::new();
        for segment in segments {
            segment.set_deleted();
            let path = segment.path.clone();
            if !shared.move_to_pool(segment)
                && let Err(error) = shared.disk.remove_file(&path)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(file = %path.display(), %error, "could not delete an obsolete segment");
                self.inner.undeleted.lock().push(path.clone());
            }
            if let Some(dir) = path.parent() {
                shared.dirs.changed(dir);
                dirs.insert(dir.to_owned());
            }
        }
        for dir in dirs {
            self.remove_if_empty(dir);
        }
        Ok(())
    }

    /// Deletes the obsolete segments that could not be deleted before. Returns the first error.
    /// Blocking.
    pub fn retry_deletions(&self) -> Option<String> {
        let mut paths = std::mem::take(&mut *self.inner.undeleted.lock());
        let mut first = None;
        paths.retain(|path| match self.shared().disk.remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                first.get_or_insert_with(|| format!("cannot delete {}: {error}", path.display()));
                true
            }
            _ => false,
        });
        self.inner.undeleted.lock().extend(paths);
        first
    }

    /// Adds a `.lost` suffix to segments that belong to no log, so that recovery does not delete
    /// them.
    pub(crate) fn set_aside(&self, segments: Vec<Arc<Segment>>) -> Result<()> {
        let shared = self.shared();
        for segment in segments {
            let mut name = segment.path.clone().into_os_string();
            name.push(".lost");
            let renamed = shared.disk.rename(&segment.path, name.as_ref());
            renamed.map_err(Error::io(format!("renaming {}", segment.name())))?;
            if let Some(dir) = segment.path.parent() {
                shared.dirs.changed(dir);
            }
        }
        shared.dirs.sync_all(shared)
    }

    fn remove_if_empty(&self, dir: PathBuf) {
        let shared = self.shared();
        if !shared
            .disk
            .list(&dir)
            .is_ok_and(|entries| entries.is_empty())
        {
            return;
        }
        let name = dir.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        let logs = self.inner.logs.read();
        let in_use = logs
            .values()
            .any(|log| log.spec().topic.simple().to_string() == name);
        drop(logs);
        if !in_use && shared.disk.remove_dir(&dir).is_ok() {
            shared.dirs.untrack(&dir);
            shared.dirs.changed(&shared.logs_dir());
        }
    }
}

impl Checkpoint {
    /// Takes the syncs that must run before the checkpoint is finished.
    pub fn take_syncs(&mut self) -> Vec<CheckpointSync> {
        let unsynced = std::mem::take(&mut self.unsynced);
        let syncs = unsynced.into_iter();
        syncs
            .map(|(segment, upto)| CheckpointSync { segment, upto })
            .collect()
    }
}

impl std::fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "checkpoint {} of {} replicas",
            self.table.generation,
            self.table.replicas.len()
        )
    }
}

/// The recovery error for a directory that cannot be identified.
pub(crate) fn no_table(dir: &std::path::Path) -> Error {
    Error::corrupt(
        format!("{}", dir.display()),
        "both checkpoint tables are damaged, and the identity is lost as well; nothing was changed",
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::FaultDisk;
    use crate::options::StoreOptions;

    #[test]
    fn large_writes_trigger_an_early_checkpoint_if_it_is_cheap() {
        let disk = Arc::new(FaultDisk::new(1));
        let opened = Store::open(disk, Path::new("/data"), StoreOptions::default()).unwrap();
        let store = opened.store;
        let written = |bytes| store.inner.journal.lock().direct_bytes = bytes;
        let now = Instant::now();
        written(EARLY_BYTES - 1);
        assert!(!store.should_checkpoint_early(now + EARLY_INTERVAL));
        written(EARLY_BYTES);
        assert!(!store.should_checkpoint_early(now));
        assert!(store.should_checkpoint_early(now + EARLY_INTERVAL));
        // A slow checkpoint delays the next one.
        store.inner.checkpoints.lock().last = (now, now + EARLY_INTERVAL);
        assert!(!store.should_checkpoint_early(now + 2 * EARLY_INTERVAL));
        assert!(store.should_checkpoint_early(now + (EARLY_INTERVAL_FACTOR + 1) * EARLY_INTERVAL));
    }
}
