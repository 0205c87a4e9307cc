//! Probes one broker's home partition with a round trip per interval, retrying promptly on failure.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use prometheus::{Counter, Histogram};
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::consumer_service_client::ConsumerServiceClient;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::{
    FetchOnceRequest, ProduceOnceRequest, ProduceRecord, TopicRef, topic_ref,
};
use timberline_runtime::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use super::kafka::Connection;
use timberline_service::CanaryTopic;
use timberline_service::config::CanarySection;
use timberline_state::metadata::table::id_bytes;
use timberline_tls::{BrokerTls, Outgoing, dial};

/// Delay between failed attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// After this time, the pause between retries grows up to [`RETRY_INTERVAL_MAX`].
const EXACT_FOR: Duration = Duration::from_secs(10);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long a fetch waits for an acknowledged record to become readable.
const READ_WAIT_MS: i64 = 500;

/// The result of a probe's latest attempt, once there is one.
pub(super) type Outcome = Arc<timberline_runtime::sync::Mutex<Option<Result<(), String>>>>;

pub(super) struct Probe {
    pub(super) outcome: Outcome,
    interval: Duration,
    timeout: Duration,
    topic: CanaryTopic,
    broker: i32,
    latency: Histogram,
    unavailable: Counter,
    /// Whether to use the Kafka protocol.
    is_kafka: bool,
    kafka: Option<Connection>,
    /// Address of and channel to the most recently used leader.
    channel: Option<(String, Channel)>,
    /// TLS configuration for connections to leaders; `None` for plaintext.
    tls: Option<Arc<BrokerTls>>,
    sent: u64,
}

impl Probe {
    pub(super) fn new(
        config: &CanarySection,
        topic: CanaryTopic,
        broker: i32,
        tls: Option<Arc<BrokerTls>>,
    ) -> Probe {
        let (latency, unavailable) = topic.metrics(broker);
        Probe {
            outcome: Outcome::default(),
            interval: config.interval.duration(),
            timeout: config.timeout.duration(),
            topic,
            broker,
            latency,
            unavailable,
            is_kafka: config.kafka,
            kafka: None,
            channel: None,
            tls,
            sent: 0,
        }
    }

    pub(super) async fn run(mut self) {
        while self.topic.home(self.broker).is_none() {
            // The partition does not exist yet, so this is not an outage.
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let mut due = Instant::now();
        loop {
            tokio::time::sleep_until(due.into()).await;
            self.attempt(due).await;
            // Skip missed intervals: their time has already been counted.
            due = (due + self.interval).max(Instant::now());
        }
    }

    /// Retries until a round trip succeeds. Latency is measured from `due`.
    async fn attempt(&mut self, due: Instant) {
        let mut counted_to = due;
        let mut failed = false;
        loop {
            let tried = tokio::time::timeout(self.timeout, self.round_trip()).await;
            let done = matches!(tried, Ok(Ok(())));
            let now = Instant::now();
            if failed || !done {
                // Count incrementally, so that an outage is visible before it ends.
                self.unavailable.inc_by((now - counted_to).as_secs_f64());
                counted_to = now;
            }
            if done {
                *self.outcome.lock() = Some(Ok(()));
                self.latency.observe((now - due).as_secs_f64());
                return;
            }
            let why = match tried {
                Ok(Err(error)) => error.to_string(),
                _ => format!("no response within {:?}", self.timeout),
            };
            *self.outcome.lock() = Some(Err(format!(
                "the canary cannot produce to and consume from broker {}'s partition: {why}",
                self.broker
            )));
            tracing::debug!(broker = self.broker, why, "canary");
            failed = true;
            (self.channel, self.kafka) = (None, None);
            // The end of a long outage need not be timed exactly.
            let pause = (now - due).saturating_sub(EXACT_FOR) / 4;
            tokio::time::sleep(pause.clamp(RETRY_INTERVAL, RETRY_INTERVAL_MAX)).await;
        }
    }

    async fn round_trip(&mut self) -> Result<(), ApiError> {
        let (topic, partition) = self
            .topic
            .home(self.broker)
            .ok_or_else(|| ApiError::new(Reason::UnknownTopic, "there is no canary topic"))?;
        self.sent += 1;
        let value = format!("{} {} {}", self.topic.me(), self.broker, self.sent);
        let value = Bytes::from(value);
        if self.is_kafka {
            let address = self.topic.kafka_leader(topic, partition)?;
            let mut connection = match self.kafka.take().filter(|one| one.address == address) {
                Some(connection) => connection,
                None => Connection::open(&address, self.tls.as_ref()).await?,
            };
            let done = connection.round_trip(topic, partition, &value).await;
            self.kafka = Some(connection);
            return done;
        }
        let channel = self.leader(topic, partition)?;
        let topic = Some(TopicRef {
            r#ref: Some(topic_ref::Ref::Id(id_bytes(topic))),
        });
        let write = ProduceOnceRequest {
            topic: topic.clone(),
            partition: Some(partition),
            records: vec![ProduceRecord {
                value: Some(value.clone()),
                ..ProduceRecord::default()
            }],
            ..ProduceOnceRequest::default()
        };
        let failed = |status: tonic::Status| ApiError::from_status(&status);
        let mut producer = ProducerServiceClient::new(channel.clone());
        let written = producer.produce_once(write).await.map_err(failed)?;
        let mut results = written.into_inner().results.into_iter();
        let offset = match results.next() {
            Some(result) => match result.error {
                None => result.offset,
                Some(error) => return Err(ApiError::from_item(&error)),
            },
            None => {
                return Err(ApiError::new(
                    Reason::Internal,
                    "the response contains no result",
                ));
            }
        };
        let read = FetchOnceRequest {
            topic,
            partition,
            offset,
            max_records: 1,
            max_wait_ms: READ_WAIT_MS,
            ..FetchOnceRequest::default()
        };
        let mut consumer = ConsumerServiceClient::new(channel);
        let read = consumer.fetch_once(read).await.map_err(failed)?;
        match read.into_inner().records.first() {
            Some(record) if record.value.as_ref() == Some(&value) => Ok(()),
            _ => Err(ApiError::new(
                Reason::Internal,
                "the fetched record differs from the acknowledged record",
            )),
        }
    }

    /// Returns a channel to the partition's leader.
    fn leader(&mut self, topic: uuid::Uuid, partition: i32) -> Result<Channel, ApiError> {
        let address = self.topic.leader(topic, partition)?;
        if let Some((known, channel)) = &self.channel
            && *known == address
        {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?;
        let channel = endpoint.connect_with_connector_lazy(Dialer {
            address: address.clone().into(),
            tls: self.tls.clone(),
        });
        self.channel = Some((address, channel.clone()));
        Ok(channel)
    }
}

/// Connects to one leader.
struct Dialer {
    address: Arc<str>,
    tls: Option<Arc<BrokerTls>>,
}

impl tower_service::Service<http::Uri> for Dialer {
    type Response = TokioIo<Outgoing<TcpStream>>;
    type Error = std::io::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let (address, tls) = (
            Arc::clone(&self.address),
            self.tls.as_ref().map(|tls| tls.caller()),
        );
        Box::pin(async move {
            let stream = dial(&address).await?;
            stream.set_nodelay(true)?;
            Ok(TokioIo::new(match tls {
                Some(tls) => tls.shake_hands(&address, stream).await?,
                None => Outgoing::Plain(stream),
            }))
        })
    }
}
