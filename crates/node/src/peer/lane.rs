//! A lane: what waits for one broker on one stream, from the threads that send to the socket that takes.
//!
//! The stream *pulls*: a batch is made when HTTP/2 has room for it, so a slow receiver gets larger batches, and a stalled
//! one fills nothing but this queue.
//!
//! - The *prompt* lane takes what comes. What does not fit is dropped and counted; Raft says it again.
//! - A *bulk* lane is asked for room before entries are taken from the log, and tells when it has some ([`Room`]). Nothing is dropped.
//!
//! While the broker is known to be down everything is dropped, so that it is not greeted with messages of an hour ago, and there is
//! no room for entries.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use futures::Stream;
use parking_lot::{Mutex, MutexGuard};
use timberline_consensus::{Body, Envelope};
use timberline_proto::internal as pb;
use tokio::sync::oneshot;

use super::convert::{ShardBeats, to_wire};
use super::limits::{
    BATCH_BYTES, BATCH_FRAMES, BATCH_LEADERSHIPS, BATCH_MESSAGES, BULK_BATCH_BYTES,
    ENVELOPE_BYTES_MAX, ENVELOPE_OVERHEAD_BYTES, GOSSIP_QUEUE_ITEMS, PROMPT_QUEUE_BYTES,
    PROMPT_QUEUE_ITEMS,
};
use super::room::Room;
use super::stats::Counters;

/// Most that a prompt lane holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) items: usize,
    pub(super) bytes: usize,
    pub(super) gossip: usize,
}

impl Bounds {
    pub(super) const PROMPT: Bounds = Bounds {
        items: PROMPT_QUEUE_ITEMS,
        bytes: PROMPT_QUEUE_BYTES,
        gossip: GOSSIP_QUEUE_ITEMS,
    };
}

/// Told when a bulk lane has room again. Called on any thread; must not block.
type HasRoom = Box<dyn Fn() + Send + Sync>;

enum Kind {
    Prompt(Bounds),
    Bulk(HasRoom),
}

/// The queue of one lane to one broker.
pub(super) struct Lane {
    kind: Kind,
    queue: Mutex<Queue>,
    counters: Arc<Counters>,
}

struct Queue {
    envelopes: VecDeque<Envelope>,
    gossip: VecDeque<pb::Leadership>,
    shard_beats: ShardBeats,
    /// Whom this broker is connected to, until it is told.
    connected: Vec<i32>,
    bytes: usize,
    /// Of a bulk lane.
    room: Room,
    /// The last attempt to connect failed, or entries have no connection.
    down: bool,
    /// Something was dropped, and there was no room since.
    dropping: bool,
    /// Number of the stream that may take; those before it are over.
    stream: u64,
    /// Of the stream, when it found nothing.
    waker: Option<Waker>,
}

/// What one envelope costs.
struct Cost {
    bytes: usize,
    frames: usize,
}

impl Cost {
    fn of(envelope: &Envelope) -> Cost {
        Cost {
            bytes: ENVELOPE_OVERHEAD_BYTES + envelope.payload_bytes(),
            frames: match &envelope.body {
                Body::Append(append) => append.frames.len(),
                _ => 0,
            },
        }
    }

    /// Whether a receiver would refuse it whatever it stands beside.
    fn is_impossible(&self) -> bool {
        self.bytes > ENVELOPE_BYTES_MAX + ENVELOPE_OVERHEAD_BYTES || self.frames > BATCH_FRAMES
    }
}

impl Lane {
    /// For what must not wait.
    pub(super) fn prompt(bounds: Bounds, counters: Arc<Counters>) -> Arc<Lane> {
        Lane::new(Kind::Prompt(bounds), counters)
    }

    /// For entries.
    pub(super) fn bulk(has_room: HasRoom, counters: Arc<Counters>) -> Arc<Lane> {
        Lane::new(Kind::Bulk(has_room), counters)
    }

