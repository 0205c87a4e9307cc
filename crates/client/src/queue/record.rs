//! A record that a worker holds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{self, AcknowledgeType};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::shared::{Lease, Received, acknowledgement};
use crate::error::{Error, Result};

/// The broker stores 256 bytes of a reason, so more than this many characters are not sent.
const REASON_CHARS_MAX: usize = 256;

/// A locked record. Dropping it without a verdict releases it, but ends a final attempt only if the
/// worker had no other record.
///
/// The verdicts take effect even if their futures are dropped. They resolve after the commit, and
/// fail with `LOCK_LOST` if the lock expired or the partition's leader failed; the record is then
/// delivered again. After a timeout, the outcome is unknown.
#[non_exhaustive]
pub struct QueueRecord {
    /// The topic's name.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The record's offset.
    pub offset: i64,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The key, or `None` for a null key.
    pub key: Option<Bytes>,
    /// The value, or `None` for a null value.
    pub value: Option<Bytes>,
    /// The headers in order. Keys may repeat.
    pub headers: Vec<(String, Option<Bytes>)>,
    /// 1 for the first attempt.
    pub delivery_count: u32,
    /// How long the lock lasts after the delivery and after each renewal.
    pub lock_duration: Duration,
    /// Whether a release finishes the record.
    pub is_final_attempt: bool,
    /// Whether rejected and exhausted records are dropped. Only brokers up to 0.1.5 do that.
    pub drops_failures: bool,
    received_at: Instant,
    doubts: watch::Receiver<()>,
    /// `None` once there is a verdict.
    receipt: Option<Bytes>,
    address: Arc<str>,
    lease: Arc<Lease>,
}

impl std::fmt::Debug for QueueRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("QueueRecord")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("offset", &self.offset)
            .field("delivery_count", &self.delivery_count)
            .finish_non_exhaustive()
    }
}

impl QueueRecord {
    pub(super) fn new(received: Received, lease: &Arc<Lease>) -> QueueRecord {
        let delivered = received.record;
        let record = delivered.record.unwrap_or_default();
        let headers = record.headers.into_iter();
        QueueRecord {
            topic: delivered.topic,
            partition: delivered.partition,
            offset: record.offset,
            timestamp_ms: record.timestamp_ms,
            key: record.key,
            value: record.value,
            headers: headers.map(|header| (header.key, header.value)).collect(),
            delivery_count: delivered.delivery_count.unsigned_abs(),
            lock_duration: Duration::from_millis(delivered.lock_ms.unsigned_abs()),
            is_final_attempt: delivered.is_final_attempt,
            drops_failures: delivered.drops_failures,
            received_at: received.at,
            doubts: lease.0.doubts.subscribe(),
            receipt: Some(delivered.receipt),
            address: received.address,
            lease: Arc::clone(lease),
        }
    }

    fn verdict(&mut self, kind: AcknowledgeType) -> v1::Acknowledgement {
        acknowledgement(&self.receipt.take().unwrap_or_default(), kind)
    }

    fn send(&self, verdict: v1::Acknowledgement) -> impl Future<Output = Result<()>> + use<> {
        let result = self.lease.0.acknowledge(verdict, &self.address);
        async { result.await.map(drop) }
    }

    fn failure(&mut self, kind: AcknowledgeType, reason: &str) -> v1::Acknowledgement {
        let mut verdict = self.verdict(kind);
        verdict.reason = reason.chars().take(REASON_CHARS_MAX).collect();
        verdict
    }

    /// Sends a release or a rejection, and returns whether the record is dropped.
    fn send_failure(
        mut self,
        kind: AcknowledgeType,
        reason: &str,
    ) -> impl Future<Output = Result<bool>> + use<> {
        let verdict = self.failure(kind, reason);
        let result = self.lease.0.acknowledge(verdict, &self.address);
        async move {
            result.await?.confirmed()?.ok_or_else(|| Error::Protocol {
                message: "Acknowledge did not report whether the record was dropped".to_owned(),
            })
        }
    }

    /// Finishes the record. Once this succeeds, only a reset or a redrive delivers it again. If the
    /// acknowledgement had to be repeated, it also succeeds for a record that was finished otherwise.
    pub fn accept(mut self) -> impl Future<Output = Result<()>> + use<> {
        let verdict = self.verdict(AcknowledgeType::Accept);
        self.send(verdict)
    }

