//! Start-time fair queueing of replication traffic to each broker.
//!
//! The replica that has sent the fewest bytes goes next. An idle replica accumulates no credit but
//! is served immediately, so small writes do not wait for large ones.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};

use timberline_consensus::NodeId;
use timberline_storage::ReplicaId;

/// A local leader, and the follower for which it has entries.
pub(crate) type Pair = (ReplicaId, NodeId);

/// Waiting senders, by destination broker.
#[derive(Debug, Default)]
pub(crate) struct SendQueues(BTreeMap<i32, Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// Virtual time: the byte count of the sender being served.
    virtual_time: u64,
    /// Waiting senders by bytes sent; new arrivals win ties.
    waiting: BTreeMap<(u64, bool, u64), Pair>,
    /// Number of insertions into `waiting` so far.
    entered: u64,
    /// Senders that are waiting or have sent more than `virtual_time`.
    known: HashMap<Pair, Usage, BuildHasherDefault<DefaultHasher>>,
    /// Senders with new entries since the last poll.
    fresh: Vec<Pair>,
}

#[derive(Clone, Copy, Debug)]
struct Usage {
    bytes: u64,
    waits: bool,
}

impl Queue {
    fn enter(&mut self, pair: Pair, bytes: u64, requeued: bool) {
        self.entered += 1;
        self.waiting.insert((bytes, requeued, self.entered), pair);
        self.known.insert(pair, Usage { bytes, waits: true });
    }
}

impl SendQueues {
    /// Enqueues a sender, unless it is already waiting.
    pub(crate) fn enqueue(&mut self, broker: i32, pair: Pair) {
        let queue = self.0.entry(broker).or_default();
        if queue.fresh.last() != Some(&pair) {
            queue.fresh.push(pair);
        }
        let usage = queue.known.get(&pair).copied();
        if !usage.is_some_and(|usage| usage.waits) {
            let bytes = usage.map_or(0, |usage| usage.bytes).max(queue.virtual_time);
            queue.enter(pair, bytes, false);
        }
    }

    /// Takes the senders with new entries.
    pub(crate) fn take_fresh(&mut self, broker: i32) -> Vec<Pair> {
        let queue = self.0.get_mut(&broker);
        queue.map_or_else(Vec::new, |queue| std::mem::take(&mut queue.fresh))
    }

    /// Returns the next sender. Call [`SendQueues::record_sent`] afterward.
    pub(crate) fn next(&mut self, broker: i32) -> Option<Pair> {
        let queue = self.0.get_mut(&broker)?;
        let ((bytes, ..), pair) = queue.waiting.pop_first()?;
        queue.virtual_time = bytes;
        Some(pair)
    }

    /// Records the bytes sent and requeues the sender, unless `sent` is `None`.
    pub(crate) fn record_sent(&mut self, broker: i32, pair: Pair, sent: Option<usize>) {
        let Some(queue) = self.0.get_mut(&broker) else {
            return;
        };
        let before = queue
            .known
            .get(&pair)
            .map_or(queue.virtual_time, |usage| usage.bytes);
        match sent {
            Some(bytes) => queue.enter(pair, before + bytes as u64, true),
            None if before > queue.virtual_time => {
                let usage = Usage {
                    bytes: before,
                    waits: false,
                };
                queue.known.insert(pair, usage);
            }
            None => {
                queue.known.remove(&pair);
            }
        }
        if queue.waiting.is_empty() {
            self.0.remove(&broker);
        }
    }

    /// Brokers with waiting senders.
    pub(crate) fn brokers(&self) -> impl Iterator<Item = i32> {
        self.0.keys().copied()
    }

    pub(crate) fn has(&self, broker: i32) -> bool {
        self.0.contains_key(&broker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(number: u64) -> Pair {
        (ReplicaId(number), number + 100)
    }

    /// Sends the given message sizes to broker 1 and returns the sender order.
    fn serve(
        queues: &mut SendQueues,
        messages: &mut BTreeMap<u64, Vec<usize>>,
        limit: usize,
    ) -> Vec<u64> {
        let mut order = Vec::new();
        while order.len() < limit
            && let Some(next) = queues.next(1)
        {
            let sent = messages.get_mut(&next.0.0).and_then(Vec::pop);
            order.extend(sent.map(|_| next.0.0));
            queues.record_sent(1, next, sent);
        }
        order
    }

    #[test]
    fn senders_rotate_and_new_arrivals_go_first() {
        let mut queues = SendQueues::default();
        let mut messages = BTreeMap::from([(1, vec![10; 4]), (2, vec![10; 4])]);
        queues.enqueue(1, pair(1));
        queues.enqueue(1, pair(2));
        assert_eq!(serve(&mut queues, &mut messages, 3), [1, 2, 1]);
        queues.enqueue(1, pair(3));
        queues.enqueue(1, pair(3));
        messages.insert(3, vec![10]);
        assert_eq!(serve(&mut queues, &mut messages, 9), [3, 2, 1, 2, 1, 2]);
        assert!(!queues.has(1) && queues.brokers().next().is_none());
    }

    #[test]
    fn bandwidth_is_shared_fairly_and_small_writes_go_first() {
        let mut queues = SendQueues::default();
        let mut messages = BTreeMap::from([(1, vec![100; 50]), (2, vec![25; 200]), (3, vec![])]);
        queues.enqueue(1, pair(1));
        queues.enqueue(1, pair(2));
        let mut order = Vec::new();
        for _ in 0..40 {
            // Replica 3 repeatedly writes small amounts.
            messages.insert(3, vec![1]);
            queues.enqueue(1, pair(3));
            let served = serve(&mut queues, &mut messages, 4);
            assert!(served.contains(&3), "{served:?} of {order:?}");
            order.extend(served);
        }
        let bytes =
            |of: u64, each: usize| order.iter().filter(|sender| **sender == of).count() * each;
        assert!(bytes(1, 100).abs_diff(bytes(2, 25)) <= 100);
    }
}
