//! One bound on the memory of all batches that a process is decompressing or iterating over.
//!
//! A decompression reserves the largest possible output, and keeps its actual size until its records
//! have been read. Without [`set_decompression_budget`], nothing is counted.

use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

/// If no reservation changes for this long, their holders may be waiting too, so the next reader proceeds.
const STALL: Duration = Duration::from_secs(1);

static BUDGET: OnceLock<Budget> = OnceLock::new();

/// Bounds the decompressed batches of this process at `bytes`. A batch has at most `batch_bytes`.
/// Threads for which `may_wait` is false are counted but not delayed, so there must be few of them.
/// Only the first call has an effect.
pub fn set_decompression_budget(bytes: usize, batch_bytes: usize, may_wait: fn() -> bool) {
    BUDGET.get_or_init(|| Budget::new(bytes, batch_bytes, may_wait));
}

#[derive(Debug)]
struct Budget {
    bytes: usize,
    batch_bytes: usize,
    may_wait: fn() -> bool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    used: usize,
    /// Readers are admitted in the order of their tickets.
    tickets: u64,
    admitted: u64,
}

impl Budget {
    fn new(bytes: usize, batch_bytes: usize, may_wait: fn() -> bool) -> Budget {
        Budget {
            bytes: bytes.max(batch_bytes),
            batch_bytes,
            may_wait,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reserve(&'static self, limit: usize) -> Reservation {
        let (bytes, mut state) = (limit.min(self.batch_bytes), self.lock());
        if (self.may_wait)() {
            let (ticket, mut is_stalled) = (state.tickets, false);
            state.tickets += 1;
            while state.admitted != ticket || state.used + bytes > self.bytes && !is_stalled {
                let is_next = state.admitted == ticket;
                let waited = self.changed.wait_timeout(state, STALL);
                let (locked, result) = waited.unwrap_or_else(PoisonError::into_inner);
                (state, is_stalled) = (locked, is_next && result.timed_out());
            }
            state.admitted += 1;
            self.wake(&state);
        }
        state.used += bytes;
        Reservation(Some((self, bytes)))
    }

    fn wake(&self, state: &State) {
        if state.tickets > state.admitted {
            self.changed.notify_all();
        }
    }
}

/// A part of the budget, which is returned when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Option<(&'static Budget, usize)>);

impl Reservation {
    /// Waits until there is room for a batch of up to `limit` bytes.
    pub(crate) fn for_batch(limit: usize) -> Reservation {
        BUDGET
            .get()
            .map_or_else(Reservation::default, |budget| budget.reserve(limit))
    }

    pub(crate) fn resize(&mut self, to: usize) {
        if let Some((budget, bytes)) = &mut self.0 {
            let mut state = budget.lock();
            state.used = state.used + to - std::mem::replace(bytes, to);
            budget.wake(&state);
        }
    }
}

/// A copy shares its buffer with the original, which is counted.
impl Clone for Reservation {
    fn clone(&self) -> Reservation {
        Reservation::default()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(may_wait: fn() -> bool) -> &'static Budget {
        Box::leak(Box::new(Budget::new(250, 100, may_wait)))
    }

    #[test]
    fn many_readers_stay_within_the_budget() {
        let budget = budget(|| true);
        let read = || {
            for _ in 0..50 {
                let mut reservation = budget.reserve(usize::MAX);
                assert!(budget.lock().used <= 250);
                std::thread::yield_now();
                reservation.resize(60);
            }
        };
        std::thread::scope(|scope| (0..20).for_each(|_| drop(scope.spawn(read))));
        assert_eq!(budget.lock().used, 0);
    }

    #[test]
    fn a_reader_that_holds_the_budget_itself_is_not_blocked_for_ever() {
        for budget in [budget(|| true), budget(|| false)] {
            let _held = [(); 3].map(|()| budget.reserve(100));
            assert_eq!(budget.lock().used, 300);
        }
    }
}
