//! Delays by record and by topic. Each record must arrive once, and not before its time.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use timberline_client::ProducerRecord;
use timberline_test_cluster::simulation::elapsed;

use super::context::{Context, ensure, receive, retry};
use super::history::{consumer, number, value};

/// Brokers compare their clocks over the network, so the cluster time can be off by this much.
const TOLERANCE: Duration = Duration::from_millis(500);
const TOPIC_DELAY: Duration = Duration::from_secs(3);

pub(super) async fn run(context: &Context) {
    let by_record = async {
        context.create("reminders", 1, &[]).await;
        retry("delays are enabled", async || {
            context.admin.enable_delays("reminders", None).await
        })
        .await;
        deliver(context, "reminders", None).await;
    };
    let by_topic = async {
        let delay_ms = TOPIC_DELAY.as_millis().to_string();
        context
            .create("retries", 1, &[("delivery.delay.ms", &delay_ms)])
            .await;
        deliver(context, "retries", Some(TOPIC_DELAY)).await;
    };
    tokio::join!(by_record, by_topic);
}

async fn deliver(context: &Context, topic: &'static str, topic_delay: Option<Duration>) {
    let producer = context.producer().await;
    let (due, acknowledged, delivered) = (
        RefCell::new(Vec::new()),
        RefCell::new(BTreeSet::new()),
        RefCell::new(BTreeSet::new()),
    );
    let send = async |delay_ms: u64, bytes: usize| {
        let (number, delay) = (
            due.borrow().len(),
            topic_delay.unwrap_or(Duration::from_millis(delay_ms)),
        );
        due.borrow_mut().push(elapsed() + delay);
        let record = ProducerRecord::value(topic, value(number, bytes));
        let delivery = match topic_delay {
            Some(_) => producer.send(record).await?,
            None => producer.send_after(record, delay).await?,
        };
        delivery
            .await
            .map(|_| acknowledged.borrow_mut().insert(number))
    };
    let write = async {
        while context.continues_after(0..=800).await {
            let delay_ms = rand::random_range(0..4000);
            if rand::random_ratio(1, 100) {
                // More than fits in one delivery.
                join_all((0..4).map(|_| send(delay_ms, 200_000))).await;
            }
            let _ = send(delay_ms, 8).await;
            context.confirmed(40);
        }
        retry("a delayed record is acknowledged", async || {
            send(100, 8).await
        })
        .await;
        retry("every delayed record arrives", async || {
            let missing = &*acknowledged.borrow() - &*delivered.borrow();
            ensure(missing.is_empty(), (topic, &missing))
        })
        .await;
    };
    let read = async {
        let mut consumer = consumer(&context.client, topic, 0).await;
        loop {
            if let Some(record) = receive(consumer.recv()).await {
                let number = number(&record.value);
                let early = due.borrow()[number].saturating_sub(elapsed());
                assert!(
                    early <= TOLERANCE,
                    "record {number} of {topic} arrives {early:?} early"
                );
                assert!(
                    delivered.borrow_mut().insert(number),
                    "record {number} of {topic} arrives twice"
                );
            }
        }
    };
    tokio::select! {
        () = write => {}
        () = read => {}
    }
}
