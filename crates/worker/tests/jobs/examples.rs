//! Runs the examples as processes and kills, pauses, adds and removes workers during processing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use timberline_client::{ProducerOptions, ProducerRecord};
use tokio::task::JoinHandle;

use crate::harness::{Broker, example, header, lines, text, until};

const BILLING: &[(&str, i32)] = &[("orders", 4), ("totals", 2), ("orders-dead", 1)];
const QUAKES: &str = include_str!("../../examples/data/earthquakes.txt");
const HOUR_MS: i64 = 3_600_000;

/// Returns an order's customer and amount. Every hundredth amount is invalid.
fn order(number: u64) -> (String, String) {
    let cents = if number % 100 == 99 {
        format!("order {number}")
    } else {
        (number + 1).to_string()
    };
    (format!("c{}", number * 7 % 53), cents)
}

/// Writes orders, 20 at a time, until it is stopped.
struct Orders(Arc<AtomicBool>, JoinHandle<u64>);

impl Orders {
    async fn start(broker: &Broker) -> Orders {
        let producer = broker
            .client
            .producer(ProducerOptions::default())
            .await
            .unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let task = tokio::spawn(async move {
            let (mut sent, mut pace) = (0, tokio::time::interval(Duration::from_millis(25)));
            while !is_stopped.load(Ordering::Relaxed) {
                for (customer, cents) in (sent..sent + 20).map(order) {
                    drop(
                        producer
                            .send(ProducerRecord::keyed("orders", customer, cents))
                            .await
                            .unwrap(),
                    );
                }
                sent += 20;
                producer.flush().await.unwrap();
                pace.tick().await;
            }
            sent
        });
        Orders(stop, task)
    }

    async fn stop(self) -> u64 {
        self.0.store(true, Ordering::Relaxed);
        self.1.await.unwrap()
    }
}

/// Asserts that each order produced one running total, in order, or one dead letter.
async fn assert_exact(broker: &Broker, orders: u64) {
    let (mut expected, mut dead) = (BTreeMap::<String, Vec<u64>>::new(), Vec::new());
    for (customer, cents) in (0..orders).map(order) {
        match cents.parse::<u64>() {
            Ok(cents) => {
                let totals = expected.entry(customer).or_default();
                totals.push(totals.last().unwrap_or(&0) + cents);
            }
            Err(_) => dead.push(format!("{customer}:{cents}")),
        }
    }
    let mut found = BTreeMap::<String, Vec<u64>>::new();
    for record in broker.read("totals").await {
        found
            .entry(text(&record.key))
            .or_default()
            .push(text(&record.value).parse().unwrap());
    }
    assert!(found == expected, "the totals of {orders} orders differ");
    dead.sort();
    assert_eq!(lines(&broker.read("orders-dead").await), dead);
}

