//! Runs the guide's recipes under kills, on topics with aborted transactions.

use std::collections::BTreeSet;
use std::time::Duration;

use timberline_client::{
    Client, ConsumedRecord, ConsumerOptions, GroupOptions, Isolation, Position, ProcessOptions,
    ProducerOptions, ProducerRecord,
};
use timberline_test_support::until_true;

use crate::harness::{ABORTED, Broker, Load, Process, abort_record, transactional, wait_for};

#[test]
fn the_recipes_are_those_of_the_guide() {
    let guide = include_str!("../../README.md");
    for recipe in [
        include_str!("recipes/manual.rs"),
        include_str!("recipes/process.rs"),
        include_str!("recipes/transactions.rs"),
        include_str!("recipes/to_end.rs"),
    ] {
        assert!(guide.contains(recipe), "the guide lacks:\n{recipe}");
    }
}

/// Writes the numbers below 100 in ten batches, each followed by an aborted transaction.
async fn orders(broker: &Broker) -> Client {
    let client = broker.topic("orders", 1).await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    let mut aborting = transactional(&client).await;
    for batch in Vec::from_iter(0..100).chunks(10) {
        for number in batch {
            drop(
                producer
                    .send(ProducerRecord::value("orders", number.to_string()))
                    .await
                    .unwrap(),
            );
        }
        producer.flush().await.unwrap();
        abort_record(&mut aborting, "orders").await;
    }
    client
}

fn numbers(output: &str) -> Vec<u64> {
    output
        .lines()
        .filter_map(|line| line.parse().ok())
        .collect()
}

/// Kills a recipe that cannot finish record 55. Returns what it has processed, and its successor.
fn kill_while_stuck(broker: &mut Broker, recipe: &str) -> (Vec<u64>, Process) {
    let stuck = broker.example("recipes", &[recipe, "55"]);
    wait_for("the record", || {
        stuck.output().contains("stuck").then_some(())
    });
    // A wrong recipe needs an interval of auto-commit to lose the record.
    std::thread::sleep(Duration::from_millis(1_500));
    let processed = numbers(&stuck.output());
    stuck.kill();
    let next = broker.example("recipes", &[recipe]);
    wait_for("the last record", || {
        numbers(&next.output()).contains(&99).then_some(())
    });
    (processed, next)
}

async fn is_at_least_once(recipe: &str) -> (Broker, Process) {
    let mut broker = Broker::start();
    orders(&broker).await;
    let (first, next) = kill_while_stuck(&mut broker, recipe);
    wait_for("every record", || {
        let all = BTreeSet::from_iter(first.iter().copied().chain(numbers(&next.output())));
        (all.len() == 100).then_some(())
    });
    assert!(
        !numbers(&next.output()).contains(&0),
        "nothing was committed"
    );
    (broker, next)
}

