//! Applications that keep running while the roles change. They know the addresses of both clusters.

use std::time::Duration;

use timberline_client::v1::{FailOverRequest, RoleState};
use timberline_client::{
    Client, ClientOptions, ConsumerOptions, DELIVER_AT_HEADER, GroupOptions, NewTopic, Position,
    ProducerOptions, ProducerRecord,
};
use timberline_kafka::messages::metadata;
use timberline_test_cluster::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::region::Region;
use super::{MINUTE, catch_up, now_ms, write};

async fn connect(regions: [&Region; 2]) -> Client {
    let addresses = regions.map(|region| region.cluster.at(1).address());
    Client::connect(ClientOptions::default().bootstrap(addresses))
        .await
        .unwrap()
}

#[apply(scenario!)]
async fn switchovers_change_nothing_that_a_producer_and_a_group_can_see() {
    const RECORDS: i64 = 1000;
    let [first, second] = Region::pair([3, 3]).await;
    first
        .admin
        .create_topic(NewTopic::new("t", 1))
        .await
        .unwrap();
    let client = connect([&first, &second]).await;
    let produce = async {
        let producer = client.producer(ProducerOptions::default()).await.unwrap();
        let mut deliveries = Vec::new();
        for number in 0..RECORDS {
            deliveries.push(
                producer
                    .send(ProducerRecord::value("t", number.to_string()))
                    .await
                    .unwrap(),
            );
            sleep(Duration::from_millis(50)).await;
        }
        for (offset, delivery) in (0..).zip(deliveries) {
            assert_eq!(delivery.await.unwrap().offset, offset);
        }
    };
    let consume = async {
        let options = GroupOptions::new("g").topics(["t"]);
        let mut member = client.group_consumer(options).await.unwrap();
        for offset in 0..RECORDS {
            let record = tokio::time::timeout(TEST_TIMEOUT, member.recv())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(
                (record.offset, record.value.unwrap()),
                (offset, offset.to_string().into())
            );
        }
        member.close().await.unwrap();
    };
    let switch = async {
        for (old, new) in [(&first, &second), (&second, &first)] {
            sleep(Duration::from_secs(5)).await;
            old.admin.switch_over(MINUTE).await.unwrap();
            new.until_ready(RoleState::Primary).await;
        }
    };
    tokio::join!(produce, consume, switch);
}

#[apply(scenario!)]
async fn a_failover_uses_no_offset_again_and_its_clients_continue() {
    let [mut old, new] = Region::pair([1, 1]).await;
    old.admin.create_topic(NewTopic::new("t", 1)).await.unwrap();
    write(&old, "copied").await;
    let mut stopped = old
        .client
        .group_consumer(GroupOptions::new("g").topics(["t"]))
        .await
        .unwrap();
    stopped.recv().await.unwrap();
    stopped.close().await.unwrap();
    write(&old, "unread").await;
    catch_up(&old, &new).await;
    old.lag_ms.set(None);
    let client = connect([&old, &new]).await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let send = async |value: &'static str| {
        producer
            .send(ProducerRecord::value("t", value))
            .await?
            .await
    };
    send("lost").await.unwrap();
    let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
    consumer.assign("t", 0, Position::Earliest).await.unwrap();
    for expected in ["copied", "unread", "lost"] {
        assert_eq!(consumer.recv().await.unwrap().value.unwrap(), expected);
    }
    old.crash().await;
    new.admin
        .fail_over(FailOverRequest::default())
        .await
        .unwrap();
    assert_eq!(send("next").await.unwrap().offset, 4_000_000_000);
    assert_eq!(consumer.recv().await.unwrap().value.unwrap(), "next");
    assert_eq!(
        new.admin
            .describe_group("g", true)
            .await
            .unwrap()
            .partitions[0]
            .lag,
        Some(2)
    );
}

async fn is_primary(cluster: &Cluster) -> bool {
    let mut http = tcp(cluster.at(1).broker().http_addr()).await.unwrap();
    http.write_all(b"GET /primaryz HTTP/1.1\r\nHost: t\r\n\r\n")
        .await
        .unwrap();
    let mut status = [0; 12];
    http.read_exact(&mut status).await.unwrap();
    status.ends_with(b"200")
}

#[apply(scenario!)]
async fn only_the_primary_is_offered_to_load_balancers_and_kafka_clients() {
    let [first, second] = Region::pair([1, 1]).await;
    let is_offered = async |region: &Region| {
        let broker = region.cluster.at(1).broker();
        let mut client = kafka::Client::connect(broker.kafka_addr().unwrap()).await;
        client.send(&metadata::Request::default(), 9).await;
        (
            is_primary(&region.cluster).await,
            client.frame().await.is_some(),
        )
    };
    assert_eq!(
        [is_offered(&first).await, is_offered(&second).await],
        [(true, true), (false, false)]
    );
    let mut idle = kafka::Client::connect(first.cluster.at(1).broker().kafka_addr().unwrap()).await;
    first.admin.switch_over(MINUTE).await.unwrap();
    assert_eq!(idle.frame().await, None);
    assert_eq!(
        [is_offered(&first).await, is_offered(&second).await],
        [(false, false), (true, true)]
    );
}

#[apply(scenario!)]
async fn a_switchover_delivers_each_delayed_record_once() {
    let [first, second] = Region::pair([1, 1]).await;
    let delays = NewTopic::new("later", 1).config("delivery.target", "due");
    for topic in [NewTopic::new("due", 1), delays] {
        first.admin.create_topic(topic).await.unwrap();
    }
    let producer = first.client.producer(ProducerOptions::default()).await;
    let (producer, start_ms) = (producer.unwrap(), now_ms() + 1000);
    for number in 0..2000 {
        let record = ProducerRecord::value("later", number.to_string())
            .with_header_value(DELIVER_AT_HEADER, (start_ms + 10 * number).to_string());
        drop(producer.send(record).await.unwrap());
    }
    producer.close().await.unwrap();
    sleep(Duration::from_secs(2)).await;
    first.admin.switch_over(MINUTE).await.unwrap();
    assert!(now_ms() < start_ms + 20_000);
    sleep(MINUTE).await;
    let expected = Vec::from_iter((0..2000).map(|number| number.to_string()));
    assert_eq!(second.read("due", 0).await, expected);
}

#[apply(scenario!)]
async fn an_unpaired_cluster_is_not_offered_to_load_balancers() {
    let cluster = Cluster::start(1).await;
    assert!(!is_primary(&cluster).await);
    cluster.topic("t", 1, 1).await;
    assert!(!is_primary(&cluster).await);
}
