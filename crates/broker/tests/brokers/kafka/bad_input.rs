//! Invalid and oversized requests close the connection or get an error, without affecting other
//! clients.

use bytes::Bytes;
use timberline_broker::config::{BrokerConfig, ByteSize, Span};
use timberline_kafka::Code;
use timberline_kafka::messages::{fetch, heartbeat};
use timberline_record::{BatchBuilder, BatchOptions, Codec, Limits};
use timberline_test_cluster::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::client::{Client, from_offsets, read, to_partition};
use crate::e2e::support::{TEST_TIMEOUT, TestBroker, batch};

/// Sends these bytes and reads until the broker closes the connection.
async fn send_and_read_to_end(broker: &TestBroker, bytes: &[u8]) -> Vec<u8> {
    let address = broker.broker().kafka_addr().unwrap();
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut received = Vec::new();
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut received));
    // A connection reset also counts as closed.
    let _ = read.await.expect("the end comes in time");
    received
}

#[tokio::test]
async fn a_default_address_that_is_in_use_is_a_warning() {
    let default = BrokerConfig::default().listen.kafka;
    // If this fails, another program has the address, which has the same effect.
    let _occupant = std::net::TcpListener::bind(default.0.unwrap());
    let broker =
        TestBroker::with(|config| config.listen.kafka = BrokerConfig::default().listen.kafka).await;
    let request = timberline_proto::v1::ClusterInfoRequest::default();
    let info = format!("{:?}", broker.admin().cluster_info(request).await);
    assert!(info.contains("Kafka clients are not served"), "{info}");
}

#[tokio::test]
async fn other_protocols_get_an_error_or_are_disconnected() {
    let broker = TestBroker::start().await;
    let http = send_and_read_to_end(&broker, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let http = String::from_utf8(http).unwrap();
    assert!(http.starts_with("HTTP/1.1 400") && http.contains("Kafka"));
    let tls = send_and_read_to_end(&broker, &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]).await;
    assert_eq!(tls, [21, 3, 1, 0, 2, 2, 70]);
    for bytes in [
        // Invalid request lengths.
        &[0xff, 0xff, 0xff, 0xff][..],
        &[0, 0, 0, 0],
        &[0x7f, 0xff, 0xff, 0xff],
        // An unknown API key, and an unknown version.
        &[0, 0, 0, 10, 0x30, 0, 0, 0, 0, 0, 0, 1, 0, 0],
        &[0, 0, 0, 10, 0, 12, 0, 77, 0, 0, 0, 1, 0, 0],
        // A truncated heartbeat that declares a 32,767-byte group ID.
        &[0, 0, 0, 12, 0, 12, 0, 0, 0, 0, 0, 1, 0, 0, 0x7f, 0xff],
        // A Metadata request that declares two billion topics.
        &[
            0, 0, 0, 14, 0, 3, 0, 1, 0, 0, 0, 1, 0, 0, 0x7f, 0xff, 0xff, 0xff,
        ],
    ] {
        assert_eq!(send_and_read_to_end(&broker, bytes).await, b"", "{bytes:?}");
    }
}

#[tokio::test]
async fn a_client_that_stalls_mid_request_is_disconnected() {
    let broker = TestBroker::with(|config| config.kafka.stall_timeout = Span(200)).await;
    assert_eq!(send_and_read_to_end(&broker, &[0, 0]).await, b"");
    assert_eq!(
        send_and_read_to_end(&broker, &[0, 0, 1, 0, 0, 3]).await,
        b""
    );
}

#[tokio::test]
async fn large_requests_wait_for_each_other_and_small_ones_do_not() {
    let broker = TestBroker::with(|config| {
        config.kafka.receive_bytes = ByteSize(1 << 20);
        config.kafka.request_bytes_max = ByteSize(1 << 20);
    });
    let broker = broker.await;
    broker.topic("t", 1, &[]).await;
    let address = broker.broker().kafka_addr().unwrap();
    // This client reserves the whole receive budget and sends no body.
    let mut slow = TcpStream::connect(address).await.unwrap();
    slow.write_all(&(1u32 << 20).to_be_bytes()).await.unwrap();
    let mut small = Client::connect(address).await;
    assert_eq!(small.put("t", batch(&["a"], None)).await, (0, 0));
    let mut large = Client::connect(address).await;
    let value = "x".repeat(200_000);
    let request = to_partition("t", batch(&[&value], None), -1);
    large.send(&request, 9).await;
    drop(slow);
    let response = large.receive::<timberline_kafka::messages::produce::Request>();
    let response = response.await;
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
}

