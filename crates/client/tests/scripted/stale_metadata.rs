//! Brokers with stale metadata: the client retries elsewhere without returning an error.

use std::time::Duration;

use timberline_client::{
    ApiError, Client, ClientOptions, ConsumerOptions, Position, ProducerOptions, ProducerRecord,
    Reason,
};

use crate::broker::Broker;
use crate::{client, with_timeout};

fn denial(reason: Reason) -> ApiError {
    ApiError::new(reason, "never heard of it")
}

/// A client that knows both brokers.
async fn client_of(brokers: [&Broker; 2], request_timeout: Duration) -> Client {
    let options = ClientOptions::default()
        .bootstrap(brokers.map(|broker| broker.state.address.to_string()))
        .retry_backoff(Duration::from_millis(5))
        .retry_backoff_max(Duration::from_millis(50))
        .request_timeout(request_timeout);
    with_timeout(Client::connect(options)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_topic_from_a_leader_is_retried() {
    let broker = Broker::start(2).await;
    broker.fill(1, &[&["0"], &["1"]]);
    let client = client(&broker).await;
    let options = ProducerOptions::default().linger(Duration::ZERO);
    let producer = client.producer(options).await.unwrap();
    let reasons = [Reason::UnknownTopic, Reason::UnknownPartition];
    broker.faults(|faults| {
        for reason in reasons.into_iter().cycle().take(8) {
            faults.reject.push_back(denial(reason));
            faults.reject_fetch.push_back(denial(reason));
            faults.reject_offsets.push_back(denial(reason));
        }
    });
    let mut deliveries = Vec::new();
    for number in 0..20 {
        let record = ProducerRecord::value("t", number.to_string()).with_partition(0);
        deliveries.push(producer.send(record).await.unwrap());
    }
    for delivery in deliveries {
        with_timeout(delivery).await.unwrap();
    }
    let expected: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    assert_eq!(broker.values(0), expected, "in order, each once");

    let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
    with_timeout(consumer.assign("t", 1, Position::Earliest))
        .await
        .unwrap();
    for offset in 0..2 {
        assert_eq!(with_timeout(consumer.recv()).await.unwrap().offset, offset);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_older_than_the_cache_is_rejected() {
    let (lagging, healthy) = (Broker::start(3).await, Broker::start(3).await);
    let client = client_of([&lagging, &healthy], Duration::from_secs(20)).await;
    with_timeout(client.metadata("t")).await.unwrap();
    let partitions = async || {
        // `trim` always refreshes the metadata.
        with_timeout(client.admin().trim("t", &[], false))
            .await
            .unwrap();
        with_timeout(client.metadata("t"))
            .await
            .unwrap()
            .partitions
            .len()
    };
    lagging.faults(|faults| faults.omits_topic = true);
    for _ in 0..4 {
        assert_eq!(partitions().await, 3);
    }
    lagging.faults(|faults| {
        faults.omits_topic = false;
        faults.partitions_max = Some(1);
    });
    for _ in 0..4 {
        assert_eq!(partitions().await, 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_unknown_to_all_brokers_counts_as_deleted() {
    let (first, other) = (Broker::start(1).await, Broker::start(1).await);
    let client = client_of([&first, &other], Duration::from_secs(1)).await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let record = || ProducerRecord::value("t", "0");
    with_timeout(producer.send(record()).await.unwrap())
        .await
        .unwrap();
    for broker in [&first, &other] {
        broker.faults(|faults| {
            faults.omits_topic = true;
            let denials = std::iter::repeat_with(|| denial(Reason::UnknownTopic));
            faults.reject = denials.take(10_000).collect();
        });
    }
    let error = with_timeout(producer.send(record()).await.unwrap()).await;
    let reason = error.unwrap_err().reason();
    assert_eq!(reason, Some(Reason::UnknownTopic));
    let error = with_timeout(client.metadata("nosuch")).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::UnknownTopic));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_from_a_broker_without_metadata() {
    let (starting, healthy) = (Broker::start(1).await, Broker::start(1).await);
    starting.faults(|faults| {
        let wait = denial(Reason::NoLeader).with_retry_after(Duration::from_secs(60));
        faults.reject_metadata = std::iter::repeat_n(wait, 100).collect();
    });
    let client = client_of([&starting, &healthy], Duration::from_secs(20)).await;
    for _ in 0..4 {
        with_timeout(client.metadata("t")).await.unwrap();
        with_timeout(client.admin().trim("t", &[], false))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_can_wait_for_brokers_to_start() {
    let mut broker = Broker::start(1).await;
    broker.kill();
    let options = ClientOptions::default()
        .bootstrap([broker.state.address.to_string()])
        .connect_patience(Duration::from_secs(30));
    let connecting = tokio::spawn(Client::connect(options));
    // This delay is usually long enough for one connection attempt to fail.
    tokio::time::sleep(Duration::from_millis(50)).await;
    broker.restart().await;
    with_timeout(connecting).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_partition_is_looked_up_on_every_broker() {
    let (lagging, healthy) = (Broker::start(3).await, Broker::start(3).await);
    for broker in [&lagging, &healthy] {
        broker.fill(2, &[&["0"]]);
        broker.faults(|faults| faults.partitions_max = Some(1));
    }
    let client = client_of([&lagging, &healthy], Duration::from_secs(20)).await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
    let record = |partition| ProducerRecord::value("t", "1").with_partition(partition);
    let error = with_timeout(producer.send(record(2))).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::UnknownPartition));
    // One broker now knows the new partition.
    healthy.faults(|faults| faults.partitions_max = None);
    with_timeout(consumer.assign("t", 2, Position::Earliest))
        .await
        .unwrap();
    assert_eq!(with_timeout(consumer.recv()).await.unwrap().partition, 2);
    let stored = with_timeout(producer.send(record(2))).await.unwrap();
    assert_eq!(with_timeout(stored).await.unwrap().partition, 2);
    let error = with_timeout(producer.send(record(3))).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::UnknownPartition));
}
