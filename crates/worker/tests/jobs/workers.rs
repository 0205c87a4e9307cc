//! In-process worker tests: invalid input, wrong settings and competing workers.

use std::sync::Arc;
use std::time::Duration;

use timberline_client::{GroupOptions, OffsetCommit, ProducerRecord, Reason, TransactionOptions};
use timberline_worker::{
    Error, Event, Job, Keyed, Metrics, Options, Output, SnapshotStore, Source, Windows, Worker,
};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::harness::{Broker, TIMEOUT, header, lines, until};

const TOPICS: &[(&str, i32)] = &[("in", 2), ("out", 1), ("dead", 1)];

fn source(name: &str, topic: &str) -> Source<u64> {
    Job::read(name, topic, |record| {
        let value = str::from_utf8(record.value.as_deref().unwrap_or_default())?;
        Ok(Event::of(record, value.parse()?))
    })
}

fn sums_of(source: Source<u64>) -> Job<ProducerRecord> {
    source.process(|key: &mut Keyed<'_, u64, _>, value| {
        assert_ne!(value, 13, "an unlucky number");
        *key.state() += value;
        let sum = key.state().to_string();
        key.emit(ProducerRecord::keyed("out", key.key().to_vec(), sum));
    })
}

fn sums() -> Job<ProducerRecord> {
    sums_of(source("job", "in"))
}

fn record(value: impl Into<String>) -> ProducerRecord {
    ProducerRecord::keyed("in", "k", value.into()).with_partition(0)
}

fn options(broker: &Broker, machine: &str) -> Options {
    let directory = broker.directory.path();
    let snapshots = SnapshotStore::open(directory.join("snapshots").to_str().unwrap()).unwrap();
    Options::new(directory.join(machine), snapshots).checkpoint_interval(Duration::from_millis(20))
}

struct Running {
    metrics: Metrics,
    stop: Arc<Notify>,
    task: JoinHandle<Result<(), Error>>,
}

fn start(broker: &Broker, job: Job<ProducerRecord>, options: Options) -> Running {
    let worker = Worker::new(job, Output::topics("dead"), options);
    let (metrics, stop, client) = (
        worker.metrics(),
        Arc::new(Notify::new()),
        broker.client.clone(),
    );
    let stopped = stop.clone();
    let task = tokio::spawn(async move { worker.run(&client, stopped.notified()).await });
    Running {
        metrics,
        stop,
        task,
    }
}

impl Running {
    async fn stop(self) {
        self.stop.notify_one();
        tokio::time::timeout(TIMEOUT, self.task)
            .await
            .unwrap()
            .unwrap()
            .unwrap();
    }

    async fn error(self) -> Error {
        tokio::time::timeout(TIMEOUT, self.task)
            .await
            .unwrap()
            .unwrap()
            .unwrap_err()
    }
}

