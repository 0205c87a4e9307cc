//! Tests of the order pipeline example.

use rusqlite::Connection;
use timberline_client::{ConsumerOptions, Position, ProducerOptions, ProducerRecord};

use crate::harness::{Broker, wait_for};

#[test]
fn the_pipeline_is_short() {
    assert!(
        include_str!("../../examples/orders/main.rs")
            .lines()
            .count()
            <= 60
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_orders_are_stored_and_billed_and_a_malformed_one_is_a_dead_letter() {
    let mut broker = Broker::start();
    broker.topic("orders-dead", 1).await;
    broker.topic("invoices", 1).await;
    let client = broker.topic("orders", 1).await;
    let producer = client.producer(ProducerOptions::default()).await.unwrap();
    for value in [
        r#"{"id": 1, "customer": "ann"}"#,
        "{",
        r#"{"id": 2, "customer": "ann"}"#,
    ] {
        drop(
            producer
                .send(ProducerRecord::keyed("orders", "ann", value))
                .await
                .unwrap(),
        );
    }
    producer.close().await.unwrap();
    let path = broker.path("orders.db");
    let pipeline = broker.example("orders", &[path.to_str().unwrap(), "127.0.0.1:0"]);
    wait_for("both orders", || {
        let database = Connection::open(path.exists().then_some(&path)?).ok()?;
        let sum = database.query_row("SELECT sum(id) FROM orders", (), |row| row.get::<_, i64>(0));
        (sum.ok()? == 3).then_some(())
    });
    pipeline.stop();
    let values = async |topic| {
        let reader = client.read_to_end(topic, Position::Earliest, ConsumerOptions::default());
        let (mut reader, mut values) = (reader.await.unwrap(), Vec::new());
        while let Some(record) = reader.recv().await.unwrap() {
            values.push(record.value.unwrap());
        }
        values
    };
    assert_eq!(values("orders-dead").await, ["{"]);
    assert_eq!(
        values("invoices").await,
        [
            r#"{"id":1,"customer":"ann"}"#,
            r#"{"id":2,"customer":"ann"}"#
        ]
    );
}