#[tokio::test]
async fn malformed_batches_are_rejected_individually() {
    let broker = TestBroker::with(|config| {
        config.limits.decompressed_bytes_max = ByteSize(1 << 20);
    });
    let broker = broker.await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let good = batch(&["a"], None);
    let mut flipped = good.to_vec();
    *flipped.last_mut().unwrap() ^= 1;
    let mut old = good.to_vec();
    old[16] = 1;
    let two = [&good[..], &good[..]].concat();
    let mut bomb = BatchBuilder::with_options(BatchOptions {
        codec: Codec::Zstd,
        limits: Limits {
            max_batch_bytes: 10 << 20,
            ..Limits::default()
        },
        ..BatchOptions::default()
    });
    let zeros = vec![0; 900_000];
    for _ in 0..2 {
        bomb.append(1, None, Some(&zeros), &[]).unwrap();
    }
    let bomb = bomb.build(None).unwrap().into_bytes();
    assert!(bomb.len() < 10_000);
    for (description, bad) in [
        ("flipped", Bytes::from(flipped)),
        ("old", Bytes::from(old)),
        ("two", Bytes::from(two)),
        ("bomb", bomb),
        ("empty", Bytes::new()),
        ("short", good.slice(..20)),
    ] {
        let (code, offset) = kafka.put("t", bad).await;
        assert!(code > 0 && offset == -1, "{description}: {code}");
    }
    assert_eq!(kafka.put("t", good).await, (0, 0));
    let wrong = kafka
        .call(&to_partition("t", batch(&["a"], None), 5), 9)
        .await;
    let code = wrong.responses[0].partition_responses[0].error_code;
    assert_eq!(code, Code::InvalidRequiredAcks.number());
}

#[tokio::test]
async fn partitions_over_the_limit_are_rejected_individually() {
    let broker = TestBroker::with(|config| config.limits.fetch_assignments_max = 10).await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.put("t", batch(&["a"], None)).await;
    let many: Vec<(i32, i64)> = (0..1_000).map(|number| (number, 0)).collect();
    let response = read(&kafka.call(&from_offsets("t", &many), 12).await);
    assert_eq!(response[0], (0, 0, vec!["a".to_owned()]));
    assert_eq!(response.len(), 1_000);
    assert!(response[1..].iter().all(|(_, code, _)| *code > 0));
    // An array may have at most a million elements.
    let mut request = from_offsets("t", &[]);
    request.topics[0].partitions = vec![fetch::FetchPartition::default(); 1_000_001];
    kafka.send(&request, 12).await;
    assert_eq!(kafka.frame().await, None);
    let mut other = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let response = other.call(&heartbeat::Request::default(), 4).await;
    assert_eq!(response.error_code, Code::InvalidGroupId.number());
}

#[tokio::test]
async fn a_listener_at_its_limit_gives_a_warning() {
    let broker = TestBroker::with(|config| {
        config.listen.kafka = timberline_broker::config::Maybe("127.0.0.1:0".parse().ok());
        config.listen.kafka_connections_max = 1;
    })
    .await;
    let warnings = async || {
        let (_, text) = broker.http("/metrics").await;
        let count = text
            .lines()
            .find_map(|line| line.strip_prefix("timberline_warnings "));
        count.unwrap().parse::<u32>().unwrap()
    };
    let before = warnings().await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    kafka.topic("t").await;
    until("the warning", async || {
        (warnings().await > before).then_some(())
    })
    .await;
    drop(kafka);
    until("its end", async || {
        (warnings().await <= before).then_some(())
    })
    .await;
}
