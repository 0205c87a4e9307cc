//! A produce stream: reads batches and sends acknowledgements in a single task.
//!
//! Polling for responses drives reading. If the client stops reading responses or reaches its
//! in-flight limit, the stream stops reading and HTTP/2 flow control applies backpressure.
//! [`Session::produce`] validates batches on the network thread, so shards see only valid ones.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::Stream;
use prost::Message;
use timberline_node::{AckSink, Active, Answer, AnswerTo, Doubt, Flow, Sending, Session};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{
    GoAway, Hello, ProduceAck, ProduceBatch, ProduceFailure, ProduceHello, ProduceRequest,
    ProduceResponse, produce_request, produce_response,
};
use timberline_state::metadata::table::id_bytes;
use tokio::time::Sleep;
use tonic::Status;

use super::joining::Joining;
use super::{Requests, inbound_error};

/// Maximum in-flight batches per partition: the number that a restarted broker can still
/// deduplicate.
const IN_FLIGHT_PER_PARTITION: i32 = 5;
/// Maximum messages processed before yielding to other tasks.
const MESSAGES_PER_POLL: usize = 32;

enum Phase {
    /// Only a hello is accepted.
    Handshake,
    Open,
    /// Reading has stopped. The stream sends its pending responses and ends with this status.
    Ending(Option<Box<Status>>),
    Ended,
}

/// A batch waiting for the local metadata to be confirmed.
struct Doubted {
    message: ProduceBatch,
    sending: Sending,
    certain: Doubt,
}

/// The response stream; see the module documentation.
pub(super) struct ProduceStream<I> {
    session: Session,
    inbound: I,
    sink: Arc<AckSink>,
    phase: Phase,
    /// Rejections are bounded by `MESSAGES_PER_POLL`, acknowledgements by the in-flight limit.
    ready: VecDeque<ProduceResponse>,
    answers: Vec<Answer>,
    in_flight: usize,
    in_flight_bytes: u64,
    /// When reading was paused by the in-flight limit or a quota.
    held_since: Option<Instant>,
    /// Throttles reading while the caller is over its quota.
    paused: Option<Pin<Box<Sleep>>>,
    /// A batch that fails permanently unless the local metadata is stale. Reading pauses until that
    /// is known.
    doubted: Option<Doubted>,
    joining: Joining,
    draining: Pin<Box<dyn Future<Output = ()> + Send>>,
    drained: bool,
    _active: Active,
}

impl<I: Requests<ProduceRequest>> ProduceStream<I> {
    pub(super) fn new(session: Session, inbound: I, active: Active) -> Self {
        ProduceStream {
            draining: Box::pin(session.draining()),
            session,
            inbound,
            sink: Arc::new(AckSink::default()),
            phase: Phase::Handshake,
            ready: VecDeque::new(),
            answers: Vec::new(),
            in_flight: 0,
            in_flight_bytes: 0,
            held_since: None,
            paused: None,
            doubted: None,
            joining: Joining::default(),
            drained: false,
            _active: active,
        }
    }

    fn may_read(&self) -> bool {
        let limits = &self.session.config().limits;
        self.in_flight < limits.stream_in_flight_batches
            && self.in_flight_bytes < limits.stream_in_flight_bytes.0
    }

    /// Converts the shards' results to responses.
    fn collect_answers(&mut self, context: &mut Context<'_>) -> bool {
        if self.sink.poll(context, &mut self.answers).is_pending() {
            return false;
        }
        for answer in self.answers.drain(..) {
            self.in_flight -= 1;
            self.in_flight_bytes -= answer.bytes;
            self.ready.push_back(message(answer));
        }
        true
    }

    fn end(&mut self, status: Option<Status>) {
        self.phase = Phase::Ending(status.map(Box::new));
    }

