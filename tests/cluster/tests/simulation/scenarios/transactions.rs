//! Tests that the Rust client's transactions commit records and offsets atomically while brokers
//! crash.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use timberline_client::{
    Client, ClientOptions, ConsumerOptions, Error, GroupConsumer, GroupOptions, Isolation,
    Position, ProducerOptions, ProducerRecord, Reason, TransactionOptions, TransactionalProducer,
};
use timberline_test_cluster::*;

const RECORDS: i64 = 400;
const PARTITIONS: i32 = 3;

async fn connect(cluster: &Cluster) -> Client {
    let options = ClientOptions::default().bootstrap(cluster.addresses());
    Client::connect(options).await.unwrap()
}

fn options(timeout: Duration) -> TransactionOptions {
    let producer = ProducerOptions::default().linger(Duration::from_millis(1));
    TransactionOptions::default()
        .timeout(timeout)
        .producer(producer)
}

async fn producer(client: &Client, id: &str) -> TransactionalProducer {
    let options = options(Duration::from_secs(60));
    client.transactional_producer(id, options).await.unwrap()
}

fn record(topic: &str, partition: i32, value: impl ToString) -> ProducerRecord {
    ProducerRecord::value(topic, value.to_string()).with_partition(partition)
}

/// Reads all values of a partition with read_committed isolation.
async fn committed(client: &Client, topic: &str, partition: i32) -> Vec<String> {
    let options = ConsumerOptions::default().isolation(Isolation::ReadCommitted);
    let mut consumer = client.consumer(options).await.unwrap();
    let from = Position::Earliest;
    consumer.assign(topic, partition, from).await.unwrap();
    // Commit a sentinel record after all other writes.
    let mut last = producer(client, "the end").await;
    let end = last.transaction().await.unwrap();
    end.send(record(topic, partition, "end")).await.unwrap();
    end.commit().await.unwrap();
    let mut values = Vec::new();
    loop {
        let next = tokio::time::timeout(TEST_TIMEOUT, consumer.recv()).await;
        let next = next.unwrap().unwrap().value.unwrap();
        let next = String::from_utf8(next.to_vec()).unwrap();
        if next == "end" {
            return values;
        }
        values.push(next);
    }
}

/// Copies the next records in one transaction. Some transactions are aborted or dropped.
async fn copy(
    consumer: &mut GroupConsumer,
    producer: &mut TransactionalProducer,
    iteration: usize,
) {
    let mut records = vec![consumer.recv().await.unwrap()];
    while records.len() < 8
        && let Some(next) = consumer.recv().now_or_never()
    {
        records.push(next.unwrap());
    }
    let done = async {
        let mut transaction = producer.transaction().await?;
        for consumed in records {
            let copied = ProducerRecord::new("out").with_partition(consumed.partition);
            let copied = copied.with_value(consumed.value.unwrap());
            transaction.send(copied).await?;
        }
        transaction.commit_offsets(consumer).await?;
        match iteration % 5 {
            3 => {
                transaction.abort().await?;
                Err(Error::TransactionAborted)
            }
            4 => Err(Error::TransactionAborted),
            _ => transaction.commit().await,
        }
    };
    if done.await.is_err() {
        until("the group's offsets", async || consumer.rewind().await.ok()).await;
    }
}

