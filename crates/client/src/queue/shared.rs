//! The state that a worker's tasks share with the application.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use timberline_proto::v1::{self, AcknowledgeType};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::QueueOptions;
use crate::client::Client;
use crate::error::{Error, Result};

/// A record, and the broker that delivered it.
pub(super) struct Received {
    pub(super) record: v1::QueueRecord,
    pub(super) address: Arc<str>,
    pub(super) at: Instant,
}

impl Received {
    fn is_revoked(&self, revoked: &v1::TopicPartitions, address: &str) -> bool {
        &*self.address == address
            && self.record.topic == revoked.topic
            && revoked.partitions.contains(&self.record.partition)
    }
}

/// An acknowledgement on its way to a broker.
pub(super) struct Pending {
    pub(super) acknowledgement: v1::Acknowledgement,
    pub(super) address: Arc<str>,
    pub(super) done: oneshot::Sender<Result<Acknowledged>>,
}

/// An acknowledgement that need not be sent again.
pub(super) enum Acknowledged {
    /// With whether the queue has dropped the record, if the broker says so.
    Confirmed(Option<bool>),
    /// A repetition failed with this error. An earlier attempt has succeeded, or the lock was lost.
    Presumed(Error),
}

impl Acknowledged {
    /// # Errors
    /// It is unknown whether the acknowledgement has taken effect.
    pub(super) fn confirmed(self) -> Result<Option<bool>> {
        match self {
            Acknowledged::Confirmed(is_dropped) => Ok(is_dropped),
            Acknowledged::Presumed(error) => Err(error),
        }
    }
}

pub(super) struct Shared {
    pub(super) client: Client,
    pub(super) options: QueueOptions,
    /// Tells the brokers that the streams belong to one worker.
    pub(super) id: String,
    /// Changes whenever locks may have been lost.
    pub(super) doubts: watch::Sender<()>,
    /// Bounded by the credit that the streams have granted.
    buffer: Mutex<VecDeque<Received>>,
    /// The brokers to which a stream is open.
    connected: Mutex<BTreeSet<Arc<str>>>,
    failure: Mutex<Option<Error>>,
    /// Notified when a record or a failure arrives.
    arrived: Notify,
    /// The number of calls that wait for a record.
    pub(super) waiting: watch::Sender<u32>,
    pub(super) is_closing: watch::Sender<bool>,
    /// Bounded by the number of records that were delivered.
    acknowledgements: mpsc::UnboundedSender<Pending>,
}

/// Keeps the streams open while the worker or one of its records exists.
pub(super) struct Lease(pub(super) Arc<Shared>);

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Counts a call as waiting until it is dropped.
struct Waiter<'a>(&'a watch::Sender<u32>);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Counts a broker as connected until it is dropped.
pub(super) struct Connected<'a>(&'a Shared, &'a str);

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        self.0.connected.lock().remove(self.1);
    }
}

pub(super) fn acknowledgement(receipt: &Bytes, kind: AcknowledgeType) -> v1::Acknowledgement {
    v1::Acknowledgement {
        receipt: receipt.clone(),
        r#type: kind.into(),
        ..v1::Acknowledgement::default()
    }
}

impl Shared {
    pub(super) fn new(
        client: Client,
        options: QueueOptions,
    ) -> (Arc<Shared>, mpsc::UnboundedReceiver<Pending>) {
        let (acknowledgements, receiver) = mpsc::unbounded_channel();
        let shared = Shared {
            client,
            options,
            id: uuid::Uuid::new_v4().to_string(),
            doubts: watch::Sender::new(()),
            buffer: Mutex::default(),
            connected: Mutex::default(),
            failure: Mutex::default(),
            arrived: Notify::new(),
            waiting: watch::Sender::new(0),
            is_closing: watch::Sender::new(false),
            acknowledgements,
        };
        (Arc::new(shared), receiver)
    }

    pub(super) fn close(&self) {
        self.is_closing.send_replace(true);
    }

    pub(super) async fn closing(&self) {
        let _ = self
            .is_closing
            .subscribe()
            .wait_for(|is_closing| *is_closing)
            .await;
    }

    pub(super) async fn next(&self) -> Result<Received> {
        let mut waiter = None;
        loop {
            let arrived = self.arrived.notified();
            let failure = self.failure.lock().clone();
            // Without access, the buffered records could not be acknowledged.
            if !failure.as_ref().is_some_and(Error::is_access_denied) {
                let mut buffer = self.buffer.lock();
                if let Some(received) = buffer.pop_front() {
                    // Once the buffer is empty, other waiting calls need credit, but not this one.
                    drop(waiter);
                    self.waiting.send_if_modified(|count| *count > 0);
                    return Ok(received);
                }
            }
            if let Some(error) = failure {
                return Err(error);
            }
            waiter.get_or_insert_with(|| {
                self.waiting.send_modify(|count| *count += 1);
                Waiter(&self.waiting)
            });
            arrived.await;
        }
    }

