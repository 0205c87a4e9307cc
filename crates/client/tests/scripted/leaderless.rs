//! A leaderless partition does not block other partitions.

use std::collections::BTreeSet;
use std::time::Duration;

use timberline_client::{
    ConsumerOptions, GroupOptions, OffsetReset, Position, ProducerOptions, ProducerRecord, Reason,
};

use crate::broker::Broker;
use crate::group::service::Received;
use crate::{client, with_timeout};

/// Starts a broker that has three partitions with two records each. The middle partition has no
/// leader.
async fn broker() -> Broker {
    let broker = Broker::start(3).await;
    for partition in 0..3 {
        broker.fill(partition, &[&["a", "b"]]);
    }
    broker.faults(|faults| faults.leaderless = vec![1]);
    broker
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_reads_other_partitions_until_the_leader_returns() {
    let broker = broker().await;
    let client = client(&broker).await;
    let options = ConsumerOptions::default();
    let mut consumer = client.consumer(options).await.unwrap();
    let mut outages = consumer.outages();
    for partition in 0..3 {
        let from = Position::Earliest;
        with_timeout(consumer.assign("t", partition, from))
            .await
            .unwrap();
    }
    let mut read = BTreeSet::new();
    for _ in 0..4 {
        let record = with_timeout(consumer.recv()).await.unwrap();
        read.insert((record.partition, record.offset));
    }
    assert_eq!(read, BTreeSet::from([(0, 0), (0, 1), (2, 0), (2, 1)]));
    assert_eq!(consumer.position("t", 1), None);
    // Pausing and resuming keeps the requested start position.
    consumer.pause("t", 1).unwrap();
    consumer.resume("t", 1).unwrap();
    let reported = with_timeout(outages.wait_for(Option::is_some))
        .await
        .unwrap();
    let message = reported.as_ref().unwrap().error.reason();
    assert_eq!(message, Some(Reason::NoLeader));
    drop(reported);
    broker.faults(|faults| faults.leaderless.clear());
    for offset in 0..2 {
        let record = with_timeout(consumer.recv()).await.unwrap();
        assert_eq!((record.partition, record.offset), (1, offset));
    }
    with_timeout(outages.wait_for(Option::is_none))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_group_reads_other_partitions_until_the_leader_returns() {
    let broker = broker().await;
    let options = GroupOptions::new("g").topics(["t"]);
    let client = client(&broker).await;
    let mut consumer = client.group_consumer(options).await.unwrap();
    let groups = &broker.state.groups;
    groups.joined(1).await;
    groups.assign(1, &[0, 1, 2], &[0, 1, 2]);
    let mut read = BTreeSet::new();
    for _ in 0..4 {
        let record = with_timeout(consumer.recv()).await.unwrap();
        read.insert((record.partition, record.offset));
    }
    assert_eq!(read, BTreeSet::from([(0, 0), (0, 1), (2, 0), (2, 1)]));
    broker.faults(|faults| faults.leaderless.clear());
    for offset in 0..2 {
        let record = with_timeout(consumer.recv()).await.unwrap();
        assert_eq!((record.partition, record.offset), (1, offset));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_to_latest_proceeds_in_partitions_with_a_leader() {
    let broker = broker().await;
    let options = GroupOptions::new("g")
        .topics(["t"])
        .offset_reset(OffsetReset::Latest);
    let client = client(&broker).await;
    let mut consumer = client.group_consumer(options).await.unwrap();
    let groups = &broker.state.groups;
    groups.joined(1).await;
    groups.assign(1, &[0, 1], &[0, 1]);
    let next = async {
        let record = consumer.recv().await.unwrap();
        (record.partition, record.offset)
    };
    tokio::pin!(next);
    // Wait until the start position has been chosen.
    let begun = groups.until("it begins", |script| {
        script.received.contains(&Received::Commit(0, 2, false))
    });
    tokio::select! {
        read = &mut next => panic!("{read:?} was there before"),
        () = with_timeout(begun) => {}
    }
    broker.fill(0, &[&["c"]]);
    assert_eq!(with_timeout(next).await, (0, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyless_records_avoid_a_partition_until_its_leader_returns() {
    let broker = broker().await;
    let client = client(&broker).await;
    let options = ProducerOptions::default();
    let producer = client.producer(options).await.unwrap();
    let mut count = 0;
    let mut send = async || {
        count += 1;
        let record = ProducerRecord::value("t", count.to_string());
        let delivery = producer.send(record).await.unwrap();
        with_timeout(delivery).await.unwrap().partition
    };
    for _ in 0..50 {
        assert_ne!(send().await, 1);
    }
    broker.faults(|faults| faults.leaderless.clear());
    with_timeout(async { while send().await != 1 {} }).await;
    producer.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_are_returned_for_partitions_with_a_leader() {
    let broker = broker().await;
    let client = client(&broker).await;
    let items = [0, 1, 2].map(|partition| (partition, Position::Latest));
    let reported = with_timeout(client.admin().offsets_now("t", &items))
        .await
        .unwrap();
    let reason = |at: usize| reported[at].as_ref().err().and_then(|error| error.reason());
    assert_eq!(reported[0].as_ref().unwrap().offset, 2);
    assert_eq!(reason(1), Some(Reason::NoLeader));
    assert_eq!(reported[2].as_ref().unwrap().offset, 2);
    // `list_offsets` waits for all partitions.
    let task_client = client.clone();
    let all = tokio::spawn(async move { task_client.admin().list_offsets("t", &items).await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    broker.faults(|faults| faults.leaderless.clear());
    assert_eq!(with_timeout(all).await.unwrap().unwrap().len(), 3);
    let missing = [(7, Position::Latest)];
    let reported = client.admin().offsets_now("t", &missing).await.unwrap();
    let reason = reported[0].as_ref().unwrap_err().reason();
    assert_eq!(reason, Some(Reason::UnknownPartition));
    let missing = client.admin().offsets_now("nope", &missing).await;
    assert_eq!(missing.unwrap_err().reason(), Some(Reason::UnknownTopic));
}
