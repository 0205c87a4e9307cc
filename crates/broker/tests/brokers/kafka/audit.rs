//! Every call of every protocol is audited, unless it is listed here as one that only reads,
//! produces or consumes.

use std::path::PathBuf;

use serde_json::Value;
use timberline_broker::config::Maybe;
use timberline_kafka::messages::*;
use timberline_proto::codec::SizedCodec;

use super::Client;
use crate::e2e::console::request;
use crate::e2e::support::TestBroker;

/// The beginnings of the names of calls that change nothing.
const READING: [&str; 10] = [
    "List",
    "Describe",
    "Get",
    "Fetch",
    "Find",
    "Explain",
    "Plan",
    "CanStop",
    "ClusterInfo",
    "Watch",
];
const UNAUDITED_GRPC: [&str; 19] = [
    // These consist of other calls, which are audited if they are changes.
    "EnableDelays",
    "CreateQueue",
    "ConfigureQueue",
    "PreviewTopicChange",
    // This is audited if its method and path make it a change.
    "CallRegistry",
    "Produce",
    "ProduceOnce",
    "InitProducer",
    "AppendCopy",
    "BeginProducer",
    "AddOffsets",
    "EndTransaction",
    "Join",
    "Consume",
    "Receive",
    "Acknowledge",
    "ReportHandlers",
    "VerifyTier",
    "VerifyRestorePoint",
];
const UNAUDITED_KAFKA: [&str; 23] = [
    "Produce",
    "Metadata",
    "ApiVersions",
    "SaslHandshake",
    "SaslAuthenticate",
    "OffsetFetch",
    "OffsetForLeaderEpoch",
    "JoinGroup",
    "Heartbeat",
    "SyncGroup",
    "ConsumerGroupHeartbeat",
    "ConsumerGroupDescribe",
    // This is audited as AbortTransaction if it ends another producer's transaction.
    "InitProducerId",
    "AddPartitionsToTxn",
    "AddOffsetsToTxn",
    "EndTxn",
    "TxnOffsetCommit",
    "ShareGroupHeartbeat",
    "ShareGroupDescribe",
    "ShareFetch",
    "ShareAcknowledge",
    // A broker has one directory, so this call only reports that.
    "AlterReplicaLogDirs",
    // This does nothing without an open transaction, and is otherwise audited as AbortTransaction.
    "WriteTxnMarkers",
];

fn must_be_audited(call: &str, exempt: &[&str]) -> bool {
    !exempt.contains(&call) && !READING.iter().any(|start| call.starts_with(start))
}

fn configure(config: &mut timberline_broker::BrokerConfig) {
    config.access.audit_file = Maybe(Some(config.storage.data_dir.with_extension("audit")));
    config.listen.kafka = Maybe("127.0.0.1:0".parse().ok());
    config.console.write = true;
}

struct Audited {
    broker: TestBroker,
    file: PathBuf,
    seen: usize,
}

impl Audited {
    async fn start() -> Audited {
        let broker = TestBroker::with(configure).await;
        let file = broker.dir.with_extension("audit");
        broker.topic("orders", 1, &[]).await;
        let mut audited = Audited {
            broker,
            file,
            seen: 0,
        };
        assert_eq!(
            audited.new_lines().await,
            ["CreateTopic orders partitions=1 replication_factor=0 []"]
        );
        audited
    }

    /// The operations and details of the lines since the last call.
    async fn new_lines(&mut self) -> Vec<String> {
        // Lines are written in order, so this one marks the end.
        let end = timberline_proto::v1::CancelOperationRequest {
            operation_id: "end".into(),
            ..Default::default()
        };
        self.broker.admin().cancel_operation(end).await.unwrap_err();
        let began = std::time::Instant::now();
        loop {
            let text = std::fs::read_to_string(&self.file).unwrap();
            assert!(
                began.elapsed().as_secs() < 30,
                "the last line is missing: {text}"
            );
            let lines = text
                .lines()
                .skip(self.seen)
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let shown = |line: Value| {
                format!(
                    "{} {}",
                    line["what"].as_str().unwrap(),
                    line["details"].as_str().unwrap_or_default()
                )
            };
            let mut lines: Vec<_> = lines.map(|line| shown(line).trim().to_owned()).collect();
            if lines.pop_if(|last| last == "CancelOperation end").is_some() {
                self.seen += lines.len() + 1;
                return lines;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }
}

impl Drop for Audited {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.file);
    }
}

