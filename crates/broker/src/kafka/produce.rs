//! The Produce API. Batches are submitted on arrival and acknowledged once a majority has them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use timberline_kafka::messages::{init_producer_id, produce};
use timberline_kafka::{Code, Head, frame};
use timberline_node::{AnswerTo, Epochs, Flow, Operation, Outcome as Written, Resource, Sending};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::InitProducerRequest;
use timberline_record::BatchHeader;
use tokio::sync::oneshot;
use tokio::time::Instant;
use uuid::Uuid;

use super::answer::{Answer, Answered, Outcome};
use super::fetch::throttle;
use super::joining::{Joined, Joining, epochs};
use super::{Client, error};

/// Delay before retrying a batch that exceeded the limit on unacknowledged bytes.
const RETRY_OVERLOADED: Duration = Duration::from_millis(5);
/// Minimum delay before a not-leader error, so that all brokers learn of a leadership transfer
/// first. Some clients (sarama) ask any broker for the leader and fail after three stale responses.
const LEADERS_KNOWN_AFTER: Duration = Duration::from_millis(30);
/// Produce responses have no retry delay and some clients retry immediately, so the broker delays
/// the error itself, up to this limit.
const REFUSAL_WAIT_MAX: Duration = Duration::from_millis(100);
/// The first version whose clients know `KAFKA_STORAGE_ERROR`.
const STORAGE_ERROR_VERSION: i16 = 4;
/// Upper bound on a request's timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// A partition's pending write or error.
type Part = Result<oneshot::Receiver<Written>, Code>;

/// Submits a request's batches in order. Returns when the next request may be read.
pub(super) async fn begin(client: &Arc<Client>, request: produce::Request, head: &Head) -> Answer {
    let (version, correlation_id) = (head.version, head.correlation_id);
    let Ok(active) = client.session.begin() else {
        return Box::pin(async { Outcome::Close });
    };
    let came = Instant::now();
    let wait = Duration::from_millis(request.timeout_ms.max(0) as u64).min(TIMEOUT_MAX);
    let deadline = came + wait;
    let refused = match request.acks {
        -1..=1 => None,
        _ => Some(Code::InvalidRequiredAcks),
    };
    let batches = request.topic_data.iter();
    let batches = batches.flat_map(|topic| &topic.partition_data);
    let bytes = batches.filter_map(|one| Some(one.records.as_ref()?.len()));
    let pause = client
        .session
        .pace(Flow::Produce, client.name(), bytes.sum());
    if !pause.is_zero() {
        client.owes.store(true, Ordering::Relaxed);
    }
    let mut joined = None;
    if let (None, Some(id)) = (refused, &request.transactional_id)
        && let Some(joining) = Joining::all(&client.session, id, &request)
    {
        joined = Some(Box::pin(joining.ask(&client.session, id, version, deadline)).await);
    }
    let mut topics = Vec::with_capacity(request.topic_data.len());
    for topic in request.topic_data {
        let mut parts = Vec::with_capacity(topic.partition_data.len());
        for data in topic.partition_data {
            let part = match (refused, data.records) {
                (Some(code), _) => Err(code),
                (None, None) => Err(Code::InvalidRecord),
                (None, Some(batch)) => {
                    let place = BatchTarget {
                        name: &topic.name,
                        id: topic.topic_id,
                        partition: data.index,
                        transaction: request.transactional_id.as_deref(),
                        joined: joined.as_ref(),
                        version,
                    };
                    place.hand_over(client, batch, deadline).await
                }
            };
            parts.push((data.index, part));
        }
        topics.push((topic.name, topic.topic_id, parts));
    }
    let client = Arc::clone(client);
    let is_silent = request.acks == 0;
    Box::pin(async move {
        let _active = active;
        let mut response = produce::Response {
            throttle_time_ms: throttle(pause),
            ..produce::Response::default()
        };
        let (mut failed, mut written_here, mut led_elsewhere) = (false, false, false);
        let mut refused_until = came;
        for (name, topic_id, parts) in topics {
            let mut answers = Vec::with_capacity(parts.len());
            for (index, part) in parts {
                let written = match part {
                    Ok(written) => tokio::time::timeout_at(deadline, written).await,
                    Err(code) => {
                        failed = true;
                        answers.push(refusal(index, code, None));
                        continue;
                    }
                };
                written_here |= matches!(written, Ok(Ok(Ok(_))));
                answers.push(match written {
                    Ok(Ok(Ok(acked))) => produce::PartitionProduceResponse {
                        index,
                        base_offset: acked.base_offset,
                        log_append_time_ms: acked.log_append_time_ms.unwrap_or(-1),
                        log_start_offset: acked.log_start,
                        ..produce::PartitionProduceResponse::default()
                    },
                    Ok(Ok(Err(why))) => {
                        failed = true;
                        if error::code(&why) == Code::NotLeaderOrFollower {
                            led_elsewhere = true;
                            refused_until = refused_until.max(came + refusal_wait(&why));
                        }
                        client.hint(&why, &mut response.node_endpoints);
                        refusal(index, code(&why, version), Some(&why))
                    }
                    Ok(Err(_)) | Err(_) => {
                        failed = true;
                        refusal(index, Code::RequestTimedOut, None)
                    }
                });
            }
            response.responses.push(produce::TopicProduceResponse {
                name,
                topic_id,
                partition_responses: answers,
            });
        }
        if led_elsewhere {
            tokio::time::sleep_until(refused_until).await;
        }
        client.note_writing(written_here, led_elsewhere);
        match (is_silent, failed) {
            // With acks=0, closing the connection is the only way to report an error.
            (true, true) => Outcome::Close,
            (true, false) => Outcome::Silence,
            (false, _) => Outcome::Send(frame::response::<produce::Request>(
                &response,
                version,
                correlation_id,
            )),
        }
    })
}

