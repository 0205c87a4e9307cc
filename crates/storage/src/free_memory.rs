//! Returns the free memory of long-lived threads to the operating system.
//!
//! With per-thread allocator pages, only the owning thread can release a page, even if other
//! threads freed its blocks. A thread that allocates heavily therefore wakes every
//! [`RELEASE_INTERVAL`] and calls [`release_if_due`] with no lock held.
//!
//! That call does nothing unless the binary has registered a hook. A [`Trimmer`] releases, for all
//! threads at once, the medium-sized blocks that a [`SplitAllocator`] takes from glibc.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::system::allocator;

pub use crate::system::allocator::SplitAllocator;

/// The interval at which each thread releases its free memory.
pub const RELEASE_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a trim, as a multiple of its duration. Trimming slows down with the number of
/// free blocks and may block other threads.
const TRIM_PAUSE_FACTOR: u32 = 200;

static RELEASE_HOOK: OnceLock<fn()> = OnceLock::new();

thread_local! {
    static RETURNED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Registers the function that releases the calling thread's free memory. Only the first call has
/// an effect.
pub fn set_release_hook(function: fn()) {
    RELEASE_HOOK.get_or_init(|| function);
}

/// Returns this thread's free memory, unless it has done so within [`RELEASE_INTERVAL`].
pub fn release_if_due() {
    if let Some(function) = RELEASE_HOOK.get()
        && RETURNED_AT
            .get()
            .is_none_or(|at| at.elapsed() >= RELEASE_INTERVAL)
    {
        RETURNED_AT.set(Some(Instant::now()));
        function();
    }
}

/// Returns glibc's free memory to the operating system.
#[derive(Debug)]
pub struct Trimmer {
    next_at: Option<Instant>,
}

impl Trimmer {
    /// Call before starting threads. Limits glibc to one arena per core instead of eight, because
    /// trimming does not release the free end of an arena.
    pub fn before_threads() -> Trimmer {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        allocator::limit_arenas(cores);
        Trimmer { next_at: None }
    }

    /// Trims the heap if the pause after the previous trim has elapsed.
    pub fn trim_if_due(&mut self) {
        let started = Instant::now();
        if self.next_at.is_none_or(|at| at <= started) {
            allocator::trim();
            self.next_at = Some(started + started.elapsed() * TRIM_PAUSE_FACTOR);
        }
    }
}
