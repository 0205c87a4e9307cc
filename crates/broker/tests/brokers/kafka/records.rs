//! Tests of producing and consuming, including between the Kafka protocol and gRPC.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    api_versions, fetch, init_producer_id, list_offsets, metadata, offset_for_leader_epoch, produce,
};
use timberline_proto::v1::FetchOnceRequest;
use timberline_record::{BatchBuilder, Codec, TimestampType};

use super::client::{Client, from_offsets, read, to_partition};
use crate::e2e::support::{TestBroker, batch, by_name};

async fn start() -> (TestBroker, Client) {
    let broker = TestBroker::start().await;
    let address = broker.broker().kafka_addr().unwrap();
    let client = Client::connect(address).await;
    (broker, client)
}

#[tokio::test]
async fn records_are_readable_across_protocols() {
    let (broker, mut kafka) = start().await;
    let id = broker.topic("t", 1, &[]).await;
    assert_eq!(kafka.put("t", batch(&["a", "b"], None)).await, (0, 0));
    broker
        .produce()
        .await
        .put(&id, batch(&["c"], None))
        .await
        .ack();
    let once = FetchOnceRequest {
        topic: Some(by_name("t")),
        ..FetchOnceRequest::default()
    };
    let found = broker
        .consumer()
        .fetch_once(once)
        .await
        .unwrap()
        .into_inner();
    let values = found
        .records
        .iter()
        .map(|entry| entry.value.clone().unwrap());
    assert_eq!(values.collect::<Vec<_>>(), ["a", "b", "c"]);
    let abc = || vec![(0, 0, ["a", "b", "c"].map(str::to_owned).to_vec())];
    for version in [4, 11, 12] {
        let response = kafka.call(&from_offsets("t", &[(0, 0)]), version).await;
        assert_eq!(read(&response), abc(), "{version}");
    }
    // Fetching by topic ID from the middle of a batch returns the whole batch, as in Kafka.
    let mut by_id = from_offsets("", &[(0, 1)]);
    by_id.topics[0].topic_id = uuid::Uuid::from_slice(&id).unwrap();
    assert_eq!(read(&kafka.call(&by_id, 16).await), abc());
    by_id.topics[0].topic_id = uuid::Uuid::new_v4();
    let unknown = Code::UnknownTopicId.number();
    assert_eq!(read(&kafka.call(&by_id, 16).await)[0].1, unknown);
}

#[tokio::test]
async fn pipelined_batches_are_written_once_and_in_order() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 1, &[]).await;
    for sequence in 0..20 {
        let batch = batch(&[&sequence.to_string()], Some((7, 0, sequence)));
        kafka.send(&to_partition("t", batch, -1), 9).await;
    }
    for offset in 0..20 {
        let response = kafka.receive::<produce::Request>().await;
        let response = &response.responses[0].partition_responses[0];
        assert_eq!((response.error_code, response.base_offset), (0, offset));
    }
    // Resend a batch as if its response was lost, then send one with a sequence gap.
    let again = batch(&["19"], Some((7, 0, 19)));
    assert_eq!(kafka.put("t", again).await, (0, 19));
    let gap = batch(&["25"], Some((7, 0, 25)));
    let out_of_order = Code::OutOfOrderSequenceNumber.number();
    assert_eq!(kafka.put("t", gap).await.0, out_of_order);
    // With acks=0 there is no response, and an error closes the connection.
    kafka
        .send_one_way(&to_partition("t", batch(&["x"], None), 0), 9)
        .await;
    assert_eq!(kafka.put("t", batch(&["y"], None)).await.0, 0);
}

/// Idle producers expire, and a deleted topic may be recreated.
#[tokio::test]
async fn an_unknown_producer_can_continue_its_sequence() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 1, &[]).await;
    for (sequence, offset) in [(70, 0), (71, 1), (70, 0)] {
        let batch = batch(&["a"], Some((7, 0, sequence)));
        assert_eq!(kafka.put("t", batch).await, (0, offset), "{sequence}");
    }
}

