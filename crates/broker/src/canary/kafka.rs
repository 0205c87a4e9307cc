//! The canary's round trip over the Kafka protocol, on one connection to the leader.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use timberline_kafka::messages::{fetch, produce};
use timberline_kafka::{Request, frame};
use timberline_proto::error::{ApiError, Reason};
use timberline_record::{BatchBuilder, Codec, TimestampType};
use timberline_runtime::net::TcpStream;
use timberline_service::now_ms;
use timberline_tls::{BrokerTls, Outgoing, dial};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

/// A Produce and Fetch version that identifies topics by ID.
const VERSION: i16 = 13;
/// Maximum response size: one record plus protocol overhead.
const RESPONSE_BYTES_MAX: u32 = 1 << 20;
/// Timeout for a record to be committed, and for it to become readable.
const WAIT_MS: i32 = 500;

pub(super) struct Connection {
    pub(super) address: String,
    stream: Outgoing<TcpStream>,
    correlation_id: i32,
}

fn failed(error: &io::Error) -> ApiError {
    ApiError::new(Reason::PeerUnreachable, error.to_string())
}

fn rejected(operation: &str, code: i16) -> ApiError {
    ApiError::new(
        Reason::Internal,
        format!("{operation} was rejected with error code {code}"),
    )
}

impl Connection {
    pub(super) async fn open(
        address: &str,
        tls: Option<&Arc<BrokerTls>>,
    ) -> Result<Connection, ApiError> {
        let connect = async {
            let stream = dial(address).await?;
            stream.set_nodelay(true)?;
            match tls {
                None => Ok(Outgoing::Plain(stream)),
                Some(tls) => tls.caller().shake_hands(address, stream).await,
            }
        };
        Ok(Connection {
            address: address.to_owned(),
            stream: connect.await.map_err(|error| failed(&error))?,
            correlation_id: 0,
        })
    }

    async fn send<R: Request>(&mut self, request: &R) -> Result<R::Response, ApiError> {
        self.correlation_id += 1;
        let pieces = frame::request(
            request,
            VERSION,
            self.correlation_id,
            super::KAFKA_CLIENT_ID,
        );
        let exchange = async {
            self.stream.write_all(&pieces.concat()).await?;
            self.stream.flush().await?;
            let length = self.stream.read_u32().await?;
            if length > RESPONSE_BYTES_MAX {
                return Err(io::ErrorKind::InvalidData.into());
            }
            let mut response_bytes = vec![0; length as usize];
            self.stream.read_exact(&mut response_bytes).await?;
            Ok(Bytes::from(response_bytes))
        };
        let response_bytes = exchange.await.map_err(|error| failed(&error))?;
        let read = frame::read_response::<R>(response_bytes, VERSION);
        let (_, response) =
            read.map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?;
        Ok(response)
    }

    /// Writes a record and reads it back.
    pub(super) async fn round_trip(
        &mut self,
        topic_id: Uuid,
        partition: i32,
        value: &Bytes,
    ) -> Result<(), ApiError> {
        let broken =
            |error: timberline_record::Error| ApiError::new(Reason::Internal, error.to_string());
        let mut batch = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
        batch
            .append(now_ms(), None, Some(value), &[])
            .map_err(broken)?;
        let batch = batch.build(None).map_err(broken)?;
        let write = produce::Request {
            acks: -1,
            timeout_ms: WAIT_MS,
            topic_data: vec![produce::TopicProduceData {
                topic_id,
                partition_data: vec![produce::PartitionProduceData {
                    index: partition,
                    records: Some(batch.bytes().clone()),
                }],
                ..produce::TopicProduceData::default()
            }],
            ..produce::Request::default()
        };
        let written = self.send(&write).await?.responses;
        let written = written
            .iter()
            .flat_map(|topic_response| &topic_response.partition_responses);
        let offset = match written.into_iter().next() {
            Some(topic_response) if topic_response.error_code == 0 => topic_response.base_offset,
            Some(topic_response) => return Err(rejected("the record", topic_response.error_code)),
            None => return Err(rejected("the record", -1)),
        };
        let read = fetch::Request {
            max_wait_ms: WAIT_MS,
            min_bytes: 1,
            topics: vec![fetch::FetchTopic {
                topic_id,
                partitions: vec![fetch::FetchPartition {
                    partition,
                    fetch_offset: offset,
                    partition_max_bytes: 1,
                    ..fetch::FetchPartition::default()
                }],
                ..fetch::FetchTopic::default()
            }],
            ..fetch::Request::default()
        };
        let read = self.send(&read).await?.responses;
        let found = read
            .iter()
            .flat_map(|topic_response| &topic_response.partitions)
            .any(|topic_response| {
                let records = topic_response.records.iter().flat_map(|records| &records.0);
                let mut batches =
                    records.map(|batch| batch.windows(value.len()).any(|at| at == value));
                batches.any(|found| found)
            });
        found.ok_or_else(|| {
            ApiError::new(
                Reason::Internal,
                "the fetched record differs from the acknowledged record",
            )
        })
    }
}
