//! The allocator and async runtime, configured to return free memory to the system.

use std::sync::mpsc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use mimalloc::MiMalloc;
use timberline_storage::free_memory;

use crate::failure::Failure;

/// mimalloc is faster than the system allocator for many short-lived allocations.
///
/// Taking medium-sized blocks from glibc would save a few megabytes, but needs `unsafe` code, and
/// trimming its heap causes page faults under load.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Idle timeout of blocking threads, which release memory only on exit. Jobs rotate among threads,
/// so with a longer timeout an idle broker's periodic jobs would keep a dozen threads alive.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(500);

/// Runs `work` on a runtime that returns free memory even when idle. Remaining tasks are not
/// awaited, because an interrupted load would retry against stopped brokers for minutes.
pub(crate) fn run(mut work: LocalBoxFuture<'_, Result<(), Failure>>) -> Result<(), Failure> {
    // A forced collection would also release memory that a busy process is about to reuse.
    free_memory::set_release_hook(|| mimalloc::collect(false));
    let no_thread = |error| {
        Failure::failed(format!("cannot start a thread: {error}"))
            .next("Raise the process limits (`ulimit -u`, or the container's pids limit) or the memory limit.")
    };
    // Tokio panics if it cannot start a thread, so check first.
    let _ = std::thread::Builder::new()
        .spawn(|| ())
        .map_err(no_thread)?
        .join();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
        .on_thread_park(free_memory::release_if_due)
        .build()
        .map_err(|error| Failure::failed(format!("starting threads: {error}")))?;
    let outcome = runtime.block_on(async {
        loop {
            if let Ok(outcome) =
                tokio::time::timeout(free_memory::RELEASE_INTERVAL, &mut work).await
            {
                return outcome;
            }
            free_memory::release_if_due();
            // Spawning a task wakes parked runtime threads.
            tokio::spawn(async {});
        }
    });
    runtime.shutdown_background();
    outcome
}

/// Keeps one blocking thread alive until the result is dropped. If the pool is empty and a PID
/// limit prevents new threads, Tokio panics in the caller, permanently ending tasks such as
/// retention. With one thread held, work is queued instead.
pub(crate) fn hold_blocking_thread() -> mpsc::Sender<()> {
    let (holds, held) = mpsc::channel();
    tokio::task::spawn_blocking(move || held.recv());
    holds
}
