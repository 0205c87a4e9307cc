//! How threads that live as long as the broker give free memory back.
//!
//! An allocator with pages for each thread lets only their owner release them, also when other threads have freed the blocks. So a
//! thread that allocates much calls [`return_if_due`] in its loop, with no lock held, and wakes for that every [`RETURN_EVERY`].
//!
//! It is no allocator and frees nothing itself: the program names the function that does. Without one the call does nothing.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Between two returns of one thread.
pub const RETURN_EVERY: Duration = Duration::from_secs(2);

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
