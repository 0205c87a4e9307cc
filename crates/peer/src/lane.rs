//! A lane: the send queue of one stream to one broker.
//!
//! The stream *pulls*: a batch is built when HTTP/2 can send it, so a slow receiver gets larger
//! batches and a stalled one fills only this queue.
//!
//! - The *priority* lane drops and counts messages that do not fit. Raft resends them.
//! - A *bulk* lane drops nothing. Shards check its capacity before reading entries and are notified
//!   when space frees up ([`SendWindow`]).
//!
//! While the peer is down, all messages are dropped, so that it gets no stale ones later, and there
//! is no capacity for entries.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use futures::Stream;
use timberline_consensus::Envelope;
use timberline_proto::internal as pb;
use timberline_runtime::sync::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::convert::{Condition, ShardHeartbeats, to_wire};
use super::limits::{
    BATCH_BYTES, BATCH_FRAMES, BATCH_LEADERSHIPS, BATCH_MESSAGES, BULK_BATCH_BYTES,
    ENVELOPE_BYTES_MAX, ENVELOPE_OVERHEAD_BYTES, GOSSIP_QUEUE_ITEMS, PRIORITY_QUEUE_BYTES,
    PRIORITY_QUEUE_ITEMS,
};
use super::send_window::SendWindow;
use super::stats::Counters;

/// The capacity of a priority send queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) items: usize,
    pub(super) bytes: usize,
    pub(super) gossip: usize,
}

impl Bounds {
    pub(super) const PRIORITY: Bounds = Bounds {
        items: PRIORITY_QUEUE_ITEMS,
        bytes: PRIORITY_QUEUE_BYTES,
        gossip: GOSSIP_QUEUE_ITEMS,
    };
}

/// Called on any thread when a bulk send queue has space again. Must not block.
type CapacityCallback = Box<dyn Fn() + Send + Sync>;

enum Kind {
    Priority(Bounds),
    Bulk(CapacityCallback),
}

/// The send queue of one stream to one broker.
pub(super) struct Lane {
    kind: Kind,
    queue: Mutex<Queue>,
    counters: Arc<Counters>,
}

struct Queue {
    envelopes: VecDeque<Envelope>,
    gossip: VecDeque<pb::Leadership>,
    shard_heartbeats: ShardHeartbeats,
    /// Whether a Raft message was offered since [`Lane::take_activity`].
    was_active: bool,
    /// The list of brokers that this broker is connected to, waiting to be sent.
    connected: Vec<i32>,
    /// Sent with `connected`.
    condition: Condition,
    bytes: usize,
    /// The capacity of a bulk send queue.
    window: SendWindow,
    /// Whether the last connection attempt failed, or the bulk connection is down.
    down: bool,
    /// Whether a message was dropped and the queue has been full ever since.
    dropping: bool,
    /// The number of the current stream. Earlier streams have ended.
    stream: u64,
    /// Wakes the stream that is waiting for data.
    waker: Option<Waker>,
}

/// The queue capacity that one envelope uses.
struct Cost {
    bytes: usize,
    frames: usize,
}

impl Cost {
    fn of(envelope: &Envelope) -> Cost {
        Cost {
            bytes: ENVELOPE_OVERHEAD_BYTES + envelope.payload_bytes(),
            frames: envelope.entry_count(),
        }
    }

    /// Whether a receiver would reject the envelope even in a batch of its own.
    fn is_oversized(&self) -> bool {
        self.bytes > ENVELOPE_BYTES_MAX + ENVELOPE_OVERHEAD_BYTES || self.frames > BATCH_FRAMES
    }
}

impl Lane {
    /// Creates a send queue for latency-sensitive messages.
    pub(super) fn priority(bounds: Bounds, counters: Arc<Counters>) -> Arc<Lane> {
        Lane::new(Kind::Priority(bounds), counters)
    }

    /// Creates a bulk queue, which carries log entries.
    pub(super) fn bulk(capacity_available: CapacityCallback, counters: Arc<Counters>) -> Arc<Lane> {
        Lane::new(Kind::Bulk(capacity_available), counters)
    }

    fn new(kind: Kind, counters: Arc<Counters>) -> Arc<Lane> {
        let queue = Queue {
            envelopes: VecDeque::new(),
            gossip: VecDeque::new(),
            shard_heartbeats: ShardHeartbeats::default(),
            connected: Vec::new(),
            condition: Condition::default(),
            was_active: false,
            bytes: 0,
            window: SendWindow::new(),
            down: false,
            dropping: false,
            stream: 0,
            waker: None,
        };
        Arc::new(Lane {
            kind,
            queue: Mutex::new(queue),
            counters,
        })
    }

