//! Batches, and the gRPC streams that produce and fetch them.

use std::time::Duration;

use bytes::Bytes;
use timberline_proto::error::ApiError;
use timberline_proto::v1::consumer_service_client::ConsumerServiceClient;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::*;
use timberline_record::{BatchBuilder, Codec, ProducerStamp, TimestampType};
use timberline_test_support::TEST_TIMEOUT;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

pub fn by_name(name: &str) -> TopicRef {
    TopicRef {
        r#ref: Some(topic_ref::Ref::Name(name.to_owned())),
    }
}

pub fn by_id(id: &Bytes) -> TopicRef {
    TopicRef {
        r#ref: Some(topic_ref::Ref::Id(id.clone())),
    }
}

pub fn reason(status: &Status) -> String {
    ApiError::from_status(status)
        .reason
        .map_or_else(String::new, |r| r.to_string())
}

/// A batch with these values and timestamps starting at 1000.
pub fn batch(values: &[&str], stamp: Option<(i64, i16, i32)>) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None, TimestampType::CreateTime);
    for (at, value) in values.iter().enumerate() {
        builder
            .append(1000 + at as i64, None, Some(value.as_bytes()), &[])
            .unwrap();
    }
    let stamp = stamp.map(|(id, epoch, base_sequence)| ProducerStamp {
        id,
        epoch,
        base_sequence,
    });
    builder.build(stamp).unwrap().into_bytes()
}

pub fn hello() -> Hello {
    Hello {
        software: "test".to_owned(),
        protocol_version: 1,
        rack: String::new(),
    }
}

/// A produce stream after its handshake.
pub struct Producing {
    pub sender: mpsc::Sender<ProduceRequest>,
    pub receiver: Streaming<ProduceResponse>,
    next: u64,
}

pub enum ProduceOutcome {
    Ack(ProduceAck),
    Failure(u64, ItemError),
}

impl ProduceOutcome {
    pub fn ack(self) -> ProduceAck {
        match self {
            ProduceOutcome::Ack(ack) => ack,
            ProduceOutcome::Failure(_, error) => panic!("refused: {error:?}"),
        }
    }

    pub fn error(self) -> ItemError {
        match self {
            ProduceOutcome::Ack(ack) => panic!("taken: {ack:?}"),
            ProduceOutcome::Failure(_, error) => error,
        }
    }
}

impl Producing {
    pub async fn open(mut client: ProducerServiceClient<Channel>) -> Producing {
        let (sender, requests) = mpsc::channel(1024);
        let kind = Some(produce_request::Kind::Hello(hello()));
        sender.send(ProduceRequest { kind }).await.unwrap();
        let stream = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut receiver = client.produce(stream).await.unwrap().into_inner();
        let first = receiver.message().await.unwrap().unwrap();
        assert!(matches!(first.kind, Some(produce_response::Kind::Hello(_))));
        Producing {
            sender,
            receiver,
            next: 0,
        }
    }

    pub async fn send(&mut self, topic: &Bytes, partition: i32, batch: Bytes) -> u64 {
        self.send_in("", topic, partition, batch).await
    }

    /// Sends a batch in the open transaction of a transactional ID.
    pub async fn send_in(
        &mut self,
        transactional_id: &str,
        topic: &Bytes,
        partition: i32,
        batch: Bytes,
    ) -> u64 {
        self.next += 1;
        let kind = Some(produce_request::Kind::Batch(ProduceBatch {
            correlation_id: self.next,
            topic_id: topic.clone(),
            partition,
            batch,
            transactional_id: transactional_id.to_owned(),
        }));
        self.sender.send(ProduceRequest { kind }).await.unwrap();
        self.next
    }

    pub async fn next_response(&mut self) -> ProduceOutcome {
        let next = tokio::time::timeout(TEST_TIMEOUT, self.receiver.message());
        match next
            .await
            .expect("an answer in time")
            .unwrap()
            .unwrap()
            .kind
            .unwrap()
        {
            produce_response::Kind::Ack(ack) => ProduceOutcome::Ack(ack),
            produce_response::Kind::Failure(f) => {
                ProduceOutcome::Failure(f.correlation_id, f.error.unwrap())
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    /// Sends one batch and waits for the response.
    pub async fn put(&mut self, topic: &Bytes, batch: Bytes) -> ProduceOutcome {
        self.send(topic, 0, batch).await;
        self.next_response().await
    }
}

/// A fetch stream after its handshake.
pub struct Fetching {
    pub sender: mpsc::Sender<FetchRequest>,
    pub receiver: Streaming<FetchResponse>,
}

impl Fetching {
    pub async fn open(
        mut client: ConsumerServiceClient<Channel>,
        max_response_bytes: i64,
    ) -> Fetching {
        let (sender, requests) = mpsc::channel(1024);
        let hello = FetchHello {
            hello: Some(hello()),
            max_response_bytes,
            ..Default::default()
        };
        sender
            .send(FetchRequest {
                kind: Some(fetch_request::Kind::Hello(hello)),
            })
            .await
            .unwrap();
        let stream = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut receiver = client.fetch(stream).await.unwrap().into_inner();
        let first = receiver.message().await.unwrap().unwrap();
        assert!(matches!(first.kind, Some(fetch_response::Kind::Hello(_))));
        Fetching { sender, receiver }
    }

    pub async fn send(&self, kind: fetch_request::Kind) {
        self.sender
            .send(FetchRequest { kind: Some(kind) })
            .await
            .unwrap();
    }

    pub async fn assign(&self, topic: &Bytes, partition: i32, offset: i64, id: u64) {
        self.send(fetch_request::Kind::Assign(FetchAssign {
            topic_id: topic.clone(),
            partition,
            offset,
            assignment_id: id,
            ..FetchAssign::default()
        }))
        .await;
    }

    pub async fn grant(&self, bytes: i64) {
        self.send(fetch_request::Kind::GrantBytes(bytes)).await;
    }

    pub async fn next(&mut self) -> fetch_response::Kind {
        let next = tokio::time::timeout(TEST_TIMEOUT, self.receiver.message());
        next.await
            .expect("a response in time")
            .unwrap()
            .unwrap()
            .kind
            .unwrap()
    }

    /// The next data message, skipping progress messages.
    pub async fn data(&mut self) -> FetchData {
        loop {
            match self.next().await {
                fetch_response::Kind::Data(data) => return data,
                fetch_response::Kind::Progress(_) => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    /// Reads `count` records and returns their values in order.
    pub async fn values(&mut self, count: usize) -> Vec<String> {
        let mut values = Vec::new();
        while values.len() < count {
            for batch in self.data().await.batches {
                values.extend(values_of(batch));
            }
        }
        values
    }

    /// Whether only progress messages arrive for a short period.
    pub async fn receives_no_data(&mut self) -> bool {
        let quiet = Duration::from_millis(200);
        loop {
            match tokio::time::timeout(quiet, self.receiver.message()).await {
                Err(_) => return true,
                Ok(Ok(Some(FetchResponse {
                    kind: Some(fetch_response::Kind::Progress(_)),
                }))) => {}
                Ok(_) => return false,
            }
        }
    }
}

pub fn values_of(batch: Bytes) -> Vec<String> {
    let batch = timberline_record::Batch::parse(batch).unwrap();
    batch.verify_crc().unwrap();
    batch
        .records(&Default::default())
        .unwrap()
        .map(|record| String::from_utf8(record.unwrap().value.unwrap().to_vec()).unwrap())
        .collect()
}
