//! Measures delayed delivery and the HTTP API on three brokers, with the `timberline` on the path.
//!
//! `delays [SECONDS]` spreads the delivery times over that period, by default 600.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use serde_json::json;
use timberline_benches::{MB, bench_dir, compare, now_ms, print_line};
use timberline_client::{Client, ClientOptions, NewTopic, ProducerOptions, ProducerRecord};
use timberline_proto::v1::{self, consumer_service_client::ConsumerServiceClient};
use timberline_workload::{BrokerAddresses, Cluster, ClusterOptions, Latencies};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const WAITING: usize = 1_000_000;
const LOAD_TIME: Duration = Duration::from_secs(15);
const OBSERVED: Duration = Duration::from_secs(30);
const SAMPLE: Duration = Duration::from_secs(3);
const CONNECTIONS: usize = 4;
const BATCH_RECORDS: usize = 100;
const VALUE_BYTES: usize = 1024;

async fn leader_of(client: &Client, topic: &str) -> Result<usize> {
    let leader = client
        .admin()
        .describe_topic(topic)
        .await?
        .topic()
        .partitions[0]
        .leader_id;
    Ok(leader.context("there is no leader")? as usize)
}

fn memory_mib(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    Ok(line
        .context("RssAnon is missing")?
        .trim_end_matches("kB")
        .trim()
        .parse::<f64>()?
        / 1024.0)
}

async fn lateness(
    client: &Client,
    cluster: &mut Cluster,
    grpc: &[SocketAddr],
    spread: Duration,
) -> Result<()> {
    client.admin().create_topic(NewTopic::new("t", 1)).await?;
    let source = client.admin().enable_delays("t", None).await?.name;
    let pid = cluster
        .process(leader_of(client, &source).await? as i32)?
        .pid();
    let (before, first) = (memory_mib(pid)?, SystemTime::now() + LOAD_TIME);
    let (producer, mut rng) = (
        client.producer(ProducerOptions::default()).await?,
        SmallRng::seed_from_u64(1),
    );
    for _ in 0..WAITING {
        let record = ProducerRecord::value("t", &[b'x'; 100][..]);
        drop(
            producer
                .send_at(record, first + spread.mul_f64(rng.random()))
                .await?,
        );
    }
    producer.close().await?;
    ensure!(
        SystemTime::now() < first,
        "the records took too long to write"
    );
    let mut reader = ConsumerServiceClient::connect(format!(
        "http://{}",
        grpc[leader_of(client, "t").await? - 1]
    ))
    .await?;
    let topic = Some(v1::TopicRef {
        r#ref: Some(v1::topic_ref::Ref::Name("t".to_owned())),
    });
    let mut request = v1::FetchOnceRequest {
        topic,
        max_wait_ms: 1_000,
        max_records: 100_000,
        ..Default::default()
    };
    let (mut latencies, mut peak) = (Latencies::default(), before);
    while SystemTime::now() < first + OBSERVED {
        let (page, now) = (
            reader.fetch_once(request.clone()).await?.into_inner(),
            now_ms(),
        );
        for record in &page.records {
            let due: i64 =
                str::from_utf8(record.headers[0].value.as_deref().unwrap_or_default())?.parse()?;
            latencies.add(Duration::from_millis(
                (now - due).try_into().context("a record is early")?,
            ));
        }
        (request.offset, peak) = (page.next_offset, peak.max(memory_mib(pid)?));
    }
    print_line(&format!(
        "lateness of {} records: {:?}\npeak growth of the leader's memory: {:.1} MiB",
        latencies.count(),
        latencies.summary(),
        peak - before
    ));
    client.admin().delete_topic(&source, false).await?;
    Ok(())
}

/// Sends one batch at a time, and returns the MB per second.
async fn rate(mut send: impl AsyncFnMut() -> Result<()>) -> Result<f64> {
    let (began, mut bytes) = (Instant::now(), 0);
    while began.elapsed() < SAMPLE {
        send().await?;
        bytes += BATCH_RECORDS * VALUE_BYTES;
    }
    Ok(bytes as f64 / MB / began.elapsed().as_secs_f64())
}

async fn over_grpc(client: &Client) -> Result<f64> {
    let options = ProducerOptions::default().linger(Duration::from_secs(1));
    let (producer, value) = (
        client.producer(options).await?,
        Bytes::from(vec![b'x'; VALUE_BYTES]),
    );
    rate(async || {
        for _ in 0..BATCH_RECORDS {
            drop(
                producer
                    .send(ProducerRecord::value("t", value.clone()))
                    .await?,
            );
        }
        Ok(producer.flush().await?)
    })
    .await
}

async fn over_http(address: SocketAddr) -> Result<f64> {
    let value = "eHh4".repeat(VALUE_BYTES / 3) + "eA==";
    let body = json!({"records": vec![json!({"value": value}); BATCH_RECORDS]}).to_string();
    let request = format!(
        "POST /topics/t HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/vnd.kafka.binary.v2+json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    stream.get_ref().set_nodelay(true)?;
    rate(async || {
        stream.write_all(request.as_bytes()).await?;
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        stream
            .read_exact(&mut vec![
                0;
                length.context("the length is missing")?.parse()?
            ])
            .await?;
        Ok(())
    })
    .await
}

fn main() -> Result<()> {
    let spread = Duration::from_secs(
        std::env::args()
            .nth(1)
            .map_or(Ok(600), |text| text.parse())?,
    );
    let (dir, runtime) = (bench_dir()?, tokio::runtime::Runtime::new()?);
    let (options, addresses) = (
        ClusterOptions::new("timberline", dir.path(), 3),
        BrokerAddresses::free_for(6)?,
    );
    let mut specs = options.plan_at(&addresses[..3]);
    let ports = Vec::from_iter(addresses.iter().map(|at| at.grpc));
    let (grpc, http) = ports.split_at(3);
    for (spec, address) in specs.iter_mut().zip(http) {
        spec.flags
            .push(format!("--set=kafka.rest_listen={address}"));
    }
    let mut cluster = Cluster::start_all(&options.program, specs)?;
    runtime.block_on(cluster.wait_ready(OBSERVED))?;
    let client = runtime.block_on(Client::connect(
        ClientOptions::default().bootstrap(grpc.iter().map(SocketAddr::to_string)),
    ))?;
    runtime.block_on(lateness(&client, &mut cluster, grpc, spread))?;

    let address = http[runtime.block_on(leader_of(&client, "t"))? - 1];
    let total = |rates: Vec<f64>| rates.iter().sum();
    let grpc = || {
        runtime
            .block_on(try_join_all((0..CONNECTIONS).map(|_| over_grpc(&client))))
            .map(total)
    };
    let http = || {
        runtime
            .block_on(try_join_all((0..CONNECTIONS).map(|_| over_http(address))))
            .map(total)
    };
    grpc().and(http())?;
    compare(
        "batches of 100 records",
        "MB/s",
        2,
        ("gRPC", grpc),
        ("HTTP", http),
    )
    .map(drop)
}
