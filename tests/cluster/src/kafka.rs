//! A minimal Kafka client that sends arbitrary requests.

pub mod transactions;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use timberline_kafka::messages::{fetch, find_coordinator, metadata, produce};
use timberline_kafka::{Request, frame};
use timberline_runtime::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::streams::values_of;
use crate::{TEST_TIMEOUT, tcp};

pub struct Client {
    pub stream: TcpStream,
    next: i32,
    /// Versions of the requests awaiting a response.
    pending: VecDeque<i16>,
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Client {
        Client::try_connect(address).await.unwrap()
    }

    pub async fn try_connect(address: SocketAddr) -> io::Result<Client> {
        Ok(Client {
            stream: tcp(address).await?,
            next: 0,
            pending: VecDeque::new(),
        })
    }

    pub async fn send<R: Request>(&mut self, request: &R, version: i16) {
        self.try_send(request, version).await.unwrap();
    }

    pub async fn try_send<R: Request>(&mut self, request: &R, version: i16) -> io::Result<()> {
        self.next += 1;
        let frame = frame::request(request, version, self.next, "a-test").concat();
        self.pending.push_back(version);
        self.stream.write_all(&frame).await
    }

    /// Sends length-prefixed bytes without a request header.
    pub async fn send_raw(&mut self, message: &str) {
        self.stream.write_u32(message.len() as u32).await.unwrap();
        self.stream.write_all(message.as_bytes()).await.unwrap();
    }

    /// Like [`Client::send`], for a request without a response.
    pub async fn send_one_way<R: Request>(&mut self, request: &R, version: i16) {
        self.send(request, version).await;
        self.pending.pop_back();
    }

    async fn read_frame(&mut self) -> io::Result<Bytes> {
        let mut bytes = vec![0; self.stream.read_u32().await? as usize];
        self.stream.read_exact(&mut bytes).await?;
        Ok(bytes.into())
    }

    /// Returns the next frame, or `None` if the broker closed the connection.
    pub async fn frame(&mut self) -> Option<Bytes> {
        let read = tokio::time::timeout(TEST_TIMEOUT, self.read_frame());
        read.await.expect("an answer, or the end, in time").ok()
    }

    /// The response to the oldest pending request.
    pub async fn receive<R: Request>(&mut self) -> R::Response {
        let received = tokio::time::timeout(TEST_TIMEOUT, self.try_receive::<R>());
        received
            .await
            .expect("an answer in time")
            .expect("an answer")
    }

    /// Like [`Client::receive`], without a timeout.
    pub async fn try_receive<R: Request>(&mut self) -> io::Result<R::Response> {
        let frame = self.read_frame().await?;
        let version = self.pending.pop_front().unwrap();
        let (id, response) = frame::read_response::<R>(frame, version).unwrap();
        let expected = self.next - self.pending.len() as i32;
        assert_eq!(id, expected, "answers come in the order of requests");
        Ok(response)
    }

    pub async fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        self.send(request, version).await;
        self.receive::<R>().await
    }

    /// Returns a topic's metadata, creating the topic if it does not exist.
    pub async fn topic(&mut self, name: &str) -> metadata::MetadataResponseTopic {
        let request = metadata::Request {
            topics: Some(vec![metadata::MetadataRequestTopic {
                name: Some(name.to_owned()),
                ..Default::default()
            }]),
            ..metadata::Request::default()
        };
        let mut response = self.call(&request, 12).await;
        response.topics.pop().unwrap()
    }

    /// The broker ID and port of a group's coordinator.
    pub async fn coordinator(&mut self, group: &str) -> Option<(i32, i32)> {
        let request = find_coordinator::Request {
            coordinator_keys: vec![group.to_owned()],
            ..find_coordinator::Request::default()
        };
        let response = self.call(&request, 4).await;
        let found = &response.coordinators[0];
        (found.error_code == 0).then_some((found.node_id, found.port))
    }

    /// Waits until a group has a coordinator. The first request creates the groups topic.
    pub async fn await_coordinator(&mut self, group: &str) {
        while self.coordinator(group).await.is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }

    /// Writes a batch to partition 0 and returns the error code and offset.
    pub async fn put(&mut self, topic: &str, batch: Bytes) -> (i16, i64) {
        let response = self.call(&to_partition(topic, batch, -1), 9).await;
        let response = &response.responses[0].partition_responses[0];
        (response.error_code, response.base_offset)
    }
}

pub fn to_partition(topic: &str, batch: Bytes, acks: i16) -> produce::Request {
    let data = produce::PartitionProduceData {
        index: 0,
        records: Some(batch),
    };
    produce::Request {
        acks,
        timeout_ms: 10_000,
        topic_data: vec![produce::TopicProduceData {
            name: topic.to_owned(),
            partition_data: vec![data],
            ..Default::default()
        }],
        ..produce::Request::default()
    }
}

/// A Fetch request for the given partitions and offsets.
pub fn from_offsets(topic: &str, offsets: &[(i32, i64)]) -> fetch::Request {
    let partitions = offsets
        .iter()
        .map(|(partition, offset)| fetch::FetchPartition {
            partition: *partition,
            fetch_offset: *offset,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        });
    fetch::Request {
        max_wait_ms: 200,
        min_bytes: 1,
        topics: vec![fetch::FetchTopic {
            topic: topic.to_owned(),
            partitions: partitions.collect(),
            ..Default::default()
        }],
        ..fetch::Request::default()
    }
}

/// The error code and values of each partition in a response.
pub fn read(response: &fetch::Response) -> Vec<(i32, i16, Vec<String>)> {
    let topics = response.responses.iter();
    let partitions = topics.flat_map(|topic| &topic.partitions);
    let read = partitions.map(|partition| {
        let mut values = Vec::new();
        for mut bytes in partition
            .records
            .iter()
            .flat_map(|records| records.0.clone())
        {
            while !bytes.is_empty() {
                let batch = timberline_record::Batch::split_first(&mut bytes).unwrap();
                values.extend(values_of(batch.into_bytes()));
            }
        }
        (partition.partition_index, partition.error_code, values)
    });
    read.collect()
}
