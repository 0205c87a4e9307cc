//! A task processes one partition for one owner: it claims the partition, restores state, handles
//! records and timers, and takes checkpoints.
//!
//! A checkpoint may be taken between any two records or timers. After an error the task must be
//! dropped; the next task starts from the committed state. [`runner`](crate::runner) drives the
//! task and handles consuming and scheduling.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Record;
use crate::error::{Error, Result};
use crate::io::Io;
use crate::job::Job;
use crate::metrics::Recorder;
use crate::options::Options;
use crate::output::{Checkpoint, DeadLetterKind, Ledger, Pending};
use crate::scope::Scope;
use crate::snapshot::{FileId, Folder, Manifest, SnapshotChain, newest_files};
use crate::state::{Label, Store};
use crate::watermark::Watermark;

/// The prefix of a serialized [`Pointer`].
const POINTER: &str = "worker-1";

/// The configuration shared by all tasks of a worker.
pub(crate) struct Setup<O> {
    pub(crate) job: Job<O>,
    pub(crate) options: Options,
    pub(crate) output_size: fn(&O) -> usize,
}

/// The snapshot reference stored with a checkpoint's offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pointer {
    /// A random ID chosen at the first checkpoint, used to detect local stores from an earlier
    /// incarnation of the job.
    history: u64,
    /// The ownership epoch, which increases each time a worker claims the partition.
    epoch: u64,
    manifest: Option<FileId>,
}

impl Pointer {
    fn at(self, offset: i64) -> Checkpoint {
        let manifest = self.manifest.map_or("none".to_owned(), |id| id.to_string());
        let snapshot = format!("{POINTER} {:016x} {} {manifest}", self.history, self.epoch);
        Checkpoint { offset, snapshot }
    }

    fn parse(text: &str) -> Option<Pointer> {
        let [POINTER, history, epoch, manifest] = text.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Pointer {
            history: u64::from_str_radix(history, 16).ok()?,
            epoch: epoch.parse().ok().filter(|epoch| *epoch < u64::MAX)?,
            manifest: match manifest {
                "none" => None,
                id => Some(FileId::parse(id)?),
            },
        })
    }
}

pub(crate) struct Task<O> {
    setup: Arc<Setup<O>>,
    ledger: Box<dyn Ledger<O>>,
    pointer: Pointer,
    committed: Checkpoint,
    chain: SnapshotChain,
    scope: Scope<O>,
    /// The offset of the next record to read.
    offset: i64,
    recorder: Recorder,
}

impl<O> Task<O> {
    /// Claims the partition from its previous owner and restores its state. `start` supplies the
    /// offset if there is no checkpoint.
    pub(crate) fn open(
        setup: &Arc<Setup<O>>,
        mut ledger: Box<dyn Ledger<O>>,
        start: impl FnOnce() -> Result<i64>,
        io: &Io,
        recorder: &Recorder,
    ) -> Result<Task<O>> {
        let (
            Setup {
                job,
                options,
                output_size: weigh,
            },
            partition,
        ) = (&**setup, recorder.partition);
        let began = Instant::now();
        let folder = Folder::new(
            options.snapshots.clone(),
            options.store_timeout,
            partition,
            io.clone(),
        );
        let (pointer, committed) = claim(&mut *ledger, &folder, options, partition, start)?;
        let restored = (|| {
            let manifest = pointer
                .manifest
                .map(|id| Manifest::load(&folder, id))
                .transpose()?;
            manifest
                .as_ref()
                .map_or(Ok(()), |manifest| check(manifest, job, &committed))?;
            let (watermark_ms, runs) = manifest.map_or((i64::MIN, Vec::new()), |item| {
                (item.watermark_ms, item.runs)
            });
            let chain = SnapshotChain::new(folder, pointer.epoch, pointer.manifest, runs);
            let path = options
                .directory
                .join(format!("{}-{partition}.redb", file_name(&job.name)));
            Ok((chain.restore(&path, pointer.history)?, chain, watermark_ms))
        })();
        let ((local, restored_bytes), mut chain, watermark_ms) = match restored {
            // A later owner may have deleted the file.
            Err(Error::SnapshotDamaged { .. }) if ledger.read()?.as_ref() != Some(&committed) => {
                return Err(Error::Fenced { partition });
            }
            restored => restored?,
        };
        chain.maintain()?;
        recorder.update(|metrics| {
            metrics.restored_bytes += restored_bytes;
            metrics.restore_duration = began.elapsed();
            metrics.snapshot_bytes = chain.size_bytes();
        });
        let scope = Scope {
            store: Store::new(local),
            watermark: Watermark::new(job.timing, watermark_ms),
            pending: Pending::default(),
            output_size: *weigh,
            now_ms: 0,
            future_events: 0,
        };
        Ok(Task {
            setup: Arc::clone(setup),
            ledger,
            pointer,
            offset: committed.offset,
            committed,
            chain,
            scope,
            recorder: recorder.clone(),
        })
    }

    pub(crate) fn offset(&self) -> i64 {
        self.offset
    }

    pub(crate) fn watermark_ms(&self) -> i64 {
        self.scope.watermark.ms
    }

    /// Processes a record. The caller must first fire all timers that are due.
    pub(crate) fn record(&mut self, record: &Record, now_ms: i64) -> Result<()> {
        self.scope.now_ms = now_ms;
        self.setup.job.logic.record(record, &mut self.scope)?;
        self.offset = record.offset + 1;
        Ok(())
    }

    /// Skips offsets that have no records.
    pub(crate) fn skip_to(&mut self, offset: i64) {
        self.offset = self.offset.max(offset);
    }

