//! Two workers, which come and go, accept, release and reject jobs.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use timberline_client::{ConfigChange, NewQueue, QueueOptions, QueueRecord};

use super::context::{Context, ensure, pause, receive, retry};
use super::history::{number, read, value};

const TOPIC: &str = "jobs";
const DEAD_LETTERS: &str = "dead-letters";
const QUEUE: &str = "workers";
const KEYS: usize = 5;

/// The jobs that a worker has tried to finish, and whether that was confirmed.
type Finished = RefCell<BTreeMap<usize, bool>>;

fn is_invalid(job: usize) -> bool {
    job % 6 == 1
}

pub(super) async fn run(context: &Context) {
    context.create(TOPIC, 1, &[]).await;
    let is_ordered = rand::random();
    let settings = [
        ("share.delivery.count.limit", "1000"),
        ("share.ordering", if is_ordered { "key" } else { "none" }),
        ("share.record.lock.duration.ms", "2000"),
        ("share.retry.backoff.ms", "200"),
    ];
    let mut queue = NewQueue::default();
    queue.topics = vec![TOPIC.to_owned()];
    queue.settings.changes = settings
        .map(|(key, value)| ConfigChange::set(key, value))
        .into();
    queue.settings.dead_letter_topic = Some(DEAD_LETTERS.to_owned());
    retry("the queue is created", async || {
        context.admin.create_queue(QUEUE, queue.clone()).await
    })
    .await;

    let (producer, history, finished) = (
        context.producer().await,
        context.history(TOPIC, 0),
        Finished::default(),
    );
    let write = async || {
        history
            .write_with(&producer, |job, record| {
                record
                    .with_key((job % KEYS).to_string())
                    .with_value(value(job, 100))
            })
            .await
    };
    let submit = async {
        while context.continues_after(0..=600).await {
            write().await;
        }
        history.complete(write).await;
        retry("every job is finished", async || {
            let mut partitions = context.admin.describe_queue(QUEUE).await?.partitions;
            ensure(
                partitions
                    .iter()
                    .any(|partition| partition.start_offset == history.end()),
                &partitions,
            )
            .map(|()| partitions.remove(0))
        })
        .await
    };
    let counts = tokio::select! {
        counts = submit => counts,
        never = work(context, &finished, is_ordered) => never,
        never = work(context, &finished, is_ordered) => never,
    };

    let jobs = BTreeSet::from_iter(
        history
            .check(&context.client)
            .await
            .iter()
            .map(|record| number(&record.value)),
    );
    assert_eq!(
        jobs,
        finished.take().into_keys().collect(),
        "a job was skipped"
    );
    let (invalid, valid): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| is_invalid(*job));
    let mut dead_letters = Vec::from_iter(
        read(&context.client, DEAD_LETTERS, 0)
            .await
            .iter()
            .map(|record| number(&record.value)),
    );
    dead_letters.sort_unstable();
    assert_eq!(
        dead_letters, invalid,
        "each rejected job has one dead letter"
    );
    assert_eq!(
        (counts.totals().accepted, counts.totals().dead_lettered),
        (valid.len() as i64, invalid.len() as i64),
        "{counts:?}"
    );
}

async fn work(context: &Context, finished: &Finished, is_ordered: bool) -> ! {
    let history = context.history(TOPIC, 0);
    loop {
        let worker = retry("a worker starts", async || {
            context
                .client
                .queue_consumer(QueueOptions::new(QUEUE, TOPIC))
                .await
        })
        .await;
        for _ in 0..rand::random_range(5..100) {
            let Some(record) = receive(worker.next()).await else {
                continue;
            };
            let job = number(&record.value);
            history.observe(record.offset, job);
            if is_ordered {
                let mut earlier = (job % KEYS..job).step_by(KEYS);
                let is_before = |other: usize| {
                    history.writes.borrow()[other]
                        .seen
                        .is_some_and(|(_, offset)| offset < record.offset)
                };
                let unfinished = earlier
                    .find(|other| is_before(*other) && !finished.borrow().contains_key(other));
                assert_eq!(unfinished, None, "job {job} has overtaken one with its key");
            }
            process(record, finished).await;
            context.confirmed(200);
        }
        if rand::random() {
            worker.close().await;
        }
    }
}

async fn process(record: QueueRecord, finished: &Finished) {
    let job = number(&record.value);
    // Some jobs outlast their locks.
    pause(0..=if rand::random_ratio(1, 30) { 3000 } else { 100 }).await;
    if rand::random_ratio(1, 6) {
        let _ = record.release().await;
        return;
    }
    finished.borrow_mut().entry(job).or_insert(false);
    let result = match is_invalid(job) {
        true => record.reject("invalid").await,
        false => record.accept_and_check().await,
    };
    if result.is_ok() && !is_invalid(job) {
        assert_eq!(
            finished.borrow_mut().insert(job, true),
            Some(false),
            "two workers have accepted job {job}"
        );
    }
}
