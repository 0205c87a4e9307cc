//! Futures for record acknowledgements. All records of a batch share one completion, even after a
//! split.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use crate::error::{Error, Result};
use crate::producer::recipients::Recipients;

/// Where a record was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordMetadata {
    /// The partition.
    pub partition: i32,
    /// The record's offset in the partition.
    pub offset: i64,
    /// The timestamp stored, milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// Whether an earlier attempt, whose acknowledgement was lost, had already stored the record.
    /// The record is stored only once.
    pub duplicate: bool,
}

/// The acknowledgement of a whole batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchAck {
    pub(crate) base_offset: i64,
    pub(crate) log_append_time_ms: Option<i64>,
    pub(crate) duplicate: bool,
}

/// A batch's outcome, set once, and the tasks waiting for it.
#[derive(Debug)]
pub(crate) struct Completion {
    partition: i32,
    outcome: OnceLock<Outcome>,
    waiting: Mutex<Waiting>,
    /// The number of records that have failed so far.
    failed: AtomicU32,
    /// The number of failed records whose [`Delivery`] has returned the error.
    read: AtomicU32,
    /// The callers of `flush` that must receive a failure that no delivery has returned.
    pub(crate) recipients: Mutex<Recipients>,
}

#[derive(Debug, Default)]
struct Waiting {
    wakers: Vec<Waker>,
    /// Outcomes of the parts of a split batch, collected until all have arrived.
    parts: Vec<(Part, Result<BatchAck>)>,
}

impl Waiting {
    fn has(&self, part: Part) -> bool {
        self.parts.iter().any(|(other, _)| *other == part)
    }
}

/// A range of a batch's records. Oversized batches are sent in several parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    /// The index of the first record.
    first: u32,
    /// The number of records; at least one.
    pub(crate) records: u32,
    /// The number of records in the original batch.
    total: u32,
}

impl Part {
    pub(crate) fn whole(records: u32) -> Part {
        Part {
            first: 0,
            records,
            total: records,
        }
    }

    /// Splits the range in half. Returns `None` for a single record.
    pub(crate) fn halves(self) -> Option<(Part, Part)> {
        let count = self.records / 2;
        let first = Part {
            records: count,
            ..self
        };
        let second = Part {
            first: self.first + count,
            records: self.records - count,
            ..self
        };
        (count > 0).then_some((first, second))
    }
}

#[derive(Debug)]
enum Outcome {
    Whole(Result<BatchAck>),
    /// The results for the parts of the batch, in order and without gaps.
    Parts(Vec<(Part, Result<BatchAck>)>),
}

impl Outcome {
    /// Returns the acknowledgement that covers a record, and the record's index within that batch.
    fn for_record(&self, index: u32) -> Result<(BatchAck, u32)> {
        match self {
            Outcome::Whole(outcome) => outcome.clone().map(|ack| (ack, index)),
            Outcome::Parts(parts) => {
                let at = parts.partition_point(|(part, _)| part.first <= index);
                let (part, outcome) = &parts[at.saturating_sub(1)];
                outcome.clone().map(|ack| (ack, index - part.first))
            }
        }
    }

    /// The first failure of any record.
    fn failure(&self) -> Option<&Error> {
        match self {
            Outcome::Whole(outcome) => outcome.as_ref().err(),
            Outcome::Parts(parts) => parts.iter().find_map(|(_, outcome)| outcome.as_ref().err()),
        }
    }
}

impl Completion {
    pub(crate) fn new(partition: i32) -> Arc<Completion> {
        Arc::new(Completion {
            partition,
            outcome: OnceLock::new(),
            waiting: Mutex::default(),
            failed: AtomicU32::new(0),
            read: AtomicU32::new(0),
            recipients: Mutex::default(),
        })
    }

