//! Lets readers wait for partitions to advance without a task or timer per partition.
//!
//! A reader has one [`Signal`] for all its partitions and registers a weak reference with each
//! partition that it has caught up with. A wakeup consumes the registration. Register first, then
//! check the high watermark again; otherwise a wakeup in between is lost.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use timberline_runtime::sync::Mutex;
use tokio::sync::Semaphore;

/// Registrations of dropped readers are purged when the list reaches this length, and again each
/// time it doubles.
const SWEEP_AT: usize = 16;
/// Maximum number of blocks from tiered storage in memory for one reader, across its partitions.
const REMOTE_BLOCKS_MAX: usize = 8;

/// Wakes a reader and collects the keys of the partitions that advanced.
pub struct Signal {
    /// The keys of the partitions that advanced. Bounded by the reader's registrations, of which
    /// there is one per partition.
    moved: Mutex<Vec<u64>>,
    waker: AtomicWaker,
    remote_blocks: Arc<Semaphore>,
}

impl Signal {
    /// Creates an empty signal.
    pub fn new() -> Arc<Signal> {
        Arc::new(Signal {
            moved: Mutex::default(),
            waker: AtomicWaker::new(),
            remote_blocks: Arc::new(Semaphore::new(REMOTE_BLOCKS_MAX)),
        })
    }

    /// Limits the blocks from tiered storage that the reader holds or waits for.
    pub fn remote_blocks(&self) -> Arc<Semaphore> {
        Arc::clone(&self.remote_blocks)
    }

    pub fn notify(&self, key: u64) {
        self.moved.lock().push(key);
        self.waker.wake();
    }

    /// Moves the signaled keys into `keys`. Returns `Pending` if there are none.
    pub fn poll(&self, context: &mut Context<'_>, keys: &mut Vec<u64>) -> Poll<()> {
        self.waker.register(context.waker());
        let mut moved = self.moved.lock();
        if moved.is_empty() {
            return Poll::Pending;
        }
        keys.append(&mut moved);
        Poll::Ready(())
    }

    /// Waits until any partition signals.
    pub async fn wait(&self) {
        let mut keys = Vec::new();
        std::future::poll_fn(|context| self.poll(context, &mut keys)).await;
    }
}

/// The readers waiting for one partition.
#[derive(Default)]
pub struct Waiters {
    /// Whether the list may be non-empty, so that a commit without waiters costs only one atomic
    /// load.
    any: AtomicBool,
    list: Mutex<Vec<(Weak<Signal>, u64)>>,
}

impl Waiters {
    /// Registers for a single wakeup, which the signal reports as `key`.
    pub fn register(&self, signal: &Arc<Signal>, key: u64) {
        let mut list = self.list.lock();
        if list.len() >= SWEEP_AT && list.len().is_power_of_two() {
            list.retain(|(signal, _)| signal.strong_count() > 0);
        }
        list.push((Arc::downgrade(signal), key));
        // Set before the caller rechecks the high watermark, so that either the caller sees the
        // advance or `wake` sees this flag.
        self.any.store(true, Ordering::SeqCst);
    }

    /// Cancels a pending registration, so that a reader that seeks repeatedly does not accumulate
    /// them.
    pub fn unregister(&self, signal: &Arc<Signal>, key: u64) {
        let mut list = self.list.lock();
        let is_same_signal =
            |other: &Weak<Signal>| std::ptr::eq(other.as_ptr(), Arc::as_ptr(signal));
        if let Some(at) = list
            .iter()
            .position(|(other, k)| *k == key && is_same_signal(other))
        {
            list.swap_remove(at);
        }
    }

    /// Wakes and removes all waiters.
    pub(crate) fn wake(&self) {
        std::sync::atomic::fence(Ordering::SeqCst);
        if !self.any.load(Ordering::SeqCst) {
            return;
        }
        let list = {
            let mut list = self.list.lock();
            self.any.store(false, Ordering::SeqCst);
            std::mem::take(&mut *list)
        };
        for (signal, key) in list {
            if let Some(signal) = signal.upgrade() {
                signal.notify(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registration_fires_once_and_dropped_readers_are_purged() {
        let waiters = Waiters::default();
        let signal = Signal::new();
        let waker = futures::task::noop_waker();
        let mut context = Context::from_waker(&waker);
        let mut keys = Vec::new();
        waiters.wake();
        assert!(signal.poll(&mut context, &mut keys).is_pending());
        waiters.register(&signal, 7);
        waiters.wake();
        waiters.wake();
        assert!(signal.poll(&mut context, &mut keys).is_ready());
        assert_eq!(keys, [7]);
        assert!(signal.poll(&mut context, &mut keys).is_pending());

        for key in 0..1000 {
            waiters.register(&Signal::new(), key);
        }
        assert!(waiters.list.lock().len() <= SWEEP_AT);
        for key in 0..1000 {
            waiters.register(&signal, key);
            waiters.unregister(&signal, key);
        }
        assert!(waiters.list.lock().len() <= SWEEP_AT);
        waiters.wake();
        assert!(signal.poll(&mut context, &mut keys).is_pending());
    }
}