#[apply(scenario!)]
async fn transactional_copying_is_exactly_once_despite_crashes() {
    let mut cluster = Cluster::start(3).await;
    cluster.topic("in", PARTITIONS, 3).await;
    cluster.topic("out", PARTITIONS, 3).await;
    let client = connect(&cluster).await;
    let writer = client.producer(ProducerOptions::default());
    let writer = writer.await.unwrap();
    for number in 0..RECORDS {
        let partition = number as i32 % PARTITIONS;
        let sent = writer.send(record("in", partition, number)).await;
        drop(sent.unwrap());
    }
    writer.flush().await.unwrap();
    let group = GroupOptions::new("copies")
        .topics(["in"])
        .auto_commit(None)
        .fetch(ConsumerOptions::default().isolation(Isolation::ReadCommitted));
    let mut consumer = client.group_consumer(group).await.unwrap();
    let mut copier = producer(&client, "copier").await;
    let done = async |consumer: &GroupConsumer| {
        let read = (0..PARTITIONS).map(|number| consumer.position("in", number).unwrap_or(0));
        read.sum::<i64>() >= RECORDS
    };
    let mut iteration = 0;
    while !done(&consumer).await {
        if iteration % 12 == 6 {
            cluster.start_all().await;
            // Test brokers get new addresses at each start.
            client.cluster().await.unwrap();
            let dead = match iteration % 24 {
                6 => cluster.leader("out", 0).await.leader_id.unwrap(),
                _ => cluster
                    .leader("__timberline_transactions", 1)
                    .await
                    .leader_id
                    .unwrap(),
            };
            cluster.at_mut(dead).crash(iteration % 24 == 6).await;
        }
        copy(&mut consumer, &mut copier, iteration).await;
        iteration += 1;
    }
    assert!(iteration > 30, "brokers died too seldom: {iteration}");
    cluster.start_all().await;
    let client = connect(&cluster).await;
    let mut all = BTreeMap::new();
    for partition in 0..PARTITIONS {
        let values = committed(&client, "out", partition).await;
        let wanted = (0..RECORDS).filter(|number| *number as i32 % PARTITIONS == partition);
        let wanted: Vec<String> = wanted.map(|number| number.to_string()).collect();
        assert_eq!(values, wanted, "partition {partition}");
        all.insert(partition, values.len());
    }
    assert_eq!(all.values().sum::<usize>(), RECORDS as usize);
}

#[apply(scenario!)]
async fn a_transaction_ends_although_its_topics_were_deleted_recreated_or_expanded() {
    let cluster = Cluster::start(3).await;
    let client = connect(&cluster).await;
    let mut billing = producer(&client, "billing").await;
    let open = billing.transaction().await.unwrap();
    for topic in ["deleted", "again", "grown"] {
        cluster.topic(topic, 1, 3).await;
        open.send(record(topic, 0, "before")).await.unwrap();
    }
    open.flush().await.unwrap();
    let admin = client.admin();
    admin.delete_topic("deleted", false).await.unwrap();
    admin.delete_topic("again", false).await.unwrap();
    cluster.topic("again", 1, 3).await;
    admin.add_partitions("grown", 2, false).await.unwrap();
    open.send(record("grown", 1, "after")).await.unwrap();
    open.commit().await.unwrap();

    // A transaction begins only after the previous one has completed everywhere.
    let next = billing.transaction().await.unwrap();
    next.send(record("grown", 0, "next")).await.unwrap();
    next.commit().await.unwrap();
    assert_eq!(committed(&client, "grown", 0).await, ["before", "next"]);
    assert_eq!(committed(&client, "grown", 1).await, ["after"]);
    assert!(committed(&client, "again", 0).await.is_empty());
}

#[apply(scenario!)]
async fn a_producer_that_was_replaced_or_took_too_long_commits_nothing() {
    let cluster = Cluster::start(3).await;
    cluster.topic("t", 1, 3).await;
    let client = connect(&cluster).await;
    let mut old = producer(&client, "billing").await;
    let open = old.transaction().await.unwrap();
    open.send(record("t", 0, "lost")).await.unwrap();
    open.flush().await.unwrap();
    let mut new = producer(&client, "billing").await;
    let rejected = open.commit().await.unwrap_err();
    assert_eq!(
        rejected.reason(),
        Some(Reason::ProducerFenced),
        "{rejected}"
    );
    let rejected = old.transaction().await.err().unwrap();
    assert_eq!(
        rejected.reason(),
        Some(Reason::ProducerFenced),
        "{rejected}"
    );

    let first = new.transaction().await.unwrap();
    first.send(record("t", 0, "first")).await.unwrap();
    first.commit().await.unwrap();
    // An empty transaction.
    new.transaction().await.unwrap().commit().await.unwrap();
    // A rejected record prevents the commit, with or without other records.
    for others in [&[][..], &["partial"]] {
        let failed = new.transaction().await.unwrap();
        for value in others {
            failed.send(record("t", 0, value)).await.unwrap();
        }
        let refused = failed.send(record("none", 0, "refused")).await.unwrap_err();
        assert_eq!(failed.commit().await, Err(refused));
    }

    let options = options(Duration::from_millis(300));
    let late = client.transactional_producer("late", options).await;
    let mut late = late.unwrap();
    let open = late.transaction().await.unwrap();
    open.send(record("t", 0, "late")).await.unwrap();
    open.flush().await.unwrap();
    tokio::time::sleep(Duration::from_millis(600)).await;
    let rejected = open.commit().await.unwrap_err();
    let expected = Some(Reason::InvalidTransactionState);
    assert_eq!(rejected.reason(), expected, "{rejected}");
    let next = late.transaction().await.unwrap();
    next.send(record("t", 0, "next")).await.unwrap();
    next.commit().await.unwrap();
    assert_eq!(committed(&client, "t", 0).await, ["first", "next"]);
}

