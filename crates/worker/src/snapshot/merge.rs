//! Merges a snapshot's sorted runs on a background thread, to limit their number and keep the
//! snapshot's size close to that of the state.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use super::manifest::{FileId, Run};
use super::run;
use super::store::Folder;
use crate::error::{Error, Result};

/// Minimum number of sorted runs per merge.
const RUNS_MIN: usize = 4;
/// The number of sorted runs at which the newest ones are merged.
const RUNS_MERGE_THRESHOLD: usize = 16;
/// The number of sorted runs at which a checkpoint waits for the merge.
pub(super) const RUNS_MAX: usize = 32;

/// Returns the index of the first run to merge, if a merge is due.
pub(super) fn plan(runs: &[Run]) -> Option<usize> {
    let (base, deltas) = runs.split_first().filter(|_| runs.len() >= RUNS_MIN)?;
    let sum = |runs: &[Run], size: fn(&Run) -> u64| runs.iter().map(size).sum::<u64>();
    // Compare entry counts too, because a deletion is much smaller than the data that it frees.
    if sum(deltas, |run| run.bytes) >= base.bytes || sum(deltas, |run| run.entries) >= base.entries
    {
        return Some(0);
    }
    if runs.len() < RUNS_MERGE_THRESHOLD {
        return None;
    }
    // Include an older run only if the merge at least doubles its size, to limit write
    // amplification.
    let mut from = runs.len() - RUNS_MIN;
    while from > 1 && 2 * runs[from - 1].bytes <= sum(&runs[from..], |run| run.bytes) {
        from -= 1;
    }
    Some(from)
}

/// A merge in progress. Dropping it stops the thread; the partition's next owner deletes the
/// unfinished output.
pub(super) struct Merge {
    /// The ID of the output run.
    pub(super) id: FileId,
    /// The indexes of the input runs.
    pub(super) replaces: Range<usize>,
    partition: i32,
    thread: JoinHandle<Result<Run>>,
    _cancel: Cancel,
}

struct Cancel(Arc<AtomicBool>);

impl Drop for Cancel {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Merge {
    pub(super) fn start(folder: &Folder, runs: &[Run], from: usize, id: FileId) -> Result<Merge> {
        let (folder, inputs, partition) = (folder.clone(), runs[from..].to_vec(), folder.partition);
        let newest = inputs.last().map_or(id, |run| run.newest);
        let cancel = Cancel(Arc::default());
        let is_cancelled = Arc::clone(&cancel.0);
        let merge = move || {
            run::write(&folder, id, newest, |put| {
                run::read(&folder, &inputs, &mut |key, value| match value {
                    _ if is_cancelled.load(Ordering::Relaxed) => Err(Error::Stopped),
                    // Drop the tombstone, because no older run can contain the key.
                    None if from == 0 => Ok(()),
                    value => put(key, value),
                })
            })
        };
        let thread = std::thread::Builder::new()
            .name(format!("merge-{partition}"))
            .spawn(merge);
        let thread = thread.map_err(|error| Error::Thread {
            partition,
            message: error.to_string(),
        })?;
        Ok(Merge {
            id,
            replaces: from..runs.len(),
            partition,
            thread,
            _cancel: cancel,
        })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    pub(super) fn join(self) -> Result<Run> {
        self.thread
            .join()
            .map_err(|panic| Error::panicked(self.partition, &*panic))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(bytes: u64, entries: u64) -> Run {
        let id = FileId {
            epoch: 1,
            number: 1,
        };
        Run {
            id,
            newest: id,
            parts: 1,
            entries,
            bytes,
        }
    }

    #[test]
    fn one_percent_changes_upload_under_five_percent_including_merges() {
        const STATE: u64 = 1_000_000;
        let (mut runs, mut uploaded) = (vec![run(STATE, STATE)], 0);
        for round in 0..1_000 {
            let changed = STATE / 100 - 50 + round * 37 % 100;
            runs.push(run(changed, changed));
            uploaded += changed;
            if let Some(from) = plan(&runs) {
                // Assume the worst case, in which the merged runs have no keys in common.
                let merged = runs
                    .drain(from..)
                    .map(|run| run.bytes)
                    .sum::<u64>()
                    .min(STATE);
                runs.push(run(merged, merged));
                uploaded += merged;
            }
            assert!(runs.len() < RUNS_MERGE_THRESHOLD);
            assert!(runs.iter().map(|run| run.bytes).sum::<u64>() < 2 * STATE);
        }
        assert!(uploaded / 1_000 < STATE * 5 / 100, "{uploaded}");
    }

    #[test]
    fn deleting_all_keys_frees_the_base() {
        let deletions = run(400, 40);
        assert_eq!(plan(&[run(1 << 30, 100), deletions, deletions]), None);
        assert_eq!(
            plan(&[run(1 << 30, 100), deletions, deletions, deletions]),
            Some(0)
        );
    }
}