    fn new(kind: Kind, counters: Arc<Counters>) -> Arc<Lane> {
        let queue = Queue {
            envelopes: VecDeque::new(),
            gossip: VecDeque::new(),
            shard_beats: ShardBeats::default(),
            connected: Vec::new(),
            bytes: 0,
            room: Room::new(),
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

    /// Bytes of entries that a bulk lane takes now; one message may overrun.
    pub(super) fn room(&self) -> usize {
        let queue = self.queue.lock();
        match queue.down {
            true => 0,
            false => queue.room.left(queue.bytes),
        }
    }

    /// There are more entries than the lane has room for: it tells when it has some, maybe at once.
    pub(super) fn want_room(&self) {
        let mut queue = self.queue.lock();
        let queued = queue.bytes;
        let has_room = match queue.down {
            true => {
                queue.room.shut();
                false
            }
            false => queue.room.want(queued, Instant::now()),
        };
        drop(queue);
        self.tell_room(has_room);
    }

    fn tell_room(&self, has_room: bool) {
        if let Kind::Bulk(tell) = &self.kind
            && has_room
        {
            tell();
        }
    }

    /// Bytes that wait.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.lock().bytes
    }

    /// Queues messages, in order. True: something was dropped, for the first time in this episode. Never blocks.
    pub(super) fn offer(&self, messages: Vec<Envelope>) -> bool {
        let mut began = false;
        let mut queue = self.queue.lock();
        for message in messages {
            let cost = Cost::of(&message);
            let fits = match &self.kind {
                Kind::Bulk(_) => true,
                Kind::Prompt(bounds) => {
                    queue.envelopes.is_empty()
                        || (queue.envelopes.len() < bounds.items
                            && queue.bytes + cost.bytes <= bounds.bytes)
                }
            };
            let impossible = cost.is_impossible();
            if impossible {
                // It would be refused again and again: whoever made it breaks the bounds on messages.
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
                began |= !std::mem::replace(&mut queue.dropping, true);
            }
        }
        if let Kind::Bulk(_) = self.kind {
            let queued = queue.bytes;
            queue.room.came(queued, Instant::now());
        }
        wake(queue);
        began
    }

    /// Queues leaderships. What does not fit is counted only: it is said again on the next connection.
    pub(super) fn offer_gossip(&self, leaderships: Vec<pb::Leadership>) {
        let mut queue = self.queue.lock();
        let room = match &self.kind {
            Kind::Prompt(bounds) if !queue.down => bounds.gossip - queue.gossip.len(),
            _ => 0,
        };
        let dropped = leaderships.len().saturating_sub(room);
        queue.gossip.extend(leaderships.into_iter().take(room));
        self.counters.gossip_dropped(dropped);
        wake(queue);
    }

    /// Queues which shards are alive, instead of what was queued of them.
    pub(super) fn offer_shard_beats(&self, alive: ShardBeats) {
        let mut queue = self.queue.lock();
        if queue.down {
            return;
        }
        queue.shard_beats = alive;
        wake(queue);
    }

    /// Queues whom this broker is connected to, instead of what was queued of that.
    pub(super) fn offer_connected(&self, brokers: Vec<i32>) {
        let mut queue = self.queue.lock();
        if queue.down {
            return;
        }
        queue.connected = brokers;
        wake(queue);
    }

    /// The stream of a new connection: the hello at once, batches after `accepted`. It ends the one before it.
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

    /// Connected: messages are taken. True: some were dropped before.
    pub(super) fn up(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.down = false;
        let dropped = std::mem::take(&mut queue.dropping);
        let has_room = queue.room.open();
        drop(queue);
        self.tell_room(has_room);
        dropped
    }

    /// Nobody is reached: what waits is dropped, and what comes, until [`Lane::up`]. True: something was dropped, for the first time
    /// in this episode.
    pub(super) fn down(&self) -> bool {
        let mut queue = self.queue.lock();
        queue.down = true;
        let count = queue.envelopes.len();
        self.counters.dropped(count, queue.bytes);
        self.counters.gossip_dropped(queue.gossip.len());
        queue.envelopes = VecDeque::new();
        queue.gossip = VecDeque::new();
        queue.shard_beats = ShardBeats::default();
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
        let mut has_room = false;
        let taken = match &self.kind {
            Kind::Prompt(bounds) => {
                let taken = queue.take(BATCH_BYTES);
                if queue.envelopes.len() <= bounds.items / 2 && queue.bytes <= bounds.bytes / 2 {
                    queue.dropping = false;
                }
                taken
            }
            Kind::Bulk(_) => {
                let taken = queue.take(BULK_BATCH_BYTES);
                let left = queue.bytes;
                has_room = queue.room.took(before - left, left, Instant::now());
                taken
            }
        };
        drop(queue);
        self.tell_room(has_room);
        self.counters.sent(taken.envelopes.len());
        Poll::Ready(Some(to_wire(
            taken.envelopes,
            taken.gossip,
            taken.shard_beats,
            taken.connected,
        )))
    }
}

/// Whoever waits for something looks, without the lock.
fn wake(mut queue: MutexGuard<'_, Queue>) {
    let waker = queue.waker.take();
    drop(queue);
    if let Some(waker) = waker {
        waker.wake();
    }
}

struct Taken {
    envelopes: Vec<Envelope>,
    gossip: Vec<pb::Leadership>,
    shard_beats: ShardBeats,
    connected: Vec<i32>,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.envelopes.is_empty()
            && self.gossip.is_empty()
            && self.shard_beats.is_empty()
            && self.connected.is_empty()
    }

    /// The next batch within the bounds of one, with about so much payload.
    fn take(&mut self, bytes: usize) -> Taken {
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
        Taken {
            envelopes,
            gossip: self.gossip.drain(..count).collect(),
            shard_beats: std::mem::take(&mut self.shard_beats),
            connected: std::mem::take(&mut self.connected),
        }
    }
}

/// A lane as the body of a request.
pub(super) struct LaneStream {
    lane: Arc<Lane>,
    number: u64,
    hello: Option<pb::PeerHello>,
    /// Until the receiver has answered: a refuser gets no messages.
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
