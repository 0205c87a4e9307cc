//! Checks the output of the remaining examples.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use timberline_client::{Client, ProducerOptions, ProducerRecord};

use crate::harness::Broker;

async fn send(client: &Client, records: impl IntoIterator<Item = ProducerRecord>) {
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    for record in records {
        // `close` reports failures.
        drop(producer.send(record).await.unwrap());
    }
    producer.close().await.unwrap();
}

#[test]
fn hello_prints_stored_and_consumed_records() {
    let mut broker = Broker::start();
    let output = broker.example("hello", &["greetings"]).wait_for_exit();
    let words: Vec<_> = output.lines().map(|line| line.split(' ')).collect();
    assert_eq!(words.len(), 6, "{output}");
    let read = words.iter().filter_map(|words| words.clone().nth(2));
    assert_eq!(read.collect::<Vec<_>>(), ["hello", "from", "timberline"]);
    let positions = |verb: &str| -> Vec<&str> {
        let lines = output.lines().filter_map(|line| line.strip_prefix(verb));
        lines.filter_map(|rest| rest.split(' ').nth(1)).collect()
    };
    assert_eq!(positions("stored").len(), 3);
    assert_eq!(positions("stored"), positions("read"));
    // Run again with the existing topic.
    let again = broker.example("hello", &["greetings"]).wait_for_exit();
    assert!(again.contains("/3 hello\n"), "{again}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_worker_stop_causes_no_redelivery() {
    let mut broker = Broker::start();
    let client = broker.topic("orders", 3).await;
    let numbers = |range: std::ops::Range<u64>| {
        range.map(|index| {
            ProducerRecord::value("orders", index.to_string()).with_partition((index % 3) as i32)
        })
    };
    send(&client, numbers(0..300)).await;
    let mut first = broker.example("worker", &["orders", "mailer"]);
    first.wait_for_lines(300);
    let first = first.stop();
    send(&client, numbers(300..600)).await;
    let mut second = broker.example("worker", &["orders", "mailer"]);
    second.wait_for_lines(300);
    let second = second.stop();
    assert!(first.ends_with("left\n") && second.ends_with("left\n"));
    let values = |output: &str| -> Vec<u64> {
        let words = output.lines().filter_map(|line| line.split(' ').nth(2));
        let mut values: Vec<u64> = words.map(|word| word.parse().unwrap()).collect();
        values.sort();
        values
    };
    assert_eq!(values(&first), (0..300).collect::<Vec<_>>());
    assert_eq!(values(&second), (300..600).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_record_is_processed_when_a_worker_is_killed() {
    let mut broker = Broker::start();
    let client = broker.topic("orders", 4).await;
    let load = crate::harness::Load::start(client, "orders");
    let mut killed = broker.example("worker", &["orders", "mailer"]);
    let mut stays = broker.example("worker", &["orders", "mailer"]);
    killed.wait_for_lines(200);
    stays.wait_for_lines(200);
    let first = killed.output();
    killed.kill();
    let sent = load.stop().await;
    let handled = |output: &str| -> BTreeSet<u64> {
        let words = output.lines().filter_map(|line| line.split(' ').nth(2));
        words.filter_map(|word| word.parse().ok()).collect()
    };
    let first = handled(&first);
    crate::harness::wait_for("every record", || {
        let mut all = handled(&stays.output());
        all.extend(&first);
        (all.len() as u64 == sent).then_some(())
    });
    stays.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_fan_out_group_reads_everything_and_resumes() {
    let mut broker = Broker::start();
    let client = broker.topic("orders", 3).await;
    let records = |count| {
        (0..count).map(|index: u32| ProducerRecord::keyed("orders", index.to_string(), "order"))
    };
    send(&client, records(300)).await;
    let output = broker
        .example("fan_out", &["orders", "billing", "audit"])
        .wait_for_exit();
    assert_eq!(output, "billing: 300 records\naudit: 300 records\n");
    send(&client, records(50)).await;
    let output = broker
        .example("fan_out", &["orders", "billing", "search"])
        .wait_for_exit();
    assert_eq!(output, "billing: 50 records\nsearch: 350 records\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_starts_at_the_requested_time() {
    let mut broker = Broker::start();
    let client = broker.topic("orders", 3).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let ago = |hours: u64| (now - Duration::from_secs(hours * 3_600)).as_millis() as i64;
    // Partition 2 has no recent records.
    let old = (0..30).map(|index| (index % 3, "old", ago(5)));
    let new = (0..20).map(|index| (index % 2, "new", ago(1)));
    for part in [old.collect::<Vec<_>>(), new.collect()] {
        let records = part.into_iter().map(|(partition, value, at)| {
            ProducerRecord::value("orders", value)
                .with_partition(partition)
                .with_timestamp_ms(at)
        });
        send(&client, records).await;
    }
    let output = broker
        .example("replay", &["orders", "7200"])
        .wait_for_exit();
    assert_eq!(output.lines().count(), 20, "{output}");
    assert!(
        output.lines().all(|line| line.ends_with(" new")),
        "{output}"
    );
    let output = broker
        .example("replay", &["orders", "36000"])
        .wait_for_exit();
    assert_eq!(output.lines().count(), 50, "{output}");
    let output = broker.example("replay", &["orders", "60"]).wait_for_exit();
    assert_eq!(output, "");
}

#[test]
fn traced_propagates_the_trace() {
    let mut broker = Broker::start();
    let output = broker
        .example("traced", &["orders", "invoices"])
        .wait_for_exit();
    let spans: Vec<Vec<&str>> = output
        .lines()
        .map(|line| line.split_whitespace().nth(1).unwrap().split('-').collect())
        .collect();
    let [order, invoice] = &spans[..] else {
        panic!("{output}");
    };
    assert_eq!((order[1], order[3]), (invoice[1], invoice[3]), "{output}");
    assert_ne!(order[2], invoice[2], "{output}");
}
