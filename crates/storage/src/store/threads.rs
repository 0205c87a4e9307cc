//! Starts a store's threads, and defines the tasks that they pass to each other.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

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
    let contained = move || {
        let _span = span.entered();
        if catch_unwind(AssertUnwindSafe(work)).is_err() {
            // Poison the store so that callers waiting for this thread fail instead of hanging.
            let thread = std::thread::current();
            let name = thread.name().unwrap_or_default();
            store.shared().poison(format!("the thread {name} panicked"));
        }
    };
    std::thread::Builder::new()
        .name(name)
        .spawn(contained)
        .map_err(Error::io("starting a thread"))
}