    /// The credit that each stream should have now.
    pub(super) fn demand(&self) -> u32 {
        let buffer = self.buffer.lock();
        let waiting = *self.waiting.borrow();
        match waiting > 0 && buffer.is_empty() {
            true => waiting.max(self.options.prefetch),
            false => 0,
        }
    }

    pub(super) fn push(&self, response: v1::ConsumeResponse, address: &Arc<str>) {
        for revoked in &response.revoked {
            self.give_up(|received| received.is_revoked(revoked, address));
        }
        let (mut buffer, at) = (self.buffer.lock(), Instant::now());
        buffer.extend(response.records.into_iter().map(|record| Received {
            record,
            address: Arc::clone(address),
            at,
        }));
        drop(buffer);
        self.arrived.notify_waiters();
    }

    pub(super) fn connected<'a>(&'a self, address: &'a Arc<str>) -> Connected<'a> {
        self.connected.lock().insert(Arc::clone(address));
        Connected(self, address)
    }

    /// Where to acknowledge a record. The broker that delivered it may have stopped, and waiting for
    /// its host could take longer than the lock lasts. Any other forwards the call.
    pub(super) fn route(&self, delivered_by: &Arc<str>) -> Arc<str> {
        let connected = self.connected.lock();
        let found = connected.get(delivered_by).or(connected.first());
        Arc::clone(found.unwrap_or(delivered_by))
    }

    /// Gives up the records of a stream that has ended.
    pub(super) fn discard(&self, address: &str) {
        self.give_up(|received| &*received.address == address);
    }

    /// Returns buffered records whose locks may have ended, or passed to another leader.
    fn give_up(&self, selects: impl Fn(&Received) -> bool) {
        self.buffer.lock().retain(|received| {
            if selects(received) {
                let returned = acknowledgement(&received.record.receipt, AcknowledgeType::Return);
                drop(self.acknowledge(returned, &received.address));
            }
            !selects(received)
        });
        self.waiting.send_modify(|_| {});
        self.doubts.send_replace(());
    }

    pub(super) fn fail(&self, error: Error) {
        self.failure.lock().get_or_insert(error);
        self.arrived.notify_waiters();
    }

    /// Queues an acknowledgement. The result need not be awaited.
    pub(super) fn acknowledge(
        &self,
        acknowledgement: v1::Acknowledgement,
        address: &Arc<str>,
    ) -> impl Future<Output = Result<Acknowledged>> + use<> {
        let (done, result) = oneshot::channel();
        let _ = self.acknowledgements.send(Pending {
            acknowledgement,
            address: Arc::clone(address),
            done,
        });
        async { result.await.unwrap_or(Err(Error::Closed)) }
    }

    /// Returns the records that have been buffered for at least `age` to the queue.
    pub(super) fn return_buffered(
        &self,
        age: Duration,
    ) -> Vec<impl Future<Output = Result<Acknowledged>> + use<>> {
        let mut buffer = self.buffer.lock();
        let count = buffer.partition_point(|received| received.at.elapsed() >= age);
        let give_back = |received: Received| {
            let returned = acknowledgement(&received.record.receipt, AcknowledgeType::Return);
            self.acknowledge(returned, &received.address)
        };
        let results = buffer.drain(..count).map(give_back).collect();
        drop(buffer);
        self.waiting.send_if_modified(|_| count > 0);
        results
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_discards_only_that_partitions_records_from_that_broker() {
        let mut buffer = VecDeque::new();
        for (address, topic, partition) in
            [("a", "t", 0), ("a", "t", 1), ("a", "u", 0), ("b", "t", 0)]
        {
            let record = v1::QueueRecord {
                topic: topic.to_owned(),
                partition,
                ..v1::QueueRecord::default()
            };
            buffer.push_back(Received {
                record,
                address: address.into(),
                at: Instant::now(),
            });
        }
        let revoked = v1::TopicPartitions {
            topic: "t".to_owned(),
            partitions: vec![0],
            ..v1::TopicPartitions::default()
        };
        let found = buffer
            .iter()
            .map(|received| received.is_revoked(&revoked, "a"));
        assert_eq!(Vec::from_iter(found), [true, false, false, false]);
    }
}