    /// Like [`accept`](Self::accept), but fails if a repeated acknowledgement finds the record
    /// finished, because it may then have become a dead letter or been dropped.
    pub fn accept_and_check(mut self) -> impl Future<Output = Result<()>> + use<> {
        let verdict = self.verdict(AcknowledgeType::Accept);
        let result = self.lease.0.acknowledge(verdict, &self.address);
        async { result.await?.confirmed().map(drop) }
    }

    /// Ends a failed attempt. The record is retried after the queue's back-off, or becomes a dead
    /// letter if this was its last attempt.
    pub fn release(mut self) -> impl Future<Output = Result<()>> + use<> {
        let verdict = self.verdict(AcknowledgeType::Release);
        self.send(verdict)
    }

    /// Like [`release`](Self::release). If this was the last attempt, the dead letter has the reason.
    pub fn fail(mut self, reason: &str) -> impl Future<Output = Result<()>> + use<> {
        let verdict = self.failure(AcknowledgeType::Release, reason);
        self.send(verdict)
    }

    /// Like [`fail`](Self::fail). Returns whether the queue has dropped the record, which only
    /// brokers up to 0.1.5 do. Fails if that is unknown, because the
    /// acknowledgement had to be repeated and then found no lock.
    pub fn fail_and_check(self, reason: &str) -> impl Future<Output = Result<bool>> + use<> {
        self.send_failure(AcknowledgeType::Release, reason)
    }

    /// Like [`release`](Self::release), with a delay of up to seven days instead of the back-off.
    /// Fails with `INVALID_ARGUMENT` if retention may delete the record first. It is then retried when
    /// its lock expires.
    pub fn retry_in(mut self, delay: Duration) -> impl Future<Output = Result<()>> + use<> {
        let mut verdict = self.verdict(AcknowledgeType::Release);
        verdict.delay_ms = Some(i64::try_from(delay.as_millis()).unwrap_or(i64::MAX));
        self.send(verdict)
    }

    /// Makes the record a dead letter without further attempts. The copy has the first 256 bytes of
    /// the reason.
    pub fn reject(mut self, reason: &str) -> impl Future<Output = Result<()>> + use<> {
        let verdict = self.failure(AcknowledgeType::Reject, reason);
        self.send(verdict)
    }

    /// Like [`reject`](Self::reject). Returns whether the queue has dropped the record, and fails if
    /// that is unknown.
    pub fn reject_and_check(self, reason: &str) -> impl Future<Output = Result<bool>> + use<> {
        self.send_failure(AcknowledgeType::Reject, reason)
    }

    /// Returns a record whose processing never began. The delivery does not count as an attempt.
    pub fn put_back(mut self) -> impl Future<Output = Result<()>> + use<> {
        let verdict = self.verdict(AcknowledgeType::Return);
        self.send(verdict)
    }

    /// Restarts the lock, for a job that takes longer than
    /// [`lock_duration`](Self#structfield.lock_duration).
    pub fn renew(&self) -> impl Future<Output = Result<()>> + use<> {
        self.send(acknowledgement(
            &self.receipt.clone().unwrap_or_default(),
            AcknowledgeType::Renew,
        ))
    }

    /// Renews the lock for as long as it is polled, and resolves once the lock is lost or could not be
    /// renewed in time. Another worker may then have the record, so the job should stop.
    ///
    /// Cancel-safe.
    pub async fn keep_locked(&self) -> Error {
        let (mut doubts, mut renewed) = (self.doubts.clone(), self.received_at);
        let mut attempted = renewed;
        loop {
            let expiry = renewed + self.lock_duration;
            let due = (attempted + self.lock_duration / 3).min(expiry);
            let _ = timeout_at(due, doubts.changed()).await;
            attempted = Instant::now();
            match timeout_at(expiry, self.renew()).await {
                Ok(Ok(())) => renewed = attempted,
                // The queue may forbid renewals.
                Ok(Err(error))
                    if !error.is_retriable() && error.reason() != Some(Reason::InvalidConfig) =>
                {
                    return error;
                }
                _ if Instant::now() < expiry => {}
                _ => {
                    return ApiError::new(
                        Reason::LockLost,
                        "the lock expired before it could be renewed",
                    )
                    .into();
                }
            }
        }
    }
}

impl Drop for QueueRecord {
    fn drop(&mut self) {
        if self.receipt.is_some() {
            let mut verdict = self.verdict(AcknowledgeType::Release);
            // Another job's panic or error may be what drops this record.
            verdict.is_interrupted = true;
            drop(self.send(verdict));
        }
    }
}
