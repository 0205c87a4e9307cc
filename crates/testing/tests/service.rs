//! The parts of a service, against a test broker.

#![allow(
    clippy::unwrap_used,
    reason = "a test fails where something is missing"
)]

use std::time::Duration;

use prometheus::{Registry, TextEncoder};
use serde::{Deserialize, Serialize};
use timberline_client::*;
use timberline_testing::TestBroker;
use tokio::time::{sleep, timeout};

const LIMIT: Duration = Duration::from_secs(60);
const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const SCHEMA: &str = r#"syntax = "proto3"; message Order { int64 id = 1; }"#;

#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
struct Order {
    #[prost(int64, tag = "1")]
    id: i64,
}

async fn create(client: &Client, topic: NewTopic) {
    client.admin().create_topic(topic).await.unwrap();
}

async fn read(client: &Client, topic: &str) -> Vec<ConsumedRecord> {
    let reader = client.read_to_end(topic, Position::Earliest, ConsumerOptions::default());
    let (mut reader, mut records) = (reader.await.unwrap(), Vec::new());
    while let Some(record) = reader.recv().await.unwrap() {
        records.push(record);
    }
    records
}

#[tokio::test]
async fn an_invalid_record_fails_alone_and_its_neighbours_keep_their_order() {
    let broker = TestBroker::start().await.unwrap();
    let client = broker.client().await.unwrap();
    let format = Format::protobuf(&client, "Order", SCHEMA);
    format.record("orders", &Order::default()).await.unwrap();
    let topic = NewTopic::new("orders", 1).config("schema.validation.value", "content");
    create(&client, topic.config("cleanup.policy", "compact")).await;
    let producer = client
        .producer(ProducerOptions::default().linger(LIMIT))
        .await
        .unwrap();
    let mut deliveries = Vec::new();
    for id in 0..50 {
        let record = format.record("orders", &Order { id }).await.unwrap();
        let record = match id {
            3 | 4 | 49 => record.with_key("k").with_value("{}"),
            20 => record,
            _ => record.with_key(id.to_string()),
        };
        deliveries.push(producer.send(record).await.unwrap());
    }
    producer.flush().await.unwrap_err();
    let (mut failed, mut stored) = (Vec::new(), Vec::new());
    for (id, delivery) in (0..).zip(deliveries) {
        match delivery.await {
            Ok(_) => stored.push(Order { id }),
            Err(error) => failed.push((id, error.reason())),
        }
    }
    assert_eq!(
        failed,
        [3, 4, 20, 49].map(|id| (id, Some(Reason::InvalidArgument)))
    );
    let records = read(&client, "orders").await;
    assert_eq!(records.len(), stored.len());
    for (record, order) in records.iter().zip(stored) {
        assert_eq!(format.decode(record).await.unwrap(), order);
    }
}

#[tokio::test]
async fn a_typed_handler_passes_the_trace_on_and_is_measured() {
    let (broker, registry) = (TestBroker::start().await.unwrap(), Registry::new());
    let client = Client::connect(broker.options().metrics(&registry).unwrap())
        .await
        .unwrap();
    for name in ["orders", "invoices", "dead"] {
        create(&client, NewTopic::new(name, 1)).await;
    }
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let order = |value| ProducerRecord::keyed("orders", "ann", value);
    let traced = order(r#"{"id": 1}"#).with_header_value("traceparent", PARENT);
    let tombstone = ProducerRecord::new("orders").with_key("ann");
    for record in [
        traced.with_header_value("tracestate", "a=1"),
        order("{"),
        tombstone,
    ] {
        producer.send(record).await.unwrap().await.unwrap();
    }
    let invoices = producer.typed("invoices", Format::json().optional());
    let handler = move |order: Option<Order>, _| {
        let invoices = invoices.clone();
        async move { invoices.send("ann", &order).await?.await.map(drop) }
    };
    let billed = async {
        while read(&client, "invoices").await.len() < 2 {
            sleep(Duration::from_millis(20)).await;
        }
        let group = client
            .admin()
            .describe_group("billing", false)
            .await
            .unwrap();
        assert!(group.members[0].client_id.starts_with("service-"));
    };
    let options = ProcessOptions::new(GroupOptions::new("billing").topics(["orders"]))
        .dead_letter_topic("dead");
    let run = client.process_typed(options, Format::json().optional(), billed, handler);
    timeout(LIMIT, run).await.unwrap().unwrap();

    let invoices = read(&client, "invoices").await;
    let trace = ["traceparent", "tracestate"].map(|name| invoices[0].header(name).unwrap());
    assert_eq!(trace, [PARENT.as_bytes(), b"a=1"]);
    assert_eq!((&invoices[1].value, invoices[1].headers.len()), (&None, 0));
    assert_eq!(
        read(&client, "dead").await[0].value.as_deref(),
        Some(&b"{"[..])
    );
    let text = TextEncoder::new()
        .encode_to_string(&registry.gather())
        .unwrap();
    for line in [
        r#"produced_records_total{topic="invoices"} 2"#,
        r#"consumed_records_total{group="billing",topic="orders"} 3"#,
        r#"handler_seconds_count{group="billing",topic="orders"} 2"#,
        r#"dead_letters_total{group="billing",topic="orders"} 1"#,
        r#"waiting{group="billing"} 0"#,
    ] {
        assert!(
            text.contains(&format!("timberline_client_{line}\n")),
            "{line}: {text}"
        );
    }
}

#[tokio::test]
async fn a_group_refuses_the_reset_policy_of_its_fetch_options() {
    let broker = TestBroker::start().await.unwrap();
    let client = broker.client().await.unwrap();
    for policy in [OffsetReset::Latest, OffsetReset::Error] {
        let fetch = ConsumerOptions::default().offset_reset(policy);
        let group = GroupOptions::new("g").topics(["t"]).fetch(fetch);
        let error = client.group_consumer(group).await.unwrap_err();
        std::assert_matches!(
            error,
            Error::InvalidOption {
                option: "fetch.offset_reset",
                ..
            }
        );
    }
}