/// Writes a value and runs the summing job until the result is committed.
async fn add(broker: &Broker, value: &str, options: Options) {
    broker.write([record(value)]).await;
    let worker = start(broker, sums(), options);
    broker.caught_up("job").await;
    worker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_snapshots_and_added_partitions_are_rejected() {
    let broker = Broker::start(TOPICS).await;
    let options = || options(&broker, "a");
    add(&broker, "1", options()).await;
    for (name, topic, expected) in [
        ("other", "in", "belong to the job \"job\""),
        ("job", "out", "of the topic in"),
    ] {
        let error = start(&broker, sums_of(source(name, topic)), options())
            .error()
            .await;
        std::assert_matches!(&error, Error::Incompatible(message) if message.contains(expected));
    }
    let running = start(&broker, sums(), options());
    broker.wait_for_members("job", 1).await;
    broker
        .client
        .admin()
        .add_partitions("in", 3, false)
        .await
        .unwrap();
    for error in [
        running.error().await,
        start(&broker, sums(), options()).error().await,
    ] {
        std::assert_matches!(&error, Error::Incompatible(message) if message.contains("of 2 partitions"));
    }
    add(&broker, "2", options().accept_added_partitions(true)).await;
    assert_eq!(lines(&broker.read("out").await), ["k:1", "k:3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_its_offsets_a_job_stops_until_it_may_adopt_its_snapshots() {
    let broker = Broker::start(TOPICS).await;
    add(&broker, "1", options(&broker, "a")).await;
    until("the group is deleted", async || {
        broker.client.admin().delete_group("job").await.is_ok()
    })
    .await;
    let error = start(&broker, sums(), options(&broker, "a")).error().await;
    std::assert_matches!(error, Error::CheckpointLost { partition: 0 });
    add(&broker, "2", options(&broker, "a").adopt_snapshots(true)).await;
    assert_eq!(lines(&broker.read("out").await), ["k:1", "k:3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_instance_id_fences_the_first_worker() {
    let broker = Broker::start(TOPICS).await;
    let options = |machine| options(&broker, machine).instance_id(Some("same".to_owned()));
    broker.write([record("1")]).await;
    let first = start(&broker, sums(), options("a"));
    broker.caught_up("job").await;
    let second = start(&broker, sums(), options("b"));
    broker.write([record("2")]).await;
    let error = first.error().await;
    std::assert_matches!(&error, Error::Client(error) if error.reason() == Some(Reason::InstanceFenced));
    broker.caught_up("job").await;
    second.stop().await;
    assert_eq!(lines(&broker.read("out").await), ["k:1", "k:3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn previous_owners_open_transaction_is_aborted_immediately() {
    let broker = Broker::start(TOPICS).await;
    add(&broker, "1", options(&broker, "a")).await;
    let group = GroupOptions::new("job").topics(["in"]).auto_commit(None);
    let owner = broker.client.group_consumer(group).await.unwrap();
    broker.wait_for_members("job", 1).await;
    until("the owner knows its epoch", async || {
        owner.membership().borrow().epoch > 0
    })
    .await;
    let longer_than_the_test = TransactionOptions::default().timeout(Duration::from_mins(10));
    let mut producer = broker
        .client
        .transactional_producer("job/0", longer_than_the_test)
        .await
        .unwrap();
    let mut transaction = producer.transaction().await.unwrap();
    transaction
        .send(ProducerRecord::keyed("out", "k", "uncommitted"))
        .await
        .unwrap();
    transaction.flush().await.unwrap();
    let member = owner.membership().borrow().clone();
    transaction
        .commit_member_offsets("job", &member, [OffsetCommit::new("in", 0, 1)])
        .await
        .unwrap();
    owner.close().await.unwrap();

    add(&broker, "2", options(&broker, "b")).await;
    assert_eq!(
        transaction.commit().await.unwrap_err().reason(),
        Some(Reason::ProducerFenced)
    );
    assert_eq!(lines(&broker.read("out").await), ["k:1", "k:3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_fenced_by_a_late_claim_reclaims_the_partition() {
    let broker = Broker::start(TOPICS).await;
    let worker = start(&broker, sums(), options(&broker, "a"));
    broker.write([record("1")]).await;
    broker.caught_up("job").await;
    let _late = broker
        .client
        .transactional_producer("job/0", TransactionOptions::default())
        .await
        .unwrap();
    broker.write([record("2")]).await;
    broker.caught_up("job").await;
    assert!(worker.metrics.partitions()[0].failures >= 1);
    worker.stop().await;
    assert_eq!(lines(&broker.read("out").await), ["k:1", "k:3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_store_stalls_the_job_until_its_timeout() {
    let broker = Broker::start(TOPICS).await;
    let worker = start(&broker, sums(), options(&broker, "a"));
    broker.caught_up("job").await;
    // Put a file where the partition's directory should be.
    let obstacle = broker.directory.path().join("snapshots/0");
    std::fs::write(&obstacle, "").unwrap();
    broker.write([record("1")]).await;
    until("it has failed twice", async || {
        worker
            .metrics
            .partitions()
            .first()
            .is_some_and(|partition| partition.failures >= 2)
    })
    .await;
    worker.stop().await;
    let error = start(
        &broker,
        sums(),
        options(&broker, "a").with_retry_timeout(Duration::from_millis(300)),
    )
    .error()
    .await;
    std::assert_matches!(error, Error::SnapshotStore { .. });
    assert_eq!(
        (
            broker.committed("job").await,
            broker.read("out").await.len()
        ),
        (0, 0)
    );

    std::fs::remove_file(&obstacle).unwrap();
    std::fs::create_dir(&obstacle).unwrap();
    let unfinished = obstacle.join("0000000001-0000000001.0#1");
    std::fs::write(&unfinished, "half of an upload").unwrap();
    add(&broker, "2", options(&broker, "a")).await;
    assert_eq!(lines(&broker.read("out").await), ["k:1", "k:3"]);
    assert!(!unfinished.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_panic_stops_the_worker_without_committing_the_record() {
    let broker = Broker::start(TOPICS).await;
    add(&broker, "1", options(&broker, "a")).await;
    broker.write([record("13")]).await;
    let error = start(&broker, sums(), options(&broker, "a")).error().await;
    std::assert_matches!(&error, Error::Thread { partition: 0, message } if message.contains("unlucky"));
    assert_eq!(broker.committed("job").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn aborted_input_is_skipped_and_a_large_dead_letter_is_truncated() {
    let broker = Broker::start(TOPICS).await;
    let mut producer = broker
        .client
        .transactional_producer("upstream", TransactionOptions::default())
        .await
        .unwrap();
    let transaction = producer.transaction().await.unwrap();
    transaction.send(record("100")).await.unwrap();
    transaction.flush().await.unwrap();
    transaction.abort().await.unwrap();
    broker
        .write([
            record("x".repeat(900_000)),
            record("y").with_header("trace", Some("7".into())),
        ])
        .await;
    add(&broker, "1", options(&broker, "a")).await;
    assert_eq!(lines(&broker.read("out").await), ["k:1"]);
    let [large, small] = &broker.read("dead").await[..] else {
        panic!("not two dead letters")
    };
    assert_eq!(
        (
            large.value.as_ref().unwrap().len(),
            header(large, "truncated")
        ),
        ((256 << 10) - 1, Some("true".to_owned()))
    );
    assert_eq!(
        (&*small.headers[0].0, header(small, "truncated")),
        ("trace", None)
    );
    assert_eq!(
        header(small, "reason").unwrap(),
        "invalid digit found in string"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_partition_closes_its_window_and_subsequent_events_are_late() {
    let broker = Broker::start(TOPICS).await;
    let job = source("job", "in")
        .idle_after(Duration::from_millis(100))
        .windows(
            Windows::tumbling(Duration::from_millis(200)),
            |sum: &mut u64, value| *sum += value,
            |window, sum| {
                [ProducerRecord::keyed(
                    "out",
                    window.start_ms.to_string(),
                    sum.to_string(),
                )]
            },
        );
    // The second event is from a producer whose clock is centuries ahead.
    let events = [("1", 1_000), ("5", 1 << 44), ("2", 1_100)];
    broker
        .write(events.map(|(value, time_ms)| record(value).with_timestamp_ms(time_ms)))
        .await;
    let worker = start(&broker, job, options(&broker, "a"));
    until("the window is closed", async || {
        lines(&broker.read("out").await) == ["1000:3"]
    })
    .await;
    broker.write([record("4").with_timestamp_ms(1_150)]).await;
    until("the metrics have it all", async || {
        let partition = &worker.metrics.partitions()[0];
        (
            partition.late_records,
            partition.future_records,
            partition.lag_records,
        ) == (1, 1, Some(0))
            && partition.snapshot_bytes > 0
    })
    .await;
    worker.stop().await;
    assert_eq!(lines(&broker.read("dead").await), ["k:4"]);
}
