//! Share fetches. `tests/kafka/compare` compares the share APIs with Kafka.

use timberline_client::v1::Quota;
use timberline_client::{Admin, ClientOptions, ConfigChange};
use timberline_kafka::Code;
use timberline_kafka::messages::share_acknowledge::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch,
};
use timberline_kafka::messages::{share_fetch, share_group_heartbeat};
use timberline_test_cluster::until;
use uuid::Uuid;

use super::client::Client;
use crate::e2e::support::{TEST_TIMEOUT, TestBroker, batch};

const ACCEPT: i8 = 1;

/// A member of the group `q`, with a share session for partition 0 of `t`.
struct Worker {
    broker: TestBroker,
    admin: Admin,
    kafka: Client,
    topic_id: Uuid,
    epoch: i32,
}

impl Worker {
    async fn start(settings: &[(&str, &str)]) -> Worker {
        let broker = TestBroker::start().await;
        broker.topic("t", 1, &[]).await;
        let options = ClientOptions::default().bootstrap([broker.broker().grpc_addr().to_string()]);
        let admin = timberline_client::Client::connect(options)
            .await
            .unwrap()
            .admin();
        let all = settings
            .iter()
            .chain(&[("share.auto.offset.reset", "earliest")]);
        let changes = Vec::from_iter(all.map(|(key, value)| ConfigChange::set(*key, *value)));
        admin.alter_queue_config("q", &changes).await.unwrap();
        let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
        let join = share_group_heartbeat::Request {
            group_id: "q".to_owned(),
            member_id: "m".to_owned(),
            subscribed_topic_names: Some(vec!["t".to_owned()]),
            ..Default::default()
        };
        let joins = async || (kafka.call(&join, 1).await.error_code == 0).then_some(());
        until("the member joins", joins).await;
        Worker {
            topic_id: kafka.topic("t").await.topic_id,
            broker,
            admin,
            kafka,
            epoch: 0,
        }
    }

    /// Accepts an offset, if given, and fetches with the longest wait.
    async fn fetch(
        &mut self,
        partition_index: i32,
        accepted: Option<i64>,
    ) -> share_fetch::Response {
        let batches = accepted.map(|offset| AcknowledgementBatch {
            first_offset: offset,
            last_offset: offset,
            acknowledge_types: vec![ACCEPT],
        });
        let request = share_fetch::Request {
            group_id: Some("q".to_owned()),
            member_id: Some("m".to_owned()),
            share_session_epoch: self.epoch,
            max_wait_ms: i32::MAX,
            max_records: 100,
            topics: vec![AcknowledgeTopic {
                topic_id: self.topic_id,
                partitions: vec![AcknowledgePartition {
                    partition_index,
                    acknowledgement_batches: Vec::from_iter(batches),
                }],
            }],
            ..Default::default()
        };
        self.epoch += 1;
        let response = tokio::time::timeout(TEST_TIMEOUT / 2, self.kafka.call(&request, 2));
        response.await.unwrap()
    }
}

fn acquired(response: &share_fetch::Response) -> Vec<i64> {
    let ranges = response.responses[0].partitions[0].acquired_records.iter();
    ranges
        .flat_map(|range| range.first_offset..=range.last_offset)
        .collect()
}

#[tokio::test]
async fn errors_without_a_leader_hint_send_minus_one() {
    let mut worker = Worker::start(&[]).await;
    let response = worker.fetch(7, None).await;
    let partition = &response.responses[0].partitions[0];
    assert_eq!(partition.error_code, Code::UnknownTopicOrPartition.number());
    let leader = &partition.current_leader;
    assert_eq!((leader.leader_id, leader.leader_epoch), (-1, -1));
}

/// Clients send an acknowledgement only after their outstanding fetch has returned.
#[tokio::test]
async fn a_long_poll_does_not_throttle_a_key() {
    let mut worker = Worker::start(&[("share.ordering", "key")]).await;
    let mut builder = timberline_record::BatchBuilder::with_options(Default::default());
    for _ in 0..20 {
        builder
            .append(1, Some(b"key"), Some(b"value"), &[])
            .unwrap();
    }
    let records = builder.build(None).unwrap().into_bytes();
    assert_eq!(worker.kafka.put("t", records).await, (0, 0));
    assert_eq!(acquired(&worker.fetch(0, None).await), [0]);
    for offset in 1..20 {
        assert_eq!(acquired(&worker.fetch(0, None).await), [0; 0]);
        assert_eq!(acquired(&worker.fetch(0, Some(offset - 1)).await), [offset]);
    }
}

#[tokio::test]
async fn a_throttled_worker_gets_no_records_but_can_acknowledge() {
    let mut worker = Worker::start(&[]).await;
    let quota = Quota {
        user: Some("*".to_owned()),
        consume_bytes: Some(1_000),
        ..Quota::default()
    };
    worker.admin.set_quota(&quota).await.unwrap();
    let large = "x".repeat(100_000);
    for _ in 0..2 {
        assert_eq!(worker.kafka.put("t", batch(&[&large], None)).await.0, 0);
    }
    let first = worker.fetch(0, None).await;
    assert_eq!(acquired(&first), [0]);
    assert!(first.throttle_time_ms > 0);
    let second = worker.fetch(0, Some(0)).await;
    assert_eq!(acquired(&second), [0; 0]);
    assert_eq!(second.responses[0].partitions[0].acknowledge_error_code, 0);
    assert_eq!(worker.broker.offsets("t").await, (0, 2));
    let queue = worker.admin.describe_queue("q").await.unwrap();
    assert_eq!(queue.partitions[0].lag, Some(1));
}