/// Some clients send producer ID 0 when they have none.
#[tokio::test]
async fn producer_gets_a_new_id_regardless_of_its_previous_id() {
    let (_broker, mut kafka) = start().await;
    let mut ids = std::collections::HashSet::new();
    for previous_id in [-1, 0, 0, 77] {
        let requested = init_producer_id::Request {
            producer_id: previous_id,
            ..init_producer_id::Request::default()
        };
        let response = kafka.call(&requested, 5).await;
        assert_eq!(
            (response.error_code, response.producer_epoch),
            (0, 0),
            "{previous_id}"
        );
        assert!(response.producer_id > 0 && ids.insert(response.producer_id));
    }
}

#[tokio::test]
async fn a_fetch_session_lists_only_changed_partitions() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 3, &[]).await;
    kafka.put("t", batch(&["a"], None)).await;
    let mut all = from_offsets("t", &[(0, 0), (1, 0), (2, 0)]);
    all.session_epoch = 0;
    let response = kafka.call(&all, 12).await;
    assert_eq!(read(&response).len(), 3, "the first answer has all of them");
    let id = response.session_id;
    assert!(id != 0);
    let next = |epoch, offsets: &[(i32, i64)]| fetch::Request {
        session_id: id,
        session_epoch: epoch,
        ..from_offsets("t", offsets)
    };
    // The client did not advance its offset, so the records are sent again.
    let values = |response: &fetch::Response| read(response).concat_values();
    assert_eq!(values(&kafka.call(&next(1, &[]), 12).await), ["a"]);
    assert!(read(&kafka.call(&next(2, &[(0, 1)]), 12).await).is_empty());
    kafka.put("t", batch(&["b"], None)).await;
    let response = kafka.call(&next(3, &[]), 12).await;
    assert_eq!(read(&response), [(0, 0, vec!["b".to_owned()])]);
    let mut without = next(4, &[]);
    without.forgotten_topics_data = vec![fetch::ForgottenTopic {
        topic: "t".to_owned(),
        partitions: vec![0],
        ..Default::default()
    }];
    assert!(read(&kafka.call(&without, 12).await).is_empty());
    let wrong = kafka.call(&next(9, &[]), 12).await;
    assert_eq!(wrong.error_code, Code::InvalidFetchSessionEpoch.number());
    let rejected = kafka.call(&next(5, &[]), 12).await;
    assert_eq!(rejected.error_code, Code::FetchSessionIdNotFound.number());
}

/// Java clients list a partition again only when its parameters change.
#[tokio::test]
async fn a_fetch_session_serves_a_topic_that_is_created_later() {
    let (broker, mut kafka) = start().await;
    let mut all = from_offsets("later", &[(0, 0)]);
    all.session_epoch = 0;
    let response = kafka.call(&all, 12).await;
    let unknown = Code::UnknownTopicOrPartition.number();
    assert_eq!(read(&response)[0].1, unknown);
    let next = |epoch| fetch::Request {
        session_id: response.session_id,
        session_epoch: epoch,
        topics: Vec::new(),
        ..from_offsets("later", &[])
    };
    assert_eq!(read(&kafka.call(&next(1), 12).await)[0].1, unknown);
    broker.topic("later", 1, &[]).await;
    kafka.put("later", batch(&["a"], None)).await;
    let response = kafka.call(&next(2), 12).await;
    assert_eq!(read(&response), [(0, 0, vec!["a".to_owned()])]);
}

trait Values {
    fn concat_values(self) -> Vec<String>;
}

impl Values for Vec<(i32, i16, Vec<String>)> {
    fn concat_values(self) -> Vec<String> {
        self.into_iter().flat_map(|(.., values)| values).collect()
    }
}

