//! A shard's bounded inbox. Any thread can add work, and each iteration of the shard loop takes the
//! queued work.
//!
//! Work is processed in arrival order, except that independent work overtakes [large
//! writes](super::large).
//!
//! While the shard's thread sleeps, an idle flusher thread runs the iterations that have only a few
//! small writes or completed syncs.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use timberline_base::api_errors;
use timberline_peer::ShardHeartbeats;
use timberline_proto::error::{ApiError, Reason};
use timberline_runtime::sync::{Condvar, Mutex, MutexGuard};
use timberline_storage::{ReplicaId, wakeups};
use tokio::sync::Notify;

use super::Work;
use super::large::LargeWrites;

/// Maximum number of queued items. `partition::Budget` limits their bytes; this limits the overhead
/// of many tiny items.
const INBOX_ITEMS_MAX: usize = 262_144;
/// The broker stops reading entries from peers once this many bytes are queued; see
/// [`Inbox::ready_for_entries`].
const PEER_BYTES_PAUSE_THRESHOLD: usize = 16 << 20;
/// Hard limit on queued entry bytes from peers, allowing for one more message per stream after
/// reading stops. Excess entries are dropped, and their leaders resend them.
const PEER_BYTES_MAX: usize = 64 << 20;
/// Maximum queued peer heartbeats, about 100 MiB. Further ones are dropped and resent after 100 ms.
const HEARTBEATS_MAX: usize = 1 << 20;
/// A shard is woken for this many items even if their sender is still adding more.
const COMBINED_ITEMS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Inbox {
    state: Mutex<Queue>,
    filled: Condvar,
    /// Signaled when peer entries have been processed.
    emptied: Notify,
    /// Offers the next iteration to an idle flusher. Returns whether one will run it.
    pub(super) offer: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
}

#[derive(Default)]
struct Queue {
    burst: Burst,
    large: LargeWrites,
    /// Whether the last iteration of the shard loop received some of the queued large writes.
    had_portion: bool,
    /// Payload bytes of the peer messages queued in `burst` and `large`.
    peer_bytes: usize,
    /// Payload bytes of the peer messages that the shard last dequeued and may still be processing.
    taken_bytes: usize,
    sleeping: bool,
    /// Whether a flusher will take the queued work, or else wake the shard's thread.
    is_offered: bool,
    /// When the shard's thread runs an iteration without work. `None` means at once.
    deadline: Option<Instant>,
    stopped: bool,
}

impl Queue {
    fn add(&mut self, work: Work) {
        if self.large.must_drain_before(&work) {
            self.release_large(usize::MAX);
        }
        if let Some(work) = self.large.offer(work) {
            self.burst.first_arrival.get_or_insert_with(Instant::now);
            self.burst.work.push(work);
        }
    }

    /// Adds about `bytes` of large writes to the work for the next iteration of the shard loop.
    fn release_large(&mut self, bytes: usize) {
        for write in self.large.take(bytes) {
            let first_arrival = self.burst.first_arrival.get_or_insert(write.arrived);
            *first_arrival = write.arrived.min(*first_arrival);
            self.burst.work.push(write.work);
        }
    }

    /// Releases a portion of the large writes on every other iteration of the shard loop, so that
    /// other work waits for at most one portion.
    fn release_portion(&mut self) {
        let is_due = self.burst.is_empty() || !self.had_portion;
        self.had_portion = is_due && !self.large.is_empty();
        if self.had_portion {
            let bytes = self.large.next_portion();
            self.release_large(bytes);
        }
    }

    fn len(&self) -> usize {
        self.burst.work.len() + self.large.len()
    }

    /// Whether the next iteration is short, and waits for no other thread.
    ///
    /// An idle flusher may run such an iteration, because waking the shard would cost more than the
    /// work. A runtime thread may not, because it must keep working while the disk hangs.
    fn is_light(&self) -> bool {
        let burst = &self.burst;
        let is_light = |work: &Work| {
            matches!(
                work,
                Work::Batch { .. }
                    | Work::Messages { .. }
                    | Work::Command { .. }
                    | Work::EndTransaction { .. }
            )
        };
        self.large.is_empty()
            && burst.work.len() + burst.durable.len() < COMBINED_ITEMS_MAX
            && burst.work.iter().all(is_light)
            && burst.poisoned.is_none()
            && !burst.stop
    }