#[tokio::test(flavor = "multi_thread")]
async fn manual_commits_lose_no_record() {
    is_at_least_once("manual").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_handlers_lose_no_record_and_commit_when_stopped() {
    let (broker, next) = is_at_least_once("process").await;
    let output = next.stop();
    // Each aborted record and its marker take an offset.
    assert!(!output.contains(ABORTED));
    let offsets = broker
        .client()
        .await
        .admin()
        .group_offsets("billing", &[])
        .await
        .unwrap();
    assert!(offsets[0].offset >= Some(118), "{offsets:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_handlers_lose_no_record_while_consumers_and_the_broker_are_killed() {
    let mut broker = Broker::start();
    let load = Load::start(broker.topic("orders", 4).await, "orders");
    let mut handled = BTreeSet::new();
    let mut older = broker.example("recipes", &["process"]);
    for round in 0..4 {
        let mut newer = broker.example("recipes", &["process"]);
        older.wait_for_lines(100);
        if round == 2 {
            // A program that cannot make its first connection exits.
            newer.wait_for_lines(1);
            broker.kill_and_restart();
        }
        handled.extend(numbers(&older.kill_for_output()));
        older = newer;
    }
    let sent = load.stop().await;
    wait_for("every record", || {
        handled.extend(numbers(&older.output()));
        (0..sent)
            .all(|number| handled.contains(&number))
            .then_some(())
    });
}

#[tokio::test]
async fn a_handler_that_blocks_the_runtime_does_not_end_the_session() {
    const SESSION: Duration = Duration::from_secs(3);
    let broker = Broker::start();
    let client = orders(&broker).await;
    let (sender, mut handled) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |record: ConsumedRecord| {
        if record.offset == 0 {
            std::thread::sleep(SESSION + Duration::from_secs(1));
        }
        std::future::ready(sender.send(record.offset))
    };
    let admin = client.admin();
    let is_committed = async || {
        let offsets = admin
            .group_offsets("billing", &[])
            .await
            .unwrap_or_default();
        offsets.iter().any(|found| found.offset >= Some(119))
    };
    let options = GroupOptions::new("billing")
        .topics(["orders"])
        .session_timeout(SESSION);
    client
        .process(
            options,
            until_true("the last commit", is_committed),
            handler,
        )
        .await
        .unwrap();
    assert_eq!(std::iter::from_fn(|| handled.try_recv().ok()).count(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panicking_handler_is_retried_and_then_reported() {
    let broker = Broker::start();
    let client = orders(&broker).await;
    let options =
        ProcessOptions::new(GroupOptions::new("billing").topics(["orders"])).max_attempts(2);
    // The panic happens before there is a future.
    let handler = |record: ConsumedRecord| {
        assert!(record.offset != 5, "no price");
        async { anyhow::Ok(()) }
    };
    let result = client
        .process(options, std::future::pending::<()>(), handler)
        .await;
    assert_eq!(
        result.unwrap_err().to_string(),
        "the handler failed at offset 5 of orders/0, in attempt 2: it panicked: no price"
    );
    let offsets = client.admin().group_offsets("billing", &[]).await.unwrap();
    assert_eq!(offsets[0].offset, Some(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn committing_first_repeats_no_record() {
    let mut broker = Broker::start();
    orders(&broker).await;
    let (first, next) = kill_while_stuck(&mut broker, "at-most-once");
    assert_eq!(
        [first, numbers(&next.output())],
        [Vec::from_iter(0..55), Vec::from_iter(56..100)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reading_to_the_end_stops_after_a_transaction_marker() {
    let mut broker = Broker::start();
    orders(&broker).await;
    let output = broker.example("recipes", &["to-end"]).wait_for_exit();
    assert_eq!(output.lines().count(), 100, "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_convert_each_committed_record_once() {
    let mut broker = Broker::start();
    let load = Load::start(broker.topic("prices", 4).await, "prices");
    let client = broker.topic("euros", 1).await;
    let committed = ConsumerOptions::default().isolation(Isolation::ReadCommitted);
    let mut output = client.consumer(committed).await.unwrap();
    output.assign("euros", 0, Position::Earliest).await.unwrap();
    let mut values = Vec::new();
    let mut read_until = async |count: usize| {
        while values.len() < count {
            let record = tokio::time::timeout(timberline_test_support::TEST_TIMEOUT, output.recv());
            let value = record.await.unwrap().unwrap().value.unwrap();
            values.push(String::from_utf8(value.into()).unwrap());
        }
        values.clone()
    };
    for round in 1..=3 {
        let converter = broker.example("recipes", &["transactions"]);
        let end = async || {
            client
                .admin()
                .list_offsets("euros", &[(0, Position::Latest)])
                .await
                .unwrap()[0]
                .offset
        };
        let before = end().await;
        until_true("more output", async || end().await > before + 100).await;
        read_until(round * 50).await;
        converter.kill();
    }
    let _converter = broker.example("recipes", &["transactions"]);
    let sent = load.stop().await;
    let mut converted = numbers(&read_until(sent as usize).await.join("\n"));
    converted.sort_unstable();
    assert_eq!(converted, Vec::from_iter(0..sent));
}
