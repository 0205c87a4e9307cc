//! Runs the grouped syncs of a group commit so that they share the disk's round trips.

use std::time::{Duration, Instant};

use timberline_runtime::sync::mpsc::{Receiver, Sender, channel};

use crate::error::Result;
use crate::store::Store;
use crate::store::group_commit::{DirectSync, GroupCommit};
use crate::store::threads::spawn;

/// The wait for more frames lasts twice as long as the last group commit, but at most this long.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// The interval at which the frames are counted.
const WAIT_STEP: Duration = Duration::from_micros(100);
/// Requests vary in size by up to 1/N of all that are in flight.
const TOLERANCE: u64 = 8;
/// With this many bytes, waiting for more saves little.
const ENOUGH_BYTES: u64 = 2 << 20;

type Task = (DirectSync, Sender<Result<()>>);

/// The state of one period of grouped syncs. Its threads start on demand, and end when it is dropped.
#[derive(Debug, Default)]
pub(super) struct GroupedSyncs {
    threads: Vec<(Sender<Task>, timberline_runtime::thread::JoinHandle<()>)>,
    /// The bytes that were waiting for an acknowledgement when the last group commit ended.
    expected_bytes: u64,
    wait_until: Option<Instant>,
    /// Whether the producers sent little during the last group commit.
    producers_wait: bool,
}

impl GroupedSyncs {
    /// Waits for the requests that the last acknowledgements have released. Otherwise a producer's
    /// requests in flight would be divided among several group commits, each with all of the syncs.
    pub(super) fn await_frames(&self, store: &Store) {
        let (expected, mut before) = (self.expected_bytes.min(ENOUGH_BYTES), 0);
        while self.wait_until.is_some_and(|until| Instant::now() < until) {
            let held = store.held_bytes();
            if held >= expected || held == before && held >= expected - expected / TOLERANCE {
                return;
            }
            before = held;
            timberline_runtime::thread::sleep(WAIT_STEP);
        }
    }

    /// Call before a group commit is acknowledged. `held_before` is from its start.
    pub(super) fn commit_ended(&mut self, store: &Store, held_before: u64, took: Duration) {
        self.expected_bytes = store.held_bytes();
        self.producers_wait = self.expected_bytes <= held_before + held_before / TOLERANCE;
        self.wait_until = Some(Instant::now() + WAIT_MAX.min(2 * took));
    }

    /// Like [`Store::run_group_commit`]. Returns the time that the journal took.
    pub(super) fn run(&mut self, store: &Store, commit: &GroupCommit) -> Result<Duration> {
        let syncs = commit.grouped_syncs();
        if self.producers_wait {
            write_new_blocks(store, syncs)?;
        }
        let results = self.start_syncs(store, syncs);
        let took = store.write_to_journal(commit);
        let synced = results.iter().collect::<Result<Vec<()>>>()?;
        if synced.len() < syncs.len() {
            // A thread could not be started, or has panicked.
            syncs
                .iter()
                .try_for_each(|sync| store.run_grouped_sync(sync))?;
        }
        took
    }

    /// Gives each sync a thread. The store's sync threads may be busy for long with large segments.
    fn start_syncs(&mut self, store: &Store, syncs: &[DirectSync]) -> Receiver<Result<()>> {
        while self.threads.len() < syncs.len() && self.add_thread(store).is_ok() {}
        let (done, results) = channel();
        for (sync, (thread, _)) in syncs.iter().zip(&self.threads) {
            let _ = thread.send((sync.clone(), done.clone()));
        }
        results
    }

    fn add_thread(&mut self, store: &Store) -> Result<()> {
        let ((tasks, queue), own) = (channel::<Task>(), store.clone());
        let thread = spawn(
            store,
            format!("grouped-sync-{}", self.threads.len()),
            move || {
                for (sync, done) in queue.iter() {
                    let _ = done.send(own.run_grouped_sync(&sync));
                }
            },
        )?;
        self.threads.push((tasks, thread));
        Ok(())
    }
}

impl Drop for GroupedSyncs {
    fn drop(&mut self) {
        let (tasks, threads): (Vec<_>, Vec<_>) = self.threads.drain(..).unzip();
        drop(tasks);
        for thread in threads {
            let _ = thread.join();
        }
    }
}

/// Writes the data before any sync begins, so that one commit of the file system's journal records
/// all new blocks. If frames arrive meanwhile, the syncs have to write again.
fn write_new_blocks(store: &Store, syncs: &[DirectSync]) -> Result<()> {
    let mut ranges: Vec<_> = syncs.iter().map(DirectSync::write_back).collect();
    ranges.retain(|range| !range.segment.is_reused);
    ranges.iter().for_each(|range| store.run_write_back(range));
    for range in &ranges {
        // A failed write poisons the directory. The sync handles a file that cannot be opened.
        let _ = range
            .segment
            .sync_with(store.shared(), |file| file.write_back(range.from, range.to));
    }
    store.shared().check_poison()
}