#[tokio::test]
async fn a_fetch_waits_for_records_until_max_wait() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 1, &[]).await;
    let address = broker.broker().kafka_addr().unwrap();
    let mut other = Client::connect(address).await;
    let mut patient = from_offsets("t", &[(0, 0)]);
    patient.max_wait_ms = 60_000;
    kafka.send(&patient, 12).await;
    other.put("t", batch(&["news"], None)).await;
    assert_eq!(
        read(&kafka.receive::<fetch::Request>().await).concat_values(),
        ["news"]
    );
    let out = kafka.call(&from_offsets("t", &[(0, 99)]), 12).await;
    let partition = &out.responses[0].partitions[0];
    assert_eq!(partition.error_code, Code::OffsetOutOfRange.number());
    // A one-byte limit still returns a whole batch, so that the client makes progress.
    let mut small = from_offsets("t", &[(0, 0)]);
    (
        small.max_bytes,
        small.topics[0].partitions[0].partition_max_bytes,
    ) = (1, 1);
    assert_eq!(
        read(&kafka.call(&small, 12).await).concat_values(),
        ["news"]
    );
}

#[tokio::test]
async fn offsets_are_found_by_time_and_by_epoch() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 1, &[]).await;
    kafka.put("t", batch(&["a", "b", "c"], None)).await;
    let mut query = async |timestamp| {
        let partition = list_offsets::ListOffsetsPartition {
            timestamp,
            ..Default::default()
        };
        let request = list_offsets::Request {
            topics: vec![list_offsets::ListOffsetsTopic {
                name: "t".to_owned(),
                partitions: vec![partition],
            }],
            ..list_offsets::Request::default()
        };
        let response = kafka.call(&request, 9).await;
        let response = &response.topics[0].partitions[0];
        (response.error_code, response.offset, response.timestamp)
    };
    assert_eq!(query(-1).await, (0, 3, -1));
    assert_eq!(query(-2).await, (0, 0, -1));
    assert_eq!(query(-3).await, (0, 2, 1002));
    assert_eq!(query(1001).await, (0, 1, 1001));
    assert_eq!(query(1003).await, (0, -1, -1));
    let leader_epoch = kafka.topic("t").await.partitions[0].leader_epoch;
    for (requested, end) in [
        (leader_epoch, (leader_epoch, 3)),
        (leader_epoch + 1, (-1, -1)),
        // The log holds nothing from this leader epoch, but records that a client read in that
        // epoch remain valid.
        (leader_epoch - 1, (leader_epoch - 1, 0)),
    ] {
        let request = offset_for_leader_epoch::Request {
            topics: vec![offset_for_leader_epoch::OffsetForLeaderTopic {
                topic: "t".to_owned(),
                partitions: vec![offset_for_leader_epoch::OffsetForLeaderPartition {
                    leader_epoch: requested,
                    ..Default::default()
                }],
            }],
            ..offset_for_leader_epoch::Request::default()
        };
        let response = kafka.call(&request, 4).await;
        let response = &response.topics[0].partitions[0];
        assert_eq!((response.leader_epoch, response.end_offset), end);
    }
}

#[tokio::test]
async fn topics_are_auto_created_unless_disabled() {
    let (broker, mut kafka) = start().await;
    let made = kafka.topic("made").await;
    assert_eq!((made.error_code, made.partitions.len()), (0, 3));
    assert!(made.partitions.iter().all(|entry| entry.leader_id == 1));
    assert_eq!(
        kafka.topic("not/a name").await.error_code,
        Code::InvalidTopicException.number()
    );
    let mut request = metadata::Request {
        topics: Some(vec![metadata::MetadataRequestTopic {
            name: Some("other".to_owned()),
            ..Default::default()
        }]),
        allow_auto_topic_creation: false,
        ..metadata::Request::default()
    };
    let unknown = Code::UnknownTopicOrPartition.number();
    assert_eq!(kafka.call(&request, 12).await.topics[0].error_code, unknown);
    let strict = TestBroker::with(|config| config.kafka.auto_create_topics = false).await;
    let mut kafka = Client::connect(strict.broker().kafka_addr().unwrap()).await;
    request.allow_auto_topic_creation = true;
    assert_eq!(kafka.call(&request, 12).await.topics[0].error_code, unknown);
    drop(broker);
}