    /// Fires the earliest due timer. Returns false if no timer is due.
    pub(crate) fn fire_timer(&mut self) -> Result<bool> {
        let Some((time_ms, key)) = self.scope.store.pop_timer(self.scope.watermark.ms)? else {
            return Ok(false);
        };
        self.setup.job.logic.timer(time_ms, &key, &mut self.scope)?;
        Ok(true)
    }

    pub(crate) fn has_timers(&mut self) -> Result<bool> {
        self.scope.store.has_timers()
    }

    /// Advances the watermark by the time that the partition has been idle.
    pub(crate) fn advance_idle(&mut self, idle: Duration, now_ms: i64) {
        self.scope.watermark.advance_idle(idle, now_ms);
    }

    /// Whether memory use requires a checkpoint.
    pub(crate) fn is_full(&self, cache_bytes: usize) -> bool {
        self.scope.pending.bytes >= self.setup.options.output_bytes
            || self.scope.store.is_full(cache_bytes)
    }

    /// Commits any new state, position and output, and ensures that a quarter of the cache is free.
    /// Returns whether it committed.
    pub(crate) fn checkpoint(&mut self, cache_bytes: usize) -> Result<bool> {
        let is_new = self.offset != self.committed.offset
            || self.scope.store.is_changed()
            || self.scope.pending.bytes > 0
            || self.chain.has_merged();
        if is_new {
            self.commit()?;
        }
        if self.scope.store.is_full(cache_bytes / 4 * 3) {
            self.scope.store.evict();
        }
        self.recorder.snapshot_is_current();
        Ok(is_new)
    }

    fn commit(&mut self) -> Result<()> {
        let began = Instant::now();
        let manifest = Manifest {
            layout: self.setup.job.layout.clone(),
            state_version: self.setup.job.state_version,
            offset: self.offset,
            watermark_ms: self.scope.watermark.ms,
            runs: Vec::new(),
        };
        let (id, changed_bytes) = self.chain.upload(&mut self.scope.store, manifest)?;

        let pending = std::mem::take(&mut self.scope.pending);
        let letters = pending.dead_letters.len() as u64;
        let late = pending
            .dead_letters
            .iter()
            .filter(|item| item.kind == DeadLetterKind::Late)
            .count() as u64;
        self.pointer.manifest = Some(id);
        let next = self.pointer.at(self.offset);
        self.ledger.commit(Some(&self.committed), &next, pending)?;
        self.committed = next;

        if self.scope.store.is_changed() {
            let history = self.pointer.history;
            self.scope.store.persist(Label {
                history,
                newest: id,
            })?;
        }
        self.chain.commit(id)?;
        self.recorder.update(|metrics| {
            metrics.snapshots += 1;
            metrics.snapshot_bytes = self.chain.size_bytes();
            metrics.snapshot_changed_bytes = changed_bytes;
            metrics.snapshot_duration = began.elapsed();
            metrics.uploaded_bytes += std::mem::take(&mut self.chain.uploaded_bytes);
            metrics.invalid_records += letters - late;
            metrics.late_records += late;
            metrics.future_records += std::mem::take(&mut self.scope.future_events);
        });
        Ok(())
    }

    /// Deletes the local store of a partition that goes to another worker.
    pub(crate) fn release(self) {
        self.scope.store.local.delete();
    }
}

/// Claims the partition by committing a checkpoint that only increments the epoch.
fn claim<O>(
    ledger: &mut dyn Ledger<O>,
    folder: &Folder,
    options: &Options,
    partition: i32,
    start: impl FnOnce() -> Result<i64>,
) -> Result<(Pointer, Checkpoint)> {
    let previous = ledger.read()?;
    let fresh = |epoch, manifest| Pointer {
        history: rand::random(),
        epoch,
        manifest,
    };
    let (mut pointer, offset) = match &previous {
        Some(Checkpoint { offset, snapshot }) if !snapshot.is_empty() => {
            let unknown = || {
                Error::Incompatible(format!(
                    "the checkpoint {snapshot:?} was written by another application or a newer worker"
                ))
            };
            (Pointer::parse(snapshot).ok_or_else(unknown)?, *offset)
        }
        _ => match (newest_files(folder)?, &previous) {
            (None, Some(set_by_hand)) => (fresh(0, None), set_by_hand.offset),
            (None, None) => (fresh(0, None), start()?),
            (Some(_), _) if ledger.read()? != previous => return Err(Error::Fenced { partition }),
            (Some((epoch, id)), _) if options.adopt_snapshots => {
                (fresh(epoch, Some(id)), Manifest::load(folder, id)?.offset)
            }
            (Some(_), _) => return Err(Error::CheckpointLost { partition }),
        },
    };
    pointer.epoch += 1;
    let next = pointer.at(offset);
    ledger.commit(previous.as_ref(), &next, Pending::default())?;
    Ok((pointer, next))
}

fn check<O>(manifest: &Manifest, job: &Job<O>, committed: &Checkpoint) -> Result<()> {
    let difference = if manifest.layout != job.layout {
        format!(
            "their state is {}, and the job's is {}",
            manifest.layout, job.layout
        )
    } else if manifest.state_version > job.state_version {
        format!(
            "their state has version {}, and the job reads up to version {}",
            manifest.state_version, job.state_version
        )
    } else if manifest.offset != committed.offset {
        format!(
            "they were taken at offset {}, but the checkpoint was moved to {}",
            manifest.offset, committed.offset
        )
    } else {
        return Ok(());
    };
    Err(Error::Incompatible(difference))
}

fn file_name(job: &str) -> String {
    job.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}