/// The service and the name of every call of the public API.
fn grpc_calls() -> Vec<(String, String)> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/timberline/v1");
    let (mut calls, mut service) = (Vec::new(), String::new());
    for file in std::fs::read_dir(directory).unwrap() {
        for line in std::fs::read_to_string(file.unwrap().path())
            .unwrap()
            .lines()
        {
            match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
                ["service", name, ..] => name.clone_into(&mut service),
                ["rpc", name, ..] => calls.push((service.clone(), name.to_owned())),
                _ => {}
            }
        }
    }
    calls
}

#[tokio::test]
async fn every_grpc_call_that_changes_something_is_audited() {
    let mut audited = Audited::start().await;
    let address = format!("http://{}", audited.broker.broker().grpc_addr());
    let channel = tonic::transport::Endpoint::from_shared(address).unwrap();
    let mut grpc = tonic::client::Grpc::new(channel.connect().await.unwrap());
    let calls = grpc_calls();
    assert!(calls.len() > 70);
    for (service, call) in calls
        .iter()
        .filter(|(_, call)| must_be_audited(call, &UNAUDITED_GRPC))
    {
        grpc.ready().await.unwrap();
        let path = format!("/timberline.v1.{service}/{call}").parse().unwrap();
        // A rejected request is audited too.
        let _ = grpc
            .unary(
                tonic::Request::new(()),
                path,
                SizedCodec::<(), ()>::default(),
            )
            .await;
        let lines = audited.new_lines().await;
        assert!(
            matches!(&lines[..], [line] if line.split(' ').next() == Some(call)),
            "{call}: {lines:?}"
        );
    }
}

/// Builds a value from its default, and sets some fields. A list gets one item.
macro_rules! with {
    ($type:ty; $($field:ident: $value:tt),*) => {{
        let mut made = <$type>::default();
        $(with!(@set made.$field, $value);)*
        made
    }};
    (@set $place:expr, [$($field:ident: $value:tt),*]) => {{
        $place = vec![Default::default()].into();
        $(with!(@set $place[0].$field, $value);)*
    }};
    (@set $place:expr, $value:expr) => { $place = $value.into() };
}

