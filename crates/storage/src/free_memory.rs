//! Returns the free memory of long-lived threads to the operating system.
//!
//! With per-thread allocator pages, only the owning thread can release a page, even if other
//! threads freed its blocks. A thread that allocates heavily therefore wakes every
//! [`RELEASE_INTERVAL`] and calls [`release_if_due`] with no lock held.
//!
//! That call does nothing unless the binary has registered a hook.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// The interval at which each thread releases its free memory.
pub const RELEASE_INTERVAL: Duration = Duration::from_secs(2);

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