    /// Bytes of entries that a bulk queue can currently accept. One message may exceed this.
    pub(super) fn send_capacity(&self) -> usize {
        let queue = self.queue.lock();
        match queue.down {
            true => 0,
            false => queue.window.available(queue.bytes),
        }
    }

    /// Requests a notification, possibly immediate, when the queue has space.
    pub(super) fn request_capacity(&self) {
        let mut queue = self.queue.lock();
        let queued = queue.bytes;
        let capacity_available = match queue.down {
            true => {
                queue.window.request_while_disconnected();
                false
            }
            false => queue.window.request(queued, Instant::now()),
        };
        drop(queue);
        self.notify_capacity(capacity_available);
    }

    fn notify_capacity(&self, capacity_available: bool) {
        if let Kind::Bulk(callback) = &self.kind
            && capacity_available
        {
            callback();
        }
    }

    /// Whether a Raft message was offered since the last call.
    pub(super) fn take_activity(&self) -> bool {
        std::mem::take(&mut self.queue.lock().was_active)
    }

    /// Number of queued bytes.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Queues messages in order, without blocking. Returns true for the first in a series of
    /// dropped messages.
    pub(super) fn offer(&self, messages: Vec<Envelope>) -> bool {
        let mut is_first_drop = false;
        let mut queue = self.queue.lock();
        for message in messages {
            queue.was_active = true;
            let cost = Cost::of(&message);
            let fits = match &self.kind {
                Kind::Bulk(_) => true,
                Kind::Priority(bounds) => {
                    queue.envelopes.is_empty()
                        || (queue.envelopes.len() < bounds.items
                            && queue.bytes + cost.bytes <= bounds.bytes)
                }
            };
            let impossible = cost.is_oversized();
            if impossible {
                // The message exceeds the limits and would be rejected on every attempt.
                tracing::error!(
                    group = message.group,
                    bytes = cost.bytes,
                    frames = cost.frames,
                    "dropping a peer message that exceeds the size limit"
                );
            }
            if fits && !queue.down && !impossible {
                queue.bytes += cost.bytes;
                queue.envelopes.push_back(message);
            } else {
                self.counters.dropped(1, cost.bytes);
                is_first_drop |= !std::mem::replace(&mut queue.dropping, true);
            }
        }
        if let Kind::Bulk(_) = self.kind {
            let queued = queue.bytes;
            queue.window.on_enqueue(queued, Instant::now());
        }
        wake(queue);
        is_first_drop
    }

    /// Queues leadership announcements. Those that do not fit are dropped and only counted, because
    /// they are resent on the next connection.
    pub(super) fn offer_gossip(&self, leaderships: Vec<pb::Leadership>) {
        let mut queue = self.queue.lock();
        let capacity = match &self.kind {
            Kind::Priority(bounds) if !queue.down => bounds.gossip - queue.gossip.len(),
            _ => 0,
        };
        let dropped = leaderships.len().saturating_sub(capacity);
        queue.gossip.extend(leaderships.into_iter().take(capacity));
        self.counters.gossip_dropped(dropped);
        wake(queue);
    }

    /// Queues shard heartbeats, replacing any queued ones.
    pub(super) fn offer_shard_heartbeats(&self, alive: ShardHeartbeats) {
        let mut queue = self.queue.lock();
        if queue.down {
            return;
        }
        queue.shard_heartbeats = alive;
        wake(queue);
    }

    /// Queues the list of brokers that this broker is connected to, replacing any queued list.
    pub(super) fn offer_connected(&self, brokers: Vec<i32>, condition: Condition) {
        let mut queue = self.queue.lock();
        if queue.down {
            return;
        }
        (queue.connected, queue.condition) = (brokers, condition);
        wake(queue);
    }

    /// Creates the stream for a new connection and ends the previous stream. The new stream sends
    /// the hello message immediately, and starts sending batches once `accepted` fires.
    pub(super) fn stream(
        self: &Arc<Self>,
        hello: pb::PeerHello,
        accepted: oneshot::Receiver<()>,
    ) -> LaneStream {
        let mut queue = self.queue.lock();
        queue.stream += 1;
        let number = queue.stream;
        wake(queue);
        LaneStream {
            lane: Arc::clone(self),
            number,
            hello: Some(hello),
            accepted: Some(accepted),
        }
    }

    /// Marks the queue as connected. Returns whether messages were dropped before.
    pub(super) fn up(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.down = false;
        // The peer may have restarted, and lost the last heartbeat.
        queue.was_active = true;
        let dropped = std::mem::take(&mut queue.dropping);
        let capacity_available = queue.window.on_reconnect();
        drop(queue);
        self.notify_capacity(capacity_available);
        dropped
    }