#[tokio::test]
async fn a_future_version_gets_the_supported_versions() {
    let (_broker, mut kafka) = start().await;
    // The request has an unknown format; the response uses version 0.
    let mut frame = vec![0, 0, 0, 20, 0, 18, 0, 99, 0, 0, 0, 1];
    frame.resize(24, 0xff);
    tokio::io::AsyncWriteExt::write_all(&mut kafka.stream, &frame)
        .await
        .unwrap();
    let frame = kafka.frame().await.unwrap();
    let (id, response) =
        timberline_kafka::frame::read_response::<api_versions::Request>(frame, 0).unwrap();
    let unsupported = Code::UnsupportedVersion.number();
    assert_eq!((id, response.error_code), (1, unsupported));
    let own = response
        .api_keys
        .iter()
        .find(|entry| entry.api_key == 18)
        .unwrap();
    assert!(own.max_version >= 4);
    assert_eq!(response.api_keys.len(), 1);
    let again = api_versions::Request::default();
    assert_eq!(kafka.call(&again, own.max_version).await.error_code, 0);
}

/// If several partitions exceed the client's limit, each response has one batch, from each
/// partition in turn.
#[tokio::test]
async fn only_the_first_batch_of_a_response_may_exceed_the_limit() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 3, &[]).await;
    let large = "x".repeat(10_000);
    for partition in 0..3 {
        let mut request = to_partition("t", batch(&[&large], None), -1);
        request.topic_data[0].partition_data[0].index = partition;
        let response = kafka.call(&request, 9).await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }
    let mut all = from_offsets("t", &[(0, 0), (1, 0), (2, 0)]);
    all.max_bytes = 1_000;
    let response = read(&kafka.call(&all, 12).await);
    let with_records = response.iter().filter(|(.., values)| !values.is_empty());
    assert_eq!(with_records.count(), 1, "{response:?}");
}

#[tokio::test]
async fn a_topic_is_found_by_id_when_its_name_is_empty() {
    let (broker, mut kafka) = start().await;
    let id = broker.topic("t", 1, &[]).await;
    let requested = metadata::Request {
        topics: Some(vec![metadata::MetadataRequestTopic {
            topic_id: uuid::Uuid::from_slice(&id).unwrap(),
            name: Some(String::new()),
        }]),
        ..metadata::Request::default()
    };
    let response = kafka.call(&requested, 12).await;
    assert_eq!(response.topics[0].error_code, 0);
    assert_eq!(response.topics[0].name.as_deref(), Some("t"));
}

/// The codes are those that Kafka's `PlaintextProducerSendTest` expects.
#[tokio::test]
async fn timestamps_outside_the_limits_of_the_topic_are_rejected() {
    const HOUR: i64 = 3_600_000;
    let (broker, mut kafka) = start().await;
    let limit = |key| (key, "3600000");
    let (before, after) = (
        limit("message.timestamp.before.max.ms"),
        limit("message.timestamp.after.max.ms"),
    );
    let append_time = ("message.timestamp.type", "LogAppendTime");
    let now = timberline_service::now_ms();
    let (past, future) = (now - 2 * HOUR, now + 2 * HOUR);
    for (topic, config, rejected) in [
        ("default", vec![], vec![]),
        ("before", vec![before], vec![past]),
        ("after", vec![after], vec![future]),
        (
            "both",
            vec![limit("message.timestamp.difference.max.ms")],
            vec![past, future],
        ),
        ("append", vec![before, after, append_time], vec![]),
    ] {
        broker.topic(topic, 1, &config).await;
        for timestamp in [past, future, now, -1] {
            let mut builder = BatchBuilder::new(Codec::Gzip, TimestampType::CreateTime);
            for timestamp in [now, timestamp] {
                builder.append(timestamp, None, Some(b"v"), &[]).unwrap();
            }
            let expected = match rejected.contains(&timestamp) {
                true => Code::InvalidTimestamp,
                false => Code::None,
            };
            let (code, _) = kafka
                .put(topic, builder.build(None).unwrap().into_bytes())
                .await;
            assert_eq!(code, expected.number(), "{topic} {}", timestamp - now);
        }
    }
}