async fn wait_for_progress(broker: &Broker, group: &str) {
    for _ in 0..3 {
        let before = broker.committed(group).await;
        until("the job commits", async || {
            broker.committed(group).await > before
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn totals_are_exact_through_kills_of_workers_and_the_broker() {
    let mut broker = Broker::start(BILLING).await;
    let orders = Orders::start(&broker).await;
    let mut steady = broker.worker("billing", "--directory a --instance-id a");
    for round in 0..2 {
        let other = broker.worker("billing", &format!("--directory new-{round}"));
        broker.wait_for_members("billing", 2).await;
        for _ in 0..3 {
            wait_for_progress(&broker, "billing").await;
            steady.kill();
            steady = broker.worker("billing", "--directory a --instance-id a");
        }
        wait_for_progress(&broker, "billing").await;
        other.kill();
        broker.kill_and_restart();
        broker.wait_for_members("billing", 1).await;
    }
    let orders = orders.stop().await;
    broker.caught_up("billing").await;
    steady.stop().await;
    assert_exact(&broker, orders).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_worker_that_lost_its_partitions_adds_nothing() {
    let broker = Broker::start(BILLING).await;
    let orders = Orders::start(&broker).await;
    let mut workers =
        ["a", "b"].map(|name| broker.worker("billing", &format!("--directory {name}")));
    for worker in &mut workers {
        broker.wait_for_members("billing", 2).await;
        wait_for_progress(&broker, "billing").await;
        worker.signal("STOP");
        broker.wait_for_members("billing", 1).await;
        wait_for_progress(&broker, "billing").await;
        worker.signal("CONT");
    }
    broker.wait_for_members("billing", 2).await;
    let orders = orders.stop().await;
    broker.caught_up("billing").await;
    for worker in workers {
        worker.stop().await;
    }
    assert_exact(&broker, orders).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_grow_and_shrink_with_the_lag() {
    let broker = Broker::start(BILLING).await;
    let billing = example("billing");
    let scaler =
        "billing --directory state --lag-ms 700 --step-ms 100 --hold-ms 500 --max 3 --".split(' ');
    // One worker handles 250 orders per second, while 800 arrive.
    let worker = "--snapshots snapshots --checkpoint-ms 100 --work-ms 4".split(' ');
    let args: Vec<&str> = scaler.chain(billing.to_str()).chain(worker).collect();
    let mut scaler = broker.run("autoscale", &args);
    scaler.is_parent = true;
    broker.wait_for_members("billing", 1).await;
    let orders = Orders::start(&broker).await;
    broker.wait_for_members("billing", 3).await;
    let orders = orders.stop().await;
    broker.caught_up("billing").await;
    broker.wait_for_members("billing", 1).await;
    // The remaining worker holds all state.
    let more = (orders..orders + 106).map(order);
    broker
        .write(more.map(|(customer, cents)| ProducerRecord::keyed("orders", customer, cents)))
        .await;
    broker.caught_up("billing").await;
    scaler.stop().await;
    assert_exact(&broker, orders + 106).await;
}

/// Parses an earthquake's seismic network, time, magnitude and type from a line.
fn quake(line: &str) -> (&str, i64, f64, &str) {
    let fields: Vec<&str> = line.split([':', ',']).collect();
    (
        fields[0],
        fields[1].parse().unwrap(),
        fields[2].parse().unwrap(),
        fields[3],
    )
}

/// Writes the lines in four parts and kills the worker while it processes each of the first three.
/// Each start simulates a new machine.
async fn feed_and_kill(broker: &Broker, name: &str, args: &str, input: &[&str]) {
    for (round, part) in input.chunks(input.len().div_ceil(4)).enumerate() {
        let worker = broker.worker(name, &format!("--directory {round} --instance-id a{args}"));
        let record = |line: &&str| {
            let (key, value) = line.split_once(':').unwrap();
            ProducerRecord::keyed("quakes", key.to_owned(), value.to_owned())
        };
        let (first, second) = part.split_at(part.len() / 2);
        broker.write(first.iter().map(record)).await;
        broker.caught_up(name).await;
        broker.write(second.iter().map(record)).await;
        if round < 3 {
            worker.kill();
        } else {
            broker.caught_up(name).await;
            worker.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hourly_earthquake_counts_are_exact_and_late_reports_are_dead_letters() {
    let broker = Broker::start(&[("quakes", 1), ("quakes-hourly", 1), ("quakes-dead", 1)]).await;
    let input: Vec<&str> = QUAKES.lines().collect();
    feed_and_kill(&broker, "quakes", "", &input).await;

    let (mut hours, mut dead, mut watermark) = (BTreeMap::new(), Vec::new(), i64::MIN);
    for (offset, (network, time, magnitude, kind)) in
        input.iter().map(|line| quake(line)).enumerate()
    {
        let start = time / HOUR_MS * HOUR_MS;
        if kind != "earthquake" {
            dead.push(format!(
                "quakes/0/{offset} invalid not an earthquake: {kind}"
            ));
            continue;
        } else if start + HOUR_MS <= watermark {
            dead.push(format!(
                "quakes/0/{offset} late its time is {time}, and the watermark is at {watermark}"
            ));
        } else {
            let (count, strongest) = hours.entry((network, start)).or_insert((0, magnitude));
            (*count, *strongest) = (*count + 1, magnitude.max(*strongest));
        }
        watermark = watermark.max(time - 6 * HOUR_MS);
    }
    hours.retain(|(_, start), _| start + HOUR_MS <= watermark);
    let line =
        |((network, start), (count, strongest))| format!("{network}:{start},{count},{strongest}");
    assert!(hours.len() > 300 && dead.len() > 300);
    assert_eq!(
        lines(&broker.read("quakes-hourly").await),
        hours.into_iter().map(line).collect::<Vec<_>>()
    );
    let describe = |letter| {
        ["origin", "kind", "reason"]
            .map(|name| header(letter, name).unwrap())
            .join(" ")
    };
    assert_eq!(
        broker
            .read("quakes-dead")
            .await
            .iter()
            .map(describe)
            .collect::<Vec<_>>(),
        dead
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn swarms_of_real_earthquakes_are_in_the_database_once() {
    let broker = Broker::start(&[("quakes", 1)]).await;
    let mut input: Vec<&str> = QUAKES.lines().collect();
    input.sort_by_key(|line| quake(line).1);
    let mut swarms: BTreeMap<&str, Vec<(i64, i64, i64)>> = BTreeMap::new();
    for (network, time, ..) in input.iter().map(|line| quake(line)) {
        let of_network = swarms.entry(network).or_default();
        match of_network.last_mut() {
            Some((_, last, events)) if time < *last + HOUR_MS => {
                (*last, *events) = (time, *events + 1)
            }
            _ => of_network.push((time, time, 1)),
        }
    }
    let watermark = quake(input.last().unwrap()).1;
    input.insert(1_000, "ci:unreadable");
    feed_and_kill(&broker, "swarms", " swarms.db", &input).await;

    let database = rusqlite::Connection::open(broker.directory.path().join("swarms.db")).unwrap();
    let column = |query: &str| -> Vec<String> {
        let mut statement = database.prepare(query).unwrap();
        statement
            .query_map([], |row| row.get(0))
            .unwrap()
            .map(Result::unwrap)
            .collect()
    };
    let rows = swarms.iter().flat_map(|(network, all)| {
        let closed = all
            .iter()
            .filter(|(_, last, _)| last + HOUR_MS <= watermark);
        closed.map(move |(first, last, events)| format!("{network} {first} {last} {events}"))
    });
    let rows: Vec<String> = rows.collect();
    assert!(rows.len() > 100);
    assert_eq!(
        column("SELECT concat_ws(' ', network, first_ms, last_ms, events) FROM swarms ORDER BY 1"),
        rows
    );
    assert_eq!(
        column("SELECT concat_ws(' ', offset, reason) FROM dead_letters"),
        ["1000 expected TIME,MAGNITUDE,TYPE"]
    );
}
