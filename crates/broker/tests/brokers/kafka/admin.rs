//! Requests sent by Kafka's admin tools.

use timberline_kafka::Code;
use timberline_kafka::messages::{
    create_topics, describe_configs, describe_quorum, incremental_alter_configs, init_producer_id,
    list_transactions, offset_delete,
};
use timberline_test_cluster::until;

use super::client::Client;
use super::groups::commit;
use crate::e2e::support::TestBroker;

async fn start() -> (TestBroker, Client) {
    let broker = TestBroker::start().await;
    let client = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    (broker, client)
}

fn new(name: &str) -> create_topics::CreatableTopic {
    create_topics::CreatableTopic {
        name: name.to_owned(),
        num_partitions: 1,
        replication_factor: 1,
        ..Default::default()
    }
}

#[tokio::test]
async fn a_rejected_topic_is_not_reported_as_existing() {
    let (_broker, mut kafka) = start().await;
    for (names, codes) in [
        (&["a.b"][..], &[Code::None][..]),
        (&["a.b"], &[Code::TopicAlreadyExists]),
        (&["a_b"], &[Code::InvalidTopicException]),
        (&["x", "y", "x"], &[Code::InvalidRequest, Code::None]),
        (&["__debezium-heartbeat.shop"], &[Code::None]),
        (&["__consumer_offsets"], &[Code::InvalidTopicException]),
    ] {
        let request = create_topics::Request {
            topics: names.iter().map(|name| new(name)).collect(),
            timeout_ms: 10_000,
            ..create_topics::Request::default()
        };
        let response = kafka.call(&request, 7).await;
        let response: Vec<i16> = response
            .topics
            .iter()
            .map(|entry| entry.error_code)
            .collect();
        let codes: Vec<i16> = codes.iter().map(|code| code.number()).collect();
        assert_eq!(response, codes, "{names:?}");
    }
    let response = kafka.topic("y").await;
    assert_eq!(response.error_code, 0);
    let only_checked = create_topics::Request {
        topics: vec![new("z")],
        timeout_ms: 10_000,
        validate_only: true,
    };
    let response = kafka.call(&only_checked, 7).await;
    assert_eq!(response.topics[0].error_code, 0);
    assert!(response.topics[0].configs.is_some());
}

#[tokio::test]
async fn explicit_replica_assignments_are_honoured() {
    let (_broker, mut kafka) = start().await;
    let wrong = Code::InvalidReplicaAssignment;
    for (name, brokers, code) in [
        ("here", &[1][..], Code::None),
        ("nowhere", &[2], wrong),
        ("twice", &[1, 1], wrong),
    ] {
        let partition = |index| create_topics::CreatableReplicaAssignment {
            partition_index: index,
            broker_ids: brokers.to_vec(),
        };
        let topic = create_topics::CreatableTopic {
            num_partitions: -1,
            replication_factor: -1,
            assignments: (0..2).map(partition).collect(),
            ..new(name)
        };
        let request = create_topics::Request {
            topics: vec![topic],
            timeout_ms: 10_000,
            ..create_topics::Request::default()
        };
        let response = &kafka.call(&request, 7).await.topics[0];
        assert_eq!(
            response.error_code,
            code.number(),
            "{:?}",
            response.error_message
        );
    }
}

async fn value(kafka: &mut Client, key: &str) -> Option<String> {
    let request = describe_configs::Request {
        resources: vec![describe_configs::DescribeConfigsResource {
            resource_type: 2,
            resource_name: "t".to_owned(),
            configuration_keys: Some(vec![key.to_owned()]),
        }],
        ..describe_configs::Request::default()
    };
    let mut response = kafka.call(&request, 4).await;
    response.results.pop()?.configs.pop()?.value
}

#[tokio::test]
async fn a_timestamp_limit_that_another_key_sets_is_shown() {
    let (broker, mut kafka) = start().await;
    broker
        .topic("t", 1, &[("message.timestamp.difference.max.ms", "60000")])
        .await;
    let limit = value(&mut kafka, "message.timestamp.before.max.ms").await;
    assert_eq!(limit.as_deref(), Some("60000"));
}

