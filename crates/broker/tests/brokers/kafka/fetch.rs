//! Fetch responses at their size limits, under quotas, and on logs with gaps.

use bytes::Bytes;
use timberline_kafka::messages::{alter_client_quotas, fetch};
use timberline_proto::v1::AppendCopyRequest;
use timberline_proto::v1::copy_service_client::CopyServiceClient;
use timberline_record::{Batch, BatchBuilder, BatchOptions};

use super::client::{Client, from_offsets, read, to_partition};
use super::transactions::start;
use crate::e2e::support::{batch, by_name};

async fn write(kafka: &mut Client, partition: i32, value: &str) {
    let mut request = to_partition("t", batch(&[value], None), -1);
    request.topic_data[0].partition_data[0].index = partition;
    let response = kafka.call(&request, 9).await;
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
}

/// A read_committed fetch session.
#[derive(Default)]
struct FetchSession {
    id: i32,
    epoch: i32,
}

impl FetchSession {
    async fn fetch(
        &mut self,
        kafka: &mut Client,
        max_bytes: i32,
        offsets: &[(i32, i64)],
    ) -> fetch::Response {
        let request = fetch::Request {
            session_id: self.id,
            session_epoch: self.epoch,
            isolation_level: 1,
            max_bytes,
            ..from_offsets("t", offsets)
        };
        let response = kafka.call(&request, 12).await;
        (self.id, self.epoch) = (response.session_id, self.epoch + 1);
        response
    }
}

fn values(response: &fetch::Response) -> Vec<String> {
    read(response)
        .into_iter()
        .flat_map(|(_, _, values)| values)
        .collect()
}

#[tokio::test]
async fn an_aborted_transaction_that_did_not_fit_is_listed_once() {
    let (_broker, mut kafka) = start().await;
    let producer = kafka.begin_producer().await;
    assert_eq!(kafka.add(producer, 0).await, 0);
    assert_eq!(kafka.write(producer, 0).await, 0);
    assert_eq!(kafka.end(producer, false).await, 0);
    write(&mut kafka, 1, "a").await;
    let mut session = FetchSession::default();
    session.fetch(&mut kafka, 100, &[(1, 1), (0, 2)]).await;
    // The client seeks back in both partitions, and only the first partition's data fits in the
    // response.
    let full = session.fetch(&mut kafka, 100, &[(1, 0), (0, 0)]).await;
    assert_eq!(values(&full), ["a"]);
    let listed = |response: &fetch::Response| -> Vec<i64> {
        let partitions = response.responses[0].partitions.iter();
        let aborted = partitions.flat_map(|data| data.aborted_transactions.iter().flatten());
        aborted.map(|aborted| aborted.first_offset).collect()
    };
    assert!(listed(&full).is_empty());
    assert_eq!(
        listed(&session.fetch(&mut kafka, 1000, &[(1, 1)]).await),
        [0]
    );
}

#[tokio::test]
async fn a_backlog_in_one_partition_does_not_starve_another() {
    for written_later in [false, true] {
        let (_broker, mut kafka) = start().await;
        for _ in 0..5 {
            write(&mut kafka, 0, "backlog").await;
        }
        let mut session = FetchSession::default();
        if written_later {
            session.fetch(&mut kafka, 1, &[(1, 0), (0, 0)]).await;
            write(&mut kafka, 1, "other").await;
        } else {
            write(&mut kafka, 1, "other").await;
            session.fetch(&mut kafka, 1, &[(0, 0), (1, 0)]).await;
        }
        let mut offset = 1;
        while values(&session.fetch(&mut kafka, 1, &[(0, offset)]).await) != ["other"] {
            offset += 1;
            assert!(offset < 5, "written later: {written_later}");
        }
    }
}

