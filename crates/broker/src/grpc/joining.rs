//! Batches of transactions on a produce stream. The first of each partition waits until the transaction has the partition; those behind it wait
//! with it, in their order.

use std::collections::{HashMap, VecDeque};
use std::task::{Context, Poll};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use timberline_node::{Epochs, Session};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ProduceBatch;
use timberline_record::BatchHeader;
use uuid::Uuid;

/// A topic's id, and a partition.
type Key = (Uuid, i32);
/// A producer's id and epoch: each of its transactions has another one.
type Producer = (i64, i16);

/// The answer of a coordinator.
type Answer = (Key, Producer, Result<i32, ApiError>);

/// Batches that wait for one answer.
#[derive(Default)]
struct Held {
    batches: VecDeque<(BatchHeader, ProduceBatch)>,
    /// The answer, which counts for the batches of this producer only.
    answer: Option<(Producer, Result<i32, ApiError>)>,
}

/// See the module. What is in it counts as in flight on the stream.
#[derive(Default)]
pub(super) struct Joining {
    asked: FuturesUnordered<BoxFuture<'static, Answer>>,
    held: HashMap<Key, Held>,
    /// Partitions whose answer has come.
    answered: VecDeque<Key>,
    /// The transaction that each partition was added to last.
    joined: HashMap<Key, (Producer, i32)>,
}

fn producer(header: &BatchHeader) -> Producer {
    (header.producer_id, header.producer_epoch)
}

fn ask(
    session: &Session,
    (topic, partition): Key,
    header: BatchHeader,
    batch: &ProduceBatch,
) -> BoxFuture<'static, Answer> {
    let (session, id) = (session.clone(), batch.transactional_id.clone());
    Box::pin(async move {
        let epochs = Epochs::OfTransactions;
        let number = session.transaction_of(&id, topic, partition, &header, epochs);
        let number = number.await;
        ((topic, partition), producer(&header), number)
    })
}

impl Joining {
    /// The number of a batch's transaction, and the batch. `None`: it waits here.
    ///
    /// # Errors
    /// The batch, and why it is refused.
    #[allow(
        clippy::result_large_err,
        reason = "the caller needs the batch to reject it"
    )]
    pub(super) fn admit(
        &mut self,
        session: &Session,
        batch: ProduceBatch,
    ) -> Result<Option<(ProduceBatch, i32)>, (ProduceBatch, ApiError)> {
        let header = BatchHeader::decode(&batch.batch).ok();
        let Some(header) = header.filter(BatchHeader::is_transactional) else {
            let why = "a transactional ID was sent with a non-transactional batch";
            return Err((batch, ApiError::invalid("transactional_id", why)));
        };
        let Ok(topic) = Uuid::from_slice(&batch.topic_id) else {
            let why = ApiError::new(Reason::UnknownTopic, "a topic ID must have 16 bytes");
            return Err((batch, why));
        };
        let key = (topic, batch.partition);
        if let Some(held) = self.held.get_mut(&key) {
            held.batches.push_back((header, batch));
            return Ok(None);
        }
        let joined = self.joined.get(&key);
        if let Some((_, number)) = joined.filter(|(known, _)| *known == producer(&header)) {
            return Ok(Some((batch, *number)));
        }
        let id = &batch.transactional_id;
        match session.known_transaction_of(id, topic, batch.partition, &header) {
            Ok(Some(number)) => return Ok(Some((batch, number))),
            Ok(None) => {}
            Err(why) => return Err((batch, why)),
        }
        self.asked.push(ask(session, key, header, &batch));
        let held = self.held.entry(key).or_default();
        held.batches.push_back((header, batch));
        Ok(None)
    }

    /// The next batch that has waited, and its transaction's number or why it is refused.
    pub(super) fn poll(
        &mut self,
        session: &Session,
        context: &mut Context<'_>,
    ) -> Poll<(ProduceBatch, Result<i32, ApiError>)> {
        loop {
            if let Some(next) = self.next_answered(session) {
                return Poll::Ready(next);
            }
            let Poll::Ready(Some((key, producer, number))) = self.asked.poll_next_unpin(context)
            else {
                return Poll::Pending;
            };
            if let Ok(number) = &number {
                self.joined.insert(key, (producer, *number));
            }
            if let Some(held) = self.held.get_mut(&key) {
                held.answer = Some((producer, number));
                self.answered.push_back(key);
            }
        }
    }

    fn next_answered(
        &mut self,
        session: &Session,
    ) -> Option<(ProduceBatch, Result<i32, ApiError>)> {
        while let Some(key) = self.answered.pop_front() {
            let Some(held) = self.held.get_mut(&key) else {
                continue;
            };
            let Some((header, batch)) = held.batches.pop_front() else {
                self.held.remove(&key);
                continue;
            };
            let answer = held.answer.as_ref();
            if let Some((_, number)) = answer.filter(|(known, _)| *known == producer(&header)) {
                self.answered.push_front(key);
                return Some((batch, number.clone()));
            }
            // Another producer's, or the same one's next transaction.
            self.asked.push(ask(session, key, header, &batch));
            held.batches.push_front((header, batch));
        }
        None
    }
}