    /// Sets a part's outcome and wakes all waiters once every part has one. Repeated calls for a
    /// part are ignored.
    pub(crate) fn complete(&self, part: Part, outcome: Result<BatchAck>) {
        let wakers = {
            let mut waiting = self.waiting.lock();
            if self.outcome.get().is_some() || waiting.has(part) {
                return;
            }
            if outcome.is_err() {
                self.failed.fetch_add(part.records, Ordering::SeqCst);
            }
            let outcome = if part.records == part.total {
                Outcome::Whole(outcome)
            } else {
                waiting.parts.push((part, outcome));
                let known: u32 = waiting.parts.iter().map(|(part, _)| part.records).sum();
                if known < part.total {
                    return;
                }
                let mut parts = std::mem::take(&mut waiting.parts);
                parts.sort_unstable_by_key(|(part, _)| part.first);
                Outcome::Parts(parts)
            };
            let _ = self.outcome.set(outcome);
            std::mem::take(&mut waiting.wakers)
        };
        for waker in wakers {
            waker.wake();
        }
    }

    /// Returns the outcome or registers a waker. `slot` stores the index of the caller's waker.
    fn poll(&self, cx: &Context<'_>, slot: &mut Option<usize>) -> Poll<&Outcome> {
        if let Some(outcome) = self.outcome.get() {
            return Poll::Ready(outcome);
        }
        let wakers = &mut self.waiting.lock().wakers;
        // Recheck under the lock to avoid a lost wakeup.
        if let Some(outcome) = self.outcome.get() {
            return Poll::Ready(outcome);
        }
        match slot.and_then(|slot| wakers.get_mut(slot)) {
            Some(waker) => waker.clone_from(cx.waker()),
            None => {
                *slot = Some(wakers.len());
                wakers.push(cx.waker().clone());
            }
        }
        Poll::Pending
    }
}

impl Completion {
    /// Waits for the outcome.
    pub(crate) async fn wait(&self) {
        let mut slot = None;
        std::future::poll_fn(|cx| self.poll(cx, &mut slot).map(drop)).await;
    }

    /// The first failure of any record, once all records have an outcome.
    pub(crate) fn failure(&self) -> Option<&Error> {
        self.outcome.get()?.failure()
    }

    pub(crate) fn has_failed_part(&self) -> bool {
        self.failed.load(Ordering::SeqCst) > 0
    }

    /// Whether the deliveries have returned every failure, and no further record can fail.
    pub(crate) fn is_read(&self) -> bool {
        self.outcome.get().is_some()
            && self.read.load(Ordering::SeqCst) >= self.failed.load(Ordering::SeqCst)
    }
}

/// A future that resolves when the record is acknowledged or fails. Dropping it does not cancel the
/// send. A failure that is not read here is returned by [`flush`](crate::Producer::flush) or
/// [`close`](crate::Producer::close).
#[derive(Debug)]
#[must_use = "await the delivery or call flush() to detect failures"]
pub struct Delivery {
    completion: Arc<Completion>,
    index: u32,
    timestamp_ms: i64,
    slot: Option<usize>,
    /// Whether the record's failure has been returned.
    is_read: AtomicBool,
}

impl Delivery {
    pub(crate) fn new(completion: Arc<Completion>, index: u32, timestamp_ms: i64) -> Delivery {
        Delivery {
            completion,
            index,
            timestamp_ms,
            slot: None,
            is_read: AtomicBool::new(false),
        }
    }

    /// The partition the record goes to.
    pub fn partition(&self) -> i32 {
        self.completion.partition
    }

    /// The outcome if it is known already, without waiting.
    pub fn try_result(&self) -> Option<Result<RecordMetadata>> {
        let outcome = self.completion.outcome.get()?;
        Some(self.metadata(outcome))
    }

    fn metadata(&self, outcome: &Outcome) -> Result<RecordMetadata> {
        let (ack, position) = outcome.for_record(self.index).inspect_err(|_| {
            if !self.is_read.swap(true, Ordering::Relaxed) {
                self.completion.read.fetch_add(1, Ordering::SeqCst);
            }
        })?;
        Ok(RecordMetadata {
            partition: self.completion.partition,
            offset: ack.base_offset + i64::from(position),
            timestamp_ms: ack.log_append_time_ms.unwrap_or(self.timestamp_ms),
            duplicate: ack.duplicate,
        })
    }
}

impl Future for Delivery {
    type Output = Result<RecordMetadata>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let outcome = this.completion.poll(cx, &mut this.slot);
        outcome.map(|outcome| this.metadata(outcome))
    }
}
