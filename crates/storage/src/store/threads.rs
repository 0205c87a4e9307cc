//! Starts a store's threads, and defines the tasks that they pass to each other.

use std::panic::{AssertUnwindSafe, catch_unwind};

use timberline_runtime::sync::mpsc::Sender;
use timberline_runtime::thread::JoinHandle;

use crate::error::{Error, Result};
use crate::raft::unsynced::WriteBack;
use crate::store::Store;
use crate::store::checkpoint::CheckpointSync;
use crate::store::group_commit::DirectSync;

/// A task for the sync threads.
pub(super) enum Sync {
    Direct(DirectSync),
    Checkpoint(CheckpointSync, Sender<Result<()>>),
}

/// Optional background work that no caller waits for.
pub(super) enum OptionalTask {
    /// Write-back ahead of a checkpoint.
    WriteBack(WriteBack),
    /// Zeroing ahead of the journal's head.
    Prewrite,
}

pub(super) fn spawn(
    store: &Store,
    name: String,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>> {
    let (store, span) = (store.clone(), tracing::Span::current());
    let thread_name = name.clone();
    let contained = move || {
        let _span = span.entered();
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            // Poison the store so that callers waiting for this thread fail instead of hanging.
            store.shared().poison(format!("the thread {name} panicked"));
        }
    };
    timberline_runtime::thread::spawn(&thread_name, contained)
        .map_err(Error::io("starting a thread"))
}