    fn receive(&mut self, request: ProduceRequest) {
        use produce_request::Kind;
        match (&self.phase, request.kind) {
            (Phase::Handshake, Some(Kind::Hello(hello))) => self.greet(&hello),
            (Phase::Open, Some(Kind::Batch(batch))) => self.batch(batch),
            (Phase::Open, None) => {
                let error = ApiError::invalid("kind", "unknown message type");
                self.end(Some(error.to_status()));
            }
            (Phase::Open, Some(Kind::Hello(_))) => {
                let error =
                    ApiError::new(Reason::HandshakeRequired, "duplicate hello on the stream");
                self.end(Some(error.to_status()));
            }
            (_, _) => {
                let error = ApiError::new(
                    Reason::HandshakeRequired,
                    "the stream's first message must be a hello",
                );
                self.end(Some(error.to_status()));
            }
        }
    }

    fn greet(&mut self, hello: &Hello) {
        let hello = match self.session.greet(hello) {
            Ok(hello) => hello,
            Err(error) => return self.end(Some(error.to_status())),
        };
        let limits = &self.session.config().limits;
        self.phase = Phase::Open;
        self.ready
            .push_back(respond(produce_response::Kind::Hello(ProduceHello {
                hello: Some(hello),
                max_batch_bytes: limits.message_bytes_max.0 as i64,
                max_in_flight_per_partition: IN_FLIGHT_PER_PARTITION,
                max_in_flight_bytes: limits.stream_in_flight_bytes.0 as i64,
            })));
    }

    fn batch(&mut self, message: ProduceBatch) {
        self.session.count_bytes(message.batch.len(), 0);
        let pause = self.session.pace(Flow::Produce, "", message.batch.len());
        if !pause.is_zero() {
            self.paused = Some(Box::pin(tokio::time::sleep(pause)));
        }
        if message.transactional_id.is_empty() {
            return self.hand_over(message, Sending::InTurn, false);
        }
        let bytes = message.batch.len() as u64;
        match self.joining.admit(&self.session, message) {
            Ok(Some((message, number))) => {
                self.hand_over(message, Sending::InTransaction(number), false);
            }
            Ok(None) => {
                self.in_flight += 1;
                self.in_flight_bytes += bytes;
            }
            Err((message, why)) => self.refuse(message, &why),
        }
    }

    /// Resumes a batch that waited for its partition to join the transaction.
    fn joined(&mut self, message: ProduceBatch, number: Result<i32, ApiError>) {
        self.in_flight -= 1;
        self.in_flight_bytes -= message.batch.len() as u64;
        match number {
            Ok(number) => self.hand_over(message, Sending::InTransaction(number), false),
            Err(why) => self.refuse(message, &why),
        }
    }

    /// Submits a batch. The flag is true if the metadata was confirmed after the batch arrived.
    fn hand_over(&mut self, message: ProduceBatch, sending: Sending, certain: bool) {
        let bytes = message.batch.len() as u64;
        let answer = AnswerTo::Stream(&self.sink, message.correlation_id);
        let batch = message.batch.clone();
        let taken =
            self.session
                .produce(&message.topic_id, message.partition, batch, sending, answer);
        let Err(error) = taken else {
            self.in_flight += 1;
            self.in_flight_bytes += bytes;
            return;
        };
        match self.session.doubt(&error).filter(|_| !certain) {
            Some(certain) => {
                self.doubted = Some(Doubted {
                    message,
                    sending,
                    certain,
                });
            }
            None => self.refuse(message, &error),
        }
    }

    fn refuse(&mut self, message: ProduceBatch, error: &ApiError) {
        self.session.count_refusal(error);
        tracing::debug!(%error, "batch refused");
        self.ready
            .push_back(respond(produce_response::Kind::Failure(ProduceFailure {
                correlation_id: message.correlation_id,
                topic_id: message.topic_id,
                partition: message.partition,
                error: Some(error.to_item()),
            })));
    }

