//! What commands run on: the allocator, and threads that give its free memory back to the system.

use std::sync::mpsc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use mimalloc::MiMalloc;
use timberline_storage::free_memory::{self, SplitAllocator, Trimmer};

use crate::failure::Failure;

/// mimalloc is faster than the system's allocator with many short-lived blocks, but keeps more memory around those of medium size.
#[global_allocator]
static ALLOCATOR: SplitAllocator<MiMalloc> = SplitAllocator(MiMalloc);

/// How long a thread of the blocking pool waits for more work. It returns its memory only by ending, and the threads take turns: with a
/// longer time, an idle broker's jobs of each second keep a dozen of them alive.
const BLOCKING_THREAD_KEPT: Duration = Duration::from_millis(500);

/// Does `work` on a runtime whose threads return free memory, also while the program is idle. What still runs at its end is not waited
/// for: a load that was interrupted, and its brokers with it, would try on for minutes.
pub(crate) fn run(mut work: LocalBoxFuture<'_, Result<(), Failure>>) -> Result<(), Failure> {
    // Not forced: that would also return what a busy program is about to use again.
    free_memory::return_by(|| mimalloc::collect(false));
    let mut trimmer = Trimmer::before_threads();
    let no_thread = |error| {
        Failure::failed(format!("cannot start a thread: {error}"))
            .next("Raise the process limits (`ulimit -u`, or the container's pids limit) or the memory limit.")
    };
    // Tokio panics when it gets none.
    let _ = std::thread::Builder::new()
        .spawn(|| ())
        .map_err(no_thread)?
        .join();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_keep_alive(BLOCKING_THREAD_KEPT)
        .on_thread_park(free_memory::return_if_due)
        .build()
        .map_err(|error| Failure::failed(format!("starting threads: {error}")))?;
    let outcome = runtime.block_on(async {
        loop {
            if let Ok(outcome) = tokio::time::timeout(free_memory::RETURN_EVERY, &mut work).await {
                return outcome;
            }
            free_memory::return_if_due();
            trimmer.trim_if_due();
            // A task wakes threads of the runtime that sleep.
            tokio::spawn(async {});
        }
    });
    runtime.shutdown_background();
    outcome
}

/// Has the blocking pool outlast a shortage of threads (a limit of pids), until the result is dropped. Tokio panics in the caller when it
/// can start no thread and the pool has none, which would end a task such as retention for good. With one that is held, the work waits instead.
pub(crate) fn hold_blocking_thread() -> mpsc::Sender<()> {
    let (holds, held) = mpsc::channel();
    tokio::task::spawn_blocking(move || held.recv());
    holds
}
