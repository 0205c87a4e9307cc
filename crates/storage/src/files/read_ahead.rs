//! The queue of reads that verify a range before a sequential reader reaches it.
//!
//! These reads are optional: one that is rejected or fails is made by the reader itself. The few
//! threads that run them bound the disk and CPU time that replays take in the background.
//!
//! Reading ahead must need no state in the reader, because many Kafka clients get a new reader for
//! each fetch.

use std::collections::VecDeque;

use timberline_runtime::sync::{Condvar, Mutex};

use crate::free_memory::{self, RELEASE_INTERVAL};

/// The number of threads that read ahead.
pub(crate) const THREADS: usize = 2;
/// Maximum number of queued reads.
const QUEUED_MAX: usize = 64;

type Read = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct ReadAhead {
    /// `None` while no threads run.
    queue: Mutex<Option<VecDeque<Read>>>,
    wake: Condvar,
}

impl std::fmt::Debug for ReadAhead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReadAhead")
    }
}

impl ReadAhead {
    pub(crate) fn start(&self) {
        *self.queue.lock() = Some(VecDeque::new());
    }

    /// Discards the queued reads and ends the threads.
    pub(crate) fn stop(&self) {
        let queued = self.queue.lock().take();
        self.wake.notify_all();
        drop(queued);
    }

    /// Returns false if the read was not queued.
    pub(crate) fn offer(&self, read: impl FnOnce() + Send + 'static) -> bool {
        let mut queue = self.queue.lock();
        let Some(queue) = queue.as_mut().filter(|queue| queue.len() < QUEUED_MAX) else {
            return false;
        };
        queue.push_back(Box::new(read));
        self.wake.notify_one();
        true
    }

    /// The main loop of a thread.
    pub(crate) fn run(&self) {
        let mut has_free_memory = false;
        loop {
            let mut queue = self.queue.lock();
            let Some(next) = queue.as_mut().map(VecDeque::pop_front) else {
                return;
            };
            if let Some(read) = next {
                drop(queue);
                read();
                has_free_memory = true;
            } else if !has_free_memory {
                self.wake.wait(&mut queue);
            } else if self.wake.wait_for(&mut queue, RELEASE_INTERVAL).timed_out() {
                drop(queue);
                free_memory::release_if_due();
                has_free_memory = false;
            }
        }
    }
}