fn code(why: &ApiError, version: i16) -> Code {
    match error::code(why) {
        Code::KafkaStorageError if version < STORAGE_ERROR_VERSION => Code::NotLeaderOrFollower,
        code => code,
    }
}

/// The delay between a batch's arrival and its error response.
fn refusal_wait(why: &ApiError) -> Duration {
    // Ignore the retry delay of a stopping broker.
    let asked = why
        .retry_after
        .filter(|_| why.reason == Some(Reason::NoLeader));
    asked.map_or(LEADERS_KNOWN_AFTER, |asked| {
        asked.clamp(LEADERS_KNOWN_AFTER, REFUSAL_WAIT_MAX)
    })
}

fn refusal(index: i32, code: Code, why: Option<&ApiError>) -> produce::PartitionProduceResponse {
    produce::PartitionProduceResponse {
        index,
        error_code: code.number(),
        base_offset: -1,
        error_message: why.map(|why| why.message.clone()),
        current_leader: why.and_then(error::leader_in).map_or_else(
            produce::LeaderIdAndEpoch::default,
            |(leader_id, leader_epoch)| produce::LeaderIdAndEpoch {
                leader_id,
                leader_epoch,
            },
        ),
        ..produce::PartitionProduceResponse::default()
    }
}

impl Client {
    /// Tracks whether the client produces to this broker. Shutdown waits until such clients learn
    /// of the new leaders.
    fn note_writing(&self, written_here: bool, led_elsewhere: bool) {
        let mut unaware = self.unaware.lock();
        if written_here {
            unaware.get_or_insert_with(|| self.server.node.lifecycle().unaware());
        } else if led_elsewhere {
            *unaware = None;
        }
    }

    /// Adds the endpoint of the leader named in an error.
    fn hint(&self, why: &ApiError, endpoints: &mut Vec<produce::NodeEndpoint>) {
        let leader = error::leader_in(why).map(|(leader, _)| leader);
        let new = leader.filter(|id| endpoints.iter().all(|one| one.node_id != *id));
        endpoints.extend(new.and_then(|id| self.endpoint_of(id)).map(|endpoint| {
            produce::NodeEndpoint {
                node_id: endpoint.id,
                host: endpoint.host,
                port: endpoint.port,
                rack: endpoint.rack,
            }
        }));
    }
}

/// The destination of a batch.
struct BatchTarget<'a> {
    name: &'a str,
    id: Uuid,
    partition: i32,
    /// The producer's transactional ID.
    transaction: Option<&'a str>,
    /// The coordinator's result for the request's partitions.
    joined: Option<&'a Joined>,
    version: i16,
}

