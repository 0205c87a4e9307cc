//! How threads that live as long as the broker give free memory back.
//!
//! An allocator with pages for each thread lets only their owner release them, also when other threads have freed the blocks. So a
//! thread that allocates much calls [`return_if_due`] in its loop, with no lock held, and wakes for that every [`RETURN_EVERY`].
//!
//! The program names the function that does it; without one the call does nothing. Blocks of medium size, which a [`SplitAllocator`] takes
//! from glibc, are returned for all threads at once, by a [`Trimmer`].

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::system::allocator;
pub use crate::system::allocator::SplitAllocator;

/// Between two returns of one thread.
pub const RETURN_EVERY: Duration = Duration::from_secs(2);

/// The pause behind a trim, in times of what it took: its time grows with the number of free blocks, and other threads may wait for it.
const TRIM_PAUSE_TIMES: u32 = 200;

static RETURN: OnceLock<fn()> = OnceLock::new();

thread_local! {
    static RETURNED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Names the function that returns the calling thread's free memory. The first call counts.
pub fn return_by(function: fn()) {
    RETURN.get_or_init(|| function);
}

/// Returns this thread's free memory, unless it has done so within [`RETURN_EVERY`].
pub fn return_if_due() {
    if let Some(function) = RETURN.get()
        && RETURNED_AT
            .get()
            .is_none_or(|at| at.elapsed() >= RETURN_EVERY)
    {
        RETURNED_AT.set(Some(Instant::now()));
        function();
    }
}

/// Returns the free memory that glibc has.
#[derive(Debug)]
pub struct Trimmer {
    next_at: Option<Instant>,
}

impl Trimmer {
    /// To be made before threads start: it limits glibc to one arena for each core instead of eight. No trim returns the free end of an arena.
    pub fn before_threads() -> Trimmer {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        allocator::limit_arenas(cores);
        Trimmer { next_at: None }
    }

    /// Does it, unless the pause behind the last time still lasts.
    pub fn trim_if_due(&mut self) {
        let began = Instant::now();
        if self.next_at.is_none_or(|at| at <= began) {
            allocator::trim();
            self.next_at = Some(began + began.elapsed() * TRIM_PAUSE_TIMES);
        }
    }
}