    /// Drops queued and future messages until [`Lane::up`]. Returns true on the first drop of an
    /// outage.
    pub(super) fn down(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.down = true;
        let count = queue.envelopes.len();
        self.counters.dropped(count, queue.bytes);
        self.counters.gossip_dropped(queue.gossip.len());
        queue.envelopes = VecDeque::new();
        queue.gossip = VecDeque::new();
        queue.shard_heartbeats = ShardHeartbeats::default();
        queue.connected = Vec::new();
        queue.bytes = 0;
        count > 0 && !std::mem::replace(&mut queue.dropping, true)
    }

    fn poll_batch(&self, stream: u64, context: &mut Context<'_>) -> Poll<Option<pb::PeerBatch>> {
        let mut queue = self.queue.lock();
        if queue.stream != stream {
            return Poll::Ready(None);
        }
        if queue.is_empty() {
            queue.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        let before = queue.bytes;
        let mut capacity_available = false;
        let taken = match &self.kind {
            Kind::Priority(bounds) => {
                let taken = queue.take(BATCH_BYTES);
                if queue.envelopes.len() <= bounds.items / 2 && queue.bytes <= bounds.bytes / 2 {
                    queue.dropping = false;
                }
                taken
            }
            Kind::Bulk(_) => {
                let taken = queue.take(BULK_BATCH_BYTES);
                let left = queue.bytes;
                capacity_available = queue.window.on_send(before - left, left, Instant::now());
                taken
            }
        };
        let condition = queue.condition;
        drop(queue);
        self.notify_capacity(capacity_available);
        self.counters.sent(taken.envelopes.len());
        let batch = to_wire(
            taken.envelopes,
            taken.gossip,
            taken.shard_heartbeats,
            taken.connected,
        );
        Poll::Ready(Some(pb::PeerBatch {
            disk_failed: condition.has_disk_failed,
            disk_full: condition.is_disk_full,
            stopping: condition.is_stopping,
            ..batch
        }))
    }
}

/// Releases the lock and wakes the stream.
fn wake(mut queue: MutexGuard<'_, Queue>) {
    let waker = queue.waker.take();
    drop(queue);
    if let Some(waker) = waker {
        waker.wake();
    }
}

struct DequeuedBatch {
    envelopes: Vec<Envelope>,
    gossip: Vec<pb::Leadership>,
    shard_heartbeats: ShardHeartbeats,
    connected: Vec<i32>,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.envelopes.is_empty()
            && self.gossip.is_empty()
            && self.shard_heartbeats.is_empty()
            && self.connected.is_empty()
    }

    /// Takes the next batch, with about `bytes` of payload and within the per-batch limits.
    fn take(&mut self, bytes: usize) -> DequeuedBatch {
        let mut envelopes = Vec::new();
        let mut total = Cost {
            bytes: 0,
            frames: 0,
        };
        while let Some(next) = self.envelopes.front() {
            let cost = Cost::of(next);
            let full = envelopes.len() >= BATCH_MESSAGES
                || total.bytes + cost.bytes > bytes
                || total.frames + cost.frames > BATCH_FRAMES;
            if full && !envelopes.is_empty() {
                break;
            }
            total.bytes += cost.bytes;
            total.frames += cost.frames;
            envelopes.extend(self.envelopes.pop_front());
        }
        self.bytes -= total.bytes;
        let count = self.gossip.len().min(BATCH_LEADERSHIPS);
        DequeuedBatch {
            envelopes,
            gossip: self.gossip.drain(..count).collect(),
            shard_heartbeats: std::mem::take(&mut self.shard_heartbeats),
            connected: std::mem::take(&mut self.connected),
        }
    }
}

/// Exposes a send queue as a streaming request body.
pub(super) struct LaneStream {
    lane: Arc<Lane>,
    number: u64,
    hello: Option<pb::PeerHello>,
    /// Holds back messages until the receiver accepts the hello.
    accepted: Option<oneshot::Receiver<()>>,
}

impl Stream for LaneStream {
    type Item = pb::OutgoingPeerMessage;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        use pb::outgoing_peer_message::Message;
        let this = self.get_mut();
        let message = |message| pb::OutgoingPeerMessage {
            message: Some(message),
            checksum: Some(0),
        };
        if let Some(hello) = this.hello.take() {
            return Poll::Ready(Some(message(Message::Hello(hello))));
        }
        if let Some(accepted) = &mut this.accepted {
            match Pin::new(accepted).poll(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(_)) => return Poll::Ready(None),
                Poll::Ready(Ok(())) => this.accepted = None,
            }
        }
        this.lane
            .poll_batch(this.number, context)
            .map(|batch| batch.map(|batch| message(Message::Batch(batch))))
    }
}

#[cfg(test)]
#[path = "lane_tests.rs"]
mod tests;