#[tokio::test]
async fn configurations_are_shown_and_changed_as_tools_expect() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 1, &[]).await;
    // `kafka-topics --under-min-isr-partitions` relies on this setting.
    let min_isr = value(&mut kafka, "min.insync.replicas").await;
    assert_eq!(min_isr.as_deref(), Some("1"));
    let change = |kind, name: &str, key: &str, operation, to: Option<&str>| {
        let change = incremental_alter_configs::AlterableConfig {
            name: key.to_owned(),
            config_operation: operation,
            value: to.map(str::to_owned),
        };
        incremental_alter_configs::Request {
            resources: vec![incremental_alter_configs::AlterConfigsResource {
                resource_type: kind,
                resource_name: name.to_owned(),
                configs: vec![change],
            }],
            ..incremental_alter_configs::Request::default()
        }
    };
    let policy = "cleanup.policy";
    for (request, code, after) in [
        (
            change(2, "t", policy, 2, Some("compact")),
            Code::None,
            "delete,compact",
        ),
        (
            change(2, "t", policy, 3, Some("delete")),
            Code::None,
            "compact",
        ),
        (
            change(2, "t", policy, 0, Some(" compact , delete ")),
            Code::None,
            "compact,delete",
        ),
        (change(2, "t", policy, 1, None), Code::None, "delete"),
        (
            change(2, "t", "retention.bytes", 0, Some("-2")),
            Code::None,
            "delete",
        ),
        (
            change(2, "t", "retention.ms", 2, Some("1")),
            Code::InvalidConfig,
            "delete",
        ),
        // `kafka-reassign-partitions --verify` sends this request.
        (
            change(4, "1", "leader.replication.throttled.rate", 1, None),
            Code::None,
            "delete",
        ),
        (
            change(4, "1", "log.retention.ms", 0, Some("1")),
            Code::InvalidRequest,
            "delete",
        ),
    ] {
        let response = kafka.call(&request, 1).await;
        let response = &response.responses[0];
        assert_eq!(
            response.error_code,
            code.number(),
            "{:?}",
            response.error_message
        );
        assert_eq!(value(&mut kafka, policy).await.as_deref(), Some(after));
    }
}

#[tokio::test]
async fn offsets_are_deleted_topic_by_topic() {
    let (broker, mut kafka) = start().await;
    broker.topic("t", 1, &[]).await;
    kafka.await_coordinator("g").await;
    kafka.call(&commit("g", ("", -1), "t", 1), 8).await;
    let topic = |name: &str| offset_delete::OffsetDeleteRequestTopic {
        name: name.to_owned(),
        partitions: vec![offset_delete::OffsetDeleteRequestPartition::default()],
    };
    let request = offset_delete::Request {
        group_id: "g".to_owned(),
        topics: vec![topic("missing"), topic("t")],
    };
    let response = kafka.call(&request, 0).await;
    let codes = response
        .topics
        .iter()
        .map(|entry| entry.partitions[0].error_code);
    let unknown = Code::UnknownTopicOrPartition.number();
    assert_eq!(response.error_code, 0);
    assert_eq!(codes.collect::<Vec<_>>(), [unknown, 0]);
}

#[tokio::test]
async fn the_quorum_is_the_brokers_that_keep_the_metadata() {
    let (_broker, mut kafka) = start().await;
    let request = describe_quorum::Request {
        topics: vec![describe_quorum::TopicData {
            topic_name: "__cluster_metadata".to_owned(),
            partitions: vec![describe_quorum::PartitionData::default()],
        }],
    };
    let response = kafka.call(&request, 2).await;
    let partition = &response.topics[0].partitions[0];
    let voter = &partition.current_voters[0];
    assert_eq!(
        (response.error_code, partition.leader_id),
        (0, voter.replica_id)
    );
    assert_eq!(response.nodes[0].node_id, voter.replica_id);
    assert!(partition.high_watermark > 0 && voter.log_end_offset >= partition.high_watermark);
}

#[tokio::test]
async fn transactions_are_listed_by_a_pattern_for_their_whole_id() {
    let (_broker, mut kafka) = super::transactions::start().await;
    for id in ["import-1", "import-2", "old-import-1"] {
        let request = init_producer_id::Request {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms: 60_000,
            ..init_producer_id::Request::default()
        };
        until("a coordinator", async || {
            (kafka.call(&request, 4).await.error_code == 0).then_some(())
        })
        .await;
    }
    for (pattern, code, count) in [
        ("import-.", Code::None, 2),
        ("", Code::None, 3),
        ("(", Code::InvalidRegularExpression, 0),
    ] {
        let request = list_transactions::Request {
            transactional_id_pattern: Some(pattern.to_owned()),
            ..list_transactions::Request::default()
        };
        let listed = until("all coordinators", async || {
            let response = kafka.call(&request, 2).await;
            (response.error_code == code.number()).then_some(response.transaction_states)
        });
        assert_eq!(listed.await.len(), count, "{pattern}");
    }
}

/// The expected sources and keys are those of Kafka 4.3.1.
#[tokio::test]
async fn a_default_of_the_broker_is_told_from_one_of_the_cluster() {
    let broker = TestBroker::with(|config| config.log.retention_time.0 = None).await;
    broker.topic("t", 1, &[]).await;
    let mut kafka = Client::connect(broker.broker().kafka_addr().unwrap()).await;
    let resource = |resource_type, name: &str| describe_configs::DescribeConfigsResource {
        resource_type,
        resource_name: name.to_owned(),
        ..Default::default()
    };
    let request = describe_configs::Request {
        resources: vec![resource(2, "t"), resource(4, "")],
        ..Default::default()
    };
    let results = kafka.call(&request, 4).await.results;
    let source = |key: &str| {
        let entry = results[0].configs.iter().find(|entry| entry.name == key);
        entry.unwrap().config_source
    };
    assert_eq!((source("retention.ms"), source("retention.bytes")), (4, 5));
    let keys = results[1].configs.iter().map(|entry| &entry.name);
    assert_eq!(Vec::from_iter(keys), ["min.insync.replicas"]);
}