#[tokio::test]
async fn every_kafka_call_that_changes_something_is_audited_with_its_objects() {
    let mut audited = Audited::start().await;
    let mut client = Client::connect(audited.broker.broker().kafka_addr().unwrap()).await;
    client.await_coordinator("billing").await;
    let mut tested = Vec::new();
    macro_rules! check {
        ($api:ident $version:literal, $expected:literal; $($field:ident: $value:tt),*) => {
            client.call(&with!($api::Request; $($field: $value),*), $version).await;
            let lines = audited.new_lines().await;
            assert!(lines.iter().any(|line| line.starts_with($expected)), "{}: {lines:?}", $expected);
            tested.push($api::API.name);
        };
    }
    check!(create_topics 4, "CreateTopic new"; topics: [name: "new", num_partitions: 1, replication_factor: 1i16]);
    check!(create_partitions 1, "AddPartitions new total=2"; topics: [name: "new", count: 2, assignments: None]);
    check!(incremental_alter_configs 0, "AlterConfig new [retention.ms=5]";
        resources: [resource_type: 2i8, resource_name: "new", configs: [name: "retention.ms", value: ("5".to_owned())]]);
    check!(incremental_alter_configs 0, "ThrottleTransfers 1";
        resources: [resource_type: 4i8, resource_name: "1", configs: [name: "leader.replication.throttled.rate", value: ("1000000".to_owned())]]);
    // An omitted throttle is removed.
    check!(alter_configs 1, "ThrottleTransfers 1"; resources: [resource_type: 4i8, resource_name: "1"]);
    check!(alter_configs 1, "AlterConfig new ["; resources: [resource_type: 2i8, resource_name: "new"]);
    check!(incremental_alter_configs 0, "AlterConfig new [ssl.key.password=(redacted)]";
        resources: [resource_type: 2i8, resource_name: "new", configs: [name: "ssl.key.password", value: ("secret".to_owned())]]);
    check!(create_topics 4, "CreateTopic placed assignments=[[1]]";
        topics: [name: "placed", num_partitions: (-1), replication_factor: (-1i16), assignments: [broker_ids: (vec![1])]]);
    check!(delete_topics 1, "DeleteTopic new"; topic_names: (vec!["new".to_owned()]));
    check!(delete_records 1, "TrimTopic orders [partition=0 before=0]"; topics: [name: "orders", partitions: [offset: 0]]);
    check!(alter_partition_reassignments 0, "MovePartition orders/0 brokers=[2]";
        topics: [name: "orders", partitions: [replicas: (vec![2])]]);
    check!(elect_leaders 1, "ElectPreferred []"; topic_partitions: None);
    check!(elect_leaders 1, "ElectPreferred orders [] partitions=[0]"; topic_partitions: (vec![elect_leaders::TopicPartitions { topic: "orders".into(), partitions: vec![0] }]));
    check!(offset_commit 7, "Commit billing [orders/0 offset=7]"; group_id: "billing", generation_id_or_member_epoch: (-1),
        topics: [name: "orders", partitions: [committed_offset: 7]]);
    check!(offset_delete 0, "DeleteOffsets billing [orders/[0]]"; group_id: "billing", topics: [name: "orders", partitions: [partition_index: 0]]);
    check!(leave_group 3, "RemoveMembers billing [pod-1]"; group_id: "billing", members: [group_instance_id: ("pod-1".to_owned())]);
    check!(delete_groups 1, "DeleteGroup billing"; groups_names: (vec!["billing".to_owned()]));
    check!(alter_share_group_offsets 0, "ResetQueue jobs [orders/[0] offset=0]"; group_id: "jobs", topics: [topic_name: "orders", partitions: [start_offset: 0]]);
    check!(delete_share_group_offsets 0, "DeleteQueue jobs topics=[orders]"; group_id: "jobs", topics: [topic_name: "orders"]);
    check!(alter_client_quotas 0, "AlterQuota user=\"alice\" produce_bytes=9000";
        entries: [entity: [entity_type: "user", entity_name: ("alice".to_owned())], ops: [key: "producer_byte_rate", value: 9000.0]]);
    check!(alter_user_scram_credentials 0, "AlterUser alice removes"; deletions: [name: "alice", mechanism: 1i8]);
    // Without access control, these two are rejected before they are translated.
    audited
        .broker
        .restart_with(|config| {
            configure(config);
            config.access.mode = timberline_broker::config::AccessMode::Log;
        })
        .await;
    client = Client::connect(audited.broker.broker().kafka_addr().unwrap()).await;
    check!(create_acls 1, "AlterAcls +[alice may read topic orders] -[]";
        creations: [resource_type: 2i8, resource_name: "orders", resource_pattern_type: 3i8, principal: "User:alice", host: "*", operation: 3i8, permission_type: 3i8]);
    check!(delete_acls 1, "AlterAcls +[] -[alice may read topic orders]";
        filters: [resource_type_filter: 1i8, resource_name_filter: None, pattern_type_filter: 1i8, principal_filter: None, host_filter: None, operation: 1i8, permission_type: 1i8]);

    let served = include_str!("../../../../../docs/reference/kafka-apis.md").lines();
    let served = served.filter_map(|line| line.split(" | ").nth(1));
    let mut expected: Vec<_> = served
        .skip(1)
        .filter(|call| must_be_audited(call, &UNAUDITED_KAFKA))
        .collect();
    expected.sort_unstable();
    tested.sort_unstable();
    tested.dedup();
    assert_eq!(tested, expected);
}

