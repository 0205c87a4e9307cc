//! Holds a produce stream's transactional batches, in order, until their partition has been added
//! to the transaction.

use std::collections::{HashMap, VecDeque};
use std::task::{Context, Poll};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::ProduceBatch;
use timberline_record::BatchHeader;
use timberline_service::{Epochs, Session};
use uuid::Uuid;

/// A topic ID and partition number.
type Key = (Uuid, i32);
/// A producer ID and epoch. The epoch differs for each transaction.
type Producer = (i64, i16);

/// A coordinator's response.
type JoinResult = (Key, Producer, Result<i32, ApiError>);

/// Batches waiting for a coordinator's response.
#[derive(Default)]
struct HeldBatches {
    batches: VecDeque<(BatchHeader, ProduceBatch)>,
    /// The coordinator's response, valid only for the given producer's batches.
    result: Option<(Producer, Result<i32, ApiError>)>,
}

/// The held batches. They count towards the stream's in-flight limits.
#[derive(Default)]
pub(super) struct PendingJoins {
    requests: FuturesUnordered<BoxFuture<'static, JoinResult>>,
    held: HashMap<Key, HeldBatches>,
    /// Partitions for which the coordinator has responded.
    resolved: VecDeque<Key>,
    /// The transaction that each partition was added to last.
    joined: HashMap<Key, (Producer, i32)>,
}

fn producer(header: &BatchHeader) -> Producer {
    (header.producer_id, header.producer_epoch)
}

fn request_join(
    session: &Session,
    (topic, partition): Key,
    header: BatchHeader,
    batch: &ProduceBatch,
) -> BoxFuture<'static, JoinResult> {
    let (session, id) = (session.clone(), batch.transactional_id.clone());
    Box::pin(async move {
        let epochs = Epochs::PerTransaction;
        let number = session.transaction_of(&id, topic, partition, &header, epochs);
        let number = number.await;
        ((topic, partition), producer(&header), number)
    })
}

impl PendingJoins {
    /// Returns the batch and its transaction number, or `None` if the batch is held.
    ///
    /// # Errors
    /// The rejected batch and the error.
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
            let reason = "a transactional ID was sent with a non-transactional batch";
            return Err((batch, ApiError::invalid("transactional_id", reason)));
        };
        let Ok(topic) = Uuid::from_slice(&batch.topic_id) else {
            let reason = ApiError::new(Reason::UnknownTopic, "a topic ID must have 16 bytes");
            return Err((batch, reason));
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
            Err(reason) => return Err((batch, reason)),
        }
        self.requests
            .push(request_join(session, key, header, &batch));
        let held = self.held.entry(key).or_default();
        held.batches.push_back((header, batch));
        Ok(None)
    }

    /// Returns the next released batch with its transaction number or error.
    pub(super) fn poll(
        &mut self,
        session: &Session,
        context: &mut Context<'_>,
    ) -> Poll<(ProduceBatch, Result<i32, ApiError>)> {
        loop {
            if let Some(next) = self.next_resolved(session) {
                return Poll::Ready(next);
            }
            let Poll::Ready(Some((key, producer, number))) = self.requests.poll_next_unpin(context)
            else {
                return Poll::Pending;
            };
            if let Ok(number) = &number {
                self.joined.insert(key, (producer, *number));
            }
            if let Some(held) = self.held.get_mut(&key) {
                held.result = Some((producer, number));
                self.resolved.push_back(key);
            }
        }
    }

    fn next_resolved(
        &mut self,
        session: &Session,
    ) -> Option<(ProduceBatch, Result<i32, ApiError>)> {
        while let Some(key) = self.resolved.pop_front() {
            let Some(held) = self.held.get_mut(&key) else {
                continue;
            };
            let Some((header, batch)) = held.batches.pop_front() else {
                self.held.remove(&key);
                continue;
            };
            let result = held.result.as_ref();
            if let Some((_, number)) = result.filter(|(known, _)| *known == producer(&header)) {
                self.resolved.push_front(key);
                return Some((batch, number.clone()));
            }
            // The batch belongs to another producer, or to this producer's next transaction.
            self.requests
                .push(request_join(session, key, header, &batch));
            held.batches.push_front((header, batch));
        }
        None
    }
}
