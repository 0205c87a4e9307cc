//! Delivers produce responses from a shard to the waiting stream or call.
//!
//! A stream's responses go through one [`AckSink`], bounded by the stream's in-flight limit. The
//! shard wakes a stream once per iteration of the shard loop, not once per batch.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::task::AtomicWaker;
use timberline_base::metrics::Metrics;
use timberline_runtime::sync::Mutex;
use tokio::sync::oneshot;

use crate::partition::{Outcome, Partition, Permit};
use crate::trace::BatchTrace;

/// A produce response queued for a stream.
#[derive(Debug)]
pub struct BatchAck {
    /// The correlation ID of the batch.
    pub correlation_id: u64,
    /// The topic ID.
    pub topic: uuid::Uuid,
    /// The partition's number.
    pub partition: i32,
    /// Bytes that are no longer in flight.
    pub bytes: u64,
    /// The result of appending the batch.
    pub outcome: Outcome,
}

/// The response queue of one produce stream.
#[derive(Debug, Default)]
pub struct AckSink {
    responses: Mutex<Vec<BatchAck>>,
    waker: AtomicWaker,
}

impl AckSink {
    /// Moves all queued responses into `into`. Returns `Pending` if there are none.
    pub fn poll(&self, context: &mut Context<'_>, into: &mut Vec<BatchAck>) -> Poll<()> {
        self.waker.register(context.waker());
        let mut responses = self.responses.lock();
        if responses.is_empty() {
            return Poll::Pending;
        }
        into.append(&mut responses);
        Poll::Ready(())
    }

    /// Returns true if the queue was empty, in which case the caller must wake the stream.
    fn push(&self, response: BatchAck) -> bool {
        let mut responses = self.responses.lock();
        responses.push(response);
        responses.len() == 1
    }
}

/// Streams and calls to wake at the end of the current iteration of the shard loop. Each stream
/// appears at most once.
#[derive(Default)]
pub struct Wakes {
    sinks: Vec<Arc<AckSink>>,
    calls: Vec<(oneshot::Sender<Outcome>, Outcome)>,
}

impl Wakes {
    pub(crate) fn wake(&mut self) {
        for sink in self.sinks.drain(..) {
            sink.waker.wake();
        }
        // A connection waits for its oldest batch first, and then finds the others completed.
        for (sender, outcome) in self.calls.drain(..).rev() {
            let _ = sender.send(outcome);
        }
    }
}

enum Recipient {
    Stream {
        sink: Arc<AckSink>,
        correlation_id: u64,
    },
    Call(oneshot::Sender<Outcome>),
}

/// The pending response to a batch, with its permit for in-flight bytes.
pub struct Ticket {
    to: Recipient,
    permit: Permit,
    bytes: u64,
    /// The record count. `None` for internal writes, which client metrics exclude.
    records: Option<u64>,
    started: Instant,
    trace: BatchTrace,
}

impl Ticket {
    /// Creates a ticket for a batch received on a stream.
    pub fn for_stream(
        sink: &Arc<AckSink>,
        correlation_id: u64,
        permit: Permit,
        bytes: u64,
        records: u64,
    ) -> Ticket {
        let sink = Arc::clone(sink);
        Ticket {
            to: Recipient::Stream {
                sink,
                correlation_id,
            },
            permit,
            bytes,
            records: Some(records),
            started: Instant::now(),
            trace: BatchTrace::default(),
        }
    }

    /// Creates a ticket for a batch received in a unary call.
    pub fn for_call(
        sender: oneshot::Sender<Outcome>,
        permit: Permit,
        bytes: u64,
        records: u64,
    ) -> Ticket {
        Ticket {
            to: Recipient::Call(sender),
            permit,
            bytes,
            records: Some(records),
            started: Instant::now(),
            trace: BatchTrace::default(),
        }
    }

    /// Creates a ticket for an internal write.
    pub fn for_broker(sender: oneshot::Sender<Outcome>, permit: Permit, bytes: u64) -> Ticket {
        Ticket {
            records: None,
            ..Ticket::for_call(sender, permit, bytes, 0)
        }
    }

    /// Attaches the batch's trace.
    pub fn traced(mut self, trace: BatchTrace) -> Ticket {
        self.trace = trace;
        self
    }

    /// The batch's trace.
    pub(crate) fn trace_mut(&mut self) -> &mut BatchTrace {
        &mut self.trace
    }

    /// The partition the batch is for.
    pub fn partition(&self) -> &Arc<Partition> {
        self.permit.partition()
    }

    /// Queues the response. A waiting stream is woken at the end of the current iteration of the
    /// shard loop.
    pub fn complete(self, outcome: Outcome, metrics: &Metrics, wakes: &mut Wakes) {
        if let Some(records) = self.records {
            let code = match &outcome {
                Ok(acked) => {
                    if !acked.duplicate {
                        metrics.appended(records, self.bytes);
                    }
                    tonic::Code::Ok
                }
                Err(error) => error.code,
            };
            metrics.committed(code, self.started.elapsed());
        }
        self.deliver(outcome, wakes);
    }

    /// Responds immediately, from outside a shard.
    pub(crate) fn complete_now(self, outcome: Outcome) {
        let mut wakes = Wakes::default();
        self.deliver(outcome, &mut wakes);
        wakes.wake();
    }

    fn deliver(self, outcome: Outcome, wakes: &mut Wakes) {
        let (topic, partition) = (self.partition().topic, self.partition().number);
        self.trace.acknowledged(&outcome);
        match self.to {
            Recipient::Stream {
                sink,
                correlation_id,
            } => {
                let response = BatchAck {
                    correlation_id,
                    topic,
                    partition,
                    bytes: self.bytes,
                    outcome,
                };
                wakes.sinks.extend(sink.push(response).then_some(sink));
            }
            Recipient::Call(sender) => wakes.calls.push((sender, outcome)),
        }
    }
}
