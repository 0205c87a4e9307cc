//! Rebalance listeners: when they are called, what waits for them, and what they may do.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use timberline_client::{
    AssignedPartition, GroupConsumer, ListenerFuture, OffsetCommit, Position, Reason,
    RebalanceListener, Revocation, TopicPartition,
};
use tokio::sync::Notify;

use super::service::Received::{Applied, Commit};
use super::{expect, expect_nothing, fill, options, without_periodic_commits};
use crate::broker::Broker;
use crate::{client, with_timeout};

/// Records its callbacks, and blocks a revocation until the test releases it.
#[derive(Clone, Default)]
struct RecordingListener {
    calls: Arc<Mutex<Vec<String>>>,
    proceed: Arc<Notify>,
    /// Overrides the start position.
    start: Option<Position>,
}

impl RecordingListener {
    fn write(&self, event: &str, partitions: impl Iterator<Item = TopicPartition>) {
        let names: Vec<_> = partitions.map(|item| item.to_string()).collect();
        self.calls
            .lock()
            .push(format!("{event} {}", names.join(" ")));
    }
}

impl RecordingListener {
    fn has(&self, event: &str) -> bool {
        self.calls.lock().iter().any(|call| call == event)
    }
}

impl RebalanceListener for RecordingListener {
    fn assigned<'a>(&'a self, partitions: &'a mut [AssignedPartition]) -> ListenerFuture<'a> {
        Box::pin(async move {
            self.write(
                "assigned",
                partitions.iter().map(|item| item.partition.clone()),
            );
            for item in partitions {
                item.start = self.start;
            }
        })
    }

    fn revoked<'a>(&'a self, revocation: &'a Revocation) -> ListenerFuture<'a> {
        Box::pin(async move {
            self.write("revoked", revocation.partitions.iter().cloned());
            self.proceed.notified().await;
            // Commit work that background tasks have finished.
            let commit = OffsetCommit::new("t", revocation.partitions[0].partition, 7);
            revocation.committer.commit([commit]).await.unwrap();
            self.write("done", std::iter::empty());
        })
    }

    fn lost<'a>(&'a self, partitions: &'a [TopicPartition]) -> ListenerFuture<'a> {
        self.write("lost", partitions.iter().cloned());
        Box::pin(std::future::ready(()))
    }
}

async fn start(
    broker: &Broker,
    options: super::GroupOptions,
    notes: &RecordingListener,
) -> GroupConsumer {
    let client = client(broker).await;
    let consumer = client.group_consumer_with(options, notes.clone());
    let consumer = consumer.await.unwrap();
    broker.state.groups.joined(1).await;
    broker.state.groups.assign(1, &[0, 1], &[0, 1]);
    broker.state.groups.applied(1).await;
    consumer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_waits_for_the_listener_while_other_partitions_continue() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..9);
    let groups = &broker.state.groups;
    let notes = RecordingListener::default();
    let mut consumer = start(&broker, options().auto_commit(None), &notes).await;
    expect(&mut consumer, 0, 0..9).await;
    groups.assign(2, &[1], &[]);
    with_timeout(async {
        while !notes.has("revoked t/0") {
            expect_nothing(&mut consumer).await;
        }
    })
    .await;
    fill(&broker, 1, 0..6);
    expect(&mut consumer, 1, 0..3).await;
    fill(&broker, 0, 9..12);
    expect(&mut consumer, 1, 3..6).await;
    assert_eq!(*notes.calls.lock(), ["assigned t/0 t/1", "revoked t/0"]);
    assert!(!groups.received().contains(&Applied(2)));
    notes.proceed.notify_one();
    groups.applied(2).await;
    let received = groups.received();
    assert_eq!(
        received[received.len() - 2..],
        [Commit(0, 7, false), Applied(2)]
    );
    assert_eq!(notes.calls.lock().last().map(String::as_str), Some("done "));
    expect_nothing(&mut consumer).await;
    // `close` also calls the listener.
    notes.proceed.notify_one();
    groups.script(|script| {
        script.committed.remove(&0);
    });
    tokio::time::timeout(Duration::from_secs(20), consumer.close())
        .await
        .unwrap()
        .unwrap();
    assert!(notes.calls.lock().contains(&"revoked t/1".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listener_sets_start_positions_and_is_notified_of_losses() {
    let broker = Broker::start(2).await;
    fill(&broker, 0, 0..9);
    let notes = RecordingListener {
        start: Some(Position::Offset(5)),
        ..RecordingListener::default()
    };
    fill(&broker, 1, 0..3);
    // The start position is past the other partition's end, so the reset policy applies there.
    let mut consumer = start(&broker, without_periodic_commits(), &notes).await;
    let mut seen = Vec::new();
    for _ in 0..7 {
        let record = with_timeout(consumer.recv()).await.unwrap();
        seen.push((record.partition, record.offset));
    }
    seen.sort_unstable();
    assert_eq!(seen[..4], [(0, 5), (0, 6), (0, 7), (0, 8)]);
    assert_eq!(seen[4..], [(1, 0), (1, 1), (1, 2)]);
    broker.state.groups.fail(Reason::MemberFenced);
    broker.state.groups.joined(2).await;
    with_timeout(async {
        while !consumer.assignment().is_empty() || !notes.has("lost t/0 t/1") {
            let _ = tokio::time::timeout(Duration::from_millis(5), consumer.recv()).await;
        }
    })
    .await;
}
