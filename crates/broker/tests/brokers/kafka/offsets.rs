//! ListOffsets and DeleteRecords. The expected results are those of Kafka 4.3.1.

use timberline_kafka::Code;
use timberline_kafka::messages::{delete_records, list_offsets};
use timberline_test_support::until;

use super::client::Client;
use super::transactions::start;

const MAX_TIMESTAMP: i64 = -3;

/// The error code and offset for each of a topic's first `partitions` partitions.
async fn list(
    kafka: &mut Client,
    (topic, partitions): (&str, i32),
    timestamp: i64,
    isolation_level: i8,
) -> Vec<(i16, i64)> {
    let partitions = (0..partitions).map(|partition_index| list_offsets::ListOffsetsPartition {
        partition_index,
        timestamp,
        ..Default::default()
    });
    let request = list_offsets::Request {
        isolation_level,
        topics: vec![list_offsets::ListOffsetsTopic {
            name: topic.to_owned(),
            partitions: partitions.collect(),
        }],
        ..list_offsets::Request::default()
    };
    let response = kafka.call(&request, 7).await;
    let results = response.topics[0].partitions.iter();
    results
        .map(|result| (result.error_code, result.offset))
        .collect()
}

#[tokio::test]
async fn lookups_by_time_respect_the_isolation_level() {
    let (_broker, mut kafka) = start().await;
    let producer = kafka.begin_producer().await;
    assert_eq!(kafka.add(producer, 0).await, 0);
    assert_eq!(kafka.write(producer, 0).await, 0);
    for timestamp in [1, MAX_TIMESTAMP] {
        assert_eq!(list(&mut kafka, ("t", 1), timestamp, 0).await, [(0, 0)]);
        assert_eq!(list(&mut kafka, ("t", 1), timestamp, 1).await, [(0, -1)]);
    }
    assert_eq!(kafka.end(producer, true).await, 0);
    assert_eq!(list(&mut kafka, ("t", 1), 1, 1).await, [(0, 0)]);
}

#[tokio::test]
async fn one_request_looks_up_a_time_in_many_partitions() {
    let (broker, mut kafka) = start().await;
    broker.topic("wide", 1001, &[]).await;
    let is_new = |(code, _): &(i16, i64)| *code == Code::OffsetNotAvailable.number();
    let results = until("every new leader has committed an entry", async || {
        let results = list(&mut kafka, ("wide", 1001), 1, 1).await;
        (!results.iter().any(is_new)).then_some(results)
    });
    assert_eq!(results.await, [(0, -1); 1001]);
}

#[tokio::test]
async fn delete_records_needs_the_delete_policy() {
    let (broker, mut kafka) = start().await;
    for (topic, policy, code) in [
        ("a", "compact", Code::PolicyViolation),
        ("b", "compact,delete", Code::None),
    ] {
        broker.topic(topic, 1, &[("cleanup.policy", policy)]).await;
        let mut builder = timberline_record::BatchBuilder::with_options(Default::default());
        builder.append(1000, Some(b"k"), Some(b"v"), &[]).unwrap();
        assert_eq!(
            kafka
                .put(topic, builder.build(None).unwrap().into_bytes())
                .await,
            (0, 0)
        );
        let request = delete_records::Request {
            topics: vec![delete_records::DeleteRecordsTopic {
                name: topic.to_owned(),
                partitions: vec![delete_records::DeleteRecordsPartition {
                    partition_index: 0,
                    offset: -1,
                }],
            }],
            timeout_ms: 10_000,
        };
        let response = kafka.call(&request, 2).await;
        assert_eq!(response.topics[0].partitions[0].error_code, code.number());
        assert_eq!(
            broker.offsets(topic).await,
            (i64::from(code == Code::None), 1)
        );
    }
}