    /// Swaps the work for the next iteration with `empty`, whose buffers are reused.
    fn take(&mut self, empty: &mut Burst) {
        debug_assert!(empty.is_empty());
        self.release_portion();
        std::mem::swap(&mut self.burst, empty);
        self.taken_bytes = empty.peer_bytes();
        self.peer_bytes -= self.taken_bytes;
    }
}

/// Rejected work and the reason for its rejection.
pub(super) struct RejectedWork {
    pub(super) work: Work,
    pub(super) error: ApiError,
}

/// The work for one iteration of the shard loop. Includes a portion of the queued large writes, or
/// all of them if a later request must not overtake them.
#[derive(Default)]
pub(super) struct Burst {
    pub(super) work: Vec<Work>,
    /// The number of peer heartbeats to process in this iteration of the shard loop.
    pub(super) heartbeats: usize,
    /// The highest durable index of each replica. Bounded by the number of replicas, even if the
    /// shard is slow.
    pub(super) durable: HashMap<ReplicaId, u64>,
    /// Shard heartbeats from peers, with arrival times. They do not wake the shard.
    pub(super) alive: BTreeMap<i32, Vec<(ShardHeartbeats, Instant)>>,
    /// Whether a bulk connection's send queue has space again after being full.
    pub(super) has_capacity: bool,
    pub(super) poisoned: Option<String>,
    pub(super) stop: bool,
    /// When the first work item arrived, or `None` if there is no work.
    pub(super) first_arrival: Option<Instant>,
}

impl Burst {
    /// Payload bytes of the peer messages to process in this iteration of the shard loop.
    fn peer_bytes(&self) -> usize {
        let bytes = |work: &Work| match work {
            Work::Messages { bytes, .. } => *bytes,
            _ => 0,
        };
        self.work.iter().map(bytes).sum()
    }

    fn is_empty(&self) -> bool {
        self.work.is_empty()
            && self.durable.is_empty()
            && !self.has_capacity
            && self.poisoned.is_none()
            && !self.stop
    }
}

impl Inbox {
    /// Queues work, or returns it if the inbox is full or stopped. Only client work counts against
    /// the limit.
    pub(super) fn push(self: &Arc<Self>, work: Work) -> Result<(), Box<RejectedWork>> {
        let mut state = self.state.lock();
        if state.stopped {
            return Err(Box::new(RejectedWork {
                work,
                error: api_errors::draining(),
            }));
        }
        let (bytes, heartbeats) = match &work {
            Work::Messages { bytes, .. } => (Some(*bytes), 0),
            Work::Heartbeats { heartbeats, .. } => (None, heartbeats.len()),
            _ => (None, 0),
        };
        if state.peer_bytes > 0
            && bytes.is_some_and(|bytes| state.peer_bytes + bytes > PEER_BYTES_MAX)
        {
            let error = ApiError::new(
                Reason::Overloaded,
                "too many entries from other brokers are queued",
            );
            return Err(Box::new(RejectedWork { work, error }));
        }
        if state.burst.heartbeats + heartbeats > HEARTBEATS_MAX {
            let error = ApiError::new(
                Reason::Overloaded,
                "too many heartbeats from other brokers are queued",
            );
            return Err(Box::new(RejectedWork { work, error }));
        }
        if !work.is_internal() && state.len() >= INBOX_ITEMS_MAX {
            let error = ApiError::new(Reason::Overloaded, "the partition's shard is overloaded")
                .with_retry_after(std::time::Duration::from_millis(50));
            return Err(Box::new(RejectedWork { work, error }));
        }
        state.peer_bytes += bytes.unwrap_or(0);
        state.burst.heartbeats += heartbeats;
        state.add(work);
        if state.sleeping && state.large.is_empty() && state.len() < COMBINED_ITEMS_MAX {
            drop(state);
            wakeups::wake(Arc::clone(self).into());
        } else {
            self.notify(state);
        }
        Ok(())
    }

