//! A Kafka protocol client that can resend identical batches, as real clients do after a lost
//! response.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use timberline_client::ClientTls;
use timberline_kafka::messages::{api_versions, init_producer_id, produce};
use timberline_kafka::{Code, Request, frame};
use timberline_record::{BatchBuilder, BatchOptions, ProducerStamp};
use timberline_workload::{Error, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout for the responses to one set of pipelined requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum pipelined requests.
const REQUESTS_MAX: usize = 100;
/// Maximum response size.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const CLIENT: &str = "timberline-drill";
/// The `acks=all` setting.
const ACKS_ALL: i16 = -1;

/// A plaintext or TLS connection.
trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub(super) struct Kafka {
    address: SocketAddr,
    stream: Box<dyn Duplex>,
}

/// The outcome of sending batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// The batches were written at these base offsets.
    Written(Vec<i64>),
    /// The broker is not the leader; the batches can be retried.
    Retry(Code),
}

impl Kafka {
    pub(super) async fn connect(address: SocketAddr, tls: &ClientTls) -> Result<Kafka> {
        let connected = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            tls.shake_hands(&address.to_string(), stream).await
        };
        let stream = with_timeout(address, connected).await?;
        Ok(Kafka {
            address,
            stream: Box::new(stream),
        })
    }

    /// Sends ApiVersions the given number of times.
    pub(super) async fn request_api_versions(&mut self, times: usize) -> Result<()> {
        let requests = vec![api_versions::Request::default(); times];
        self.request(&requests, 0).await?;
        Ok(())
    }

    /// Initializes `count` producers and builds a single-record batch for each, without sending it.
    pub(super) async fn new_producers(&mut self, count: usize) -> Result<Vec<Bytes>> {
        let request = init_producer_id::Request {
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        let ids = self.request(&vec![request; count], 1).await?;
        let batch = |id: init_producer_id::Response| match id.error_code {
            0 => first_batch(id.producer_id, id.producer_epoch),
            code => Err(request_error("InitProducerId", code)),
        };
        ids.into_iter().map(batch).collect()
    }

    /// Sends batches to a topic's first partition, pipelining all requests before reading any
    /// response.
    pub(super) async fn send(&mut self, topic: &str, batches: &[Bytes]) -> Result<SendOutcome> {
        let request = |batch: &Bytes| produce::Request {
            acks: ACKS_ALL,
            timeout_ms: 30_000,
            topic_data: vec![produce::TopicProduceData {
                name: topic.to_owned(),
                partition_data: vec![produce::PartitionProduceData {
                    index: 0,
                    records: Some(batch.clone()),
                }],
                ..Default::default()
            }],
            ..Default::default()
        };
        let requests: Vec<_> = batches.iter().map(request).collect();
        let mut offsets = Vec::with_capacity(batches.len());
        for response in self.request(&requests, 3).await? {
            let mut topics = response.responses.into_iter();
            let partition = topics
                .next()
                .and_then(|entry| entry.partition_responses.into_iter().next());
            let partition = partition.unwrap_or_default();
            let passes = [
                Code::NotLeaderOrFollower,
                Code::LeaderNotAvailable,
                Code::RequestTimedOut,
                Code::UnknownTopicOrPartition,
            ];
            let passing = passes
                .into_iter()
                .find(|code| code.number() == partition.error_code);
            match (partition.error_code, passing) {
                (0, _) => offsets.push(partition.base_offset),
                (_, Some(code)) => return Ok(SendOutcome::Retry(code)),
                (code, None) => return Err(request_error("a batch", code)),
            }
        }
        Ok(SendOutcome::Written(offsets))
    }

    /// Returns the responses in request order.
    async fn request<R: Request>(
        &mut self,
        requests: &[R],
        version: i16,
    ) -> Result<Vec<R::Response>> {
        let mut responses = Vec::with_capacity(requests.len());
        for chunk in requests.chunks(REQUESTS_MAX) {
            let address = self.address;
            let result = with_timeout(address, self.exchange(chunk, version)).await?;
            responses.extend(result);
        }
        Ok(responses)
    }

    async fn exchange<R: Request>(
        &mut self,
        requests: &[R],
        version: i16,
    ) -> io::Result<Vec<R::Response>> {
        let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidData, message);
        for (request, id) in requests.iter().zip(0..) {
            for piece in frame::request(request, version, id, CLIENT) {
                self.stream.write_all(&piece).await?;
            }
        }
        self.stream.flush().await?;
        let mut responses = Vec::with_capacity(requests.len());
        for expected in 0..requests.len() as i32 {
            let length = self.stream.read_u32().await? as usize;
            if length > RESPONSE_BYTES_MAX {
                return Err(invalid(format!("invalid response size {length}")));
            }
            let mut answer = BytesMut::zeroed(length);
            self.stream.read_exact(&mut answer).await?;
            let read = frame::read_response::<R>(answer.freeze(), version);
            let (id, response) = read.map_err(|error| invalid(error.to_string()))?;
            if id != expected {
                return Err(invalid("a response to a different request".to_owned()));
            }
            responses.push(response);
        }
        Ok(responses)
    }
}

async fn with_timeout<T>(
    address: SocketAddr,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T> {
    let done = timeout(RESPONSE_TIMEOUT, work).await;
    let done = done.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    done.map_err(Error::io(format!(
        "exchanging Kafka requests with {address}"
    )))
}

fn request_error(operation: &str, code: i16) -> Error {
    Error::Invalid(format!("{operation} failed with Kafka error code {code}"))
}

fn first_batch(id: i64, epoch: i16) -> Result<Bytes> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let mut builder = BatchBuilder::with_options(BatchOptions {
        capacity: 128,
        ..BatchOptions::default()
    });
    let stamp = ProducerStamp {
        id,
        epoch,
        base_sequence: 0,
    };
    let now_ms = now.unwrap_or_default().as_millis() as i64;
    let built = builder.append(now_ms, None, Some(b"x"), &[]);
    let built = built.and_then(|()| builder.build(Some(stamp)));
    let built = built.map_err(|error| Error::Invalid(format!("making a batch: {error}")))?;
    Ok(built.into_bytes())
}