    /// Retries the batch that awaits metadata confirmation. Returns false while it is still
    /// waiting.
    fn settle_doubt(&mut self, context: &mut Context<'_>) -> bool {
        let Some(doubted) = &mut self.doubted else {
            return true;
        };
        let Poll::Ready(certain) = doubted.certain.as_mut().poll(context) else {
            return false;
        };
        if let Some(Doubted {
            message, sending, ..
        }) = self.doubted.take()
        {
            match certain {
                Ok(()) => self.hand_over(message, sending, true),
                Err(unsure) => self.refuse(message, &unsure),
            }
        }
        true
    }
}

fn respond(kind: produce_response::Kind) -> ProduceResponse {
    ProduceResponse { kind: Some(kind) }
}

fn message(answer: Answer) -> ProduceResponse {
    let topic_id = id_bytes(answer.topic);
    respond(match answer.outcome {
        Ok(acked) => produce_response::Kind::Ack(ProduceAck {
            correlation_id: answer.correlation_id,
            topic_id,
            partition: answer.partition,
            base_offset: acked.base_offset,
            leader_epoch: acked.leader_epoch,
            log_append_time_ms: acked.log_append_time_ms,
            duplicate: acked.duplicate,
            throttle_ms: 0,
            log_start_offset: acked.log_start,
        }),
        Err(error) => produce_response::Kind::Failure(ProduceFailure {
            correlation_id: answer.correlation_id,
            topic_id,
            partition: answer.partition,
            error: Some(error.to_item()),
        }),
    })
}

impl<I: Requests<ProduceRequest>> Stream for ProduceStream<I> {
    type Item = Result<ProduceResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut taken = 0;
        loop {
            if let Some(response) = this.ready.pop_front() {
                this.session.count_bytes(0, response.encoded_len());
                return Poll::Ready(Some(Ok(response)));
            }
            if this.collect_answers(context) {
                continue;
            }
            if !this.drained && this.draining.as_mut().poll(context).is_ready() {
                this.drained = true;
                if matches!(this.phase, Phase::Handshake | Phase::Open) {
                    this.end(None);
                    let reason = "this broker is shutting down".to_owned();
                    this.ready
                        .push_back(respond(produce_response::Kind::GoAway(GoAway { reason })));
                }
                continue;
            }
            if !this.settle_doubt(context) {
                return Poll::Pending;
            }
            if let Poll::Ready((message, number)) = this.joining.poll(&this.session, context) {
                this.joined(message, number);
                continue;
            }
            if !this.ready.is_empty() {
                continue;
            }
            match &mut this.phase {
                Phase::Ended => return Poll::Ready(None),
                Phase::Ending(status) if this.in_flight == 0 => {
                    let status = status.take();
                    this.phase = Phase::Ended;
                    return Poll::Ready(status.map(|status| Err(*status)));
                }
                Phase::Ending(_) => return Poll::Pending,
                Phase::Handshake | Phase::Open => {}
            }
            if let Some(pause) = &mut this.paused {
                if pause.as_mut().poll(context).is_pending() {
                    this.held_since.get_or_insert_with(Instant::now);
                    return Poll::Pending;
                }
                // The user's other streams may have consumed more quota meanwhile.
                let owed = this.session.pace(Flow::Produce, "", 0);
                this.paused = (!owed.is_zero()).then(|| Box::pin(tokio::time::sleep(owed)));
                continue;
            }
            if !this.may_read() {
                this.held_since.get_or_insert_with(Instant::now);
                return Poll::Pending;
            }
            if let Some(since) = this.held_since.take() {
                this.session.count_held(since.elapsed());
            }
            if taken == MESSAGES_PER_POLL {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            taken += 1;
            match Pin::new(&mut this.inbound).poll_next(context) {
                Poll::Ready(Some(Ok(request))) => this.receive(request),
                Poll::Ready(Some(Err(status))) => this.end(Some(inbound_error(status))),
                Poll::Ready(None) => this.end(None),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
