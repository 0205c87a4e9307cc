//! A queue, its topic and its workers without any setting. The workers' database is down at first, and
//! one broker's file has an outdated retention.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use timberline_client::{ConfigChange, NewQueue, QueueOptions};
use timberline_test_cluster::simulation::elapsed;

use super::context::{Context, ensure, pause, receive, retry};
use super::history::{number, read, value};

const QUEUE: &str = "plain";
const DEAD_LETTERS: &str = "__dead-letters.plain";
const MONTH_MS: i64 = 30 * 86_400_000;
/// Faults can cost a job all of its attempts, with the whole back-off between them.
const RETRIES_MAX: Duration = Duration::from_mins(12);

fn is_invalid(job: usize) -> bool {
    job.is_multiple_of(7)
}

pub(super) async fn run(context: &Context) {
    context.create_with(QUEUE, 1, &[]).await;
    let mut queue = NewQueue::default();
    queue.topics = vec![QUEUE.to_owned()];
    retry("the queue is created", async || {
        context.admin.create_queue(QUEUE, queue.clone()).await
    })
    .await;
    let (producer, history) = (context.producer().await, context.history(QUEUE, 0));
    let write = async || {
        let old = |job, record: timberline_client::ProducerRecord| {
            record
                .with_value(value(job, 100))
                .with_timestamp_ms(MONTH_MS)
        };
        history.write_with(&producer, old).await
    };
    let submit = async {
        while context.continues_after(0..=600).await {
            write().await;
        }
        history.complete(write).await;
        loop {
            let described = retry("the queue is described", async || {
                context.admin.describe_queue(QUEUE).await
            });
            let partitions = described.await.partitions;
            if (partitions.iter()).any(|partition| partition.start_offset == history.end()) {
                return;
            }
            assert!(elapsed() < RETRIES_MAX, "no progress: {partitions:?}");
            pause(1000..=3000).await;
        }
    };
    let done = RefCell::default();
    let outage_end = elapsed() + Duration::from_millis(rand::random_range(0..8000));
    tokio::select! {
        _ = async { tokio::join!(submit, change_a_default(context)) } => {}
        never = work(context, outage_end, &done) => never,
    }

    let numbers = |records: Vec<timberline_client::ConsumedRecord>| {
        BTreeSet::from_iter(records.iter().map(|record| number(&record.value)))
    };
    let jobs = numbers(history.check(&context.client).await);
    let kept = match jobs.iter().all(|job| done.borrow().contains(job)) {
        true => BTreeSet::new(),
        false => numbers(read(&context.client, DEAD_LETTERS, 0).await),
    };
    assert_eq!(&kept | &done.take(), jobs, "a job was dropped");
    if !context.has_failovers() {
        let valid = kept.iter().find(|job| !is_invalid(**job));
        assert_eq!(valid, None, "the outage has used up a job's attempts");
    }
}

async fn change_a_default(context: &Context) {
    pause(0..=15_000).await;
    let change = [ConfigChange::set("max.message.bytes", "2000000")];
    retry("a default changes", async || {
        context.admin.alter_topic_defaults(&change).await
    })
    .await;
    retry("the topic has the default", async || {
        let entries = context.admin.describe_config(QUEUE).await?;
        let value_of = |key| entries.iter().find(|entry| entry.key == key);
        let values =
            ["max.message.bytes", "retention.ms"].map(|key| value_of(key).map(|at| &*at.value));
        assert_eq!(
            values[1],
            Some("604800000"),
            "a file has lowered the retention"
        );
        ensure(values[0] == Some("2000000"), values)
    })
    .await;
}

async fn work(context: &Context, outage_end: Duration, done: &RefCell<BTreeSet<usize>>) -> ! {
    let worker = retry("a worker starts", async || {
        let options = QueueOptions::new(QUEUE, QUEUE);
        context.client.queue_consumer(options).await
    })
    .await;
    loop {
        let Some(record) = receive(worker.next()).await else {
            continue;
        };
        let job = number(&record.value);
        // If a response is lost, the job is delivered again or kept.
        let _ = if elapsed() < outage_end {
            record.release().await
        } else if is_invalid(job) {
            record.reject("invalid").await
        } else {
            done.borrow_mut().insert(job);
            record.accept_and_check().await
        };
        context.confirmed(200);
    }
}