    pub(super) fn durable(&self, updates: impl Iterator<Item = (ReplicaId, u64)>) {
        let mut state = self.state.lock();
        for (replica, index) in updates {
            let known = state.burst.durable.entry(replica).or_default();
            *known = index.max(*known);
        }
        if !state.burst.durable.is_empty() {
            self.dispatch(state);
        }
    }

    pub(super) fn record_live_shards(&self, from: i32, heartbeats: &ShardHeartbeats) {
        let mut state = self.state.lock();
        let received = state.burst.alive.entry(from).or_default();
        // Each remaining entry has the latest heartbeat of some shard, so the shard count bounds
        // the list.
        received.retain(|(earlier, _)| !heartbeats.supersedes(earlier));
        received.push((*heartbeats, Instant::now()));
    }

    pub(super) fn notify_capacity(&self) {
        let mut state = self.state.lock();
        state.burst.has_capacity = true;
        self.notify(state);
    }

    /// Waits until the backlog of peer entries is small. This applies backpressure to their
    /// senders.
    pub(super) async fn ready_for_entries(&self) {
        loop {
            let emptied = self.emptied.notified();
            tokio::pin!(emptied);
            emptied.as_mut().enable();
            if self.peer_bytes() < PEER_BYTES_PAUSE_THRESHOLD {
                return;
            }
            emptied.await;
        }
    }

    pub(super) fn poison(&self, reason: &str) {
        let mut state = self.state.lock();
        state.burst.poisoned = Some(reason.to_owned());
        self.notify(state);
    }

    /// Queues `last` and rejects all later work.
    pub(super) fn close(&self, last: Work) {
        let mut state = self.state.lock();
        if !state.stopped {
            state.stopped = true;
            state.add(last);
            self.notify(state);
        }
    }

    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        state.release_large(usize::MAX);
        state.burst.stop = true;
        self.notify(state);
    }

    /// Bytes of entries from peers that are queued or being processed.
    pub(super) fn peer_bytes(&self) -> usize {
        let state = self.state.lock();
        state.peer_bytes + state.taken_bytes
    }

    pub(super) fn len(&self) -> usize {
        self.state.lock().len()
    }

    fn notify(&self, mut state: MutexGuard<'_, Queue>) {
        if std::mem::take(&mut state.sleeping) {
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Has an idle flusher, or else the shard's thread, process the queued work.
    fn dispatch(&self, mut state: MutexGuard<'_, Queue>) {
        let offer = self
            .offer
            .get()
            .filter(|_| state.sleeping && state.is_light());
        let Some(offer) = offer else {
            return self.notify(state);
        };
        if state.burst.is_empty() || std::mem::replace(&mut state.is_offered, true) {
            return;
        }
        drop(state);
        if !offer() {
            self.decline();
        }
    }

    /// Leaves an offered iteration to the shard's thread.
    pub(super) fn decline(&self) {
        let mut state = self.state.lock();
        state.is_offered = false;
        self.notify(state);
    }

    /// Waits for work, or for the deadline of the last iteration.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        while state.burst.is_empty()
            && state.large.is_empty()
            && let Some(deadline) = state.deadline.filter(|at| *at > Instant::now())
        {
            state.sleeping = true;
            self.filled.wait_until(&mut state, deadline);
        }
        state.sleeping = false;
    }

    /// Begins an iteration on the shard's thread.
    pub(super) fn take(&self, empty: &mut Burst) {
        self.state.lock().take(empty);
    }

    /// Begins an offered iteration. Returns false if there is no work, or if it is no longer light.
    pub(super) fn take_offered(&self, empty: &mut Burst) -> bool {
        let mut state = self.state.lock();
        state.is_offered = false;
        if !state.is_light() {
            self.notify(state);
            return false;
        }
        if state.burst.is_empty() {
            return false;
        }
        state.take(empty);
        true
    }

    /// Ends an iteration. The next one begins at `deadline` at the latest.
    pub(super) fn finish(&self, deadline: Instant) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.taken_bytes) > 0 {
            self.emptied.notify_waiters();
        }
        if state.deadline.replace(deadline) > Some(deadline) {
            self.notify(state);
        }
    }
}

impl std::task::Wake for Inbox {
    fn wake(self: Arc<Self>) {
        self.dispatch(self.state.lock());
    }
}

#[cfg(test)]
#[path = "inbox_tests.rs"]
mod tests;
