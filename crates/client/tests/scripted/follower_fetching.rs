//! Fetching from a same-rack replica, with fallback to the leader on any error.

use std::time::Duration;

use timberline_client::{
    ApiError, Client, ClientOptions, Consumer, ConsumerOptions, Position, Reason,
};

use crate::broker::Broker;
use crate::with_timeout;

/// Starts a leader and an in-sync follower in the consumer's rack, "near". Both have records 0
/// to 3.
async fn cluster() -> (Broker, Broker) {
    let (leader, near) = (Broker::start(1).await, Broker::start(1).await);
    leader.faults(|faults| faults.local_replica = Some((near.state.address, true)));
    for broker in [&leader, &near] {
        broker.fill(0, &[&["0", "1"], &["2"], &["3"]]);
    }
    (leader, near)
}

async fn consumer(leader: &Broker, rack: &str) -> Consumer {
    let options = ClientOptions::default()
        .bootstrap([leader.state.address.to_string()])
        .rack(Some(rack.to_owned()))
        .retry_backoff(Duration::from_millis(5));
    let client = Client::connect(options).await.unwrap();
    let mut consumer = client.consumer(ConsumerOptions::default()).await.unwrap();
    consumer.assign("t", 0, Position::Offset(0)).await.unwrap();
    consumer
}

async fn expect(consumer: &mut Consumer, offsets: std::ops::Range<i64>) {
    for offset in offsets {
        let record = with_timeout(consumer.recv()).await.unwrap();
        assert_eq!(record.offset, offset);
        assert_eq!(record.value.unwrap(), offset.to_string());
    }
}

fn not_leader(leader: &Broker) -> ApiError {
    ApiError::new(Reason::NotLeader, "not in sync")
        .with("leader_address", leader.state.address)
        .with("leader_epoch", 1)
}

fn sent(broker: &Broker) -> i64 {
    *broker.state.sent.lock()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_same_rack_replica_is_fetched_from() {
    let (leader, near) = cluster().await;
    let mut consumer = consumer(&leader, "near").await;
    expect(&mut consumer, 0..4).await;
    assert_eq!(
        (sent(&leader), *near.state.assigned.lock() == [true]),
        (0, true)
    );
    near.fill(0, &[&["4"]]);
    expect(&mut consumer, 4..5).await;
    // A client in another rack fetches only from the leader.
    let mut remote = self::consumer(&leader, "elsewhere").await;
    expect(&mut remote, 0..4).await;
    assert_eq!(*leader.state.assigned.lock(), [false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_failure_causes_no_outage_or_missed_records() {
    let (leader, mut near) = cluster().await;
    let mut consumer = consumer(&leader, "near").await;
    let outages = consumer.outages();
    expect(&mut consumer, 0..4).await;
    leader.fill(0, &[&["4"], &["5"]]);
    near.kill();
    expect(&mut consumer, 4..6).await;
    assert!(outages.borrow().is_none());
    assert_eq!(*leader.state.assigned.lock(), [false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_out_of_sync_replica_is_avoided_and_retried_later() {
    let (leader, near) = cluster().await;
    near.faults(|faults| faults.reject_fetch.push_back(not_leader(&leader)));
    let mut consumer = consumer(&leader, "near").await;
    expect(&mut consumer, 0..4).await;
    assert_eq!(
        (sent(&near), *leader.state.assigned.lock() == [false]),
        (0, true)
    );
    // The replica is in sync again, so the client eventually retries it.
    let again = async {
        while near.state.assigned.lock().len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = with_timeout(again) => {}
        _ = consumer.recv() => panic!("there is nothing more"),
    }
    near.fill(0, &[&["4"]]);
    expect(&mut consumer, 4..5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_comes_into_sync_later() {
    let (leader, near) = cluster().await;
    leader.faults(|faults| faults.local_replica = Some((near.state.address, false)));
    let mut consumer = consumer(&leader, "near").await;
    expect(&mut consumer, 0..4).await;
    assert!(near.state.assigned.lock().is_empty());
    leader.faults(|faults| faults.local_replica = Some((near.state.address, true)));
    near.fill(0, &[&["4"]]);
    expect(&mut consumer, 4..5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_on_a_follower_falls_back_to_the_leader() {
    let (leader, near) = cluster().await;
    near.faults(|faults| faults.damage_offset = Some(2));
    let mut consumer = consumer(&leader, "near").await;
    expect(&mut consumer, 0..4).await;
    assert!(sent(&near) > 0 && sent(&leader) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_can_report_offset_out_of_range() {
    let (leader, near) = cluster().await;
    near.state.logs.lock()[0].log_start = 3;
    let mut consumer = consumer(&leader, "near").await;
    expect(&mut consumer, 0..4).await;
    assert!(sent(&leader) > 0);
    leader.state.logs.lock()[0].log_start = 3;
    let mut late = self::consumer(&leader, "near").await;
    let error = with_timeout(late.recv()).await.unwrap_err();
    assert!(matches!(
        error,
        timberline_client::Error::OffsetOutOfRange { log_start: 3, .. }
    ));
}
