//! Requests on both sides of a limit.

use timberline_proto::v1::*;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tonic::codec::CompressionEncoding;

use crate::e2e::support::*;

fn write(records: Vec<ProduceRecord>) -> ProduceOnceRequest {
    ProduceOnceRequest {
        topic: Some(by_name("t")),
        records,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_record_has_as_many_headers_as_fit_from_feature_level_22() {
    let record = ProduceRecord {
        headers: vec![RecordHeader::default(); 50_000],
        ..Default::default()
    };
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    broker
        .producer()
        .produce_once(write(vec![record.clone()]))
        .await
        .unwrap();
    let read = FetchOnceRequest {
        topic: Some(by_name("t")),
        ..Default::default()
    };
    let read = broker
        .consumer()
        .fetch_once(read)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(read.records[0].headers, record.headers);

    let older = TestBroker::with(|config| config.cluster.bootstrap_level = 21).await;
    older.topic("t", 1, &[]).await;
    let refused = older.producer().produce_once(write(vec![record])).await;
    assert!(format!("{refused:?}").contains("4096"), "{refused:?}");
    assert_eq!(older.offsets("t").await, (0, 0));
}

#[tokio::test]
async fn compressed_calls_are_served_up_to_the_size_limit() {
    let broker = TestBroker::start().await;
    let topic = broker.topic("t", 1, &[]).await;
    let sized = |bytes| {
        write(vec![ProduceRecord {
            value: Some(vec![0; bytes].into()),
            ..Default::default()
        }])
    };
    for encoding in [CompressionEncoding::Gzip, CompressionEncoding::Deflate] {
        let mut producer = broker.producer().send_compressed(encoding);
        producer.produce_once(sized(1000)).await.unwrap();
        let status = producer.produce_once(sized(17 << 20)).await.unwrap_err();
        assert_eq!(reason(&status), "MESSAGE_TOO_LARGE", "{status}");
        let mut stream = Producing::open(producer).await;
        stream.put(&topic, batch(&["a"], None)).await.ack();
    }
    assert_eq!(broker.offsets("t").await, (0, 4));
}

#[tokio::test]
async fn items_are_counted_before_they_are_decoded() {
    let broker = TestBroker::start().await;
    broker.topic("t", 1, &[]).await;
    let request = write(vec![ProduceRecord::default(); 200_001]);
    let status = broker.producer().produce_once(request).await.unwrap_err();
    assert_eq!(reason(&status), "MESSAGE_TOO_LARGE");
    assert!(status.message().contains("200000 items"), "{status}");
}

#[tokio::test]
async fn a_probe_replaces_the_connection_that_has_been_idle_longest() {
    let broker = TestBroker::with(|config| config.listen.http_connections_max = 2).await;
    let connect = async || {
        TcpStream::connect(broker.broker().http_addr())
            .await
            .unwrap()
    };
    let (mut oldest, newer) = (connect().await, connect().await);
    assert_eq!(broker.http("/livez").await.0, 200);
    assert_eq!(oldest.read(&mut [0]).await.unwrap_or(0), 0);
    // A timeout would have closed both.
    let still_open = newer.try_read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(still_open, Err(std::io::ErrorKind::WouldBlock));
}