impl BatchTarget<'_> {
    async fn hand_over(&self, client: &Client, batch: bytes::Bytes, deadline: Instant) -> Part {
        let session = &client.session;
        // Authorize by name, so that errors do not reveal whether a topic exists.
        if self.id.is_nil()
            && let Err(why) = session.allow(Operation::Write, Resource::Topic(self.name))
        {
            return refuse(session, why);
        }
        let mut certain = false;
        loop {
            let id = match self.id.is_nil() {
                true => session.topic_id(self.name).unwrap_or_default(),
                false => self.id,
            };
            let sending = self.sending(client, id, &batch, deadline).await?;
            let (sender, written) = oneshot::channel();
            let answer = AnswerTo::Call(sender);
            let taken = session.produce(
                id.as_bytes(),
                self.partition,
                batch.clone(),
                sending,
                answer,
            );
            let Err(why) = taken else {
                return Ok(written);
            };
            match (session.doubt(&why).filter(|_| !certain), why.reason) {
                // The error is final only once the metadata is confirmed.
                (Some(doubt), _) => {
                    if let Err(unsure) = doubt.await {
                        return refuse(session, unsure);
                    }
                    certain = true;
                }
                // Nothing more is read from this client meanwhile.
                (None, Some(Reason::Overloaded)) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_OVERLOADED).await;
                }
                (_, Some(Reason::UnknownTopic)) if !self.id.is_nil() => {
                    return Err(Code::UnknownTopicId);
                }
                _ => return refuse(session, why),
            }
        }
    }

    /// Determines a batch's transaction, if any. Reading from the client pauses while the
    /// coordinator is queried.
    async fn sending(
        &self,
        client: &Client,
        topic: Uuid,
        batch: &[u8],
        deadline: Instant,
    ) -> Result<Sending, Code> {
        let header = BatchHeader::decode(batch).ok();
        let header = header.filter(BatchHeader::is_transactional);
        let (Some(id), Some(header)) = (self.transaction, header) else {
            return Ok(Sending::Ahead);
        };
        let sending = match epochs(self.version) {
            Epochs::OfTransactions => Sending::InTransaction,
            Epochs::OfProducers => Sending::InTransactionV1,
        };
        let place = (topic, self.partition);
        let session = &client.session;
        let known = session.known_transaction_of(id, topic, self.partition, &header);
        if let Ok(Some(number)) = known {
            return Ok(sending(number));
        }
        let number = match self.joined.and_then(|joined| joined.answer(&header, place)) {
            Some(number) => number,
            None => {
                let alone = Joining::one(&header, place);
                Box::pin(alone.ask(session, id, self.version, deadline))
                    .await
                    .number
            }
        };
        number.map(sending)
    }
}

/// Returns an error through the result channel, preserving its details and order.
fn refuse(session: &timberline_node::Session, why: ApiError) -> Part {
    session.count_refusal(&why);
    let (sender, written) = oneshot::channel();
    let _ = sender.send(Err(Box::new(why)));
    Ok(written)
}

/// Allocates an ID for an idempotent producer. The previous ID in the request matters only for
/// transactions: other producers bump their own epoch, and some send zeros.
pub(super) async fn init(
    client: &Client,
    request: init_producer_id::Request,
    version: i16,
) -> Answered<init_producer_id::Response> {
    let refused = |code: Code| init_producer_id::Response {
        error_code: code.number(),
        producer_epoch: -1,
        ..init_producer_id::Response::default()
    };
    if let Some(id) = &request.transactional_id {
        if id.is_empty() {
            return Ok(refused(Code::InvalidRequest));
        }
        return Ok(super::transactions::init(client, id, &request, version).await);
    }
    Ok(
        match client.session.call(InitProducerRequest::default()).await {
            Ok(producer) => init_producer_id::Response {
                producer_id: producer.producer_id,
                producer_epoch: i16::try_from(producer.producer_epoch).unwrap_or(i16::MAX),
                ..init_producer_id::Response::default()
            },
            // After COORDINATOR_NOT_AVAILABLE, clients look for a coordinator that does not exist.
            Err(why) => refused(error::code_or(&why, Code::CoordinatorLoadInProgress)),
        },
    )
}
