//! The message queue of a group member's stream. An empty queue holds no buffer, because there may
//! be ten thousand queues.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use timberline_runtime::sync::Mutex;

use timberline_state::groups::core::api::Message;

/// Maximum queued messages. A member that exceeds it is disconnected.
const QUEUE_MAX: usize = 32;

#[derive(Default)]
struct Queue {
    messages: VecDeque<Message>,
    /// The sender or the receiver was dropped.
    closed: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    waker: AtomicWaker,
}

/// The sending half, held by the coordinator. Dropping it ends the stream after the queued
/// messages.
pub struct LinkSender(Arc<Shared>);

/// The receiving half, held by the member's stream.
pub struct LinkReceiver(Arc<Shared>);

pub fn link() -> (LinkSender, LinkReceiver) {
    let shared = Arc::new(Shared::default());
    (LinkSender(Arc::clone(&shared)), LinkReceiver(shared))
}

impl LinkSender {
    /// Queues a message. Returns false if the queue is full or closed.
    pub(super) fn send(&self, message: Message) -> bool {
        {
            let mut queue = self.0.queue.lock();
            if queue.closed || queue.messages.len() >= QUEUE_MAX {
                return false;
            }
            queue.messages.push_back(message);
        }
        self.0.waker.wake();
        true
    }
}

impl Drop for LinkSender {
    fn drop(&mut self) {
        self.0.queue.lock().closed = true;
        self.0.waker.wake();
    }
}

impl LinkReceiver {
    /// The next message; `None` once the queue is closed and empty.
    pub async fn next(&mut self) -> Option<Message> {
        std::future::poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Message>> {
        self.0.waker.register(context.waker());
        let mut queue = self.0.queue.lock();
        match queue.messages.pop_front() {
            Some(message) => {
                if queue.messages.is_empty() {
                    queue.messages = VecDeque::new();
                }
                Poll::Ready(Some(message))
            }
            None if queue.closed => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

impl Drop for LinkReceiver {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.closed = true;
        queue.messages = VecDeque::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_queue_is_bounded_and_drains_before_it_ends() {
        let (sender, mut receiver) = link();
        for _ in 0..QUEUE_MAX {
            assert!(sender.send(Message::Heartbeat));
        }
        assert!(!sender.send(Message::Heartbeat));
        assert_eq!(receiver.next().await, Some(Message::Heartbeat));
        assert!(sender.send(Message::Left));
        drop(sender);
        for _ in 1..QUEUE_MAX {
            assert_eq!(receiver.next().await, Some(Message::Heartbeat));
        }
        assert_eq!(receiver.next().await, Some(Message::Left));
        assert_eq!(receiver.next().await, None);
        let (sender, receiver) = link();
        drop(receiver);
        assert!(!sender.send(Message::Heartbeat));
    }
}
