//! Tests of the SQLite sink example.

use rusqlite::Connection;

use crate::harness::{Broker, Load, kill_alternately, pause, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn every_record_is_in_sqlite_once_although_sinks_and_broker_are_killed() {
    let mut broker = Broker::start();
    let load = Load::start(broker.topic("orders", 4).await, "orders");
    let path = broker.path("orders.db");
    let args = ["orders", path.to_str().unwrap()];
    let mut sinks = kill_alternately(&mut broker, "sink_sqlite", &args, 4);
    broker.kill_and_restart();
    for sink in &mut sinks {
        let lines = sink.output().lines().count();
        sink.wait_for_lines(lines + 5);
    }
    for _ in 0..2 {
        let [first, other] = &mut sinks;
        pause(first, other);
        sinks.reverse();
    }
    let sent = load.stop().await as i64;

    let database = Connection::open(&path).unwrap();
    let number = |query: &str| -> i64 { database.query_row(query, (), |row| row.get(0)).unwrap() };
    wait_for("all records", || {
        (number("SELECT count(DISTINCT value) FROM records") >= sent).then_some(())
    });
    for sink in sinks {
        sink.stop();
    }
    assert_eq!(number("SELECT count(*) FROM records"), sent);
    let numbers =
        "SELECT count(DISTINCT value) FROM records WHERE CAST(value AS TEXT) GLOB '[0-9]*'";
    assert_eq!(number(numbers), sent);
}
