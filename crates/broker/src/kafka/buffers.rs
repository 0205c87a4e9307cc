//! Reuses the buffers of large requests. Each page of a fresh buffer costs a page fault, which is
//! more expensive than receiving its bytes.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use timberline_runtime::sync::Mutex;

/// A buffer is freed after being unused for one to two times this duration.
const UNUSED_MAX: Duration = Duration::from_secs(2);

/// Unused buffers, up to a total capacity.
pub(super) struct BufferPool {
    bytes_max: usize,
    free: Mutex<Free>,
}

#[derive(Default)]
struct Free {
    /// With the time of their return, oldest first.
    buffers: VecDeque<(Vec<u8>, Instant)>,
    bytes: usize,
}

/// A buffer that returns to its pool when it is dropped.
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    pool: Weak<BufferPool>,
}

impl BufferPool {
    /// Creates a pool and the task that frees its unused buffers.
    pub(super) fn new(bytes_max: usize) -> Arc<BufferPool> {
        Arc::new(BufferPool {
            bytes_max,
            free: Mutex::default(),
        })
    }

    /// Frees the unused buffers, until it is aborted.
    pub(super) async fn evict_periodically(self: Arc<Self>, task: timberline_service::Task) {
        task.reports_every(UNUSED_MAX);
        loop {
            self.evict(Instant::now());
            task.works();
            tokio::time::sleep(UNUSED_MAX).await;
        }
    }

    /// Returns an empty buffer with a capacity of at least `length` and less than twice that.
    pub(super) fn take(self: &Arc<Self>, length: usize) -> Buffer {
        let capacity = length.next_power_of_two();
        let mut free = self.free.lock();
        let newest = free
            .buffers
            .iter()
            .rposition(|(buffer, _)| buffer.capacity() == capacity);
        let reused = newest.and_then(|at| free.remove(at));
        drop(free);
        Buffer {
            bytes: reused.unwrap_or_else(|| Vec::with_capacity(capacity)),
            pool: Arc::downgrade(self),
        }
    }

    /// Frees the oldest buffers while they are unused or exceed the limit.
    fn evict(&self, now: Instant) {
        // Declared first, so that the buffers are freed after the lock is released.
        let mut evicted = Vec::new();
        let mut free = self.free.lock();
        while free
            .buffers
            .front()
            .is_some_and(|(_, since)| free.bytes > self.bytes_max || now - *since >= UNUSED_MAX)
        {
            evicted.extend(free.remove(0));
        }
    }
}

impl Free {
    fn remove(&mut self, at: usize) -> Option<Vec<u8>> {
        let (buffer, _) = self.buffers.remove(at)?;
        self.bytes -= buffer.capacity();
        Some(buffer)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(pool) = self
            .pool
            .upgrade()
            .filter(|pool| self.bytes.capacity() <= pool.bytes_max)
        else {
            return;
        };
        self.bytes.clear();
        let mut free = pool.free.lock();
        free.bytes += self.bytes.capacity();
        free.buffers
            .push_back((std::mem::take(&mut self.bytes), Instant::now()));
        drop(free);
        pool.evict(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn a_buffer_is_reused_only_after_its_last_slice_is_dropped() {
        let pool = BufferPool::new(4096);
        let mut buffer = pool.take(1000);
        buffer.bytes.extend(b"request");
        let address = buffer.bytes.as_ptr();
        let slice = Bytes::from_owner(buffer).slice(2..);
        assert_eq!(pool.free.lock().bytes, 0);
        drop(slice);
        assert_eq!(pool.take(500).bytes.capacity(), 512);
        let reused = pool.take(600);
        assert_eq!((reused.bytes.as_ptr(), reused.bytes.len()), (address, 0));
    }

    #[tokio::test]
    async fn the_pool_is_bounded_and_empties_when_idle() {
        let pool = BufferPool::new(4096);
        drop([2048, 2048, 2048, 8192].map(|length| pool.take(length)));
        assert_eq!(pool.free.lock().bytes, 4096);
        pool.evict(Instant::now() + UNUSED_MAX);
        assert_eq!(pool.free.lock().bytes, 0);
    }
}
