//! Delayed records through the Rust client. `tests/integrations/delays` has the other clients.

use std::time::Duration;

use timberline_client::{
    ConfigChange, NewTopic, ProducerOptions, ProducerRecord, Reason, TransactionOptions,
};
use timberline_kafka::messages::{api_versions, metadata};
use timberline_runtime::wall_time;
use timberline_test_cluster::*;

use crate::scenarios::queues::{connect, next, worker};

#[apply(scenario!)]
async fn a_worker_gets_committed_records_at_their_times() {
    let mut cluster = Cluster::of(3);
    cluster.start_all().await;
    let (client, delay) = (connect(&cluster).await, Duration::from_millis(800));
    let record = |value: &'static str| ProducerRecord::value("t", value);
    client
        .admin()
        .create_topic(NewTopic::new("t", 1))
        .await
        .unwrap();
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let refused = producer
        .send_after(record("refused"), delay)
        .await
        .err()
        .unwrap();
    assert_eq!(refused.reason(), Some(Reason::InvalidArgument));
    client.admin().enable_delays("t", None).await.unwrap();
    producer
        .send_after(record("distant"), 10_000 * delay)
        .await
        .unwrap()
        .await
        .unwrap();

    let worker = worker(&client, "q").await;
    let mut writer = client
        .transactional_producer("a", TransactionOptions::default())
        .await
        .unwrap();
    let aborted = writer.transaction().await.unwrap();
    aborted
        .send_at(record("aborted"), wall_time())
        .await
        .unwrap();
    aborted.flush().await.unwrap();
    aborted.abort().await.unwrap();
    let (committed, began) = (writer.transaction().await.unwrap(), wall_time());
    let expected = [("first", began + delay), ("second", began + 2 * delay)];
    for (value, time) in expected.into_iter().rev() {
        committed.send_at(record(value), time).await.unwrap();
    }
    committed.commit().await.unwrap();
    for (value, time) in expected {
        let job = next(&worker).await;
        assert_eq!(job.value.as_deref(), Some(value.as_bytes()));
        assert!(wall_time() >= time);
        job.accept().await.unwrap();
    }
}

#[apply(scenario!)]
async fn a_stored_request_is_acknowledged_again_without_its_target() {
    let mut cluster = Cluster::of(1);
    cluster.start_all().await;
    let (admin, channel) = (connect(&cluster).await.admin(), cluster.at(1).channel());
    admin.create_topic(NewTopic::new("t", 1)).await.unwrap();
    admin.enable_delays("t", None).await.unwrap();
    let write = |sequence| {
        put(
            channel.clone(),
            once("t-delayed", 0, "v", Some((7, sequence))),
        )
    };
    let offset = until("the write", async || write(0).await.ok()).await;
    admin.delete_topic("t", false).await.unwrap();
    assert_eq!(write(0).await.unwrap(), offset);
    assert_eq!(
        write(1).await.unwrap_err().reason,
        Some(Reason::InvalidArgument)
    );
}

#[apply(scenario!)]
async fn reminders_keep_their_order_after_their_segments_are_deleted() {
    let mut cluster = Cluster::start_for_failover(3).await;
    cluster.topic("t", 1, 3).await;
    let (client, due) = (
        connect(&cluster).await,
        wall_time() + Duration::from_secs(90),
    );
    let (admin, producer) = (
        client.admin(),
        client.producer(ProducerOptions::default()).await.unwrap(),
    );
    let send = async |value: String, time| {
        let delivery = producer
            .send_at(ProducerRecord::value("t", value), time)
            .await;
        delivery.unwrap().await.unwrap().offset
    };
    let set = async |key, value: u32| {
        let changes = [ConfigChange::set(key, value.to_string())];
        admin
            .alter_config("t-delayed", &changes, false)
            .await
            .unwrap();
    };
    admin.enable_delays("t", None).await.unwrap();
    set("segment.bytes", 1 << 20).await;
    // The first reminder is copied twice. Each copy follows a later reminder with the same time.
    for round in 0..2 {
        set("retention.ms", 600_000).await;
        let offset = send(format!("{round}a"), due).await;
        for _ in 0..4 {
            send("x".repeat(600_000), wall_time()).await;
        }
        send(format!("{round}b"), due).await;
        set("retention.ms", 1_000).await;
        tokio::time::sleep(Duration::from_secs(15)).await;
        until("the first segment is deleted", async || {
            let mut described = admin.describe_topic("t-delayed").await.ok()?;
            described
                .partitions
                .pop()
                .filter(|state| state.log_start_offset > offset)
        })
        .await;
        let leader = cluster.leader("t-delayed", 0).await.leader_id.unwrap();
        cluster.at_mut(leader).crash(true).await;
        cluster.start_all().await;
    }
    assert_eq!(cluster.read("t", 0).await.len(), 8);
    tokio::time::sleep(due.duration_since(wall_time()).unwrap() + Duration::from_secs(3)).await;
    let delivered = cluster.read("t", 0).await.into_iter().skip(8);
    assert_eq!(
        Vec::from_iter(delivered.map(|(_, value)| value)),
        ["0a", "0b", "1a", "1b"]
    );
}

#[apply(scenario!)]
async fn a_delay_topic_is_listed_as_each_library_needs() {
    let cluster = Cluster::start(1).await;
    cluster.topic("t", 1, 1).await;
    connect(&cluster)
        .await
        .admin()
        .enable_delays("t", None)
        .await
        .unwrap();
    for (software, versions, is_internal) in [
        ("apache-kafka-java", [4, 12], Some(true)),
        ("librdkafka", [3, 12], None),
        ("kafkajs", [2, 6], None),
        ("kafka-go", [0, 8], Some(false)),
        ("ruby-kafka", [0, 1], None),
    ] {
        let mut client = kafka::Client::connect(cluster.at(1).broker().kafka_addr().unwrap()).await;
        let hello = api_versions::Request {
            client_software_name: software.to_owned(),
            client_software_version: "1".to_owned(),
        };
        client.call(&hello, versions[0]).await;
        let all = client
            .call(
                &metadata::Request {
                    topics: None,
                    allow_auto_topic_creation: false,
                    ..Default::default()
                },
                versions[1],
            )
            .await;
        let listed = all
            .topics
            .iter()
            .find(|topic| topic.name.as_deref() == Some("t-delayed"));
        assert_eq!(
            listed.map(|topic| topic.is_internal),
            is_internal,
            "{software}"
        );
        let named = client.topic("t-delayed").await;
        assert_eq!(
            (named.partitions.len(), named.is_internal),
            (1, is_internal == Some(true))
        );
    }
}
