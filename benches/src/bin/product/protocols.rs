//! Sends the same batches to one broker over gRPC and over the Kafka protocol, using one connection
//! each.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, ensure};
use bytes::Bytes;
use timberline_benches::{MB, bench_dir, compare, random_batch};
use timberline_kafka::messages::produce;
use timberline_kafka::{Request, frame};
use timberline_proto::v1::admin_service_client::AdminServiceClient;
use timberline_proto::v1::producer_service_client::ProducerServiceClient;
use timberline_proto::v1::{
    CreateTopicRequest, Hello, ProduceBatch, ProduceRequest, produce_request, produce_response,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use crate::broker::Broker;

const TOPIC: &str = "protocols";
const PARTITIONS: i32 = 4;
const BATCH_BYTES: usize = 256 << 10;
/// Maximum unacknowledged batches.
const IN_FLIGHT: usize = 32;
/// Number of distinct batches, which are sent repeatedly.
const BATCHES: u64 = 8;
const PRODUCE: i16 = 9;

/// The batches to send.
struct Load {
    batches: Vec<Bytes>,
    count: usize,
}

impl Load {
    fn batch(&self, number: usize) -> (i32, Bytes) {
        let batch = self.batches[number % self.batches.len()].clone();
        (number as i32 % PARTITIONS, batch)
    }

    fn rate(&self, started_at: Instant) -> f64 {
        let bytes = self.count * self.batches[0].len();
        bytes as f64 / MB / started_at.elapsed().as_secs_f64()
    }
}

pub(crate) fn protocols(mib: usize, rounds: usize) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let batches =
        (0..BATCHES).map(|seed| Ok(random_batch(BATCH_BYTES, 1024, seed)?.bytes().clone()));
    let load = Arc::new(Load {
        batches: batches.collect::<anyhow::Result<_>>()?,
        count: mib * (1 << 20) / BATCH_BYTES,
    });
    // Use a fresh broker for each run, because the first pass through the journal is slower.
    let with_broker = |send: &dyn Fn(&Broker, Bytes) -> anyhow::Result<f64>| {
        let directory = bench_dir()?;
        let broker = Broker::start(directory.path())?;
        let topic = runtime.block_on(create(&broker))?;
        send(&broker, topic)
    };
    compare(
        "produce the same batches",
        "MB/s",
        rounds,
        ("gRPC", || {
            with_broker(&|broker, topic| runtime.block_on(grpc(broker, topic, &load)))
        }),
        ("Kafka's protocol", || {
            with_broker(&|broker, _| runtime.block_on(kafka(broker, &load)))
        }),
    )?;
    Ok(())
}

async fn create(broker: &Broker) -> anyhow::Result<Bytes> {
    let mut admin = AdminServiceClient::connect(format!("http://{}", broker.grpc())).await?;
    let request = CreateTopicRequest {
        name: TOPIC.to_owned(),
        partitions: PARTITIONS,
        ..CreateTopicRequest::default()
    };
    let created = admin.create_topic(request).await?.into_inner();
    Ok(created.topic.context("a topic")?.topic_id)
}

async fn grpc(broker: &Broker, topic_id: Bytes, load: &Arc<Load>) -> anyhow::Result<f64> {
    let client = ProducerServiceClient::connect(format!("http://{}", broker.grpc())).await?;
    let (sender, receiver) = mpsc::channel(IN_FLIGHT);
    let hello = Hello {
        protocol_version: 1,
        ..Hello::default()
    };
    let request = |kind| ProduceRequest { kind: Some(kind) };
    sender
        .send(request(produce_request::Kind::Hello(hello)))
        .await?;
    let responses = client
        .max_encoding_message_size(usize::MAX)
        .produce(ReceiverStream::new(receiver))
        .await?;
    let mut responses = responses.into_inner();
    let permits = Arc::new(Semaphore::new(IN_FLIGHT));
    let started_at = Instant::now();
    let sending = {
        let (load, permits) = (Arc::clone(load), Arc::clone(&permits));
        tokio::spawn(async move {
            for number in 0..load.count {
                permits.acquire().await?.forget();
                let (partition, batch) = load.batch(number);
                let batch = ProduceBatch {
                    correlation_id: number as u64,
                    topic_id: topic_id.clone(),
                    partition,
                    batch,
                    transactional_id: String::new(),
                };
                sender
                    .send(request(produce_request::Kind::Batch(batch)))
                    .await?;
            }
            anyhow::Ok(())
        })
    };
    let mut acknowledged = 0;
    while acknowledged < load.count {
        let response = responses.message().await?.context("an answer")?;
        match response.kind {
            Some(produce_response::Kind::Ack(_)) => {
                acknowledged += 1;
                permits.add_permits(1);
            }
            Some(produce_response::Kind::Hello(_)) => {}
            other => anyhow::bail!("{other:?}"),
        }
    }
    let rate = load.rate(started_at);
    sending.await??;
    Ok(rate)
}

async fn kafka(broker: &Broker, load: &Arc<Load>) -> anyhow::Result<f64> {
    let stream = TcpStream::connect(broker.kafka()).await?;
    stream.set_nodelay(true)?;
    let (mut input, mut output) = stream.into_split();
    let permits = Arc::new(Semaphore::new(IN_FLIGHT));
    let started_at = Instant::now();
    let sending = {
        let (load, permits) = (Arc::clone(load), Arc::clone(&permits));
        tokio::spawn(async move {
            for number in 0..load.count {
                permits.acquire().await?.forget();
                let (index, batch) = load.batch(number);
                let partition = produce::PartitionProduceData {
                    index,
                    records: Some(batch),
                };
                let request = produce::Request {
                    acks: -1,
                    timeout_ms: 30_000,
                    topic_data: vec![produce::TopicProduceData {
                        name: TOPIC.to_owned(),
                        partition_data: vec![partition],
                        ..produce::TopicProduceData::default()
                    }],
                    ..produce::Request::default()
                };
                for piece in frame::request(&request, PRODUCE, number as i32, "bench") {
                    output.write_all(&piece).await?;
                }
            }
            anyhow::Ok(output)
        })
    };
    for _ in 0..load.count {
        let mut response = vec![0; input.read_u32().await? as usize];
        input.read_exact(&mut response).await?;
        let (_, response) = frame::read_response::<produce::Request>(response.into(), PRODUCE)?;
        let code = response.responses[0].partition_responses[0].error_code;
        ensure!(code == 0, "{} answers {code}", produce::Request::API.name);
        permits.add_permits(1);
    }
    let rate = load.rate(started_at);
    drop(sending.await??);
    Ok(rate)
}