/// A member that has received the one record of each of two partitions.
async fn member_with_records(cluster: &Cluster, client: &Client) -> (GroupConsumer, GroupOptions) {
    cluster.topic("in", 2, 1).await;
    cluster.topic("out", 1, 1).await;
    let group = GroupOptions::new("copies")
        .topics(["in"])
        .auto_commit(None)
        .session_timeout(Duration::from_secs(3));
    let mut member = client.group_consumer(group.clone()).await.unwrap();
    let writer = client.producer(ProducerOptions::default()).await.unwrap();
    for partition in 0..2 {
        let delivery = writer.send(record("in", partition, "v")).await.unwrap();
        delivery.await.unwrap();
        member.recv().await.unwrap();
    }
    (member, group)
}

async fn commit_value(
    copier: &mut TransactionalProducer,
    member: &GroupConsumer,
    value: Option<&str>,
) -> Result<(), Option<Reason>> {
    let mut transaction = copier.transaction().await.unwrap();
    if let Some(value) = value {
        transaction.send(record("out", 0, value)).await.unwrap();
    }
    let added = transaction.commit_offsets(member).await;
    assert_eq!(transaction.commit().await, added);
    added.map_err(|error| error.reason())
}

async fn expect_abort(client: &Client, mut member: GroupConsumer) {
    let mut copier = producer(client, "copier").await;
    for value in [Some("stale"), Some("retried"), None] {
        assert_eq!(
            commit_value(&mut copier, &member, value).await,
            Err(Some(Reason::NotAssigned))
        );
    }
    member.rewind().await.unwrap();
    assert_eq!(member.recv().await.unwrap().offset, 0);
    commit_value(&mut copier, &member, Some("current"))
        .await
        .unwrap();
    assert_eq!(committed(client, "out", 0).await, ["current"]);
}

async fn await_revocation(member: &mut GroupConsumer) {
    while member.assignment().len() == 2 {
        let next = tokio::time::timeout(Duration::from_millis(100), member.recv());
        assert!(next.await.is_err());
    }
}

#[apply(scenario!)]
async fn records_of_a_revoked_partition_are_not_committed_without_their_offset() {
    let cluster = Cluster::start(1).await;
    let client = connect(&cluster).await;
    let (mut member, group) = member_with_records(&cluster, &client).await;
    let _other = client.group_consumer(group).await.unwrap();
    await_revocation(&mut member).await;
    expect_abort(&client, member).await;
}

#[apply(scenario!)]
async fn records_of_a_lost_and_regained_partition_are_not_committed() {
    let cluster = Cluster::start(1).await;
    let client = connect(&cluster).await;
    let (member, _) = member_with_records(&cluster, &client).await;
    for change in [turmoil::hold, turmoil::release] {
        change(simulation::CLIENTS, cluster.at(1).host());
        tokio::time::sleep(Duration::from_secs(8)).await;
    }
    expect_abort(&client, member).await;
}

#[apply(scenario!)]
async fn a_revocation_between_transactions_fails_neither() {
    let cluster = Cluster::start(1).await;
    let client = connect(&cluster).await;
    let (mut member, group) = member_with_records(&cluster, &client).await;
    let mut copier = producer(&client, "copier").await;
    commit_value(&mut copier, &member, Some("before"))
        .await
        .unwrap();
    let _other = client.group_consumer(group).await.unwrap();
    await_revocation(&mut member).await;
    commit_value(&mut copier, &member, Some("after"))
        .await
        .unwrap();
    assert_eq!(committed(&client, "out", 0).await, ["before", "after"]);
}
