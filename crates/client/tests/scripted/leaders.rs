//! Leaders that move, crash or hang: clients follow leader hints or query other brokers.

use std::time::Duration;

use timberline_client::{
    ApiError, Client, ClientOptions, ConsumerOptions, Position, ProducerOptions, ProducerRecord,
    Reason,
};
use tokio::net::{TcpListener, TcpStream};

use crate::broker::Broker;
use crate::{client, with_timeout};

fn redirect_to(to: &Broker, epoch: i32) -> ApiError {
    ApiError::new(Reason::NotLeader, "somebody else leads")
        .with("leader_id", 2)
        .with("leader_address", to.state.address)
        .with("leader_epoch", epoch)
}

fn values(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

async fn send(producer: &timberline_client::Producer, numbers: std::ops::Range<usize>) {
    let mut deliveries = Vec::new();
    for value in values(numbers) {
        let record = ProducerRecord::value("t", value).with_partition(0);
        deliveries.push(producer.send(record).await.unwrap());
    }
    for delivery in deliveries {
        with_timeout(delivery).await.unwrap();
    }
}

fn options() -> ProducerOptions {
    ProducerOptions::default().linger(Duration::ZERO)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_follows_a_leader_hint_without_a_metadata_request() {
    let (old, new) = (Broker::start(1).await, Broker::start(1).await);
    let producer = client(&old).await.producer(options()).await.unwrap();
    producer.prepare("t").await.unwrap();
    old.faults(|faults| {
        faults.reject = (0..100).map(|_| redirect_to(&new, 5)).collect();
        faults.hang = true;
    });
    send(&producer, 0..50).await;
    assert_eq!(new.values(0), values(0..50));
    assert!(old.values(0).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn circular_leader_hints_do_not_loop() {
    let (first, other) = (Broker::start(1).await, Broker::start(1).await);
    let producer = client(&first).await.producer(options()).await.unwrap();
    first.faults(|faults| faults.reject = (0..3).map(|_| redirect_to(&other, 5)).collect());
    other.faults(|faults| faults.reject = (0..3).map(|_| redirect_to(&first, 5)).collect());
    send(&producer, 0..1).await;
    let written = first.values(0).len() + other.values(0).len();
    assert_eq!(written, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_fails_over_from_an_unresponsive_leader() {
    let (silent, new) = (Broker::start(1).await, Broker::start(1).await);
    let producer = client(&silent).await.producer(options()).await.unwrap();
    send(&producer, 0..1).await;
    // Like a suspended process, the broker keeps its connections but does not respond.
    silent.faults(|faults| {
        faults.discard_batches = true;
        faults.leader = Some((new.state.address, 2));
    });
    // The new leader has the records that the old leader acknowledged.
    let log = std::mem::take(&mut silent.state.logs.lock()[0]);
    new.state.logs.lock()[0] = log;
    send(&producer, 1..40).await;
    assert_eq!(new.values(0), values(0..40));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_from_a_killed_leader_writes_no_duplicates() {
    let (mut old, new) = (Broker::start(1).await, Broker::start(1).await);
    let both = ClientOptions::default()
        .bootstrap([old.state.address, new.state.address].map(|address| address.to_string()));
    let client = Client::connect(both).await.unwrap();
    let producer = client.producer(options()).await.unwrap();
    send(&producer, 0..10).await;
    // The leader dies before it responds.
    old.faults(|faults| faults.discard_batches = true);
    let record = ProducerRecord::value("t", "10").with_partition(0);
    let open = producer.send(record).await.unwrap();
    let log = std::mem::take(&mut old.state.logs.lock()[0]);
    new.state.logs.lock()[0] = log;
    new.faults(|faults| faults.leader = Some((new.state.address, 2)));
    old.kill();
    assert_eq!(with_timeout(open).await.unwrap().offset, 10);
    send(&producer, 11..30).await;
    assert_eq!(new.values(0), values(0..30));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_from_a_hung_broker() {
    let (hung, well) = (Broker::start(1).await, Broker::start(1).await);
    hung.faults(|faults| faults.hang = true);
    let both = ClientOptions::default()
        .bootstrap([hung.state.address, well.state.address].map(|address| address.to_string()));
    let client = with_timeout(Client::connect(both.clone())).await.unwrap();
    assert_eq!(
        with_timeout(client.cluster()).await.unwrap().cluster_id,
        "test"
    );
    // The client also queries another broker if a broker hangs after the client has connected.
    hung.faults(|faults| faults.hang = false);
    let client = with_timeout(Client::connect(both)).await.unwrap();
    hung.faults(|faults| faults.hang = true);
    with_timeout(client.metadata("t")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_follows_a_leader_hint() {
    let (old, new) = (Broker::start(1).await, Broker::start(1).await);
    new.fill(0, &[&["0", "1"], &["2"]]);
    old.faults(|faults| faults.reject_fetch.push_back(redirect_to(&new, 5)));
    let mut consumer = client(&old)
        .await
        .consumer(ConsumerOptions::default())
        .await
        .unwrap();
    consumer.assign("t", 0, Position::Offset(0)).await.unwrap();
    for offset in 0..3 {
        assert_eq!(with_timeout(consumer.recv()).await.unwrap().offset, offset);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_follows_a_killed_leader_without_an_error() {
    let (mut old, new) = (Broker::start(1).await, Broker::start(1).await);
    for broker in [&old, &new] {
        broker.fill(0, &[&["0"], &["1"]]);
    }
    let both = ClientOptions::default()
        .bootstrap([old.state.address, new.state.address].map(|address| address.to_string()));
    let client = Client::connect(both).await.unwrap();
    let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
    consumer.assign("t", 0, Position::Earliest).await.unwrap();
    for offset in 0..2 {
        assert_eq!(with_timeout(consumer.recv()).await.unwrap().offset, offset);
    }
    new.faults(|faults| faults.leader = Some((new.state.address, 2)));
    new.fill(0, &[&["2"], &["3"]]);
    old.kill();
    for offset in 2..4 {
        assert_eq!(with_timeout(consumer.recv()).await.unwrap().offset, offset);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_are_requested_from_the_leader() {
    let (other, leader) = (Broker::start(2).await, Broker::start(2).await);
    leader.fill(1, &[&["0", "1", "2"]]);
    other.faults(|faults| faults.leader = Some((leader.state.address, 2)));
    let client = client(&other).await;
    let ends = [(0, Position::Latest), (1, Position::Latest)];
    let found = client.admin().list_offsets("t", &ends).await.unwrap();
    assert_eq!([found[0].offset, found[1].offset], [0, 3]);
    // A former leader redirects the request.
    other.fill(1, &[&["0"], &["1"], &["2"], &["3"]]);
    leader.faults(|faults| faults.reject_offsets.push_back(redirect_to(&other, 3)));
    let found = client.admin().list_offsets("t", &ends[1..]).await.unwrap();
    assert_eq!(found[0].offset, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_over_from_an_isolated_broker() {
    let (cut_off, well) = (Broker::start(1).await, Broker::start(1).await);
    cut_off.faults(|faults| (faults.no_controller, faults.leaderless) = (true, vec![0]));
    let both = [cut_off.state.address, well.state.address].map(|address| address.to_string());
    let client = Client::connect(ClientOptions::default().bootstrap(both));
    let producer = client.await.unwrap().producer(options()).await.unwrap();
    send(&producer, 0..10).await;
    assert_eq!(well.values(0), values(0..10));
}

/// Starts a leader with one record. The first connection to its address reaches another broker,
/// which rejects everything.
async fn leader_with_stale_dns() -> (Broker, Broker) {
    let (leader, other) = (Broker::start(1).await, Broker::start(1).await);
    leader.fill(0, &[&["first"]]);
    let name = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = name.local_addr().unwrap();
    leader.faults(|faults| faults.leader = Some((address, 2)));
    let rejection = redirect_to(&leader, 2).with("leader_address", address);
    other.faults(|faults| {
        faults.reject = vec![rejection; 10_000].into();
        faults.reject_fetch = faults.reject.clone();
        faults.reject_offsets = faults.reject.clone();
    });
    let (mut to, right) = (other.state.address, leader.state.address);
    tokio::spawn(async move {
        while let Ok((mut near, _)) = name.accept().await {
            let mut upstream = TcpStream::connect(to).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut near, &mut upstream).await },
            );
            to = right;
        }
    });
    (leader, other)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_misdirected_connection_is_reopened() {
    let (leader, other) = leader_with_stale_dns().await;
    let producer = client(&leader).await.producer(options()).await.unwrap();
    send(&producer, 0..1).await;
    assert_eq!(leader.values(0), ["first", "0"]);
    assert!(other.state.faults.lock().reject.len() < 10_000);

    // An explicit offset needs no lookup, so the fetch stream is the first connection.
    for position in [Position::Offset(0), Position::Earliest] {
        let (leader, _other) = leader_with_stale_dns().await;
        let client = client(&leader).await;
        let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
        with_timeout(consumer.assign("t", 0, position))
            .await
            .unwrap();
        assert_eq!(with_timeout(consumer.recv()).await.unwrap().offset, 0);
    }
}