#[tokio::test]
async fn a_consumer_without_a_group_does_not_fill_the_trail() {
    let mut audited = Audited::start().await;
    let mut client = Client::connect(audited.broker.broker().kafka_addr().unwrap()).await;
    client.await_coordinator("g").await;
    let commit = with!(offset_commit::Request; group_id: "g", generation_id_or_member_epoch: (-1), topics: [name: "orders", partitions: [committed_offset: 0]]);
    for _ in 0..30 {
        client.call(&commit, 7).await;
    }
    assert_eq!(audited.new_lines().await.len(), 10);
}

#[tokio::test]
async fn a_producer_that_aborts_an_open_transaction_is_audited() {
    let mut audited = Audited::start().await;
    let mut client = super::transactions::connect(&audited.broker).await;
    audited.new_lines().await;
    let producer = client.begin_producer().await;
    assert_eq!(client.add(producer, 0).await, 0);
    client.begin_producer().await;
    assert_eq!(
        audited.new_lines().await,
        ["AbortTransaction billing InitProducerId"]
    );
}

#[tokio::test]
async fn every_http_route_that_changes_something_is_audited() {
    let routes = [
        include_str!("../../../src/http.rs"),
        include_str!("../../../src/console/mod.rs"),
    ]
    .concat();
    let changing = [
        "(&Method::POST, [",
        "Method::PUT",
        "Method::PATCH",
        "Method::DELETE",
        "post(",
        "put(",
        "delete(",
    ];
    // One produces a record. The browser test checks the audit lines of `actions`.
    assert_eq!(
        changing.map(|text| routes.matches(text).count()),
        [3, 0, 0, 0, 0, 0, 0]
    );
    let mut audited = Audited::start().await;
    let address = audited.broker.broker().http_addr();
    for (change, line) in [("drain", "DrainBroker 1"), ("undrain", "UndrainBroker 1")] {
        let headers = [
            "X-Timberline-Console: write",
            "Content-Type: application/json",
        ];
        request(
            address,
            &format!("POST /console/api/brokers/1/{change}"),
            &headers,
            "{}",
        )
        .await;
        assert_eq!(audited.new_lines().await, [line]);
    }
}

#[tokio::test]
async fn a_line_lists_every_object_and_follows_a_replaced_file() {
    let mut audited = Audited::start().await;
    let rotated = audited.file.with_extension("rotated");
    std::fs::rename(&audited.file, &rotated).unwrap();
    std::fs::write(&audited.file, "").unwrap();
    std::fs::remove_file(rotated).unwrap();
    audited.seen = 0;
    let request = timberline_proto::v1::DeleteQueueRequest {
        group_id: "jobs".into(),
        topics: (0..200).map(|number| format!("topic-{number}")).collect(),
    };
    let address = format!("http://{}", audited.broker.broker().grpc_addr());
    let service = timberline_proto::v1::queue_service_client::QueueServiceClient::connect(address);
    service
        .await
        .unwrap()
        .delete_queue(request)
        .await
        .unwrap_err();
    assert!(audited.new_lines().await[0].ends_with("topic-198, topic-199]"));
}

#[tokio::test]
async fn a_transactional_commit_from_outside_the_group_is_audited() {
    let mut audited = Audited::start().await;
    let mut client = super::transactions::connect(&audited.broker).await;
    client.await_coordinator("g").await;
    let producer = client.begin_producer().await;
    audited.new_lines().await;
    assert_eq!(client.commit_offset_of(producer).await, 0);
    assert_eq!(
        audited.new_lines().await,
        ["Commit g [t/0 offset=0] in_transaction"]
    );
}
