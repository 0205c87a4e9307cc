//! Plain writes and reads, which every run has.

use futures::future::join_all;
use timberline_client::Position;
use timberline_test_cluster::simulation::change;
use timberline_test_cluster::{Cluster, rack};

use super::context::{Context, Feature, PROGRESS_TIMEOUT, connect, ensure, receive, retry};
use super::history::{History, consumer};

pub(super) const TOPIC: &str = "events";

pub(super) fn histories(context: &Context) -> [&'static History; 2] {
    [0, 1].map(|partition| context.history(TOPIC, partition))
}

pub(super) async fn create(context: &Context) {
    context.create(TOPIC, 2, &[]).await;
}

pub(super) async fn run(context: &Context) {
    let producer = context.producer().await;
    let write = async |history: &History| {
        while context.continues_after(0..=500).await {
            let count = rand::random_range(1..=3);
            join_all((0..count).map(|_| history.write(&producer, rand::random_range(8..2000))))
                .await;
        }
        history
            .complete(async || history.write(&producer, 8).await)
            .await;
    };
    let histories = histories(context);
    tokio::join!(
        join_all(histories.map(&write)),
        join_all(histories.map(|history| follow(context, history)))
    );
    if context.has(Feature::Tiering) {
        check_tier(context).await;
    }
    // INV-4: a consumer reads from the replica in its rack.
    for broker in context.brokers() {
        let client = connect(&context.addresses, Some(rack(broker))).await;
        join_all(histories.map(|history| history.check(&client))).await;
    }
}

/// Reads new records as they arrive, and sometimes seeks back or starts again.
pub(super) async fn follow(context: &Context, history: &History) {
    while context.has_faults.get() {
        let client = connect(
            &context.addresses,
            Some(rack(rand::random_range(context.brokers()))),
        )
        .await;
        let (mut consumer, mut position) =
            (consumer(&client, history.topic, history.partition).await, 0);
        let goal = history.end() + rand::random_range(20..200);
        retry("a consumer gets new records", async || {
            while position < goal
                && let Some(record) = receive(consumer.recv()).await
            {
                history.observe_from(position, &[record]);
                position += 1;
                if context.has_faults.get() && rand::random_ratio(1, 10) {
                    position = rand::random_range((position - 8).max(0)..=position);
                    consumer
                        .seek(history.topic, history.partition, Position::Offset(position))
                        .await
                        .unwrap();
                }
            }
            ensure(
                position == goal || history.is_read_to(position),
                (history.partition, position),
            )
        })
        .await;
    }
}

async fn check_tier(context: &Context) {
    let evicted = retry("records are evicted", async || {
        let states = context.admin.describe_topic(TOPIC).await?.partitions;
        let tier = Vec::from_iter(states.into_iter().filter_map(|state| state.tier));
        let evicted = tier
            .iter()
            .filter(|status| status.local_start_offset > 0 && status.pending_bytes == 0);
        ensure(evicted.count() == 2, &tier)
    });
    // A replica keeps the segment of its last committed entry. That can be the only segment of a
    // new leader, whose predecessor has uploaded everything.
    let late_writes = async {
        tokio::time::sleep(PROGRESS_TIMEOUT / 2).await;
        let producer = context.producer().await;
        for history in histories(context) {
            history
                .complete(async || history.write(&producer, 8).await)
                .await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        () = evicted => {}
        () = late_writes => {}
    }
    let report = retry("the objects are verified", async || {
        context.admin.verify_tier(TOPIC, 0, true).await
    })
    .await;
    assert!(report.damage.is_empty(), "INV-14: {report:?}");
}

/// Writes and reads a record while every request to the store fails.
pub(super) async fn check_without_store(context: &Context, cluster: &Cluster) {
    for member in cluster.up() {
        change(member.host(), |condition| {
            condition.store_failure_percent = 100
        });
    }
    let (producer, history) = (context.producer().await, context.history(TOPIC, 0));
    history
        .complete(async || history.write(&producer, 8).await)
        .await;
    let last = history.end() - 1;
    let mut consumer = consumer(&context.client, TOPIC, 0).await;
    retry("a consumer seeks", async || {
        consumer.seek(TOPIC, 0, Position::Offset(last)).await
    })
    .await;
    let record = retry("INV-18: a local record is read", async || {
        receive(consumer.recv())
            .await
            .ok_or("no record has arrived")
    })
    .await;
    history.observe_from(last, &[record]);
}
