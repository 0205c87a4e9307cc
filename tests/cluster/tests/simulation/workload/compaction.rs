//! Updates and deletes the keys of a compacted topic.

use std::collections::BTreeMap;

use futures::future::join_all;
use timberline_client::{Client, Position};
use timberline_test_cluster::rack;

use super::context::{Context, Feature, connect, ensure, retry};
use super::history::{History, number, offset, read, value};

pub(super) const TOPIC: &str = "table";

/// Each key changes half as often as the previous one, so some keys have only old records.
fn key(number: usize) -> u32 {
    (number + 1).trailing_zeros()
}

fn is_deletion(number: usize) -> bool {
    number % 7 == 6
}

pub(super) async fn run(context: &Context) {
    let settings = [
        ("cleanup.policy", "compact"),
        ("remote.storage.enable", "false"),
        ("max.compaction.lag.ms", "2000"),
        (
            "delete.retention.ms",
            if rand::random() { "1000" } else { "86400000" },
        ),
    ];
    context.create(TOPIC, 1, &settings).await;
    let (producer, history) = (context.producer().await, context.history(TOPIC, 0));
    // Backup uploads such a table as one object, which compaction then makes obsolete.
    let is_loaded_at_once = context.has(Feature::Restores) && rand::random_ratio(1, 3);
    let value_bytes = if is_loaded_at_once { 100_000 } else { 400 };
    let write = async || {
        history
            .write_with(&producer, |number, mut record| {
                record.value = (!is_deletion(number)).then(|| value(number, value_bytes).into());
                record.with_key(key(number).to_string())
            })
            .await
    };
    if is_loaded_at_once {
        join_all((0..14).map(|_| write())).await;
        history.complete(write).await;
        let _ = context.admin.create_restore_point(false, false).await;
    } else {
        while context.continues_after(0..=500).await {
            write().await;
        }
        history.complete(write).await;
    }
    retry("the topic is compacted", async || {
        let states = context.admin.describe_topic(TOPIC).await?.partitions;
        let status = Vec::from_iter(states.iter().filter_map(|state| state.compaction));
        ensure(
            status
                .iter()
                .any(|status| status.compacted_offset >= history.end() && !status.pending),
            &status,
        )
    })
    .await;
    if context.has(Feature::Tiering) {
        evict(context, history.end()).await;
        context.await_size_on_disk(TOPIC, 100_000).await;
    }
    for broker in context.brokers() {
        let client = connect(&context.addresses, Some(rack(broker))).await;
        // A follower compacts a moment after its leader.
        retry("INV-13, INV-17: superseded values disappear", async || {
            ensure(check(history, &client, TOPIC).await == 0, broker)
        })
        .await;
    }
}

/// A compacted topic can be tiered once its compaction is turned off.
async fn evict(context: &Context, end: i64) {
    context.configure(TOPIC, "cleanup.policy", "delete").await;
    context
        .configure(TOPIC, "remote.storage.enable", "true")
        .await;
    retry("the compacted records are evicted", async || {
        let states = context.admin.describe_topic(TOPIC).await?.partitions;
        let tier = Vec::from_iter(states.into_iter().filter_map(|state| state.tier));
        ensure(
            tier.iter().any(|status| status.local_start_offset >= end),
            &tier,
        )
    })
    .await;
}

/// Checks that a topic has the last value of each key before its end. Returns the number of superseded records.
pub(super) async fn check(history: &History, client: &Client, topic: &str) -> usize {
    let end = offset(client, topic, 0, Position::Latest).await;
    let (records, mut table) = (read(client, topic, 0).await, BTreeMap::new());
    for record in &records {
        let number = record.value.is_some().then(|| number(&record.value));
        number.inspect(|number| history.observe(record.offset, *number));
        table.insert(
            str::from_utf8(record.key.as_ref().unwrap())
                .unwrap()
                .parse::<u32>()
                .unwrap(),
            number,
        );
    }
    // A write without a response may or may not have taken effect.
    let mut possible = BTreeMap::new();
    for (number, write) in history.writes.borrow().iter().enumerate() {
        let (values, value) = (
            possible.entry(key(number)).or_insert(vec![None]),
            (!is_deletion(number)).then_some(number),
        );
        match write.seen {
            Some((_, offset)) if offset < end => *values = vec![value],
            Some(_) => {}
            None => values.push(value),
        }
    }
    for (key, values) in possible {
        let found = table.get(&key).copied().flatten();
        assert!(
            values.contains(&found),
            "INV-1: key {key} of {topic} has {found:?} instead of one of {values:?}"
        );
    }
    records.len() - table.len()
}