/// The requests would outlast the test's timeout if they waited for `max_wait_ms`.
#[tokio::test]
async fn a_fetch_completes_as_soon_as_min_bytes_are_available() {
    let (broker, mut kafka) = start().await;
    let mut writer = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let mut request = fetch::Request {
        min_bytes: 100,
        max_wait_ms: 60_000,
        ..from_offsets("t", &[(0, 0)])
    };
    write(&mut writer, 0, "a").await;
    kafka.send(&request, 12).await;
    write(&mut writer, 0, "b").await;
    assert_eq!(values(&kafka.receive::<fetch::Request>().await), ["a", "b"]);
    // The second batch counts towards `min_bytes` although it does not fit in the response.
    request.max_bytes = 100;
    assert_eq!(values(&kafka.call(&request, 12).await), ["a"]);
}

#[tokio::test]
async fn a_quota_limits_the_response_and_holds_across_connections() {
    let (broker, mut kafka) = start().await;
    for partition in [0, 0, 1] {
        write(&mut kafka, partition, &"x".repeat(100_000)).await;
    }
    let quota = alter_client_quotas::Request {
        entries: vec![alter_client_quotas::EntryData {
            entity: vec![alter_client_quotas::EntityData {
                entity_type: "client-id".to_owned(),
                entity_name: Some("a-test".to_owned()),
            }],
            ops: vec![alter_client_quotas::OpData {
                key: "consumer_byte_rate".to_owned(),
                value: 1000.0,
                remove: false,
            }],
        }],
        validate_only: false,
    };
    assert_eq!(kafka.call(&quota, 1).await.entries[0].error_code, 0);
    for records in [1, 0] {
        let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
        let response = kafka.call(&from_offsets("t", &[(0, 0), (1, 0)]), 12).await;
        assert_eq!(values(&response).len(), records);
        assert!(response.throttle_time_ms > 0);
    }
}

/// A batch that covers `offsets` offsets and has a record at the first one.
fn sparse(base_offset: i64, offsets: i32) -> Bytes {
    let mut builder = BatchBuilder::with_options(BatchOptions::default());
    builder.append(1000, None, Some(b"v"), &[]).unwrap();
    builder.cover(offsets);
    let batch = builder.build(None).unwrap();
    let header = batch.header().stamped(base_offset, 0);
    batch.with_header(header).unwrap().into_bytes()
}

/// The kind and offset range of each batch in a response.
fn shape(response: &fetch::Response) -> String {
    let records = response.responses[0].partitions[0].records.as_ref();
    let mut bytes = Bytes::from(records.unwrap().0.concat());
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let batch = Batch::split_first(&mut bytes).unwrap();
        batch.verify_crc().unwrap();
        let header = batch.header();
        let kind = match header.record_count {
            0 => "empty",
            _ if header.is_control() => "control",
            _ => "data",
        };
        batches.push(format!(
            "{kind} {}-{}",
            header.base_offset,
            header.last_offset()
        ));
    }
    batches.join(", ")
}

#[tokio::test]
async fn gaps_are_skipped_and_the_log_ends_in_a_record_or_a_marker() {
    let (broker, mut kafka) = start().await;
    let empty = |offset| Batch::empty(offset, 0, 0).into_bytes();
    let logs = [
        vec![sparse(0, 2), empty(2), empty(3), sparse(4, 3)],
        (0..300).map(empty).collect(),
    ];
    for (partition, batches) in (0..).zip(logs) {
        let topic = Some(by_name("t"));
        let request = AppendCopyRequest {
            topic,
            partition,
            batches,
        };
        let mut copy = CopyServiceClient::new(broker.channel.clone());
        copy.append_copy(request).await.unwrap();
    }
    for (from, max_bytes, version, expected) in [
        ((0, 0), 1000, 11, "data 0-1, data 4-4"),
        ((0, 1), 1, 11, "data 4-4"),
        ((0, 5), 1, 11, "control 6-6"),
        ((0, 5), 1, 10, "control 4-6"),
        ((0, 7), 1, 11, ""),
        ((1, 0), 1000, 11, "control 299-299"),
        ((1, 0), 1, 11, "control 255-255"),
        ((1, 0), 1000, 10, "empty 0-0"),
        ((1, 1), 1000, 10, "control 0-299"),
    ] {
        let request = fetch::Request {
            max_bytes,
            ..from_offsets("t", &[from])
        };
        let response = kafka.call(&request, version).await;
        assert_eq!(shape(&response), expected, "{from:?}, v{version}");
    }
}
